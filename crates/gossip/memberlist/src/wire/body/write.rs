//! Encoders of the structures, as the fork writes them: fields ascending by name, with the
//! cluster's name wherever the fork has that field.

use super::{
    super::{
        message::{
            Ack, Alive, FailureReport, IndirectPing, Nack, NodeState, Ping, PushNode, Source,
        },
        msgpack::Writer,
    },
    PushPullHeader,
};

pub(in crate::wire) fn encode_ping<Name: AsRef<str>>(out: &mut Vec<u8>, ping: &Ping<Name>) {
    let mut writer = Writer(out);
    writer.map(2 + source_fields(ping.source.as_ref()));
    writer
        .text("Node", ping.node.as_ref())
        .unsigned("SeqNo", ping.seq_no.into());
    encode_source(&mut writer, ping.source.as_ref());
}

pub(in crate::wire) fn encode_indirect_ping<Name: AsRef<str>>(
    out: &mut Vec<u8>,
    ping: &IndirectPing<Name>,
) {
    let mut writer = Writer(out);
    writer.map(5 + source_fields(ping.source.as_ref()));
    writer
        .bool("Nack", ping.nack)
        .text("Node", ping.node.as_ref());
    writer
        .unsigned("Port", ping.port.into())
        .unsigned("SeqNo", ping.seq_no.into());
    encode_source(&mut writer, ping.source.as_ref());
    writer.bytes("Target", ping.target.as_bytes());
}

/// Returns the number of source fields to write. These are the only fields that Go omits when
/// empty.
fn source_fields<Name: AsRef<str>>(source: Option<&Source<Name>>) -> u8 {
    source.map_or(0, |source| {
        1 + u8::from(!source.node.as_ref().is_empty()) + u8::from(source.port != 0)
    })
}

fn encode_source<Name: AsRef<str>>(writer: &mut Writer<'_>, source: Option<&Source<Name>>) {
    let Some(source) = source else { return };
    writer.bytes("SourceAddr", source.addr.as_bytes());
    if !source.node.as_ref().is_empty() {
        writer.text("SourceNode", source.node.as_ref());
    }
    if source.port != 0 {
        writer.unsigned("SourcePort", source.port.into());
    }
}

pub(in crate::wire) fn encode_ack<Octets: AsRef<[u8]>>(out: &mut Vec<u8>, ack: &Ack<Octets>) {
    Writer(out)
        .map(2)
        .bytes("Payload", ack.payload.as_ref())
        .unsigned("SeqNo", ack.seq_no.into());
}

pub(in crate::wire) fn encode_nack(out: &mut Vec<u8>, nack: &Nack) {
    Writer(out).map(1).unsigned("SeqNo", nack.seq_no.into());
}

pub(in crate::wire) fn encode_failure_report<Name: AsRef<str>>(
    out: &mut Vec<u8>,
    cluster_name: &str,
    accusation: &FailureReport<Name>,
) {
    let incarnation = accusation.incarnation;
    let (node, from) = (accusation.node.as_ref(), accusation.from.as_ref());
    // A node cannot refute a message at the maximum incarnation, so only its own leave may use it.
    debug_assert!(
        incarnation != u32::MAX || from == node,
        "{node} accused at {incarnation}"
    );
    let mut writer = Writer(out);
    writer
        .map(4)
        .text("ClusterName", cluster_name)
        .text("From", from);
    writer
        .unsigned("Incarnation", incarnation.into())
        .text("Node", node);
}

pub(in crate::wire) fn encode_alive<Name: AsRef<str>, Octets: AsRef<[u8]>>(
    out: &mut Vec<u8>,
    cluster_name: &str,
    alive: &Alive<Name, Octets>,
) {
    let node = alive.node.as_ref();
    debug_assert!(alive.incarnation > 0, "{node} alive at incarnation 0");
    let mut writer = Writer(out);
    writer
        .map(7)
        .bytes("Addr", alive.addr.as_bytes())
        .text("ClusterName", cluster_name);
    writer
        .unsigned("Incarnation", alive.incarnation.into())
        .bytes("Meta", alive.meta.as_ref());
    writer
        .text("Node", node)
        .unsigned("Port", alive.port.into());
    writer.bytes("Vsn", &alive.versions.0);
}

pub(in crate::wire) fn encode_push_pull_header(
    out: &mut Vec<u8>,
    cluster_name: &str,
    header: &PushPullHeader,
) {
    let mut writer = Writer(out);
    writer
        .map(4)
        .text("ClusterName", cluster_name)
        .bool("Join", header.join);
    writer.unsigned("Nodes", header.nodes as u64);
    writer.unsigned("UserStateLen", header.user_state_bytes as u64);
}

pub(in crate::wire) fn encode_push_node(out: &mut Vec<u8>, node: &PushNode) {
    debug_assert!(
        node.incarnation > 0 || node.state != NodeState::Alive,
        "{} alive at incarnation 0",
        node.name
    );
    let state = match node.state {
        NodeState::Alive => 0,
        NodeState::Suspect => 1,
        NodeState::Dead => 2,
        NodeState::Left => 3,
    };
    let mut writer = Writer(out);
    writer.map(7).bytes("Addr", node.addr.as_bytes());
    writer
        .unsigned("Incarnation", node.incarnation.into())
        .bytes("Meta", &node.meta);
    writer
        .text("Name", &node.name)
        .unsigned("Port", node.port.into())
        .unsigned("State", state);
    writer.bytes("Vsn", &node.versions.0);
}

pub(in crate::wire) fn encode_user_header(out: &mut Vec<u8>, bytes: usize) {
    Writer(out).map(1).unsigned("UserMsgLen", bytes as u64);
}

pub(in crate::wire) fn encode_error(out: &mut Vec<u8>, text: &str) {
    Writer(out).map(1).text("Error", text);
}

pub(in crate::wire) fn encode_compress(out: &mut Vec<u8>, data: &[u8]) {
    Writer(out).map(2).unsigned("Algo", 0).bytes("Buf", data);
}

/// Returns the overhead of a message with `data` compressed bytes: its type and the bytes that
/// [`encode_compress`] adds.
pub(in crate::wire) fn compress_header_bytes(data: usize) -> usize {
    match data {
        0..=31 => 13,
        32..=0xffff => 15,
        _ => 17,
    }
}
