//! Replica of the catalog: the records that this host announces, and the records that it accepts
//! from peers. Pure: inputs and time go in, broadcasts and changes come out.
//!
//! Only a record's *origin*, the host whose discovery found the instance, writes that record. If a
//! peer sends a newer but wrong record of a local instance, this host refutes it with a still newer
//! timestamp. A record under this host's name that discovery does not know is left over from a
//! previous run. It counts as stale only once every discovery source has completed its first
//! listing.
//!
//! Between agents, a record stays valid as long as its host is a member, without being resent.
//! Unchanged records are refreshed only while a Go Sidecar is in the cluster, or if their host name
//! is not that of a member.
//!
//! An agent identifies itself in its metadata (`"Generation":1`, which Go Sidecar ignores). Its
//! records do not expire, and are forgotten 3 h after it has gone. The first Go Sidecar that joins
//! gets fresh timestamps within 5 s, since it validates records by their age. The tombstones that
//! Go Sidecars write for a dead host are accepted as records; the host overrides them with newer
//! timestamps when it returns.
//!
//! An agent restart takes no instance out of service. Nothing is announced before the join. Until
//! its first health check, an instance keeps the status and age that the cluster knows, and its
//! service keeps its ports. The `restart_records` module describes the one exception.

mod departed;
mod go_reloads;
mod holds;
mod host_drain;
mod local_instances;
mod loopback_ports;
mod name_conflict;
mod port_claims;
mod restart_records;
mod start_burst;
mod watches;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use catalog::{
    BucketSet, CatalogInstanceChange, CatalogState, FUTURE_CLOCK_SKEW_MAX, InstanceRecord,
    Locality, MemberImplementation, MergeOutcome, Moment, Protocol, RecordAuthor, RecordRejection,
    Timestamp, TunnelHost,
};
use routes::LocalPortClaims;

use self::{
    go_reloads::GoReloadSchedule,
    holds::TrafficHold,
    local_instances::{LocalInstance, LocalInstances, jitter_fraction, refresh_interval},
    name_conflict::NameConflict,
    restart_records::{AgentStartTime, Uptime},
    start_burst::StartBurst,
    watches::DeployWatch,
};
pub use self::{
    holds::{HELD_SERVICES_MAX, TooManyTrafficHolds, TrafficHoldOperation},
    local_instances::DrainResult,
};
use crate::{
    cluster_time::ClockOffset,
    drains::{Drain, DrainOperation, Drains, InstanceKey},
    readiness::PEER_RESTART_WAIT_MAX,
};
use discovery::SourceName;

/// When the first Go Sidecar joins, all records are refreshed within this time, because Go Sidecar
/// rejects records with old timestamps.
const GO_JOIN_REFRESH_WINDOW: Duration = Duration::from_secs(5);

/// Maximum number of changes from one state exchange that are relayed by gossip. If an exchange
/// brings more, they are not relayed.
const RELAYED_CHANGES_MAX: usize = 64;

/// A record to broadcast to all members.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Deref)]
pub struct RecordBroadcast {
    /// The whole record.
    #[deref]
    pub record: Arc<InstanceRecord>,
    /// Whether the short status message is enough: only the status and timestamp have changed, and
    /// no member is a Go Sidecar.
    pub is_status_only: bool,
    /// The message in which the record arrived, set only if the record was accepted unchanged. That
    /// message is then relayed as it is.
    pub received: Option<Bytes>,
}

/// Effects of one input, for the state machine to carry out.
#[derive(Debug, Default)]
pub struct ReplicaEffects {
    /// Records to broadcast, oldest first.
    pub broadcasts: Vec<RecordBroadcast>,
    /// Changes visible to readers.
    pub changes: Vec<CatalogInstanceChange>,
    /// Rejected records, with the reason.
    pub rejected: Vec<(Arc<InstanceRecord>, RecordRejection)>,
    /// Records under this host's name that another live agent announces.
    pub name_conflict_records: Vec<Arc<InstanceRecord>>,
    /// IDs of the instances whose drain has timed out.
    pub undrained: Vec<String>,
}

