//! `sidecar up`, `down`, `ps`, `logs` and `exec`: the commands for all hosts of a `sidecar.yaml`.
//!
//! They have a session on each host (`hosts`). `check` gathers the facts for the crate `fleet`, `release` and `moves` carry out its steps,
//! and `report` has the texts. They handle no signal: a host takes the end of its connection for Ctrl-C.

mod check;
pub(super) mod down;
mod hosts;
pub(super) mod look;
mod moves;
mod options;
mod release;
mod report;

use std::time::Instant;

use fleet::{
    messages::Request,
    plan::{moves::image_warnings, schedule},
};
use problem::{Error, Exit};

use self::hosts::Hosts;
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
    let mut hosts = Hosts::open(&checkout, &args.target, &opening, report::print_progress)?;
    let checked = check::all(&mut hosts, &checkout, options)?;

    hosts.ask_all(&|_| Request::Prepare, &mut |host, work| host.work = work);
    hosts.add_warnings_of_work();
    hosts.conclude("no container was changed")?;
    for planned in checked.moves.iter().filter(|_| options.deploy.move_data) {
        report::print_problems(&image_warnings(planned, &hosts.facts));
    }
    let mut steps = schedule::steps(&hosts.facts, &checked.moves, options);
    if options.deploy.dry_run {
        output.table(&report::plan(
            &hosts.facts,
            &checked.joining,
            &steps,
            !options.deploy.no_build,
        ))?;
        output.lines(["Nothing was changed."])?;
        return Ok(Exit::Ok);
    }

    release::join(&mut hosts, &checked.joining)?;
    if !checked.joining.joiners.is_empty() {
        let moves = check::after_join(&mut hosts, project, options)?;
        steps = schedule::steps(&hosts.facts, &moves, options);
    }
    let outcome = release::run(&mut hosts, &steps, options);
    hosts.describe_and_close();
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
