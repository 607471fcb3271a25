//! State exchanges: schedule, merge and digest.

use super::super::SharedMemberTable;
use super::*;

/// A node that only exchanges states.
fn exchanging(seed: u64) -> TestNode {
    TestNode::only(|config| (config.push_pull_interval, config.seed) = (SECOND * 20, seed))
}

/// Time until the next exchange, in intervals.
fn first_exchange(bench: &TestNode) -> f64 {
    let at = bench.node.poll_timeout().expect("an exchange is due");
    let interval = bench.node.config.push_pull_interval;
    (at - bench.now).as_secs_f64() / interval.as_secs_f64()
}

/// Asserts that the exchanges are spread evenly over the period.
fn assert_spread(mut moments: Vec<f64>, period: f64) {
    moments.sort_by(f64::total_cmp);
    for (at, moment) in moments.iter().enumerate() {
        let expected = period * at as f64 / moments.len() as f64;
        assert!(
            (moment - expected).abs() < period / 5.0,
            "exchange {at} of {} comes after {moment:.2} intervals of {period}: {moments:?}",
            moments.len()
        );
    }
}

#[test]
fn exchanges_are_spread_after_a_simultaneous_start() {
    let mut other = exchanging(0);
    other.fill(200);
    let rows = SharedMemberTable::new(other.node.shared_rows());
    let first = |seed| {
        let mut bench = exchanging(seed);
        bench.node.prefill_table(bench.now, &rows);
        first_exchange(&bench)
    };
    assert_spread((1..=64).map(first).collect(), 4.0);
}

#[test]
fn exchanges_are_spread_after_growth() {
    let first = |seed| {
        let mut bench = exchanging(seed);
        bench.fill(200);
        first_exchange(&bench)
    };
    assert_spread((1..=64).map(first).collect(), 4.0);
}

#[test]
fn growth_within_period_does_not_reschedule_next_exchange() {
    let mut bench = exchanging(7);
    bench.fill(33);
    let next = bench.node.poll_timeout();
    bench.fill(64);
    assert_eq!(bench.node.poll_timeout(), next);
    bench.fill(65);
    assert_ne!(bench.node.poll_timeout(), next);
}

#[test]
fn acquainted_nodes_have_equal_tables() {
    let mut other = exchanging(0);
    other.fill(50);
    let rows = SharedMemberTable::new(other.node.shared_rows());
    // For a node that starts alone, and for one that starts with a table.
    for members in [1, 7] {
        let mut bench = exchanging(1);
        bench.fill(members);
        bench.node.prefill_table(bench.now, &rows);
        assert_eq!(bench.node.members(), other.node.members());
        assert_eq!(bench.node.table_digest(), other.node.table_digest());
        let news = Message::Alive(alive_for_numbered_node(51, 1));
        bench.receive(&news);
        assert_eq!(bench.state("n51"), Some((NodeState::Alive, 1)));
        assert_ne!(bench.node.table_digest(), other.node.table_digest());
    }
}

fn digest_of(messages: &[Message]) -> u64 {
    let mut bench = TestNode::quiet();
    for message in messages {
        bench.receive(message);
    }
    bench.node.table_digest()
}

#[test]
fn digest_is_the_same_on_every_machine_and_version() {
    let mut named = alive_for_numbered_node(2, 7);
    named.meta = Bytes::from_static(b"meta");
    let doubted = suspect_message("n3", 1, "n9");
    let messages = [
        Message::Alive(named),
        Message::Alive(alive_for_numbered_node(3, 1)),
        doubted,
    ];
    assert_eq!(digest_of(&messages), 13_770_757_038_565_068_972);
}

#[test]
fn equal_tables_have_equal_digests_in_any_order() {
    let news: Vec<Message> = (2..=40)
        .map(|id| Message::Alive(alive_for_numbered_node(id, 1)))
        .collect();
    let backwards: Vec<Message> = news.iter().rev().cloned().collect();
    assert_eq!(digest_of(&news), digest_of(&backwards));
    let mut long_form = alive_for_numbered_node(2, 1);
    long_form.addr = ipv4_mapped_address(2);
    assert_eq!(
        digest_of(&[Message::Alive(long_form)]),
        digest_of(&news[..1]),
        "the same address written differently"
    );
}

