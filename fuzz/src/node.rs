//! Fuzz target for the state machine of one member. The input selects a sequence of operations:
//! datagrams of members and strangers, state exchanges, time, pauses, answers to its probes,
//! requests of the application.
//!
//! After each operation all output is taken and checked, and the invariants of a member must hold.
//! The operations are in `operation`.

mod operation;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use arbitrary::Unstructured;
use bytes::Bytes;
use memberlist::node::{
    Config, Event, LostMember, Member, MemberlistVariant, Node, STREAM_USER_MESSAGE_BYTES_MAX,
    StreamRequest, TcpPingOutcome, Transmit,
};
use memberlist::sim::go_sidecar::validate_and_unwrap;
use memberlist::wire::{Message, NodeState, StreamDecoder, StreamMessage, decode_packet};

use self::operation::{Answer, Operation};
use super::{CLUSTER, fork};

/// Name of the node under test.
const US: &str = "us";
/// Maximum number of operations drawn from one input.
const OPERATIONS_MAX: usize = 100;
/// Bytes by which a datagram may exceed the packing budget: a part's length and a checksum.
const BUDGET_EXCESS: usize = 7;
/// Maximum number of deadlines within the longest time step; more indicate an endless loop.
const DEADLINES_MAX: usize = 20_000;

/// Draws operations from `input` and carries them out.
pub fn run(input: &[u8]) {
    let mut source = Unstructured::new(input);
    let (Ok(switches), Ok(seed)) = (source.arbitrary(), source.arbitrary::<u8>()) else {
        return;
    };
    let mut bench = Bench::new(switches, seed.into());
    for _ in 0..OPERATIONS_MAX {
        if source.is_empty() {
            return;
        }
        let Ok(operation) = source.arbitrary() else {
            return;
        };
        bench.carry_out(operation);
    }
}

/// Derives settings from a byte: small limits are reached sooner, and every profile is covered.
fn config(switches: u8, seed: u64) -> Config {
    let on = |bit: u8| switches & (1 << bit) != 0;
    let mut config = Config::lan(US, operation::address(1).ip());
    config.cluster_name = CLUSTER.to_owned();
    // Gossip rounds take most of the run time.
    config.gossip_interval = Duration::from_millis(700);
    config.gossip_messages = 3;
    config.seed = seed;
    config.accept_missing_cluster_name = on(0);
    config.compression = on(1);
    if on(2) {
        config.members_max = 4;
    }
    if on(3) {
        config.variant = MemberlistVariant::HashiCorp;
    }
    if on(4) {
        config.udp_buffer_size = 9000;
    }
    if on(5) {
        config.broadcasts_max = 3;
    }
    if on(6) {
        config.dead_node_reclaim = Duration::ZERO;
    }
    if on(7) {
        config.meta = Bytes::from(vec![b'm'; 512]);
    }
    config
}

/// A node, its current time, and the expected state derived from its output.
struct Bench {
    node: Node,
    now: Instant,
    leaving: bool,
    /// Members according to the events so far.
    live: BTreeSet<String>,
    /// Last result of [`Node::members`], and its version.
    members: Vec<Member>,
    members_version: u64,
    incarnation: u32,
    pauses: u64,
    /// The last ping that was sent.
    pinged: Option<(SocketAddr, u32)>,
}

impl Bench {
    fn new(switches: u8, seed: u64) -> Self {
        let now = Instant::now();
        let node = Node::new(config(switches, seed), now).expect("the settings are valid");
        let mut bench = Self {
            members_version: node.members_version(),
            members: node.members(),
            node,
            now,
            leaving: false,
            live: BTreeSet::new(),
            incarnation: 1,
            pauses: 0,
            pinged: None,
        };
        bench.settle();
        bench
    }

