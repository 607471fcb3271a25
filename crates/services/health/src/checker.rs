//! The health checker: receives the events of the discovery sources, runs one task per instance,
//! and sends status updates to the catalog writer.
//!
//! A task only repeats its check and reports each outcome, so a slow check delays no other. The
//! checker alone decides and publishes an instance's status. Each outcome carries the generation of
//! its task; if the instance has changed since, the outcome is dropped.

mod evidence;
mod instance_status;
mod monitor;
mod peers;
mod problems;
mod task;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
};

use catalog::{InstanceRecord, LocalHost, Snapshot, Status};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::evidence::build_report;
use self::task::{CheckOutcome, CheckTaskMessage};
use super::{
    HealthConfig, LocalInstanceUpdate,
    address_loss::AdvertisedIpPresence,
    check::{self, Check, CheckDefaults, CheckPlan},
    flap_damping::InstanceHealthState,
    inventory::{InstanceInventory, InventoryChange},
    listening::{ConnectionRefusalCause, ListenDiagnosis},
    nat::NatPortTracker,
    probe::{Probe, ProbeFailure},
    timeout_grace::TimeoutGrace,
};
use crate::status::{CheckResultReport, CheckStatus};
use discovery::{Diagnostic, Instance, SourceEvent, SourceName, TroubleshootingHints};
use net::bind_address;
use problem::{Problem, ProblemReporter};
use sys::{log::repeated_failure::FailureStreak, task::sleep_until_or_forever};

/// Capacity of the queue through which check tasks send their outcomes to the health checker. The
/// tasks wait while the queue is full.
const OUTCOME_QUEUE_CAPACITY: usize = 256;

/// The health checker's state for one instance.
struct MonitoredInstance {
    record: InstanceRecord,
    /// Whether the instance is stopping or paused.
    is_leaving: bool,
    /// Whether the container has no service name and no Sidecar labels
    /// ([`Instance::is_unlabelled`]).
    is_unlabelled: bool,
    /// The names that stay the same when this instance is replaced, and so identify its replacement
    /// ([`Instance::stable_names`]).
    container_names: Vec<String>,
    /// Whether the instance's addresses were resolved from DNS names in the static file.
    has_dns_names: bool,
    plan: CheckPlan,
    state: InstanceHealthState,
    /// Not carried over when the record or the check changes: the instance may have moved.
    grace: TimeoutGrace,
    hints: TroubleshootingHints,
    reporter: ProblemReporter,
    /// End of the [`monitor::STARTUP_GRACE_PERIOD`] of a container that has not been alive
    /// yet.
    starting_until: Option<Instant>,
    /// Reports the failures of the check until `starting_until`. This reporter does not log, since
    /// failures are expected at startup.
    start_reporter: ProblemReporter,
    /// Of the ports that stand-ins forward to, those that refuse connections; `None` before their
    /// first test.
    refusing_ports: Option<Vec<u16>>,
    /// Those that have ever been open, also under an earlier check or before a restart.
    /// `None` if the container was never seen running, so that its ports are unknown.
    opened_ports: Option<BTreeSet<u16>>,
    /// Why the instance's container refuses connections, if known.
    refusal_cause: Option<ConnectionRefusalCause>,
    /// The task that examines the container's listening sockets to find `refusal_cause`. It is
    /// aborted once a health check has connected to the container.
    examination: Option<AbortOnDropHandle<()>>,
    generation: u64,
    last: Option<CheckResultReport>,
    details: CheckResultDetails,
    /// The task that runs the check. Dropping the handle aborts the task and everything that it has
    /// started. `None` while there is nothing to check.
    task: Option<AbortOnDropHandle<()>>,
}

/// What running a check has revealed besides pass or fail.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct CheckResultDetails {
    /// A notice about a limitation of the check, from the last passing result.
    notice: Option<Diagnostic>,
    /// The endpoint that the last check result refers to, if it differs from the address in the
    /// check's arguments.
    endpoint: Option<SocketAddr>,
    /// Whether the last check failed although the server responded.
    has_answered: bool,
}

