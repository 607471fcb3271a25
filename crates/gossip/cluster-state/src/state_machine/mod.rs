//! Cluster state machine of an agent: the replica, its exchanges with peers, and their log lines.
//! Pure except for logging: events and time go in, actions come out. [`crate::writer`] drives it in
//! the agent, and the simulator drives it too.
//!
//! The caller reads this host's own clocks. The state machine derives the cluster's time from them,
//! and applies corrections of that time before the replica sees an input.

mod ack_queries;
mod cluster_time;
mod departed;
mod fetch;
mod instance_limit;
mod members;
mod receive;
pub mod step_timings;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use catalog::{
    CatalogInstanceChange, InstanceRecord, LocalHost, Moment, RecordExpiryPolicy, RecordRejection,
    ServicePortClaim, Snapshot, Timestamp, json,
};
use health::LocalInstanceUpdate;
use memberlist::{BroadcastPriority, Event, NodeState};
use problem::{Problem, ProblemReporter};
use rand::SeedableRng;
use rand_pcg::Pcg64Mcg;
use routes::LocalPortClaimState;
use sys::{log::log_limiter::LogLimiter, text::format_timestamp_millis};
use tracing::{debug, info, warn};

pub use self::cluster_time::RESYNC_PAUSE_MIN;
use self::{instance_limit::InstanceQuota, step_timings::WriterTimings};
use crate::{
    cluster_time::ClusterClock,
    drains::{Drain, DrainOperation, HostDrain},
    readiness::RestartingPeersWait,
    replica::{
        CatalogReplica, DrainResult, RecordBroadcast, TooManyTrafficHolds, TrafficHoldOperation,
    },
    route_ack::{RouteAckResult, RouteAckTracker},
    sync::{
        catalog_fetch::CatalogFetch,
        initial_sync::InitialSync,
        new_member_sync::NewMemberSyncScheduler,
        short_status_message::{BufferedStatusUpdates, StatusUpdate},
        sync_scheduler::SyncScheduler,
    },
};

/// Minimum time between two log lines about the same error with the same peer.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// A member that has joined or is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberChange {
    /// Name of the member.
    pub name: String,
    /// The member's new state: alive, dead or left.
    pub state: NodeState,
}

/// Output of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Broadcast a message to all members.
    Broadcast {
        /// A newer message with the same key replaces an older one that is still queued.
        key: String,
        /// The encoded record to broadcast.
        payload: Bytes,
        /// Priority among other broadcasts.
        priority: BroadcastPriority,
    },
    /// Send messages to one member by stream, if it is still a member.
    Send {
        /// Name of the member.
        to: String,
        /// The encoded messages to send, in order.
        messages: Vec<Bytes>,
    },
    /// Send a request to one member, if it is still a member. The response is an
    /// [`Event::RemoteState`].
    Fetch {
        /// Name of the member.
        from: String,
        /// The encoded request.
        request: Bytes,
    },
    /// Exchange states with the member at this address.
    Exchange(SocketAddr),
    /// Exchange states with the member of this name, or with a random member.
    CatchUp(Option<String>),
    /// Exchange states and member tables with the member of this name, if it is still a member.
    ExchangeTables {
        /// Name of the member.
        with: String,
    },
    /// Notify subscribers of a change to the catalog that is visible to its readers.
    Changed(CatalogInstanceChange),
    /// Notify subscribers of a member that has joined or is gone.
    MemberChanged(MemberChange),
    /// Store these instance drains, along with the host-wide drain, for the next agent.
    StoreDrains(Vec<Drain>),
    /// Return the result of a route confirmation query to its caller.
    AckQueryDone {
        /// ID of the confirmation query.
        query_id: u64,
        /// Which hosts have applied the change.
        result: RouteAckResult,
    },
}

