//! Test cluster: a few [`ClusterStateMachine`]s that exchange messages in virtual time, without
//! sockets or message loss. The test controls the membership. Gossip under faults is covered by the
//! simulator instead.

use std::{
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use bytes::Bytes;
use catalog::{InstanceRecord, Moment, Port, Status, Timestamp};
use discovery::SourceName;
use memberlist::{Event, Member, NodeState, ProtocolVersions};
use rand::{Rng, seq::SliceRandom as _};

use crate::{
    drains::Drain,
    member_meta::MemberMeta,
    replica::CatalogReplica,
    route_ack::{AppliedRoutes, RouteAckResult},
    state_machine::{Action, ClusterCounters, ClusterStateMachine},
    sync::{anti_entropy, pages},
    writer::claims_file::StoredPortClaims,
};
use health::LocalInstanceUpdate;

/// Step of the virtual time. A message takes one step.
pub(super) const TIME_STEP: Duration = Duration::from_millis(100);
/// Interval of the exchanges that each host starts.
const STATE_EXCHANGE_INTERVAL: Duration = Duration::from_secs(20);

/// Why a host is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PauseKind {
    /// The machine is suspended, and its monotonic clock with it.
    Suspended,
    /// The process is stopped.
    Stopped,
}

/// One simulated host.
pub(super) struct Host {
    pub(super) name: String,
    pub(super) core: ClusterStateMachine,
    pub(super) counters: Arc<ClusterCounters>,
    /// Offset of the wall clock, in seconds.
    pub(super) clock_offset: i64,
    /// Total suspended time.
    suspended: Duration,
    asleep: Option<PauseKind>,
    /// Whether the host is cut off from the network, so that all its messages are dropped.
    pub(super) cut_off: bool,
    /// The hosts that this host regards as members.
    members: BTreeSet<usize>,
    exchanges: usize,
    /// Results of this host's confirmation queries.
    pub(super) applied: Vec<(u64, RouteAckResult)>,
    /// The drains to store, as last requested.
    pub(super) stored_drains: Option<Vec<Drain>>,
    /// The stored port claims, as of the host's last restart.
    local_claims: StoredPortClaims,
    /// Whether the host's routes follow its catalog.
    pub(super) applies_routes: bool,
    routed: u64,
}

/// The hosts, and the messages in transit between them.
pub(super) struct TestCluster {
    pub(super) hosts: Vec<Host>,
    base: Instant,
    at: Duration,
    in_transit: VecDeque<(usize, Event)>,
    /// Number of exchanges with random members.
    random_exchanges: usize,
}

/// Gossip address of the member with this number.
pub(super) fn gossip_address(number: usize) -> SocketAddr {
    format!("10.0.0.{number}:7946").parse().unwrap()
}

/// A live member with this metadata.
pub(super) fn member(name: &str, number: usize, meta: impl Into<Bytes>) -> Member {
    Member {
        name: name.to_owned(),
        addr: gossip_address(number),
        meta: meta.into(),
        incarnation: 1,
        state: NodeState::Alive,
        versions: ProtocolVersions::SUPPORTED,
        silent_since: None,
    }
}

/// A live member that runs this agent.
pub(super) fn agent_member(name: &str, number: usize) -> Member {
    let meta = MemberMeta::new("c").encode().unwrap();
    member(name, number, meta)
}

/// Update for a local instance whose status is the result of its check.
pub(super) fn health_checked_update(record: InstanceRecord) -> LocalInstanceUpdate {
    LocalInstanceUpdate::Present {
        record,
        checked: true,
        can_serve: false,
        container_names: Vec::new(),
    }
}

impl TestCluster {
    /// Creates hosts with these offsets of their wall clocks, in seconds. Each announces its own
    /// service `s`. They do not know each other.
    pub(super) fn new(clock_offsets: &[i64]) -> Self {
        let mut cluster = Self {
            hosts: Vec::new(),
            base: Instant::now(),
            at: Duration::ZERO,
            in_transit: VecDeque::new(),
            random_exchanges: 0,
        };
        for clock_offset in clock_offsets {
            cluster.add_host(*clock_offset);
        }
        cluster
    }

    /// Adds a host.
    pub(super) fn add_host(&mut self, clock_offset: i64) -> usize {
        let number = self.add_unjoined_host(clock_offset);
        self.with_machine(number, ClusterStateMachine::mark_first_join_attempted);
        number
    }