struct HealthChecker<P> {
    config: HealthConfig,
    defaults: CheckDefaults,
    nat: NatPortTracker,
    advertised_ip_presence: AdvertisedIpPresence,
    probe: P,
    inventory: InstanceInventory,
    monitored: HashMap<String, MonitoredInstance>,
    services: peers::LocalServices,
    /// The name of each instance's event listener (webhook), by instance ID.
    listeners: BTreeMap<String, String>,
    /// The instances that are damped or late, with the time at which that ends.
    deadlines: BTreeMap<String, Instant>,
    /// The last snapshot that [`Self::handle_catalog_change`] has seen.
    catalog: Arc<Snapshot>,
    generation: u64,
    /// Tracks how often checks could not run for lack of file descriptors.
    shortage: FailureStreak,
    shortage_reporter: ProblemReporter,
    reports_tx: mpsc::Sender<CheckTaskMessage>,
    examined_tx: mpsc::Sender<ListenDiagnosis>,
    examined_rx: mpsc::Receiver<ListenDiagnosis>,
    updates_tx: mpsc::Sender<LocalInstanceUpdate>,
}

/// Runs the health checker until `shutdown`, or until the receiver of `updates_tx` is closed. All
/// checks have stopped by the time this function returns.
pub(super) async fn run(
    config: HealthConfig,
    probe: impl Probe,
    events_rx: mpsc::Receiver<(SourceName, SourceEvent)>,
    updates_tx: mpsc::Sender<LocalInstanceUpdate>,
    shutdown: CancellationToken,
) {
    let (reports_tx, reports_rx) = mpsc::channel(OUTCOME_QUEUE_CAPACITY);
    let mut checker = HealthChecker::new(config, probe, reports_tx, updates_tx);
    let _ = shutdown
        .run_until_cancelled(checker.run_event_loop(events_rx, reports_rx))
        .await;
    for monitored in checker.monitored.into_values() {
        let Some(task) = monitored.task else { continue };
        task.abort();
        // Wait until the task's connection is closed and its processes are killed. An aborted task
        // has no result.
        let _ = task.await;
    }
}

impl<P: Probe> HealthChecker<P> {
    fn new(
        config: HealthConfig,
        probe: P,
        reports_tx: mpsc::Sender<CheckTaskMessage>,
        updates_tx: mpsc::Sender<LocalInstanceUpdate>,
    ) -> Self {
        let defaults = health_check_defaults(&config);
        let catalog = config.catalog_rx.borrow().clone();
        let (examined_tx, examined_rx) = mpsc::channel(OUTCOME_QUEUE_CAPACITY);
        Self {
            advertised_ip_presence: AdvertisedIpPresence::new(bind_address::host_has_address(
                defaults.advertise_ip,
            )),
            nat: NatPortTracker::new(defaults.advertise_ip, config.host_tx.clone()),
            config,
            defaults,
            probe,
            inventory: InstanceInventory::default(),
            monitored: HashMap::new(),
            services: peers::LocalServices::default(),
            listeners: BTreeMap::new(),
            deadlines: BTreeMap::new(),
            catalog,
            generation: 0,
            shortage: FailureStreak::default(),
            shortage_reporter: ProblemReporter::default(),
            reports_tx,
            examined_tx,
            examined_rx,
            updates_tx,
        }
    }

    async fn run_event_loop(
        &mut self,
        mut events_rx: mpsc::Receiver<(SourceName, SourceEvent)>,
        mut reports_rx: mpsc::Receiver<CheckTaskMessage>,
    ) {
        let mut has_sources = true;
        let mut has_withdrawn = false;
        let mut advertise_rx = self.config.advertise_rx.clone();
        let mut catalog_rx = self.config.catalog_rx.clone();
        loop {
            let deadline = self.deadlines.values().min().copied();
            let updates = tokio::select! {
                event = events_rx.recv(), if has_sources => match event {
                    Some((source, event)) => self.handle_event(source, event),
                    // All sources are gone, but keep checking the known instances.
                    None => {
                        has_sources = false;
                        Vec::new()
                    }
                },
                Some(report) = reports_rx.recv() => Vec::from_iter(self.handle_task_message(report)),
                Some(examined) = self.examined_rx.recv() => {
                    self.record_refusal_cause(examined);
                    Vec::new()
                }
                Ok(()) = advertise_rx.changed() => self.handle_advertised_ip_change(),
                Ok(()) = catalog_rx.changed() => {
                    let catalog = catalog_rx.borrow_and_update().clone();
                    self.handle_catalog_change(catalog)
                }
                () = self.nat.publish_next_path_change() => self.handle_advertised_ip_change(),
                () = self.config.withdrawal.cancelled(), if !has_withdrawn => {
                    has_withdrawn = true;
                    self.monitor_all()
                }
                () = sleep_until_or_forever(deadline) => self.handle_deadlines(Instant::now()),
                () = self.updates_tx.closed() => return,
            };
            for update in updates {
                // Routing starts once all sources are listed. Finish the NAT tests first, or the
                // first routes would lose the local addresses that the previous agent had found.
                if matches!(update, LocalInstanceUpdate::Listed(_)) {
                    self.nat.wait_until_tested().await;
                }
                if self.updates_tx.send(update).await.is_err() {
                    return;
                }
            }
        }
    }