/// This host's copy of the catalog, together with the local instances that it announces.
#[derive(Debug)]
pub struct CatalogReplica {
    state: CatalogState,
    hostname: String,
    instances: LocalInstances,
    /// Next refresh of each instance that needs one, soonest first.
    refreshes: BTreeSet<(Instant, InstanceKey)>,
    drains: Drains,
    holds: Vec<TrafficHold>,
    watches: Vec<DeployWatch>,
    local_claims: LocalPortClaims,
    /// Ports of static services that also listen on a loopback address; see
    /// [`catalog::LocalHost::loopback_ports`].
    loopback_ports: BTreeMap<(Protocol, u16), IpAddr>,
    /// Local instances that must be re-announced because their service has gained or lost one of
    /// its service ports, or that port's state has otherwise changed.
    needs_announce: BTreeSet<InstanceKey>,
    /// Members that take a service port even if another service already uses it: Go Sidecars and
    /// older agents.
    members_never_waiting: BTreeSet<String>,
    /// Time since which no other host has used this host's name: the start of this agent, or the
    /// end of the last name conflict. Older records under the name come from a previous run, or
    /// from a host that has gone. Slightly newer ones may too; see
    /// [`CatalogReplica::previous_run_cutoff`].
    sole_owner_since: Timestamp,
    name_conflict: Option<NameConflict>,
    /// This agent's start time as announced in its metadata, if the metadata had space for it.
    start: Option<AgentStartTime>,
    uptime: Option<Uptime>,
    /// Newest timestamp on any record of this host, whether issued here or received from a peer,
    /// since this host's time last went back.
    last_timestamp: Timestamp,
    /// Newest timestamp that this host issued before its clock last went back. A received record
    /// that is not newer may be an echo: one of this host's own old records, relayed back by a
    /// peer.
    echo_timestamp_max: Timestamp,
    /// Offset from this host's time to the cluster's time (the median of the hosts' wall clocks).
    /// Peers' timestamps are validated against the cluster's time.
    cluster_time_offset: ClockOffset,
    /// Discovery sources that have not completed their first listing.
    pending_sources: BTreeSet<SourceName>,
    /// Go Sidecar members, which need records to be refreshed periodically.
    go_members: BTreeSet<String>,
    go_reloads: GoReloadSchedule,
    /// Whether the first join was attempted. By then, reachable peers have sent the last records
    /// that they know of this host.
    joined: bool,
    /// See [`CatalogReplica::has_pre_restart_peer_records`].
    has_pre_restart_records: bool,
    /// Whether this agent is still waiting for restarting peers, which may still route to the
    /// instances that the previous agent announced.
    awaits_peers: bool,
    pub(crate) burst: StartBurst,
    /// Effects of the current input. The caller takes them after each input.
    pub(crate) effects: ReplicaEffects,
}

impl CatalogReplica {
    /// Creates an empty replica. `pending_sources` are the discovery sources that must each
    /// complete a listing before this host knows all its instances.
    pub fn new(
        hostname: &str,
        cluster_name: &str,
        pending_sources: impl IntoIterator<Item = SourceName>,
        now: Moment,
    ) -> Self {
        let mut state = CatalogState::new(hostname, cluster_name);
        state.mark_member_up(hostname, MemberImplementation::Ours.expiry_policy(), now);
        Self {
            pending_sources: pending_sources.into_iter().collect(),
            joined: false,
            ..Self::from_existing_state(state, now)
        }
    }

    /// Creates a replica that starts with the records in `state`, for the host that `state` belongs
    /// to. The replica behaves as if it had joined its cluster long ago.
    pub fn from_existing_state(state: CatalogState, now: Moment) -> Self {
        let hostname = state.snapshot().hostname.to_string();
        let restarted = now.wall.minus(PEER_RESTART_WAIT_MAX);
        let is_old = |record: &Arc<InstanceRecord>| record.updated < restarted;
        let has_pre_restart_records = state.snapshot().instances().any(is_old);
        Self {
            state,
            local_claims: LocalPortClaims::new(&hostname, []),
            loopback_ports: BTreeMap::new(),
            needs_announce: BTreeSet::new(),
            members_never_waiting: BTreeSet::new(),
            hostname,
            instances: LocalInstances::default(),
            refreshes: BTreeSet::new(),
            drains: Drains::new(None, now),
            holds: Vec::new(),
            watches: Vec::new(),
            sole_owner_since: now.wall,
            name_conflict: None,
            start: None,
            uptime: None,
            last_timestamp: now.wall,
            echo_timestamp_max: Timestamp::EPOCH,
            cluster_time_offset: ClockOffset::default(),
            pending_sources: BTreeSet::new(),
            go_members: BTreeSet::new(),
            go_reloads: GoReloadSchedule::default(),
            joined: true,
            has_pre_restart_records,
            awaits_peers: false,
            burst: StartBurst::default(),
            effects: ReplicaEffects::default(),
        }
    }

