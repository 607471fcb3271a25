//! Runs the fuzz targets without a fuzzer: on their corpora, and on inputs generated from a seed.

use std::{fs, panic::catch_unwind, path::Path};

use data_encoding::BASE64;
use proptest::{collection::vec, prelude::*, sample::select};

use super::{http1, tunnel};

fn run_corpus(target: &str, body: fn(&[u8])) {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../fuzz/corpus");
    let corpus = fs::read_to_string(corpora.join(format!("{target}.txt"))).unwrap();
    assert!(!corpus.is_empty(), "{target} has no corpus");
    for line in corpus.lines() {
        let (name, encoded) = line.split_once(' ').unwrap();
        let input = BASE64.decode(encoded.as_bytes()).unwrap();
        assert!(catch_unwind(|| body(&input)).is_ok(), "{name}");
    }
}

#[test]
fn corpus_of_http1_has_no_finding() {
    run_corpus("http1", http1);
}

#[test]
fn corpus_of_tunnel_has_no_finding() {
    run_corpus("tunnel", tunnel);
}

/// A small number, or one at which arithmetic overflows.
fn number() -> impl Strategy<Value = u64> {
    let large = vec![u64::from(u32::MAX), u64::MAX / 2, u64::MAX];
    prop_oneof![0..8_u64, select(large)]
}

/// A message that begins with one of the `lines`. Its fields may contradict each other and its
/// body.
fn message(lines: &'static [&'static str]) -> impl Strategy<Value = String> {
    const FIELDS: &[&str] = &[
        "Transfer-Encoding: chunked",
        "Transfer-Encoding: chunked, identity",
        "Content-Length : 3",
        "Connection: close",
        "Connection: keep-alive, content-length, x",
        "Connection: upgrade\r\nUpgrade: websocket",
        "TE: trailers",
        "X: a\nY: b",
        "X: a\r\n Content-Length: 3",
        "Content-Length:\r\n\t3",
    ];
    let field = prop_oneof![
        3 => select(FIELDS).prop_map(str::to_owned),
        1 => Just(FIELDS[0].to_owned()),
        2 => number().prop_map(|length| format!("Content-Length: {length}")),
        2 => number().prop_map(|secs| format!("Keep-Alive: timeout={secs}")),
        1 => number().prop_map(|hops| format!("Max-Forwards: {hops}")),
    ];
    let chunk = prop_oneof![
        6 => "[a-z\r\n]{1,20}".prop_map(|data| format!("{:X};x\r\n{data}\r\n", data.len())),
        1 => number().prop_map(|size| format!("{size:x}\r\nabc\r\n")),
    ];
    const ENDS: &[&str] = &["", "0\r\n\r\n", "0\r\nSum: 1\r\nHost: x\r\n\r\n", "0\n\n"];
    let parts = (
        select(lines),
        vec(field, 0..4),
        vec(chunk, 0..3),
        select(ENDS),
    );
    parts.prop_map(|(line, mut fields, chunks, end)| {
        fields.push("Host: w\r\n\r\n".to_owned());
        format!("{line}\r\n{}{}{end}", fields.join("\r\n"), chunks.concat())
    })
}

/// A frame of a tunnel: data, a datagram, the end of a stream, or another signal.
fn frame() -> impl Strategy<Value = Vec<u8>> {
    let framed = |data: Vec<u8>| [&(data.len() as u32).to_be_bytes()[..], &data].concat();
    let signals = vec![
        0,
        0,
        0,
        u32::MAX,
        u32::MAX - 1,
        u32::MAX - 2,
        65_536,
        65_537,
    ];
    prop_oneof![
        vec(any::<u8>(), 1..40).prop_map(framed),
        Just(framed(b"\0\0\0\x01\0\x02hi".to_vec())),
        select(signals).prop_map(|signal| signal.to_be_bytes().to_vec()),
    ]
}

const REQUESTS: &[&str] = &[
    "POST / HTTP/1.1",
    "GET http://a/b HTTP/1.0",
    "\r\nOPTIONS * HTTP/1.1",
];
const RESPONSES: &[&str] = &[
    "HTTP/1.1 200 OK",
    "HTTP/1.0 200",
    "HTTP/1.1 204 No Content",
    "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK",
];

proptest! {
    #[test]
    fn requests_are_relayed_unambiguously(mut parameters: [u8; 12], texts in vec(message(REQUESTS), 1..4)) {
        parameters[0] &= !1;
        http1(&[&parameters, texts.concat().as_bytes()].concat());
    }

    #[test]
    fn responses_are_relayed_unambiguously(mut parameters: [u8; 12], text in message(RESPONSES)) {
        parameters[0] |= 1;
        http1(&[&parameters, text.as_bytes()].concat());
    }

    #[test]
    fn streams_of_a_tunnel_are_complete_only_if_intact(parameters: [u8; 12], frames in vec(frame(), 0..12)) {
        tunnel(&[&parameters[..], &frames.concat()].concat());
    }
}
