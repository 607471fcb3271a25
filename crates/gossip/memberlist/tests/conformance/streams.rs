//! Tests of connections against a scripted peer.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex};

use memberlist::PeerRequestErrorKind;

use crate::support::*;

/// Like [`ask`], but the sender closes its side after the request.
async fn ask_and_close(to: &Handle, request: &[u8]) -> Vec<u8> {
    let mut stream = open(1, to, request).await;
    // The member may have closed the connection already.
    let _ = stream.shutdown().await;
    read_until_closed(&mut stream).await
}

/// Joins a scripted peer that answers with `reply`. Returns the outcome and the request.
async fn join_script(member: &Handle, reply: Vec<u8>) -> (memberlist::JoinOutcome, StreamMessage) {
    let (listener, _, addr) = listen().await;
    let seeds = [addr];
    tokio::join!(member.join(&seeds), respond(&listener, |_| reply))
}

/// Records the `join` flag of every call.
#[derive(Default)]
struct JoinFlags(Mutex<Vec<bool>>);

impl Delegate for JoinFlags {
    fn local_state(&self, join: bool) -> Bytes {
        self.0.lock().expect("not poisoned").push(join);
        Bytes::from_static(b"our state")
    }
}

#[tokio::test]
async fn reply_has_the_table_from_before_the_merge() {
    let (a, _events_rx) = start_a(|config| config.probe_interval = Duration::ZERO).await;
    ask(1, &a, &exchange(true, vec![entry("joiner", 5, 1)], "")).await;
    wait_for_members(&[&a], &["a", "joiner"]).await;
    // A restarted joiner learns its earlier incarnation from the reply.
    let nodes = vec![entry("joiner", 9, 1), entry("another", 1, 2)];
    let reply = read_table(&ask(1, &a, &exchange(true, nodes, "")).await);
    assert!(reply.nodes.contains(&entry("joiner", 5, 1)), "{reply:?}");
    assert_eq!(reply.nodes.len(), 2, "{reply:?}");
    wait_for_members(&[&a], &["a", "another", "joiner"]).await;
    assert_eq!(a.members()[2].incarnation, 9);
}

#[tokio::test]
async fn join_flag_is_taken_from_the_request() {
    let flags = Arc::new(JoinFlags::default());
    let (a, mut events_rx) = start_with(loopback("a"), flags.clone()).await;
    for (join, state) in [(true, "one"), (false, ""), (false, "three")] {
        let reply = ask(1, &a, &exchange(join, vec![entry("b", 1, 1)], state)).await;
        let reply = read_table(&reply);
        assert_eq!(reply.join, join, "echoed");
        assert_eq!(&reply.user_state[..], b"our state");
    }
    assert_eq!(next_state(&mut events_rx).await, ("one".into(), true));
    // An empty state causes no event.
    let next = next_state(&mut events_rx).await;
    assert_eq!(next, ("three".into(), false));

    // The initiator uses the flag of its own request, regardless of the answer.
    let reply = exchange(false, vec![entry("c", 1, 1)], "four");
    let (outcome, request) = join_script(&a, reply).await;
    assert_eq!(outcome.contacted, 1, "{outcome:?}");
    assert!(matches!(request, StreamMessage::PushPull(request) if request.join));
    assert_eq!(next_state(&mut events_rx).await, ("four".into(), true));
    assert_eq!(*flags.0.lock().unwrap(), [true, false, false, true]);
}

#[tokio::test]
async fn another_cluster_gets_no_reply_and_is_not_merged() {
    let (a, mut events_rx) = start(loopback("a")).await;
    let foreign = push_pull_message(true, vec![entry("b", 1, 1)], "foreign");
    let named = encode_stream(&StreamMessage::PushPull(foreign), "other", true);
    let nameless = push_pull_header(b"\x00", b"\x00");
    for request in [&named, &nameless] {
        assert_eq!(ask(1, &a, request).await, b"");
    }
    wait_for_malformed_counts(&a, &[("cluster", 2)]).await;
    // The other cluster is also rejected when this node initiates the exchange.
    let (outcome, _) = join_script(&a, named.clone()).await;
    assert_eq!((outcome.contacted, outcome.errors.len()), (0, 1));
    assert!(outcome.errors[0].1.reason.contains("other"), "{outcome:?}");
    assert_eq!(a.members().len(), 1);
    // The next state delivered is the first one that was accepted.
    ask(1, &a, &exchange(false, vec![], "ours")).await;
    assert_eq!(next_state(&mut events_rx).await, ("ours".into(), false));
}

