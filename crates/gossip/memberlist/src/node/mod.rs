//! The protocol state machine: SWIM with the Lifeguard extensions, compatible with HashiCorp's
//! memberlist and with the fork inside Go Sidecar.
//!
//! A [`Node`] takes datagrams, stream messages and the time as input. Outputs are polled:
//! [`Node::poll_transmit`], [`Node::poll_stream_request`], [`Node::poll_event`] and the next
//! deadline, [`Node::poll_timeout`]. A node owns no socket, reads no clock and draws all randomness
//! from its seed, so equal inputs give equal outputs. The caller (`driver` or `sim`) handles the
//! bytes of streams, connection deadlines and the application's state.
//!
//! Source of truth: `state.go`, `net.go`, `suspicion.go`, `awareness.go`, `queue.go` of
//! hashicorp/memberlist. Comments in the code give the reason for each deliberate difference.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `table`, `name_index` | member table, probe order, random choice |
//! | `dedup` | early filter for messages that change nothing |
//! | `membership` | effect of alive, suspect and dead messages on the member table |
//! | `conflict` | address conflicts: moved nodes, and two nodes of one name |
//! | `probe` | failure detection, and responses to the probes of others |
//! | `suspicion`, `awareness` | suspicion timeouts and local health |
//! | `lag` | longer timeouts while members lack CPU time |
//! | `gossip`, `queue` | choice of receivers, and transmit counts of broadcasts |
//! | `datagram` | sizes, receivers and sending of datagrams |
//! | `lazy_push` | lazy push: message IDs by gossip, contents on request |
//! | `conflict_check` | verification of push/pull rows that contradict the local table |
//! | `udp` | gossip with members that only TCP reaches |
//! | `subnet` | networks from which traffic is accepted |
//! | `sync` | state exchanges and their checks |
//! | `rejoin` | contact with failed members and seeds |
//! | `identity`, `admission`, `seed_choice` | separation of clusters of equal name |
//! | `detachment` | detached mode, for a node that others cannot reach |
//! | `digest` | digest to compare two member tables |

mod admission;
mod awareness;
mod cluster_id;
mod config;
mod conflict;
mod conflict_check;
mod counters;
mod datagram;
mod dedup;
mod detachment;
mod digest;
mod gossip;
mod identity;
mod lag;
mod lazy_push;
mod membership;
mod name_index;
mod neighbours;
mod output;
mod probe;
mod queue;
mod rejoin;
mod seed_choice;
#[cfg(feature = "sim")]
mod sim_inspect;
#[cfg(feature = "sim")]
mod sim_shared_table;
mod subnet;
mod suspicion;
mod sync;
mod table;
mod timers;
mod udp;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt, SeedableRng};
use rand_pcg::Pcg64Mcg;

pub use self::admission::OtherClusterError;
pub use self::cluster_id::{ClusterAffiliation, ClusterId, ClusterIdCodec};
pub use self::config::{
    CLUSTER_NAME_BYTES_MAX, Config, ConfigError, MEMBERS_MAX, META_BYTES_MAX, MemberlistVariant,
    NAME_BYTES_MAX, STREAM_USER_MESSAGE_BYTES_MAX,
};
pub use self::counters::Counters;
pub use self::output::{Event, StreamRequest, Transmit};
pub use self::probe::TcpPingOutcome;
pub use self::queue::BroadcastPriority;
pub use self::rejoin::LostMember;
#[cfg(feature = "sim")]
pub use self::sim_inspect::TableRow;
#[cfg(feature = "sim")]
pub(crate) use self::sim_shared_table::{SharedMemberRow, SharedMemberTable};
pub use self::subnet::{Subnet, SubnetError};
pub use self::sync::IncompatibleVersionError;
pub use self::table::Member;
pub use self::udp::TcpOnlyMember;

use self::awareness::LocalHealth;
use self::conflict::AddressConflict;
use self::conflict_check::ConflictTracker;
use self::gossip::ImmediateBroadcast;
use self::lag::Lag;
use self::lazy_push::LazyPushState;
use self::membership::FailureReportSource;
use self::neighbours::RingNeighbours;
use self::probe::{Probe, RelayedPing};
use self::queue::TransmitQueue;
use self::rejoin::RejoinState;
use self::sync::interval_factor;
use self::table::{MemberEntry, MemberRateLimits, MemberTable};
use self::timers::{Timer, Timers};
use crate::wire::message::{FailureReport, Message, MessageRef};
use crate::wire::{ClusterNameFilter, PacketBuilder, WireError, read_packet};

