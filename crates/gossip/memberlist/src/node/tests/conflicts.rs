//! Address conflicts: moved nodes, and two live nodes of one name.

use super::*;

/// New address of `n2`, or the address of a second `n2`.
const ELSEWHERE: u8 = 77;

fn claim(incarnation: u32) -> Alive {
    alive_at("n2", numbered_node_address(ELSEWHERE), incarnation)
}

/// A node that knows `n2` at incarnation 5.
fn knowing_n2() -> TestNode {
    let mut bench = TestNode::quiet();
    bench.announce(alive_for_numbered_node(2, 5));
    bench.events();
    bench
}

fn is_elsewhere(addr: SocketAddr) -> bool {
    addr == numbered_node_address(ELSEWHERE)
}

fn conflict(name: &str, existing: u8) -> Event {
    Event::Conflict {
        name: name.to_owned(),
        existing: numbered_node_address(existing),
        claimed: numbered_node_address(ELSEWHERE),
    }
}

/// Returns the messages of the first datagram to `n3`.
fn sent_to_n3(bench: &mut TestNode) -> Vec<Message> {
    let mut sent = bench.transmits().into_iter();
    sent.find(|(to, _)| *to == numbered_node_address(3))
        .expect("a datagram")
        .1
}

#[test]
fn node_moves_when_its_old_address_is_silent() {
    for (state, incarnation) in [
        (NodeState::Alive, 9),
        (NodeState::Alive, 1),
        (NodeState::Dead, 1),
    ] {
        let mut bench = knowing_n2();
        bench.announce(alive_for_numbered_node(3, 1));
        if state == NodeState::Dead {
            bench.receive(&dead_message("n2", 5, "n3"));
        }
        bench.events();
        bench.transmits();
        bench.announce(claim(incarnation));
        let pings = bench.pings();
        let to: Vec<SocketAddr> = pings.iter().map(|(to, _)| *to).collect();
        assert_eq!(
            to,
            [numbered_node_address(2), numbered_node_address(ELSEWHERE)]
        );
        assert!(pings.iter().all(|(_, ping)| ping.node == "n2"));
        bench.advance_with_acks(900 * MS, is_elsewhere);
        assert_eq!(bench.state("n2"), Some((state, 5)));
        bench.transmits();
        bench.advance(200 * MS);
        assert_eq!(bench.state("n2"), Some((NodeState::Alive, incarnation)));
        let events = bench.events();
        assert_eq!(events.len(), 1, "{events:?}");
        match (&events[0], state) {
            (Event::Updated(member), NodeState::Alive) | (Event::Joined(member), _) => {
                assert_eq!(member.addr, numbered_node_address(ELSEWHERE));
            }
            other => panic!("{other:?}"),
        }
        // Both messages must be in one datagram and in this order, so that peers see no gap.
        let announcement = [
            dead_message("n2", 5, "n2"),
            Message::Alive(claim(incarnation)),
        ];
        assert_eq!(sent_to_n3(&mut bench), announcement);
    }
}

#[test]
fn conflict_is_reported_when_both_addresses_answer() {
    let mut bench = knowing_n2();
    bench.announce(claim(9));
    // The owner receives the claim at once.
    let forwarded = (numbered_node_address(2), vec![Message::Alive(claim(9))]);
    assert_eq!(bench.transmits()[0], forwarded);
    bench.advance_with_acks(900 * MS, |_| true);
    assert_eq!(bench.events(), []);
    bench.transmits();
    bench.advance(200 * MS);
    assert_eq!(bench.state("n2"), Some((NodeState::Alive, 5)));
    assert_eq!(bench.events(), [conflict("n2", 2)]);
    // No second report for a while, and no pings either.
    bench.announce(claim(10));
    bench.advance(2000 * MS);
    assert_eq!(bench.events(), []);
    assert_eq!(bench.transmits(), []);
}

