//! Single writer of the catalog: a task that passes all inputs to the state machine, in order,
//! carries out its actions, and publishes snapshots.

mod change_logging;
pub mod claims_file;
pub mod suspend;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use catalog::{CatalogInstanceChange, DepartedHost, LocalHost, Moment};
use routes::{RouteDeriver, RoutingView};
use sys::journal::SharedJournal;
use tokio::sync::{mpsc, oneshot, watch};

use self::{change_logging::ChangeLogger, claims_file::StoredPortClaims, suspend::SuspendDetector};
pub use crate::drains::{DrainOperation, InstanceKey};
use crate::{
    attachment_state::GossipAttachmentState,
    drains::drains_file::StoredDrains,
    readiness::{self, ReadinessGate, StartupProgress},
    replica::{DrainResult, TooManyTrafficHolds, TrafficHoldOperation},
    route_ack::{AppliedRoutes, RouteAckResult, RouteAckSubject, RoutingStateToConfirm},
    state_machine::{
        Action, ClusterStateMachine, MemberChange,
        step_timings::{StepTiming, WriterTimings},
    },
};
use health::LocalInstanceUpdate;

/// Maximum number of inputs that are applied before a snapshot is published.
const INPUTS_PER_SNAPSHOT_MAX: usize = 1024;
/// Maximum time spent applying inputs before a snapshot is published. The limit keeps one host's
/// large records from delaying route updates for all services.
const INPUT_BATCH_DURATION_MAX: Duration = Duration::from_millis(250);

/// Commands from the agent to the writer.
#[derive(Debug)]
pub enum WriterCommand {
    /// The first join was tried, or has taken too long.
    Joined,
    /// Write tombstones for all local services, then reply.
    DeregisterAll(oneshot::Sender<()>),
    /// Reply, to show that the writer is alive.
    Ping(oneshot::Sender<()>),
    /// Merge these departed hosts, and remove those that have expired.
    MergeDeparted(Vec<DepartedHost>),
    /// End the grace period of this dead host, which might only have been cut off.
    EndGracePeriod(Arc<str>),
    /// This host has moved to another cluster.
    ClusterChanged,
    /// Merge a state that this host has fetched, and reply whether this host now has the same
    /// records as the sender.
    Fetched(Bytes, GossipAttachmentState, oneshot::Sender<bool>),
}

/// A drain command for one instance of this host.
#[derive(Debug)]
pub struct DrainRequest {
    /// ID of the instance.
    pub id: String,
    /// Whether to drain or undrain.
    pub operation: DrainOperation,
    /// Timeout for the confirmations of all agents; `None` if the client does not wait for them.
    pub wait: Option<Duration>,
    /// Receives the outcome.
    pub reply_tx: oneshot::Sender<DrainOutcome>,
}

/// The outcome of a [`DrainRequest`].
#[derive(Debug)]
pub enum DrainOutcome {
    /// The command has been applied, or was already in effect.
    Done {
        /// The status of the instance.
        result: DrainResult,
        /// Revision of the stored drains that contains the change.
        drains_revision: u64,
        /// The confirmations, if the client waits for them.
        applied_rx: Option<oneshot::Receiver<RouteAckResult>>,
    },
    /// No instance of this host has the ID.
    UnknownInstance,
}

/// A drain command for the whole host.
#[derive(Debug)]
pub struct HostDrainRequest {
    /// Whether to drain or undrain.
    pub operation: DrainOperation,
    /// Receives the drains to store, once the published view shows the change.
    pub reply_tx: oneshot::Sender<StoredDrains>,
}

/// A request to start, renew or end a hold, which keeps traffic away from a service's new instances
/// during a deploy.
#[derive(Debug)]
pub struct TrafficHoldRequest {
    /// Name of the service.
    pub service: String,
    /// Whether to start, renew or end the hold.
    pub operation: TrafficHoldOperation,
    /// Receives the outcome, once the published view shows the change.
    pub reply_tx: oneshot::Sender<Result<(), TooManyTrafficHolds>>,
}

