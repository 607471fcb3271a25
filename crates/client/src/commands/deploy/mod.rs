//! `sidecar deploy`: brings this host's part of a Compose project to a new release, without a failed call.
//!
//! `phases` has the preparation, which changes no container. `compose::deploy` decides the steps and carries them out, with the
//! `local_agent`. `progress` and `report` have the output. `sidecar up` runs the same phases, one `part` at a time.

mod local_agent;
pub(super) mod lock;
mod part;
mod phases;
mod progress;
mod report;
mod signals;

use problem::{Error, Exit};

pub(super) use self::{
    part::{PartOptions, run_part},
    phases::Options,
};
use self::{
    progress::Printer,
    signals::{Interruption, interruptible},
};
use crate::terminal::Output;

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Error> {
    let (progress, interruption) = (Printer::new(output), Interruption::default());
    let deploy = Box::pin(phases::deploy(options, &progress, &interruption));
    interruptible(deploy, &progress, &interruption).await
}
