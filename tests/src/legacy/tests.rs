//! Tests of the legacy peer's decoder, with recordings of the fork and with invalid input.

use super::{
    wire::{Accusation, Announcement},
    *,
};

const CLUSTER: &str = "lab";

fn unhex(hex: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
    (0..hex.len()).step_by(2).map(byte).collect()
}

/// Messages recorded from Go Sidecar, in the test vectors of the `memberlist` crate.
fn recorded(kind: &str) -> Vec<serde_json::Value> {
    let path = format!(
        "{}/../crates/gossip/memberlist/tests/vectors/sidecar/{kind}.json",
        env!("CARGO_MANIFEST_DIR")
    );
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let mut file: serde_json::Value = serde_json::from_slice(&bytes).expect("a file of vectors");
    match file["vectors"].take() {
        serde_json::Value::Array(vectors) => vectors,
        other => panic!("{path}: {other}"),
    }
}

#[test]
fn recordings_round_trip_byte_for_byte() {
    let kinds = [
        "ping",
        "ackResp",
        "indirectPing",
        "nackResp",
        "suspect",
        "alive",
        "alive_refute",
        "dead",
        "user",
        "user_tombstone",
        "user_unhealthy",
        "compound",
        "compound_many",
        "crc_plain",
        "uncompressed",
    ];
    for kind in kinds {
        for vector in recorded(kind) {
            let datagram = unhex(vector["hex"].as_str().expect("a datagram"));
            let messages = wire::read_datagram(&datagram, CLUSTER)
                .unwrap_or_else(|problem| panic!("{kind}: {problem}: {vector}"));
            for message in &messages {
                if let Message::User(payload) = message {
                    LegacyRecord::decode(payload).expect("a record");
                }
            }
            let parts: Vec<_> = messages
                .iter()
                .map(|message| wire::encode(message, CLUSTER))
                .collect();
            let again = wire::datagram(&parts, datagram[0] == 12);
            assert_eq!(again, datagram, "{kind}: {vector}");
        }
    }
    for kind in ["tcp_ping", "tcp_push_pull", "tcp_push_pull_join"] {
        for vector in recorded(kind) {
            for side in ["client_hex", "server_hex"] {
                let stream = unhex(vector[side].as_str().expect("a stream"));
                for cut in [0, 1, stream.len() / 2, stream.len() - 1] {
                    let read = wire::read_stream(&stream[..cut], CLUSTER);
                    assert_eq!(read, Err(Problem::Short), "{kind}");
                }
                let message = wire::read_stream(&stream, CLUSTER)
                    .unwrap_or_else(|problem| panic!("{kind}: {problem}: {vector}"));
                if let StreamMessage::Exchange(exchange) = &message {
                    let now = Instant::now();
                    let mut catalog = catalog::Catalog::new("local", CLUSTER, Timing::GO, now);
                    let merged = catalog.merge_state(&exchange.user_state);
                    assert_eq!(merged, Ok(()), "{kind}");
                }
                let again = wire::stream(&message, CLUSTER);
                assert_eq!(wire::read_stream(&again, CLUSTER), Ok(message));
            }
        }
    }
}

fn alive(incarnation: u32, cluster: &str) -> Vec<u8> {
    let message = Message::Alive(Announcement {
        name: "b".to_owned(),
        ip: Ipv4Addr::new(10, 0, 0, 2),
        port: 7946,
        meta: Vec::new(),
        incarnation,
        versions: [1, 5, 2, 0, 0, 0],
    });
    wire::encode(&message, cluster)
}

#[test]
fn rejects_messages_that_harm_go_nodes() {
    let good = alive(1, CLUSTER);
    assert!(wire::read_datagram(&good, CLUSTER).is_ok());
    let at = good.len() - 6;
    let mut short_versions = good[..at + 3].to_vec();
    short_versions[at - 1] = 0xa3;
    let many = [&[7, 128][..], &[0, 1].repeat(128), &[8; 128]].concat();
    let accusation = Message::Dead(Accusation {
        incarnation: u32::MAX,
        node: "b".to_owned(),
        from: "c".to_owned(),
    });
    let rows = [
        ("another cluster", alive(1, "other")),
        ("incarnation 0", alive(0, CLUSTER)),
        ("versions of three bytes", short_versions),
        ("no refutation", wire::encode(&accusation, CLUSTER)),
        ("too many parts", many),
        ("an empty part", vec![7, 2, 0, 2, 0, 0, 8, b'x']),
        ("a part cut off", vec![7, 2, 0, 2, 0, 9, 8, b'x']),
        ("bytes after the end", [&good[..], b"x"].concat()),
        ("checksum of nothing", vec![12, 0, 0, 0, 0]),
        ("wrong checksum", vec![12, 0, 0, 0, 0, 8]),
        ("nothing", Vec::new()),
        ("a label", vec![244, 1, b'x', 8]),
        ("an unknown type", vec![99, 0x80]),
        (
            "new string forms",
            b"\x00\x82\xa4Node\xd9\x01b\xa5SeqNo\x07".to_vec(),
        ),
        ("too long", vec![8; 1408]),
    ];
    for (row, datagram) in rows {
        assert!(wire::read_datagram(&datagram, CLUSTER).is_err(), "{row}");
    }
    for (row, stream) in [
        ("encrypted", vec![10, 0, 0, 0, 1, 0]),
        ("an error reply", b"\x0d\x81\xa5Error\xa1x".to_vec()),
    ] {
        let read = wire::read_stream(&stream, CLUSTER);
        assert!(matches!(read, Err(Problem::Bad(_))), "{row}: {read:?}");
    }
}

#[test]
fn rejects_records_that_go_would_drop() {
    let now = Instant::now();
    let good = record("a", Ipv4Addr::LOCALHOST, "1", "web", Status::Alive);
    let good = serde_json::to_string(&good).expect("JSON");
    assert!(LegacyRecord::decode(good.as_bytes()).is_ok());
    for (old, new) in [
        ("\"Status\":0", "\"Status\":\"0\""),
        ("\"Status\":0", "\"Status\":7"),
        ("\"Port\":32768", "\"Port\":1.5"),
        ("\"ID\":\"1\"", "\"ID\":\"\""),
        ("Z\"", "z\""),
        ("{", ""),
    ] {
        let bad = good.replacen(old, new, 1);
        assert_ne!(bad, good, "{old}");
        assert!(LegacyRecord::decode(bad.as_bytes()).is_err(), "{bad}");
    }
    let mut catalog = catalog::Catalog::new("b", CLUSTER, Timing::GO, now);
    assert!(catalog.merge_state(b"{}").is_err());
    assert!(catalog.merge_state(b"\x7fSerf").is_err());
}