/// A request to ask all agents whether they route to instances.
#[derive(Debug)]
pub struct ConfirmRoutingRequest {
    /// The instances, by host and ID.
    pub instances: Vec<InstanceKey>,
    /// `true` to confirm that the agents route to all of the instances; `false` to confirm that
    /// they route to none of them.
    pub is_routed: bool,
    /// Timeout for the confirmations.
    pub timeout: Duration,
    /// Receives the result. Dropping the receiver cancels the query.
    pub applied_tx: oneshot::Sender<RouteAckResult>,
}

/// One event or request for the catalog writer to handle.
#[derive(Debug)]
enum WriterInput {
    Local(LocalInstanceUpdate),
    Gossip(memberlist::Event),
    Drain(DrainRequest),
    HostDrain(HostDrainRequest),
    Hold(TrafficHoldRequest),
    Routing(ConfirmRoutingRequest),
    WriterCommand(WriterCommand),
    Routed(AppliedRoutes),
    Tick,
}

/// The channels from which the catalog writer receives events and requests.
#[derive(Debug)]
pub struct WriterReceivers {
    /// Updates of this host's own instances.
    pub local_rx: mpsc::Receiver<LocalInstanceUpdate>,
    /// Gossip events: membership changes, messages and peers' states.
    pub gossip_rx: mpsc::Receiver<memberlist::Event>,
    /// Requests to drain or undrain an instance of this host.
    pub drain_rx: mpsc::Receiver<DrainRequest>,
    /// Requests to drain or undrain the whole host.
    pub host_drain_rx: mpsc::Receiver<HostDrainRequest>,
    /// Requests to take or end the hold of a service.
    pub hold_rx: mpsc::Receiver<TrafficHoldRequest>,
    /// Requests to ask all agents whether they route to instances.
    pub routing_rx: mpsc::Receiver<ConfirmRoutingRequest>,
    /// Commands of the agent.
    pub commands_rx: mpsc::Receiver<WriterCommand>,
    /// The routes that the data plane has applied.
    pub routed_rx: watch::Receiver<AppliedRoutes>,
    /// This host's local state, on which its routes depend.
    pub host_rx: watch::Receiver<LocalHost>,
}

/// The channels on which the catalog writer publishes views, changes and state to store.
#[derive(Debug)]
pub struct WriterOutputs {
    /// The catalog with its routes, for all readers.
    pub view_tx: watch::Sender<Arc<RoutingView>>,
    /// Journal of instance changes. Each is added after the view that contains it has been
    /// published.
    pub changes: SharedJournal<CatalogInstanceChange>,
    /// Members that have joined or are gone.
    pub members: SharedJournal<MemberChange>,
    /// The drains to store for the next agent.
    pub stored_drains_tx: watch::Sender<StoredDrains>,
    /// The port claim states to store for the next agent.
    pub claims_tx: watch::Sender<StoredPortClaims>,
}

/// The catalog's single writer task: feeds inputs to the state machine and publishes the resulting
/// views.
#[derive(Debug)]
pub struct CatalogWriter {
    machine: ClusterStateMachine,
    gossip: memberlist::Handle,
    suspend_detector: Arc<SuspendDetector>,
    outputs: WriterOutputs,
    deriver: RouteDeriver,
    gate: ReadinessGate,
    /// Callers waiting for the result of a route confirmation query, by query ID.
    ack_result_txs: BTreeMap<u64, oneshot::Sender<RouteAckResult>>,
    /// Reply channels of host drain requests, which are answered once a published view shows the
    /// change.
    host_drain_txs: Vec<oneshot::Sender<StoredDrains>>,
    /// Reply channels of requests to start, renew or end a deploy's traffic hold (which keeps new
    /// instances out of traffic). They are answered once a published view shows the change.
    hold_txs: Vec<oneshot::Sender<Result<(), TooManyTrafficHolds>>>,
    /// Changes that are not in a published snapshot yet.
    unpublished: Vec<CatalogInstanceChange>,
    logger: ChangeLogger,
}

