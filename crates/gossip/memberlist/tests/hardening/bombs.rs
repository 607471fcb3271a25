//! Small input that would become large: compression bombs, and huge declared lengths.

use std::time::Instant;

use crate::support::*;

/// Number of compression bombs; enough to be conclusive while keeping the test short.
const BOMBS: u8 = 30;

/// Compressed messages must be inflated on blocking threads. On the connection's own task they
/// would occupy a thread that acknowledges pings.
#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn compression_bombs_do_not_delay_acks() {
    // The bombs are inflated one at a time in a slow build, and none may time out meanwhile.
    let (a, _events_rx) = start_a(|config| config.tcp_timeout = 2 * PATIENCE).await;
    let peer = socket().await;
    let bomb = bomb(41 * MIB);
    // Time for one bomb on this machine.
    let begun = Instant::now();
    assert!(
        StreamDecoder::new(cluster_name_filter(""))
            .feed(&bomb)
            .is_err()
    );
    let one = begun.elapsed();
    let (last, head) = bomb.split_last().expect("not empty");
    let mut streams = Vec::new();
    for number in 0..BOMBS {
        streams.push(open(2 + number, &a, head).await);
    }
    until("all are accepted", || {
        a.stats().streams_in == u64::from(BOMBS)
    })
    .await;
    ping_and_await_ack(&peer, &a, 0).await;
    // All at once: nothing else runs on this thread until the last message is complete.
    for stream in &streams {
        assert_eq!(stream.try_write(&[*last]).expect("written"), 1);
    }
    let (mut slowest, mut seq_no) = (Duration::ZERO, 0);
    while a.stats().streams_failed < BOMBS.into() {
        let begun = Instant::now();
        seq_no += 1;
        ping_and_await_ack(&peer, &a, seq_no).await;
        tokio::time::sleep(10 * MS).await;
        slowest = slowest.max(begun.elapsed());
    }
    let allowed = one * BOMBS.into() * 2 / 5;
    assert!(slowest < allowed, "{slowest:?} of {allowed:?}");
    wait_for_malformed_counts(&a, &[("compression", BOMBS.into())]).await;
    assert_eq!(a.stats().streams_failed, u64::from(BOMBS));
}

/// Compressed states are charged with their inflated size, for as long as the application holds
/// them.
#[tokio::test]
async fn retained_states_are_charged_at_inflated_size() {
    let (a, mut events_rx) = start(loopback("a")).await;
    let state = exchange(false, vec![], vec![0; 20 * MIB]);
    assert!(state.len() < 40_000, "{} bytes", state.len());

    // 80 of the 128 MiB are reserved for opening messages; two states fit into the rest.
    let mut states = Vec::new();
    for from in [2, 3] {
        ask(from, &a, &state).await;
        states.push(next_state(&mut events_rx).await.0);
    }
    assert_eq!(ask(4, &a, &state).await, b"");
    wait_for_malformed_counts(&a, &[("stream_budget", 1)]).await;
    drop(states.pop());
    assert_ne!(ask(5, &a, &state).await, b"", "room again");
    states.push(next_state(&mut events_rx).await.0);
    // A slice of a state keeps the whole state.
    let parts: Vec<Bytes> = states.iter().map(|state| state.slice(..1)).collect();
    drop(states);
    assert_eq!(ask(6, &a, &state).await, b"");
    drop(parts);
    assert_ne!(ask(7, &a, &state).await, b"");
    wait_for_malformed_counts(&a, &[("stream_budget", 2)]).await;
}

/// A thousand messages may wait for a slow application: without a charge they would take a
/// gigabyte.
#[tokio::test]
async fn queued_messages_are_charged_at_inflated_size() {
    let (a, mut events_rx) = start(loopback("a")).await;
    let message = StreamMessage::User(vec![0; MIB].into());
    let message = encode_stream(&message, "default", true);
    assert!(message.len() < 4000);
    // The application does not read them for now.
    let mut sent = 0;
    while a.stats().malformed.is_empty() {
        sent += 1;
        assert!(sent < 60, "{:?}", a.stats());
        ask(2, &a, &message).await;
    }
    wait_for_malformed_counts(&a, &[("stream_budget", 1)]).await;
    assert!(sent > 40, "{sent}");
    for _ in 1..sent {
        assert_eq!(next_message(&mut events_rx).await.len(), MIB);
    }
    ask(2, &a, &message).await;
    wait_for_malformed_counts(&a, &[("stream_budget", 1)]).await;
}

/// The declared values could still arrive, at one byte each, so only the timeout ends these
/// streams.
#[tokio::test]
async fn declared_value_counts_reserve_no_memory() {
    let (a, _events_rx) = start_a(|config| config.tcp_timeout = 1000 * MS).await;
    let mut streams = Vec::new();
    for marker in [0xdd, 0xdf] {
        for length in [1_u32 << 31, u32::MAX] {
            for start in [&b"\x00\x81\xa1x"[..], b"\x09\x81\xa1x", b"\x00"] {
                let request = [start, &[marker], &length.to_be_bytes()].concat();
                streams.push(open(2, &a, &request).await);
            }
        }
    }
    // There is room for other connections while these wait.
    let state = exchange(false, vec![], vec![1; MIB]);
    assert_ne!(ask(3, &a, &state).await, b"");
    for stream in &mut streams {
        assert_eq!(read_until_closed(stream).await, b"");
    }
    // An array is not a structure, which is detected at once.
    wait_for_malformed_counts(&a, &[("msgpack", 2), ("stream_timeout", 10)]).await;
}
