//! Broadcasts, rounds, leaving and state exchanges.

use super::super::gossip::IMMEDIATE_BROADCASTS_MAX;
use super::super::sync::interval_factor;
use super::*;
use crate::wire::{Key, Keyring};

/// A node with gossip only, at the default pace, that has not announced itself yet.
fn gossiping() -> TestNode {
    TestNode::gossiping(1, |_| {})
}

#[test]
fn state_exchanges_are_less_frequent_in_larger_clusters() {
    let scales: Vec<u32> = [1, 32, 33, 64, 65, 128, 129, 256, 257]
        .into_iter()
        .map(interval_factor)
        .collect();
    assert_eq!(scales, [1, 1, 2, 2, 3, 3, 4, 4, 5]);
}

#[test]
fn broadcast_is_sent_at_once_and_repeated_in_rounds() {
    let mut bench = TestNode::gossiping(9, |_| {});
    bench.broadcast("news");
    let (sent, news) = (bench.transmits(), user_message(b"news"));
    // Sent to twice the usual three members while traffic is low.
    assert_eq!(count_bare(&sent, &news), 6);
    assert_eq!(BTreeSet::from_iter(receivers(&sent, &news)).len(), 6);
    assert_eq!(bench.node.user_queue_len(), 1);
    // Nine members: four transmits, one per round, to three members each.
    assert_eq!(count_bare(&bench.sent_within(SECOND * 5), &news), 4 * 3);
    assert_eq!(bench.node.user_queue_len(), 0);
}

#[test]
fn node_without_peers_has_no_rounds_until_a_member_joins() {
    let mut bench = gossiping();
    bench.broadcast("news");
    assert_eq!(bench.sent_within(SECOND * 10), []);
    assert_eq!(bench.node.poll_timeout(), None);
    // The broadcasts are still queued, as no transmit was counted.
    assert_eq!((bench.node.user_queue_len(), bench.queued("us")), (1, true));
    bench.fill(2);
    let sent = bench.sent_within(SECOND);
    assert!(receivers(&sent, &user_message(b"news")).contains(&numbered_node_address(2)));
}

#[test]
fn newer_broadcast_of_a_key_replaces_the_older() {
    let mut bench = gossiping();
    bench.fill(5);
    for payload in ["old", "new"] {
        bench.node.broadcast(Some("key".to_owned()), payload.into());
        bench.broadcast(payload);
    }
    assert_eq!(bench.node.user_queue_len(), 3);
    bench.transmits();
    let sent = bench.sent_within(SECOND * 5);
    let parts = || sent.iter().flat_map(|(_, parts)| parts);
    let count = |payload| {
        parts()
            .filter(|part| **part == user_message(payload))
            .count()
    };
    // The old broadcast without a key is not replaced.
    assert_eq!((count(b"old"), count(b"new")), (4 * 3, 2 * 4 * 3));
}

#[test]
fn eager_datagrams_stop_at_the_budget_of_the_interval() {
    let mut bench = TestNode::gossiping(9, |config| config.eager_bytes_per_interval = 10_000);
    for _ in 0..100 {
        bench.broadcast(vec![b'x'; 1000]);
    }
    // A datagram of a thousand bytes to six members, and one to three.
    assert_eq!(bench.transmits().len(), 9);
    assert_eq!(bench.node.user_queue_len(), 100);
    bench.sent_within(MS * 200);
    bench.broadcast("next");
    assert_eq!(bench.transmits().len(), 6, "a new interval");
}

#[test]
fn repeated_accusations_queue_one_refutation() {
    let mut bench = TestNode::quiet();
    for incarnation in 1..5000 {
        bench.receive(&suspect_message("us", incarnation, "n9"));
    }
    assert_eq!(bench.node.counters().refutations, 4999);
    assert_eq!(bench.node.eager.len(), IMMEDIATE_BROADCASTS_MAX);
    assert_eq!(bench.node.membership_queue_len(), 1);
}

#[test]
fn label_and_encryption_have_room_in_every_datagram() {
    let overhead = 29 + 2 + 4;
    let mut bench = TestNode::with(|config| {
        config.keyring = Key::new(&[1; 16]).ok().map(Keyring::new);
        config.label = "blue".to_owned();
        config.compression = false;
    });
    bench.fill(6);
    for number in 0..200_u32 {
        let payload = Bytes::from(format!("{number:0>100}"));
        bench.node.broadcast(Some(number.to_string()), payload);
    }
    bench.advance(SECOND * 3);
    let sizes: Vec<usize> = std::iter::from_fn(|| bench.node.poll_transmit())
        .map(|transmit| transmit.bytes.len() + overhead)
        .collect();
    assert!(sizes.iter().all(|size| *size <= 1400 + 7), "{sizes:?}");
    assert!(sizes.iter().any(|size| *size > 1300), "the room is used");

    // The longest message that fits, and one that does not.
    for (length, by_stream) in [(1395 - overhead, 0), (1396 - overhead, 1)] {
        bench.broadcast(vec![b'm'; length]);
        assert_eq!(bench.node.counters.broadcasts_by_stream, by_stream);
    }
}