    fn handle_event(&mut self, source: SourceName, event: SourceEvent) -> Vec<LocalInstanceUpdate> {
        let mut updates = Vec::new();
        for change in self.inventory.apply(source, event) {
            updates.extend(self.apply_inventory_change(change));
        }
        updates
    }

    /// Rebuilds all check plans, since they contain the advertised address or its local equivalent.
    fn handle_advertised_ip_change(&mut self) -> Vec<LocalInstanceUpdate> {
        self.defaults = health_check_defaults(&self.config);
        self.monitor_all()
    }

    fn monitor_all(&mut self) -> Vec<LocalInstanceUpdate> {
        let instances: Vec<Instance> = self.inventory.instances().cloned().collect();
        let mut updates = Vec::new();
        for instance in instances {
            updates.extend(self.start_monitoring(instance, None));
        }
        updates
    }

    fn apply_inventory_change(&mut self, change: InventoryChange) -> Vec<LocalInstanceUpdate> {
        match change {
            InventoryChange::Present {
                instance,
                predecessor,
            } => {
                self.nat.start_testing(&instance, &self.defaults);
                Vec::from_iter(self.start_monitoring(instance, predecessor.as_deref()))
            }
            InventoryChange::Gone { id } => {
                let Some(mut gone) = self.monitored.remove(&id) else {
                    return Vec::new();
                };
                self.services.remove(&gone);
                self.deadlines.remove(&id);
                self.nat.stop_testing(&id, &[]);
                publish_failing_targets(&self.config.host_tx, &id, None);
                self.config.status_tx.send_modify(|checks| {
                    checks.by_instance.remove(&id);
                });
                self.publish_webhook_url(&id, None);
                tracing::debug!(service = %gone.record.name, instance = %id, "instance gone");
                let mut updates = Vec::new();
                // A tombstone copies the last record, so that record must be complete.
                if gone.plan.container_crash().is_none() && gone.settle_ports_at_exit() {
                    updates.push(gone.to_local_instance_update());
                }
                updates.push(LocalInstanceUpdate::Gone { id });
                updates
            }
            InventoryChange::Listed(source) => vec![LocalInstanceUpdate::Listed(source)],
        }
    }

    /// Publishes an instance's event listener (webhook). `listener` is its name and URL, or `None`
    /// if the instance has none or is gone.
    fn publish_webhook_url(&mut self, id: &str, listener: Option<(String, String)>) {
        let before = self.listeners.remove(id);
        if let Some((name, _)) = &listener {
            self.listeners.insert(id.to_owned(), name.clone());
        }
        self.config.listeners_tx.send_if_modified(|all| {
            let mut is_modified = false;
            if let Some(before) = before
                && listener.as_ref().is_none_or(|(name, _)| *name != before)
            {
                let removed = all.remove(&before);
                is_modified |= removed.is_some();
            }
            if let Some((name, url)) = listener {
                let previous = all.insert(name, url.clone());
                is_modified |= previous != Some(url);
            }
            is_modified
        });
    }

