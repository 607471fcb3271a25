//! Floods of datagrams: each is counted once, no queue grows without limit, and other peers are
//! still answered.
//!
//! The system drops datagrams that exceed a socket's buffer, and the member cannot count them.
//! Tests that compare counters with the number sent keep no more datagrams in flight than the
//! smallest buffer holds.

use crate::support::*;

/// Maximum number of datagrams in flight.
const WINDOW: u64 = 100;

/// Sends these datagrams in turn, `count` in total. After each window another peer sends a ping
/// and must be answered.
async fn flood(to: &Handle, datagrams: &[&[u8]], count: u64) {
    let (sender, peer) = (socket().await, socket().await);
    for (number, datagram) in (1..=count).zip(datagrams.iter().cycle()) {
        send(&sender, to, datagram).await;
        if number % WINDOW == 0 {
            ping_and_await_ack(&peer, to, number as u32).await;
        }
    }
}

#[tokio::test]
async fn flood_of_datagrams_is_counted_and_other_peers_are_answered() {
    const EACH: u64 = 5000;
    // The member sends nothing by itself.
    let (a, _events_rx) = start_a(|config| config.probe_interval = Duration::ZERO).await;
    let (ours, foreign) = (
        encode_for_default_cluster(&ping(9, "a")),
        encode_for_default_cluster(&ping(9, "b")),
    );
    flood(&a, &[b"\x63", &ours, b"\x07\x02\x00", &foreign], 4 * EACH).await;
    let pings = 4 * EACH / WINDOW;
    until("all are answered", || {
        let stats = a.stats();
        let acks = stats.packets_out + stats.packets_unsent;
        acks == EACH + pings && stats.node.pings_for_others == EACH
    })
    .await;
    wait_for_malformed_counts(&a, &[("compound_table", EACH), ("unknown_type", EACH)]).await;
    let stats = a.stats();
    assert_eq!(stats.packets_in, 4 * EACH + pings);
    assert_eq!((stats.membership_queue, stats.user_queue), (0, 0));
}

#[tokio::test]
async fn flood_causes_no_false_death() {
    let (a, mut a_events_rx) = start(loopback("a")).await;
    let (b, mut b_events_rx) = start(loopback("b")).await;
    join(&b, &a).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    flood(
        &a,
        &[b"\x63", &encode_for_default_cluster(&ping(9, "a"))],
        30_000,
    )
    .await;
    wait_for_probes(&[&a, &b]).await;
    assert_no_member_left(&mut a_events_rx);
    assert_no_member_left(&mut b_events_rx);
}

/// Overflows the socket's buffer. The datagrams that arrive are counted all the same, and
/// afterwards the member works as before.
#[tokio::test]
async fn received_datagrams_of_a_flood_are_counted_once() {
    let (a, _events_rx) = start_a(|config| config.probe_interval = Duration::ZERO).await;
    // The member runs on this thread, so it reads nothing meanwhile.
    let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..20_000 {
        // A full send buffer is not a failure of the member.
        let _ = sender.send_to(b"\x63", a.local_addr());
    }
    // While the socket's buffer is full, a ping would be lost.
    until("there is room", || a.stats().packets_in >= WINDOW).await;
    let mut read = 0;
    until("the buffer is empty", || {
        std::mem::replace(&mut read, a.stats().packets_in) == read
    })
    .await;
    ping_and_await_ack(&socket().await, &a, 1).await;
    wait_for_malformed_counts(&a, &[("unknown_type", a.stats().packets_in - 1)]).await;
}

/// The queue for a slow application has a fixed size; each message beyond it is counted.
#[tokio::test]
async fn slow_application_loses_only_counted_messages() {
    let (a, mut events_rx) = start_a(|config| config.handoff_queue_depth = 16).await;
    flood(&a, &[b"\x08flood"], 1000).await;
    // One slot in the channel is taken by the member's own join event.
    until("counted", || a.stats().messages_dropped == 1000 - 15).await;
    // Acks and membership events are not lost.
    let (b, _b_events_rx) = start(loopback("b")).await;
    join(&b, &a).await;
    wait_for_probes(&[&b]).await;
    assert_eq!(b.stats().node.probes_failed, 0);
    let mut kept = 0;
    loop {
        match event(&mut events_rx, Some).await {
            Event::Joined(member) if member.name == "b" => break,
            event => kept += u64::from(matches!(event, Event::Message(_))),
        }
    }
    assert_eq!(kept, 15);
}