#[test]
fn without_broadcasts_no_gossip_timer_is_armed() {
    let mut bench = gossiping();
    bench.fill(9);
    assert!(bench.node.poll_timeout().is_some());
    bench.advance(SECOND * 5);
    assert_eq!(bench.node.membership_queue_len(), 0);
    assert_eq!(bench.node.poll_timeout(), None);
    bench.receive(&suspect_message("n2", 1, "n9"));
    let rounds = bench.node.timers.iter();
    let rounds = rounds.filter(|(_, timer)| **timer == Timer::Gossip).count();
    assert_eq!(rounds, 1);
}

#[test]
fn rounds_keep_their_phase_after_an_idle_period() {
    let mut bench = gossiping();
    bench.fill(9);
    let first = bench.node.poll_timeout().expect("own announcement");
    let interval = bench.node.config.gossip_interval;
    for (millis, silence) in [(5_000, 37), (1, 3_600_000), (199, 1000), (0, 4321)] {
        bench.advance(SECOND * 5 + MS * silence + MS * millis);
        assert_eq!(bench.node.poll_timeout(), None, "silent");
        bench.broadcast("news");
        let next = bench.node.poll_timeout().expect("a queued broadcast");
        assert!(next > bench.now && next <= bench.now + interval);
        assert_eq!((next - first).as_nanos() % interval.as_nanos(), 0);
    }
}

#[test]
fn byte_budget_is_reset_after_an_idle_period() {
    let mut bench = TestNode::gossiping(9, |_| {});
    let budget = bench.node.config.eager_bytes_per_interval;
    for _ in 0..1000 {
        bench.broadcast(vec![b'x'; 1000]);
        bench.transmits();
    }
    assert!(bench.node.eager_bytes_spent + 4 * 1000 > budget, "spent");
    bench.sent_within(SECOND * 60);
    assert_eq!(bench.node.poll_timeout(), None, "silent");
    bench.broadcast("news");
    assert_eq!(bench.transmits().len(), 6);
}

#[test]
fn round_armed_with_an_old_time_does_not_count_as_a_pause() {
    let mut bench = TestNode::gossiping(9, |_| {});
    // No timer fires for an hour, and then an input arrives without a time.
    bench.now += SECOND * 3600;
    bench.broadcast("news");
    bench.step();
    assert_eq!(bench.node.counters().late_wakeups, 0);
    assert_eq!(bench.node.health_score(), 0);
}

#[test]
fn gossip_reaches_suspects() {
    // The suspicion lasts, and no ping carries the broadcast.
    let mut bench = TestNode::gossiping(2, |config| config.probe_interval = SECOND * 3600);
    bench.receive(&suspect_message("n2", 1, "n9"));
    bench.broadcast("news");
    // The eager datagram is no part of a round.
    bench.transmits();
    let sent = bench.sent_within(SECOND);
    assert!(receivers(&sent, &user_message(b"news")).contains(&numbered_node_address(2)));
    assert_eq!(bench.state("n2"), Some((NodeState::Suspect, 1)));
}

#[test]
fn gossip_reaches_dead_members_but_not_left_ones() {
    let mut bench = gossiping();
    bench.announce(alive_for_numbered_node(2, 1));
    bench.announce(alive_for_numbered_node(3, 1));
    bench.receive(&dead_message("n2", 1, "n9"));
    bench.receive(&dead_message("n3", 1, "n3"));
    bench.transmits();
    bench.advance(SECOND * 29);
    let to: BTreeSet<SocketAddr> = bench.transmits().iter().map(|(to, _)| *to).collect();
    assert_eq!(to, BTreeSet::from([numbered_node_address(2)]));
    bench.advance(SECOND * 2);
    bench.broadcast("news");
    assert_eq!(bench.sent_within(SECOND * 2), []);
}

#[test]
fn long_broadcasts_go_by_stream_or_are_dropped() {
    // Length, then the numbers of broadcasts that are queued, sent by stream and dropped.
    for (length, queued, by_stream, too_long) in
        [(1395, 1, 0, 0), (1396, 0, 1, 0), ((1 << 20) + 1, 0, 0, 1)]
    {
        let mut bench = TestNode::quiet();
        bench.fill(3);
        bench.broadcast(vec![0; length]);
        assert_eq!(bench.node.user_queue_len(), queued, "{length}");
        assert_eq!(bench.requests().len() as u64, 2 * by_stream, "{length}");
        assert_eq!(bench.node.counters().broadcasts_by_stream, by_stream);
        assert_eq!(bench.node.counters().broadcasts_too_long, too_long);
    }
}

