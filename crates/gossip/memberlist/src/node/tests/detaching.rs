//! A node that others cannot reach: its leave, its copy of a member's table, and its return.

use super::*;

fn detached() -> TestNode {
    let mut bench = TestNode::with(|_| {});
    bench.fill(3);
    bench.events();
    bench.node.enter_detached_mode(bench.now);
    bench
}

#[test]
fn detached_node_leaves_and_is_silent_until_it_attaches() {
    let mut bench = detached();
    let leave = Message::Dead(FailureReport::leave("us", 2));
    assert_eq!(receivers(&bench.transmits(), &leave).len(), 2);
    assert_eq!(
        bench.node.push_pull_for_detached().nodes[0].state,
        NodeState::Left
    );
    bench.broadcast("record");
    bench.receive(&Message::Ping(Ping::new(1, "us".to_owned())));
    bench.merge(vec![push_node(9, 1, NodeState::Alive)]);
    assert_eq!(bench.node.poll_timeout(), None);
    assert!(bench.transmits().is_empty() && bench.events().is_empty());

    bench.node.exit_detached_mode(bench.now);
    let back = Message::Alive(us_at(1, 3));
    assert_eq!(receivers(&bench.transmits(), &back).len(), 2);
    assert_eq!(bench.requests().len(), 1);
}

#[test]
fn copy_of_a_table_has_its_members_and_its_digest() {
    let mut member = TestNode::only(|config| config.name = "other".to_owned());
    member.fill(2);
    member.announce(alive_for_numbered_node(4, 7));
    let mut rows = member.node.local_push_pull_state(false).nodes;
    rows.push(push_node(3, 1, NodeState::Dead));
    let mut bench = detached();
    let digest = bench.node.apply_fetched_table(bench.now, rows);
    assert_eq!(digest, member.node.table_digest());
    let changes = bench.events().into_iter().map(|event| match event {
        Event::Joined(member) | Event::Left(member) => {
            format!("{} {:?}", member.name, member.state)
        }
        other => panic!("{other:?}"),
    });
    assert_eq!(
        Vec::from_iter(changes),
        ["other Alive", "n4 Alive", "n3 Dead"]
    );
}

#[test]
fn attached_node_takes_new_members_from_a_table_and_no_deaths() {
    let mut bench = TestNode::with(|_| {});
    bench.fill(3);
    bench.events();
    let rows = vec![
        push_node(3, 1, NodeState::Dead),
        push_node(4, 1, NodeState::Alive),
    ];
    let digest = bench.node.apply_fetched_table(bench.now, rows.clone());
    assert_eq!(digest, detached().node.apply_fetched_table(bench.now, rows));
    let events = bench.events();
    assert!(
        matches!(&events[..], [Event::Joined(member)] if member.name == "n4"),
        "{events:?}"
    );
}

#[test]
fn detached_node_remembers_the_nodes_that_leave_or_call() {
    let mut bench = detached();
    let rows = vec![
        push_node(2, 1, NodeState::Alive),
        push_node(4, 1, NodeState::Left),
    ];
    bench.node.apply_fetched_table(bench.now, rows);
    bench.merge(vec![push_node(5, 1, NodeState::Alive)]);
    let lost = bench.node.lost_members(bench.now);
    let lost = Vec::from_iter(lost.iter().map(|lost| (&*lost.name, lost.has_left)));
    assert_eq!(lost, [("n3", true), ("n4", true), ("n5", true)]);
}
