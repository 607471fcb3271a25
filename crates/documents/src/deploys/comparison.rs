//! The comparison of what should run with what runs.

use std::time::Duration;

use catalog::Status;
use discovery::docker::deployed::{DeployedContainer, Restart, RunState};

use super::{
    record::{DeployRecord, DesiredService, of_service},
    types::{CallCount, ContainerStatus, Difference, ServiceStatus},
};
use crate::words::{DeployProgress, DifferenceKind};

/// A container that ran for longer than this before a restart had finished booting.
const BOOT_TIME_MAX: Duration = Duration::from_secs(40);
/// Two boots may differ by this time, plus a quarter.
const BOOT_TIME_MARGIN: Duration = Duration::from_secs(2);

impl DeployRecord {
    /// Compares the record with the project's containers. The caller adds the numbers of calls.
    pub fn compare(
        &self,
        host: &str,
        containers: &[DeployedContainer],
        is_deploying: bool,
    ) -> Vec<ServiceStatus> {
        let status = |(name, service): (&String, &DesiredService)| {
            let own = of_service(containers, name);
            let describe = |container: &&DeployedContainer| ContainerStatus {
                id: container.id.clone(),
                name: container.name.clone(),
                revision: self.revision_of(container),
                is_outdated: service.is_outdated(container),
                is_new: service.progress != DeployProgress::Excluded
                    && !service.existing.contains(&container.id),
                is_running: !container.is_stopped(),
            };
            ServiceStatus {
                host: host.to_owned(),
                project: self.project.clone(),
                service: name.clone(),
                qualified: service.goal.qualified.clone(),
                revision: service.revision.clone(),
                progress: service.progress.clone(),
                is_deploying,
                was_serving: service.was_serving,
                containers: own.iter().map(describe).collect(),
                difference: service.difference(&own, is_deploying),
                calls: service.error_limit.map(|error_limit| CallCount {
                    error_limit,
                    ..CallCount::default()
                }),
            }
        };
        self.services.iter().map(status).collect()
    }
}

impl DesiredService {
    fn difference(
        &self,
        containers: &[&DeployedContainer],
        is_deploying: bool,
    ) -> Option<Difference> {
        let (old, mut new): (Vec<&DeployedContainer>, Vec<_>) =
            containers.iter().partition(|own| self.is_outdated(own));
        // The agent may not have seen the exit yet when a deploy asks.
        let is_done = self.goal.may_finish && (self.has_finished || is_deploying);
        // Stopped containers beside enough running ones do no harm.
        new.sort_by_key(|container| container.is_stopped());
        new.truncate(self.goal.replicas);
        if let Some(failure) = new.iter().find_map(|own| self.failure(own, is_done)) {
            return Some(failure);
        }
        let (kind, text) = match (old.iter().find(|old| !old.is_stopped()), new.len()) {
            (Some(old), _) => (
                DifferenceKind::Outdated,
                format!("the old container {} still runs", old.name),
            ),
            // A prune removes finished containers.
            (None, count)
                if count == self.goal.replicas || (self.goal.may_finish && self.has_finished) =>
            {
                return None;
            }
            (None, 0) => (
                DifferenceKind::Stopped,
                "it has no running container".to_owned(),
            ),
            (None, count) => (
                DifferenceKind::Stopped,
                format!(
                    "it has only {count} of its {} containers",
                    self.goal.replicas
                ),
            ),
        };
        Some(Difference {
            kind,
            text,
            ..Difference::default()
        })
    }

    fn failure(&self, container: &DeployedContainer, is_done: bool) -> Option<Difference> {
        let restart = container.restart;
        let is_intended = self.goal.is_worker && restart.is_some_and(|restart| restart.was_clean);
        let is_looping =
            container.state == RunState::Restarting || restart.is_some_and(may_crash_again);
        let (kind, fault) = match container.state {
            RunState::Stopped(Some(0)) if is_done => return None,
            RunState::Stopped(Some(code)) => {
                (DifferenceKind::Stopped, format!("exited with code {code}"))
            }
            RunState::Stopped(None) => (DifferenceKind::Stopped, "did not start".to_owned()),
            RunState::Paused => (DifferenceKind::Unhealthy, "is paused".to_owned()),
            _ if is_looping && !is_intended => (
                DifferenceKind::Restarting,
                describe_restart(restart.unwrap_or_default()),
            ),
            RunState::Unhealthy => (
                DifferenceKind::Unhealthy,
                "fails its healthcheck".to_owned(),
            ),
            _ if self.passes_check && container.instance == Some(Status::Unhealthy) => (
                DifferenceKind::Unhealthy,
                "fails the agent's health check".to_owned(),
            ),
            RunState::Running | RunState::Restarting => return None,
        };
        Some(Difference {
            kind,
            container: Some(container.id.clone()),
            restarts: restart.map_or(0, |restart| restart.count),
            text: format!("{} {fault}", container.name),
        })
    }
}

/// A container that crashed while booting has recovered only once it gets past that point.
fn may_crash_again(restart: Restart) -> bool {
    restart.ran_for <= BOOT_TIME_MAX && restart.uptime <= restart.ran_for * 5 / 4 + BOOT_TIME_MARGIN
}

fn describe_restart(restart: Restart) -> String {
    let code = restart.exit_code.map(|code| format!(" with code {code}"));
    format!(
        "exited{} after {:.1} s and was restarted",
        code.unwrap_or_default(),
        restart.ran_for.as_secs_f64()
    )
}