    /// Adds a host that has not tried its first join yet.
    pub(super) fn add_unjoined_host(&mut self, clock_offset: i64) -> usize {
        let number = self.hosts.len();
        let name = format!("h{number}");
        let counters = Arc::new(ClusterCounters::default());
        let replica = CatalogReplica::new(
            &name,
            "c",
            [],
            self.clock_reading(clock_offset, Duration::ZERO),
        );
        let core = ClusterStateMachine::new(replica, counters.clone(), number as u64);
        self.hosts.push(Host {
            name,
            core,
            counters,
            clock_offset,
            suspended: Duration::ZERO,
            asleep: None,
            cut_off: false,
            members: BTreeSet::new(),
            exchanges: 0,
            applied: Vec::new(),
            stored_drains: None,
            local_claims: StoredPortClaims::new(),
            applies_routes: true,
            routed: 0,
        });
        self.announce_healthy_service(number, "s");
        number
    }

    /// Restarts a host's agent. The new agent knows no member, and waits for its peers and for the
    /// static discovery file.
    pub(super) fn restart(&mut self, number: usize, keeps_files: bool) {
        let now = self.now(number);
        let host = &mut self.hosts[number];
        for (claim, local_state) in host.core.take_changed_port_claims() {
            host.local_claims.remove(&claim);
            host.local_claims
                .extend(local_state.map(|local_state| (claim, local_state)));
        }
        host.local_claims.retain(|_, _| keeps_files);
        let replica = CatalogReplica::new(&host.name, "c", [SourceName::Static], now);
        let replica = replica.with_stored_port_claims(host.local_claims.clone());
        host.core = ClusterStateMachine::new(replica, host.counters.clone(), number as u64);
        host.core.start_restart_wait(now);
        host.members.clear();
        self.in_transit.retain(|(to, _)| *to != number);
    }

    /// Makes `host` and all other hosts members of each other's cluster again. `host` then
    /// exchanges states with `through`.
    pub(super) fn rejoin(&mut self, host: usize, through: usize) {
        for peer in (0..self.hosts.len()).filter(|peer| *peer != host) {
            self.introduce_hosts(host, peer);
        }
        self.hosts[through].members.remove(&host);
        self.join(host, through);
    }

    /// Cuts a host off. It and the others declare each other dead.
    pub(super) fn isolate(&mut self, host: usize) {
        self.hosts[host].cut_off = true;
        self.declare_dead(host);
        for peer in std::mem::take(&mut self.hosts[host].members) {
            self.deliver(host, Event::Left(self.member(peer)));
        }
    }

    /// Ends [`TestCluster::isolate`].
    pub(super) fn reconnect(&mut self, host: usize) {
        self.hosts[host].cut_off = false;
        self.rejoin(host, usize::from(host == 0));
    }

    /// Changes the order in which the messages in transit arrive.
    pub(super) fn shuffle_messages(&mut self, rng: &mut impl Rng) {
        self.in_transit.make_contiguous().shuffle(rng);
    }

    fn clock_reading(&self, clock_offset: i64, suspended: Duration) -> Moment {
        let wall = (1_800_000_000 + i128::from(clock_offset)) * 1_000_000_000;
        Moment {
            wall: Timestamp::from_unix_nanos(wall).plus(self.at),
            monotonic: self.base + (self.at - suspended),
        }
    }

    /// Reads a host's own clocks.
    fn now(&self, host: usize) -> Moment {
        let host = &self.hosts[host];
        self.clock_reading(host.clock_offset, host.suspended)
    }

    /// Adds a healthy service to this host.
    pub(super) fn announce_healthy_service(&mut self, host: usize, id: &str) {
        let name = self.hosts[host].name.clone();
        self.apply_local_update(
            host,
            health_checked_update(service(&name, id, 0, Status::Alive)),
        );
    }

    /// Removes a service from this host.
    pub(super) fn stop_service(&mut self, host: usize, id: &str) {
        self.apply_local_update(host, LocalInstanceUpdate::Gone { id: id.to_owned() });
    }

    /// Passes an update of discovery to a host.
    pub(super) fn apply_local_update(&mut self, host: usize, update: LocalInstanceUpdate) {
        let now = self.now(host);
        self.hosts[host].core.handle_local_update(update, now);
        self.execute_actions(host);
    }

    fn member(&self, host: usize) -> Member {
        agent_member(&self.hosts[host].name, host + 1)
    }

    /// Makes two hosts known to each other as members.
    pub(super) fn introduce_hosts(&mut self, one: usize, other: usize) {
        for (host, peer) in [(one, other), (other, one)] {
            if self.hosts[host].members.insert(peer) {
                let joined = Event::Joined(self.member(peer));
                self.deliver(host, joined);
            }
        }
    }

