//! Failure detection: rounds, relays, suspicion, pauses.

use super::*;

/// Returns a node that only probes, with `count` members including itself.
fn probing(count: u8) -> TestNode {
    let mut bench = TestNode::only(|config| {
        config.probe_interval = SECOND;
        config.watch_neighbour = false;
    });
    bench.fill(count);
    bench
}

/// A node with suspicions of the usual length that starts no probe by itself.
fn suspecting(count: u8) -> TestNode {
    let mut bench = TestNode::quiet();
    bench.node.config.probe_interval = SECOND;
    bench.fill(count);
    bench
}

/// Refuses the pings by TCP, as a host without its agent does.
fn refuse_connections(bench: &mut TestNode) {
    for request in bench.requests() {
        if let StreamRequest::Ping { ping, .. } = request {
            bench
                .node
                .handle_tcp_ping(ping.seq_no, TcpPingOutcome::Reached);
        }
    }
}

#[test]
fn every_live_member_is_probed_once_per_cycle_in_changing_order() {
    let mut bench = probing(10);
    bench.receive(&dead_message("n4", 1, "n9"));
    bench.receive(&dead_message("n5", 1, "n5"));
    let mut cycle = || -> Vec<SocketAddr> {
        (0..7)
            .map(|_| {
                let (to, seq_no, _) = bench.next_ping();
                bench.receive(&ack(seq_no));
                to
            })
            .collect()
    };
    let first_cycle = cycle();
    let second_cycle = cycle();
    for cycle in [&first_cycle, &second_cycle] {
        let mut probed = cycle.clone();
        probed.sort();
        assert_eq!(probed, [2, 3, 6, 7, 8, 9, 10].map(numbered_node_address));
    }
    assert_ne!(first_cycle, second_cycle);
}

#[test]
fn new_members_are_spread_over_the_probe_order() {
    let mut places: BTreeMap<usize, u32> = BTreeMap::new();
    for seed in 0..400 {
        let mut bench = TestNode::with(|config| config.seed = seed);
        bench.fill(5);
        let mut order = bench.node.table.in_probe_order();
        let place = order.position(|entry| entry.name == "n5");
        *places.entry(place.expect("listed")).or_default() += 1;
    }
    assert_eq!(places.len(), 5);
    assert!(
        places.values().all(|count| (50..=110).contains(count)),
        "{places:?}"
    );
}

#[test]
fn early_ack_ends_the_round_without_indirect_probes() {
    let mut bench = probing(5);
    let (_, seq_no, _) = bench.next_ping();
    bench.advance(MS * 99);
    bench.receive(&ack(seq_no));
    bench.receive(&ack(seq_no));
    bench.advance(MS * 800);
    assert_eq!((bench.transmits(), bench.requests()), (vec![], vec![]));
    assert_eq!(bench.node.counters().probes_succeeded, 1);
    assert_eq!(bench.node.counters().acks_unknown, 1, "the second");
}

/// Sent datagrams except those that only ping `target`.
fn without_pings_to(target: SocketAddr, mut sent: Sent) -> Sent {
    sent.retain(|(to, parts)| *to != target || !matches!(parts[..], [Message::Ping(_)]));
    sent
}

#[test]
fn unanswered_ping_is_repeated_until_the_round_ends() {
    let mut bench = probing(5);
    let (target, seq_no, _) = bench.next_ping();
    let again = ping(seq_no, &bench.node.member_at(target).unwrap().name);
    for _ in 1..=4 {
        assert_eq!(bench.sent_within(MS * 99), []);
        assert_eq!(bench.sent_within(MS), [(target, vec![again.clone()])]);
    }
    let sent = bench.sent_within(MS * 599);
    assert_eq!(
        without_pings_to(target, sent.clone()).len(),
        3,
        "the relays"
    );
    assert_eq!(sent.len(), 3 + 5);
    assert_eq!(bench.node.counters().pings_repeated, 9);
    bench.receive(&ack(seq_no));
    assert_eq!(bench.node.counters().probes_succeeded, 1);
    assert_eq!(bench.node.health_score(), 0);
}

