//! Operations on a member. Values are drawn from small ranges, so that names, clocks and addresses
//! coincide: twelve names, a clock relative to the node's, few addresses.

use std::net::SocketAddr;

use arbitrary::Arbitrary;
use bytes::Bytes;
use memberlist::node::Node;
use memberlist::wire::{
    Ack, IndirectPing, Message, Nack, NodeState, PacketBuilder, Ping, ProtocolVersions, PushPull,
    PushPullEntry, RawIp, ReplyAddress, encode_message,
};

use super::{super::CLUSTER, US};

/// Maximum number of messages per datagram and of entries per table; the rest is cut off.
const PARTS_MAX: usize = 64;

#[derive(Debug, Arbitrary)]
pub(super) enum Operation {
    /// Arbitrary bytes.
    Datagram {
        from: u8,
        bytes: Vec<u8>,
    },
    /// Messages in one datagram.
    Send {
        from: u8,
        messages: Vec<MessageTemplate>,
        wrap: Wrap,
    },
    /// A peer's side of a state exchange.
    Merge {
        join: bool,
        entries: Vec<EntryTemplate>,
        state: bool,
    },
    /// Time passes, deadline by deadline: up to half a minute.
    Pass {
        time: u8,
    },
    /// Time passes up to the next deadline.
    Step,
    /// The process is suspended.
    Pause {
        seconds: u8,
    },
    /// An answer to the last ping.
    Answer(Answer),
    /// A member of an earlier run is to be contacted, or its failure is too long ago for that.
    Lost {
        old: bool,
    },
    Broadcast {
        key: Option<u8>,
        length: u16,
    },
    Seed {
        at: u8,
    },
    Leave,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Arbitrary)]
pub(super) enum Answer {
    Ack,
    Nack,
    Stream,
    Unsent,
}

#[derive(Debug, Clone, Copy, Arbitrary)]
pub(super) struct Wrap {
    compress: bool,
    crc: bool,
}

#[derive(Debug, Arbitrary)]
pub(super) enum MessageTemplate {
    Ping {
        node: u8,
        seq_no: u8,
        source: Option<u8>,
    },
    IndirectPing {
        node: u8,
        at: u8,
        seq_no: u8,
        nack: bool,
    },
    Ack {
        seq_no: u32,
    },
    Nack {
        seq_no: u32,
    },
    Suspect {
        node: u8,
        clock: Clock,
        from: u8,
    },
    Dead {
        node: u8,
        clock: Clock,
        from: u8,
    },
    Alive {
        node: u8,
        clock: Clock,
        at: u8,
        meta: u8,
        versions: u8,
    },
    User {
        length: u8,
    },
}

#[derive(Debug, Arbitrary)]
pub(super) struct EntryTemplate {
    node: u8,
    clock: Clock,
    state: u8,
    at: u8,
    meta: u8,
    versions: u8,
}

/// An incarnation.
#[derive(Debug, Clone, Copy, Arbitrary)]
pub(super) enum Clock {
    /// The incarnation known to the node.
    Current,
    Next,
    Previous,
    Last,
    NextToLast,
    Any(u32),
}

impl Clock {
    fn read(self, name: &str, node: &Node) -> u32 {
        let current = node.member(name).map_or(1, |member| member.incarnation);
        match self {
            Self::Current => current,
            Self::Next => current.saturating_add(1),
            Self::Previous => current.saturating_sub(1),
            Self::Last => u32::MAX,
            Self::NextToLast => u32::MAX - 1,
            Self::Any(incarnation) => incarnation,
        }
    }
}

/// Returns one of twelve names: the node's own, the empty one, the longest possible one, and some
/// others.
fn name(id: u8) -> String {
    match id % 12 {
        0 => US.to_owned(),
        10 => String::new(),
        11 => "x".repeat(255),
        other => format!("n{other}"),
    }
}

/// Returns the most likely address of the node with this number.
pub(super) fn address(id: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, id % 16 + 1], 7946))
}

/// Returns the address of a node: mostly its own, sometimes that of another node, in either form.
fn raw_address(id: u8, at: u8) -> RawIp {
    let ip = address(if at < 200 { id % 12 } else { at }).ip();
    match (ip, id % 2) {
        (std::net::IpAddr::V4(v4), 1) => RawIp::V16(v4.to_ipv6_mapped().octets()),
        (ip, _) => RawIp::from(ip),
    }
}

fn versions(choice: u8) -> ProtocolVersions {
    match choice {
        250.. => ProtocolVersions([3, 5, 4, 0, 0, 0]),
        240.. => ProtocolVersions([1, 5, 2, 2, 5, 5]),
        220.. => ProtocolVersions([1, 2, 2, 0, 0, 0]),
        _ => ProtocolVersions::SUPPORTED,
    }
}

fn meta(choice: u8) -> Bytes {
    match choice {
        250.. => Bytes::from(vec![choice; 512]),
        other => Bytes::from(vec![other % 4; usize::from(other % 3)]),
    }
}

