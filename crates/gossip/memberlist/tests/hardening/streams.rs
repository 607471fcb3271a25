//! Tests of connections that are slow, too many, misdirected or from networks that are not allowed.

use std::time::Instant;

use memberlist::{
    APP_CONNECTION_FIRST_BYTE, NonGossipConnectionSenders, PeerRequestErrorKind, PortSharingOptions,
};
use tokio::sync::mpsc;

use crate::support::*;

/// Maximum number of connections, in total and from one address.
const INBOUND_MAX: u64 = 256;
const INBOUND_PER_ADDRESS_MAX: u64 = 16;

/// Writes these bytes one by one until the peer closes the connection. Returns its reply.
async fn drip(mut stream: TcpStream, bytes: Vec<u8>) -> Vec<u8> {
    let (mut from, mut to) = stream.split();
    let write = async {
        for byte in bytes {
            // The connection may be closed already.
            let _ = to.write_u8(byte).await;
            tokio::time::sleep(20 * MS).await;
        }
        std::future::pending().await
    };
    tokio::select! { reply = write => reply, reply = read_until_closed(&mut from) => reply }
}

#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn slow_senders_are_closed_at_the_deadline() {
    let timeout = 2 * SECOND;
    let (a, _events_rx) = start_a(|config| config.tcp_timeout = timeout).await;
    let begun = Instant::now();
    // The last sender's message is too long to be decoded inline.
    let compressed = [&b"\x09\x81\xa3Buf\xda\xff\xff"[..], &[0; 1000]].concat();
    let entries = message_with_fields(
        6,
        &[("ClusterName", b"\xa7default"), ("Nodes", b"\xcd\x10\x00")],
    );
    let mut senders = tokio::task::JoinSet::new();
    for (start, repeated) in [
        (&b""[..], &b""[..]),
        (b"\x06\x84", b""),
        (b"\x06\xdf\x00\x01\x00\x00", b"\xa1x\xc0"),
        (&entries, b"\x81\xa4Name\xa1n"),
        (&compressed, b"\0"),
    ] {
        senders.spawn(drip(open(2, &a, start).await, repeated.repeat(4000)));
    }
    assert_ne!(
        ask(2, &a, &stream_ping("a")).await,
        b"",
        "others are served"
    );
    assert_eq!(senders.join_all().await, [b""; 5]);
    assert!((timeout..10 * timeout).contains(&begun.elapsed()));
    wait_for_malformed_counts(&a, &[("stream_timeout", 5)]).await;
    assert_eq!((a.stats().streams_in, a.stats().streams_failed), (6, 5));
}

/// Returns bytes that do not compress well.
fn noise(bytes: u64) -> Bytes {
    let byte = |at: u64| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
    (0..bytes).map(byte).collect()
}

/// Long messages, which are decoded on a blocking thread, also arrive.
#[tokio::test]
async fn long_states_are_exchanged_in_every_envelope() {
    let state = Arc::new(State(noise(200_000)));
    // Compression of initiator and responder, keys, label.
    for (compression, fills, label) in [
        ([false, false], &[][..], ""),
        ([true, false], &[], ""),
        ([false, true], &[], ""),
        ([true, true], &[], "blue"),
        ([false, false], &[1], ""),
        ([true, true], &[1], "blue"),
    ] {
        let [mut a, mut b] = ["a", "b"].map(|name| keyed_config(name, label, fills));
        [a.compression, b.compression] = compression;
        let (a, mut a_events_rx) = start_with(a, state.clone()).await;
        let (b, mut b_events_rx) = start_with(b, state.clone()).await;
        join(&a, &b).await;
        wait_for_members(&[&a, &b], &["a", "b"]).await;
        for (member, events_rx) in [(&a, &mut a_events_rx), (&b, &mut b_events_rx)] {
            assert_eq!(next_state(events_rx).await, (state.0.clone(), true));
            wait_for_malformed_counts(member, &[]).await;
        }
    }
}

#[tokio::test]
async fn stalled_reader_is_closed_at_the_deadline() {
    let mut config = loopback("a");
    config.tcp_timeout = 500 * MS;
    config.compression = false;
    // More than the socket buffers hold.
    let (a, _events_rx) = start_with(config, Arc::new(State(vec![0; 16 * MIB].into()))).await;
    let request = exchange(false, vec![entry("phantom", 1, 1)], "");
    let _stream = open(2, &a, &request).await;
    wait_for_malformed_counts(&a, &[("stream_timeout", 1)]).await;
    // The state of a peer that does not read the whole reply is not merged.
    assert_eq!((a.members().len(), a.stats().exchanges_in), (1, 0));
}