/// Maximum number of pings and relay requests that are handled per received datagram, so that one
/// datagram cannot trigger many replies.
const REQUESTS_PER_DATAGRAM_MAX: usize = 4;

/// Maximum number of members that receive the leave message directly, in addition to gossip.
const LEAVE_RECIPIENTS_MAX: usize = 8;

/// Maximum delay that one stall of this process may add to failure detection.
const STALL_EXTENSION_MAX: Duration = Duration::from_secs(10);

/// The local member of the cluster.
#[derive(Debug)]
pub struct Node {
    config: Config,
    filter: Arc<ClusterNameFilter>,
    /// Number of bytes per datagram that are available for messages, after the label and encryption
    /// overhead.
    packet_budget: usize,
    rng: Pcg64Mcg,
    timers: Timers,
    /// When the advertised address last changed, or when this node started if it never has.
    addr_changed_at: Instant,
    /// Latest time passed to the node.
    clock: Instant,
    /// Time of a past gossip tick, or of the first one. Every later tick is a whole number of
    /// gossip intervals after it.
    gossip_phase: Instant,

    table: MemberTable,
    /// Rate limits by node name. Only nodes in the table have an entry.
    rate_limits: BTreeMap<String, MemberRateLimits>,
    members_version: u64,
    digest: digest::CachedMemberTableDigest,
    incarnation: u32,
    leaving: bool,
    is_detached: bool,

    awareness: LocalHealth,
    lag: Lag,
    /// See [`Node::gossip_round_delay`].
    gossip_delay: Duration,
    seq_no: u32,
    probe: Option<Probe>,
    probe_tick_pending: bool,
    /// Members queued for an extra probe, outside the regular order.
    extra_probes: VecDeque<String>,
    neighbours: RingNeighbours,
    relays: BTreeMap<u32, RelayedPing>,
    /// The latest probe round that was acknowledged only through a relay, as (sequence number,
    /// target name, address). Kept because a TCP ack may still arrive.
    relay_only_ack: Option<(u32, String, SocketAddr)>,
    /// Address conflicts being examined, by node name.
    address_conflicts: BTreeMap<String, AddressConflict>,

    membership_queue: TransmitQueue<String>,
    user_queue: TransmitQueue<UserBroadcastKey>,
    user_unnamed: u64,
    /// Encoded broadcasts to send before the next gossip round, membership messages first.
    eager: VecDeque<ImmediateBroadcast>,
    /// Number of urgent broadcasts at the front of `eager`.
    eager_urgent: usize,
    eager_bytes_spent: usize,
    /// The datagram under construction; empty between calls.
    packet: PacketBuilder,

    /// Factor by which the push/pull interval was scaled for the cluster's size when the next state
    /// exchange was scheduled.
    push_pull_scale: u32,
    /// Name of the member that this node last chose for a state exchange. `member_at` checks this
    /// member first, to avoid scanning the table.
    push_pull_partner: Option<String>,
    rejoin: RejoinState,
    identity: identity::ClusterIdentityState,
    udp_paths: udp::BlockedUdpPathTracker,
    conflict_checks: ConflictTracker,
    lazy_push: LazyPushState,

    transmits: VecDeque<Transmit>,
    requests: VecDeque<StreamRequest>,
    events: VecDeque<Event>,
    counters: Counters,
}

