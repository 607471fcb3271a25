//! `sidecar down`: removes a project from all hosts.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
    time::Instant,
};

use clap::Args;
use fleet::{
    messages::{Opening, Request, Teardown},
    name,
    plan::{Host, schedule},
    project::checkout::Checkout,
};
use host::text::counted;
use problem::{Error, Exit, Problem};

use super::{
    hosts::{self, Hosts, UNCHANGED},
    options::Target,
    release::together,
    report,
};
use crate::terminal::{Output, table::Table};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    target: Target,
    /// Also delete the project's volumes, and forget its homes; bind mounts stay.
    #[arg(long)]
    volumes: bool,
    /// Delete the volumes without asking.
    #[arg(long)]
    yes: bool,
    /// Print the steps, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Requests that run at the same time, and their descriptions. Hosts are known by their positions.
#[derive(Default)]
struct Step {
    requests: Vec<(usize, Request)>,
    actions: Vec<(usize, String)>,
}

pub(in crate::commands) fn run(options: &Options, output: &mut Output) -> Result<Exit, Error> {
    let checkout = options.target.checkout()?;
    let project = &checkout.references.name;
    let opening = Opening {
        writes_files: true,
        is_agent_optional: !options.volumes,
        ..hosts::opening(&checkout)
    };
    let mut hosts = Hosts::open(&checkout, &options.target, &opening, report::print_progress)?;
    hosts.problems.extend(name::conflict_with_shell(&checkout));
    plan(&mut hosts, &checkout, options.volumes)?;

    let steps = steps(&hosts.facts);
    if options.dry_run {
        output.table(&report::numbered(
            &hosts.facts,
            steps.into_iter().map(|step| step.actions),
        ))?;
        output.lines(["Nothing was changed."])?;
        return Ok(Exit::Ok);
    }
    let volumes = confirm_volumes(&hosts.facts, project, options, output)?;
    for step in &steps {
        let began = Instant::now();
        together(&mut hosts, &step.requests)?;
        for (host, action) in &step.actions {
            report::print_done(&hosts.facts[*host].destination, began, action);
        }
    }
    hosts.close();
    let count = counted(hosts.facts.len(), "host");
    let summary = if steps.iter().all(|step| step.actions.is_empty()) {
        format!("{project} has nothing to remove on {count}.")
    } else if options.volumes {
        format!(
            "Removed {project} from {count}, and deleted {}.",
            counted(volumes, "volume")
        )
    } else {
        format!("Removed {project} from {count}. Its data is kept.")
    };
    output.lines([&report::with_skipped(summary, &options.target.skip)])?;
    Ok(Exit::Ok)
}

/// Asks each host what it would remove, and prints the problems.
fn plan(hosts: &mut Hosts, checkout: &Checkout, removes_volumes: bool) -> Result<(), Error> {
    let project = &checkout.references.name;
    let outdated = hosts
        .facts
        .iter()
        .filter_map(|host| host.require_v0_7("`sidecar down`"));
    hosts.problems.extend(outdated);
    hosts.conclude(UNCHANGED)?;
    hosts.lock()?;
    hosts.ask_all(
        &|_| Request::PlanTeardown { removes_volumes },
        &mut |host, teardown| host.teardown = teardown,
    );
    hosts
        .problems
        .extend(name::conflict_with_hosts(checkout, &hosts.facts));
    let mut unreached: BTreeSet<_> = hosts
        .facts
        .iter()
        .flat_map(|host| &host.teardown.members)
        .collect();
    for host in &hosts.facts {
        unreached.remove(&host.description.name);
        hosts.problems.extend(
            host.teardown
                .warnings
                .iter()
                .map(|warning| host.own(warning)),
        );
    }
    hosts.problems.extend(unreached.into_iter().map(|member| {
        Problem::warning(
            "hosts",
            format!("{project} keeps its containers and data on {member}"),
        )
        .because("that host is skipped, or missing in sidecar.yaml")
    }));
    hosts.conclude(UNCHANGED)
}

fn steps(hosts: &[Host]) -> Vec<Step> {
    let mut steps = Vec::new();
    for group in schedule::teardown(hosts) {
        let mut step = Step::default();
        for (index, host) in hosts.iter().enumerate() {
            let mut services = group.clone();
            services.retain(|name| host.teardown.services.contains(name));
            if !services.is_empty() {
                step.actions
                    .push((index, format!("take down {}", services.join(", "))));
                step.requests
                    .push((index, Request::RemoveServices(services)));
            }
        }
        steps.push(step);
    }
    let mut last = Step::default();
    for (index, host) in hosts.iter().enumerate() {
        last.requests.push((index, Request::FinishTeardown));
        last.actions
            .extend(final_actions(&host.teardown).map(|action| (index, action)));
    }
    steps.push(last);
    steps
}

fn final_actions(
    Teardown {
        stand_ins,
        networks,
        volumes,
        homes,
        ..
    }: &Teardown,
) -> impl Iterator<Item = String> {
    let stand_ins = (*stand_ins > 0).then(|| format!("remove {}", counted(stand_ins, "stand-in")));
    stand_ins
        .into_iter()
        .chain(
            networks
                .iter()
                .map(|name| format!("remove the network {name}")),
        )
        .chain(
            volumes
                .iter()
                .map(|name| format!("delete the volume {name}")),
        )
        .chain(
            homes
                .iter()
                .map(|name| format!("forget the home of {name}")),
        )
}

/// Lists the volumes to delete, and fails unless the user agrees. Returns their number.
fn confirm_volumes(
    hosts: &[Host],
    project: &str,
    options: &Options,
    output: &mut Output,
) -> Result<usize, Error> {
    let (mut table, mut count) = (Table::new(["HOST", "VOLUME"]), 0);
    for host in hosts {
        for volume in &host.teardown.volumes {
            table.row([&*host.destination, volume]);
            count += 1;
        }
    }
    if count == 0 {
        return Ok(0);
    }
    output.table(&table)?;
    if options.yes {
        return Ok(count);
    }
    if !io::stdin().is_terminal() {
        return Err(Error::msg(format!(
            "{UNCHANGED}; to delete these volumes without a terminal, add --yes"
        )));
    }
    Output::stderr().write(&format!(
        "Permanently delete {} of {project}? [y/N] ",
        counted(count, "volume")
    ))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(count),
        _ => Err(Error::msg(UNCHANGED)),
    }
}
