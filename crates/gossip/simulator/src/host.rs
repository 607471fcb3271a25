//! A simulated host: the agent's cluster state machine on a simulated gossip node. This module
//! replaces the other parts of an agent: discovery, health checks and the first join.

use std::{cell::RefCell, net::SocketAddr, rc::Rc, sync::Arc, time::Instant};

use bytes::Bytes;
use catalog::{InstanceRecord, Moment, Snapshot, Timestamp, json};
use memberlist::{
    Event, Member,
    node::{Node, StreamRequest},
    sim::{Application, HostId},
};

use super::watch::ChangePropagationTracker;
use cluster_state::{
    join::{self, JOIN_RETRY_DELAY_MAX},
    member_meta,
    replica::CatalogReplica,
    state_machine::{Action, ClusterCounters, ClusterStateMachine},
    sync::{anti_entropy, pages},
};
use health::LocalInstanceUpdate;
use sys::backoff::Backoff;

/// Builds the update by which discovery would report that a local instance exists and has been
/// health-checked.
fn instance_present_update(record: InstanceRecord) -> LocalInstanceUpdate {
    LocalInstanceUpdate::Present {
        record,
        checked: true,
        can_serve: false,
        container_names: Vec::new(),
    }
}

/// Wall clock of a host, derived from virtual time.
#[derive(Debug, Clone, Copy)]
pub(super) struct WallClock {
    /// Start of the simulation in virtual time.
    pub(super) start: Instant,
    /// Correct wall clock time at the start.
    pub(super) epoch: Timestamp,
    /// Error of this clock: nanoseconds ahead of the correct time.
    pub(super) ahead_ns: i128,
}

impl WallClock {
    pub(super) fn now(&self, monotonic: Instant) -> Moment {
        let since = monotonic.saturating_duration_since(self.start);
        let right = self.epoch.plus(since).as_unix_nanos();
        Moment {
            wall: Timestamp::from_unix_nanos(right + self.ahead_ns),
            monotonic,
        }
    }
}

/// The agent of a simulated host.
#[derive(Debug)]
pub(super) struct SimulatedHost {
    id: HostId,
    name: String,
    core: ClusterStateMachine,
    /// Services that run on this host.
    own: Vec<InstanceRecord>,
    clock: WallClock,
    seeds: Rc<[SocketAddr]>,
    joined: bool,
    /// Whether a join was attempted since the last start.
    join_attempted: bool,
    /// Time of the next attempt to join the missing seeds.
    join_at: Option<Instant>,
    join_backoff: Backoff,
    starts: u64,
    watch: Rc<RefCell<ChangePropagationTracker>>,
}

/// Settings of a [`SimulatedHost`].
#[derive(Debug)]
pub(super) struct HostSettings {
    /// The host's number in the network.
    pub(super) id: HostId,
    /// The host's wall clock.
    pub(super) clock: WallClock,
    /// Seeds to join after a restart.
    pub(super) seeds: Rc<[SocketAddr]>,
    /// Shared tracker to which this host reports the arrival of each change.
    pub(super) watch: Rc<RefCell<ChangePropagationTracker>>,
}

impl SimulatedHost {
    /// Creates a host that starts as an established member. `replica` must already contain all
    /// records, including those of its `own` services.
    pub(super) fn new_established_member(
        settings: HostSettings,
        replica: CatalogReplica,
        own: Vec<InstanceRecord>,
        now: Instant,
    ) -> Self {
        let mut host = Self {
            id: settings.id,
            name: replica.hostname().to_owned(),
            core: ClusterStateMachine::new(
                replica,
                Arc::new(ClusterCounters::default()),
                settings.id as u64,
            ),
            own,
            clock: settings.clock,
            seeds: settings.seeds,
            joined: true,
            join_attempted: true,
            join_at: Some(now + JOIN_RETRY_DELAY_MAX.mul_f64(settings.id as f64 % 64.0 / 64.0)),
            join_backoff: Backoff::new(JOIN_RETRY_DELAY_MAX, JOIN_RETRY_DELAY_MAX),
            starts: 1,
            watch: settings.watch,
        };
        host.announce_own_services(now);
        host.core.mark_first_join_attempted(host.clock.now(now));
        // Discard the resulting actions, because the other hosts already have these records.
        host.core.take_actions();
        host
    }

