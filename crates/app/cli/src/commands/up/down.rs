//! `sidecar down`: removes a project from all hosts.

use std::io::{self, IsTerminal as _};

use clap::Args;
use multi_host::{
    messages::SessionOptions,
    plan::Host,
    run::{
        down,
        hosts::{self, NOTHING_CHANGED_MESSAGE},
    },
};
use problem::{CommandExitCode, Error};
use sys::text::{format_list, pluralize};

use super::{options::HostSelectionFlags, report};
use crate::{
    commands::step_log,
    terminal::{Output, table::Table},
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    target: HostSelectionFlags,
    /// Also delete the project's volumes, and forget which hosts had its data; bind mounts are
    /// kept.
    #[arg(short, long)]
    volumes: bool,
    /// Delete the volumes without asking.
    #[arg(long)]
    yes: bool,
    /// Print the steps, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

pub(in crate::commands) fn run(
    options: &Options,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let checkout = options.target.load_checkout()?;
    let project = &checkout.references.name;
    let session_options = SessionOptions {
        writes_files: true,
        is_agent_optional: !options.volumes,
        ..hosts::session_options(&checkout)
    };
    let mut hosts = options.target.open_ssh_sessions(
        &checkout,
        &session_options,
        step_log::print_deploy_line,
    )?;
    let steps = down::plan_teardown(&mut hosts, &checkout, options.volumes)?;
    if options.dry_run {
        output.write_table(&report::steps_table(
            &hosts.facts,
            steps.into_iter().map(|step| step.actions),
        ))?;
        output.write_lines(["Nothing was changed."])?;
        return Ok(CommandExitCode::Ok);
    }
    let volumes = confirm_volume_deletion(&hosts.facts, project, options, output)?;
    down::run(&mut hosts, &steps)?;
    let count = pluralize(hosts.facts.len(), "host");
    let summary = if steps.iter().all(|step| step.actions.is_empty()) {
        format!("{project} has nothing to remove on {count}.")
    } else if options.volumes {
        format!(
            "Removed {project} from {count}, and deleted {}.",
            pluralize(volumes, "volume")
        )
    } else {
        format!("Removed {project} from {count}. Its data is kept.")
    };
    output.write_lines([&report::with_skipped_hosts(summary, &options.target.skip)])?;
    Ok(CommandExitCode::Ok)
}

/// Lists the volumes to delete, and fails unless the user agrees. Returns their number.
fn confirm_volume_deletion(
    hosts: &[Host],
    project: &str,
    options: &Options,
    output: &mut Output,
) -> Result<usize, Error> {
    let (mut table, mut count) = (Table::new(["HOST", "VOLUME", "USED BY"]), 0);
    for host in hosts {
        for volume in &host.teardown.volumes {
            let mounts = host
                .teardown
                .mounts
                .iter()
                .filter(|mount| mount.source == *volume);
            let users =
                format_list(mounts.map(|mount| format!("{} at {}", mount.service, mount.target)));
            table.add_row([&*host.destination, volume, &users]);
            count += 1;
        }
    }
    if count == 0 {
        return Ok(0);
    }
    output.write_table(&table)?;
    if options.yes {
        return Ok(count);
    }
    if !io::stdin().is_terminal() {
        return Err(Error::msg(format!(
            "{NOTHING_CHANGED_MESSAGE}; to delete these volumes without a terminal, add --yes"
        )));
    }
    Output::stderr().write_unwrapped(&format!(
        "Permanently delete {} of {project}? [y/N] ",
        pluralize(count, "volume")
    ))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(count),
        _ => Err(Error::msg(NOTHING_CHANGED_MESSAGE)),
    }
}