#[test]
fn silent_target_is_probed_through_relays_and_by_stream() {
    let mut bench = probing(9);
    let mut old = alive_for_numbered_node(3, 2);
    old.versions = ProtocolVersions([1, 3, 2, 0, 0, 0]);
    bench.announce(old);
    bench.receive(&dead_message("n4", 1, "x"));
    let (target, seq_no, _) = bench.next_ping();
    let began = bench.now;
    bench.advance(MS * 500);
    let mut relays = Vec::new();
    for (to, parts) in without_pings_to(target, bench.transmits()) {
        let Message::IndirectPing(request) = &parts[0] else {
            panic!("{parts:?}")
        };
        assert_eq!((request.seq_no, request.target.ip()), (seq_no, target.ip()));
        assert_eq!(
            request.nack,
            to != numbered_node_address(3),
            "needs version 4"
        );
        relays.push(to);
    }
    relays.sort();
    relays.dedup();
    assert_eq!(relays.len(), 3);
    for excluded in [target, numbered_node_address(1), numbered_node_address(4)] {
        assert!(!relays.contains(&excluded), "{excluded}");
    }
    let requests = bench.requests();
    let [StreamRequest::Ping { to, ping, deadline }] = &requests[..] else {
        panic!("{requests:?}")
    };
    assert_eq!((*to, ping.seq_no), (target, seq_no));
    assert_eq!(*deadline, began + SECOND, "not later than the round");
    bench.receive(&ack(seq_no));
    assert_eq!(bench.node.counters().probes_succeeded, 1, "relayed ack");
    assert_eq!(bench.node.counters().suspicions, 0);
}

/// Runs the first probe round to its failure, in a cluster of `count` members and with `nacks`
/// received. Returns the health score after it.
fn failed_round(count: u8, nacks: u32, score: u32) -> (TestNode, u32) {
    let mut bench = probing(count);
    bench.node.awareness.adjust_score(score as i32);
    let (_, seq_no, _) = bench.next_ping();
    bench.advance(MS * 600);
    for _ in 0..nacks {
        bench.receive(&nack(seq_no));
    }
    while bench.node.counters().probes_failed == 0 {
        bench.step();
    }
    let score = bench.node.health_score();
    (bench, score)
}

#[test]
fn missing_nacks_raise_the_health_score() {
    // members, nacks, score before, score after
    let rows = [
        (2, 0, 0, 1),
        (9, 0, 0, 3),
        (9, 1, 0, 2),
        (9, 3, 0, 0),
        (9, 4, 0, 0),
        (3, 0, 0, 1),
        (3, 1, 0, 0),
        (9, 0, 6, 7),
    ];
    for (count, nacks, before, after) in rows {
        let (bench, score) = failed_round(count, nacks, before);
        assert_eq!(
            score, after,
            "{count} members, {nacks} nacks, from {before}"
        );
        assert_eq!(bench.node.counters().suspicions, 1);
    }
}

#[test]
fn poor_health_stretches_only_the_round() {
    let mut bench = probing(5);
    bench.node.awareness.adjust_score(3);
    let (target, _, _) = bench.next_ping();
    bench.advance(MS * 499);
    assert_eq!(without_pings_to(target, bench.transmits()), []);
    bench.advance(MS);
    assert_eq!(without_pings_to(target, bench.transmits()).len(), 3);
    bench.advance(MS * 3499);
    assert_eq!(bench.node.counters().probes_failed, 0);
    let sent = without_pings_to(target, bench.transmits());
    assert_eq!(sent, [], "ticks during the round wait");
    bench.advance(MS);
    assert_eq!(bench.node.counters().probes_failed, 1);
    let pings = bench.transmits();
    assert_eq!(pings.len(), 1, "one round follows: {pings:?}");
}

