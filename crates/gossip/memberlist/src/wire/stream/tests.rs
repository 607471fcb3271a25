//! Tests of streams: bytes of the Go encoders, every split of them, and rejected input. The modules
//! below share the helpers.

mod limits;
mod properties;

use super::*;
use crate::wire::{
    error::{CompressionProblem, MsgpackProblem},
    limits::*,
    message::*,
    testing::*,
};

/// Feeds the whole stream at once and expects the message, then byte by byte and expects completion
/// exactly at the last one.
fn decode(stream: &[u8], filter: &ClusterNameFilter) -> StreamMessage {
    let Ok(StreamProgress::Complete(message)) = StreamDecoder::new(filter.clone()).feed(stream)
    else {
        panic!("not complete: {stream:02x?}");
    };
    let mut decoder = StreamDecoder::new(filter.clone());
    for (index, byte) in stream.iter().enumerate() {
        match decoder.feed(&[*byte]).unwrap() {
            StreamProgress::NeedMore => {
                assert!(index + 1 < stream.len(), "all bytes and no message");
                let available = index + 1;
                let truncated = WireError::Stream(StreamProblem::Truncated { available });
                assert_eq!(decoder.check_complete_at_eof(), Err(truncated));
            }
            StreamProgress::Complete(again) => {
                assert_eq!((index + 1, &again), (stream.len(), &message));
            }
        }
    }
    assert_eq!(decoder.check_complete_at_eof(), Ok(()));
    message
}

/// Returns the error for a stream, and asserts that feeding it byte by byte gives the same error.
fn refused(stream: &[u8]) -> WireError {
    let error = feed(stream).unwrap_err();
    let mut decoder = StreamDecoder::new(cluster_name_filter(""));
    let again = stream.iter().find_map(|byte| decoder.feed(&[*byte]).err());
    assert_eq!(again, Some(error.clone()));
    error
}

fn node(name: &str) -> PushPullEntry {
    let mut alive = alive_at(name, numbered_node_address(1), 1);
    alive.meta = r#"{"ClusterName":"default","State":"Running"}"#.into();
    table_entry(alive, NodeState::Alive)
}

fn push_pull(nodes: Vec<PushPullEntry>, state: &'static str) -> StreamMessage {
    StreamMessage::PushPull(push_pull_message(true, nodes, state))
}

/// Feeds a whole stream to a new decoder.
fn feed(stream: &[u8]) -> Result<StreamProgress, WireError> {
    StreamDecoder::new(cluster_name_filter("")).feed(stream)
}

/// Bytes checked against the Go encoders, and whether they are compressed.
#[test]
fn messages_match_go_byte_for_byte() {
    let json = concat!(
        r#"{"Servers":{},"LastChanged":"1970-01-01T00:00:00Z","#,
        r#""ClusterName":"default","Hostname":"node-a"}"#
    );
    let mut reply = node("f1");
    (reply.addr, reply.port) = (RawIp::V4([127, 0, 0, 1]), 7960);
    let (request, reply) = (
        push_pull(vec![node("node-a")], json),
        push_pull(vec![reply], "STATE"),
    );
    for (name, compress, message) in [
        ("stream-push-pull", false, request),
        ("stream-push-pull-captured", false, reply),
        ("stream-user", false, StreamMessage::User("hello".into())),
        ("stream-error", false, StreamMessage::Error("boom".into())),
        ("ping", false, StreamMessage::Ping(ping_body(42, "node-b"))),
        ("stream-compressed-ack", true, stream_ack(42)),
    ] {
        assert_eq!(
            decode(&golden_bytes(name), &cluster_name_filter("default")),
            message,
            "{name}"
        );
        let encoded = encode_stream(&message, "default", compress);
        assert_eq!(encoded, golden_bytes(name), "{name}");
    }
}

/// Single heads and entries, also with the signed integers that newer peers write.
#[test]
fn headers_and_entries_of_go_are_decoded() {
    let header = |join, nodes, user_state_bytes| body::PushPullHeader {
        join,
        nodes,
        user_state_bytes,
    };
    for (expected, bytes) in [
        (header(true, 1, 200), "push-pull-header"),
        (header(true, 1, 200), "push-pull-header-signed"),
        (header(false, 130, 70_000), "push-pull-header-signed-large"),
    ] {
        let header = body::decode_push_pull_header(
            &golden_bytes(bytes),
            &lenient_cluster_name_filter("default"),
        );
        assert_eq!(header, Ok(expected));
    }
    let bytes = golden_bytes("push-node");
    assert_eq!(body::decode_push_pull_entry(&bytes), Ok(node("node-a")));
    assert_eq!(
        body::decode_user_message_header(&golden_bytes("user-header-signed")),
        Ok(200)
    );
}