    /// `host` joins `through` and all its members, and exchanges states with `through`.
    pub(super) fn join(&mut self, host: usize, through: usize) {
        let mut peers = self.hosts[through].members.clone();
        peers.insert(through);
        for peer in peers {
            self.introduce_hosts(host, peer);
        }
        let clock = |host| self.now(host).wall;
        let [greets, replies] = [host, through].map(|host| self.hosts[host].core.snapshot());
        let hello = pages::hello_message(greets);
        let reply = anti_entropy::reply_to_opening_message(replies, &hello, clock(through));
        for (to, state) in [(through, hello), (host, reply)] {
            self.in_transit
                .push_back((to, Event::RemoteState { state, join: true }));
        }
    }

    /// Makes all other hosts declare `host` dead, without telling `host`.
    pub(super) fn declare_dead(&mut self, host: usize) {
        for other in 0..self.hosts.len() {
            if other != host && self.hosts[other].members.remove(&host) {
                let left = Event::Left(self.member(host));
                self.deliver(other, left);
            }
        }
    }

    /// Stops a host until [`TestCluster::resume_host`].
    pub(super) fn pause_host(&mut self, host: usize, how: PauseKind) {
        self.hosts[host].asleep = Some(how);
    }

    /// Resumes a host, and announces it to the others.
    pub(super) fn resume_host(&mut self, host: usize) {
        self.hosts[host].asleep = None;
        for peer in self.hosts[host].members.clone() {
            self.introduce_hosts(host, peer);
        }
    }

    /// Runs `act` on a host's state machine, and carries out the resulting actions.
    pub(super) fn with_machine<T>(
        &mut self,
        host: usize,
        act: impl FnOnce(&mut ClusterStateMachine, Moment) -> T,
    ) -> T {
        let now = self.now(host);
        let done = act(&mut self.hosts[host].core, now);
        self.execute_actions(host);
        done
    }

    /// Delivers a gossip message.
    pub(super) fn receive(&mut self, host: usize, message: Bytes) {
        self.deliver(host, Event::Message(message));
    }

    fn deliver(&mut self, to: usize, event: Event) {
        if self.hosts[to].asleep.is_some() {
            return;
        }
        let now = self.now(to);
        let host = &mut self.hosts[to];
        host.core.set_total_suspended_time(host.suspended);
        host.core.handle_gossip_event(event, now);
        self.execute_actions(to);
    }

    fn execute_actions(&mut self, from: usize) {
        let cut_off = self.hosts[from].cut_off;
        for action in self.hosts[from].core.take_actions() {
            match action {
                _ if cut_off => {}
                Action::Broadcast {
                    payload, priority, ..
                } => {
                    let payload = priority.brief.unwrap_or(payload);
                    for to in self.hosts[from].members.clone() {
                        let message = Event::Message(payload.clone());
                        self.in_transit.push_back((to, message));
                    }
                }
                Action::Send { to, messages } => {
                    let Some(to) = self.member_named(from, &to) else {
                        continue;
                    };
                    let messages = messages
                        .into_iter()
                        .map(|message| (to, Event::Message(message)));
                    self.in_transit.extend(messages);
                }
                Action::Fetch {
                    from: name,
                    request,
                } => {
                    if let Some(to) = self.member_named(from, &name) {
                        self.fetch_page(from, to, &request);
                    }
                }
                Action::Exchange(with) => {
                    // Members that run other software have no address here.
                    let to = (0..self.hosts.len()).find(|host| gossip_address(host + 1) == with);
                    if let Some(to) = to {
                        self.exchange_states(from, to);
                    }
                }
                Action::CatchUp(with) => {
                    let members = &self.hosts[from].members;
                    let to = match with {
                        Some(name) => self.member_named(from, &name),
                        // Simulate a random choice by picking a different member each time.
                        None => {
                            self.random_exchanges += 1;
                            let others = members.iter().copied().filter(|member| *member != from);
                            let others: Vec<usize> = others.collect();
                            let at = self.random_exchanges % others.len().max(1);
                            others.get(at).copied()
                        }
                    };
                    if let Some(to) = to {
                        self.exchange_states(from, to);
                    }
                }
                Action::AckQueryDone {
                    query_id: number,
                    result: applied,
                } => {
                    self.hosts[from].applied.push((number, applied));
                }
                Action::StoreDrains(drains) => self.hosts[from].stored_drains = Some(drains),
                Action::ExchangeTables { .. } | Action::MemberChanged(_) | Action::Changed(_) => {}
            }
        }
    }

    fn member_named(&self, seen_by: usize, name: &str) -> Option<usize> {
        let mut members = self.hosts[seen_by].members.iter().copied();
        members.find(|host| self.hosts[*host].name == name)
    }

