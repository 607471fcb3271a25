//! Contact with failed members and seeds: selection, frequency and expiry.

use super::super::LostMember;
use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A node that only contacts lost members and reaps dead ones.
fn reaping() -> TestNode {
    TestNode::with(|config| {
        config.gossip_interval = Duration::ZERO;
        config.push_pull_interval = Duration::ZERO;
        config.eager_bytes_per_interval = 0;
        config.watch_neighbour = false;
        config.suspicion_mult = 1000;
    })
}

/// A node that only contacts lost members.
fn remembering() -> TestNode {
    TestNode::only(|config| config.rejoin_interval = SECOND * 30)
}

/// Number of contacts per address in this time.
fn contacts(bench: &mut TestNode, time: Duration) -> BTreeMap<SocketAddr, u32> {
    bench.sent_within(time);
    let mut contacts = BTreeMap::new();
    for request in bench.requests() {
        let (StreamRequest::Ping { to, .. } | StreamRequest::PushPull { to, .. }) = request else {
            panic!("{request:?}")
        };
        *contacts.entry(to).or_default() += 1;
    }
    contacts
}

fn lost(id: u8, failed: Option<Duration>) -> LostMember {
    LostMember {
        name: format!("n{id}"),
        addr: numbered_node_address(id),
        failed,
        has_left: false,
    }
}

#[test]
fn failed_member_is_contacted_regularly_for_days() {
    let mut bench = remembering();
    bench.fill(3);
    bench.receive(&dead_message("n2", 1, "n3"));
    // A retired seed.
    bench.node.add_seeds(bench.now, &[numbered_node_address(9)]);
    contacts(&mut bench, SECOND * 600);
    for hour in 0..70 {
        let counts = contacts(&mut bench, SECOND * 360);
        assert!(
            counts[&numbered_node_address(2)] >= 9,
            "{counts:?} in hour {hour}"
        );
        assert!(counts[&numbered_node_address(9)] >= 9, "{counts:?}");
        bench.advance(SECOND * 3240);
        bench.requests();
    }
}

#[test]
fn repeated_seeds_do_not_delay_attempts() {
    let mut bench = remembering();
    bench.fill(3);
    bench.receive(&dead_message("n2", 1, "n3"));
    let mut count = 0;
    for _ in 0..60 {
        bench.node.add_seeds(bench.now, &[numbered_node_address(9)]);
        let counts = contacts(&mut bench, SECOND * 10);
        count += counts.get(&numbered_node_address(2)).unwrap_or(&0);
    }
    assert!(count >= 16, "{count} contacts in 10 min");
}

#[test]
fn states_are_exchanged_only_with_a_node_of_the_same_name() {
    let mut bench = remembering();
    bench
        .node
        .add_lost_members(bench.now, vec![lost(2, Some(SECOND))]);
    bench.step();
    let requests = bench.requests();
    let [StreamRequest::Ping { to, ping, .. }] = &requests[..] else {
        panic!("{requests:?}");
    };
    assert_eq!((*to, ping.node.as_str()), (numbered_node_address(2), "n2"));
    bench
        .node
        .handle_tcp_ping(ping.seq_no, TcpPingOutcome::Reached);
    assert_eq!(bench.requests(), [], "another node");
    for outcome in [TcpPingOutcome::Answered; 2] {
        bench.node.handle_tcp_ping(ping.seq_no, outcome);
    }
    assert_eq!(bench.requests(), [exchange(2, false, true)]);
    assert_eq!(bench.node.lost_members(bench.now).len(), 1);
    bench.announce(alive_for_numbered_node(2, 1));
    assert_eq!(bench.node.lost_members(bench.now), [], "returned");
}

#[test]
fn members_that_left_are_remembered_but_not_contacted() {
    let mut bench = reaping();
    bench.fill(3);
    let lost = |bench: &TestNode| {
        let lost = bench.node.lost_members(bench.now).into_iter();
        Vec::from_iter(lost.map(|member| (member.name, member.has_left)))
    };
    bench.receive(&dead_message("n2", 1, "n2"));
    assert_eq!(lost(&bench), [("n2".to_owned(), true)]);
    bench.receive(&dead_message("n3", 1, "n2"));
    bench.advance(SECOND * 120);
    assert_eq!(
        lost(&bench),
        [("n2".to_owned(), true), ("n3".to_owned(), false)]
    );
    let before = bench.node.lost_members(bench.now);
    let mut next = remembering();
    next.node.add_lost_members(next.now, before);
    for bench in [&mut bench, &mut next] {
        let counts = contacts(bench, SECOND * 600);
        assert!(counts.contains_key(&numbered_node_address(3)), "{counts:?}");
        assert!(
            !counts.contains_key(&numbered_node_address(2)),
            "{counts:?}"
        );
    }
    assert_eq!(lost(&next).len(), 2);
    bench.advance(DAY * 3);
    assert_eq!(bench.node.lost_members(bench.now), [], "expired");
}

#[test]
fn lone_node_contacts_earlier_members_at_once() {
    let mut bench = remembering();
    let before = vec![lost(2, None), lost(3, Some(DAY)), lost(4, Some(DAY * 4))];
    bench.node.add_lost_members(bench.now, before);
    let counts = contacts(&mut bench, Duration::ZERO);
    assert_eq!(
        Vec::from_iter(counts.keys().copied()),
        [2, 3].map(numbered_node_address)
    );
    // n2 may have left while this node was down, so it is forgotten once another member is known.
    bench.announce(alive_for_numbered_node(5, 1));
    contacts(&mut bench, SECOND * 700);
    assert_eq!(bench.node.lost_members(bench.now).len(), 1);
}

#[test]
fn contacts_are_shared_among_the_members_of_a_large_cluster() {
    let mut bench = remembering();
    bench.fill(100);
    bench.receive(&dead_message("n2", 1, "n3"));
    let counts = contacts(&mut bench, SECOND * 30 * 1000);
    let count = counts[&numbered_node_address(2)];
    assert!(
        (15..=50).contains(&count),
        "{count} contacts, three of a hundred"
    );
}
