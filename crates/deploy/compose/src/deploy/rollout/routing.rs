//! A rollout's requests to the agent: draining instances, withholding traffic from new ones (a
//! *hold*), waiting for all hosts to confirm a route, and taking deploy locks.

use std::time::Duration;

use api_types::{DeployLockOutcome, Instance, WaitOutcome};
use futures_util::future::join_all;
use problem::{CommandExitCode, Error, Problem};
use sys::text::{format_list, pluralize, values::format_duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::task::{CONTAINER_POLL_INTERVAL, RolloutTask};
use crate::{
    deploy::{
        effects::{AgentApi, DaemonApi, is_agent_unavailable},
        version::{containers_label, format_container_names},
    },
    project::LocalContainer,
};

/// How long to wait for all hosts to confirm that they have started or stopped routing to a
/// container.
const ROUTE_ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry while the agent is unreachable, as during a restart.
const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a drain waits for open connections to close if no other instance can take over the
/// service. The time is short because the connections may be idle, and new connections have to wait
/// meanwhile.
const LAST_CONNECTION_DRAIN: Duration = Duration::from_secs(1);
/// How long a drain waits for HTTP responses in progress if no other instance can take over the
/// service. A limit is needed because event streams and WebSockets never finish.
const LAST_RESPONSE_DRAIN: Duration = Duration::from_secs(5);
/// The longest time that a drain waits for unanswered requests if no other instance can take over
/// the service. New requests wait at most 30 s, which must cover both this drain and the start of
/// the next container.
const LAST_REQUEST_DRAIN_MAX: Duration = Duration::from_secs(20);
/// The longest time that a drain may wait for open calls. The agent accepts no higher value.
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// Time added to the expected duration of a drain to get its expiry time. The agent ends a drain
/// when it expires, in case this command is killed before it can do so.
const DRAIN_EXPIRY_MARGIN: Duration = Duration::from_secs(30);
/// Interval at which a deploy renews its locks, and its requests to withhold traffic from new
/// instances. Both expire unless they are renewed.
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(1);

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Takes containers out of the routes of all hosts, and lets their open calls end.
    pub(super) async fn drain(&self, containers: &[LocalContainer]) -> Result<(), Error> {
        let mut containers = containers.to_vec();
        containers.retain(|container| container.is_up() && container.has_labels);
        if containers.is_empty() || self.version.plan.cluster.is_guest {
            return Ok(());
        }
        self.begin_progress_action(
            &containers_label(&containers),
            &format!("drain {}", format_container_names(&containers)),
        );
        let drains = containers
            .iter()
            .map(|container| self.drain_container(container, &containers));
        join_all(drains).await.into_iter().collect()
    }

    async fn drain_container(
        &self,
        container: &LocalContainer,
        all: &[LocalContainer],
    ) -> Result<(), Error> {
        let grace_period = self.version.drain_grace_period(&container.service);
        let is_drained =
            |instance: &Instance| all.iter().any(|container| container.id == instance.id);
        let instances = self.fetch_cluster_instances(&container.service).await;
        let has_substitute = instances
            .iter()
            .any(|other| !is_drained(other) && self.can_take_over_traffic(other));
        let mut idle = grace_period.min(if has_substitute {
            DRAIN_TIMEOUT_MAX
        } else if container.is_http {
            LAST_RESPONSE_DRAIN
        } else {
            LAST_CONNECTION_DRAIN
        });
        let timeout = ROUTE_ACK_TIMEOUT + idle + grace_period + DRAIN_EXPIRY_MARGIN;
        let drain = |idle| {
            self.agent
                .drain(&container.id, timeout, ROUTE_ACK_TIMEOUT, idle)
        };
        let mut drain_result = match self.retry_agent_request(|| drain(idle)).await {
            // The agent does not know the container as a service instance, so no host routes to it
            // and there is nothing to drain.
            Err(error) if error.is_not_found() => return Ok(()),
            response => response?,
        };
        let unconfirmed = drain_result.applied.take().unwrap_or_default().unconfirmed;
        while unconfirmed.is_empty()
            && idle < grace_period.min(LAST_REQUEST_DRAIN_MAX)
            && drain_result.connections.is_some_and(|count| count > 0)
            && self.has_unanswered_requests(container).await
        {
            drain_result = self
                .retry_agent_request(|| drain(LAST_CONNECTION_DRAIN))
                .await?;
            idle += LAST_CONNECTION_DRAIN;
        }
        let name = &container.name;

        if !unconfirmed.is_empty() {
            self.warn(&format!(
                "{} did not confirm the drain, and may still send requests to {name}",
                format_list(&unconfirmed)
            ));
        }
        if let Some(count) = drain_result.connections.filter(|count| *count > 0) {
            let text = format!(
                "{name} still has {} after {}",
                pluralize(count, "open connection"),
                format_duration(idle)
            );
            // Closing the idle connections of a connection pool is harmless, so warn only about
            // pending requests.
            if self.has_unanswered_requests(container).await {
                self.warn(&text);
            } else {
                self.info(&text);
            }
        }
        Ok(())
    }

    async fn has_unanswered_requests(&self, container: &LocalContainer) -> bool {
        let calls = self
            .agent
            .call_stats(&self.version.qualified_name(&container.service))
            .await
            .unwrap_or_default();
        calls
            .iter()
            .any(|calls| calls.id == container.id && calls.waiting > 0)
    }

    pub(super) async fn undrain(&self, container: &LocalContainer) -> Result<(), Error> {
        if !container.has_labels || self.version.plan.cluster.is_guest {
            return Ok(());
        }
        ignore_not_found(
            self.retry_agent_request(|| self.agent.undrain(&container.id))
                .await,
        )
    }

    /// Undrains a container, unless an operator drained it before this run.
    pub(super) async fn undrain_unless_user_drained(
        &self,
        container: &LocalContainer,
    ) -> Result<(), Error> {
        let was_drained = self
            .version
            .catalog_instance(container)
            .is_some_and(Instance::is_draining);
        let was_retired = self.deploy_changes().resumed.contains(&container.service);
        if was_drained && !was_retired {
            return Ok(());
        }
        self.undrain(container).await
    }

    /// Runs `task`, and withholds traffic from the instances that it starts until it succeeds. A
    /// version that crashes at startup then loses no requests.
    ///
    /// If `task` fails, the request to withhold traffic is not withdrawn. It protects the callers
    /// until the failed instances are drained, and then expires by itself.
    pub(super) async fn with_traffic_withheld<T>(
        &self,
        services: &[&str],
        earlier: &[LocalContainer],
        task: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let outcome = self
            .run_and_keep_traffic_withheld(services, earlier, task)
            .await?;
        self.stop_withholding_traffic(services).await?;
        Ok(outcome)
    }

    /// Runs `task` while withholding traffic from the instances that it starts. Unlike
    /// [`RolloutTask::with_traffic_withheld`], this does not release the traffic when `task`
    /// succeeds, but leaves that to the next step.
    pub(super) async fn run_and_keep_traffic_withheld<T>(
        &self,
        services: &[&str],
        earlier: &[LocalContainer],
        task: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let earlier: Vec<_> = earlier
            .iter()
            .map(|container| container.id.as_str())
            .collect();
        let hold = async || {
            for service in self.announced_cluster_names(services) {
                self.agent.pause_local_routing(&service, &earlier).await?;
            }
            Ok(())
        };
        self.retry_agent_request(&hold).await?;
        with_lease_renewal(hold, task).await
    }

    pub(super) async fn stop_withholding_traffic(&self, services: &[&str]) -> Result<(), Error> {
        for service in self.announced_cluster_names(services) {
            ignore_not_found(
                self.retry_agent_request(|| self.agent.resume_routing(&service))
                    .await,
            )?;
        }
        Ok(())
    }

    /// Returns the cluster-wide names of those `services` that are announced.
    fn announced_cluster_names(&self, services: &[&str]) -> Vec<String> {
        let announced = services
            .iter()
            .filter(|name| self.version.is_announced_to_cluster(name));
        announced
            .map(|name| self.version.qualified_name(name))
            .collect()
    }

    /// Whether the agent announces the container to the cluster. A container that plain Compose
    /// started is not announced, even if the container that replaces it will be.
    pub(super) fn is_announced_instance(&self, container: &LocalContainer) -> bool {
        container.has_labels && self.version.is_announced_to_cluster(&container.service)
    }

    /// Waits until all hosts route to these healthy containers.
    pub(super) async fn await_routes(&self, containers: &[LocalContainer]) -> Result<(), Error> {
        let mut containers = containers.to_vec();
        containers.retain(|container| {
            self.is_announced_instance(container)
                && (self.must_pass_agent_check(container) || !self.listens_on_no_port(container))
        });
        if !containers.is_empty() {
            self.begin_progress_action(
                &containers_label(&containers),
                "wait until all hosts route to it",
            );
        }
        let waits = containers
            .iter()
            .map(|container| self.await_route(container));
        join_all(waits).await.into_iter().collect()
    }

    async fn await_route(&self, container: &LocalContainer) -> Result<(), Error> {
        let name = &container.name;
        let instances = self.fetch_cluster_instances(&container.service).await;
        let own = instances
            .iter()
            .find(|instance| instance.id == container.id);
        if container.has_service_port_label
            && own.is_some_and(|own| own.ports_with_service_port().next().is_none())
        {
            self.warn(&format!(
                "{name} has no service port, although it or its image has a label ServicePort_…; \
                 `sidecar status` on the host says why"
            ));
        }
        if let Some(reason) = own.and_then(|own| unrouted_reason(own, &instances)) {
            self.warn(&format!("{name} {reason}"));
            return Ok(());
        }
        let wait = || {
            self.agent
                .wait_until_routed(&container.id, ROUTE_ACK_TIMEOUT)
        };
        let waited = self.retry_agent_request(wait).await?;
        if !waited.unconfirmed.is_empty() {
            let problem = Problem::failed(
                "deploy",
                format!(
                    "{} did not confirm that it routes to {name}",
                    format_list(&waited.unconfirmed)
                ),
            )
            .with_remedy(format!(
                "run `sidecar doctor` on {}",
                format_list(&waited.unconfirmed)
            ));
            return Err(Error::new(CommandExitCode::Unrouted, problem));
        }
        // Continue even if some members are unable to confirm routes. Members that run Go Sidecar
        // never confirm them.
        if matches!(
            waited.outcome,
            WaitOutcome::Confirmed | WaitOutcome::Unconfirmed
        ) {
            return Ok(());
        }
        let reason = waited
            .instances
            .into_iter()
            .find_map(|instance| instance.reason);
        Err(self
            .fail_with_logs(
                container,
                &format!(
                    "sidecar does not route traffic to it: {}",
                    reason.unwrap_or_else(|| waited.outcome.to_string())
                ),
            )
            .await)
    }

    /// If `routed` failed because some hosts did not confirm that they route to a new container,
    /// prints that as a warning and returns success. Use this only when no old container is still
    /// serving.
    pub(super) fn warn_if_unconfirmed(&self, routed: Result<(), Error>) -> Result<(), Error> {
        match routed {
            Err(error) if error.exit == CommandExitCode::Unrouted => {
                self.warn_if_failed(Err(error));
                self.rollout.has_unconfirmed_route.set(true);
                Ok(())
            }
            routed => routed,
        }
    }

    /// Runs a task while no other host replaces this service.
    pub(super) async fn with_deploy_lock(
        &self,
        service: &str,
        task: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        if self.version.plan.cluster.is_guest {
            return task.await;
        }
        let name = self.version.qualified_name(service);
        self.begin_progress_action(service, "acquire the deploy lock");
        self.await_lock(&name).await?;
        let outcome = with_lease_renewal(
            async || self.agent.try_acquire_deploy_lock(&name).await.map(drop),
            task,
        )
        .await;
        // If releasing the lock fails, it expires on its own.
        let _ = self.agent.release_deploy_lock(&name).await;
        outcome
    }

    /// Acquires a service's deploy lock. While another host holds the lock, this waits without a
    /// timeout, just as a job waits for its lock.
    async fn await_lock(&self, name: &str) -> Result<(), Error> {
        let mut deadline = Instant::now() + AGENT_RESTART_TIMEOUT;
        let granted = async || {
            let lock_reply = self
                .retry_agent_request(|| self.agent.try_acquire_deploy_lock(name))
                .await?;
            let reason = lock_reply.reason.unwrap_or_default();
            match lock_reply.outcome {
                DeployLockOutcome::Granted => return Ok(Some(())),
                DeployLockOutcome::Held => deadline = Instant::now() + AGENT_RESTART_TIMEOUT,
                _ if Instant::now() < deadline => {}
                _ => return Err(Error::msg(reason)),
            }
            self.show_progress_detail(&reason);
            Ok(None)
        };
        self.poll_until_some(CONTAINER_POLL_INTERVAL, granted).await
    }

    /// Whether the container is a standby of a primary on another host. A standby belongs to a
    /// service whose health check passes only on its primary instance.
    pub(super) async fn is_standby_of_remote(&self, container: &LocalContainer) -> bool {
        let instances = self.fetch_cluster_instances(&container.service).await;
        let host = &self.version.plan.cluster.hostname;
        instances
            .iter()
            .any(|own| own.id == container.id && own.closes)
            && instances
                .iter()
                .any(|other| other.hostname != *host && other.is_alive())
    }

    /// Whether `instance` can take over the traffic of an instance on this host. A stateful
    /// instance on another host cannot, because it has its own copy of the data.
    fn can_take_over_traffic(&self, instance: &Instance) -> bool {
        let is_here = instance.hostname == self.version.plan.cluster.hostname;
        let is_stateful = instance.project.as_ref().is_some_and(|part| part.data);
        instance.is_alive() && (is_here || !(is_stateful || instance.has_untunnelled_port()))
    }

    /// Returns none if the agent does not answer.
    async fn fetch_cluster_instances(&self, service: &str) -> Vec<Instance> {
        let name = self.version.qualified_name(service);
        self.agent.instances(&name).await.unwrap_or_default()
    }

    /// Retries a request while the agent is unreachable or busy.
    pub(super) async fn retry_agent_request<T>(
        &self,
        request: impl AsyncFn() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let deadline = Instant::now() + AGENT_RESTART_TIMEOUT;
        let attempt = async || match request().await {
            Err(error) if is_agent_unavailable(&error) && Instant::now() < deadline => {
                self.show_progress_detail(&error.to_string());
                Ok(None)
            }
            outcome => outcome.map(Some),
        };
        self.poll_until_some(CONTAINER_POLL_INTERVAL, attempt).await
    }
}

