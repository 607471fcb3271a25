//! `sidecar deploy`: updates this host's services to a new version without failed requests.
//!
//! The submodule `phases` calls `compose::preparation` and then `compose::deploy`. It prints
//! through the submodules `progress` and `report`. `sidecar up` runs the same phases on each host,
//! in several stages (see the submodule `stage`).

mod phases;
pub(crate) mod progress;
mod report;
mod signals;
mod stage;

use clap::Args;
use problem::{Error, Exit};

pub(super) use self::stage::{StageOptions, run_stage};
use self::{
    progress::ProgressPrinter,
    signals::{InterruptState, run_deploy_with_signal_handling},
};
use super::{compose::ProjectOptions, release_options::ReleaseOptions};
use crate::terminal::Output;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    project: ProjectOptions,
    #[command(flatten)]
    release: ReleaseOptions,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Error> {
    let (progress, interruption) = (ProgressPrinter::new(output), InterruptState::default());
    let invocation = options
        .project
        .to_invocation(options.release.to_deploy_options());
    let connection = &options.project.connection;
    let deploy = Box::pin(phases::deploy(
        &invocation,
        connection,
        &progress,
        &interruption,
    ));
    run_deploy_with_signal_handling(deploy, &progress, &interruption).await
}
