//! Compares the desired state of a deploy with the actual containers.

use catalog::Status;
use discovery::{describe_exit, describe_last_exit};

use super::{
    baseline::{ContainerExitVerdict, is_in_restart_loop},
    containers::{DeployedContainer, RestartInfo, RunState},
    record::{DeployRecord, ServiceDeployRecord, containers_of_service},
    types::{CallCount, ContainerStatus, DesiredStateMismatch, ServiceStatus},
};
use api_types::{DeployProgress, DifferenceKind};

impl DeployRecord {
    /// Compares the record with the project's containers. The caller fills in the call counts.
    pub fn compare_with_containers(
        &self,
        host: &str,
        containers: &[DeployedContainer],
        is_deploying: bool,
    ) -> Vec<ServiceStatus> {
        let status = |(name, service): (&String, &ServiceDeployRecord)| {
            let own = containers_of_service(containers, name);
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
                qualified: service.desired.qualified.clone(),
                revision: service.revision.clone(),
                progress: service.progress.clone(),
                is_deploying,
                was_serving: service.was_serving,
                baseline: service.baseline.clone(),
                containers: own.iter().map(describe).collect(),
                difference: service.difference_from_desired(&own, is_deploying),
                warning: own.iter().find_map(|own| service.restart_warning(own)),
                calls: service.error_limit.map(|error_limit| CallCount {
                    error_limit,
                    ..CallCount::default()
                }),
            }
        };
        self.services.iter().map(status).collect()
    }
}

impl ServiceDeployRecord {
    fn difference_from_desired(
        &self,
        containers: &[&DeployedContainer],
        is_deploying: bool,
    ) -> Option<DesiredStateMismatch> {
        let (old, mut new): (Vec<&DeployedContainer>, Vec<_>) =
            containers.iter().partition(|own| self.is_outdated(own));
        // A service that is allowed to exit normally counts as done only once `has_finished` is
        // set. During a deploy, do not require that, since the agent may not have seen the exit
        // event yet.
        let is_done = self.desired.may_finish && (self.has_finished || is_deploying);
        // Surplus stopped containers are harmless if enough others are running.
        new.sort_by_key(|container| container.is_stopped());
        new.truncate(self.desired.replicas);
        if let Some(failure) = new
            .iter()
            .find_map(|own| self.container_failure(own, is_done))
        {
            return Some(failure);
        }
        let (kind, text) = match (old.iter().find(|old| !old.is_stopped()), new.len()) {
            (Some(old), _) => (
                DifferenceKind::Outdated,
                format!("the old container {} still runs", old.name),
            ),
            // A service that has finished may have no containers, because a prune removes them.
            (None, count)
                if count == self.desired.replicas
                    || (self.desired.may_finish && self.has_finished) =>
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
                    self.desired.replicas
                ),
            ),
        };
        Some(DesiredStateMismatch {
            kind,
            text,
            ..DesiredStateMismatch::default()
        })
    }

    fn container_failure(
        &self,
        container: &DeployedContainer,
        is_done: bool,
    ) -> Option<DesiredStateMismatch> {
        let (kind, fault) = match container.state {
            RunState::Stopped(Some(0)) if is_done => return None,
            RunState::Stopped(Some(code)) => (
                DifferenceKind::Stopped,
                describe_exit(code, container.is_out_of_memory),
            ),
            RunState::Stopped(None) => (DifferenceKind::Stopped, "did not start".to_owned()),
            RunState::Paused => (DifferenceKind::Unhealthy, "is paused".to_owned()),
            _ if self.classify_restart(container) == ContainerExitVerdict::Crash => {
                return Some(self.restart_loop_difference(container));
            }
            RunState::Unhealthy => (
                DifferenceKind::Unhealthy,
                "fails its healthcheck".to_owned(),
            ),
            RunState::Running if self.has_become_unhealthy(container) => (
                DifferenceKind::Unhealthy,
                "fails the agent's health check".to_owned(),
            ),
            RunState::Running | RunState::Restarting => return None,
        };
        Some(container_difference(container, kind, &fault))
    }

    fn restart_warning(&self, container: &DeployedContainer) -> Option<DesiredStateMismatch> {
        let is_suspicious = self.classify_restart(container) == ContainerExitVerdict::Suspicious;
        (is_suspicious && !self.is_outdated(container))
            .then(|| self.restart_loop_difference(container))
    }

    fn restart_loop_difference(&self, container: &DeployedContainer) -> DesiredStateMismatch {
        let restart @ RestartInfo { last_run, .. } = container.restart.unwrap_or_default();
        let instant_exit = self
            .baseline
            .explain_instant_exit(&last_run, !self.desired.is_worker);
        let fault = instant_exit.unwrap_or_else(|| {
            let exit = describe_last_exit(&last_run);
            let seconds = restart.ran_for().as_secs_f64();
            format!("{exit} after {seconds:.1} s and was restarted")
        });
        container_difference(container, DifferenceKind::Restarting, &fault)
    }

    fn classify_restart(&self, container: &DeployedContainer) -> ContainerExitVerdict {
        if !is_in_restart_loop(container) {
            return ContainerExitVerdict::Expected;
        }
        let last_run = container.restart.unwrap_or_default().last_run;
        self.baseline
            .classify_exit(&last_run, !self.desired.is_worker)
    }

    fn has_become_unhealthy(&self, container: &DeployedContainer) -> bool {
        self.passes_check && container.instance == Some(Status::Unhealthy)
    }

    /// Whether a container is failing at the moment when the next deploy begins. Restarts after
    /// exit code 0 count as failures only if the deploy that this record describes has not
    /// succeeded.
    pub(super) fn is_failing_at_start(&self, container: &DeployedContainer) -> bool {
        if container.is_stopped() {
            return container.has_crashed();
        }
        let last_run = container.restart.unwrap_or_default().last_run;
        let may_have_crashed = self.is_unproven
            || (last_run.exit_code.is_some() && !last_run.succeeded_after_min_duration());
        container.state == RunState::Unhealthy
            || (may_have_crashed && self.classify_restart(container) == ContainerExitVerdict::Crash)
            // Ignore a failed agent check during a restart loop, because a container that has just
            // restarted may not listen yet.
            || (self.has_become_unhealthy(container) && !is_in_restart_loop(container))
    }
}

fn container_difference(
    container: &DeployedContainer,
    kind: DifferenceKind,
    fault: &str,
) -> DesiredStateMismatch {
    DesiredStateMismatch {
        kind,
        container: Some(container.id.clone()),
        restarts: container.restart.map_or(0, |restart| restart.count),
        text: format!("{} {fault}", container.name),
    }
}
