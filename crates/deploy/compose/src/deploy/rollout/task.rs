//! One sequence of rollout actions, with its progress line and polling helpers.

use std::{
    cell::{Cell, Ref, RefMut},
    time::Duration,
};

use problem::Error;
use tokio::time::{Instant, sleep};

use super::Rollout;
use crate::{
    deploy::{
        changes::DeployChanges,
        effects::{ActionOutcome, AgentApi, DaemonApi},
        version::ProjectVersion,
    },
    project::LocalContainer,
};

/// How long a deploy waits for a container without a `healthcheck` to become healthy, if
/// `--timeout` is not given.
pub(super) const BECOME_HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between polls of a container.
pub(super) const CONTAINER_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct RolloutTask<'a, E, A> {
    pub(super) rollout: &'a Rollout<'a, E, A>,
    pub(super) version: ProjectVersion<'a>,
    pub(super) daemon: &'a E,
    pub(super) agent: &'a A,
    pub(super) began: Instant,
    number: usize,
    phase: Cell<RolloutTaskPhase>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RolloutTaskPhase {
    /// The new version is being started and checked. Ctrl-C interrupts only this phase.
    Deploying,
    /// The new version has passed, and the old containers cannot be restored.
    Finishing,
    RollingBack,
}

impl<'a, E: DaemonApi, A: AgentApi> RolloutTask<'a, E, A> {
    pub(super) fn new(rollout: &'a Rollout<'a, E, A>, number: usize) -> Self {
        Self {
            rollout,
            version: rollout.version,
            daemon: rollout.daemon,
            agent: rollout.agent,
            began: Instant::now(),
            number,
            phase: Cell::new(RolloutTaskPhase::Deploying),
        }
    }

    pub(super) fn deploy_changes(&self) -> Ref<'a, DeployChanges> {
        self.rollout.changes.borrow()
    }

    pub(super) fn deploy_changes_mut(&self) -> RefMut<'a, DeployChanges> {
        self.rollout.changes.borrow_mut()
    }

    pub(super) fn begin_progress_action(&self, subject: &str, action: &str) {
        self.rollout
            .progress
            .begin_action(self.number, subject, action);
    }

    pub(super) fn show_progress_detail(&self, detail: &str) {
        self.rollout
            .progress
            .show_waiting_reason(self.number, detail);
    }

    pub(super) fn end_action(&self, outcome: ActionOutcome<'_>) {
        self.rollout.progress.end_action(self.number, outcome);
    }

    pub(super) fn warn(&self, text: &str) {
        self.rollout.progress.warn(text);
    }

    /// Prints an informational message.
    pub(super) fn info(&self, text: &str) {
        self.rollout.progress.note(text);
    }

    /// Reports a failed optional action as a warning.
    pub(super) fn warn_if_failed(&self, outcome: Result<(), Error>) {
        if let Err(error) = outcome {
            self.end_action(ActionOutcome::Failed);
            self.warn(&error.to_string());
        }
    }

    /// Calls `poll` until it returns `Some` or fails, or the user interrupts the command.
    pub(super) async fn poll_until_some<T>(
        &self,
        interval: Duration,
        mut poll: impl AsyncFnMut() -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        loop {
            if let Some(found) = poll().await? {
                return Ok(found);
            }
            sleep(interval).await;
            self.check_interrupted()?;
        }
    }

    pub(super) fn check_interrupted(&self) -> Result<(), Error> {
        if self.rollout.is_interrupted.get() && self.phase.get() == RolloutTaskPhase::Deploying {
            return Err(Error::msg("interrupted"));
        }
        Ok(())
    }

    pub(super) fn enter_irreversible_phase(&self) {
        self.phase.set(RolloutTaskPhase::Finishing);
    }

    pub(super) fn begin_rollback(&self) {
        self.end_action(ActionOutcome::Failed);
        self.phase.set(RolloutTaskPhase::RollingBack);
    }

    pub(super) fn is_rolling_back(&self) -> bool {
        self.phase.get() == RolloutTaskPhase::RollingBack
    }

    /// The containers of these services, in their order.
    pub(super) async fn list_service_containers(
        &self,
        services: &[&str],
    ) -> Result<Vec<LocalContainer>, Error> {
        let mut containers = Vec::new();
        for service in services {
            containers.extend(self.daemon.containers(service).await?);
        }
        Ok(containers)
    }

    /// Inspects these containers again, and returns their current state.
    pub(super) async fn reinspect_containers(
        &self,
        containers: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Error> {
        let mut present = Vec::new();
        for container in containers {
            present.push(self.daemon.inspect(&container.id).await?);
        }
        Ok(present)
    }

    pub(super) fn is_marked_for_replacement(&self, container: &LocalContainer) -> bool {
        self.deploy_changes().outdated.contains(&container.id)
    }
}
