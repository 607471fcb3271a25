//! Decoders for the msgpack maps that make up the messages. Each `decode_` function takes input
//! that starts with such a map, and ignores the bytes after it.

use bytes::Bytes;

use super::{
    PushPullHeader, Result,
    field::{Field, read_fields},
};
use crate::wire::{
    ClusterNameFilter,
    error::{CompressionProblem, WireError, quote_for_log},
    limits::*,
    message::*,
};

/// Decodes a ping. Its node name may be missing, in which case any receiver acknowledges it.
pub(in crate::wire) fn decode_ping(input: &[u8]) -> Result<Ping<&str>> {
    let keys = ["Node", "SeqNo", "SourceAddr", "SourceNode", "SourcePort"];
    let [node, seq_no, source @ ..] = read_fields("ping", input, keys)?;
    Ok(Ping {
        seq_no: seq_no.integer()?,
        node: node.as_node_name_or_empty()?,
        source: decode_reply_address(source)?,
    })
}

pub(in crate::wire) fn decode_indirect_ping(input: &[u8]) -> Result<IndirectPing<&str>> {
    let keys = [
        "Nack",
        "Node",
        "Port",
        "SeqNo",
        "Target",
        "SourceAddr",
        "SourceNode",
        "SourcePort",
    ];
    let [nack, node, port, seq_no, target, source @ ..] =
        read_fields("indirectPingReq", input, keys)?;
    Ok(IndirectPing {
        seq_no: seq_no.integer()?,
        target: target.ip()?,
        port: port.integer()?,
        node: node.as_node_name()?,
        nack: nack.bool()?,
        source: decode_reply_address(source)?,
    })
}

/// Returns the address to which the requester wants its ack, if it sent both an address and a port.
/// Otherwise the ack goes to the source of the datagram.
fn decode_reply_address([addr, node, port]: [Field<'_>; 3]) -> Result<Option<ReplyAddress<&str>>> {
    let (node, port) = (node.as_node_name_or_empty()?, port.integer()?);
    let addr = RawIp::from_bytes(addr.bytes()?).filter(|_| port != 0);
    Ok(addr.map(|addr| ReplyAddress { addr, port, node }))
}

pub(in crate::wire) fn decode_ack(input: &[u8]) -> Result<Ack<&[u8]>> {
    let [payload, seq_no] = read_fields("ackResp", input, ["Payload", "SeqNo"])?;
    Ok(Ack {
        seq_no: seq_no.integer()?,
        payload: payload.bytes_up_to(ACK_PAYLOAD_BYTES_MAX, "at most 512 bytes")?,
    })
}

pub(in crate::wire) fn decode_nack(input: &[u8]) -> Result<Nack> {
    let [seq_no] = read_fields("nackResp", input, ["SeqNo"])?;
    seq_no.integer().map(|seq_no| Nack { seq_no })
}

/// Decodes a suspect or dead message. `structure` names the message type in errors.
pub(in crate::wire) fn decode_failure_report<'a>(
    structure: &'static str,
    input: &'a [u8],
    filter: &ClusterNameFilter,
) -> Result<FailureReport<&'a str>> {
    let keys = ["ClusterName", "From", "Incarnation", "Node"];
    let [cluster, from, incarnation, node] = read_fields(structure, input, keys)?;
    cluster.check_cluster(filter)?;
    Ok(FailureReport {
        incarnation: incarnation.integer()?,
        node: node.as_node_name()?,
        from: from.as_node_name_or_empty()?,
    })
}

pub(in crate::wire) fn decode_alive<'a>(
    input: &'a [u8],
    filter: &ClusterNameFilter,
) -> Result<Alive<&'a str, &'a [u8]>> {
    let keys = [
        "Addr",
        "ClusterName",
        "Incarnation",
        "Meta",
        "Node",
        "Port",
        "Vsn",
    ];
    let [addr, cluster, incarnation, meta, node, port, versions] =
        read_fields("alive", input, keys)?;
    cluster.check_cluster(filter)?;
    Ok(Alive {
        incarnation: incarnation.as_incarnation(true)?,
        node: node.as_node_name()?,
        addr: addr.unicast_ip()?,
        port: port.integer()?,
        meta: meta.bytes_up_to(META_BYTES_MAX, "at most 512 bytes")?,
        versions: versions.versions()?,
    })
}

pub(in crate::wire) fn decode_push_pull_header(
    input: &[u8],
    filter: &ClusterNameFilter,
) -> Result<PushPullHeader> {
    let keys = ["ClusterName", "Join", "Nodes", "UserStateLen"];
    let [cluster, join, nodes, user_state] = read_fields("pushPullHeader", input, keys)?;
    cluster.check_cluster(filter)?;
    Ok(PushPullHeader {
        join: join.bool()?,
        nodes: nodes.as_length(PUSH_PULL_ENTRIES_MAX)?,
        user_state_bytes: user_state.as_length(USER_STATE_BYTES_MAX)?,
    })
}

pub(in crate::wire) fn decode_push_pull_entry(input: &[u8]) -> Result<PushPullEntry> {
    let keys = [
        "Addr",
        "Incarnation",
        "Meta",
        "Name",
        "Port",
        "State",
        "Vsn",
    ];
    let [addr, incarnation, meta, name, port, state, vsn] =
        read_fields("pushNodeState", input, keys)?;
    let state = match state.integer::<i64>()? {
        0 => NodeState::Alive,
        1 => NodeState::Suspect,
        2 => NodeState::Dead,
        3 => NodeState::Left,
        other => return Err(state.invalid_value_error(other, "0 to 3")),
    };
    Ok(PushPullEntry {
        incarnation: incarnation.as_incarnation(state == NodeState::Alive)?,
        name: name.as_node_name()?.to_owned(),
        addr: addr.unicast_ip()?,
        port: port.integer()?,
        meta: Bytes::copy_from_slice(meta.bytes_up_to(META_BYTES_MAX, "at most 512 bytes")?),
        state,
        versions: vsn.versions()?,
    })
}

/// Returns the length of the application message that follows on the stream, in bytes.
pub(in crate::wire) fn decode_user_message_header(input: &[u8]) -> Result<usize> {
    let [bytes] = read_fields("userMsgHeader", input, ["UserMsgLen"])?;
    bytes.as_length(USER_MESSAGE_BYTES_MAX)
}

/// Returns the text of an error reply, without control characters.
pub(in crate::wire) fn decode_error(input: &[u8]) -> Result<String> {
    let [error] = read_fields("errResp", input, ["Error"])?;
    let reason = error.text()?;
    if reason.len() > ERROR_TEXT_BYTES_MAX {
        return Err(
            error.invalid_value_error(quote_for_log(reason.as_bytes()), "at most 4096 bytes")
        );
    }
    Ok(reason.replace(char::is_control, " "))
}

/// Decodes the wrapper of a compressed message, and returns its payload, still compressed.
pub(in crate::wire) fn decode_compression_wrapper(input: &[u8]) -> Result<&[u8]> {
    let [algorithm, data] = read_fields("compress", input, ["Algo", "Buf"])?;
    match algorithm.integer()? {
        0 => data.bytes(),
        other => Err(WireError::Compression(CompressionProblem::Algorithm(other))),
    }
}
