//! `sidecar deploy`: updates this host's services to a new version without failed requests.
//!
//! The submodule `phases` calls `compose::preparation` and then `compose::deploy`. It prints
//! through the submodules `progress` and `report`. `sidecar up` runs the same phases on each host,
//! but asks for only a group of steps at a time (see the submodule `stage`).

mod phases;
pub(crate) mod progress;
mod report;
mod signals;
mod stage;

use clap::Args;
use problem::{CommandExitCode, Error};

pub(super) use self::stage::{RemoteDeployStageOptions, run_remote_deploy_stage};
use self::{
    progress::ProgressPrinter,
    signals::{DeployInterruptState, run_with_signals},
};
use super::{compose::ProjectPlacementOptions, rollout_flags::DeployRolloutFlags};
use crate::terminal::Output;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    project: ProjectPlacementOptions,
    #[command(flatten)]
    rollout: DeployRolloutFlags,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let (progress, interruption) = (
        ProgressPrinter::new(output),
        DeployInterruptState::default(),
    );
    let invocation = options
        .project
        .to_deploy_invocation(options.rollout.to_deploy_options());
    let connection = &options.project.connection;
    let deploy = Box::pin(phases::deploy(
        &invocation,
        connection,
        &progress,
        &interruption,
    ));
    run_with_signals(deploy, &progress, &interruption).await
}