#[test]
fn leave_is_announced_and_waits_for_its_transmission() {
    let mut bench = TestNode::gossiping(6, |_| {});
    bench.events();
    bench.node.leave(bench.now);
    bench.node.leave(bench.now);
    let goodbye = dead_message("us", 1, "us");
    let sent = bench.transmits();
    let notified = BTreeSet::from_iter(receivers(&sent, &goodbye));
    assert_eq!(notified.len(), 5, "all members of a small cluster");
    assert!(bench.node.is_leave_message_pending());
    assert!(matches!(&bench.events()[..], [Event::Left(us)] if us.state == NodeState::Left));
    let rounds = (0..20).position(|_| {
        bench.advance(MS * 200);
        !bench.node.is_leave_message_pending()
    });
    assert_eq!(rounds, Some(3), "four transmits");
    // The node still answers until the shutdown.
    bench.transmits();
    bench.receive(&ping(7, "us"));
    assert_eq!(bench.transmits().len(), 1);
}

#[test]
fn leave_without_peers_completes_at_once() {
    let mut bench = TestNode::with(|_| {});
    bench.node.leave(bench.now);
    assert!(!bench.node.is_leave_message_pending());
}

#[test]
fn seeds_are_tried_again_until_one_answers() {
    let mut bench = TestNode::with(|config| {
        config.probe_interval = Duration::ZERO;
        config.push_pull_interval = Duration::ZERO;
    });
    bench.node.add_seeds(
        bench.now,
        &[numbered_node_address(2), numbered_node_address(1)],
    );
    bench.advance(SECOND * 3);
    assert_eq!(bench.requests(), [exchange(2, true, true)], "not itself");
    bench.advance(SECOND * 300);
    let attempts = bench.requests().len();
    assert!(
        (25..=38).contains(&attempts),
        "about every ten seconds: {attempts}"
    );
    bench.announce(alive_for_numbered_node(2, 1));
    bench.advance(SECOND * 300);
    assert_eq!(bench.requests(), [], "the seed is a member now");
}

#[test]
fn reaped_member_is_contacted() {
    let mut bench = TestNode::with(|config| config.push_pull_interval = Duration::ZERO);
    bench.fill(3);
    bench.receive(&dead_message("n2", 1, "n9"));
    bench.receive(&dead_message("n3", 1, "n3"));
    bench.advance(SECOND * 120);
    assert_eq!(
        (bench.state("n2"), bench.state("n3")),
        (None, None),
        "reaped"
    );
    let requests = bench.requests();
    assert!(!requests.is_empty());
    for request in requests {
        let StreamRequest::Ping { to, .. } = request else {
            panic!("{request:?}")
        };
        assert_eq!(to, numbered_node_address(2), "not the one that left");
    }
}

#[test]
fn burst_delays_other_sources_by_at_most_one_round() {
    let mut bench = TestNode::gossiping(5, |config| config.eager_bytes_per_interval = 0);
    let burst = (0..1000).map(|number| ("burst", number, number % 2 == 0));
    for (source, number, urgent) in burst.chain([("other", 0, false)]) {
        let key = format!("{source} {urgent} {number}");
        let content = format!("{key} {}", "x".repeat(280)).into();
        let priority = BroadcastPriority {
            source: source.to_owned(),
            urgent,
            brief: None,
        };
        bench
            .node
            .broadcast_with_priority(Some(key), content, &priority);
    }
    let sent = bench.sent_within(bench.node.config.gossip_interval);
    let count = |prefix: &[u8]| {
        let parts = sent.iter().flat_map(|(_, parts)| parts);
        parts
            .filter(|part| encode_for_default_cluster(part)[1..].starts_with(prefix))
            .count()
    };
    assert!(count(b"") < 1000, "a round has no room for the burst");
    assert!(count(b"other") > 0);
    // Urgent messages make up at least about half of those sent.
    assert!(count(b"burst false") * 2 <= count(b"") + 2);
}

#[test]
fn full_queue_keeps_the_announcement_of_this_node() {
    let mut bench = TestNode::quiet();
    for number in 0..3000 {
        bench.announce(alive_at(&format!("m{number}"), numbered_node_address(7), 1));
    }
    let counters = bench.node.counters();
    let queued = bench.node.membership_queue_len() as u64;
    assert_eq!(queued + counters.announcements_overflowed, 3001);
    assert!(queued < 1500);
    assert!(bench.queued("us"));
    assert_eq!(bench.node.members().len(), 3001, "all are members");
}