#[test]
fn each_state_is_written_as_its_number() {
    use NodeState::{Alive, Dead, Left, Suspect};
    for (number, state) in (0..).zip([Alive, Suspect, Dead, Left]) {
        let message = push_pull(vec![PushPullEntry { state, ..node("n") }], "");
        let stream = encode_stream(&message, "", false);
        assert_eq!(decode(&stream, &cluster_name_filter("")), message);
        let entry = body::decode_push_pull_entry(&node_map_overriding_field("State", &[number]));
        assert_eq!(entry.unwrap().state, state);
    }
}

#[test]
fn bytes_after_the_message_are_ignored() {
    let message = StreamMessage::User(Bytes::from_static(b"hello"));
    for compress in [false, true] {
        let mut stream = encode_stream(&message, "", compress);
        stream.extend_from_slice(b"trailing");
        let mut decoder = StreamDecoder::new(cluster_name_filter(""));
        assert_eq!(
            decoder.feed(&stream),
            Ok(StreamProgress::Complete(message.clone()))
        );
        let ended = Err(WireError::Stream(StreamProblem::Ended));
        assert_eq!(decoder.feed(b"more"), ended);
    }
}

#[test]
fn empty_stream_is_no_error() {
    let mut decoder = StreamDecoder::new(cluster_name_filter(""));
    assert_eq!(decoder.check_complete_at_eof(), Ok(()));
    assert_eq!(decoder.feed(b""), Ok(StreamProgress::NeedMore));
    assert_eq!(decoder.check_complete_at_eof(), Ok(()));
}

#[test]
fn misplaced_message_types_are_rejected_at_the_first_byte() {
    for type_id in [1, 3, 4, 5, 7, 11, 12, 14, 255] {
        for stream in [vec![type_id], packet::wrap_compressed(&[type_id])] {
            assert_eq!(refused(&stream), WireError::UnknownType { type_id });
        }
    }
    assert_eq!(refused(&[244, 0]), LabelProblem::Malformed.into());
    let twice = packet::wrap_compressed(&packet::wrap_compressed(b"\x0d\x81\xa5Error\xa0"));
    assert_eq!(refused(&twice), WireError::Nesting);
    let empty = golden_bytes("compress-nothing");
    assert_eq!(refused(&empty), WireError::EmptyMessage);
}

#[test]
fn structures_that_are_not_maps_are_rejected_at_once() {
    for type_id in [0, 2, 6, 8, 9, 13] {
        // The head of a 4 GiB string, an array, nil.
        for head in [&b"\xdb\xff\xff\xff\xff"[..], b"\x92", b"\xc0"] {
            assert!(matches!(
                refused(&[&[type_id], head].concat()),
                WireError::Msgpack { problem: MsgpackProblem::NotAMap(marker), .. } if marker == head[0]
            ));
        }
    }
}

#[test]
fn truncated_compressed_message_is_an_error() {
    let message = push_pull(vec![node("a"), node("b")], "some state");
    let plain = encode_stream(&message, "", false);
    for cut in 1..plain.len() {
        match feed(&packet::wrap_compressed(&plain[..cut])).unwrap_err() {
            WireError::Stream(StreamProblem::Truncated { available }) => assert_eq!(available, cut),
            WireError::Stream(StreamProblem::Length { field: "Nodes", .. }) => {}
            other => panic!("{cut}: {other}"),
        }
    }
    let whole = packet::wrap_compressed(&[&plain[..], b"trailing"].concat());
    assert_eq!(decode(&whole, &cluster_name_filter("")), message);
}

