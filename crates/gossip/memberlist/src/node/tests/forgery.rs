//! Well-formed tables and announcements with false content: their effect on a node's table,
//! messages and memory.

use super::super::Counters;
use super::*;

/// Returns a live entry for `name` at 10.0.0.`last`.
fn at(name: &str, last: u8, incarnation: u32) -> PushPullEntry {
    table_entry(
        alive_at(name, numbered_node_address(last), incarnation),
        NodeState::Alive,
    )
}

/// Announcement of a member that does not exist.
fn phantom(number: u16) -> Alive {
    let [high, low] = number.to_be_bytes();
    alive_at(
        &format!("phantom-{number}"),
        ([10, 66, high, low], 1).into(),
        1,
    )
}

#[test]
fn forged_tables_cannot_remove_a_live_node() {
    let mut bench = TestNode::quiet();
    bench.fill(3);
    bench.events();
    for state in [NodeState::Suspect, NodeState::Dead, NodeState::Left] {
        for incarnation in [u32::MAX - 1, u32::MAX, u32::MAX] {
            bench.merge(vec![table_entry(us_at(1, incarnation), state)]);
            assert_eq!(bench.state("us"), Some((NodeState::Alive, u32::MAX)));
        }
    }
    assert_eq!(bench.node.counters().far_accusations, 1);
    // Suspicions below the node's incarnation are outdated.
    assert_eq!(bench.node.counters().refutations, 7);
    // Messages that other members could not refute do not change their state.
    for state in [NodeState::Suspect, NodeState::Dead, NodeState::Left] {
        bench.merge(vec![push_node(2, u32::MAX, state)]);
    }
    assert_eq!(bench.node.counters().irrefutable_refused, 3);
    let states: Vec<_> = bench.node.members().iter().map(|m| m.state).collect();
    assert_eq!(states, [NodeState::Alive; 3]);
    assert_eq!(bench.events(), []);
    // There is still only one announcement to gossip, however often the node was suspected.
    assert!(bench.node.membership_queue_len() <= 3);
}

#[test]
fn accusations_by_table_cause_one_announcement() {
    let mut bench = TestNode::gossiping(4, |config| config.eager_bytes_per_interval = 0);
    for incarnation in 1..=1000 {
        bench.merge(vec![table_entry(us_at(1, incarnation), NodeState::Dead)]);
    }
    assert_eq!(bench.node.counters().refutations, 1000);
    assert_eq!(bench.node.membership_queue_len(), 1);
    let datagrams = bench.sent_within(SECOND * 5).len();
    // Four transmits times log10 of five, to three members: no more for a thousand suspicions than
    // for one.
    assert!((1..=12).contains(&datagrams), "{datagrams} datagrams");
}

#[test]
fn forged_members_are_reaped_at_the_usual_rate() {
    let mut bench = TestNode::only(|config| {
        config.probe_interval = 100 * MS;
        config.probe_timeout = 50 * MS;
        config.gossip_interval = 1000 * MS;
        config.gossip_to_the_dead = 1000 * MS;
    });
    let entry = |number| table_entry(phantom(number), NodeState::Alive);
    bench.merge((0..1000).map(entry).collect());
    assert_eq!(bench.node.members().len(), 1001);
    assert_eq!(bench.events().len(), 1000);
    let (mut seconds, mut most) = (0, 0);
    while bench.node.local_push_pull_state(false).nodes.len() > 1 {
        seconds += 1;
        assert!(seconds < 7200, "{} left", bench.node.members().len());
        bench.advance(1000 * MS);
        let sent = bench.datagrams().len();
        most = most.max(sent);
        // Ten rounds with a ping, three requests and four reminders to suspects; a gossip round of
        // 15 packets to 3 members.
        assert!(sent <= 10 * 8 + 15 * 3, "{sent} datagrams in a second");
        // A connection request in each round, and nine that test the silence.
        assert!(bench.requests().len() <= 10 * 10 + 1);
        assert!(bench.node.membership_queue_len() <= 1001);
    }
    assert!(most > 0);
    let left = bench.events();
    assert_eq!(left.len(), 1000);
    assert!(left.iter().all(|event| matches!(event, Event::Left(_))));
}

/// A partition may last long, so failed members are still contacted at their last address, but only
/// a limited number.
#[test]
fn at_most_256_reaped_members_are_contacted() {
    let mut bench = TestNode::only(|config| {
        config.probe_interval = 10 * MS;
        config.gossip_to_the_dead = 10 * MS;
        config.rejoin_interval = 1000 * MS;
    });
    for member in (0..1000).map(phantom) {
        bench.announce(member.clone());
        bench.receive(&dead_message(&member.node, 1, "n3"));
    }
    bench.advance(500 * MS);
    assert_eq!(
        bench.node.local_push_pull_state(false).nodes.len(),
        1,
        "reaped"
    );
    bench.requests();
    let mut tried = BTreeSet::new();
    for _ in 0..1500 {
        bench.advance(1000 * MS);
        let requests = bench.requests();
        assert!(requests.len() <= 6, "{requests:?}");
        tried.extend(requests.into_iter().map(|request| match request {
            StreamRequest::Ping { to, .. } => to,
            other => panic!("{other:?}"),
        }));
        bench.transmits();
    }
    assert_eq!(tried.len(), 256);
}