#[tokio::test]
async fn late_first_byte_still_selects_the_protocol() {
    let (tls_tx, mut tls_rx) = mpsc::channel(1);
    let (connections_tx, mut connections_rx) = mpsc::channel(1);
    let shared = PortSharingOptions {
        app_channels: Some(NonGossipConnectionSenders {
            tls_tx,
            connections_tx,
        }),
        inherited: None,
    };
    let mut config = keyed_config("a", "", &[1]);
    config.tcp_timeout = PATIENCE;
    let started = memberlist::start_on_shared_port(config, Arc::new(State(Bytes::new())), shared);
    let (a, _events_rx, _) = started.await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..=INBOUND_PER_ADDRESS_MAX {
        silent.push(open(2, &a, b"").await);
    }
    until("silent connections count against the limits", || {
        a.stats().streams_refused == 1
    })
    .await;

    // Any one of them may have been refused, so each protocol gets two.
    let tls_handshake = 0x16;
    for (stream, byte) in silent
        .iter_mut()
        .zip([tls_handshake, APP_CONNECTION_FIRST_BYTE].repeat(2))
    {
        let _ = stream.write_u8(byte).await;
    }
    with_timeout("the tunnel", tls_rx.recv()).await.unwrap();
    with_timeout("the application's connection", connections_rx.recv())
        .await
        .unwrap();
    assert_eq!(count(&a, "plaintext"), 0);

    ask(3, &a, &stream_ping("a")).await;
    wait_for_malformed_counts(&a, &[("plaintext", 1)]).await;
}

#[tokio::test]
async fn seed_that_accepts_and_stays_silent_has_stalled() {
    let (a, _events_rx) = start_a(|config| config.tcp_timeout = SECOND).await;
    let (_listener, _socket, seed) = listen().await;
    assert_eq!(
        join_fails(&a, seed).await.kind,
        PeerRequestErrorKind::Stalled
    );
}

#[tokio::test]
async fn connection_above_the_limit_is_closed_at_once() {
    // The connections stay open until the test is over.
    let (a, _events_rx) = start_a(|config| config.tcp_timeout = PATIENCE).await;
    let mut streams = Vec::new();
    for number in 0..INBOUND_MAX {
        let from = 2 + (number / INBOUND_PER_ADDRESS_MAX) as u8;
        streams.push(open(from, &a, b"").await);
    }
    until("all are accepted", || a.stats().streams_in == INBOUND_MAX).await;
    assert_eq!(a.stats().streams_refused, 0);
    // Another source address does not help.
    assert_eq!(ask(200, &a, b"").await, b"");
    assert_eq!(
        (a.stats().streams_refused, a.stats().streams_in),
        (1, INBOUND_MAX)
    );
    // Datagrams are not affected.
    ping_and_await_ack(&socket().await, &a, 1).await;
    streams.pop();
    let ping = stream_ping("a");
    let served = async { while ask(200, &a, &ping).await.is_empty() {} };
    with_timeout("room again", served).await;
    assert_eq!(a.stats().streams_failed, 0);
}

#[tokio::test]
async fn member_answers_again_after_a_flood_of_connections() {
    let (a, _events_rx) = start(loopback("a")).await;
    let ping = stream_ping("a");

    for round in 0..20 {
        let mut storm = tokio::task::JoinSet::new();
        for number in 0..40_u8 {
            let (a, ping) = (a.clone(), ping.clone());
            storm.spawn(async move {
                let is_silent = (round + number) % 3 == 0;
                let length = if is_silent {
                    0
                } else {
                    usize::from(number) % ping.len()
                };
                let mut stream = open(2 + number % 2, &a, &ping[..length]).await;
                if !is_silent {
                    // The member may have closed the connection already.
                    let _ = stream.shutdown().await;
                }
            });
        }
        storm.join_all().await;
    }
    until("all are accepted or refused", || {
        let stats = a.stats();
        stats.streams_in + stats.streams_refused == 20 * 40
    })
    .await;
    let served = async { while ask(2, &a, &ping).await.is_empty() {} };
    with_timeout("the places are free", served).await;
}

#[tokio::test]
async fn invalid_entries_of_a_table_are_skipped_and_counted() {
    let (a, _events_rx) = start_a(|config| config.probe_interval = Duration::ZERO).await;
    let head = message_with_fields(6, &[("ClusterName", b"\xa7default"), ("Nodes", b"\x03")]);
    let [unnamed, valid] =
        [&b""[..], b"valid"].map(|name| node_map_overriding_field("Name", &msgpack_string(name)));
    let request = [
        head,
        unnamed,
        valid,
        node_map_overriding_field("State", b"\x09"),
    ]
    .concat();
    for round in 1..=2 {
        assert_ne!(ask(2, &a, &request).await, b"");
        until("skipped", || a.stats().entries_skipped == 2 * round).await;
    }
    wait_for_members(&[&a], &["a", "valid"]).await;
    until("merged", || a.stats().node.merges == 2).await;
    wait_for_malformed_counts(&a, &[]).await;
}