/// Encodes a datagram of messages, including those that the crate's own encoder refuses to write.
pub(super) fn datagram(messages: &[MessageTemplate], wrap: Wrap, node: &Node) -> Vec<u8> {
    let mut builder = PacketBuilder::new();
    for template in messages.iter().take(PARTS_MAX) {
        builder.push(&message(template, node));
    }
    builder.build_datagram(wrap.compress, wrap.crc)
}

fn message(template: &MessageTemplate, receiver: &Node) -> Vec<u8> {
    let message = match *template {
        MessageTemplate::Ping {
            node,
            seq_no,
            source,
        } => Message::Ping(Ping {
            seq_no: seq_no.into(),
            node: name(node),
            source: source.map(|at| ReplyAddress {
                addr: raw_address(at, at),
                port: 7946,
                node: name(at),
            }),
        }),
        MessageTemplate::IndirectPing {
            node,
            at,
            seq_no,
            nack,
        } => Message::IndirectPing(IndirectPing {
            seq_no: seq_no.into(),
            target: raw_address(node, at),
            port: if at % 4 == 0 { 0 } else { 7946 },
            node: name(node),
            nack,
            source: None,
        }),
        MessageTemplate::Ack { seq_no } => return reply(true, seq_no),
        MessageTemplate::Nack { seq_no } => return reply(false, seq_no),
        MessageTemplate::Suspect { node, clock, from } => {
            return accusation(3, node, clock, from, receiver);
        }
        MessageTemplate::Dead { node, clock, from } => {
            return accusation(5, node, clock, from, receiver);
        }
        MessageTemplate::Alive {
            node,
            clock,
            at,
            meta: choice,
            versions: spoken,
        } => {
            let (addr, name) = (raw_address(node, at), name(node));
            let mut out = vec![4, 0x87];
            raw(
                &mut out,
                &[b"Addr", addr.as_bytes(), b"ClusterName", CLUSTER.as_bytes()],
            );
            raw(&mut out, &[b"Incarnation"]);
            number(&mut out, clock.read(&name, receiver));
            raw(
                &mut out,
                &[b"Meta", &meta(choice), b"Node", name.as_bytes(), b"Port"],
            );
            number(&mut out, if at == 255 { 0 } else { 7946 });
            raw(&mut out, &[b"Vsn", &versions(spoken).0]);
            return out;
        }
        MessageTemplate::User { length } => Message::User(Bytes::from(vec![b'u'; length.into()])),
    };
    encode_message(&message, CLUSTER)
}

pub(super) fn reply(ack: bool, seq_no: u32) -> Vec<u8> {
    let message = if ack {
        Message::Ack(Ack {
            seq_no,
            payload: Bytes::new(),
        })
    } else {
        Message::Nack(Nack { seq_no })
    };
    encode_message(&message, CLUSTER)
}

fn accusation(type_id: u8, node: u8, clock: Clock, from: u8, receiver: &Node) -> Vec<u8> {
    let node = name(node);
    let mut out = vec![type_id, 0x84];
    raw(
        &mut out,
        &[
            b"ClusterName",
            CLUSTER.as_bytes(),
            b"From",
            name(from).as_bytes(),
        ],
    );
    raw(&mut out, &[b"Incarnation"]);
    number(&mut out, clock.read(&node, receiver));
    raw(&mut out, &[b"Node", node.as_bytes()]);
    out
}

fn raw(out: &mut Vec<u8>, values: &[&[u8]]) {
    for value in values {
        // Nothing here is longer than 512 bytes.
        let [high, low] = (value.len() as u16).to_be_bytes();
        out.extend_from_slice(&[0xda, high, low]);
        out.extend_from_slice(value);
    }
}

fn number(out: &mut Vec<u8>, value: u32) {
    out.push(0xce);
    out.extend_from_slice(&value.to_be_bytes());
}

/// Returns the table of another member as decoded: no live entry has incarnation 0.
pub(super) fn table(join: bool, entries: &[EntryTemplate], state: bool, node: &Node) -> PushPull {
    let entry = |template: &EntryTemplate| PushPullEntry {
        name: name(template.node),
        addr: raw_address(template.node, template.at),
        port: 7946,
        meta: meta(template.meta),
        incarnation: template.clock.read(&name(template.node), node),
        state: match template.state % 4 {
            0 => NodeState::Alive,
            1 => NodeState::Suspect,
            2 => NodeState::Dead,
            _ => NodeState::Left,
        },
        versions: versions(template.versions),
    };
    let readable = |node: &PushPullEntry| {
        !node.name.is_empty() && (node.incarnation > 0 || node.state != NodeState::Alive)
    };
    let nodes = entries.iter().take(PARTS_MAX).map(entry).filter(readable);
    PushPull {
        join,
        nodes: nodes.collect(),
        user_state: if state {
            Bytes::from_static(b"state")
        } else {
            Bytes::new()
        },
    }
}
