//! `sidecar up`, `down`, `ps`, `logs` and `exec`: the flags and the output of the commands for all
//! hosts of a `sidecar.yaml`.
//!
//! `multi_host::run` does the work.

pub(super) mod containers;
pub(super) mod down;
mod failure;
mod options;
pub(crate) mod report;
mod signals;

use std::time::Instant;

use multi_host::run::{hosts, up, verify};
use problem::{CommandExitCode, Error};

pub(super) use self::options::Options;
use super::step_log::{self, DeployOutcome};
use crate::terminal::Output;

pub(super) fn run(args: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let began = Instant::now();
    if let Some(template) = args.target.sidecar_yaml_template() {
        output.write_unwrapped(&template)?;
        return Err(Error::msg(
            "there is no sidecar.yaml; save the lines above as sidecar.yaml, and fill in your \
             hosts",
        ));
    }
    let checkout = args.target.load_checkout()?;
    let (project, options) = (&checkout.references.name, &args.to_up_options(&checkout));
    let session_options = multi_host::messages::SessionOptions {
        writes_files: true,
        needs_root: options.deploy.move_data,
        has_terminal: output.can_redraw(),
        ..hosts::session_options(&checkout)
    };
    let log = step_log::open_step_log();
    let mut hosts =
        args.target
            .open_ssh_sessions(&checkout, &session_options, step_log::print_deploy_line)?;
    let mut schedule = up::prepare_deploy(&mut hosts, &checkout, options)?;
    if options.deploy.dry_run {
        log.close(DeployOutcome::Success);
        output.write_table(&report::dry_run_table(
            &hosts.facts,
            &schedule,
            !options.deploy.no_build,
        ))?;
        output.write_lines(["Nothing was changed."])?;
        return Ok(CommandExitCode::Ok);
    }

    up::join_hosts_into_cluster(&mut hosts, &mut schedule, project, options)?;
    let interruption = hosts.interruption.clone();
    signals::forward_ctrl_c(interruption.clone());
    let mut outcome = up::run(&mut hosts, &schedule, options);
    if outcome.is_err() && interruption.is_requested() {
        // The interruption has ended the SSH sessions. Close them, and open new ones to collect the
        // data for the summary.
        hosts.close();
        log.close(DeployOutcome::Failure);
        hosts = args.target.open_ssh_sessions(
            &checkout,
            &hosts::session_options(&checkout),
            step_log::print_deploy_line,
        )?;
    } else {
        hosts.refresh_descriptions();
    }
    if let Err(error) = &mut outcome {
        verify::diagnose_failure(&mut hosts, error);
        verify::show_old_copy_warnings(&hosts, &schedule.leaving_readers, project);
    }
    hosts.close();
    log.close(DeployOutcome::from_result(&outcome));
    // Ignore output errors, so that the exit code is the deploy's even if the reader has gone.
    if let Err(error) = outcome {
        let _ = output.write_table(&report::revisions_table(&hosts.facts, project));
        let rollback = schedule.versions.last_working.unwrap_or_default();
        if interruption.is_requested() {
            signals::exit_interrupted(&failure::interrupted_message(&hosts.facts, &rollback));
        }
        return Err(failure::with_recovery_advice(
            error,
            &hosts.facts,
            &rollback,
            &checkout.root,
        ));
    }
    let _ = output.write_table(&report::placement_table(&hosts.facts, project, &[]));
    output.write_lines([&report::summary_line(
        project,
        &hosts.facts,
        &schedule,
        options,
        began.elapsed(),
    )])?;
    Ok(CommandExitCode::Ok)
}