#[test]
fn other_cluster_is_refused_at_the_head() {
    // The entry and the state that the heads declare never arrive.
    let nameless = push_pull_header(b"\x01", b"\x05");
    let named = golden_bytes("push-pull-header");
    for (head, name) in [
        ([vec![6], named].concat(), "\"default\""),
        (nameless, "no name"),
    ] {
        let (last, rest) = head.split_last().unwrap();
        let mut decoder = StreamDecoder::new(cluster_name_filter("lab"));
        assert_eq!(decoder.feed(rest), Ok(StreamProgress::NeedMore));
        let error = decoder.feed(&[*last]).unwrap_err().to_string();
        assert_eq!(error, format!("pushPullHeader of another cluster: {name}"));
    }
    let nameless = decode(
        &push_pull_header(b"\x00", b"\x00"),
        &lenient_cluster_name_filter("lab"),
    );
    assert_eq!(nameless, StreamMessage::PushPull(PushPull::default()));
    // Pings pass regardless of the cluster.
    let ping = StreamMessage::Ping(ping_body(1, "a"));
    let stream = encode_stream(&ping, "other", true);
    assert_eq!(decode(&stream, &cluster_name_filter("lab")), ping);
}

#[test]
fn bad_entries_are_skipped_one_by_one() {
    for (field, value) in [
        ("Addr", &b"\xa4\x00\x00\x00\x00"[..]),
        ("Addr", b"\xa3\x01\x02\x03"),
        ("Incarnation", b"\x00"),
        ("Incarnation", b"\xa1x"),
        ("Meta", &msgpack_string(&[0; 513])),
        ("Meta", &msgpack_string(&[0; 60_000])),
        ("Name", &msgpack_string(&[b'n'; 256])),
        ("Name", b"\xa2a\n"),
        ("Name", b"\xa0"),
        ("Name", b"\xa1\xff"),
        ("Name", b"\x92\x01\x02"),
        ("State", b"\x04"),
        ("State", b"\xff"),
        ("Vsn", b""),
        ("Vsn", b"\xc0"),
        ("Vsn", b"\xa3\x01\x05\x02"),
    ] {
        let longest_name = node_map_overriding_field("Name", &msgpack_string(&[b'n'; 255]));
        let longest_meta = node_map_overriding_field("Meta", &msgpack_string(&[0; 512]));
        let entries = [
            longest_name,
            node_map_overriding_field(field, value),
            vec![0x80],
            longest_meta,
        ]
        .concat();
        let plain = [push_pull_header(b"\x04", b"\x02"), entries, b"ok".to_vec()].concat();
        for stream in [packet::wrap_compressed(&plain), plain] {
            let mut decoder = StreamDecoder::new(cluster_name_filter(""));
            let Ok(StreamProgress::Complete(StreamMessage::PushPull(table))) =
                decoder.feed(&stream)
            else {
                panic!("{field} {value:02x?}");
            };
            assert_eq!((table.nodes.len(), table.user_state), (2, "ok".into()));
            assert_eq!(decoder.skipped_entry_count(), 2);
            let error = decoder.first_entry_error().unwrap().to_string();
            assert!(error.contains(field), "{error}");
        }
    }
}

#[test]
fn entry_that_cannot_be_skipped_ends_the_stream() {
    for (value, problem) in [
        (&[0xc1][..], MsgpackProblem::Reserved),
        (&[0x91; 17], MsgpackProblem::TooDeep),
    ] {
        let stream = [
            push_pull_header(b"\x02", b"\x00"),
            msgpack_map(&[("Name", value)]),
        ]
        .concat();
        let structure = "pushNodeState";
        assert_eq!(refused(&stream), WireError::Msgpack { structure, problem });
    }
}

#[test]
fn error_text_is_capped_and_printable() {
    let reply =
        |reason: &str| message_with_fields(13, &[("Error", &msgpack_string(reason.as_bytes()))]);
    let longest = "x".repeat(ERROR_TEXT_BYTES_MAX);
    for (sent, expected) in [("no\x1b[2Jkey\n", "no [2Jkey "), (&longest, &longest)] {
        let message = decode(&reply(sent), &cluster_name_filter(""));
        assert_eq!(message, StreamMessage::Error(expected.to_owned()));
    }
    let error = refused(&reply(&(longest + "x"))).to_string();
    assert!(error.starts_with("errResp.Error is"), "{error}");
}

#[test]
fn empty_user_message_round_trips() {
    let empty = StreamMessage::User(Bytes::new());
    assert_eq!(
        decode(&encode_stream(&empty, "", true), &cluster_name_filter("")),
        empty
    );
}
