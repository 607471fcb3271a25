//! Golden tests: bytes of the Go encoders, read and written.

use super::*;

/// Bytes checked against the Go encoders, one message each, and whether this encoder writes exactly
/// the same for the cluster "default".
#[test]
fn messages_match_go_byte_for_byte() {
    let mut sourced = ping_body(42, "node-b");
    sourced.source = reply_address(numbered_node_address(1), "node-a");
    let relay = |source| {
        let mut request = indirect_ping_body(300, 2, true);
        (request.node, request.source) = ("node-b".to_owned(), source);
        Message::IndirectPing(request)
    };
    let relay_with_source = relay(sourced.source.clone());
    let (seq_no, payload) = (42, Bytes::from_static(&[1, 2, 3]));
    let with_payload = Message::Ack(Ack { seq_no, payload });
    let announce = |addr, meta: &'static str| {
        let mut alive = alive_at("node-a", numbered_node_address(1), 1);
        (alive.addr, alive.meta) = (addr, meta.into());
        Message::Alive(alive)
    };
    let v4 = RawIp::V4([10, 0, 0, 1]);
    let meta = r#"{"ClusterName":"default","State":"Running"}"#;
    let suspicion = suspect_message("node-b", 3, "node-a");
    for (name, is_identical, message) in [
        ("ping", true, ping(42, "node-b")),
        ("ping-large-number", true, ping(0xdead_beef, "node-b")),
        ("ping-with-source", true, Message::Ping(sourced)),
        ("indirect-ping", true, relay(None)),
        ("indirect-ping-with-source", true, relay_with_source),
        ("ack", true, ack(42)),
        ("ack-with-payload", true, with_payload),
        ("nack", true, nack(42)),
        ("suspect", true, suspicion.clone()),
        ("suspect-without-cluster", false, suspicion),
        ("dead", true, dead_message("node-b", 3, "node-a")),
        (
            "dead-leave-of-the-fork",
            true,
            dead_message("node-b", 3, ""),
        ),
        ("alive", true, announce(v4, meta)),
        ("alive-nil-meta", true, announce(v4, "")),
        ("alive-without-cluster", false, announce(v4, "")),
        (
            "alive-v4-mapped-empty-meta",
            false,
            announce(ipv4_mapped_address(1), ""),
        ),
    ] {
        let (bytes, encoded) = (golden_bytes(name), encode_for_default_cluster(&message));
        let expected = good(vec![message]);
        let packet = decode_packet(&bytes, &lenient_cluster_name_filter("default"));
        assert_eq!(packet, expected, "{name}");
        assert_eq!(encoded == bytes, is_identical, "{name}");
        assert_eq!(decode(&encoded), expected, "{name}");
    }
}

#[test]
fn containers_match_go_byte_for_byte() {
    let users = vec![user_message(b"hi"), user_message(b"you")];
    let mixed = vec![ping(42, "node-b"), suspect_message("node-b", 3, "node-a")];
    for (name, messages, crc) in [
        ("crc", vec![ping(42, "node-b")], true),
        ("compound-of-user-messages", users, false),
        ("compound-of-ping-and-suspect", mixed, false),
    ] {
        let mut builder = PacketBuilder::new();
        for message in &messages {
            assert!(builder.push(&encode_message(message, "default")));
        }
        assert_eq!(
            builder.build_datagram(false, crc),
            golden_bytes(name),
            "{name}"
        );
        assert_eq!(decode(&golden_bytes(name)), good(messages), "{name}");
    }
    let ack = golden_bytes("ack");
    for (name, inner) in [
        ("compress-40-a", &[b'a'; 40][..]),
        ("compress-one-a", b"a"),
        ("stream-compressed-ack", &ack),
    ] {
        assert_eq!(wrap_compressed(inner), golden_bytes(name), "{name}");
    }
    for (name, error) in [
        ("compress-40-a", WireError::UnknownType { type_id: b'a' }),
        ("compress-nothing", WireError::EmptyMessage),
        ("label", WireError::Label(LabelProblem::Second)),
    ] {
        assert_eq!(decode(&golden_bytes(name)), bad(error), "{name}");
    }
}