#[test]
fn digest_covers_all_fields_of_live_members() {
    let changed = |change: &dyn Fn(&mut Alive)| {
        let mut announcement = alive_for_numbered_node(2, 5);
        change(&mut announcement);
        Message::Alive(announcement)
    };
    let plain = changed(&|_| {});
    let others = [
        vec![],
        vec![changed(&|alive| alive.node = "n3".to_owned())],
        vec![changed(&|alive| {
            alive.addr = RawIp::from(numbered_node_address(3).ip());
        })],
        vec![changed(&|alive| alive.port = 7947)],
        vec![changed(&|alive| alive.incarnation = 6)],
        vec![changed(&|alive| alive.meta = Bytes::from_static(b"x"))],
        vec![changed(&|alive| alive.versions.0[5] = 4)],
        vec![changed(&|alive| {
            // Moving the boundary between name and metadata must change the digest.
            alive.node = "n".to_owned();
            alive.meta = Bytes::from_static(b"2");
        })],
        vec![plain.clone(), suspect_message("n2", 5, "n9")],
        vec![plain.clone(), Message::Alive(alive_for_numbered_node(3, 1))],
    ];
    let mut digests: Vec<u64> = others.iter().map(|messages| digest_of(messages)).collect();
    digests.push(digest_of(std::slice::from_ref(&plain)));
    let count = digests.len();
    digests.sort_unstable();
    digests.dedup();
    assert_eq!(digests.len(), count, "all differ");
}

#[test]
fn digest_excludes_dead_members() {
    let [two, three] = [2, 3].map(|id| Message::Alive(alive_for_numbered_node(id, 1)));
    let without = digest_of(std::slice::from_ref(&two));
    for gone in [dead_message("n3", 1, "n9"), dead_message("n3", 1, "n3")] {
        assert_eq!(digest_of(&[two.clone(), three.clone(), gone]), without);
    }
}

#[test]
fn digest_follows_every_change() {
    let mut bench = TestNode::quiet();
    let mut seen = vec![bench.node.table_digest()];
    let mut changed = |bench: &mut TestNode, message: &Message| {
        bench.receive(message);
        let digest = bench.node.table_digest();
        assert!(!seen.contains(&digest), "{message:?}");
        seen.push(digest);
    };
    changed(&mut bench, &Message::Alive(alive_for_numbered_node(2, 1)));
    changed(&mut bench, &suspect_message("n2", 1, "n9"));
    changed(&mut bench, &Message::Alive(alive_for_numbered_node(2, 2)));
    // The accused node refutes.
    changed(&mut bench, &suspect_message("us", 1, "n9"));
    changed(&mut bench, &dead_message("us", 2, "n9"));
    changed(&mut bench, &dead_message("n2", 2, "n9"));
    let before = bench.node.table_digest();
    // The local suspicion expires.
    bench.announce(alive_for_numbered_node(3, 1));
    bench.receive(&suspect_message("n3", 1, "n9"));
    bench.advance(SECOND * 60);
    assert_eq!(bench.state("n3"), Some((NodeState::Dead, 1)));
    assert_eq!(bench.node.table_digest(), before);
}

#[test]
fn exchange_without_a_table_brings_only_the_state() {
    let mut bench = TestNode::quiet();
    // Add a member whose protocol version makes every table merge fail.
    let mut odd = alive_for_numbered_node(2, 1);
    odd.versions.0[..3].copy_from_slice(&[1, 1, 1]);
    bench.announce(odd);
    bench.events();
    let own_table = bench.node.local_push_pull_state(false);
    assert!(
        bench
            .node
            .merge_push_pull(bench.now, own_table, false)
            .is_err()
    );
    let before = bench.node.table_digest();
    let brief = push_pull_message(false, Vec::new(), "state");
    let merged = bench.node.merge_push_pull(bench.now, brief, false);
    assert_eq!(merged, Ok(()));
    let state = Event::RemoteState {
        state: Bytes::from_static(b"state"),
        join: false,
    };
    assert_eq!(bench.events(), [state]);
    assert_eq!(bench.node.table_digest(), before);
}

#[test]
fn partner_of_an_exchange_is_found_by_its_address() {
    let mut bench = exchanging(3);
    bench.fill(9);
    bench.advance(SECOND * 120);
    let requests = bench.requests();
    assert!(requests.len() > 1);
    for request in requests {
        let StreamRequest::PushPull { to, .. } = request else {
            panic!("{request:?}")
        };
        let peer = bench.node.member_at(to).expect("a member");
        assert_eq!(peer.addr, to);
    }
    let last = bench.node.push_pull_partner.clone().unwrap();
    let addr = bench.node.member(&last).expect("a member").addr;
    bench.receive(&dead_message(&last, 1, "n99"));
    assert_eq!(bench.node.member_at(addr), None, "dead");
    let member = bench
        .node
        .live_or_former_member_at(addr)
        .expect("remembered");
    assert_eq!((member.name, member.state), (last, NodeState::Dead));
}

#[test]
fn newcomer_does_not_gossip_the_members_of_a_large_cluster() {
    for (known, size, is_gossiped) in [(1, 20, true), (1, 100, false), (50, 100, true)] {
        let mut bench = TestNode::quiet();
        bench.fill(known);
        let table = (2..=size).map(|id| push_node(id, 1, NodeState::Alive));
        bench.merge(table.collect());
        let last = format!("n{size}");
        assert_eq!(bench.queued(&last), is_gossiped, "{known} of {size}");
        assert!(bench.queued("us"));
    }
}