#[tokio::test]
async fn message_shorter_than_declared_is_dropped() {
    let (a, _events_rx) = start(loopback("a")).await;
    let message = StreamMessage::PushPull(push_pull_message(
        false,
        vec![entry("b", 1, 1)],
        "some state",
    ));
    let whole = encode_stream(&message, "default", false);
    for cut in [whole.len() - 1, whole.len() - 10, 30, 2] {
        assert_eq!(ask_and_close(&a, &whole[..cut]).await, b"", "{cut}");
    }
    wait_for_malformed_counts(&a, &[("stream", 4)]).await;
    assert_eq!(a.members().len(), 1);
    assert_eq!(a.stats().node.merges, 0);
}

/// Delegate that blocks every call until the gate is open.
#[derive(Default)]
struct Gate {
    waiting: AtomicUsize,
    open: Mutex<bool>,
    opened: Condvar,
}

impl Delegate for Gate {
    fn local_state(&self, _join: bool) -> Bytes {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let open = self.open.lock().expect("not poisoned");
        drop(self.opened.wait_while(open, |open| !*open));
        Bytes::new()
    }
}

/// Opens the gate when dropped.
struct Opener(Arc<Gate>);

impl Drop for Opener {
    fn drop(&mut self) {
        if let Ok(mut open) = self.0.open.lock() {
            *open = true;
        }
        self.0.opened.notify_all();
    }
}

/// Starts a member whose 32 concurrent exchanges are blocked until the `Opener` is dropped. That
/// happens also when the test fails: the runtime cannot stop before the blocked calls return.
async fn start_busy(tcp_timeout: Duration) -> (Handle, Events, Opener, Vec<TcpStream>) {
    let gate = Arc::new(Gate::default());
    let opener = Opener(gate.clone());
    let mut config = loopback("a");
    config.tcp_timeout = tcp_timeout;
    let (a, events_rx) = start_with(config, gate.clone()).await;
    let streams = open_exchanges(&a, 0..32).await;
    let is_full = || gate.waiting.load(Ordering::SeqCst) == 32;
    until("32 open exchanges", is_full).await;
    (a, events_rx, opener, streams)
}

async fn open_exchanges(to: &Handle, numbers: std::ops::Range<u8>) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for number in numbers {
        // One address alone may not have this many connections.
        streams.push(open(2 + number / 12, to, &exchange(false, vec![], "")).await);
    }
    streams
}

#[tokio::test]
async fn at_most_32_exchanges_run_and_96_wait() {
    let (a, _events_rx, opener, mut streams) = start_busy(2 * PATIENCE).await;
    streams.extend(open_exchanges(&a, 32..129).await);
    wait_for_malformed_counts(&a, &[("stream_busy", 1)]).await;
    assert_eq!(opener.0.waiting.load(Ordering::SeqCst), 32);
    let (b, _events_rx) = start(loopback("b")).await;
    let error = join_fails(&b, a.local_addr()).await;
    assert_eq!(error.kind, PeerRequestErrorKind::Busy);
    assert!(!error.suggests_key_mismatch());
    assert!(b.stats().malformed.is_empty());
    drop(opener);
    for stream in &mut streams {
        read_until_closed(stream).await;
    }
    until("128 exchanges", || a.stats().exchanges_in == 128).await;
    join(&b, &a).await;
}

#[tokio::test]
async fn exchange_that_waits_too_long_is_rejected_as_busy() {
    let (a, _events_rx, _opener, _streams) = start_busy(Duration::from_secs(4)).await;
    let mut config = loopback("b");
    config.tcp_timeout = PATIENCE;
    let (b, _events_rx) = start(config).await;
    let error = join_fails(&b, a.local_addr()).await;
    assert_eq!(error.kind, PeerRequestErrorKind::Busy);
}