    fn handle_task_message(&mut self, report: CheckTaskMessage) -> Option<LocalInstanceUpdate> {
        match report {
            CheckTaskMessage::Checked(outcome) => self.handle_outcome(*outcome),
            CheckTaskMessage::PortsTested {
                id,
                generation,
                result,
            } => {
                let monitored = self.monitored.get_mut(&id)?;
                if monitored.generation != generation {
                    return None;
                }
                monitored
                    .opened_ports
                    .get_or_insert_default()
                    .extend(result.opened);
                let before = monitored.refusing_ports.replace(result.refusing);
                (before != monitored.refusing_ports).then(|| monitored.to_local_instance_update())
            }
        }
    }

    fn handle_outcome(&mut self, outcome: CheckOutcome) -> Option<LocalInstanceUpdate> {
        let now = Instant::now();
        let monitored = self
            .monitored
            .get_mut(&outcome.id)
            .filter(|monitored| monitored.generation == outcome.generation)?;
        if outcome.has_fallen_back {
            monitored.plan.fall_back_to_tcp();
            monitored.state.reset_streak();
            self.config.status_tx.send_modify(|checks| {
                checks
                    .by_instance
                    .insert(outcome.id.clone(), monitored.build_check_status());
            });
        }
        // If the agent itself ran out of file descriptors, the failure says nothing about the
        // instance, so the result is ignored.
        if let Err(reason) = &outcome.result
            && reason.is_fd_shortage()
        {
            if self.shortage.record_failure(now.into_std()) {
                self.shortage_reporter
                    .replace_problems([fd_shortage_problem(reason)]);
            }
            return None;
        }
        if self
            .shortage
            .take_count_if_resolved(now.into_std())
            .is_some()
        {
            self.shortage_reporter.replace_problems(None);
        }
        // A check with a constant result only runs once, so its failure must never be ignored.
        let has_failed = outcome.result.is_err() && !monitored.plan.check.has_constant_result();
        let is_present = || bind_address::host_has_address(self.defaults.advertise_ip);
        if self
            .advertised_ip_presence
            .should_ignore_failure(has_failed, is_present, now)
        {
            return None;
        }
        // No flap damping for pods: Kubernetes has its own thresholds, and sends traffic to a pod
        // as soon as it is ready.
        if matches!(monitored.plan.check, Check::Kubernetes { .. }) {
            monitored.state.clear_flap_penalty();
        }
        let was_damped = monitored.state.damped_until().is_some();
        let was_late = monitored.is_late();
        let healthy = outcome.result.is_ok();
        let has_status_changed =
            monitored
                .state
                .record_result(healthy, &monitored.plan.policy, now);
        match &outcome.result {
            Ok(_) => monitored
                .grace
                .record_pass(monitored.state.is_passing(), now),
            Err(failure) if failure.is_timeout() => monitored.grace.expire(now),
            Err(_) => monitored.grace.end(),
        }
        if !was_late && monitored.is_late() && peers::has_standby(&self.catalog, &monitored.record)
        {
            monitored.grace.end();
        }
        self.services.note_result(monitored);
        let is_damped = monitored.state.damped_until().is_some();
        if monitored.has_dns_names {
            let is_failing = !healthy && monitored.state.status == Status::Unhealthy;
            publish_failing_targets(
                &self.config.host_tx,
                &outcome.id,
                is_failing.then_some(&monitored.record),
            );
        }
        let evidence = build_report(&outcome, &monitored.plan, now);
        let before = monitored.last.replace(evidence.clone());
        let has_findings = monitored.record_details(&outcome.result);
        // The catalog writer must learn of a change in flap damping even if the status is
        // unchanged, because a damped instance still gets traffic if its service has no other
        // instance.
        let has_changed =
            has_status_changed || is_damped != was_damped || monitored.is_late() != was_late;
        let is_alive = monitored.state.status == Status::Alive;
        let has_start_ended = monitored
            .starting_until
            .is_some_and(|until| is_alive || until <= now);
        if has_start_ended {
            monitored.starting_until = None;
        }
        if healthy && monitored.plan.check.must_connect_to_instance() {
            // The container accepts connections, so there is no refusal to explain.
            monitored.examination = None;
            monitored.refusal_cause = None;
        }
        if has_changed
            || has_start_ended
            || has_findings
            || before.is_none_or(|before| before.summary != evidence.summary)
        {
            tracing::debug!(
                instance = outcome.id,
                healthy,
                result = evidence.summary,
                "new result of a check"
            );
            monitored.report_problems();
        }
        self.config.status_tx.send_modify(|checks| {
            let id = &outcome.id;
            if has_findings {
                checks
                    .by_instance
                    .insert(id.clone(), monitored.build_check_status());
            }
            checks.record_result(id, evidence, monitored.state.in_a_row);
            checks.set_status(
                id,
                monitored.state.status,
                monitored.flap_damping_status(now),
            );
        });
        match monitored
            .state
            .damped_until()
            .or_else(|| monitored.late_until())
        {
            Some(until) => self.deadlines.insert(outcome.id, until),
            None => self.deadlines.remove(&outcome.id),
        };
        has_changed.then(|| monitored.to_local_instance_update())
    }

