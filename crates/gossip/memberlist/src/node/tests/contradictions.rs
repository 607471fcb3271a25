//! State exchange rows that contradict the local table.

use super::*;

/// `us` with members `n2` to `n{count}`, all at incarnation 5. No probe creates a suspicion.
fn node_with_members(count: u8) -> TestNode {
    node_with_probe_interval(count, SECOND)
}

fn node_with_probe_interval(count: u8, probe_interval: Duration) -> TestNode {
    let mut bench = TestNode::with(|config| {
        config.probe_interval = probe_interval;
        config.push_pull_interval = Duration::ZERO;
        config.rejoin_interval = Duration::ZERO;
        config.tcp_pings = false;
    });
    for id in 2..=count {
        bench.announce(alive_for_numbered_node(id, 5));
    }
    bench
}

/// Returns the receiver and incarnation of each suspect message that `us` sends alone in a
/// datagram.
fn direct_accusations(bench: &mut TestNode) -> Vec<(SocketAddr, u32)> {
    let mut accusations = Vec::new();
    for (to, parts) in bench.transmits() {
        if let [Message::Suspect(suspect)] = &parts[..]
            && suspect.from == "us"
        {
            accusations.push((to, suspect.incarnation));
        }
    }
    accusations
}

#[test]
fn accused_member_is_suspected_only_if_silent() {
    for (state, incarnation) in [(NodeState::Dead, 5), (NodeState::Suspect, 7)] {
        for answers in [true, false] {
            let mut bench = node_with_members(4);
            bench.advance_with_acks(SECOND * 10, |_| true);
            bench.merge(vec![push_node(2, incarnation, state)]);
            // Other tables repeat the row.
            bench.merge(vec![push_node(2, incarnation, state)]);
            assert_eq!(
                direct_accusations(&mut bench),
                [(numbered_node_address(2), incarnation)]
            );
            assert_eq!(bench.state("n2"), Some((NodeState::Alive, 5)));
            assert!(!bench.queued("n2"), "not gossiped");
            if answers {
                bench.announce(alive_for_numbered_node(2, incarnation + 1));
            }
            bench.advance_with_acks(SECOND, |_| true);
            let expected = if answers {
                (NodeState::Alive, incarnation + 1)
            } else {
                (NodeState::Suspect, incarnation)
            };
            assert_eq!(bench.state("n2"), Some(expected), "{state:?} {answers}");
        }
    }
}

#[test]
fn direct_accusations_per_table_are_limited() {
    let mut bench = node_with_members(200);
    let before = bench.node.counters().suspicions;
    let rows = |state| (2..=200).map(|id| push_node(id, 5, state)).collect();
    bench.merge(rows(NodeState::Dead));
    let first = direct_accusations(&mut bench);
    assert_eq!(first.len(), 16);
    bench.merge(rows(NodeState::Dead));
    let second = direct_accusations(&mut bench);
    assert!(second.iter().all(|one| !first.contains(one)));
    assert!(second.len() > 8, "other members");
    assert_eq!(bench.node.counters().suspicions, before);
    for _ in 0..20 {
        bench.merge(rows(NodeState::Dead));
    }
    assert_eq!(
        bench.node.counters().accused_asked,
        64,
        "limit of open accusations"
    );
}

/// `us` with `n21` alive, and `n2` to `n20` dead for the time `since`.
fn with_dead_members(since: Duration) -> TestNode {
    // Probing is off, so that no dead member is reaped meanwhile. In large clusters reaping takes
    // hours.
    let mut bench = node_with_probe_interval(21, Duration::ZERO);
    for id in 2..=20 {
        bench.receive(&dead_message(&format!("n{id}"), 5, "n21"));
    }
    bench.sent_within(since);
    bench
}

#[test]
fn long_dead_members_are_revived_after_three_returns() {
    let state = |bench: &TestNode, id: u8| bench.state(&format!("n{id}")).map(|(state, _)| state);
    let table = || {
        (2..=20)
            .map(|id| push_node(id, 5, NodeState::Alive))
            .collect()
    };
    // Seconds dead, members returned with a newer incarnation, seconds since then, and whether the
    // others are accepted.
    let rows = [
        (31, 3, 0, true),
        (31, 3, 9, true),
        (31, 3, 11, false),
        (31, 2, 0, false),
        (29, 3, 0, false),
    ];
    for (dead_s, returned, ago_s, accepted) in rows {
        let row = format!("dead for {dead_s} s, {returned} returned {ago_s} s ago");
        let mut bench = with_dead_members(SECOND * dead_s);
        bench.merge(table());
        assert_eq!(
            direct_accusations(&mut bench).len(),
            16,
            "{row}: none accepted yet"
        );
        for id in 2..2 + returned {
            assert_eq!(state(&bench, id), Some(NodeState::Dead), "{row}");
            bench.announce(alive_for_numbered_node(id, 6));
        }
        bench.now += SECOND * ago_s;
        let expected = if accepted {
            NodeState::Alive
        } else {
            NodeState::Dead
        };
        bench.announce(alive_for_numbered_node(20, 5));
        assert_eq!(state(&bench, 20), Some(expected), "{row}: an announcement");
        bench.announce(alive_for_numbered_node(19, 4));
        assert_eq!(
            state(&bench, 19),
            Some(NodeState::Dead),
            "{row}: an old one"
        );
        bench.merge(table());
        for id in 2 + returned..=20 {
            assert_eq!(state(&bench, id), Some(expected), "{row}: n{id}");
        }
        let counted = bench.node.counters().believed_back;
        let others = if accepted {
            19 - u64::from(returned)
        } else {
            0
        };
        assert_eq!(counted, others, "{row}");
    }
}

#[test]
fn accuser_receives_the_refutation_first() {
    let mut bench = node_with_members(4);
    bench.transmits();
    for (message, accuser, incarnation) in [
        (suspect_message("us", 3, "n2"), 2, 4),
        (dead_message("us", 9, "n3"), 3, 10),
    ] {
        bench.receive(&message);
        let refutation = Message::Alive(us_at(1, incarnation));
        let sent = bench.transmits();
        assert_eq!(sent[0], (numbered_node_address(accuser), vec![refutation]));
    }
}

#[test]
fn reached_member_has_one_interval_to_refute_its_death() {
    let accusation = FailureReport {
        incarnation: 5,
        node: "n2".to_owned(),
        from: "n3".to_owned(),
    };
    let death = Message::Dead(accusation.clone());
    let [mut refuting, mut silent, mut suspected] = [4; 3].map(node_with_members);
    for bench in [&mut refuting, &mut silent] {
        bench.advance_with_acks(SECOND * 10, |_| true);
        bench.receive(&death);
        bench.receive(&death);
        assert_eq!(direct_accusations(bench), [(numbered_node_address(2), 5)]);
        assert_eq!(bench.state("n2"), Some((NodeState::Alive, 5)));
    }
    refuting.announce(alive_for_numbered_node(2, 6));
    refuting.advance_with_acks(SECOND, |_| true);
    assert_eq!(refuting.state("n2"), Some((NodeState::Alive, 6)));
    silent.advance_with_acks(SECOND, |_| true);
    assert_eq!(silent.state("n2"), Some((NodeState::Dead, 5)));

    suspected.advance_with_acks(SECOND * 10, |_| true);
    suspected.receive(&Message::Suspect(accusation));
    suspected.advance_with_acks(SECOND, |_| true);
    suspected.receive(&death);
    assert_eq!(suspected.state("n2"), Some((NodeState::Dead, 5)));
}