#[test]
fn ack_by_stream_alone_is_a_success_and_counted() {
    let mut bench = probing(5);
    let (_, seq_no, _) = bench.next_ping();
    bench.advance(MS * 600);
    let other = seq_no.wrapping_add(1);
    bench.node.handle_tcp_ping(other, TcpPingOutcome::Answered);
    bench.node.handle_tcp_ping(seq_no, TcpPingOutcome::Answered);
    bench.advance(MS * 400);
    let counters = bench.node.counters();
    assert_eq!(counters.probes_answered_by_tcp_only, 1);
    assert_eq!((counters.suspicions, bench.node.health_score()), (0, 0));
}

#[test]
fn ping_that_cannot_be_sent_starts_indirect_probes_at_once() {
    let mut bench = probing(5);
    let (target, seq_no, _) = bench.next_ping();
    bench.node.awareness.adjust_score(2);
    bench.node.handle_send_error(bench.now, target);
    bench.node.handle_send_error(bench.now, target);
    assert_eq!(bench.transmits().len(), 3);
    bench.receive(&ack(seq_no));
    assert_eq!(bench.node.health_score(), 2, "no improvement");
}

#[test]
fn unreachable_suspect_is_reminded_until_it_refutes() {
    let mut bench = suspecting(3);
    bench.receive(&suspect_message("n3", 1, "n9"));
    bench.transmits();
    // The local round with n2 fails; reminding n3 is the task of another member.
    bench.node.start_probe(bench.now, "n2".to_owned());
    bench.advance(MS * 500);
    refuse_connections(&mut bench);
    bench.advance(MS * 500);
    assert_eq!(bench.state("n2"), Some((NodeState::Suspect, 1)));
    bench.transmits();
    let reminder = (
        numbered_node_address(2),
        vec![suspect_message("n2", 1, "us")],
    );
    for _ in 0..3 {
        assert_eq!(bench.sent_within(MS * 999), []);
        assert_eq!(bench.sent_within(MS), std::slice::from_ref(&reminder));
    }
    assert_eq!(bench.node.counters().suspects_reminded, 3);
    bench.announce(alive_for_numbered_node(2, 2));
    bench.transmits();
    assert_eq!(bench.sent_within(MS * 1100), [], "cleared");
}

#[test]
fn number_of_reminded_suspects_is_bounded() {
    let mut bench = TestNode::only(|config| config.awareness_max_multiplier = 1);
    bench.node.config.probe_interval = SECOND;
    bench.fill(20);
    for id in 2..=20 {
        bench.node.start_probe(bench.now, format!("n{id}"));
        bench.advance(MS * 1000);
    }
    bench.transmits();
    let before = bench.node.counters().suspects_reminded;
    bench.advance(MS * 1000);
    assert_eq!(bench.node.counters().suspects_reminded - before, 4);
}

#[test]
fn ack_goes_to_the_sender_or_its_known_address() {
    let at = |last| SocketAddr::new(numbered_node_address(last).ip(), 7000);
    // The datagram comes from 10.0.0.99:7946; n2 is a member at 10.0.0.2:7946.
    for (target, source, expected) in [
        ("us", None, Some(numbered_node_address(99))),
        ("", None, Some(numbered_node_address(99))),
        ("other", None, None),
        ("us", reply_address(at(99), ""), Some(at(99))),
        (
            "us",
            reply_address(at(66), "n2"),
            Some(numbered_node_address(99)),
        ),
        (
            "us",
            reply_address(at(2), "n2"),
            Some(numbered_node_address(99)),
        ),
        (
            "us",
            reply_address(numbered_node_address(2), "n2"),
            Some(numbered_node_address(2)),
        ),
    ] {
        let message = Message::Ping(Ping {
            source,
            ..ping_body(7, target)
        });
        let mut bench = TestNode::quiet();
        bench.fill(2);
        bench.receive(&message);
        let to = bench.transmits().first().map(|(to, _)| *to);
        assert_eq!(to, expected, "{message:?}");
    }
}

