//! Virtual network: hosts, links and clock in a single-threaded scheduler. Time jumps to the next
//! event, and all randomness is drawn from one seed.

#[cfg(feature = "sim-checker")]
mod for_tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64Mcg;

#[cfg(feature = "sim-checker")]
use super::checker::InvariantChecker;
use super::{
    HostId,
    application::Application,
    clock::Clock,
    compression::CompressionEstimate,
    faults::{FaultTable, NetworkFaults},
    host::{DATAGRAMS_BEFORE_TIMERS_MAX, Host, InFlightMessage, SentTraffic},
    record_app::VersionedRecordApp,
    stats::SimEventCounts,
};
use crate::node::{Config, ConfigError, Event, Node, SharedMemberTable, StreamRequest};

/// The kind of input that triggers a step. In one step, a simulated node handles one input and
/// sends what results from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeStepInput {
    Datagram { from: SocketAddr },
    Exchange,
    Timeout,
    Api,
}

/// Interval of virtual time at which a run checks its condition.
const CONDITION_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Number of datagrams that fit the socket buffer of an ordinary host.
const INBOX_DATAGRAMS_MAX: usize = 4096;

/// Virtual network of hosts. `A` is the application on the hosts.
#[derive(derive_more::Debug)]
#[debug("Network({} hosts at {now:?})", hosts.len())]
pub struct Network<A = VersionedRecordApp> {
    pub(super) now: Duration,
    start: Instant,
    pub(super) rng: Pcg64Mcg,
    pub(super) faults: NetworkFaults,
    pub(super) links: FaultTable,
    pub(super) hosts: Vec<Host<A>>,
    by_addr: BTreeMap<SocketAddr, HostId>,
    /// Datagrams received at addresses without a host, if a test captures them.
    pub(super) taps: BTreeMap<SocketAddr, Vec<(Duration, Bytes)>>,
    /// Messages in transit with their receivers, by arrival time and then by send order.
    in_flight: BTreeMap<(Duration, u64), (HostId, InFlightMessage)>,
    wakeups: BTreeSet<(Duration, HostId)>,
    sent: u64,
    pub(super) counts: SimEventCounts,
    pub(super) record_events: bool,
    pub(super) skips_table_encoding: bool,
    pub(super) compression: CompressionEstimate,
    /// Whether two hosts omit their member tables from a state exchange as long as the tables'
    /// digests match.
    pub(super) omits_tables: bool,
    trace: u64,
    #[cfg(feature = "sim-checker")]
    pub(super) checker: Option<Box<InvariantChecker>>,
}

impl Network {
    /// Creates an empty network. `start` is only an origin: virtual time is independent of the real
    /// clock.
    pub fn new(seed: u64, start: Instant) -> Self {
        Self::with_applications(seed, start)
    }

    /// Returns the settings of a new host: the LAN profile with an address of its own.
    pub fn default_host_config(name: impl Into<String>, id: HostId) -> Config {
        let [_, _, high, low] = (id as u32 + 1).to_be_bytes();
        Config::lan(name, IpAddr::V4(Ipv4Addr::new(10, 0, high, low)))
    }
}

impl<A: Application> Network<A> {
    /// Creates an empty network for hosts with applications of one kind.
    pub fn with_applications(seed: u64, start: Instant) -> Self {
        Self {
            now: Duration::ZERO,
            start,
            rng: Pcg64Mcg::seed_from_u64(seed),
            faults: NetworkFaults::default(),
            links: FaultTable::default(),
            hosts: Vec::new(),
            by_addr: BTreeMap::new(),
            taps: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            wakeups: BTreeSet::new(),
            sent: 0,
            counts: SimEventCounts::default(),
            record_events: true,
            skips_table_encoding: false,
            compression: CompressionEstimate::default(),
            omits_tables: false,
            trace: 0xcbf2_9ce4_8422_2325,
            #[cfg(feature = "sim-checker")]
            checker: None,
        }
    }

    /// Starts a host.
    ///
    /// # Errors
    /// A setting out of range.
    pub fn add_host(&mut self, config: Config) -> Result<HostId, ConfigError> {
        let id = self.hosts.len();
        let addr = SocketAddr::new(config.advertise, config.advertised_port());
        self.by_addr.insert(addr, id);
        self.hosts.push(Host {
            config,
            addr,
            node: None,
            powered_off: false,
            generation: 0,
            clock: Clock::new(self.start, Duration::ZERO, 0),
            wakeup: None,
            busy_until: Duration::ZERO,
            frozen_until: Duration::ZERO,
            reads_paused_until: Duration::ZERO,
            handling: Duration::ZERO,
            inbox: VecDeque::new(),
            inbox_max: INBOX_DATAGRAMS_MAX,
            handled_since_timers: 0,
            state: Bytes::new(),
            application: None,
            traffic: SentTraffic::default(),
            events: Vec::new(),
        });
        self.restart(id)?;
        Ok(id)
    }

