//! Messages and bytes for tests. The integration tests include this file, too.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use memberlist::wire::{ClusterNameFilter, encode_message, message::*};

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Returns the bytes called `name` in `tests/vectors/constructed.txt`.
pub(crate) fn golden_bytes(name: &str) -> Vec<u8> {
    let mut lines = include_str!("../../tests/vectors/constructed.txt").lines();
    let hex = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    unhex(hex.unwrap_or_else(|| panic!("no golden bytes called {name}")))
}

pub(crate) fn unhex(hex: &str) -> Vec<u8> {
    let byte = |index| u8::from_str_radix(&hex[index..index + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

pub(crate) fn cluster_name_filter(name: &str) -> ClusterNameFilter {
    ClusterNameFilter {
        name: name.to_owned(),
        accept_missing: false,
    }
}

/// A filter that also accepts messages without a cluster name.
pub(crate) fn lenient_cluster_name_filter(name: &str) -> ClusterNameFilter {
    ClusterNameFilter {
        name: name.to_owned(),
        accept_missing: true,
    }
}

pub(crate) fn numbered_node_address(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 7946))
}

/// The address 10.0.0.`last` in sixteen bytes.
pub(crate) fn ipv4_mapped_address(last: u8) -> RawIp {
    RawIp::V16([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 0, 0, last])
}

/// Returns an alive message for `n{id}` at 10.0.0.`id`.
pub(crate) fn alive_for_numbered_node(id: u8, incarnation: u32) -> Alive {
    alive_at(&format!("n{id}"), numbered_node_address(id), incarnation)
}

pub(crate) fn alive_at(name: &str, addr: SocketAddr, incarnation: u32) -> Alive {
    Alive {
        incarnation,
        node: name.to_owned(),
        addr: addr.ip().into(),
        port: addr.port(),
        meta: Bytes::new(),
        versions: ProtocolVersions::SUPPORTED,
    }
}

pub(crate) fn ping_body(seq_no: u32, node: &str) -> Ping {
    Ping {
        seq_no,
        node: node.to_owned(),
        source: None,
    }
}

pub(crate) fn ping(seq_no: u32, node: &str) -> Message {
    Message::Ping(ping_body(seq_no, node))
}

/// Request to probe `n{id}`.
pub(crate) fn indirect_ping_body(seq_no: u32, id: u8, nack: bool) -> IndirectPing {
    IndirectPing {
        seq_no,
        target: numbered_node_address(id).ip().into(),
        port: 7946,
        node: format!("n{id}"),
        nack,
        source: None,
    }
}

pub(crate) fn indirect_ping(seq_no: u32, id: u8, nack: bool) -> Message {
    Message::IndirectPing(indirect_ping_body(seq_no, id, nack))
}

pub(crate) fn reply_address(addr: SocketAddr, node: &str) -> Option<ReplyAddress> {
    let (addr, port, node) = (addr.ip().into(), addr.port(), node.to_owned());
    Some(ReplyAddress { addr, port, node })
}

pub(crate) fn ack(seq_no: u32) -> Message {
    let payload = Bytes::new();
    Message::Ack(Ack { seq_no, payload })
}

pub(crate) fn stream_ack(seq_no: u32) -> StreamMessage {
    let payload = Bytes::new();
    StreamMessage::Ack(Ack { seq_no, payload })
}

pub(crate) fn nack(seq_no: u32) -> Message {
    Message::Nack(Nack { seq_no })
}

pub(crate) fn suspect_message(node: &str, incarnation: u32, from: &str) -> Message {
    Message::Suspect(failure_report(node, incarnation, from))
}

pub(crate) fn dead_message(node: &str, incarnation: u32, from: &str) -> Message {
    Message::Dead(failure_report(node, incarnation, from))
}

fn failure_report(node: &str, incarnation: u32, from: &str) -> FailureReport {
    FailureReport {
        incarnation,
        node: node.to_owned(),
        from: from.to_owned(),
    }
}

pub(crate) fn user_message(content: &[u8]) -> Message {
    Message::User(Bytes::copy_from_slice(content))
}

/// Table entry with the fields of an announcement.
pub(crate) fn table_entry(alive: Alive, state: NodeState) -> PushPullEntry {
    PushPullEntry {
        name: alive.node,
        addr: alive.addr,
        port: alive.port,
        meta: alive.meta,
        incarnation: alive.incarnation,
        state,
        versions: alive.versions,
    }
}

pub(crate) fn push_pull_message(
    join: bool,
    nodes: Vec<PushPullEntry>,
    state: impl Into<Bytes>,
) -> PushPull {
    PushPull {
        join,
        nodes,
        user_state: state.into(),
    }
}

/// Encodes a message for the cluster "default". Unlike the real encoder, also writes suspect and
/// dead messages at the maximum incarnation.
pub(crate) fn encode_for_default_cluster(message: &Message) -> Vec<u8> {
    let mut message = message.clone();
    if let Message::Suspect(accusation) | Message::Dead(accusation) = &mut message
        && accusation.incarnation == u32::MAX
    {
        accusation.incarnation -= 1;
        let mut bytes = encode_message(&message, "default");
        let last = bytes.iter().position(|byte| *byte == 0xfe).unwrap();
        bytes[last] = 0xff;
        return bytes;
    }
    encode_message(&message, "default")
}

/// Encodes any compound, including those that the builder never writes.
pub(crate) fn compound(parts: &[&[u8]]) -> Vec<u8> {
    let mut out = vec![7, u8::try_from(parts.len()).unwrap()];
    for part in parts {
        out.extend(u16::try_from(part.len()).unwrap().to_be_bytes());
    }
    [out, parts.concat()].concat()
}

/// Encodes a string in msgpack.
pub(crate) fn msgpack_string(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).unwrap().to_be_bytes();
    [&[0xda][..], &length, bytes].concat()
}

