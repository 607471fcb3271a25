//! Table transitions by state, message and incarnation, with the resulting events and gossip.

use super::super::MemberlistVariant;
use super::*;
use NodeState::{Alive as A, Dead as D, Left as L, Suspect as S};

#[derive(Debug, Clone, Copy)]
enum Claim {
    Alive,
    Suspect,
    Dead,
    Leave,
}

fn claim(kind: Claim, incarnation: u32) -> Message {
    match kind {
        Claim::Alive => Message::Alive(alive_for_numbered_node(2, incarnation)),
        Claim::Suspect => suspect_message("n2", incarnation, "n9"),
        Claim::Dead => dead_message("n2", incarnation, "n9"),
        Claim::Leave => dead_message("n2", incarnation, "n2"),
    }
}

/// A bench with `n2` in `state` at incarnation 5 and no queued message about it.
fn with_n2_in(state: NodeState) -> TestNode {
    let mut bench = TestNode::quiet();
    bench.receive(&claim(Claim::Alive, 5));
    match state {
        A => {}
        S => bench.receive(&suspect_message("n2", 5, "n8")),
        D => bench.receive(&claim(Claim::Dead, 5)),
        L => bench.receive(&claim(Claim::Leave, 5)),
    }
    bench.events();
    bench.transmits();
    bench.node.membership_queue.remove(&"n2".to_owned());
    assert_eq!(bench.state("n2"), Some((state, 5)));
    bench
}

#[test]
fn transitions_by_state_message_and_incarnation() {
    // state at 5, message, incarnation, after: state, event, gossiped
    let rows = [
        (A, Claim::Alive, 4, (A, 5), "", false),
        (A, Claim::Alive, 5, (A, 5), "", false),
        (A, Claim::Alive, 6, (A, 6), "", true),
        (A, Claim::Suspect, 4, (A, 5), "", false),
        (A, Claim::Suspect, 5, (S, 5), "", true),
        (A, Claim::Suspect, 6, (S, 6), "", true),
        (A, Claim::Dead, 4, (A, 5), "", false),
        (A, Claim::Dead, 5, (D, 5), "left", true),
        (A, Claim::Dead, 6, (D, 6), "left", true),
        (A, Claim::Leave, 4, (A, 5), "", false),
        (A, Claim::Leave, 5, (L, 5), "left", true),
        (A, Claim::Leave, 6, (L, 6), "left", true),
        // The node answers an announcement that loses against an accusation by repeating the
        // accusation.
        (S, Claim::Alive, 4, (S, 5), "", false),
        (S, Claim::Alive, 5, (S, 5), "", false),
        (S, Claim::Alive, 6, (A, 6), "", true),
        (S, Claim::Suspect, 4, (S, 5), "", false),
        // Three members are too few for confirmations.
        (S, Claim::Suspect, 5, (S, 5), "", false),
        (S, Claim::Suspect, 6, (S, 5), "", false),
        (S, Claim::Dead, 4, (S, 5), "", false),
        (S, Claim::Dead, 5, (D, 5), "left", true),
        (S, Claim::Dead, 6, (D, 6), "left", true),
        (S, Claim::Leave, 4, (S, 5), "", false),
        (S, Claim::Leave, 5, (L, 5), "left", true),
        (S, Claim::Leave, 6, (L, 6), "left", true),
        (D, Claim::Alive, 4, (D, 5), "", false),
        (D, Claim::Alive, 5, (D, 5), "", false),
        (D, Claim::Alive, 6, (A, 6), "joined", true),
        (D, Claim::Suspect, 4, (D, 5), "", false),
        (D, Claim::Suspect, 5, (D, 5), "", false),
        (D, Claim::Suspect, 6, (D, 5), "", false),
        (D, Claim::Dead, 6, (D, 5), "", false),
        (D, Claim::Leave, 6, (D, 5), "", false),
        (L, Claim::Alive, 4, (L, 5), "", false),
        (L, Claim::Alive, 5, (L, 5), "", false),
        (L, Claim::Alive, 6, (A, 6), "joined", true),
        (L, Claim::Suspect, 6, (L, 5), "", false),
        (L, Claim::Dead, 6, (L, 5), "", false),
        (L, Claim::Leave, 6, (L, 5), "", false),
    ];
    for (before, kind, incarnation, after, expected_events, passed_on) in rows {
        let mut bench = with_n2_in(before);
        bench.receive(&claim(kind, incarnation));
        let row = format!("{before:?}@5 and {kind:?}@{incarnation}");
        assert_eq!(bench.state("n2"), Some(after), "{row}");
        let name = |event| match event {
            Event::Joined(_) => "joined",
            Event::Updated(_) => "updated",
            Event::Left(_) => "left",
            other => panic!("{row}: {other:?}"),
        };
        let events: Vec<&str> = bench.events().into_iter().map(name).collect();
        assert_eq!(events.join(" "), expected_events, "{row}");
        assert_eq!(bench.queued("n2"), passed_on, "{row}");
        assert_eq!(bench.node.timers.len(), usize::from(after.0 == S), "{row}");
    }
}