/// Runs `task` while periodically calling `renew`, which keeps a deploy lock or a request to
/// withhold traffic from expiring. A renewal in progress is always awaited, so none can reach the
/// agent after this function returns.
async fn with_lease_renewal<T>(
    renew: impl AsyncFn() -> Result<(), Error>,
    task: impl Future<Output = T>,
) -> T {
    let ended = Notify::new();
    let work = async {
        let outcome = task.await;
        ended.notify_one();
        outcome
    };
    let renewals = async {
        while timeout(LEASE_RENEW_INTERVAL, ended.notified())
            .await
            .is_err()
        {
            // Ignore errors: the task reports an unresponsive agent, and the agent reports a lost
            // lock.
            let _ = renew().await;
        }
    };
    tokio::join!(work, renewals).0
}

/// Treats a "not found" error as success. Use this when ending a drain or releasing withheld
/// traffic, where that error only means that there is nothing to end.
fn ignore_not_found(outcome: Result<(), Error>) -> Result<(), Error> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(()),
        outcome => outcome,
    }
}

/// Explains why some hosts will not route to a healthy instance. The text follows the container's
/// name in a message.
fn unrouted_reason(own: &Instance, all: &[Instance]) -> Option<&'static str> {
    let has_other_mode = |other: &Instance| !other.is_tombstone() && other.mode != own.mode;
    if own.is_draining() {
        Some(
            "gets no traffic: the container or its host is drained; run `sidecar undrain` to restore \
         it",
        )
    } else if own.closes && !own.is_alive() {
        Some("gets no traffic: another instance is the primary")
    } else if own.has_untunnelled_port() {
        Some(
            "gets no traffic from other hosts: the agent on its host has no gossip key to encrypt \
             it",
        )
    } else if own.ports_with_service_port().next().is_some() && all.iter().any(has_other_mode) {
        Some(
            "has a new ProxyMode, and gets traffic on its service ports once all instances with \
             the old mode have stopped",
        )
    } else {
        None
    }
}
