//! Ctrl-C during a deploy.

use std::cell::Cell;

use compose::deploy::effects::ProgressReporter as _;
use futures_util::future::LocalBoxFuture;
use problem::{CommandExitCode, Error};
use tokio::signal::unix::{SignalKind, signal};

use super::progress::ProgressPrinter;
use crate::commands::step_log::DeployOutcome;

/// The state that determines the effect of Ctrl-C or SIGTERM.
#[derive(Debug, Default)]
pub(super) struct DeployInterruptState {
    /// Whether the rollout has begun. Before that, no container has been changed, so a signal can
    /// end the process at once.
    pub(super) has_begun_steps: Cell<bool>,
    /// Whether a signal has requested a rollback of the current step. A second signal exits at
    /// once.
    pub(super) is_requested: Cell<bool>,
    /// Whether this deploy is run by `sidecar up`. If so, an interrupting signal comes from
    /// `sidecar up`, which also tells the user about the interruption.
    pub(super) is_remote: bool,
}

pub(super) async fn run_with_signals(
    mut deploy: LocalBoxFuture<'_, Result<CommandExitCode, Error>>,
    progress: &ProgressPrinter<'_>,
    interruption: &DeployInterruptState,
) -> Result<CommandExitCode, Error> {
    let listen = |kind| {
        signal(kind).map_err(|error| Error::msg(format!("cannot install signal handlers: {error}")))
    };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    // Ignore SIGHUP, so that a deploy continues when its `ssh` connection breaks.
    let _hangup = listen(SignalKind::hangup())?;
    let outcome = loop {
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            outcome = &mut deploy => break outcome,
            never = progress.print_progress_forever() => match never {},
        }
        if !interruption.has_begun_steps.get() {
            break Err(Error::msg("interrupted; no container was changed"));
        }
        if interruption.is_requested.get() {
            break Err(Error::msg(
                "interrupted in the middle of a step; run the command again to finish the deploy",
            ));
        }
        if !interruption.is_remote {
            progress.warn("stopping the deploy; press Ctrl-C again to exit immediately");
        }
        interruption.is_requested.set(true);
    };
    progress.finish(DeployOutcome::from_result(&outcome));
    outcome
}