    /// The catalog of this host.
    pub(super) fn catalog_snapshot(&self) -> &Snapshot {
        self.core.snapshot()
    }

    /// Returns `true` if the join is complete: the host has received the records of the others, and
    /// announces its own.
    pub(super) fn has_joined(&self) -> bool {
        self.core.replica().has_attempted_first_join()
    }

    /// The services that run on this host.
    pub(super) fn own_services(&self) -> &[InstanceRecord] {
        &self.own
    }

    /// The cluster state machine, including its clock estimate.
    #[cfg(test)]
    pub(super) fn state_machine(&self) -> &ClusterStateMachine {
        &self.core
    }

    /// Merges a catalog state that this host has fetched from a peer.
    #[cfg(test)]
    pub(super) fn merge_fetched_state(
        &mut self,
        state: &Bytes,
        attachment: cluster_state::attachment_state::GossipAttachmentState,
        now: Instant,
        node: &mut Node,
    ) -> Vec<StreamRequest> {
        self.core
            .merge_fetched_state(state, attachment, self.clock.now(now));
        self.execute_cluster_actions(now, node)
    }

    /// Lets `change` edit the list of services, and announces the differences.
    pub(super) fn change_services(
        &mut self,
        now: Instant,
        node: &mut Node,
        change: impl FnOnce(&mut Vec<InstanceRecord>),
    ) -> Vec<StreamRequest> {
        let before = self.own.clone();
        change(&mut self.own);
        let now = self.clock.now(now);
        for gone in &before {
            if !self.own.iter().any(|record| record.id == gone.id) {
                let id = gone.id.clone();
                self.core
                    .handle_local_update(LocalInstanceUpdate::Gone { id }, now);
            }
        }
        for record in self.own.clone() {
            if !before.contains(&record) {
                self.core
                    .handle_local_update(instance_present_update(record), now);
            }
        }
        self.execute_cluster_actions(now.monotonic, node)
    }

    /// Announces tombstones for all instances of this host. The caller must then make the node
    /// leave the cluster.
    pub(super) fn announce_leave(&mut self, now: Instant, node: &mut Node) -> Vec<StreamRequest> {
        self.core.deregister_all(self.clock.now(now));
        self.execute_cluster_actions(now, node)
    }

    fn announce_own_services(&mut self, now: Instant) {
        let now = self.clock.now(now);
        for record in self.own.clone() {
            self.core
                .handle_local_update(instance_present_update(record), now);
        }
    }

    fn execute_cluster_actions(&mut self, now: Instant, node: &mut Node) -> Vec<StreamRequest> {
        let mut requests = Vec::new();
        let exchange = |to, full| StreamRequest::PushPull {
            to,
            join: false,
            full,
        };
        for action in self.core.take_actions() {
            match action {
                Action::Broadcast {
                    key,
                    payload,
                    priority,
                } => node.broadcast_with_priority(Some(key), payload, &priority),
                Action::Send { to, messages } => {
                    if let Some(to) = node.member(&to).map(|member| member.addr) {
                        let messages = messages.into_iter();
                        requests
                            .extend(messages.map(|payload| StreamRequest::User { to, payload }));
                    }
                }
                Action::Fetch { from, request } => {
                    requests.extend(node.member(&from).map(|member| StreamRequest::Fetch {
                        to: member.addr,
                        payload: request,
                    }));
                }
                Action::Exchange(with) => requests.push(exchange(with, false)),
                Action::ExchangeTables { with } => {
                    let member = node.member(&with);
                    requests.extend(member.map(|member| exchange(member.addr, true)));
                }
                Action::CatchUp(Some(with)) => {
                    let member = node.member(&with);
                    requests.extend(member.map(|member| exchange(member.addr, false)));
                }
                Action::CatchUp(None) => node.exchange_with_random_member(),
                // Not needed here: the simulation never drains instances, and reads the member
                // lists directly.
                Action::StoreDrains(_) | Action::AckQueryDone { .. } | Action::MemberChanged(_) => {
                }
                Action::Changed(change) => {
                    let at = now.saturating_duration_since(self.clock.start);
                    let mut watch = self.watch.borrow_mut();
                    watch.record_arrival(self.id, &change.record, at);
                }
            }
        }
        requests
    }