#[test]
fn only_an_announcement_adds_a_member() {
    let mut bench = TestNode::quiet();
    for kind in [Claim::Suspect, Claim::Dead, Claim::Leave] {
        bench.receive(&claim(kind, 7));
        assert_eq!(bench.state("n2"), None);
        assert!(!bench.queued("n2"));
    }
    bench.receive(&claim(Claim::Alive, 1));
    assert_eq!(bench.state("n2"), Some((A, 1)));
    assert!(matches!(&bench.events()[..], [Event::Joined(member)] if member.name == "n2"));
}

#[test]
fn new_metadata_is_an_update_once() {
    let mut bench = with_n2_in(A);
    let mut announcement = alive_for_numbered_node(2, 6);
    announcement.meta = Bytes::from_static(b"new");
    bench.announce(announcement.clone());
    assert!(matches!(&bench.events()[..], [Event::Updated(member)] if member.meta == "new"));
    bench.announce(announcement);
    assert_eq!(bench.events(), []);
}

#[test]
fn current_accusations_of_this_node_are_refuted() {
    let ourselves = |incarnation, meta: &'static str| {
        let mut alive = us_at(1, incarnation);
        alive.meta = meta.into();
        Message::Alive(alive)
    };
    // `us` is at incarnation 1. Outdated reports are not refuted, but get a reply.
    let outdated = [suspect_message("us", 0, "n9"), dead_message("us", 0, "n9")];
    let rows = [
        (suspect_message("us", 0, "n9"), 1),
        (suspect_message("us", 1, "n9"), 2),
        (suspect_message("us", 7, "n9"), 8),
        (dead_message("us", 0, "n9"), 1),
        (dead_message("us", 1, "n9"), 2),
        (dead_message("us", 7, "us"), 8),
        (ourselves(1, ""), 1),
        (ourselves(1, "other"), 2),
        (ourselves(7, ""), 8),
        (suspect_message("us", u32::MAX, "n9"), u32::MAX),
    ];
    for (message, after) in rows {
        let mut bench = TestNode::quiet();
        bench.transmits();
        bench.node.membership_queue.remove(&"us".to_owned());
        bench.receive(&message);
        assert_eq!(bench.state("us"), Some((A, after)), "{message:?}");
        let refuted = after != 1;
        assert_eq!(bench.node.health_score(), u32::from(refuted), "{message:?}");
        let answered = outdated.contains(&message);
        assert_eq!(bench.queued("us"), refuted || answered, "{message:?}");
        assert!(bench.events().is_empty());
    }
}

#[test]
fn missed_refutation_is_repeated_at_a_limited_rate() {
    for accuse in [suspect_message, dead_message] {
        let mut bench = TestNode::quiet();
        bench.node.config.gossip_interval = MS * 200;
        bench.fill(3);
        bench.receive(&suspect_message("us", 1, "n2"));
        bench.transmits();
        bench.node.membership_queue.remove(&"us".to_owned());
        let old = accuse("us", 1, "n2");
        for (later, expected) in [(0, 1), (0, 1), (999, 1), (1, 2)] {
            bench.now += MS * later;
            bench.receive(&old);
            assert_eq!(bench.node.counters().old_accusations_answered, expected);
        }
        let refutation = (numbered_node_address(2), vec![Message::Alive(us_at(1, 2))]);
        assert_eq!(bench.transmits(), vec![refutation; 2]);
        assert!(bench.queued("us"), "also gossiped");
        assert_eq!(bench.node.counters().refutations, 1);
        assert_eq!(bench.node.health_score(), 1, "unchanged");
    }
}

#[test]
fn own_incarnation_saturates() {
    let mut bench = TestNode::quiet();
    for _ in 0..3 {
        bench.receive(&suspect_message("us", u32::MAX, "n9"));
        assert_eq!(bench.state("us"), Some((A, u32::MAX)));
    }
    assert_eq!(bench.node.counters().far_accusations, 1);
}

#[test]
fn leaving_node_is_not_announced_again() {
    let mut bench = TestNode::quiet();
    bench.fill(3);
    bench.node.leave(bench.now);
    bench.events();

    for message in [
        Message::Alive(us_at(1, 9)),
        suspect_message("us", 9, "n9"),
        dead_message("us", 9, "n9"),
    ] {
        bench.receive(&message);
        assert_eq!(bench.state("us"), Some((L, 1)), "{message:?}");
    }
    assert_eq!(bench.node.counters().refutations, 0);
    assert_eq!(bench.events(), []);
}

