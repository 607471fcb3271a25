//! Encoders for the msgpack structures. They match Go Sidecar's memberlist fork: fields are sorted
//! by name, and the cluster name is included wherever the fork has that field.

use super::{
    super::{
        message::{
            Ack, Alive, FailureReport, IndirectPing, Nack, NodeState, Ping, PushPullEntry,
            ReplyAddress,
        },
        msgpack::MsgpackWriter,
    },
    PushPullHeader,
};

pub(in crate::wire) fn encode_ping<Name: AsRef<str>>(out: &mut Vec<u8>, ping: &Ping<Name>) {
    let mut writer = MsgpackWriter(out);
    writer.write_map_header(2 + reply_address_field_count(ping.source.as_ref()));
    writer
        .write_text_field("Node", ping.node.as_ref())
        .write_uint_field("SeqNo", ping.seq_no.into());
    encode_reply_address(&mut writer, ping.source.as_ref());
}

pub(in crate::wire) fn encode_indirect_ping<Name: AsRef<str>>(
    out: &mut Vec<u8>,
    ping: &IndirectPing<Name>,
) {
    let mut writer = MsgpackWriter(out);
    writer.write_map_header(5 + reply_address_field_count(ping.source.as_ref()));
    writer
        .write_bool_field("Nack", ping.nack)
        .write_text_field("Node", ping.node.as_ref());
    writer
        .write_uint_field("Port", ping.port.into())
        .write_uint_field("SeqNo", ping.seq_no.into());
    encode_reply_address(&mut writer, ping.source.as_ref());
    writer.write_bytes_field("Target", ping.target.as_bytes());
}

/// Returns how many fields the reply address adds to a ping. The number varies because Go omits
/// these fields, and no others, when they are empty.
fn reply_address_field_count<Name: AsRef<str>>(source: Option<&ReplyAddress<Name>>) -> u8 {
    source.map_or(0, |source| {
        1 + u8::from(!source.node.as_ref().is_empty()) + u8::from(source.port != 0)
    })
}

fn encode_reply_address<Name: AsRef<str>>(
    writer: &mut MsgpackWriter<'_>,
    source: Option<&ReplyAddress<Name>>,
) {
    let Some(source) = source else { return };
    writer.write_bytes_field("SourceAddr", source.addr.as_bytes());
    if !source.node.as_ref().is_empty() {
        writer.write_text_field("SourceNode", source.node.as_ref());
    }
    if source.port != 0 {
        writer.write_uint_field("SourcePort", source.port.into());
    }
}

pub(in crate::wire) fn encode_ack<Octets: AsRef<[u8]>>(out: &mut Vec<u8>, ack: &Ack<Octets>) {
    MsgpackWriter(out)
        .write_map_header(2)
        .write_bytes_field("Payload", ack.payload.as_ref())
        .write_uint_field("SeqNo", ack.seq_no.into());
}

pub(in crate::wire) fn encode_nack(out: &mut Vec<u8>, nack: &Nack) {
    MsgpackWriter(out)
        .write_map_header(1)
        .write_uint_field("SeqNo", nack.seq_no.into());
}

pub(in crate::wire) fn encode_failure_report<Name: AsRef<str>>(
    out: &mut Vec<u8>,
    cluster_name: &str,
    report: &FailureReport<Name>,
) {
    let incarnation = report.incarnation;
    let (node, from) = (report.node.as_ref(), report.from.as_ref());
    // A node cannot refute a message at the maximum incarnation, so that incarnation is allowed
    // only in a node's own leave message.
    debug_assert!(
        incarnation != u32::MAX || from == node,
        "{node} accused at {incarnation}"
    );
    let mut writer = MsgpackWriter(out);
    writer
        .write_map_header(4)
        .write_text_field("ClusterName", cluster_name)
        .write_text_field("From", from);
    writer
        .write_uint_field("Incarnation", incarnation.into())
        .write_text_field("Node", node);
}

pub(in crate::wire) fn encode_alive<Name: AsRef<str>, Octets: AsRef<[u8]>>(
    out: &mut Vec<u8>,
    cluster_name: &str,
    alive: &Alive<Name, Octets>,
) {
    let node = alive.node.as_ref();
    debug_assert!(alive.incarnation > 0, "{node} alive at incarnation 0");
    let mut writer = MsgpackWriter(out);
    writer
        .write_map_header(7)
        .write_bytes_field("Addr", alive.addr.as_bytes())
        .write_text_field("ClusterName", cluster_name);
    writer
        .write_uint_field("Incarnation", alive.incarnation.into())
        .write_bytes_field("Meta", alive.meta.as_ref());
    writer
        .write_text_field("Node", node)
        .write_uint_field("Port", alive.port.into());
    writer.write_bytes_field("Vsn", &alive.versions.0);
}

pub(in crate::wire) fn encode_push_pull_header(
    out: &mut Vec<u8>,
    cluster_name: &str,
    header: &PushPullHeader,
) {
    let mut writer = MsgpackWriter(out);
    writer
        .write_map_header(4)
        .write_text_field("ClusterName", cluster_name)
        .write_bool_field("Join", header.join);
    writer.write_uint_field("Nodes", header.nodes as u64);
    writer.write_uint_field("UserStateLen", header.user_state_bytes as u64);
}

pub(in crate::wire) fn encode_push_pull_entry(out: &mut Vec<u8>, node: &PushPullEntry) {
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
    let mut writer = MsgpackWriter(out);
    writer
        .write_map_header(7)
        .write_bytes_field("Addr", node.addr.as_bytes());
    writer
        .write_uint_field("Incarnation", node.incarnation.into())
        .write_bytes_field("Meta", &node.meta);
    writer
        .write_text_field("Name", &node.name)
        .write_uint_field("Port", node.port.into())
        .write_uint_field("State", state);
    writer.write_bytes_field("Vsn", &node.versions.0);
}

pub(in crate::wire) fn encode_user_message_header(out: &mut Vec<u8>, bytes: usize) {
    MsgpackWriter(out)
        .write_map_header(1)
        .write_uint_field("UserMsgLen", bytes as u64);
}

pub(in crate::wire) fn encode_error(out: &mut Vec<u8>, text: &str) {
    MsgpackWriter(out)
        .write_map_header(1)
        .write_text_field("Error", text);
}

pub(in crate::wire) fn encode_compression_wrapper(out: &mut Vec<u8>, data: &[u8]) {
    MsgpackWriter(out)
        .write_map_header(2)
        .write_uint_field("Algo", 0)
        .write_bytes_field("Buf", data);
}

/// Returns the overhead of sending `data` bytes of compressed content: the type byte, plus what
/// [`encode_compression_wrapper`] adds.
pub(in crate::wire) fn compression_overhead_bytes(data: usize) -> usize {
    match data {
        0..=31 => 13,
        32..=0xffff => 15,
        _ => 17,
    }
}
