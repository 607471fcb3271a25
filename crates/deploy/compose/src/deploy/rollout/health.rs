//! Waits for containers to become healthy, using their own health check or else their [ports].

use std::time::Duration;

use deploy_state::ContainerExitVerdict;
use discovery::{describe_exit, describe_last_exit};
use docker::{ContainerState, HealthState};
use problem::{CommandExitCode, Error, Problem};
use sys::text::{pluralize, values::format_duration};
use tokio::time::{Instant, timeout};

use super::{
    crash_loop::is_in_crash_loop,
    task::{BECOME_HEALTHY_TIMEOUT, CONTAINER_POLL_INTERVAL, RolloutTask},
};
use crate::{
    deploy::{
        effects::{ActionOutcome, AgentApi, DaemonApi, HealthCheckResult},
        logs, ports,
        version::containers_label,
    },
    project::LocalContainer,
};

/// How long to wait for a dependency on another host to become healthy. That host may still be
/// pulling its images.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(600);

/// A `healthcheck` interval of at least this length triggers a note about the slow first check.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The longest time that Docker takes to run the first check of a `healthcheck` with a
/// `start_period`. It follows from Docker's default `start_interval` of 5 s.
const FIRST_CHECK_DELAY_MAX: Duration = Duration::from_secs(6);

/// Which failures are tolerated while waiting for a container to become healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartTolerance {
    /// The container replaces a working one, so it must not crash.
    None,
    /// The container may exit and restart, as an application does while its database is not up yet.
    Restarts,
}