    /// Replaces the drains by those that the previous agent stored. If it stored none (`None`),
    /// they are learned from the records of the cluster.
    #[must_use]
    pub fn with_stored_drains(self, kept: Option<Vec<Drain>>, now: Moment) -> Self {
        Self {
            drains: Drains::new(kept, now),
            ..self
        }
    }

    /// Returns the drains to store for the next agent, if they have changed since the last call.
    pub fn take_changed_drains(&mut self) -> Option<Vec<Drain>> {
        self.drains.take_drains_to_store(self.is_startup_complete())
    }

    /// Name of this host, which is also its gossip node name.
    pub fn hostname(&self) -> &str {
        &self.hostname
    }

    /// The catalog as readers see it.
    pub fn snapshot(&self) -> &catalog::Snapshot {
        self.state.snapshot()
    }

    /// Returns the stored record of an instance, as the announcing host wrote it.
    pub fn record(&self, hostname: &str, id: &str) -> Option<&Arc<InstanceRecord>> {
        self.state.stored_record(hostname, id)
    }

    /// Records of this host that were written since the start.
    pub fn own_records_since_start(&self) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        let records = self.state.stored_records_of_host(&self.hostname);
        records.filter(|record| record.updated > self.sole_owner_since)
    }

    /// Whether a peer has sent records that predate the start of this agent, and of any agents that
    /// restarted together with it. If so, the cluster's earlier state has survived the restart.
    pub(crate) fn has_pre_restart_peer_records(&self) -> bool {
        self.has_pre_restart_records
    }

    /// Starts or ends the wait for restarting peers, during which instances without a status are
    /// not announced.
    pub(crate) fn set_waiting_for_peers(&mut self, awaits_peers: bool, now: Moment) {
        self.awaits_peers = awaits_peers;
        self.announce_all(now);
    }

    fn announce_all(&mut self, now: Moment) {
        for key in Vec::from_iter(self.instances.keys().cloned()) {
            self.announce_if_changed(&key, now);
        }
    }

    /// Startup steps that are still pending before this host's view is complete.
    pub fn pending_startup_steps(&self) -> Vec<&'static str> {
        let sources = self.pending_sources.iter().map(|source| match source {
            SourceName::Docker => "docker listing",
            SourceName::Kubernetes => "kubernetes listing",
            SourceName::Static => "static file",
        });
        let sources =
            sources.chain((!self.joined).then_some(crate::readiness::AWAITING_FIRST_JOIN));
        sources
            .chain(
                self.awaits_peers
                    .then_some(crate::readiness::AWAITING_RESTARTING_PEERS),
            )
            .collect()
    }

    /// Whether the first join was tried.
    pub fn has_attempted_first_join(&self) -> bool {
        self.joined
    }

    /// Ends the wait for the first join, successful or not.
    pub fn finish_first_join(&mut self, now: Moment) {
        if self.joined {
            return;
        }
        self.joined = true;
        let keys: Vec<InstanceKey> = self.instances.keys().cloned().collect();
        for key in keys {
            self.restore_drain(&key, now);
            self.announce_if_changed(&key, now);
        }
        self.tombstone_stale_records(now);
        for record in Vec::from_iter(self.state.stored_records_of_host(&self.hostname).cloned()) {
            self.mark_unknown_if_port_predates_boot(&record, now);
        }
    }

    /// Merges a record received from a peer.
    pub fn merge_remote(&mut self, record: impl Into<Arc<InstanceRecord>>, now: Moment) {
        self.merge_remote_from(RecordAuthor::Peer, record.into(), now);
    }

    fn merge_remote_from(
        &mut self,
        author: RecordAuthor,
        record: Arc<InstanceRecord>,
        now: Moment,
    ) {
        if let Err(why) = self
            .state
            .check_timestamp(&record, self.to_cluster_time(now))
        {
            self.effects.rejected.push((record, why));
            return;
        }
        let restarted = match record.hostname == self.hostname {
            true => self.sole_owner_since,
            false => self.sole_owner_since.minus(PEER_RESTART_WAIT_MAX),
        };
        self.has_pre_restart_records |= record.updated < restarted;
        let key = key_of(&record);
        // Only the host that discovered an instance may write its record. So a record of a local
        // instance, or under this host's name, is checked against local state instead of being
        // merged.
        if self.instances.contains_key(&key) {
            self.merge_own_record(&key, record, now);
        } else if record.hostname == self.hostname {
            self.merge_undiscovered(&key, record, now);
        } else {
            self.merge_and_relay(author, record, now);
        }
    }

    /// Merges the records from a state exchange. `from` is the peer's name, or `None` if the peer
    /// does not send its name. Returns the records of which this host has a newer version.
    ///
    /// If the exchange changes only a few records, this host gossips them at once, in case they are
    /// new to other members. If it changes many, they are not gossiped: most likely only this host
    /// had missed them.
    pub fn merge_exchanged_records(
        &mut self,
        from: Option<&str>,
        records: Vec<impl Into<Arc<InstanceRecord>>>,
        now: Moment,
    ) -> Vec<Arc<InstanceRecord>> {
        let mut records: Vec<Arc<InstanceRecord>> = records.into_iter().map(Into::into).collect();
        // Merge live records before tombstones. A tombstone may be dropped right after it is
        // merged, and from then on, live records older than that tombstone are rejected.
        records.sort_by_key(|record| record.is_tombstone());
        let mut better = Vec::new();
        for record in records {
            let key = key_of(&record);
            let author = match from {
                Some(from) if from == record.hostname => RecordAuthor::Origin,
                _ => RecordAuthor::Peer,
            };
            self.merge_remote_from(author, record.clone(), now);
            let stored = self.state.stored_record(&key.0, &key.1);
            better.extend(stored.filter(|stored| stored.supersedes(&record)).cloned());
        }
        let broadcasts = &mut self.effects.broadcasts;
        if broadcasts.len() > RELAYED_CHANGES_MAX {
            broadcasts.retain(|broadcast| broadcast.hostname == self.hostname);
        }
        better
    }

    /// Merges the records that this host has fetched by polling a member. If they are the whole
    /// catalog, this host drops every other record of remote hosts: the instance may be gone, and
    /// its tombstone may have expired by now.
    pub(crate) fn merge_fetched_records(
        &mut self,
        records: Vec<InstanceRecord>,
        is_whole: bool,
        now: Moment,
    ) {
        let listed: BTreeSet<InstanceKey> = records.iter().map(key_of).collect();
        for record in records {
            // Trust the record as if its own host had sent it. This host polls because peers cannot
            // connect to it, so it could not get a confirmation from the record's host.
            self.merge_remote_from(RecordAuthor::Origin, Arc::new(record), now);
        }
        if !is_whole {
            return;
        }
        let hosts = self.snapshot().hosts.clone();
        for record in hosts.values().flat_map(|host| host.live_records()) {
            let key = key_of(record);
            let is_own = record.hostname == self.hostname || self.instances.contains_key(&key);
            if !is_own && !listed.contains(&key) {
                self.effects
                    .changes
                    .extend(self.state.forget_record(record, now));
            }
        }
    }

    /// Merges a peer's offer, which contains all its live records in the digest `buckets`. Returns
    /// this host's records that the peer lacks or has in an older version.
    pub fn merge_offer(
        &mut self,
        from: &str,
        buckets: &BucketSet,
        records: Vec<impl Into<Arc<InstanceRecord>>>,
        now: Moment,
    ) -> Vec<Arc<InstanceRecord>> {
        let records: Vec<Arc<InstanceRecord>> = records.into_iter().map(Into::into).collect();
        let offered: BTreeSet<InstanceKey> = records.iter().map(|record| key_of(record)).collect();
        let mut better = self.merge_exchanged_records(Some(from), records, now);
        let ours = self.state.snapshot().records_in_buckets(buckets);
        let lacking =
            ours.filter(|stored| !stored.is_tombstone() && !offered.contains(&key_of(stored)));
        better.extend(lacking.cloned());
        better
    }

    /// Handles a member that joined, returned or changed its metadata.
    pub fn member_up(&mut self, name: &str, kind: MemberImplementation, now: Moment) {
        if kind == MemberImplementation::Go {
            let is_first = self.go_members.is_empty();
            self.go_members.insert(name.to_owned());
            if is_first {
                let keys: Vec<InstanceKey> = self.instances.keys().cloned().collect();
                for key in keys {
                    let within = GO_JOIN_REFRESH_WINDOW.mul_f64(jitter_fraction(&key.1));
                    self.schedule_refresh(&key, now.monotonic + within);
                }
            }
        } else {
            self.go_members.remove(name);
        }
        let changes = self.state.mark_member_up(name, kind.expiry_policy(), now);
        self.effects.changes.extend(changes);
    }

    /// Sets a member's zone and region.
    pub fn set_locality(&mut self, name: &str, locality: Option<Locality>) {
        self.state.set_locality(name, locality);
    }

    /// Sets whether and where a member accepts tunnels.
    pub fn set_tunnel_host(&mut self, name: &str, host: Option<TunnelHost>) {
        self.state.set_tunnel_endpoint(name, host);
    }

    /// Handles a member that died or left.
    pub fn member_down(&mut self, name: &str, now: Moment) {
        self.go_members.remove(name);
        self.members_never_waiting.remove(name);
        let changes = self.state.mark_member_down(name, now);
        self.effects.changes.extend(changes);
    }

    /// Advances time: refreshes due records, and expires records that were not refreshed.
    pub fn tick(&mut self, now: Moment) {
        self.effects.changes.extend(self.state.expire_records(now));
        self.expire_name_conflict(now);
        self.reannounce_at_start_time(now);
        self.trigger_go_proxy_reloads(now);
        self.expire_watches(now);
        if self.drains.is_host_drain_expired(now) {
            self.apply_host_drain_command(DrainOperation::Undrain, now);
        }
        let (over, steps) = self.drains.advance(now);
        self.effects.undrained = over.iter().map(|(_, id)| id.clone()).collect();
        for key in over.iter().chain(&steps) {
            self.announce_if_changed(key, now);
        }
        while let Some((at, key)) = self.refreshes.pop_first() {
            if at > now.monotonic {
                self.refreshes.insert((at, key));
                break;
            }
            // Check again: the last Go Sidecar may have left since this refresh was scheduled.
            if self.needs_periodic_refresh(&key) {
                self.schedule_refresh(&key, now.monotonic + refresh_interval(&key.1));
                self.reannounce(&key, now);
            }
        }
    }

    /// Enforces the per-host limits on instances and ports, and adds the resulting changes to the
    /// effects.
    pub(crate) fn enforce_per_host_limits(&mut self, now: Moment) {
        self.effects
            .changes
            .extend(self.state.enforce_per_host_limits(now));
    }

    /// Hosts that have reached the per-host limit on instances or ports.
    pub(crate) fn hosts_at_limit(&self) -> impl Iterator<Item = (&str, catalog::HostLoad)> {
        self.state.hosts_at_limit()
    }

    /// Sets the offset from this host's time to the cluster's time (the median of the hosts' wall
    /// clocks). Peers' timestamps are validated against the cluster's time.
    pub fn set_cluster_time_offset(&mut self, exact: ClockOffset) {
        self.cluster_time_offset = exact;
    }

    fn to_cluster_time(&self, now: Moment) -> Moment {
        let wall = self.cluster_time_offset.add_to_timestamp(now.wall);
        Moment { wall, ..now }
    }

    /// Handles a correction of the cluster's time. `moved` is the size of the jump, or `None` for a
    /// small correction. Returns whether readers see a change.
    ///
    /// Records that are now too far in the future are dropped: no update could override them, and
    /// hosts with the right time have rejected them anyway.
    ///
    /// After a large jump, this host re-announces all its live records with timestamps that peers
    /// accept, even if these are lower than before. After a small correction, it re-announces only
    /// the records that were dropped. In both cases, a tombstone is re-announced only if it was
    /// dropped.
    pub fn handle_clock_jump(&mut self, moved: Option<ClockOffset>, now: Moment) -> bool {
        let limit = self.to_cluster_time(now).wall.plus(FUTURE_CLOCK_SKEW_MAX);
        let lost = |stored: &&Arc<InstanceRecord>| stored.updated > limit;
        let own = self
            .instances
            .keys()
            .filter_map(|key| self.live_record(key));
        let own = own.filter(|stored| moved.is_some() || lost(stored));
        let buried = self.state.stored_records_of_host(&self.hostname);
        let buried = buried.filter(|stored| stored.is_tombstone() && lost(stored));
        let republished: Vec<Arc<InstanceRecord>> = own.chain(buried).cloned().collect();
        let keys: BTreeSet<InstanceKey> = republished.iter().map(|record| key_of(record)).collect();
        let mut changes = self.state.forget_records_newer_than(limit, now);
        // Hide the removal of the records that are republished below, so that readers never see
        // them disappear.
        changes.retain(|change| !keys.contains(&key_of(&change.record)));
        if let Some(moved) = moved {
            self.sole_owner_since = moved.add_to_timestamp(self.sole_owner_since);
            self.drains.handle_clock_jump(moved);
        }
        if self.last_timestamp > now.wall {
            self.echo_timestamp_max = self.echo_timestamp_max.max(self.last_timestamp);
            self.last_timestamp = now.wall;
        }
        self.start = self.start.map(|start| AgentStartTime::new(start.time, now));
        for record in republished {
            self.publish_record(InstanceRecord::clone(&record), now, Timestamp::EPOCH);
        }
        self.effects.changes = changes;
        !self.effects.changes.is_empty()
    }

    /// Drops the records of all other hosts. The hosts remain members.
    pub fn drop_remote_records(&mut self, now: Moment) {
        // Keep the instances that this agent announces under another host's name.
        let keys = self.instances.keys().filter(|key| key.0 != self.hostname);
        let republished = Vec::from_iter(keys.filter_map(|key| self.live_record(key).cloned()));
        let keys: BTreeSet<InstanceKey> = republished.iter().map(|record| key_of(record)).collect();
        let mut changes = self.state.forget_other_hosts(&self.hostname, now);
        changes.retain(|change| !keys.contains(&key_of(&change.record)));
        for record in republished {
            self.publish_record(InstanceRecord::clone(&record), now, record.updated);
        }
        self.effects.changes = changes;
    }

    /// When [`CatalogReplica::tick`] must next be called.
    pub fn next_deadline(&self) -> Option<Instant> {
        let refresh = self.refreshes.first().map(|(at, _)| *at);
        let rivalry = self.name_conflict.map(|name_conflict| name_conflict.until);
        let drains = self.drains.next_deadline();
        let claims = self.local_claims.next_wait_expiry();
        let start = self.start.and_then(|start| start.due);
        let expiry = self.state.next_expiry();
        let hold = self.holds.iter().map(|hold| hold.until).min();
        let watch = self.watches.iter().map(|watch| watch.until).min();
        let reload = self.go_reloads.next_deadline();
        [
            refresh, expiry, rivalry, drains, hold, watch, claims, start, reload,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Whether this record can be broadcast as a short status update instead of in full.
    fn is_status_only_change(&self, record: &InstanceRecord) -> bool {
        let stored = self.state.stored_record(&record.hostname, &record.id);
        self.go_members.is_empty() && stored.is_some_and(|stored| stored.has_same_content(record))
    }

    /// Applies the record of another host, and relays it if it is new.
    fn merge_and_relay(&mut self, author: RecordAuthor, record: Arc<InstanceRecord>, now: Moment) {
        // Compare with the stored record before `apply_record` replaces it.
        let is_status_only = self.is_status_only_change(&record);
        let is_first_of_host = !self.snapshot().hosts.contains_key(&*record.hostname);
        if self.apply_record(record.clone(), author, self.to_cluster_time(now)) {
            if is_first_of_host {
                self.burst.add_host(&record.hostname, record.updated, now);
            }
            // Relay the stored record, since the merge may have kept the status `Draining`. Fall
            // back to the received one if it is a tombstone that has already been dropped.
            let stored = self
                .state
                .stored_record(&record.hostname, &record.id)
                .cloned();
            self.effects.broadcasts.push(RecordBroadcast {
                record: stored.unwrap_or(record),
                is_status_only,
                received: None,
            });
        }
    }

    /// Applies a record without gossiping it. Returns whether it was new.
    fn apply_record(
        &mut self,
        record: Arc<InstanceRecord>,
        author: RecordAuthor,
        now: Moment,
    ) -> bool {
        match self.state.merge_record(record.clone(), author, now) {
            Ok(MergeOutcome::New(change)) => {
                self.effects.changes.extend(change);
                true
            }
            Ok(MergeOutcome::Known) => false,
            Err(why) => {
                self.effects.rejected.push((record, why));
                false
            }
        }
    }

    /// The stored record of an instance, unless it is a tombstone.
    fn live_record(&self, key: &InstanceKey) -> Option<&Arc<InstanceRecord>> {
        let stored = self.state.stored_record(&key.0, &key.1);
        stored.filter(|stored| !stored.is_tombstone())
    }
}

fn key_of(record: &InstanceRecord) -> InstanceKey {
    (record.hostname.clone(), record.id.clone())
}

#[cfg(test)]
mod tests;