    /// Starts a join with each seed that is not a member, as the agent does.
    fn join_missing_seeds(&mut self, now: Instant, node: &Node) -> Vec<StreamRequest> {
        let us = SocketAddr::new(node.config().advertise, node.config().advertised_port());
        let missing: Vec<StreamRequest> = self
            .seeds
            .iter()
            .filter(|seed| **seed != us && node.member_at(**seed).is_none())
            .map(|seed| StreamRequest::PushPull {
                to: *seed,
                join: true,
                full: true,
            })
            .collect();
        let alone = self.catalog_snapshot().members.size() <= 1;
        let delay = join::next_join_retry_delay(&mut self.join_backoff, missing.is_empty(), alone);
        self.join_at = Some(now + delay);
        missing
    }

    /// Marks the host's first attempt to join the cluster as finished, and announces its services.
    /// Later calls do nothing.
    fn complete_first_join(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.joined, true) {
            self.core.mark_first_join_attempted(self.clock.now(now));
            self.announce_own_services(now);
        }
    }
}

impl Application for SimulatedHost {
    fn handle_event(&mut self, now: Instant, event: Event, node: &mut Node) -> Vec<StreamRequest> {
        let first_state = matches!(event, Event::RemoteState { join: true, .. });
        self.core.handle_gossip_event(event, self.clock.now(now));
        if first_state {
            self.complete_first_join(now);
        }
        self.execute_cluster_actions(now, node)
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let core = self.core.next_deadline();
        [core, self.join_at].into_iter().flatten().min()
    }

    fn handle_timeout(&mut self, now: Instant, node: &mut Node) -> Vec<StreamRequest> {
        let mut requests = Vec::new();
        if self.join_at.is_some_and(|at| at <= now) {
            if self.join_attempted {
                // No seed has responded so far. Announce the services anyway.
                self.complete_first_join(now);
            }
            self.join_attempted = true;
            requests = self.join_missing_seeds(now, node);
        }
        self.core.tick(self.clock.now(now));
        requests.extend(self.execute_cluster_actions(now, node));
        requests
    }

    fn initial_state(&self, now: Instant, peer: Option<&Member>, join: bool) -> Bytes {
        let (ours, clock) = (self.catalog_snapshot(), self.clock.now(now).wall);
        anti_entropy::opening_message(ours, peer, join && !self.has_joined(), clock)
            .unwrap_or_else(|| json::encode_push_pull_state(ours).into())
    }

    fn push_pull_reply(&self, now: Instant, theirs: &Bytes, _join: bool) -> Bytes {
        anti_entropy::reply_to_opening_message(
            self.catalog_snapshot(),
            theirs,
            self.clock.now(now).wall,
        )
    }

    fn digest_only_request(&self, now: Instant, peer: &Member, members: u64) -> Option<Bytes> {
        let clock = self.clock.now(now).wall;
        let ours = member_meta::is_agent(&peer.meta);
        ours.then(|| {
            anti_entropy::encode_root_hash_message(self.catalog_snapshot(), clock, Some(members))
        })
    }

    fn digest_only_reply(&self, now: Instant, theirs: &Bytes, members: u64) -> Option<Bytes> {
        let (ours, clock) = (self.catalog_snapshot(), self.clock.now(now).wall);
        pages::reply_to_page_request(ours, theirs, self.has_joined(), clock)
            .or_else(|| anti_entropy::reply_to_member_hash(ours, theirs, clock, members))
    }

    fn new_after_restart(&self, now: Instant) -> Self {
        let wall = self.clock.now(now);
        let cluster = self.catalog_snapshot().cluster_name.clone();
        let replica = CatalogReplica::new(&self.name, &cluster, [], wall);
        let starts = self.starts + 1;
        let seed = self.id as u64 | starts << 32;
        Self {
            id: self.id,
            name: self.name.clone(),
            core: ClusterStateMachine::new(replica, Arc::new(ClusterCounters::default()), seed),
            own: self.own.clone(),
            clock: self.clock,
            seeds: self.seeds.clone(),
            joined: false,
            join_attempted: false,
            join_at: Some(now),
            join_backoff: join::JOIN_BACKOFF,
            starts,
            watch: self.watch.clone(),
        }
    }
}