/// Sends the longest possible table to a member with a limit of a hundred.
#[tokio::test]
async fn longest_table_fills_only_the_member_limit() {
    let (a, _events_rx) = start_a(|config| {
        config.members_max = 100;
        config.probe_interval = Duration::ZERO;
        // On a busy machine, an unoptimised build needs more than the default to decode this table.
        config.tcp_timeout = PATIENCE;
    })
    .await;
    let nodes = (0..PUSH_PULL_ENTRIES_MAX).map(|number| entry(&number.to_string(), 1, 1));
    let (request, peer) = (exchange(false, nodes.collect(), ""), socket().await);
    let pings = async {
        for seq_no in 0..20 {
            ping_and_await_ack(&peer, &a, seq_no).await;
        }
    };
    assert_ne!(tokio::join!(ask(2, &a, &request), pings).0, b"");
    let refused = PUSH_PULL_ENTRIES_MAX as u64 - 99;
    until("the merge", || a.stats().node.members_refused == refused).await;
    let stats = a.stats();
    assert_eq!((stats.members, a.members().len()), (100, 100));
    assert_eq!((stats.malformed.len(), stats.entries_skipped), (0, 0));
    assert!(stats.membership_queue <= 100);
    // The table is full, so one more member is rejected.
    let again = exchange(false, vec![entry("one more", 1, 1)], "");
    assert_ne!(ask(2, &a, &again).await, b"");
    until("one more", || a.stats().node.members_refused == refused + 1).await;
}

#[tokio::test]
async fn traffic_from_outside_the_allowed_networks_is_dropped() {
    let allowed = vec!["127.0.0.1".parse().unwrap()];
    let (a, mut events_rx) = start_a(|config| config.allow_from = allowed).await;
    let outsider = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    for datagram in [
        &b"\x08foreign"[..],
        b"\x63",
        &encode_for_default_cluster(&ping(7, "a")),
    ] {
        send(&outsider, &a, datagram).await;
    }
    let table = exchange(false, vec![entry("phantom", 1, 1)], "foreign");
    for request in [table, golden_bytes("stream-user")] {
        assert_eq!(ask(2, &a, &request).await, b"");
    }
    until("datagrams", || a.stats().packets_not_allowed == 3).await;
    until("streams", || a.stats().streams_not_allowed == 2).await;
    assert_eq!((a.stats().streams_in, a.stats().exchanges_in), (0, 0));
    wait_for_malformed_counts(&a, &[]).await;
    // Peers in allowed networks are served as usual, and their message is the first one.
    let (b, _b_events_rx) = start(loopback("b")).await;
    join(&b, &a).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    b.broadcast(None, "allowed".into());
    assert_eq!(next_message(&mut events_rx).await, "allowed");
    assert!(outsider.try_recv(&mut [0; 64]).is_err(), "unexpected reply");
}

#[tokio::test]
async fn node_that_refuses_peers_takes_no_datagram_and_no_request() {
    let (a, mut events_rx) = start_a(|config| config.refuses_peers = true).await;
    let stranger = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    for datagram in [
        &b"\x08foreign"[..],
        &encode_for_default_cluster(&ping(7, "a")),
    ] {
        send(&stranger, &a, datagram).await;
    }
    ask(2, &a, &golden_bytes("stream-user")).await;
    let refused_rx = a.watch_refused_peer();
    let (b, _b_events_rx) = start(loopback("b")).await;
    let error = join_fails(&b, a.local_addr()).await;
    assert_eq!(error.kind, PeerRequestErrorKind::Closed);
    assert_eq!(*refused_rx.borrow(), Some([127, 0, 0, 1].into()));
    until("datagrams", || a.stats().packets_not_allowed == 2).await;
    assert_eq!((a.members().len(), b.members().len()), (1, 1));
    while let Ok(event) = events_rx.try_recv() {
        assert!(!matches!(event, Event::Message(_)), "{event:?}");
    }
    assert!(stranger.try_recv(&mut [0; 64]).is_err(), "unexpected reply");
}

#[tokio::test]
async fn join_from_outside_the_allowed_networks_is_closed_without_an_answer() {
    let (a, _a_events_rx) =
        start_a(|config| config.allow_from = vec!["127.0.0.2".parse().expect("an address")]).await;
    let (b, _b_events_rx) = start(loopback("b")).await;
    let error = join_fails(&b, a.local_addr()).await;
    // The host closes the connection before or after the first bytes arrive.
    assert!(
        [
            PeerRequestErrorKind::Reset,
            PeerRequestErrorKind::NoResponse
        ]
        .contains(&error.kind),
        "{error:?}"
    );
}
