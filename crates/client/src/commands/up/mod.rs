//! `sidecar up`, `down`, `ps`, `logs` and `exec`: the flags and the output of the commands for all hosts of a `sidecar.yaml`.
//!
//! `fleet::run` does the work.

pub(super) mod containers;
pub(super) mod down;
mod options;
pub(crate) mod report;

use std::time::Instant;

use fleet::run::{hosts, up};
use problem::{Error, Exit};

pub(super) use self::options::Options;
use crate::terminal::Output;

pub(super) fn run(args: &Options, output: &mut Output) -> Result<Exit, Error> {
    let began = Instant::now();
    if let Some(template) = args.target.template() {
        output.write(&template)?;
        return Err(Error::msg(
            "there is no sidecar.yaml; save these lines as that file, with your hosts",
        ));
    }
    let checkout = args.target.checkout()?;
    let (project, options) = (&checkout.references.name, &args.for_checkout(&checkout));
    let opening = fleet::messages::Opening {
        writes_files: true,
        needs_root: options.deploy.move_data,
        ..hosts::opening(&checkout)
    };
    let mut hosts = args
        .target
        .connect(&checkout, &opening, report::print_progress)?;
    let schedule = up::prepare(&mut hosts, &checkout, options)?;
    if options.deploy.dry_run {
        output.table(&report::plan(
            &hosts.facts,
            &schedule,
            !options.deploy.no_build,
        ))?;
        output.lines(["Nothing was changed."])?;
        return Ok(Exit::Ok);
    }

    let steps = up::join(&mut hosts, schedule, project, options)?;
    let outcome = up::run(&mut hosts, &steps, options);
    hosts.describe();
    hosts.close();
    // The exit code is that of the release, also if the reader of the output has gone.
    let _ = output.table(&report::containers(&hosts.facts, project, &[]));
    outcome?;
    output.lines([&report::summary(
        project,
        &hosts.facts,
        !steps.is_empty(),
        options,
        began.elapsed(),
    )])?;
    Ok(Exit::Ok)
}