    fn carry_out(&mut self, operation: Operation) {
        match operation {
            Operation::Datagram { from, bytes } => self.receive(from, &bytes),
            Operation::Send {
                from,
                messages,
                wrap,
            } => {
                let datagram = operation::datagram(&messages, wrap, &self.node);
                self.receive(from, &datagram);
            }
            Operation::Merge {
                join,
                entries,
                state,
            } => {
                let table = operation::table(join, &entries, state, &self.node);
                self.check_our_side(join);
                // The versions in the input may be incompatible.
                let _ = self.node.merge_push_pull(self.now, table, join);
            }
            Operation::Pass { time } => {
                self.pass(Duration::from_millis(u64::from(time).pow(2) / 2));
            }
            Operation::Step => {
                self.now = self.node.poll_timeout().expect("timers are armed");
                self.node.handle_timeout(self.now);
            }
            Operation::Pause { seconds } => self.pause(Duration::from_secs(seconds.into())),
            Operation::Answer(answer) => self.answer(answer),
            Operation::Lost { old } => {
                let hours = if old { 100 } else { 1 };
                let lost = LostMember {
                    name: "lost".to_owned(),
                    addr: operation::address(u8::from(old)),
                    failed: Some(Duration::from_secs(3600 * hours)),
                    has_left: false,
                };
                self.node.add_lost_members(self.now, vec![lost]);
            }
            Operation::Broadcast { key, length } => {
                let payload = Bytes::from(vec![b'b'; length.into()]);
                self.node.advance_clock(self.now);
                self.node.broadcast(key.map(|key| key.to_string()), payload);
            }
            Operation::Seed { at } => {
                self.node.add_seeds(self.now, &[operation::address(at)]);
            }
            Operation::Leave => {
                self.leaving = true;
                self.node.leave(self.now);
            }
        }
        self.settle();
    }

    /// Passes a datagram to the node. The size of the resulting output is limited.
    fn receive(&mut self, from: u8, datagram: &[u8]) {
        let from = operation::address(from);
        let _ = self.node.handle_datagram(self.now, from, datagram);
        let config = self.node.config();
        let datagrams_max = 4 + self.members.len() + config.gossip_nodes;
        let bytes_max = datagrams_max * (config.udp_buffer_size + BUDGET_EXCESS)
            + config.eager_bytes_per_interval;
        assert!(self.settle() <= bytes_max);
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        for _ in 0..DEADLINES_MAX {
            let next = self.node.poll_timeout().expect("timers are armed");
            if next > end {
                self.now = end;
                return;
            }
            self.now = self.now.max(next);
            self.node.handle_timeout(self.now);
            self.settle();
        }
        panic!("deadlines without end");
    }

    fn pause(&mut self, time: Duration) {
        let late = self.node.counters().late_wakeups;
        self.now += time;
        self.node.handle_timeout(self.now);
        self.pauses += self.node.counters().late_wakeups - late;
    }

    fn answer(&mut self, answer: Answer) {
        let Some((from, seq_no)) = self.pinged else {
            return;
        };
        match answer {
            Answer::Unsent => self.node.handle_send_error(self.now, from),
            Answer::Stream => self.node.handle_tcp_ping(seq_no, TcpPingOutcome::Answered),
            Answer::Ack | Answer::Nack => {
                let datagram = operation::reply(answer == Answer::Ack, seq_no);
                let _ = self.node.handle_datagram(self.now, from, &datagram);
            }
        }
    }

    /// Takes and checks all output. Returns the bytes of the datagrams sent.
    fn settle(&mut self) -> usize {
        let mut bytes = 0;
        while let Some(transmit) = self.node.poll_transmit() {
            bytes += transmit.bytes.len();
            self.check_transmit(&transmit);
        }
        let mut requests = 0;
        while let Some(request) = self.node.poll_stream_request() {
            requests += 1;
            match request {
                StreamRequest::PushPull { .. } => {}
                // The target may also be another address that announces the node's own name.
                StreamRequest::Ping { deadline, .. } => assert!(deadline > self.now),
                StreamRequest::User { payload, .. } | StreamRequest::Fetch { payload, .. } => {
                    assert!(payload.len() <= STREAM_USER_MESSAGE_BYTES_MAX);
                }
            }
        }
        // Both addresses of 16 conflicts may be pinged at once.
        assert!(requests <= 48, "{requests} requests at once");
        while let Some(event) = self.node.poll_event() {
            self.follow(event);
        }
        self.check_members();
        self.check_ourselves();
        self.check_bounds();
        bytes
    }

    /// Checks the order of events: a member joins, changes and leaves.
    fn follow(&mut self, event: Event) {
        match event {
            Event::Joined(member) => assert!(self.live.insert(member.name), "joined twice"),
            Event::Updated(member) => assert!(self.live.contains(&member.name)),
            Event::Left(member) => {
                assert!(matches!(member.state, NodeState::Dead | NodeState::Left));
                assert!(self.live.remove(&member.name), "left twice");
            }
            Event::Conflict {
                existing, claimed, ..
            } => assert_ne!(existing, claimed),
            Event::Contested | Event::Message(_) | Event::RemoteState { .. } => {}
        }
    }