    /// Compares the digests of two hosts.
    pub(super) fn exchange_states(&mut self, from: usize, to: usize) {
        if self.hosts[to].asleep.is_some() || self.hosts[from].cut_off || self.hosts[to].cut_off {
            return;
        }
        let clock = |host| self.now(host).wall;
        let opening = anti_entropy::encode_root_hash_message(
            self.hosts[from].core.snapshot(),
            clock(from),
            None,
        );
        let reply = anti_entropy::reply_to_opening_message(
            self.hosts[to].core.snapshot(),
            &opening,
            clock(to),
        );
        for (to, state) in [(to, opening), (from, reply)] {
            let event = Event::RemoteState { state, join: false };
            self.in_transit.push_back((to, event));
        }
    }

    fn fetch_page(&mut self, from: usize, to: usize, request: &Bytes) {
        let source = &self.hosts[to];
        if source.asleep.is_some() || source.cut_off {
            return;
        }
        let (ours, clock) = (source.core.snapshot(), self.now(to).wall);
        let has_joined = source.core.replica().has_attempted_first_join();
        let state = pages::reply_to_page_request(ours, request, has_joined, clock).unwrap();
        self.in_transit
            .push_back((from, Event::RemoteState { state, join: false }));
    }

    /// Advances time.
    pub(super) fn advance_time(&mut self, time: Duration) {
        let end = self.at + time;
        while self.at < end {
            self.at += TIME_STEP;
            for (to, event) in std::mem::take(&mut self.in_transit) {
                if !self.hosts[to].cut_off {
                    self.deliver(to, event);
                }
            }
            for number in 0..self.hosts.len() {
                self.step(number);
            }
            assert!(self.in_transit.len() < 10_000, "endless messages");
        }
    }

    fn step(&mut self, number: usize) {
        let now = self.now(number);
        let at = self.at;
        let host = &mut self.hosts[number];
        if let Some(sleep) = host.asleep {
            if sleep == PauseKind::Suspended {
                host.suspended += TIME_STEP;
            }
            return;
        }
        let version = host.core.snapshot().version;
        if host.applies_routes && host.routed != version {
            host.routed = version;
            host.core.set_total_suspended_time(host.suspended);
            let routed = AppliedRoutes {
                version,
                ..AppliedRoutes::default()
            };
            host.core.set_applied_routes(routed, now);
            self.execute_actions(number);
        }
        let host = &mut self.hosts[number];
        if host
            .core
            .next_deadline()
            .is_some_and(|due| due <= now.monotonic)
        {
            host.core.set_total_suspended_time(host.suspended);
            host.core.tick(now);
            self.execute_actions(number);
        }
        let offset = Duration::from_secs(7) * u32::try_from(number).expect("few hosts");
        let due =
            (at + offset).as_millis() % STATE_EXCHANGE_INTERVAL.as_millis() < TIME_STEP.as_millis();
        let host = &mut self.hosts[number];
        if due && !host.members.is_empty() {
            host.exchanges += 1;
            let with = host.members.iter().nth(host.exchanges % host.members.len());
            let with = *with.expect("less than there are");
            self.exchange_states(number, with);
        }
    }

    /// Returns the live services that a host sees, as `host/id`.
    pub(super) fn services_seen_by(&self, host: usize) -> Vec<String> {
        let services = self.hosts[host].core.snapshot().instances();
        let alive = services.filter(|record| record.status == Status::Alive);
        let seen = alive.map(|record| format!("{}/{}", record.hostname, record.id));
        seen.collect()
    }

    /// Asserts that every host sees exactly these services.
    pub(super) fn assert_all_see(&self, expected: &[&str]) {
        for host in 0..self.hosts.len() {
            let name = &self.hosts[host].name;
            assert_eq!(self.services_seen_by(host), expected, "seen by {name}");
        }
    }
}

/// Returns a time that is `seconds` after the start of the tests, on both clocks.
pub(super) fn now(seconds: u64) -> Moment {
    static START_INSTANT: OnceLock<Instant> = OnceLock::new();
    let base = *START_INSTANT.get_or_init(Instant::now);
    Moment {
        wall: Timestamp::EPOCH.plus(Duration::from_secs(seconds)),
        monotonic: base + Duration::from_secs(seconds),
    }
}

/// Returns an instance with one port, timestamped `seconds` after the start of the tests.
pub(super) fn service(host: &str, id: &str, seconds: u64, status: Status) -> InstanceRecord {
    InstanceRecord {
        id: id.into(),
        name: "web".into(),
        image: "web:1".into(),
        created: Timestamp::EPOCH,
        hostname: host.into(),
        ports: Some(vec![Port {
            kind: "tcp".into(),
            port: 32768,
            service_port: 8080,
            ip: "10.0.0.1".into(),
            reachability: catalog::PortReachability::Public,
            claim_state: catalog::ServicePortOwnership::Holding,
        }]),
        updated: now(seconds).wall,
        proxy_mode: "http".into(),
        weight: None,
        locality: None,
        tags: catalog::Tags::default(),
        status,
    }
}