impl CatalogWriter {
    /// Creates a writer that drives the state machine `core` and sends its messages through
    /// `gossip`. The writer records each input in `suspend_detector`.
    pub fn new(
        machine: ClusterStateMachine,
        gossip: memberlist::Handle,
        suspend_detector: Arc<SuspendDetector>,
        deriver: RouteDeriver,
        outputs: WriterOutputs,
    ) -> Self {
        Self {
            machine,
            gossip,
            suspend_detector,
            outputs,
            deriver,
            gate: ReadinessGate::default(),
            ack_result_txs: BTreeMap::new(),
            host_drain_txs: Vec::new(),
            hold_txs: Vec::new(),
            unpublished: Vec::new(),
            logger: ChangeLogger::default(),
        }
    }

    /// Applies inputs until every sender of commands is closed.
    pub async fn run(mut self, mut inputs: WriterReceivers) {
        self.publish_routing_view(&inputs);
        while let Some(input) = inputs.next(self.next_deadline()).await {
            let until = Instant::now() + INPUT_BATCH_DURATION_MAX;
            self.handle_input_in_order(input, &mut inputs);
            for _ in 1..INPUTS_PER_SNAPSHOT_MAX {
                if Instant::now() >= until {
                    break;
                }
                let Some(input) = inputs.try_next() else {
                    break;
                };
                self.handle_input_in_order(input, &mut inputs);
            }
            self.publish_routing_view(&inputs);
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let deadlines = [
            self.machine.next_deadline(),
            self.logger.deadline(),
            self.gate.deadline(),
            self.deriver.next_ramp_up_step_at(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Handles an input. Two commands must wait until the queued gossip events have been handled:
    ///
    /// - `Joined`, because the events contain the status that this host's services had before the
    ///   agent restarted.
    /// - `Fetched`, because the events announce the members whose records were fetched.
    fn handle_input_in_order(&mut self, input: WriterInput, inputs: &mut WriterReceivers) {
        self.machine
            .set_loopback_ports(&inputs.host_rx.borrow(), now());
        if let WriterInput::WriterCommand(WriterCommand::Joined | WriterCommand::Fetched(..)) =
            input
        {
            for _ in 0..inputs.gossip_rx.len() {
                if let Ok(event) = inputs.gossip_rx.try_recv() {
                    self.dispatch_input(WriterInput::Gossip(event));
                }
            }
        }
        self.dispatch_input(input);
    }

    fn dispatch_input(&mut self, input: WriterInput) {
        let now = now();
        let suspension = self.suspend_detector.update_suspended_time(now.monotonic);
        self.machine.set_total_suspended_time(suspension);
        let timing = timing_counter_for(&input);
        match input {
            WriterInput::Local(update) => self.machine.handle_local_update(update, now),
            WriterInput::Gossip(event) => self.machine.handle_gossip_event(event, now),
            WriterInput::Drain(request) => self.handle_drain_request(request, now),
            WriterInput::HostDrain(request) => {
                self.machine
                    .apply_host_drain_command(request.operation, now);
                self.host_drain_txs.push(request.reply_tx);
            }
            WriterInput::Hold(request) => self.handle_traffic_hold(request, now),
            WriterInput::Routing(request) => {
                let records = request.instances.iter();
                let replica = self.machine.replica();
                let records = records.filter_map(|(host, id)| replica.record(host, id).cloned());
                let subject = RouteAckSubject::Routing(RoutingStateToConfirm {
                    records: records.collect(),
                    is_routed: request.is_routed,
                });
                self.start_route_ack_query(subject, request.timeout, request.applied_tx, now);
            }
            WriterInput::Routed(routed) => self.machine.set_applied_routes(routed, now),
            WriterInput::WriterCommand(WriterCommand::Joined) => {
                self.machine.mark_first_join_attempted(now);
            }
            WriterInput::WriterCommand(WriterCommand::DeregisterAll(done_tx)) => {
                self.machine.deregister_all(now);
                // Pass the tombstones to gossip before replying, because the agent leaves the
                // cluster as soon as it has the reply.
                self.execute_actions();
                // Sending fails if the agent was told to exit at once, and so no longer waits for
                // the reply.
                let _ = done_tx.send(());
            }
            WriterInput::WriterCommand(WriterCommand::Ping(reply_tx)) => {
                // Sending fails only if the caller has stopped waiting, for example during
                // shutdown.
                let _ = reply_tx.send(());
            }
            WriterInput::WriterCommand(WriterCommand::MergeDeparted(hosts)) => {
                self.machine.merge_departed_hosts(hosts, now);
            }
            WriterInput::WriterCommand(WriterCommand::EndGracePeriod(name)) => {
                self.machine.end_grace_period(&name);
            }
            WriterInput::WriterCommand(WriterCommand::ClusterChanged) => {
                self.machine.handle_cluster_change();
            }
            WriterInput::WriterCommand(WriterCommand::Fetched(state, attachment, is_same_tx)) => {
                // The task that fetched the state may be gone, if the host has rejoined gossip
                // meanwhile.
                let _ = is_same_tx.send(self.machine.merge_fetched_state(&state, attachment, now));
            }
            WriterInput::Tick => {
                self.machine
                    .extend_watches(net::is_deploying, now.monotonic);
                self.machine.tick(now);
            }
        }
        if let Some(timing) = timing {
            timing(&self.machine.counters().timings).add(now.monotonic.elapsed());
        }
        self.execute_actions();
    }

    /// Starts a route confirmation query, and cancels those whose callers have gone.
    fn start_route_ack_query(
        &mut self,
        subject: RouteAckSubject,
        within: Duration,
        applied_tx: oneshot::Sender<RouteAckResult>,
        now: Moment,
    ) {
        let abandoned = self.ack_result_txs.extract_if(.., |_, tx| tx.is_closed());
        for (number, _) in abandoned {
            self.machine.cancel_route_ack_query(number);
        }
        let is_detached = self.gossip.is_detached();
        let number = self
            .machine
            .start_route_ack_query(subject, within, is_detached, now);
        self.ack_result_txs.insert(number, applied_tx);
    }

    fn handle_drain_request(&mut self, request: DrainRequest, now: Moment) {
        let DrainRequest {
            id,
            operation: order,
            wait,
            reply_tx,
        } = request;
        let Some(done) = self.machine.apply_drain_command(&id, order, now) else {
            // The receiver is gone if the client has disconnected.
            let _ = reply_tx.send(DrainOutcome::UnknownInstance);
            return;
        };
        let applied_rx = match wait {
            Some(within) => {
                let (applied_tx, applied_rx) = oneshot::channel();
                self.start_route_ack_query(RouteAckSubject::OwnRecord(id), within, applied_tx, now);
                Some(applied_rx)
            }
            None => None,
        };
        // Store the drains first: the outcome contains their revision.
        self.execute_actions();
        let kept = self.outputs.stored_drains_tx.borrow().revision;
        let outcome = DrainOutcome::Done {
            result: done,
            drains_revision: kept,
            applied_rx,
        };
        // The drain stays in force if the client has disconnected.
        let _ = reply_tx.send(outcome);
    }

    fn handle_traffic_hold(&mut self, request: TrafficHoldRequest, now: Moment) {
        let outcome = self
            .machine
            .apply_traffic_hold(&request.service, request.operation, now);
        if outcome.is_ok() {
            self.hold_txs.push(request.reply_tx);
        } else {
            // The client may have disconnected.
            let _ = request.reply_tx.send(outcome);
        }
    }

    fn execute_actions(&mut self) {
        let started = Instant::now();
        let mut sends = false;
        for action in self.machine.take_actions() {
            sends |= matches!(action, Action::Broadcast { .. } | Action::Send { .. });
            match action {
                Action::Broadcast {
                    key,
                    payload,
                    priority,
                } => self
                    .gossip
                    .broadcast_with_priority(Some(key), payload, priority),
                Action::Send { to, messages } => {
                    if let Some(member) = self.gossip.member(&to) {
                        self.gossip.send_user_messages(member.addr, messages);
                    }
                }
                Action::Fetch { from, request } => {
                    if let Some(member) = self.gossip.member(&from) {
                        self.gossip.start_fetch(member.addr, request);
                    }
                }
                Action::Exchange(with) => self.gossip.start_state_exchange(with),
                Action::CatchUp(Some(with)) => {
                    if let Some(member) = self.gossip.member(&with) {
                        self.gossip.start_state_exchange(member.addr);
                    }
                }
                Action::CatchUp(None) => self.gossip.exchange_with_random_member(),
                Action::ExchangeTables { with } => {
                    if let Some(member) = self.gossip.member(&with) {
                        self.gossip.start_exchange_with_tables(member.addr);
                    }
                }
                Action::Changed(change) => self.unpublished.push(change),
                Action::MemberChanged(change) => {
                    (self.outputs.members).send_modify(|journal| journal.push(change));
                }
                Action::StoreDrains(drains) => self.outputs.stored_drains_tx.send_modify(|kept| {
                    kept.revision += 1;
                    kept.drains = drains;
                    kept.host = self.machine.replica().host_drain();
                }),
                Action::AckQueryDone {
                    query_id: number,
                    result: applied,
                } => {
                    if let Some(applied_tx) = self.ack_result_txs.remove(&number) {
                        // The client may have disconnected.
                        let _ = applied_tx.send(applied);
                    }
                }
            }
        }
        if sends {
            let timings = &self.machine.counters().timings;
            timings.send.add(started.elapsed());
        }
    }

    fn persist_port_claims(&mut self) {
        let changed = self.machine.take_changed_port_claims();
        self.outputs.claims_tx.send_if_modified(|stored| {
            let is_modified = !changed.is_empty();
            for (claim, local_state) in changed {
                match local_state {
                    Some(local_state) => stored.insert(claim, local_state),
                    None => stored.remove(&claim),
                };
            }
            is_modified
        });
    }

    /// Derives the routes, and publishes them with the catalog if readers would see a difference.
    fn publish_routing_view(&mut self, inputs: &WriterReceivers) {
        self.persist_port_claims();
        let host = inputs.host_rx.borrow().clone();
        self.machine.set_local_host_state(&host);
        let catalog = self.machine.snapshot();
        let replica = self.machine.replica();
        let mut pending = replica.pending_startup_steps();
        if replica.has_attempted_first_join() && !self.gate.is_open {
            pending.extend(readiness::homes_sync_condition(&host, catalog));
            // Report the wait for Docker's list of published ports only if nothing else is pending.
            // If a discovery source is pending too, its name is more informative.
            if host.awaits_published_ports && pending.is_empty() {
                pending.push(readiness::AWAITING_PUBLISHED_PORTS);
            }
        }
        let progress = StartupProgress {
            pending,
            joined: replica.has_attempted_first_join() && !self.machine.awaits_restarting_peers(),
            has_unknown_status: !self.gate.is_open && replica.any_status_unknown(),
        };
        // Read whether startup is over before the call below can end it, so that the instances
        // found at startup are not logged as changes.
        let is_started = self.gate.is_open;
        let pending = self.gate.open_or_list_pending(&progress, Instant::now());
        let is_routing = self.gate.is_open;
        // Routes from an incomplete catalog would lack instances, so no routes are derived until
        // the agent's startup has completed or timed out.
        let routes = if is_routing {
            self.deriver.derive(catalog, &host)
        } else {
            Arc::default()
        };
        self.outputs.view_tx.send_if_modified(|view| {
            let is_newer = view.catalog.version != catalog.version
                || (is_routing && !Arc::ptr_eq(&view.routes, &routes))
                || view.pending_steps != pending
                || *view.host != host;
            if is_newer {
                *view = Arc::new(RoutingView {
                    catalog: Arc::new(catalog.clone()),
                    routes,
                    host: Arc::new(host),
                    is_routing,
                    pending_steps: pending,
                });
            }
            is_newer
        });
        if is_started {
            self.logger.log_changes(&self.unpublished, Instant::now());
        }
        // Publish the changes after the view, so that a subscriber who receives a change finds it
        // in the current view.
        for change in self.unpublished.drain(..) {
            (self.outputs.changes).send_modify(|journal| journal.push(change));
        }
        for reply_tx in self.host_drain_txs.drain(..) {
            // The command stays in effect if the client has disconnected.
            let _ = reply_tx.send(self.outputs.stored_drains_tx.borrow().clone());
        }
        for reply_tx in self.hold_txs.drain(..) {
            // If the client has disconnected, its hold simply expires.
            let _ = reply_tx.send(Ok(()));
        }
    }
}

impl WriterReceivers {
    /// Returns the next input, or a tick at `deadline`; `None` when the agent is shutting down.
    async fn next(&mut self, deadline: Option<Instant>) -> Option<WriterInput> {
        tokio::select! {
            command = self.commands_rx.recv() => command.map(WriterInput::WriterCommand),
            Some(update) = self.local_rx.recv() => Some(WriterInput::Local(update)),
            Some(event) = self.gossip_rx.recv() => Some(WriterInput::Gossip(event)),
            Some(request) = self.drain_rx.recv() => Some(WriterInput::Drain(request)),
            Some(request) = self.host_drain_rx.recv() => Some(WriterInput::HostDrain(request)),
            Some(request) = self.hold_rx.recv() => Some(WriterInput::Hold(request)),
            Some(request) = self.routing_rx.recv() => Some(WriterInput::Routing(request)),
            Ok(()) = self.routed_rx.changed() => Some(WriterInput::Routed(self.routed_rx.borrow_and_update().clone())),
            Ok(()) = self.host_rx.changed() => Some(WriterInput::Tick),
            () = sys::task::sleep_until_or_forever(deadline.map(Into::into)) => Some(WriterInput::Tick),
        }
    }

    /// Returns an input that is already queued.
    fn try_next(&mut self) -> Option<WriterInput> {
        if let Ok(command) = self.commands_rx.try_recv() {
            return Some(WriterInput::WriterCommand(command));
        }
        if let Ok(update) = self.local_rx.try_recv() {
            return Some(WriterInput::Local(update));
        }
        if let Ok(event) = self.gossip_rx.try_recv() {
            return Some(WriterInput::Gossip(event));
        }
        if let Ok(request) = self.drain_rx.try_recv() {
            return Some(WriterInput::Drain(request));
        }
        if let Ok(request) = self.routing_rx.try_recv() {
            return Some(WriterInput::Routing(request));
        }
        let is_newly_routed = self.routed_rx.has_changed().unwrap_or(false);
        if !is_newly_routed {
            return None;
        }
        Some(WriterInput::Routed(
            self.routed_rx.borrow_and_update().clone(),
        ))
    }
}

/// Returns the timing counter for this input.
fn timing_counter_for(input: &WriterInput) -> Option<fn(&WriterTimings) -> &StepTiming> {
    match input {
        WriterInput::Gossip(memberlist::Event::Message(_)) => Some(|timings| &timings.message),
        WriterInput::Gossip(memberlist::Event::RemoteState { .. }) => {
            Some(|timings| &timings.merge)
        }
        WriterInput::Local(LocalInstanceUpdate::Present { .. }) => {
            Some(|timings| &timings.announce)
        }
        WriterInput::Local(
            LocalInstanceUpdate::Crashed { .. } | LocalInstanceUpdate::Gone { .. },
        ) => Some(|timings| &timings.withdraw),
        WriterInput::Tick => Some(|timings| &timings.expire),
        _ => None,
    }
}

/// Reads the wall clock and the monotonic clock.
pub fn now() -> Moment {
    Moment {
        wall: SystemTime::now().into(),
        monotonic: Instant::now(),
    }
}