/// Encodes a msgpack map with these fields. Each value must already be encoded as msgpack. Fields
/// with an empty value are left out.
pub(crate) fn msgpack_map(fields: &[(&str, &[u8])]) -> Vec<u8> {
    let mut out = vec![0x80];
    for (key, value) in fields.iter().filter(|(_, value)| !value.is_empty()) {
        out[0] += 1;
        out.extend([&[0xa0 | key.len() as u8], key.as_bytes(), value].concat());
    }
    out
}

/// Encodes a message that is a [`msgpack_map`].
pub(crate) fn message_with_fields(type_id: u8, fields: &[(&str, &[u8])]) -> Vec<u8> {
    [vec![type_id], msgpack_map(fields)].concat()
}

/// Encodes a [`msgpack_map`] that is valid as an announcement and as a table entry, except that
/// `key` has `value`. It has no cluster name.
pub(crate) fn node_map_overriding_field(key: &str, value: &[u8]) -> Vec<u8> {
    let mut fields: Vec<(&str, &[u8])> = vec![
        ("Addr", b"\xa4\x7f\x00\x00\x01"),
        ("Incarnation", b"\x01"),
        ("Meta", b"\xc0"),
        ("Name", b"\xa1n"),
        ("Node", b"\xa1n"),
        ("Port", b"\x07"),
        ("State", b"\x00"),
        ("Vsn", b"\xa6\x01\x05\x02\x00\x00\x00"),
    ];
    fields.retain(|field| field.0 != key);
    fields.push((key, value));
    msgpack_map(&fields)
}

/// Encodes the header of a state exchange, without a cluster name. Both arguments must already be
/// encoded as msgpack.
pub(crate) fn push_pull_header(nodes: &[u8], state_bytes: &[u8]) -> Vec<u8> {
    message_with_fields(6, &[("Nodes", nodes), ("UserStateLen", state_bytes)])
}