    /// Starts a host again with a fresh node, crashing it first if it is running.
    ///
    /// # Errors
    /// A setting out of range.
    pub fn restart(&mut self, id: HostId) -> Result<(), ConfigError> {
        self.crash(id);
        let host = &mut self.hosts[id];
        let mut config = host.config.clone();
        host.generation += 1;
        host.powered_off = false;
        config.seed = (id as u64) << 32 | host.generation ^ self.rng.random::<u64>();
        let now = host.clock.local_time_at(self.now);
        let node = Node::new(config, now)?;
        #[cfg(feature = "sim-checker")]
        if let Some(checker) = &mut self.checker {
            checker.record_host_start(id, &host.config);
        }
        host.node = Some(node);
        let former = host.application.as_ref();
        host.application = former.map(|former| former.new_after_restart(now));
        self.counts.restarts += u64::from(host.generation > 1);
        self.run_checked_node_step(id, NodeStepInput::Api, |_, _| ());
        Ok(())
    }

    /// Returns a host's settings for modification. Changes take effect at its next start.
    pub fn config_mut(&mut self, id: HostId) -> &mut Config {
        &mut self.hosts[id].config
    }

    /// Stops the agent of a host without a leave message.
    pub fn crash(&mut self, id: HostId) {
        let host = &mut self.hosts[id];
        if let Some(node) = host.node.take() {
            self.counts.crashes += 1;
            self.counts.absorb(&SimEventCounts::from(node.counters()));
            #[cfg(feature = "sim-checker")]
            if let Some(checker) = &mut self.checker {
                checker.record_host_stop(id);
            }
        }
        host.inbox.clear();
        (host.busy_until, host.frozen_until) = (Duration::ZERO, Duration::ZERO);
        host.reads_paused_until = Duration::ZERO;
        self.set_wakeup(id, None);
    }

    /// Sets how long a host takes to process each datagram, and how many datagrams its inbox holds.
    pub fn set_processing_limits(
        &mut self,
        id: HostId,
        time_per_datagram: Duration,
        inbox_max: usize,
    ) {
        let host = &mut self.hosts[id];
        (host.handling, host.inbox_max) =
            (time_per_datagram, inbox_max.clamp(1, INBOX_DATAGRAMS_MAX));
        self.counts.slowdowns += u64::from(!time_per_datagram.is_zero());
    }

    /// Starts a partition: only hosts of the same group reach each other. Hosts in none of the
    /// groups form another group.
    pub fn partition(&mut self, groups: &[&[HostId]]) {
        let mut sides = vec![0; self.hosts.len()];
        for (side, group) in (1..).zip(groups) {
            for &id in *group {
                sides[id] = side;
            }
        }
        self.partition_by_sides(sides, Vec::new());
    }

    /// Like [`Network::partition`], but `sides` gives each host's group number. Traffic still
    /// passes between the `(from, to)` pairs of groups in `open`.
    pub fn partition_by_sides(&mut self, sides: Vec<u32>, open: Vec<(u32, u32)>) {
        self.counts.partitions += 1;
        self.links.partition(sides, open);
    }

    /// Ends the partition.
    pub fn heal_partition(&mut self) {
        self.links.heal_partition();
    }

    /// Whether one host can connect to the running agent of the other.
    pub fn can_connect(&self, from: HostId, to: HostId) -> bool {
        self.hosts[to].node.is_some() && self.links.can_connect(from, to, self.now)
    }

    /// Sets the faults of the whole network.
    pub fn set_faults(&mut self, faults: NetworkFaults) {
        self.faults = faults;
    }

    /// Sets whether the nodes' events are recorded for [`Network::events`]. Default yes. Turn it
    /// off for large clusters, which produce millions of events.
    pub fn set_event_recording(&mut self, record: bool) {
        self.record_events = record;
    }