#[test]
fn claim_from_unreachable_address_is_ignored() {
    // For example a forged announcement while the node is cut off.
    let mut bench = knowing_n2();
    bench.announce(claim(9));
    bench.advance(1100 * MS);
    assert_eq!(bench.state("n2"), Some((NodeState::Alive, 5)));
    assert_eq!(bench.events(), []);
}

#[test]
fn announced_move_is_accepted() {
    let mut bench = knowing_n2();
    // Reordered: the second message of the datagram, with the new address, arrives first.
    bench.announce(claim(6));
    bench.transmits();
    bench.receive(&dead_message("n2", 5, "n2"));
    bench.announce(claim(6));
    assert_eq!(bench.state("n2"), Some((NodeState::Alive, 6)));
    let events = bench.events();
    assert!(
        matches!(&events[..], [Event::Updated(member)] if member.addr == numbered_node_address(ELSEWHERE)),
        "no gap: {events:?}"
    );
    // The conflict check that is already running has no effect.
    bench.advance(2000 * MS);
    assert_eq!(bench.events(), []);
}

#[test]
fn former_own_address_is_replaced() {
    // The host has crashed and restarted at another address; or the old address still belongs to
    // this host.
    for is_own_address in [false, true] {
        let mut bench = TestNode::quiet();
        bench.announce(alive_for_numbered_node(3, 1));
        bench.transmits();
        bench.events();
        bench.announce(us_at(ELSEWHERE, 7));
        let pings = bench.pings();
        assert_eq!(pings[0].0, numbered_node_address(ELSEWHERE));
        if is_own_address {
            bench.receive(&Message::Ping(pings[0].1.clone()));
        } else {
            bench.advance(1100 * MS);
        }
        let events = bench.events();
        assert!(
            matches!(&events[..], [Event::Contested, Event::Updated(us)] if us.name == "us"),
            "no false conflict: {events:?}"
        );
        assert_eq!(bench.state("us"), Some((NodeState::Alive, 8)));
        let announcement = [dead_message("us", 7, "us"), Message::Alive(us_at(1, 8))];
        assert_eq!(sent_to_n3(&mut bench), announcement);
    }
}

#[test]
fn both_nodes_of_one_name_report_the_conflict() {
    // The second node learns of the conflict from any table, which lists the first.
    let mut second = TestNode::quiet();
    second.merge(vec![table_entry(us_at(ELSEWHERE, 9), NodeState::Alive)]);
    // The first node learns of it when peers forward the second node's alive message.
    let mut first = TestNode::quiet();
    first.announce(us_at(ELSEWHERE, 9));
    for mut bench in [first, second] {
        bench.advance_with_acks(1100 * MS, is_elsewhere);
        assert_eq!(bench.events(), [Event::Contested, conflict("us", 1)]);
        assert_eq!(bench.state("us"), Some((NodeState::Alive, 1)));
    }
}

#[test]
fn address_change_is_announced_to_every_member() {
    let mut bench = TestNode::quiet();
    bench.fill(40);
    bench.events();
    bench
        .node
        .set_advertised_ip(bench.now, numbered_node_address(200).ip());
    assert_eq!(bench.state("us"), Some((NodeState::Alive, 2)));
    let events = bench.events();
    assert!(
        matches!(&events[..], [Event::Updated(us)] if us.addr == numbered_node_address(200)),
        "{events:?}"
    );
    let sent = bench.transmits();
    assert_eq!(sent.len(), 39);
    for (_, parts) in sent {
        assert_eq!(
            parts,
            [dead_message("us", 1, "us"), Message::Alive(us_at(200, 2))]
        );
    }
    // The address is unchanged, so no message is sent.
    bench
        .node
        .set_advertised_ip(bench.now, numbered_node_address(200).ip());
    assert_eq!(bench.transmits(), []);
}

#[test]
fn name_of_a_long_dead_member_is_taken_over_at_once() {
    let mut bench = knowing_n2();
    bench.receive(&dead_message("n2", 5, "n3"));
    bench.now += SECOND * 30;
    bench.announce(claim(1));
    assert_eq!(bench.state("n2"), Some((NodeState::Alive, 1)));
}
