//! The requests to the agent: drains, confirmations of all hosts, and turns.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use api::schema::{Instance, TurnOutcome, WaitOutcome};
use compose::project::container::LocalContainer;
use futures_util::future::try_join_all;
use host::text::{counted, values::print_duration};
use problem::Problem;
use tokio::time::{Instant, sleep};

use super::{report, rollout::Rollout};
use crate::{
    api_client::{
        orders::{
            DrainAction::{Drain, Undrain},
            DrainTimes,
        },
        queries::{Filter, Goal},
        retry::Retry,
    },
    terminal::{Exit, Failure, text::some_of},
};

/// Time for all hosts to confirm a route or a drain.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The wait for an agent that is away, as in a restart.
const RESTART: Retry = Retry {
    within: Duration::from_secs(60),
    interval: Duration::from_millis(250),
};
/// Time for the open calls of the last instance of a service. New calls wait meanwhile.
const LAST_CALLS_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time for open calls that the agent accepts.
const CALLS_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// Time for which a drain outlasts its purpose. Each ends by itself, since this command may be killed.
const DRAIN_MARGIN: Duration = Duration::from_secs(30);
/// Pause between two searches for new instances to hold back. One that is healthy at once gets calls for that long.
const HOLD_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which holds and turns are renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a hold lasts without that. After a kill, `up` may remove all other instances.
const HOLD_TTL: Duration = Duration::from_secs(5);

impl Rollout<'_, '_> {
    /// Takes containers out of the routes of all hosts, and lets their open calls end.
    pub(super) async fn drain(&self, containers: &[LocalContainer]) -> Result<(), Failure> {
        let mut containers = containers.to_vec();
        containers.retain(|container| container.is_up() && container.has_labels);
        if containers.is_empty() || self.release.plan.cluster.is_guest {
            return Ok(());
        }
        self.progress.begin(
            &report::services_of(&containers),
            &format!("drain {}", report::names(&containers)),
        );
        let drains = containers
            .iter()
            .map(|container| self.drain_one(container, &containers));
        try_join_all(drains).await.map(drop)
    }

    async fn drain_one(
        &self,
        container: &LocalContainer,
        all: &[LocalContainer],
    ) -> Result<(), Failure> {
        let grace_period = self.release.grace_period(&container.service);
        let is_drained =
            |instance: &Instance| all.iter().any(|container| container.id == instance.id);
        let instances = self.instances(&container.service).await.unwrap_or_default();
        let has_substitute = instances
            .iter()
            .any(|other| !is_drained(other) && self.serves(other));
        let idle = grace_period.min(if has_substitute {
            CALLS_TIMEOUT_MAX
        } else {
            LAST_CALLS_TIMEOUT
        });
        let times = DrainTimes {
            timeout: Some(CONFIRMATION_TIMEOUT + idle + grace_period + DRAIN_MARGIN),
            wait: Some(CONFIRMATION_TIMEOUT),
            idle: Some(idle),
        };
        let drain = || self.agent.set_drain(&container.id, Drain, times);
        let commanded = match self.insist(drain).await {
            // It is no instance, so no host routes to it.
            Err(failure) if failure.is_not_found() => return Ok(()),
            response => response?.read()?,
        };
        let (name, unconfirmed) = (
            &container.name,
            commanded.applied.unwrap_or_default().unconfirmed,
        );
        if !unconfirmed.is_empty() {
            self.progress.note(&format!(
                "{} may still send calls to {name}: the drain is not confirmed",
                some_of(&unconfirmed)
            ));
        }
        if let Some(count) = commanded.connections.filter(|count| *count > 0) {
            self.progress.note(&format!(
                "{name} still has {} after {}",
                counted(count, "open connection"),
                print_duration(idle)
            ));
        }
        Ok(())
    }