impl Node {
    /// Starts a cluster of one. `config.port()` must be the port that the caller has bound.
    ///
    /// # Errors
    /// A setting is out of range.
    pub fn new(mut config: Config, now: Instant) -> Result<Self, ConfigError> {
        config.validate()?;
        let packet_budget = config.udp_buffer_size - config.envelope().packet_overhead_bytes();
        // Otherwise a key would stay in memory here after its removal from the driver's keyring.
        config.keyring = None;
        let mut rng = Pcg64Mcg::seed_from_u64(config.seed);
        let mut node = Self {
            filter: Arc::new(config.cluster_name_filter()),
            packet_budget,
            timers: Timers::default(),
            addr_changed_at: now,
            clock: now,
            gossip_phase: now,
            table: MemberTable::default(),
            rate_limits: BTreeMap::new(),
            members_version: 0,
            digest: digest::CachedMemberTableDigest::default(),
            incarnation: 0,
            leaving: false,
            is_detached: false,
            awareness: LocalHealth::new(config.awareness_max_multiplier),
            lag: Lag::default(),
            gossip_delay: Duration::ZERO,
            // Start at a random sequence number, so that an attacker who cannot see the pings has
            // trouble forging acks.
            seq_no: rng.next_u32(),
            probe: None,
            probe_tick_pending: false,
            extra_probes: VecDeque::new(),
            neighbours: RingNeighbours::default(),
            relays: BTreeMap::new(),
            relay_only_ack: None,
            address_conflicts: BTreeMap::new(),
            membership_queue: TransmitQueue::new(),
            user_queue: TransmitQueue::new(),
            user_unnamed: 0,
            eager: VecDeque::new(),
            eager_urgent: 0,
            eager_bytes_spent: 0,
            packet: PacketBuilder::new(),
            push_pull_scale: 1,
            push_pull_partner: None,
            rejoin: RejoinState::default(),
            identity: identity::ClusterIdentityState::default(),
            udp_paths: udp::BlockedUdpPathTracker::default(),
            conflict_checks: ConflictTracker::default(),
            lazy_push: LazyPushState::default(),
            transmits: VecDeque::new(),
            requests: VecDeque::new(),
            events: VecDeque::new(),
            counters: Counters::default(),
            rng,
            config,
        };
        node.insert_local_node(now);
        node.init_cluster_identity(now);
        let outsiders = std::mem::take(&mut node.config.outsiders);
        node.mark_foreign_addresses(now, outsiders);
        node.arm_periodic_timers(now);
        Ok(node)
    }

    /// Advances the node's clock. Call this before methods that take no `now` argument.
    pub fn advance_clock(&mut self, now: Instant) {
        self.clock = self.clock.max(now);
    }