    fn record_refusal_cause(&mut self, examined: ListenDiagnosis) {
        if let Some(monitored) = self.monitored.get_mut(&examined.id)
            && monitored.generation == examined.generation
            && monitored.examination.is_some()
            && monitored.refusal_cause != examined.refusal_cause
        {
            monitored.refusal_cause = examined.refusal_cause;
            monitored.report_problems();
        }
    }

    /// Ends the flap damping and the grace periods that have expired.
    fn handle_deadlines(&mut self, now: Instant) -> Vec<LocalInstanceUpdate> {
        let mut updates = Vec::new();
        for (id, _) in self.deadlines.extract_if(.., |_, until| *until <= now) {
            let Some(monitored) = self.monitored.get_mut(&id) else {
                continue;
            };
            let was_late = monitored.is_late();
            monitored.grace.expire(now);
            if monitored.state.recompute_health_status(now) || monitored.is_late() != was_late {
                monitored.report_problems();
                updates.push(monitored.to_local_instance_update());
            }
            let (status, damped) = (monitored.state.status, monitored.flap_damping_status(now));
            self.config
                .status_tx
                .send_modify(|checks| checks.set_status(&id, status, damped));
        }
        updates
    }
}

/// Status that `/api/v2/local` will show for an instance when it is discovered. Runs no check.
pub fn initial_check_status(config: &HealthConfig, instance: &Instance) -> CheckStatus {
    let monitored = MonitoredInstance {
        record: instance.record.clone(),
        is_leaving: instance.is_leaving,
        is_unlabelled: instance.is_unlabelled,
        container_names: instance.stable_names(),
        has_dns_names: instance.written_ports.is_some(),
        plan: check::build_plan(instance, &health_check_defaults(config)),
        state: InstanceHealthState::new(),
        grace: TimeoutGrace::default(),
        hints: TroubleshootingHints::default(),
        reporter: ProblemReporter::default(),
        starting_until: None,
        start_reporter: ProblemReporter::default(),
        refusing_ports: None,
        opened_ports: None,
        refusal_cause: None,
        examination: None,
        generation: 0,
        last: None,
        details: CheckResultDetails::default(),
        task: None,
    };
    monitored.build_check_status()
}

/// Updates [`LocalHost::failing_targets`]. The static file source reads it to fail over to another
/// address of a DNS name.
fn publish_failing_targets(
    host_tx: &watch::Sender<LocalHost>,
    id: &str,
    failed: Option<&InstanceRecord>,
) {
    let addresses = failed.map(|record| {
        Vec::from_iter(
            record
                .port_list()
                .iter()
                .filter_map(InstanceRecord::port_ip_address),
        )
    });
    host_tx.send_if_modified(|host| {
        let before = match addresses.clone() {
            Some(addresses) => host.failing_targets.insert(id.to_owned(), addresses),
            None => host.failing_targets.remove(id),
        };
        before != addresses
    });
}

fn fd_shortage_problem(reason: &ProbeFailure) -> Problem {
    let summary = "no file descriptor is free for health checks: instances keep their status";
    let remedy = "raise the agent's limit of open files (LimitNOFILE=, docker run --ulimit nofile=), and restart the agent";
    Problem::warning("check", summary)
        .with_cause(reason)
        .with_remedy(remedy)
}

fn health_check_defaults(config: &HealthConfig) -> CheckDefaults {
    let ip = *config.advertise_rx.borrow();
    CheckDefaults::new(
        ip,
        config.bind_ip,
        &config.default_endpoint,
        config.interval,
        config.timeout,
    )
}

#[cfg(test)]
mod tests;