    fn check_transmit(&mut self, transmit: &Transmit) {
        let config = self.node.config();
        assert!(transmit.bytes.len() <= config.udp_buffer_size + BUDGET_EXCESS);
        assert_ne!(transmit.to.port(), 0);
        if let Err(problem) = validate_and_unwrap(&transmit.bytes, CLUSTER) {
            panic!("the fork would reject {:?}: {problem}", transmit.bytes);
        }
        let decoded = decode_packet(&transmit.bytes, &config.cluster_name_filter());
        assert_eq!(decoded.errors, []);
        for message in &decoded.messages {
            match message {
                Message::Ping(ping) => self.pinged = Some((transmit.to, ping.seq_no)),
                Message::Suspect(suspect) => {
                    assert_ne!(suspect.node, US);
                    assert_ne!(suspect.incarnation, 0);
                }
                Message::Dead(dead) => {
                    // If the node is not leaving, this is a change of address, and the new address
                    // follows.
                    let is_ours = |message: &Message| matches!(message, Message::Alive(alive) if alive.node == US);
                    let moves = decoded.messages.iter().any(is_ours);
                    assert!(dead.node != US || dead.from == US && (self.leaving || moves));
                    assert_ne!(dead.incarnation, 0);
                }
                Message::Alive(alive) if alive.node == US => {
                    assert_eq!(alive.addr.ip(), config.advertise);
                }
                _ => {}
            }
        }
    }

    fn check_members(&mut self) {
        let members = self.node.members();
        assert!(members.is_sorted_by(|a, b| a.name < b.name));
        assert!(members.len() <= self.node.config().members_max);
        assert!(members.iter().map(|member| &member.name).eq(&self.live));
        let version = self.node.members_version();
        assert!(version >= self.members_version);
        if members != self.members {
            assert!(version > self.members_version, "changed without a sign");
        }
        (self.members, self.members_version) = (members, version);
    }

    /// The node is alive until it leaves, and its incarnation never decreases.
    fn check_ourselves(&mut self) {
        let Some(ourselves) = self.node.member(US) else {
            assert!(self.leaving);
            return;
        };
        let expected = if self.leaving {
            NodeState::Left
        } else {
            NodeState::Alive
        };
        assert_eq!(ourselves.state, expected);
        assert!(ourselves.incarnation >= self.incarnation);
        assert_eq!(ourselves.addr.ip(), self.node.config().advertise);
        self.incarnation = ourselves.incarnation;
    }

    fn check_bounds(&self) {
        let (node, config) = (&self.node, self.node.config());
        assert!(node.membership_queue_len() <= config.members_max);
        assert!(node.user_queue_len() <= config.broadcasts_max);
        assert!(node.health_score() < config.awareness_max_multiplier);
        let late = node.counters().late_wakeups;
        assert_eq!(late, self.pauses, "there was no pause");
        let next = node.poll_timeout().expect("timers are armed");
        let queued = node.membership_queue_len() + node.user_queue_len() > 0;
        let is_alone = node.members().iter().all(|member| member.name == US);
        let longest = if queued && !is_alone {
            config.gossip_interval + node.gossip_round_delay()
        } else {
            config.probe_interval
        };
        assert!(next <= self.now + longest);
    }

    /// Checks that every peer can read the node's side of a state exchange.
    fn check_our_side(&self, join: bool) {
        let mut ours = self.node.local_push_pull_state(join);
        assert!(ours.nodes.iter().all(|node| node.incarnation > 0));
        let filter = self.node.config().cluster_name_filter();
        for node in &mut ours.nodes {
            if node.state == NodeState::Left {
                // The fork has no such state; only peers of the other generation receive it.
                assert_eq!(self.node.config().variant, MemberlistVariant::HashiCorp);
                node.state = NodeState::Dead;
            }
        }
        let message = StreamMessage::PushPull(ours);
        let stream = memberlist::wire::encode_stream(&message, CLUSTER, false);
        if let Err(problem) = fork::check_stream(&stream, CLUSTER) {
            panic!("the fork would reject {message:?}: {problem}");
        }
        let mut decoder = StreamDecoder::new(filter);
        assert!(decoder.feed(&stream).is_ok());
        assert_eq!(decoder.skipped_entry_count(), 0);
    }
}