    /// Processes a datagram. Returns the errors of unreadable parts for the caller to count and
    /// log; all other parts have been processed.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Vec<WireError> {
        self.advance_clock(now);
        if self.is_detached {
            return Vec::new();
        }
        self.udp_paths.record_datagram_received(from);
        let filter = self.filter.clone();
        let mut requests = 0;
        let is_outsider = self.is_other_cluster_address(now, from);
        read_packet(datagram, &filter, |message| {
            let is_request = matches!(message, Message::Ping(_) | Message::IndirectPing(_));
            if is_request || is_outsider {
                requests += 1;
                if requests > REQUESTS_PER_DATAGRAM_MAX {
                    self.counters.requests_over_limit += 1;
                    return;
                }
            }
            if is_outsider {
                self.reject_foreign_node(from, &message);
            } else {
                self.handle_message(now, from, message);
            }
        })
    }

    /// Fires due timers. The caller must first deliver every datagram and stream message that it
    /// has already received, because after a stall these may include refutations.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.advance_clock(now);
        if let Some(due) = self.timers.next_deadline_except(&Timer::Gossip) {
            let late = now.saturating_duration_since(due);
            self.lag.record_timer_delay(late);
            if late > self.config.probe_interval.max(Duration::from_secs(1)) {
                self.recover_from_stall(now, late);
            }
        }
        while let Some((timer, due)) = self.timers.pop_due(now) {
            self.handle_timer(now, timer, due);
        }
    }

    /// Leaves the cluster: peers see the departure at once instead of suspecting this node. It
    /// cannot be undone. Keep driving the node until [`Node::is_leave_message_pending`] is false or
    /// a timeout of the caller expires.
    pub fn leave(&mut self, now: Instant) {
        self.advance_clock(now);
        if self.leaving {
            return;
        }
        self.leaving = true;
        let leave_message = FailureReport::leave(&self.config.name, self.incarnation);
        let encoded = self.encode_for_own_cluster(&Message::Dead(leave_message.clone()));
        self.handle_dead(now, leave_message, FailureReportSource::Local);
        for target in self.sample_live_members(LEAVE_RECIPIENTS_MAX) {
            self.send_datagram(target.to, std::slice::from_ref(&encoded), target.crc);
        }
    }

    /// Whether the leave message still has to be sent to a live member.
    pub fn is_leave_message_pending(&self) -> bool {
        self.leaving
            && !self.is_detached
            && self.membership_queue.contains(&self.config.name)
            && self.table.iter().any(MemberEntry::is_live)
    }

    /// Returns the next datagram to send. Poll until `None` after every input. Pass inputs that
    /// arrive together before polling, so that their broadcasts share datagrams.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        if self.transmits.is_empty() && !self.is_detached {
            self.flush_immediate_queue();
        }
        self.transmits.pop_front()
    }

    /// Returns the next request that needs a connection.
    pub fn poll_stream_request(&mut self) -> Option<StreamRequest> {
        self.requests.pop_front()
    }

    /// Returns the next notification for the application.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Time of the next call to [`Node::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next_deadline()
    }

    /// Settings of this node.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// All alive and suspect members, the local node included, ordered by name.
    pub fn members(&self) -> Vec<Member> {
        let live = self.table.iter().filter(|entry| entry.is_live());
        let mut members: Vec<Member> = live.map(MemberEntry::to_member).collect();
        members.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        members
    }

    /// Time by which the next gossip round is postponed, because members lack CPU time.
    pub fn gossip_round_delay(&self) -> Duration {
        self.gossip_delay
    }

    /// Counter that increases whenever [`Node::members`] may have changed.
    pub fn members_version(&self) -> u64 {
        self.members_version
    }

    /// State of a node in the local table. Dead nodes are included until they are reaped.
    pub fn member(&self, name: &str) -> Option<Member> {
        self.table.find(name).map(MemberEntry::to_member)
    }

    /// The live node at an address.
    pub fn member_at(&self, addr: SocketAddr) -> Option<Member> {
        let partner = self.push_pull_partner.as_deref();
        let partner = partner.and_then(|name| self.table.find(name));
        partner
            .into_iter()
            .chain(self.table.iter())
            .find(|entry| entry.is_live() && entry.addr() == addr)
            .map(MemberEntry::to_member)
    }

    /// Returns the live node at an address, or else a dead or left node that had it.
    pub fn live_or_former_member_at(&self, addr: SocketAddr) -> Option<Member> {
        self.member_at(addr).or_else(|| {
            let mut entries = self.table.iter();
            let at = entries.find(|entry| entry.addr() == addr);
            at.map(MemberEntry::to_member)
        })
    }

    /// Event counters since the start.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Local health score: 0 is healthy.
    pub fn health_score(&self) -> u32 {
        self.awareness.score()
    }

    /// Number of alive, suspect and dead messages still to be transmitted.
    pub fn membership_queue_len(&self) -> usize {
        self.membership_queue.len()
    }

    /// Number of user broadcasts still to be transmitted.
    pub fn user_queue_len(&self) -> usize {
        self.user_queue.len()
    }

    /// Arms each timer at a random phase, so that members started together do not act in step.
    fn arm_periodic_timers(&mut self, now: Instant) {
        if !self.config.probe_interval.is_zero() {
            let phase = self.random_duration_below(self.config.probe_interval);
            self.timers.arm(Timer::ProbeTick, now + phase);
            if self.config.watch_neighbour {
                let phase = self.random_duration_below(self.config.probe_interval);
                self.timers.arm(Timer::NeighbourProbe, now + phase);
            }
        }
        if self.gossip_enabled() {
            self.gossip_phase = now + self.random_duration_below(self.config.gossip_interval);
            // This node's own alive message is already queued.
            self.timers.arm(Timer::Gossip, self.gossip_phase);
        }
        if !self.config.push_pull_interval.is_zero() {
            let phase = self.random_duration_below(self.config.push_pull_interval);
            let first = now + phase + self.scaled_push_pull_interval();
            self.timers.arm(Timer::PushPull, first);
        }
        self.push_pull_scale = interval_factor(self.table.len());
        self.arm_rejoin_timer(now);
    }

    fn random_duration_below(&mut self, interval: Duration) -> Duration {
        interval.mul_f64(self.rng.random::<f64>())
    }

    fn handle_message(&mut self, now: Instant, from: SocketAddr, message: MessageRef<'_>) {
        if self.is_redundant_message(&message) {
            self.count_as_transmit(&message);
            return;
        }
        match message {
            Message::Ping(ping) => self.handle_ping(now, from, &ping),
            Message::IndirectPing(request) => self.handle_indirect_ping(now, from, &request),
            Message::Ack(ack) => self.handle_ack(now, from, &ack),
            Message::Nack(nack) => self.handle_nack(nack),
            Message::Suspect(suspect) => {
                self.handle_suspect(now, suspect.into_owned(), FailureReportSource::Peer);
            }
            Message::Alive(alive) => self.handle_alive(now, alive.into_owned()),
            Message::Dead(dead) => self.verify_or_apply_dead(now, dead.into_owned()),
            Message::User(content) => self.deliver_user_message(now, from, content),
        }
    }

    fn handle_timer(&mut self, now: Instant, timer: Timer, due: Instant) {
        match timer {
            Timer::PingRetry => self.retry_ping(now),
            Timer::ProbeTimeout => self.start_indirect_probe(now),
            Timer::ProbeDeadline => self.handle_probe_deadline(now),
            Timer::ProbeTick => {
                self.rearm(now, due, Timer::ProbeTick, self.config.probe_interval);
                self.start_regular_probe(now);
                self.lag.start_probe_interval();
                if self.config.watch_neighbour {
                    self.send_heartbeat();
                }
            }
            Timer::NeighbourProbe => {
                self.rearm(now, due, Timer::NeighbourProbe, self.config.probe_interval);
                self.probe_neighbour(now);
            }
            Timer::RelayNack(seq_no) => self.send_relay_nack(seq_no),
            Timer::RelayExpiry(seq_no) => {
                self.relays.remove(&seq_no);
            }
            Timer::Suspicion(name) => self.handle_suspicion_timeout(now, &name),
            Timer::Reminder(name) => self.remind_suspect(now, name),
            Timer::Gossip => {
                self.gossip_phase = due;
                if self.run_gossip_round(now) {
                    // Re-arm even if the queues are now empty, because the next round must still
                    // reset the per-interval byte budgets.
                    self.arm_gossip_timer();
                }
            }
            Timer::AddressConflict(name) => self.probe_disputed_addrs(now, &name),
            Timer::ConflictChecks => self.apply_unrefuted_reports(now),
            Timer::RetryRequests => self.retry_iwants(now),
            Timer::PushPull => {
                self.push_pull_scale = interval_factor(self.table.len());
                self.rearm(now, due, Timer::PushPull, self.scaled_push_pull_interval());
                self.run_periodic_exchange(now);
            }
            Timer::Exchange(name) => self.push_pull_tcp_only(now, &name),
            Timer::Rejoin => self.retry_lost_and_seeds(now),
            Timer::CreateClusterId => self.try_create_cluster_id(now),
            Timer::ClusterChoice => self.move_to_cluster_of_seeds(now),
            Timer::JoinSeeds => self.join_missing_seeds(),
        }
    }

    /// Re-arms a periodic timer. The timer keeps its phase, but skips ticks missed during a stall.
    fn rearm(&mut self, now: Instant, due: Instant, timer: Timer, interval: Duration) {
        let next = due + interval;
        let next = if next <= now { now + interval } else { next };
        self.timers.arm(timer, next);
    }

    fn gossip_enabled(&self) -> bool {
        !self.config.gossip_interval.is_zero() && self.config.gossip_nodes > 0 && !self.is_detached
    }

    fn has_queued_broadcasts(&self) -> bool {
        self.membership_queue.len() + self.user_queue.len() > 0
    }

    /// Arms the gossip timer, unless it is running, so that a newly queued broadcast is sent with
    /// the next tick. The timer stops while the queue is empty or no peer can receive gossip, and
    /// resumes on its original schedule.
    fn ensure_gossip_timer(&mut self) {
        if self.gossip_enabled() && !self.timers.is_armed(&Timer::Gossip) {
            self.arm_gossip_timer();
        }
    }

    fn arm_gossip_timer(&mut self) {
        let interval = self.config.gossip_interval;
        let passed = self.clock.saturating_duration_since(self.gossip_phase);
        let into_interval = passed.as_nanos() % interval.as_nanos().max(1);
        let whole = passed.saturating_sub(Duration::from_nanos(into_interval as u64));
        // Members that lag get fewer and fuller datagrams.
        self.gossip_delay = self.lag.current();
        let next = self.gossip_phase + whole + interval + self.gossip_delay;
        self.timers.arm(Timer::Gossip, next);
    }

    /// Recovers after the process was stopped or starved of CPU. Responses may still be unread, so
    /// the running probe is abandoned, and suspicion timeouts are extended by the lost time, up to
    /// a limit.
    fn recover_from_stall(&mut self, now: Instant, late: Duration) {
        self.counters.late_wakeups += 1;
        if self.probe.is_some() {
            self.abandon_probe();
        }
        self.awareness.adjust_score(1);
        let grace = late.min(STALL_EXTENSION_MAX);
        for entry in self.table.iter_mut() {
            if let Some(suspicion) = &mut entry.suspicion {
                let overdue = now.saturating_duration_since(suspicion.deadline());
                suspicion.postpone(overdue + grace);
                let deadline = suspicion.deadline();
                let timer = Timer::Suspicion(entry.name.clone());
                self.timers.arm(timer, deadline);
            }
        }
    }
}

/// Key of an application broadcast in the transmit queue. A named broadcast replaces a queued one
/// with the same name; an unnamed one gets a unique number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum UserBroadcastKey {
    Named(String),
    Unnamed(u64),
}
