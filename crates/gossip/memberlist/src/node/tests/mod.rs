//! Protocol rules, tested on a single node by its inputs and outputs.

mod conflicts;
mod contradictions;
mod datagrams;
mod detaching;
mod forgery;
mod go_safety;
mod gossiping;
mod lazy;
mod limits;
mod ordering;
mod probing;
mod rejoining;
mod silence;
mod syncing;
mod transitions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::timers::Timer;
use super::{BroadcastPriority, Config, Event, Node, StreamRequest, TcpPingOutcome, Transmit};
use crate::wire::{decode_packet, message::*, testing::*};

/// Receivers and messages of datagrams.
type Sent = Vec<(SocketAddr, Vec<Message>)>;

/// A node called `us` at 10.0.0.1, and the current time.
struct TestNode {
    node: Node,
    now: Instant,
}

impl TestNode {
    fn with(change: impl FnOnce(&mut Config)) -> Self {
        let mut config = Config::lan("us", numbered_node_address(1).ip());
        change(&mut config);
        let now = Instant::now();
        let mut node = Node::new(config, now).expect("valid settings");
        while node.poll_event().is_some() {}
        Self { node, now }
    }

    /// A node without periodic activity and eager datagrams.
    fn quiet() -> Self {
        Self::only(|_| {})
    }

    /// A node with only the activities that `enable` turns on.
    fn only(enable: impl FnOnce(&mut Config)) -> Self {
        Self::with(|config| {
            config.gossip_interval = Duration::ZERO;
            config.probe_interval = Duration::ZERO;
            config.push_pull_interval = Duration::ZERO;
            config.rejoin_interval = Duration::ZERO;
            config.eager_bytes_per_interval = 0;
            enable(config);
        })
    }

    /// A node that gossips at the default pace, with `count` members including itself. Their
    /// announcements have been sent.
    fn gossiping(count: u8, change: impl FnOnce(&mut Config)) -> Self {
        let mut bench = Self::only(|config| {
            config.gossip_interval = MS * 200;
            config.eager_bytes_per_interval = 64 * 1024;
            change(config);
        });
        bench.fill(count);
        bench.sent_within(SECOND * 5);
        bench
    }

    /// Passes a message to the node as a datagram from 10.0.0.99.
    fn receive(&mut self, message: &Message) {
        self.receive_from(
            numbered_node_address(99),
            &encode_for_default_cluster(message),
        );
    }

    fn receive_from(&mut self, sender: SocketAddr, datagram: &[u8]) {
        assert_eq!(self.node.handle_datagram(self.now, sender, datagram), []);
    }

    fn announce(&mut self, alive: Alive) {
        self.receive(&Message::Alive(alive));
    }

    /// Announces members `n2`, `n3`, … until the table has `count` entries, `us` included, and
    /// discards the resulting datagrams.
    fn fill(&mut self, count: u8) {
        for id in 2..=count {
            self.announce(alive_for_numbered_node(id, 1));
        }
        self.transmits();
    }

    /// Merges the table of a peer.
    fn merge(&mut self, nodes: Vec<PushPullEntry>) {
        let merged =
            self.node
                .merge_push_pull(self.now, push_pull_message(false, nodes, ""), false);
        merged.expect("compatible versions");
    }

    fn broadcast(&mut self, content: impl Into<Bytes>) {
        self.node.broadcast(None, content.into());
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.node.poll_event()).collect()
    }

    fn requests(&mut self) -> Vec<StreamRequest> {
        std::iter::from_fn(|| self.node.poll_stream_request()).collect()
    }

    fn datagrams(&mut self) -> Vec<Transmit> {
        std::iter::from_fn(|| self.node.poll_transmit()).collect()
    }

    fn decode(&self, transmit: &Transmit) -> Vec<Message> {
        let packet = decode_packet(&transmit.bytes, &self.node.filter);
        assert_eq!(packet.errors, []);
        packet.messages
    }

    /// Sent datagrams, decoded.
    fn transmits(&mut self) -> Sent {
        let datagrams = self.datagrams().into_iter();
        datagrams
            .map(|sent| (sent.to, self.decode(&sent)))
            .collect()
    }

    /// Receivers of the sent pings, and the pings.
    fn pings(&mut self) -> Vec<(SocketAddr, Ping)> {
        let ping = |(to, mut parts): (_, Vec<_>)| match parts.remove(0) {
            Message::Ping(ping) => Some((to, ping)),
            _ => None,
        };
        self.transmits().into_iter().filter_map(ping).collect()
    }

    /// Advances to the next deadline.
    fn step(&mut self) {
        let next = self.node.poll_timeout().expect("a deadline");
        self.now = self.now.max(next);
        self.node.handle_timeout(self.now);
    }

    /// Lets `time` pass, deadline by deadline.
    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while self.node.poll_timeout().is_some_and(|next| next <= end) {
            self.step();
        }
        self.now = end;
        self.node.advance_clock(end);
    }

    /// Lets `time` pass. Returns the datagrams that were waiting or are sent meanwhile.
    fn sent_within(&mut self, time: Duration) -> Sent {
        self.advance(time);
        self.transmits()
    }

    /// Lets `time` pass while the pings to addresses that are `live` are answered.
    fn advance_with_acks(&mut self, time: Duration, live: impl Fn(SocketAddr) -> bool) {
        let end = self.now + time;
        while self.now < end {
            for (_, ping) in self.pings().iter().filter(|(to, _)| live(*to)) {
                self.receive(&ack(ping.seq_no));
            }
            self.advance(MS * 50);
        }
    }

    /// Advances to the next ping. Returns its receiver, its sequence number and its datagram.
    fn next_ping(&mut self) -> (SocketAddr, u32, Vec<Message>) {
        loop {
            self.step();
            for (to, parts) in self.transmits() {
                if let Message::Ping(ping) = &parts[0] {
                    return (to, ping.seq_no, parts);
                }
            }
        }
    }

    fn state(&self, name: &str) -> Option<(NodeState, u32)> {
        let member = self.node.member(name)?;
        Some((member.state, member.incarnation))
    }

    /// Whether a message about the node is queued for gossip.
    fn queued(&self, name: &str) -> bool {
        self.node.membership_queue.contains(&name.to_owned())
    }
}

/// Announcement of `us` at 10.0.0.`last`.
fn us_at(last: u8, incarnation: u32) -> Alive {
    alive_at("us", numbered_node_address(last), incarnation)
}

fn push_node(id: u8, incarnation: u32, state: NodeState) -> PushPullEntry {
    table_entry(alive_for_numbered_node(id, incarnation), state)
}

/// Request for a state exchange with `n{id}`.
fn exchange(id: u8, join: bool, full: bool) -> StreamRequest {
    let to = numbered_node_address(id);
    StreamRequest::PushPull { to, join, full }
}

/// Returns the receivers of `message`, once for each copy.
fn receivers(sent: &Sent, message: &Message) -> Vec<SocketAddr> {
    let carrying = sent.iter().filter(|(_, parts)| parts.contains(message));
    carrying.map(|(to, _)| *to).collect()
}

/// Returns the number of datagrams, and asserts that each consists of `message` alone.
#[track_caller]
fn count_bare(sent: &Sent, message: &Message) -> usize {
    for (_, parts) in sent {
        assert_eq!(parts, std::slice::from_ref(message));
    }
    sent.len()
}