/// The reason why a container is not healthy.
enum HealthIssue {
    /// The container may still become healthy.
    Pending(String),
    /// The container may still become healthy, but does not yet listen on a required port.
    Port(String),
    /// The container keeps crashing, and its clients should not wait for the whole timeout.
    CrashLoop(String),
    Final(String),
}

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Waits until containers are healthy, and then watches for a while that they stay healthy.
    /// Crashes are detected by comparing with the restart counts in `containers`.
    pub(super) async fn wait_until_stable(
        &self,
        containers: &[LocalContainer],
        tolerance: RestartTolerance,
    ) -> Result<(), Error> {
        let subject = containers_label(containers);
        self.begin_progress_action(&subject, "wait until healthy");
        let deadline = self.health_deadline();
        loop {
            let healthy = self.await_health(containers, tolerance, deadline).await?;
            let watch = self.stability_watch_period(&healthy);
            if !watch.is_zero() {
                self.begin_progress_action(
                    &subject,
                    &format!("watch for {}", format_duration(watch)),
                );
            }
            match self.watch_for_unhealthy(&healthy, tolerance, watch).await? {
                None => return Ok(()),
                Some((container, HealthIssue::Pending(reason) | HealthIssue::Port(reason)))
                    if Instant::now() < deadline =>
                {
                    self.end_action(ActionOutcome::Failed);
                    self.warn(&format!("{}: {reason}", container.name));
                    self.begin_progress_action(&subject, "wait until healthy again");
                }
                Some((container, issue)) => {
                    return Err(self.health_error(&container, issue).await);
                }
            }
        }
    }

    pub(super) fn health_deadline(&self) -> Instant {
        Instant::now()
            + self
                .deploy_changes()
                .options
                .timeout
                .unwrap_or(BECOME_HEALTHY_TIMEOUT)
    }

    pub(super) fn stability_watch_period(&self, containers: &[LocalContainer]) -> Duration {
        let running = containers
            .iter()
            .filter(|container| container.is_up() && !container.is_stand_in);
        let times = running.map(|container| {
            self.deploy_changes()
                .options
                .watch
                .unwrap_or_else(|| self.version.service(&container.service).monitor_period())
        });
        times.max().unwrap_or_default()
    }

    /// Waits until all containers are healthy, and returns their current state.
    pub(super) async fn await_health(
        &self,
        containers: &[LocalContainer],
        tolerance: RestartTolerance,
        mut deadline: Instant,
    ) -> Result<Vec<LocalContainer>, Error> {
        let (mut known, began) = (containers.to_vec(), Instant::now());
        let healthy = async || {
            let present = self.reinspect_containers(&known).await?;
            present
                .iter()
                .for_each(|container| self.report_slow_healthcheck(container, began));
            let Some((container, issue)) =
                self.worst_health_issue(&known, &present, tolerance).await
            else {
                return Ok(Some(present));
            };
            // Extend the deadline while Docker reports the container's health as `starting`. The
            // user's `healthcheck` settings already limit that phase.
            if container.health == HealthState::Starting
                && container.restarts == 0
                && self.deploy_changes().options.timeout.is_none()
            {
                deadline = self.health_deadline();
            }
            match issue {
                HealthIssue::Pending(reason) | HealthIssue::Port(reason)
                    if Instant::now() < deadline =>
                {
                    self.show_progress_detail(&reason);
                }
                issue => return Err(self.health_error(&container, issue).await),
            }
            known = present;
            Ok(None)
        };
        self.poll_until_some(CONTAINER_POLL_INTERVAL, healthy).await
    }

    /// Explains, once per service, that the deploy is waiting for a long `healthcheck` interval.
    fn report_slow_healthcheck(&self, container: &LocalContainer, began: Instant) {
        let name = &container.service;
        if let Some(interval) = container
            .first_check_after
            .filter(|interval| *interval >= SLOW_CHECK_INTERVAL)
            && began.elapsed() >= FIRST_CHECK_DELAY_MAX
            && self.deploy_changes_mut().slow_checks.insert(name.clone())
        {
            self.info(&format!("the deploy waits for the first health check of {name}, which Docker runs after the `interval` of {}; \
with Docker 25 or later, add `start_period: 1m` and `start_interval: 1s` to its `healthcheck`", format_duration(interval)));
        }
    }

    /// Polls healthy containers for `time`, and returns the first one that becomes unhealthy.
    async fn watch_for_unhealthy(
        &self,
        containers: &[LocalContainer],
        tolerance: RestartTolerance,
        time: Duration,
    ) -> Result<Option<(LocalContainer, HealthIssue)>, Error> {
        let until = Instant::now() + time;
        let verdict = async || {
            let present = self.reinspect_containers(containers).await?;
            let issue = self
                .worst_health_issue(containers, &present, tolerance)
                .await;
            Ok((issue.is_some() || Instant::now() >= until).then_some(issue))
        };
        self.poll_until_some(CONTAINER_POLL_INTERVAL, verdict).await
    }

    pub(super) async fn are_healthy(&self, containers: &[LocalContainer]) -> bool {
        self.worst_health_issue(containers, containers, RestartTolerance::None)
            .await
            .is_none()
    }

    /// Returns the first container that has failed for good, or else one that is not healthy yet,
    /// with its issue.
    async fn worst_health_issue(
        &self,
        earlier: &[LocalContainer],
        present: &[LocalContainer],
        tolerance: RestartTolerance,
    ) -> Option<(LocalContainer, HealthIssue)> {
        let mut pending = None;
        for (earlier, container) in earlier.iter().zip(present) {
            match self.diagnose_health(earlier, container, tolerance).await {
                None => {}
                Some(issue @ (HealthIssue::CrashLoop(_) | HealthIssue::Final(_))) => {
                    return Some((container.clone(), issue));
                }
                // Do not wait for a worker that exits and restarts after each batch of work, since
                // each restart resets its health.
                Some(_) if self.is_restart_tolerated(container) => {}
                Some(issue) => pending = Some((container.clone(), issue)),
            }
        }
        pending
    }

    async fn diagnose_health(
        &self,
        earlier: &LocalContainer,
        container: &LocalContainer,
        tolerance: RestartTolerance,
    ) -> Option<HealthIssue> {
        if has_exited(earlier, container) {
            let reason = self.describe_crash(container).await?;
            // A renamed service is not allowed to crash and restart, because the working container
            // that it replaces is down in the meantime.
            let is_successor = !self.is_marked_for_replacement(container)
                && self.version.orphan_containers().any(|orphan| {
                    orphan.is_up() && orphan.shares_name_port_or_static_ip(container)
                });
            return match tolerance {
                _ if is_successor => Some(HealthIssue::Final(reason)),
                RestartTolerance::Restarts if container.is_running => {
                    Some(if self.should_abandon_move(container).await {
                        HealthIssue::CrashLoop(reason)
                    } else {
                        HealthIssue::Pending(reason)
                    })
                }
                RestartTolerance::Restarts
                    if container.has_succeeded()
                        && self
                            .version
                            .plan
                            .project
                            .may_run_to_completion(&container.service) =>
                {
                    None
                }
                _ => Some(HealthIssue::Final(reason)),
            };
        }
        if container.status == ContainerState::Paused {
            return Some(HealthIssue::Pending("the container is paused".to_owned()));
        }
        match container.health {
            HealthState::Unhealthy => {
                let output = container.health_output.trim();
                let output = if output.is_empty() {
                    "no output"
                } else {
                    output
                };
                let reason = format!("its health check failed: {output}");
                // If the container passed an earlier deploy, a failed check may only mean that it
                // is busy, so keep waiting.
                let has_passed = !self.is_marked_for_replacement(container)
                    && !self.version.is_created_by_this_run(container)
                    && !self
                        .record_mut()
                        .unfinished
                        .contains_key(&container.service);
                return Some(if has_passed {
                    HealthIssue::Pending(reason)
                } else {
                    HealthIssue::Final(reason)
                });
            }
            HealthState::Starting => {
                return Some(HealthIssue::Pending(
                    "its health check has not passed yet".to_owned(),
                ));
            }
            _ => {}
        }
        if !self.version.has_user_health_check(container)
            && let Some(listeners) = self.daemon.listening_sockets(container)
            && let Some(reason) = self.required_ports(container).describe_mismatch(&listeners)
        {
            return Some(HealthIssue::Port(reason));
        }
        self.agent_check_failure(container)
            .await
            .map(HealthIssue::Pending)
    }

    async fn agent_check_failure(&self, container: &LocalContainer) -> Option<String> {
        if !self.is_announced_instance(container) {
            return None;
        }
        match self.agent.health_check_result(&container.id).await {
            Ok(HealthCheckResult::Passes) => None,
            Ok(HealthCheckResult::NoResult) => {
                Some("the sidecar agent has not checked its health yet".to_owned())
            }
            Ok(HealthCheckResult::Fails(_))
                if !self.must_pass_agent_check(container)
                    || self.is_standby_of_remote(container).await =>
            {
                None
            }
            Ok(HealthCheckResult::Fails(evidence)) => {
                Some(format!("sidecar's health check failed: {evidence}"))
            }
            Err(error) if error.is_not_found() => Some(format!(
                "the sidecar agent has not discovered it; run `sidecar explain {}` on its host",
                container.name
            )),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Whether a container must pass the agent's health check for the deploy to succeed. It must if
    /// it has a user-defined check, or a port on which it is required to listen. Other containers
    /// are exempt, because the agent's default check probes the exposed ports, which a worker may
    /// merely have inherited from its image.
    pub(super) fn must_pass_agent_check(&self, container: &LocalContainer) -> bool {
        self.version.has_user_health_check(container) || !self.required_ports(container).is_empty()
    }

    pub(super) fn listens_on_no_port(&self, container: &LocalContainer) -> bool {
        match self.daemon.listening_sockets(container) {
            Some(listeners) => ports::reachable_ports(&listeners).is_empty(),
            None => self.required_ports(container).is_empty(),
        }
    }

    /// Runs `task`, and fails as soon as one of these containers exits.
    pub(super) async fn run_unless_exited<T>(
        &self,
        containers: &[LocalContainer],
        task: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut task = Box::pin(task);
        // Alternate between the task and the polls, since cancelling a poll would drop its
        // connection to Docker.
        let finished = async || match timeout(CONTAINER_POLL_INTERVAL, &mut task).await {
            Ok(outcome) => outcome.map(Some),
            Err(_) => self.require_running(containers).await.map(|()| None),
        };
        self.poll_until_some(Duration::ZERO, finished).await
    }

    pub(super) async fn require_running(&self, containers: &[LocalContainer]) -> Result<(), Error> {
        let present = self.reinspect_containers(containers).await?;
        for (earlier, container) in containers.iter().zip(&present) {
            if has_exited(earlier, container)
                && let Some(reason) = self.describe_crash(container).await
            {
                return Err(self.fail_with_logs(container, &reason).await);
            }
        }
        Ok(())
    }

    /// Waits for `condition: service_healthy`, as `up` would without `--no-deps`.
    pub(super) async fn await_dependencies(&self, services: &[&str]) -> Result<(), Error> {
        let of_all = services
            .iter()
            .flat_map(|name| self.version.service(name).healthy_prerequisites());
        let dependencies: Vec<_> = of_all.filter(|name| !services.contains(name)).collect();
        let mut containers = self.list_service_containers(&dependencies).await?;
        containers.retain(|container| !container.health.is_passing());
        let subject = self.version.progress_label(services);
        let (began, timeout) = (Instant::now(), self.deploy_changes().options.timeout);
        for container in containers {
            let is_failing = container.health == HealthState::Unhealthy && !container.is_stand_in;
            let limit = timeout.unwrap_or(if is_failing {
                BECOME_HEALTHY_TIMEOUT
            } else {
                DEPENDENCY_TIMEOUT
            });
            self.begin_progress_action(&subject, &format!("wait for {}", container.service));
            if self
                .wait_for_dependency(&container.id, began + limit)
                .await?
            {
                continue;
            }
            let limit = format_duration(limit);
            if !container.is_stand_in {
                return Err(self
                    .fail_with_logs(
                        &container,
                        &format!("its health check did not pass within {limit}"),
                    )
                    .await);
            }
            let service = self.version.qualified_name(&container.service);
            let problem = Problem::failed(
                "deploy",
                format!("{subject} timed out after {limit} waiting for a dependency"),
            )
            .with_cause(no_healthy_instance_message(&service))
            .with_remedy(format!(
                "deploy {service} first; if it is already deployed, run this on {}",
                self.version.plan.cluster.hostname
            ))
            .with_command(format!("sidecar explain {service}"));
            return Err(Error::new(CommandExitCode::Unhealthy, problem));
        }
        Ok(())
    }

    /// Waits for a dependency's container, and returns whether it became healthy before `deadline`.
    async fn wait_for_dependency(&self, id: &str, deadline: Instant) -> Result<bool, Error> {
        let began = Instant::now();
        let verdict = async || {
            let container = self.daemon.inspect(id).await?;
            self.report_slow_healthcheck(&container, began);
            if container.health.is_passing() {
                return Ok(Some(true));
            }
            if container.is_stand_in {
                self.show_progress_detail(&no_healthy_instance_message(
                    &self.version.qualified_name(&container.service),
                ));
            } else if let Some(issue @ (HealthIssue::CrashLoop(_) | HealthIssue::Final(_))) = self
                .diagnose_health(&container, &container, RestartTolerance::Restarts)
                .await
            {
                return Err(self.health_error(&container, issue).await);
            }
            Ok((Instant::now() >= deadline).then_some(false))
        };
        self.poll_until_some(CONTAINER_POLL_INTERVAL, verdict).await
    }

    async fn health_error(&self, container: &LocalContainer, issue: HealthIssue) -> Error {
        let limit = format_duration(
            self.deploy_changes()
                .options
                .timeout
                .unwrap_or(BECOME_HEALTHY_TIMEOUT),
        );
        let late = |reason| match container.restarts {
            0 => format!("not healthy after {limit}: {reason}"),
            count => format!(
                "not healthy after {limit}: {reason} (it exited {})",
                pluralize(count, "time")
            ),
        };
        let (reason, remedy) = match issue {
            HealthIssue::Final(reason) => (reason, ""),
            HealthIssue::CrashLoop(reason) => (
                format!("{reason} (it exited {} times)", container.restarts),
                "if it needs more attempts to start, add --timeout 1m",
            ),
            // The last poll may have caught the container between two crashes.
            HealthIssue::Pending(reason) if is_in_crash_loop(container) => {
                let exit = self.describe_instant_exit(container).await;
                (late(exit.unwrap_or(reason)), "")
            }
            HealthIssue::Pending(reason) => (late(reason), ""),
            HealthIssue::Port(reason) => (
                late(reason),
                "if you changed the port on purpose, list only the new one under `expose` or \
                 `ports`, or add a `healthcheck`",
            ),
        };
        self.fail_with_logs(container, &reason)
            .await
            .with_remedy(remedy)
    }

    /// Shows the end of a failed container's log, and returns the failure.
    pub(super) async fn fail_with_logs(&self, container: &LocalContainer, reason: &str) -> Error {
        self.end_action(ActionOutcome::Failed);
        self.show_log(&container.id, &container.name).await;
        let problem =
            Problem::failed("deploy", format!("{} failed", container.name)).with_cause(reason);
        Error::new(
            CommandExitCode::Unhealthy,
            problem.with_subject(&container.id),
        )
    }

    pub(super) async fn show_log(&self, id: &str, name: &str) {
        let lines = logs::redact_secrets(
            self.daemon.last_log_lines(id).await,
            &logs::collect_secrets(self.version.plan.project),
        );
        self.rollout.progress.show_log(name, &lines);
    }

    fn is_restart_tolerated(&self, container: &LocalContainer) -> bool {
        let restart = (container.id.clone(), container.restarts);
        self.deploy_changes().tolerated_restarts.contains(&restart)
    }

    /// Describes how the container crashed. Returns `None` if its last exit was a normal one after
    /// which Docker restarts it.
    async fn describe_crash(&self, container: &LocalContainer) -> Option<String> {
        let (code, is_out_of_memory) = (container.exit_code, container.is_out_of_memory);
        let stopped = format!("the container {}", describe_exit(code, is_out_of_memory));
        if !container.is_running {
            return Some(stopped);
        }
        // If this exit was already classified as harmless, keep that result. It cannot be looked up
        // again, because health check events push it out of Docker's event buffer.
        if self.is_restart_tolerated(container) {
            return None;
        }
        let last_run = self.daemon.container_last_run(&container.id).await;
        let has_port = !self.required_ports(container).is_empty();
        let baseline = self.fetch_baseline(&container.service).await;
        if baseline.classify_exit(&last_run, has_port) != ContainerExitVerdict::Crash {
            let restart = (container.id.clone(), container.restarts);
            self.deploy_changes_mut().tolerated_restarts.insert(restart);
            return None;
        }
        if let Some(exit) = baseline.explain_instant_exit(&last_run, has_port) {
            return Some(format!("the container {exit}"));
        }
        if !container.is_up() {
            return Some(stopped);
        }
        let exit = describe_last_exit(&last_run);
        Some(format!("the container {exit}, and Docker restarted it"))
    }

    async fn describe_instant_exit(&self, container: &LocalContainer) -> Option<String> {
        let last_run = self.daemon.container_last_run(&container.id).await;
        let has_port = !self.required_ports(container).is_empty();
        let baseline = self.fetch_baseline(&container.service).await;
        let exit = baseline.explain_instant_exit(&last_run, has_port)?;
        Some(format!("the container {exit}"))
    }
}

fn no_healthy_instance_message(service: &str) -> String {
    format!("no reachable host has a healthy {service}")
}

/// Whether a container has exited since an earlier poll.
fn has_exited(earlier: &LocalContainer, container: &LocalContainer) -> bool {
    !container.is_up() || container.restarts > earlier.restarts
}