    pub(super) async fn undrain(&self, containers: &[LocalContainer]) -> Result<(), Failure> {
        for container in containers
            .iter()
            .filter(|container| self.release.is_announced(&container.service))
        {
            let undrain = || {
                self.agent
                    .set_drain(&container.id, Undrain, DrainTimes::default())
            };
            match self.insist(undrain).await {
                Err(failure) if !failure.is_not_found() => return Err(failure),
                _ => {}
            }
        }
        Ok(())
    }

    /// Keeps calls from the instances of these services that appear on this host, while others can take them. So a release
    /// that crashes in its first seconds loses none.
    pub(super) async fn hold_back(
        &self,
        services: &[&str],
        earlier: &[LocalContainer],
    ) -> Infallible {
        let is_new = |instance: &Instance| {
            instance.hostname == self.release.plan.cluster.hostname
                && !instance.is_gone()
                && earlier.iter().all(|container| container.id != instance.id)
        };
        let mut holds = BTreeMap::<String, Instant>::new();
        loop {
            for service in services
                .iter()
                .filter(|service| self.release.is_announced(service))
            {
                // A hold is a precaution. The waits beside it report an agent that does not answer.
                let instances = self.instances(service).await.unwrap_or_default();
                let has_substitute = instances
                    .iter()
                    .any(|other| !is_new(other) && self.serves(other));
                for Instance { id, .. } in instances.iter().filter(|instance| is_new(instance)) {
                    if !has_substitute && holds.remove(id).is_some() {
                        let _ = self
                            .agent
                            .set_drain(id, Undrain, DrainTimes::default())
                            .await;
                    } else if has_substitute
                        && holds
                            .get(id)
                            .is_none_or(|since| since.elapsed() > RENEW_INTERVAL)
                    {
                        let times = DrainTimes {
                            timeout: Some(HOLD_TTL),
                            ..DrainTimes::default()
                        };
                        let drained = self.agent.set_drain(id, Drain, times).await;
                        holds.extend(drained.map(|_| (id.clone(), Instant::now())));
                    }
                }
            }
            sleep(HOLD_INTERVAL).await;
        }
    }

    /// Waits until all hosts route to these healthy containers.
    pub(super) async fn await_routes(&self, containers: &[LocalContainer]) -> Result<(), Failure> {
        let mut containers = containers.to_vec();
        containers.retain(|container| self.release.is_announced(&container.service));
        if !containers.is_empty() {
            self.progress.begin(
                &report::services_of(&containers),
                "wait until all hosts route to it",
            );
        }
        try_join_all(
            containers
                .iter()
                .map(|container| self.await_route(container)),
        )
        .await
        .map(drop)
    }