#[test]
fn one_datagram_gets_four_replies() {
    let mut bench = TestNode::quiet();
    let request = encode_for_default_cluster(&ping(7, "us"));
    bench.receive_from(numbered_node_address(99), &compound(&[&request[..]; 50]));
    assert_eq!(bench.transmits().len(), 4);
    assert_eq!(bench.node.counters().requests_over_limit, 46);
}

#[test]
fn relay_forwards_one_ack_or_sends_a_nack() {
    // Whether a nack is requested, the delay of the ack in ms, and the replies to the requester.
    for (wants_nack, delay, replies) in [
        (true, 399, vec![ack(42)]),
        (true, 400, vec![nack(42), ack(42)]),
        (true, 499, vec![nack(42), ack(42)]),
        (false, 499, vec![ack(42)]),
        (false, 500, vec![]),
    ] {
        let mut bench = TestNode::quiet();
        bench.fill(2);
        bench.receive(&indirect_ping(42, 2, wants_nack));
        let (target, relayed) = bench.pings().remove(0);
        assert_eq!(target, numbered_node_address(2));
        bench.advance(MS * delay);
        bench.receive(&ack(relayed.seq_no));
        let sent = bench.sent_within(SECOND * 2);
        assert!(
            sent.iter().all(|(to, _)| *to == numbered_node_address(99)),
            "{sent:?}"
        );
        let first = sent.into_iter().map(|(_, mut parts)| parts.remove(0));
        assert_eq!(Vec::from_iter(first), replies, "after {delay} ms");
        assert_eq!(bench.node.timers.len(), 0);
    }
}

#[test]
fn relays_serve_only_members_and_are_bounded() {
    let mut bench = TestNode::quiet();
    bench.receive(&indirect_ping(42, 66, true));
    let sent = bench.transmits();
    assert_eq!(sent.len(), 1);
    assert_eq!(
        (sent[0].0, &sent[0].1[0]),
        (numbered_node_address(99), &nack(42))
    );
    bench.fill(2);
    for seq_no in 0..1100 {
        bench.receive(&indirect_ping(seq_no, 2, true));
    }
    assert_eq!(bench.node.relays.len(), 1024);
    assert_eq!(bench.node.counters().relays_refused, 1 + 76);
    bench.advance(SECOND);
    assert_eq!((bench.node.relays.len(), bench.node.timers.len()), (0, 0));
}

#[test]
fn confirmations_shorten_the_suspicion_and_are_relayed_once() {
    let mut bench = suspecting(10);
    let began = bench.now;
    // accuser, deadline in ms, passed on
    let rows = [
        ("a", 30_000, true),
        ("a", 30_000, false),
        ("b", 17_500, true),
        ("b", 17_500, false),
        ("c", 10_187, true),
        ("d", 5_000, true),
        ("e", 5_000, false),
    ];
    for (from, deadline, passed_on) in rows {
        bench.node.membership_queue.remove(&"n2".to_owned());
        bench.receive(&suspect_message("n2", 1, from));
        assert_eq!(
            bench.node.poll_timeout(),
            Some(began + MS * deadline),
            "{from}"
        );
        assert_eq!(bench.queued("n2"), passed_on, "{from}");
    }
    bench.events();
    bench.advance(MS * 5000);
    assert_eq!(bench.state("n2"), Some((NodeState::Dead, 1)));
    assert!(matches!(&bench.events()[..], [Event::Left(m)] if m.state == NodeState::Dead));
}

#[test]
fn late_confirmations_do_not_count_as_a_pause() {
    let mut bench = suspecting(10);
    bench.receive(&suspect_message("n2", 1, "a"));
    bench.advance(SECOND * 20);
    bench.events();
    for from in ["b", "c", "d"] {
        bench.receive(&suspect_message("n2", 1, from));
    }
    assert_eq!(bench.node.poll_timeout(), Some(bench.now), "expired");
    bench.step();
    assert_eq!(bench.state("n2"), Some((NodeState::Dead, 1)));
    assert_eq!(bench.node.counters().late_wakeups, 0);
    assert_eq!(bench.node.health_score(), 0);
}