/// Counters of cluster events since the agent started, exported as metrics.
#[derive(Debug, Default)]
pub struct ClusterCounters {
    /// Records received from peers, by gossip or exchange.
    pub records_received: AtomicU64,
    /// Records and state payloads that could not be decoded.
    pub records_undecodable: AtomicU64,
    /// Records rejected because of their timestamp or their host's limit.
    pub records_rejected: AtomicU64,
    /// Records broadcast, both this host's own and relayed ones.
    pub records_broadcast: AtomicU64,
    /// Catalog changes that were visible to readers.
    pub changes: AtomicU64,
    /// Status updates for records that this host does not have.
    pub updates_unusable: AtomicU64,
    /// State exchanges started here that found no difference.
    pub exchanges_same: AtomicU64,
    /// State exchanges started here that found a difference.
    pub exchanges_different: AtomicU64,
    /// Number of times gossip has reported that another live host claims this host's name.
    pub name_conflicts: AtomicU64,
    /// Correction added to this host's wall clock, in seconds: 0 while it is near the cluster's
    /// time.
    pub clock_correction_seconds: AtomicI64,
    /// Duration of the writer's steps.
    pub timings: WriterTimings,
}

/// The agent's cluster state machine: combines the replica with state exchanges, the cluster's time
/// and route confirmations.
#[derive(Debug)]
pub struct ClusterStateMachine {
    replica: CatalogReplica,
    quota: InstanceQuota,
    limit_problems: ProblemReporter,
    host_drain_problem: ProblemReporter,
    initial_sync: InitialSync,
    /// While it runs, the startup waits do not end, and no extra state exchange starts.
    fetch: Option<CatalogFetch>,
    /// Other agents that serve their catalog in pages.
    page_sources: BTreeSet<String>,
    restarting_peers_wait: Option<RestartingPeersWait>,
    new_member_sync: NewMemberSyncScheduler,
    sync_scheduler: SyncScheduler,
    early_updates: BufferedStatusUpdates,
    clock: ClusterClock,
    route_acks: RouteAckTracker,
    /// Agents that support routing confirmation requests.
    routing_ack_peers: BTreeSet<String>,
    /// This host's uncorrected wall clock at the latest input.
    own_clock: Timestamp,
    /// Last logged clock correction, in seconds.
    logged_correction: i64,
    clock_problem: ProblemReporter,
    /// Total time that this process has been paused since the last state exchange that found both
    /// catalogs equal.
    paused_total: Duration,
    counters: Arc<ClusterCounters>,
    log_limit: LogLimiter,
    name_conflicts: BTreeMap<String, (Instant, ProblemReporter)>,
    last_table_exchange: Option<Instant>,
    /// Number of members that have joined or changed since a state exchange last found both member
    /// tables equal.
    joins_since_sync: usize,
    rng: Pcg64Mcg,
    actions: Vec<Action>,
}

impl ClusterStateMachine {
    /// Creates a state machine around `replica`. Equal seeds and equal inputs give equal behaviour.
    pub fn new(replica: CatalogReplica, counters: Arc<ClusterCounters>, seed: u64) -> Self {
        let mut host_drain_problem = ProblemReporter::default();
        host_drain_problem
            .replace_problems(replica.host_drain().map(HostDrain::host_drained_warning));
        Self {
            host_drain_problem,
            initial_sync: InitialSync::default(),
            fetch: None,
            page_sources: BTreeSet::new(),
            restarting_peers_wait: None,
            new_member_sync: NewMemberSyncScheduler::new(replica.hostname()),
            sync_scheduler: SyncScheduler::default(),
            early_updates: BufferedStatusUpdates::default(),
            replica,
            quota: InstanceQuota::default(),
            limit_problems: ProblemReporter::default(),
            clock: ClusterClock::default(),
            route_acks: RouteAckTracker::default(),
            routing_ack_peers: BTreeSet::new(),
            own_clock: Timestamp::EPOCH,
            logged_correction: 0,
            clock_problem: ProblemReporter::default(),
            paused_total: Duration::ZERO,
            counters,
            log_limit: LogLimiter::new(ERROR_LOG_INTERVAL),
            last_table_exchange: None,
            joins_since_sync: 0,
            name_conflicts: BTreeMap::new(),
            rng: Pcg64Mcg::seed_from_u64(seed),
            actions: Vec::new(),
        }
    }

    /// The catalog of this host.
    pub fn replica(&self) -> &CatalogReplica {
        &self.replica
    }

    /// Passes this host's local state to the replica.
    pub fn set_local_host_state(&mut self, host: &LocalHost) {
        self.replica.set_local_host_state(host);
    }

    /// Updates the [`LocalHost::loopback_ports`]. Call this before each input, since this host's
    /// records depend on them.
    pub fn set_loopback_ports(&mut self, host: &LocalHost, now: Moment) {
        self.replica.set_loopback_ports(host, now);
    }

