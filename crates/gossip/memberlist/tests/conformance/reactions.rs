//! Reactions to invalid input: every kind has its own reaction and counter, and changes no other
//! counter.

use crate::support::*;

#[tokio::test]
async fn each_invalid_datagram_has_its_own_counter() {
    let wrap = |inner: &[u8]| compound(&[inner]);
    let deep = message_with_fields(0, &[("x", &[0x91; 17])]);
    let foreign = encode_message(&Message::Alive(alive_for_numbered_node(2, 1)), "other");
    let unspecified = alive_at("n", ([0, 0, 0, 0], 1).into(), 1);
    let (a, mut events_rx) = start(loopback("a")).await;
    let peer = socket().await;
    for (row, kind, datagram) in [
        ("empty", "framing", &[][..]),
        ("checksum of nothing", "framing", &[12, 0, 0, 0, 0]),
        ("wrong checksum", "framing", &[12, 1, 2, 3, 4, 8, 1]),
        ("label", "label", &golden_bytes("label")),
        ("unknown", "unknown_type", &[99, 0x80]),
        ("misplaced", "unknown_type", &[6, 0x80]),
        (
            "inner checksum",
            "unknown_type",
            &wrap(&[12, 0, 0, 0, 0, 8]),
        ),
        ("empty part", "empty_message", &wrap(b"")),
        ("no count", "compound_table", &[7]),
        ("short table", "compound_table", &[7, 2, 0, 1]),
        ("truncated part", "compound_truncated", &[7, 1, 0, 9, 8]),
        ("algorithm", "compression", b"\x09\x81\xa4Algo\x01"),
        ("no end", "compression", b"\x09\x81\xa3Buf\xa0"),
        ("bomb", "compression", &bomb(129 * 1024)),
        (
            "four compounds",
            "nesting",
            &wrap(&wrap(&wrap(&wrap(b"\x08hi")))),
        ),
        ("not msgpack", "msgpack", &[0, 0xc1]),
        ("not a map", "msgpack", &[0, 0xc0]),
        ("deep", "msgpack", &deep),
        ("truncated", "msgpack", b"\x00\x81\xdb\xff\xff\xff\xffx"),
        (
            "unspecified address",
            "field",
            &encode_for_default_cluster(&Message::Alive(unspecified)),
        ),
        ("other cluster", "cluster", &foreign),
    ] {
        let mut expected = a.stats().malformed;
        *expected.entry(kind).or_default() += 1;
        send(&peer, &a, datagram).await;
        until(row, || a.stats().malformed == expected).await;
        assert_eq!((a.members().len(), a.stats().node.conflicts), (1, 0));
    }
    send(&peer, &a, b"\x08valid").await;
    assert_eq!(next_message(&mut events_rx).await, "valid");
    assert!(peer.try_recv(&mut [0; 64]).is_err(), "unexpected reply");
}

#[tokio::test]
async fn each_invalid_stream_is_closed_and_counted() {
    let head = |key, value: &[u8]| {
        message_with_fields(6, &[("ClusterName", b"\xa7default"), (key, value)])
    };
    let mut incompatible = entry("b", 1, 1);
    incompatible.versions = ProtocolVersions([1, 5, 2, 2, 5, 5]);
    let (a, _events_rx) = start(loopback("a")).await;
    let rows: &[(&str, &str, &[u8])] = &[
        ("misplaced", "unknown_type", &[3]),
        ("HTTP", "unknown_type", b"GET / HTTP/1.1\r\n\r\n"),
        (
            "empty content",
            "empty_message",
            &golden_bytes("compress-nothing"),
        ),
        ("no end", "compression", b"\x09\x81\xa3Buf\xa0"),
        ("not a map", "msgpack", &[6, 0xc0]),
        ("gigabytes", "stream", b"\x00\x81\xdb\xff\xff\xff\xff"),
        (
            "other cluster",
            "cluster",
            b"\x06\x81\xabClusterName\xa5other",
        ),
        ("negative count", "stream", &head("Nodes", b"\xff")),
        (
            "too many nodes",
            "stream",
            &head("Nodes", b"\xce\0\x01\0\x01"),
        ),
        (
            "state too long",
            "stream",
            &head("UserStateLen", b"\xce\x01@\0\x01"),
        ),
        (
            "incompatible versions",
            "merge",
            &exchange(false, vec![incompatible], ""),
        ),
        (
            "error reply",
            "stream_refused",
            &golden_bytes("stream-error"),
        ),
        ("unsolicited ack", "stream_unexpected", &golden_bytes("ack")),
    ];
    for &(row, kind, request) in rows {
        let mut expected = a.stats().malformed;
        *expected.entry(kind).or_default() += 1;
        // Versions are checked after the node has sent its own side; a broken envelope is answered
        // with an error.
        let is_answered = ["merge", "empty_message", "compression"].contains(&kind);
        assert_eq!(ask(1, &a, request).await.is_empty(), !is_answered, "{row}");
        until(row, || a.stats().malformed == expected).await;
        assert_eq!(a.members().len(), 1, "{row}");
    }
    assert_eq!(a.stats().streams_failed, rows.len() as u64);
    assert_eq!(a.stats().node.merges_refused, 1);
    // The failed streams have released their memory, so a long state is accepted.
    let long = exchange(false, vec![], vec![1; MIB]);
    assert_ne!(ask(1, &a, &long).await, b"");
}