#[test]
fn conflicts_keep_the_owner_and_are_rate_limited() {
    let mut bench = TestNode::quiet();
    // In one table, and against the known entries.
    bench.merge(vec![at("n2", 2, 1), at("n2", 3, 9), at("us", 4, 9)]);
    for incarnation in 1..=1000 {
        bench.merge(vec![at("n2", 5, incarnation)]);
    }
    assert_eq!(bench.node.counters().conflicts, 1002);
    let conflicts = |bench: &mut TestNode| {
        let names = bench.events().into_iter().filter_map(|event| match event {
            Event::Conflict { name, .. } => Some(name),
            _ => None,
        });
        names.collect::<Vec<_>>()
    };
    bench.advance_with_acks(2 * SECOND, |_| true);
    assert_eq!(conflicts(&mut bench), ["n2", "us"]);
    let first = bench.node.member("n2").unwrap();
    assert_eq!(
        (first.addr, first.incarnation),
        (numbered_node_address(2), 1)
    );
    let us = bench.node.member("us").unwrap();
    assert_eq!(us.addr, numbered_node_address(1));
    bench.merge(vec![at("n2", 5, 1)]);
    bench.advance_with_acks(5 * SECOND, |_| true);
    assert_eq!(conflicts(&mut bench), Vec::<String>::new());
    bench.advance_with_acks(5 * SECOND, |_| true);
    bench.merge(vec![at("n2", 5, 1), at("n2", 6, 1)]);
    bench.advance_with_acks(2 * SECOND, |_| true);
    assert_eq!(conflicts(&mut bench), ["n2"]);
}

#[test]
fn at_most_sixteen_claims_are_examined_at_once() {
    let mut bench = TestNode::quiet();
    let names: Vec<String> = (0..100).map(|number| format!("m{number}")).collect();
    bench.merge(names.iter().map(|name| at(name, 2, 1)).collect());
    bench.transmits();
    bench.merge(names.iter().map(|name| at(name, 3, 2)).collect());
    let sent = bench.transmits();
    // A claim and a ping to the owner, a ping to the other address.
    assert_eq!(sent.len(), 3 * 16);
}

/// Sends a hundred thousand announcements, suspicions and deaths of names that never repeat.
#[test]
fn queued_announcements_are_bounded() {
    const MEMBERS_MAX: usize = 500;
    const MESSAGES: u32 = 100_000;
    let mut bench = TestNode::only(|config| {
        config.members_max = MEMBERS_MAX;
        config.gossip_interval = 200 * MS;
    });

    for number in (0..MESSAGES).step_by(4) {
        let name = format!("phantom-{number}");
        let (suspicion, announcement) = (
            suspect_message(&name, 1, "n2"),
            Message::Alive(alive_at(&name, numbered_node_address(2), 1)),
        );
        for message in [
            &suspicion,
            &announcement,
            &suspicion,
            &dead_message(&name, 1, "n2"),
        ] {
            bench.receive(message);
        }
        // Datagrams go only to the address that the members announced.
        assert!(
            bench
                .datagrams()
                .iter()
                .all(|sent| sent.to == numbered_node_address(2))
        );
        bench.events();
        assert!(bench.node.membership_queue_len() <= MEMBERS_MAX);
        if number % 4000 == 0 {
            bench.advance(200 * MS);
        }
    }
    let refused = u64::from(MESSAGES / 4) - (MEMBERS_MAX as u64 - 1);
    assert_eq!(bench.node.counters().members_refused, refused);
}

#[test]
fn each_protocol_violation_has_its_own_counter() {
    type Counter = fn(&mut Counters) -> &mut u64;
    let check = |datagram: Vec<u8>, counter: Counter, replies: &[u8]| {
        let mut bench = TestNode::only(|config| config.members_max = 2);
        bench.fill(2);
        bench.events();
        let (mut expected, members) = (*bench.node.counters(), bench.node.members());
        *counter(&mut expected) += 1;
        bench.receive_from(numbered_node_address(99), &datagram);
        expected.pings_answered = bench.node.counters().pings_answered;
        assert_eq!(*bench.node.counters(), expected);
        assert_eq!((bench.node.members(), bench.events()), (members, vec![]));
        let sent = bench.datagrams().into_iter().map(|transmit| transmit.to);
        assert!(
            sent.eq(replies.iter().copied().map(numbered_node_address)),
            "{expected:?}"
        );
    };
    check(
        encode_for_default_cluster(&ping(1, "n2")),
        |all| &mut all.pings_for_others,
        &[],
    );
    let pings = compound(&[&encode_for_default_cluster(&ping(1, "us"))[..]; 5]);
    check(pings, |all| &mut all.requests_over_limit, &[99; 4]);
    check(
        encode_for_default_cluster(&ack(1)),
        |all| &mut all.acks_unknown,
        &[],
    );
    check(
        encode_for_default_cluster(&nack(1)),
        |all| &mut all.acks_unknown,
        &[],
    );
    let stray = encode_for_default_cluster(&indirect_ping(1, 66, true));
    check(stray, |all| &mut all.relays_refused, &[99]);
    for accuse in [suspect_message, dead_message] {
        let irrefutable = encode_for_default_cluster(&accuse("n2", u32::MAX, "n3"));
        check(irrefutable, |all| &mut all.irrefutable_refused, &[]);
    }
    let newcomer = encode_for_default_cluster(&Message::Alive(alive_for_numbered_node(3, 1)));
    check(newcomer, |all| &mut all.members_refused, &[]);
    // The claim is forwarded to the owner of the name, and both addresses are pinged.
    let claim = encode_for_default_cluster(&Message::Alive(alive_at(
        "n2",
        numbered_node_address(77),
        9,
    )));
    check(claim, |all| &mut all.conflicts, &[2, 2, 77]);
}