    /// Returns which service ports the local services hold or wait for, if that has changed since
    /// the last call. The caller stores it for the next agent.
    pub fn take_changed_port_claims(
        &mut self,
    ) -> Vec<(ServicePortClaim, Option<LocalPortClaimState>)> {
        self.replica.take_changed_port_claims()
    }

    /// The catalog as readers see it.
    pub fn snapshot(&self) -> &Snapshot {
        self.replica.snapshot()
    }

    /// The counters since the start.
    pub fn counters(&self) -> &ClusterCounters {
        &self.counters
    }

    /// Takes the pending actions, in order.
    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// When [`ClusterStateMachine::tick`] must next be called.
    pub fn next_deadline(&self) -> Option<Instant> {
        let after_fetch = [
            self.new_member_sync.next_deadline(),
            self.sync_scheduler.next_deadline(),
            self.initial_sync.next_deadline(),
            self.restarting_peers_wait.as_ref().map(|peers| peers.until),
        ];
        let fetch = self.fetch.as_ref().map(CatalogFetch::next_deadline);
        let deadlines = [
            fetch.or_else(|| after_fetch.into_iter().flatten().min()),
            self.replica.next_deadline(),
            self.quota.next_deadline(),
            self.clock.next_deadline(),
            self.route_acks.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Runs the work that is due: state exchanges, record refreshes, expiries and confirmation
    /// requests.
    pub fn tick(&mut self, own: Moment) {
        self.name_conflicts
            .retain(|_, (until, _)| *until > own.monotonic);
        let now = self.advance_cluster_clock(own);
        self.request_missing_clocks(now);
        self.continue_fetch(now);
        if self.fetch.is_none() {
            self.start_due_exchanges(now);
        }
        for update in self.quota.take_fitting_updates(now.monotonic) {
            self.replica.handle_local_update(update, now);
        }
        self.replica.tick(now);
        self.apply_replica_effects(now);
        self.advance_startup_waits(now);
        self.send_due_route_acks(now);
    }

    /// Handles an update from this host's own discovery and health checks.
    pub fn handle_local_update(&mut self, update: LocalInstanceUpdate, own: Moment) {
        let now = self.advance_cluster_clock(own);
        if let Some(update) = self.quota.apply_limits_to_update(update, now.monotonic) {
            self.replica.handle_local_update(update, now);
        }
        self.apply_replica_effects(now);
    }

    /// Starts or ends the drain of an instance of this host. Returns `None` if this host has no
    /// such instance.
    pub fn apply_drain_command(
        &mut self,
        id: &str,
        operation: DrainOperation,
        own: Moment,
    ) -> Option<DrainResult> {
        let now = self.advance_cluster_clock(own);
        let result = self.replica.apply_drain_command(id, operation, now)?;
        let service = &result.name;
        if let DrainOperation::Drain { .. } = operation {
            let until = result.until.map(format_timestamp_millis);
            info!(service, instance = id, until, "set to draining");
        } else {
            info!(service, instance = id, "no longer draining");
        }
        self.apply_replica_effects(now);
        Some(result)
    }

    /// Starts or ends the drain of the whole host.
    pub fn apply_host_drain_command(&mut self, operation: DrainOperation, own: Moment) {
        let now = self.advance_cluster_clock(own);
        self.replica.apply_host_drain_command(operation, now);
        self.apply_replica_effects(now);
    }

    /// Starts, renews or ends a hold, which keeps traffic away from the service's new instances
    /// during a deploy.
    pub(crate) fn apply_traffic_hold(
        &mut self,
        service: &str,
        operation: TrafficHoldOperation,
        own: Moment,
    ) -> Result<(), TooManyTrafficHolds> {
        let now = self.advance_cluster_clock(own);
        let outcome = self.replica.apply_traffic_hold(service, operation, now);
        self.apply_replica_effects(now);
        outcome
    }

    /// Keeps a deploy's new instances marked as watched while their project `is_deploying`. Call
    /// this before each tick, which ends the other watches that are due.
    pub(crate) fn extend_watches(&mut self, is_deploying: impl Fn(&str) -> bool, now: Instant) {
        self.replica.extend_watches(is_deploying, now);
    }

    /// Records the first attempt to join, successful or not. Later calls have no effect.
    pub fn mark_first_join_attempted(&mut self, own: Moment) {
        if self.replica.has_attempted_first_join() {
            return;
        }
        let now = self.advance_cluster_clock(own);
        self.initial_sync.start_sync_timeout(now.monotonic);
        self.advance_startup_waits(now);
    }

    /// Starts the wait for agents that may be restarting together with this one.
    pub fn start_restart_wait(&mut self, now: Moment) {
        self.restarting_peers_wait = Some(RestartingPeersWait::new(now.monotonic));
        self.replica.set_waiting_for_peers(true, now);
    }

    /// Whether the wait for restarting peers is still in progress.
    pub(crate) fn awaits_restarting_peers(&self) -> bool {
        self.restarting_peers_wait.is_some()
    }

    /// Writes tombstones for all of this host's instances.
    pub fn deregister_all(&mut self, own: Moment) {
        let now = self.advance_cluster_clock(own);
        self.quota = InstanceQuota::default();
        self.replica.deregister_all(now);
        info!(
            services = self.replica.effects.broadcasts.len(),
            "deregistered this host's services"
        );
        self.apply_replica_effects(now);
    }

    /// Handles an event from gossip.
    pub fn handle_gossip_event(&mut self, event: Event, own: Moment) {
        let now = self.advance_cluster_clock(own);
        self.dispatch_gossip_event(event, now);
        self.apply_replica_effects(now);
        self.advance_startup_waits(now);
        self.send_due_route_acks(now);
    }

    /// Returns a problem for each host that has too many instances or ports.
    pub(crate) fn per_host_limit_problems(&self) -> Vec<Problem> {
        self.quota.problems(self.replica.hosts_at_limit())
    }

    /// Whether `name` is another member that runs this agent, rather than Go Sidecar or other
    /// software.
    fn is_peer_agent(&self, name: &str) -> bool {
        let snapshot = self.snapshot();
        *snapshot.hostname != *name
            && snapshot.members.get(name) == Some(&RecordExpiryPolicy::Membership)
    }

    fn start_due_exchanges(&mut self, now: Moment) {
        let members = self.snapshot().members.size();
        let with =
            self.new_member_sync
                .take_due_sync_address(now.monotonic, members, &mut self.rng);
        if let Some(address) = with {
            debug!(%address, "exchanging states with a new member");
            self.actions.push(Action::Exchange(address));
        }
        if let Some(with) = self.sync_scheduler.take_due_sync_target(now.monotonic) {
            self.replica.burst.exchange_started(now.monotonic);
            self.actions.push(Action::CatchUp(with));
        }
    }

    /// Ends the startup waits, for the first join and for restarting peers, if their records have
    /// arrived or they have timed out.
    fn advance_startup_waits(&mut self, now: Moment) {
        if self.fetch.is_some() {
            return;
        }
        self.finish_join_if_synced(now);
        let replica = &self.replica;
        let members = replica.snapshot().members.size();
        let joined = replica.has_attempted_first_join();
        let is_over = |peers: &mut RestartingPeersWait| {
            let has_records = replica.has_pre_restart_peer_records();
            peers.update_and_check_done(members, joined, has_records, now.monotonic)
        };
        if self.restarting_peers_wait.take_if(is_over).is_some() {
            self.replica.set_waiting_for_peers(false, now);
            self.apply_replica_effects(now);
        }
    }

    /// Completes the first join once the records of the cluster have arrived.
    fn finish_join_if_synced(&mut self, now: Moment) {
        if self.replica.has_attempted_first_join() {
            return;
        }
        let ours = self.snapshot();
        let own = self.replica.own_records_since_start();
        if self.initial_sync.is_complete(ours, own, now.monotonic) {
            // Free the expected digest, which takes 8 KiB.
            self.initial_sync = InitialSync::default();
            self.replica.finish_first_join(now);
            self.apply_replica_effects(now);
        }
    }

    fn dispatch_gossip_event(&mut self, event: Event, now: Moment) {
        match event {
            Event::Joined(member) => self.handle_member_joined(&member, now),
            Event::Contested => self.replica.name_conflict_suspected(now),
            Event::Updated(member) if member.name == self.replica.hostname() => {
                self.replica.name_conflict_dismissed(now);
            }
            Event::Updated(member) => self.handle_member_updated(&member, now),
            Event::Left(member) => self.handle_member_gone(&member, now),
            Event::Conflict {
                name,
                existing,
                claimed,
            } => self.handle_name_conflict(&name, existing, claimed, now),
            Event::Message(payload) => self.handle_gossip_message(&payload, now),
            Event::RemoteState { state, join } => self.handle_remote_state(&state, join, now),
        }
    }

    /// Carries out the replica's pending effects: writes log lines, updates counters, and queues
    /// the rest as actions.
    fn apply_replica_effects(&mut self, now: Moment) {
        self.replica.enforce_per_host_limits(now);
        self.limit_problems
            .replace_problems(self.per_host_limit_problems());
        self.replica.reevaluate_traffic_holds(now);
        self.replica.reevaluate_kept_as_last(now);
        self.replica.reannounce_on_loopback_change(now);
        self.replica.reevaluate_port_claims(now);
        self.replica.expire_port_claims(now);
        self.replica.drop_broadcasts_of_burst(now);
        if self.replica.burst.needs_exchange() {
            self.sync_scheduler.request_sync_after_reply(now.monotonic);
        }
        let effects = std::mem::take(&mut self.replica.effects);
        add_to_counter(&self.counters.records_broadcast, effects.broadcasts.len());
        add_to_counter(&self.counters.changes, effects.changes.len());
        add_to_counter(&self.counters.records_rejected, effects.rejected.len());
        for id in effects.undrained {
            info!(instance = id, "no longer draining: the timeout has passed");
        }
        if let Some(drains) = self.replica.take_changed_drains() {
            self.actions.push(Action::StoreDrains(drains));
            let problem = self
                .replica
                .host_drain()
                .map(HostDrain::host_drained_warning);
            self.host_drain_problem.replace_problems(problem);
        }
        for broadcast in effects.broadcasts {
            let RecordBroadcast {
                record,
                is_status_only: brief,
                received,
            } = broadcast;
            let priority = BroadcastPriority {
                brief: brief.then(|| StatusUpdate::encode(&record)).flatten(),
                source: record.hostname.clone(),
                // Removals are urgent: until one arrives, requests still go to the instance and
                // fail. A late addition only leaves fewer instances to choose from.
                urgent: !record.is_alive(),
            };
            self.actions.push(Action::Broadcast {
                key: format!("{}/{}", record.hostname, record.id),
                payload: received.unwrap_or_else(|| json::encode_record(&record).into()),
                priority,
            });
        }
        self.actions
            .extend(effects.changes.into_iter().map(Action::Changed));
        let mut unconfirmed: BTreeMap<String, Vec<Arc<InstanceRecord>>> = BTreeMap::new();
        for (record, why) in effects.rejected {
            if why == RecordRejection::TooManyInstances {
                // Already reported as a problem of the record's host.
                continue;
            }
            if matches!(why, RecordRejection::Unconfirmed(_)) {
                let records = unconfirmed.entry(record.hostname.clone()).or_default();
                records.push(record);
                continue;
            }
            if matches!(why, RecordRejection::Future(_)) && self.is_peer_agent(&record.hostname) {
                // One of the two clocks is wrong. A state exchange compares them.
                self.sync_scheduler
                    .queue_sync_with(&record.hostname, now.monotonic);
            }
            if self
                .log_limit
                .try_admit_message(&format!("stamp {}", record.hostname), now.monotonic)
            {
                warn!(
                    host = record.hostname,
                    instance = record.id,
                    %why,
                    remedy = "correct the clock of that host",
                    "refused a record"
                );
            }
        }
        for (host, records) in unconfirmed {
            // The exchange brings the records of the instances that still exist. Sending the
            // records makes their host write new tombstones for the others, since the relaying
            // peer may have missed the original ones.
            if self.is_peer_agent(&host)
                && self.sync_scheduler.queue_sync_with(&host, now.monotonic)
            {
                self.send_records(&host, &records);
            }
        }
        for record in effects.name_conflict_records {
            if self
                .log_limit
                .try_admit_message(&format!("foreign {}", record.id), now.monotonic)
            {
                warn!(
                    service = record.name,
                    instance = record.id,
                    host = record.hostname,
                    "another agent announces a service under this host's name; if two hosts have \
                     this name, set a different SIDECAR_NODE_NAME on each"
                );
            }
        }
    }
}

fn add_to_counter(counter: &AtomicU64, number: usize) {
    counter.fetch_add(u64::try_from(number).unwrap_or(u64::MAX), Ordering::Relaxed);
}

#[cfg(test)]
mod tests;