    /// Sets whether state exchanges pass table rows directly instead of encoding and decoding them.
    /// Default no. Tables whose digests match are then omitted too.
    /// Intended for large clusters of one version and one cluster name, if the exchange itself is
    /// not measured.
    pub fn set_skip_table_encoding(&mut self, skip: bool) {
        self.skips_table_encoding = skip;
        self.omits_tables = skip;
    }

    /// Counts the traffic of hosts that do not compress it as if they did. Compression does not
    /// affect which messages arrive, and would take most of the time in a large cluster.
    pub fn estimate_compression(&mut self) {
        self.compression.enable();
    }

    /// Makes host `id` add `seed` to its seeds and join it.
    pub fn join(&mut self, id: HostId, seed: HostId) {
        let to = self.hosts[seed].addr;
        let joined = self.run_checked_node_step(id, NodeStepInput::Api, |node, now| {
            node.add_seeds(now, &[to]);
        });
        if joined.is_some() {
            self.start_state_exchange(id, to, true, true);
        }
    }

    /// Fills the member tables of the hosts in `part`, as if those had long been members, and all
    /// others dead for an hour. Applications are not notified, and no invariant is checked.
    pub fn prefill_member_tables_of(&mut self, part: &[HostId]) {
        let mut inside = vec![false; self.hosts.len()];
        for &id in part {
            inside[id] = true;
        }
        let rows = self.running_nodes().filter_map(|(id, node)| {
            let row = node.own_row()?;
            Some(if inside[id] { row } else { row.into_dead() })
        });
        let rows = SharedMemberTable::new(rows.collect());
        for &id in part {
            let host = &mut self.hosts[id];
            if let Some(node) = &mut host.node {
                node.prefill_table(host.clock.local_time_at(self.now), &rows);
            }
        }
    }

    /// Installs the application of a host and schedules its timers. It stays installed when the
    /// host restarts.
    pub fn set_application(&mut self, id: HostId, application: A) {
        self.hosts[id].application = Some(application);
        self.schedule_next_wakeup(id);
    }

    /// Returns the application of a host.
    pub fn application(&self, id: HostId) -> Option<&A> {
        self.hosts[id].application.as_ref()
    }

    /// Calls `act` with a running application and its node, and opens the connections that it
    /// requests.
    pub fn with_application(
        &mut self,
        id: HostId,
        act: impl FnOnce(&mut A, Instant, &mut Node) -> Vec<StreamRequest>,
    ) {
        let host = &mut self.hosts[id];
        let local = host.clock.local_time_at(self.now);
        let (Some(application), Some(node)) = (&mut host.application, &mut host.node) else {
            return;
        };
        node.advance_clock(local);
        for request in act(application, local, node) {
            self.open_stream(id, request);
        }
        self.run_checked_node_step(id, NodeStepInput::Api, |_, _| ());
    }

    /// Returns the traffic sent by a host so far.
    pub fn sent_traffic(&self, id: HostId) -> SentTraffic {
        self.hosts[id].traffic
    }

    /// Calls `act` with a host's node and its local time, then processes the node's outputs.
    /// Returns `None` if the host is down.
    pub fn with_node<T>(
        &mut self,
        id: HostId,
        act: impl FnOnce(&mut Node, Instant) -> T,
    ) -> Option<T> {
        self.run_checked_node_step(id, NodeStepInput::Api, act)
    }

    /// Returns the node of a host that is up.
    pub fn node(&self, id: HostId) -> Option<&Node> {
        self.hosts[id].node.as_ref()
    }

    /// Number of hosts, up or down.
    pub fn host_count(&self) -> usize {
        self.hosts.len()
    }

    /// Returns the address of a host.
    pub fn host_addr(&self, id: HostId) -> SocketAddr {
        self.hosts[id].addr
    }

    /// Returns all events of a host's application, with the time since the start.
    pub fn events(&self, id: HostId) -> impl Iterator<Item = (Duration, &Event)> {
        let events = self.hosts[id].events.iter();
        events.map(|(at, event)| (*at, event))
    }

    /// Returns the event counters of the run so far.
    pub fn event_counts(&self) -> SimEventCounts {
        let mut counts = self.counts;
        for (_, node) in self.running_nodes() {
            counts.absorb(&SimEventCounts::from(node.counters()));
        }
        counts
    }

    /// Virtual time since the start.
    pub fn elapsed(&self) -> Duration {
        self.now
    }

    /// Returns the nodes of the hosts that are up.
    pub fn running_nodes(&self) -> impl Iterator<Item = (HostId, &Node)> {
        let hosts = self.hosts.iter().enumerate();
        hosts.filter_map(|(id, host)| Some((id, host.node.as_ref()?)))
    }