    async fn await_route(&self, container: &LocalContainer) -> Result<(), Failure> {
        let name = &container.name;
        let instances = self.instances(&container.service).await.unwrap_or_default();
        let own = instances
            .iter()
            .find(|instance| instance.id == container.id);
        if let Some(reason) = own.and_then(|own| reason_without_route(own, &instances)) {
            self.progress.note(&format!("{name} {reason}"));
            return Ok(());
        }
        let wait = || {
            self.agent
                .wait(&container.id, Goal::default(), CONFIRMATION_TIMEOUT)
        };
        let waited = self.insist(wait).await?.read()?;
        if !waited.unconfirmed.is_empty() {
            let problem = Problem::failed(
                "deploy",
                format!(
                    "{} has not confirmed that it routes to {name}",
                    some_of(&waited.unconfirmed)
                ),
            )
            .fix("run `sidecar doctor` there, or stop that agent");
            return Err(Failure::of(Exit::Unrouted, problem));
        }
        // Members that cannot confirm, such as Go Sidecars, are no reason to stop.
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
            .blame(
                container,
                &format!(
                    "it is not routed: {}",
                    reason.unwrap_or_else(|| waited.outcome.to_string())
                ),
            )
            .await)
    }

    /// Without an old container that still serves, a missing confirmation is no reason to stop.
    pub(super) fn tolerate_unconfirmed(&self, routed: Result<(), Failure>) -> Result<(), Failure> {
        match routed {
            Err(failure) if failure.exit == Exit::Unrouted => {
                self.progress.fail();
                self.progress.note(&failure.to_string());
                self.is_unconfirmed.set(true);
                Ok(())
            }
            routed => routed,
        }
    }

    /// Runs a task while no other host replaces this service.
    pub(super) async fn in_turn(
        &self,
        service: &str,
        task: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        if self.release.plan.cluster.is_guest {
            return task.await;
        }
        let name = self.release.plan.project.qualified(service);
        self.progress.begin(service, "wait for this host's turn");
        self.await_turn(&name).await?;
        let renewals = async {
            loop {
                sleep(RENEW_INTERVAL).await;
                // The agent reports a turn that it has lost.
                let _ = self.agent.take_turn(&name).await;
            }
        };
        let outcome = tokio::select! {
            outcome = task => outcome,
            never = renewals => never,
        };
        // Otherwise it ends by itself.
        let _ = self.agent.end_turn(&name).await;
        outcome
    }

    /// The wait for another host has no limit, as for a job.
    async fn await_turn(&self, name: &str) -> Result<(), Failure> {
        let mut deadline = Instant::now() + RESTART.within;
        loop {
            let turn = self.insist(|| self.agent.take_turn(name)).await?;
            let reason = turn.reason.unwrap_or_default();
            match turn.outcome {
                TurnOutcome::Granted => return Ok(()),
                TurnOutcome::Held => deadline = Instant::now() + RESTART.within,
                _ if Instant::now() < deadline => {}
                _ => return Err(Failure::no(reason)),
            }
            self.progress.detail(&reason);
            self.pause(RESTART.interval).await?;
        }
    }

    pub(super) async fn has_primary_elsewhere(&self, own: &Instance) -> bool {
        let instances = self.instances_of(&own.name).await.unwrap_or_default();
        instances
            .iter()
            .any(|other| other.hostname != own.hostname && other.is_alive())
    }

    /// Whether an instance can take the calls of one on this host. A copy of data on another host cannot.
    fn serves(&self, instance: &Instance) -> bool {
        let is_here = instance.hostname == self.release.plan.cluster.hostname;
        let has_data = instance.project.as_ref().is_some_and(|part| part.data);
        instance.is_alive() && (is_here || !(has_data || instance.lacks_tunnel()))
    }

    async fn instances(&self, service: &str) -> Result<Vec<Instance>, Failure> {
        self.instances_of(&self.release.qualified(service)).await
    }

    async fn instances_of(&self, name: &str) -> Result<Vec<Instance>, Failure> {
        let filter = Filter {
            service: Some(name),
            ..Filter::default()
        };
        Ok(self.agent.instances_with(filter).await?.read()?.instances)
    }

    /// Repeats a request while the agent is away.
    async fn insist<T>(&self, request: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
        let mut is_repetition = false;
        let attempt = async || {
            if is_repetition {
                self.heed_interruption()?;
            }
            is_repetition = true;
            request().await
        };
        let is_passing = |failure: &Failure| {
            if failure.is_passing() {
                self.progress.detail(&failure.to_string());
            }
            failure.is_passing()
        };
        RESTART.run(attempt, is_passing).await
    }
}

/// The end of a sentence about a healthy instance that some host is not going to route to.
fn reason_without_route(own: &Instance, all: &[Instance]) -> Option<&'static str> {
    let has_other_mode = |other: &Instance| !other.is_gone() && other.mode != own.mode;
    if own.is_draining() {
        Some("gets no calls: it or its host is drained")
    } else if own.closes && !own.is_alive() {
        Some("gets no calls: another instance is the primary")
    } else if own.lacks_tunnel() {
        Some("gets no calls from other hosts: this host has no gossip key")
    } else if own.claims().next().is_some() && all.iter().any(has_other_mode) {
        Some(
            "has a new mode, and gets its service ports when all instances with the old one have stopped",
        )
    } else {
        None
    }
}
