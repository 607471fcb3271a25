//! The waits for healthy containers. They ask the engine whether a container runs, and the agent for its check.

use std::time::Duration;

use api::schema::InstanceDetail;
use catalog::Status;
use compose::project::container::LocalContainer;
use docker::HealthState;
use host::text::values::print_duration;
use problem::Problem;
use tokio::time::Instant;

use super::{
    report,
    rollout::{Patience, Rollout},
};
use crate::terminal::{Exit, Failure, text::printable_message};

/// Time for a container without a `healthcheck` to become healthy.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a dependency on another host, which may be pulling its images.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(600);
/// Pause between two looks at a container.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(200);

enum Health {
    Good,
    /// It has ended with success, and may do so.
    Completed,
    Pending(String),
    Failed(String),
}

impl Rollout<'_, '_> {
    /// Waits until containers are healthy, and have stayed so for a while. `containers` have their earlier numbers of restarts.
    pub(super) async fn prove(
        &self,
        containers: &[LocalContainer],
        patience: Patience,
    ) -> Result<(), Failure> {
        let subject = report::services_of(containers);
        self.progress.begin(&subject, "wait until healthy");
        let deadline = self.deadline();
        loop {
            let healthy = self.await_health(containers, patience, deadline).await?;
            let watch = self.watch_time(&healthy);
            if !watch.is_zero() {
                self.progress
                    .begin(&subject, &format!("watch for {}", print_duration(watch)));
            }
            match self.first_fault(&healthy, patience, watch).await? {
                None => return Ok(()),
                Some((container, Health::Pending(reason))) if Instant::now() < deadline => {
                    self.progress.fail();
                    self.progress.note(&format!("{}: {reason}", container.name));
                    self.progress.begin(&subject, "wait until healthy again");
                }
                Some((container, health)) => {
                    return Err(self.blame(&container, &health.reason()).await);
                }
            }
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout.unwrap_or(TIMEOUT)
    }

    pub(super) fn watch_time(&self, containers: &[LocalContainer]) -> Duration {
        let running = containers.iter().filter(|container| container.is_up());
        let times = running.map(|container| {
            self.watch
                .unwrap_or_else(|| self.release.service(&container.service).monitor())
        });
        times.max().unwrap_or_default()
    }

    /// Returns the containers as they are when all are healthy.
    pub(super) async fn await_health(
        &self,
        containers: &[LocalContainer],
        patience: Patience,
        mut deadline: Instant,
    ) -> Result<Vec<LocalContainer>, Failure> {
        let mut known = containers.to_vec();
        loop {
            let present = self.engine.refresh(&known).await?;
            let Some((container, health)) = self.worst(&known, &present, patience).await else {
                return Ok(present);
            };
            // A `healthcheck` has a limit of its own, which its author has chosen.
            if container.health == HealthState::Starting
                && container.restarts == 0
                && self.timeout.is_none()
            {
                deadline = self.deadline();
            }
            match health {
                Health::Pending(reason) if Instant::now() < deadline => {
                    self.progress.detail(&reason);
                }
                Health::Pending(reason) => {
                    let timeout = print_duration(self.timeout.unwrap_or(TIMEOUT));
                    return Err(self
                        .blame(
                            &container,
                            &format!("it is not healthy after {timeout}: {reason}"),
                        )
                        .await);
                }
                health => return Err(self.blame(&container, &health.reason()).await),
            }
            known = present;
            self.pause(LOOK_INTERVAL).await?;
        }
    }

    /// Looks at healthy containers for some time.
    async fn first_fault(
        &self,
        containers: &[LocalContainer],
        patience: Patience,
        time: Duration,
    ) -> Result<Option<(LocalContainer, Health)>, Failure> {
        let until = Instant::now() + time;
        while Instant::now() < until {
            self.pause(LOOK_INTERVAL.min(until - Instant::now()))
                .await?;
            let present = self.engine.refresh(containers).await?;
            if let Some(fault) = self.worst(containers, &present, patience).await {
                return Ok(Some(fault));
            }
        }
        Ok(None)
    }

    /// A failed container, or else one that is not healthy yet.
    async fn worst(
        &self,
        earlier: &[LocalContainer],
        present: &[LocalContainer],
        patience: Patience,
    ) -> Option<(LocalContainer, Health)> {
        let mut pending = None;
        for (earlier, container) in earlier.iter().zip(present) {
            match self.health(earlier, container, patience).await {
                Health::Good | Health::Completed => {}
                health @ Health::Pending(_) => pending = Some((container.clone(), health)),
                health @ Health::Failed(_) => return Some((container.clone(), health)),
            }
        }
        pending
    }

    async fn health(
        &self,
        earlier: &LocalContainer,
        container: &LocalContainer,
        patience: Patience,
    ) -> Health {
        let is_patient = patience == Patience::Restarts;
        if let Some(reason) = end_of(earlier, container) {
            return match container.is_running {
                true if is_patient => Health::Pending(reason),
                false
                    if is_patient
                        && container.has_succeeded()
                        && self.release.may_end(&container.service) =>
                {
                    Health::Completed
                }
                _ => Health::Failed(reason),
            };
        }
        match container.health {
            HealthState::Unhealthy => Health::Failed(format!(
                "its healthcheck fails: {}",
                container.health_output.trim()
            )),
            HealthState::Starting => {
                Health::Pending("its healthcheck has not passed yet".to_owned())
            }
            _ if self.release.is_announced(&container.service) => {
                self.health_of_instance(container).await
            }
            _ => Health::Good,
        }
    }

    /// Uses the result of the check, since a drain hides it in the status.
    async fn health_of_instance(&self, container: &LocalContainer) -> Health {
        let detail = match self.instance(container).await {
            Ok(detail) => detail,
            Err(failure) if failure.is_not_found() => {
                return Health::Pending(format!(
                    "the agent has not announced it; see `sidecar explain {}`",
                    container.name
                ));
            }
            Err(failure) => return Health::Pending(failure.to_string()),
        };
        let Some(check) = detail.check else {
            return Health::Pending("the agent has not checked it yet".to_owned());
        };
        if check.status != Status::Alive {
            // Such a check selects the primary among the instances.
            if detail.instance.closes
                && check.last.is_some()
                && self.has_primary_elsewhere(&detail.instance).await
            {
                return Health::Good;
            }
            let evidence = check
                .last
                .map_or_else(|| "no result yet".to_owned(), |last| last.summary);
            return Health::Pending(format!("its check: {evidence}"));
        }
        // A service that declares no port is not checked, and its containers count as healthy before they listen.
        if detail.instance.named_ports().next().is_none()
            && self.release.had_observed_port(&container.service)
        {
            return Health::Pending("it listens at no port, unlike the old container".to_owned());
        }
        Health::Good
    }

    pub(super) async fn instance(
        &self,
        container: &LocalContainer,
    ) -> Result<InstanceDetail, Failure> {
        let host = &self.release.plan.cluster.hostname;
        self.agent.instance(host, &container.id).await
    }

    /// Runs a task, and fails as soon as one of these containers ends.
    pub(super) async fn guarded(
        &self,
        containers: &[LocalContainer],
        task: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let guard = async {
            loop {
                self.pause(LOOK_INTERVAL).await?;
                self.require_running(containers).await?;
            }
        };
        tokio::select! {
            outcome = task => outcome,
            failure = guard => failure,
        }
    }

    pub(super) async fn require_running(
        &self,
        containers: &[LocalContainer],
    ) -> Result<(), Failure> {
        let present = self.engine.refresh(containers).await?;
        for (earlier, container) in containers.iter().zip(&present) {
            if let Some(reason) = end_of(earlier, container) {
                return Err(self.blame(container, &reason).await);
            }
        }
        Ok(())
    }

    /// Waits for `condition: service_healthy`, as `up` would without `--no-deps`.
    pub(super) async fn await_dependencies(&self, services: &[&str]) -> Result<(), Failure> {
        let of_all = services
            .iter()
            .flat_map(|name| self.release.service(name).healthy_dependencies());
        let awaited = Vec::from_iter(of_all.filter(|name| !services.contains(name)));
        if awaited.is_empty() {
            return Ok(());
        }
        let is_awaited = |container: &LocalContainer| !container.health.is_good();
        let mut containers = self.engine.containers(&awaited).await?;
        containers.retain(is_awaited);
        if containers.is_empty() {
            return Ok(());
        }
        let subject = report::subject(&self.release, services);
        self.progress.begin(
            &subject,
            &format!("wait for {}", report::services_of(&containers)),
        );
        let timeout = self.timeout.unwrap_or(DEPENDENCY_TIMEOUT);
        let deadline = Instant::now() + timeout;
        while let Some(container) = containers.first() {
            let is_late = Instant::now() >= deadline;
            if container.is_stand_in {
                let service = self.release.plan.project.qualified(&container.service);
                let reason = format!("no host that this one reaches has a healthy {service}");
                self.progress.detail(&reason);
                if is_late {
                    let problem = Problem::failed(
                        "deploy",
                        format!("{subject} has waited for {}", print_duration(timeout)),
                    )
                    .because(reason)
                    .fix("deploy its host first, or ask")
                    .run(format!("sidecar explain {service}"));
                    return Err(Failure::of(Exit::Unhealthy, problem));
                }
            } else if let Health::Failed(reason) =
                self.health(container, container, Patience::Restarts).await
            {
                return Err(self.blame(container, &reason).await);
            } else if is_late {
                let reason = format!(
                    "its healthcheck has not passed within {}",
                    print_duration(timeout)
                );
                return Err(self.blame(container, &reason).await);
            }
            self.pause(LOOK_INTERVAL).await?;
            containers = self.engine.refresh(&containers).await?;
            containers.retain(is_awaited);
        }
        Ok(())
    }

    /// Shows the end of a failed container's log, and returns the failure.
    pub(super) async fn blame(&self, container: &LocalContainer, reason: &str) -> Failure {
        let log = self.engine.last_lines(container).await;
        self.progress.fail();
        let lines = log
            .iter()
            .map(|line| printable_message(&format!("  {} | {line}", container.name)));
        self.progress.lines(&Vec::from_iter(lines));
        let problem =
            Problem::failed("deploy", format!("{} has failed", container.name)).because(reason);
        Failure::of(Exit::Unhealthy, problem)
    }
}

impl Health {
    fn reason(self) -> String {
        match self {
            Self::Pending(reason) | Self::Failed(reason) => reason,
            Self::Good | Self::Completed => String::new(),
        }
    }
}

/// Says how a container has ended since an earlier look; `None` if it has not.
fn end_of(earlier: &LocalContainer, container: &LocalContainer) -> Option<String> {
    if !container.is_up() {
        return Some(format!("it has ended with code {}", container.exit_code));
    }
    (container.restarts > earlier.restarts)
        .then(|| "it has ended, and the engine has restarted it".to_owned())
}