    /// Runs the simulation for `time` of virtual time.
    pub fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        self.run_until(until, CONDITION_CHECK_INTERVAL, |_| false);
    }

    /// Runs the simulation until `done`, which is checked once per `period`, or until the virtual
    /// time `until`. Returns whether `done` became true.
    pub fn run_until(
        &mut self,
        until: Duration,
        period: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> bool {
        let mut looked = None;
        loop {
            let arrival = self.in_flight.first_key_value().map(|((at, _), _)| *at);
            let wakeup = self.wakeups.first().map(|(at, _)| *at);
            // Read arrived messages before firing timers, as the real driver does.
            let (next, arrives) = match (arrival, wakeup) {
                (Some(arrival), Some(wakeup)) => (arrival.min(wakeup), arrival <= wakeup),
                (Some(arrival), None) => (arrival, true),
                (None, Some(wakeup)) => (wakeup, false),
                (None, None) => (until, false),
            };
            if looked.is_none_or(|at| next >= at + period) || next >= until {
                if done(self) {
                    return true;
                }
                looked = Some(self.now.max(next));
            }
            let failed = cfg_select! {
            feature = "sim-checker" => self.checker().is_some_and(InvariantChecker::has_violation),
            _ => false,
            };
            if next >= until || failed {
                self.now = until;
                return false;
            }
            self.now = self.now.max(next);
            if arrives {
                if let Some((_, (to, delivery))) = self.in_flight.pop_first() {
                    self.receive_into_inbox(to, delivery);
                }
            } else if let Some((_, id)) = self.wakeups.pop_first() {
                self.hosts[id].wakeup = None;
                self.process_inbox_and_timers(id);
            }
        }
    }

    /// Handles a message that arrives at a host's socket.
    fn receive_into_inbox(&mut self, id: HostId, delivery: InFlightMessage) {
        let host = &mut self.hosts[id];
        if host.node.is_none() {
            self.counts.blocked += 1;
        } else if host.inbox.len() >= host.inbox_max
            && matches!(delivery, InFlightMessage::Datagram { .. })
        {
            self.counts.lost_to_inbox += 1;
        } else {
            host.inbox.push_back(delivery);
            self.process_inbox_and_timers(id);
        }
    }

    /// Lets a host handle the messages in its inbox and then its due timers, until it is idle or
    /// its simulated processor is busy.
    fn process_inbox_and_timers(&mut self, id: HostId) {
        loop {
            let now = self.now;
            let host = &mut self.hosts[id];
            if host.busy_until > now || host.node.is_none() {
                break;
            }
            let local = host.clock.local_time_at(now);
            let due = host
                .earliest_deadline()
                .is_some_and(|deadline| deadline <= local);
            let timers_first = due && host.handled_since_timers >= DATAGRAMS_BEFORE_TIMERS_MAX;
            let reads = !timers_first && host.reads_paused_until <= now;
            if reads && let Some(delivery) = host.inbox.pop_front() {
                host.busy_until = now + host.handling;
                host.handled_since_timers += usize::from(!host.handling.is_zero());
                self.handle_inbox_message(id, delivery);
            } else if due {
                host.handled_since_timers = 0;
                self.mix_into_trace_hash(&[3, id as u64]);
                self.run_checked_node_step(id, NodeStepInput::Timeout, Node::handle_timeout);
                self.fire_application_timers(id);
            } else {
                break;
            }
        }
        self.schedule_next_wakeup(id);
    }

    /// Fires the timers of a host's application.
    fn fire_application_timers(&mut self, id: HostId) {
        let host = &mut self.hosts[id];
        let local = host.clock.local_time_at(self.now);
        let deadline = host.application.as_ref().and_then(A::poll_timeout);
        if deadline.is_some_and(|deadline| deadline <= local) {
            self.with_application(id, |application, now, node| {
                application.handle_timeout(now, node)
            });
        }
    }

    fn handle_inbox_message(&mut self, id: HostId, delivery: InFlightMessage) {
        match delivery {
            InFlightMessage::Datagram { from, bytes } => {
                self.counts.delivered += 1;
                self.mix_into_trace_hash(&[1, id as u64, u64::from(crc32fast::hash(&bytes))]);
                let step = NodeStepInput::Datagram { from };
                let errors = self.run_checked_node_step(id, step, |node, now| {
                    node.handle_datagram(now, from, &bytes)
                });
                self.counts.unreadable += u64::from(errors.is_some_and(|list| !list.is_empty()));
            }
            stream => {
                self.mix_into_trace_hash(&[2, id as u64]);
                self.handle_stream_message(id, stream);
            }
        }
    }

    /// Calls `act` with a host's node and processes the node's outputs. The invariant checker
    /// treats all of this as one step, and checks the node afterwards. Returns `None` if the host
    /// is down.
    pub(super) fn run_checked_node_step<T>(
        &mut self,
        id: HostId,
        step: NodeStepInput,
        act: impl FnOnce(&mut Node, Instant) -> T,
    ) -> Option<T> {
        let host = &mut self.hosts[id];
        let local = host.clock.local_time_at(self.now);
        let node = host.node.as_mut()?;
        #[cfg(feature = "sim-checker")]
        if let Some(checker) = &mut self.checker {
            checker.begin_step(id, node);
        }
        node.advance_clock(local);
        let result = act(node, local);
        self.dispatch_node_output(id, step);
        #[cfg(feature = "sim-checker")]
        if let Some(checker) = &mut self.checker
            && let Some(node) = &self.hosts[id].node
        {
            checker.end_step(id, node, local, self.now, step, &mut self.counts);
        }
        self.schedule_next_wakeup(id);
        Some(result)
    }

    /// Sends the datagrams, opens the connections and delivers the events that a host's node has
    /// queued.
    #[cfg_attr(not(feature = "sim-checker"), expect(unused_variables))]
    fn dispatch_node_output(&mut self, id: HostId, step: NodeStepInput) {
        loop {
            let Some(node) = &mut self.hosts[id].node else {
                return;
            };
            if let Some(transmit) = node.poll_transmit() {
                #[cfg(feature = "sim-checker")]
                if let Some(checker) = &mut self.checker {
                    checker.check_outgoing_datagram(
                        id,
                        node,
                        &transmit,
                        self.now,
                        step,
                        &mut self.counts,
                    );
                }
                self.send_datagram(id, transmit);
            } else if let Some(request) = node.poll_stream_request() {
                self.open_stream(id, request);
            } else if let Some(event) = node.poll_event() {
                #[cfg(feature = "sim-checker")]
                if let Some(checker) = &mut self.checker {
                    let false_death = checker.check_event(id, &event, self.now);
                    self.counts.false_deaths += u64::from(false_death);
                }
                let wanted = self.hosts[id].deliver_event(self.now, event, self.record_events);
                for request in wanted {
                    self.open_stream(id, request);
                }
            } else {
                return;
            }
        }
    }

    /// Schedules the next wake-up of a host: when its processor is free, or at its next deadline.
    fn schedule_next_wakeup(&mut self, id: HostId) {
        let host = &self.hosts[id];
        let at = host.node.as_ref().and_then(|_| {
            let deadline = host
                .earliest_deadline()
                .map(|local| host.clock.virtual_time_of(local));
            let timers = deadline.map(|at| at.max(host.busy_until));
            let reading = host.busy_until.max(host.reads_paused_until);
            if host.inbox.is_empty() || timers.is_some_and(|at| at <= reading) {
                timers
            } else {
                Some(reading)
            }
        });
        self.set_wakeup(id, at.map(|at| at.max(self.now)));
    }

    fn set_wakeup(&mut self, id: HostId, at: Option<Duration>) {
        if self.hosts[id].wakeup == at {
            return;
        }
        if let Some(old) = self.hosts[id].wakeup.take() {
            self.wakeups.remove(&(old, id));
        }
        if let Some(at) = at {
            self.wakeups.insert((at, id));
            self.hosts[id].wakeup = Some(at);
        }
    }

    pub(super) fn schedule_delivery(
        &mut self,
        delay: Duration,
        to: HostId,
        delivery: InFlightMessage,
    ) {
        self.sent += 1;
        let order = (self.now + delay, self.sent);
        self.in_flight.insert(order, (to, delivery));
    }

    /// Returns the host at an address.
    pub fn host_at(&self, addr: SocketAddr) -> Option<HostId> {
        self.by_addr.get(&addr).copied()
    }

    /// Mixes `words` and the current time into the hash of the run.
    pub(super) fn mix_into_trace_hash(&mut self, words: &[u64]) {
        let now = self.now.as_nanos() as u64;
        for word in words.iter().chain([&now]) {
            self.trace = (self.trace ^ word)
                .wrapping_mul(0x0100_0000_01b3)
                .rotate_left(23);
        }
    }
}