#[test]
fn irrefutable_accusations_are_dropped() {
    for kind in [Claim::Suspect, Claim::Dead, Claim::Leave] {
        let mut bench = with_n2_in(A);
        bench.receive(&claim(kind, u32::MAX));
        assert_eq!(bench.state("n2"), Some((A, 5)), "{kind:?}");
        assert_eq!(bench.node.counters().irrefutable_refused, 1);
    }
    let mut bench = with_n2_in(A);
    bench.merge(vec![push_node(2, u32::MAX, D)]);
    assert_eq!(bench.state("n2"), Some((A, 5)));
}

#[test]
fn mapped_address_is_equal_and_passed_on_unchanged() {
    let mut bench = TestNode::gossiping(3, |_| {});
    bench.events();
    let mut announcement = alive_for_numbered_node(2, 6);
    announcement.addr = ipv4_mapped_address(2);
    bench.announce(announcement.clone());
    assert_eq!((bench.state("n2"), bench.events()), (Some((A, 6)), vec![]));
    let entry = table_entry(announcement.clone(), A);
    assert!(
        bench
            .node
            .local_push_pull_state(false)
            .nodes
            .contains(&entry)
    );
    let sent = bench.sent_within(SECOND);
    assert_ne!(receivers(&sent, &Message::Alive(announcement)), []);
}

#[test]
fn death_in_the_table_of_a_peer_is_only_a_suspicion() {
    let rows = [(A, A), (S, S), (D, S), (L, L)];
    for (remote_state, after) in rows {
        let mut bench = with_n2_in(A);
        bench.node.config.probe_interval = SECOND;
        bench.merge(vec![push_node(2, 5, remote_state)]);
        bench.advance(SECOND);
        assert_eq!(bench.state("n2"), Some((after, 5)), "{remote_state:?}");
    }
}

#[test]
fn left_state_is_encoded_by_profile() {
    for (profile, written) in [
        (MemberlistVariant::GoSidecar, D),
        (MemberlistVariant::HashiCorp, L),
    ] {
        let mut bench = with_n2_in(L);
        bench.node.config.variant = profile;
        let ours = bench.node.local_push_pull_state(true);
        let entry = ours.nodes.iter().find(|node| node.name == "n2");
        assert_eq!(entry.expect("listed").state, written);
    }
}

#[test]
fn incompatible_versions_reject_the_exchange() {
    // Versions of the peer, and whether the merge succeeds.
    let rows = [
        ([1, 5, 2, 0, 0, 0], true),
        ([1, 5, 3, 0, 0, 0], true),
        ([3, 5, 3, 0, 0, 0], false),
        ([1, 1, 1, 0, 0, 0], false),
        ([1, 5, 2, 2, 5, 5], false),
        ([1, 5, 2, 0, 5, 0], true),
        ([1, 5, 2, 0, 5, 1], false),
    ];
    for (versions, merges) in rows {
        let mut bench = TestNode::quiet();
        let mut node = push_node(2, 1, A);
        node.versions = ProtocolVersions(versions);
        let remote = push_pull_message(false, vec![node], "state");
        let result = bench.node.merge_push_pull(bench.now, remote, false);
        assert_eq!(result.is_ok(), merges, "{versions:?}: {result:?}");
        assert_eq!(
            bench.events().len(),
            if merges { 2 } else { 0 },
            "{versions:?}"
        );
    }
    let mut bench = TestNode::quiet();
    let mut node = push_node(2, 1, D);
    node.versions = ProtocolVersions([1, 5, 0, 0, 0, 0]);
    let refused =
        bench
            .node
            .merge_push_pull(bench.now, push_pull_message(false, vec![node], ""), false);
    let error = refused.expect_err("even a dead node counts").to_string();
    assert!(error.contains("version 0 of node \"n2\""), "{error}");
    assert_eq!(bench.node.counters().merges_refused, 1);
}

#[test]
fn stale_announcement_is_answered_at_a_limited_rate() {
    let mut bench = TestNode::with(|config| config.eager_bytes_per_interval = 0);
    bench.fill(2);
    bench.receive(&dead_message("n2", 4, "n9"));
    bench.transmits();
    let directly = |bench: &mut TestNode| {
        let accusation = (
            numbered_node_address(2),
            vec![suspect_message("n2", 4, "us")],
        );
        let sent = bench.transmits();
        sent.iter().filter(|sent| **sent == accusation).count()
    };
    bench.announce(alive_for_numbered_node(2, 1));
    bench.announce(alive_for_numbered_node(2, 1));
    assert_eq!(directly(&mut bench), 1, "rate limited");
    bench.now += SECOND;
    bench.announce(alive_for_numbered_node(2, 4));
    assert_eq!(directly(&mut bench), 1);
    bench.announce(alive_for_numbered_node(2, 5));
    assert_eq!(bench.state("n2"), Some((A, 5)), "refuted");
}