#[test]
fn refutation_cancels_the_suspicion_timer() {
    let mut bench = suspecting(3);
    bench.receive(&suspect_message("n2", 1, "a"));
    bench.advance(MS * 4000);
    bench.announce(alive_for_numbered_node(2, 2));
    assert_eq!(bench.node.timers.len(), 0);
    bench.receive(&suspect_message("n2", 2, "a"));
    bench.advance(MS * 4999);
    assert_eq!(bench.state("n2"), Some((NodeState::Suspect, 2)));
    bench.advance(MS);
    assert_eq!(bench.state("n2"), Some((NodeState::Dead, 2)));
}

#[test]
fn pause_delays_suspicions_and_accuses_no_member() {
    let mut bench = probing(3);
    bench.receive(&suspect_message("n2", 1, "a"));
    bench.next_ping();
    // The process is stopped for twenty seconds, with a round in flight and a suspicion of five
    // seconds.
    bench.now += SECOND * 20;
    bench.node.handle_timeout(bench.now);
    assert_eq!(bench.state("n2"), Some((NodeState::Suspect, 1)));
    assert_eq!(bench.node.counters().probes_failed, 0);
    assert_eq!(bench.node.counters().late_wakeups, 1);
    assert_eq!(bench.node.health_score(), 1);
    let woke = bench.now;
    while bench.state("n2") == Some((NodeState::Suspect, 1)) {
        bench.step();
        refuse_connections(&mut bench);
        for (_, ping) in bench.pings().iter().filter(|(_, ping)| ping.node == "n3") {
            bench.receive(&ack(ping.seq_no));
        }
    }
    assert_eq!(bench.now - woke, SECOND * 10, "only delayed");
}

#[test]
fn dead_members_are_reaped_at_the_end_of_a_probe_cycle() {
    let mut bench = probing(4);
    bench.receive(&dead_message("n2", 1, "n9"));
    let died = bench.now;
    while bench.state("n2").is_some() {
        let (_, seq_no, _) = bench.next_ping();
        bench.receive(&ack(seq_no));
    }
    let kept = bench.now - died;
    let bounds = SECOND * 30..SECOND * 36;
    assert!(bounds.contains(&kept), "{kept:?}");
}

#[test]
fn probe_uses_at_most_three_relays() {
    for members in 2..=6 {
        let mut bench = probing(members);
        let (target, _, _) = bench.next_ping();
        let mut sent = bench.sent_within(MS * 500);
        sent.retain(|(_, parts)| matches!(parts[0], Message::IndirectPing(_)));
        let relays: BTreeSet<_> = sent.iter().map(|(to, _)| *to).collect();
        assert_eq!(relays.len(), usize::from(members - 2).min(3), "{members}");
        assert!(!relays.contains(&target));
    }
}

#[test]
fn pings_by_stream_go_only_to_peers_that_support_them() {
    // Highest protocol version of the target, the setting, and the number of pings by stream.
    for (version, enabled, pings) in [(2, true, 0), (3, true, 1), (3, false, 0)] {
        let mut bench = probing(1);
        bench.node.config.tcp_pings = enabled;
        let mut target = alive_for_numbered_node(2, 1);
        target.versions = ProtocolVersions([1, version, 2, 0, 0, 0]);
        bench.announce(target);
        bench.next_ping();
        bench.advance(MS * 500);
        assert_eq!(bench.requests().len(), pings, "{version} {enabled}");
    }
}

#[test]
fn starved_node_waits_longer_for_an_ack_but_still_suspects() {
    let time_to_suspicion = |timer_delay| {
        let mut bench = probing(5);
        for _ in 0..2 {
            bench.node.lag.record_timer_delay(timer_delay);
            bench.node.lag.start_probe_interval();
        }
        bench.next_ping();
        let began = bench.now;
        while bench.node.counters().suspicions == 0 {
            bench.step();
        }
        bench.now - began
    };
    assert_eq!(time_to_suspicion(MS * 50), SECOND);
    assert_eq!(time_to_suspicion(MS * 600), SECOND * 5);
}