#[tokio::test]
async fn stream_ping_is_answered_for_own_or_empty_name() {
    for compression in [false, true] {
        let (a, _events_rx) = start_a(|config| config.compression = compression).await;
        for (name, answered) in [("a", true), ("", true), ("b", false)] {
            for compressed in [false, true] {
                let request = StreamMessage::Ping(ping_body(42, name));
                // The cluster name does not matter.
                let request = encode_stream(&request, "other", compressed);
                let reply = ask(1, &a, &request).await;
                let expected = encode_stream(&stream_ack(42), "", compression);
                let expected = if answered { &expected[..] } else { b"" };
                assert_eq!(reply, expected, "{name:?}");
            }
        }
        until("two counted", || a.stats().stream_pings_for_others == 2).await;
        assert_eq!(a.stats().node.pings_for_others, 0);
        wait_for_malformed_counts(&a, &[]).await;
    }
}

#[tokio::test]
async fn stream_ack_needs_the_right_sequence_number() {
    for right in [true, false] {
        let (a, _events_rx) = start_a(|config| config.probe_interval = 500 * MS).await;
        // Datagrams reach the peer and stay unread.
        let (listener, _silent, addr) = listen().await;
        let reply = move |request: &StreamMessage| match request {
            StreamMessage::Ping(ping) => {
                encode_stream(&stream_ack(ping.seq_no ^ u32::from(!right)), "", false)
            }
            _ => exchange(false, vec![], ""),
        };
        let script = tokio::spawn(async move {
            loop {
                respond(&listener, reply).await;
            }
        });
        let request = exchange(false, vec![entry("b", 1, addr.port())], "");
        ask(1, &a, &request).await;
        until("a round ends", || {
            let node = a.stats().node;
            node.probes_failed + node.probes_answered_by_tcp_only > 0
        })
        .await;
        let node = a.stats().node;
        assert_eq!(node.probes_answered_by_tcp_only > 0, right);
        assert_eq!(node.suspicions > 0, !right);
        script.abort();
    }
}

#[tokio::test]
async fn message_by_stream_is_delivered_whole_or_not_at_all() {
    let (a, mut events_rx) = start(loopback("a")).await;
    let user =
        |content: &'static str| encode_stream(&StreamMessage::User(content.into()), "", false);
    let long = message_with_fields(8, &[("UserMsgLen", b"\xce\x00\x10\x00\x01")]);
    let short = user("short");
    for request in [&user("")[..], &long, &short[..short.len() - 1]] {
        assert_eq!(ask_and_close(&a, request).await, b"");
    }
    wait_for_malformed_counts(&a, &[("stream", 2)]).await;
    assert_eq!(ask(1, &a, &user("good")).await, b"");
    assert_eq!(next_message(&mut events_rx).await, "good");
}

#[tokio::test]
async fn error_reply_of_a_peer_is_reported() {
    let (a, _events_rx) = start(loopback("a")).await;
    let reply = encode_stream(&StreamMessage::Error("no \x1bkey".to_owned()), "", true);
    let (outcome, _) = join_script(&a, reply).await;
    assert_eq!(outcome.contacted, 0);
    let reason = &outcome.errors[0].1.reason;
    assert!(reason.contains("no  key"), "{reason}");
    wait_for_malformed_counts(&a, &[("stream_refused", 1)]).await;
}

#[tokio::test]
async fn empty_and_unknown_messages_get_no_reply() {
    let (a, _events_rx) = start(loopback("a")).await;
    assert_eq!(ask_and_close(&a, b"").await, b"");
    assert_eq!(ask(1, &a, b"\x63").await, b"");
    wait_for_malformed_counts(&a, &[("unknown_type", 1)]).await;
    assert_eq!(a.stats().streams_in, 2);
}

#[tokio::test]
async fn table_without_a_cluster_name_is_accepted_if_configured() {
    let (a, mut events_rx) = start_a(|config| config.accept_missing_cluster_name = true).await;
    // As HashiCorp's library writes it, with signed integers.
    let head = push_pull_header(b"\x00", b"\xd1\x00\x05");
    read_table(&ask(1, &a, &[&head[..], b"state"].concat()).await);
    assert_eq!(next_state(&mut events_rx).await, ("state".into(), false));
}
