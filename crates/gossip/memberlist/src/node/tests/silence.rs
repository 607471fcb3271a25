//! Hosts that do not respond by TCP or UDP, as opposed to hosts whose agent has stopped.

use super::*;
use crate::node::neighbours::heartbeat_seq_no;

/// A node that only probes.
fn probing(members: u8) -> TestNode {
    let mut bench = TestNode::only(|config| config.probe_interval = SECOND);
    bench.fill(members);
    bench
}

/// Lets time pass while all members but `silent` answer by UDP. TCP pings end with `outcome`.
fn pass(bench: &mut TestNode, time: Duration, silent: &[u8], outcome: Option<TcpPingOutcome>) {
    let end = bench.now + time;
    while bench.now < end {
        bench.advance(MS * 5);
        for (to, ping) in bench.pings() {
            if !silent.iter().any(|id| numbered_node_address(*id) == to) {
                bench.receive_from(to, &encode_for_default_cluster(&ack(ping.seq_no)));
            }
        }
        for request in bench.requests() {
            if let (StreamRequest::Ping { ping, .. }, Some(outcome)) = (request, outcome) {
                bench.node.handle_tcp_ping(ping.seq_no, outcome);
            }
        }
    }
}

/// Time from the first accusation of `n2` to its death, with three more accusers 1.1 s later.
fn time_to_death(members: u8, accused: &[u8], outcome: Option<TcpPingOutcome>) -> Duration {
    let mut bench = probing(members);
    let begin = bench.now;
    let accuse = |bench: &mut TestNode, by: &str| {
        for id in accused {
            bench.receive(&suspect_message(&format!("n{id}"), 1, by));
        }
    };
    accuse(&mut bench, "a");
    pass(&mut bench, SECOND * 11 / 10, accused, outcome);
    for by in ["b", "c", "d"] {
        accuse(&mut bench, by);
    }
    while bench
        .state("n2")
        .is_some_and(|(state, _)| state != NodeState::Dead)
    {
        pass(&mut bench, MS * 50, accused, outcome);
    }
    bench.now - begin
}

#[test]
fn silent_host_dies_sooner_than_a_stopped_agent() {
    let regular = MS * 5000..MS * 5100;
    for members in [2, 3, 4, 10] {
        // The local round ends after one second.
        let silent = time_to_death(members, &[2], None);
        assert!((MS * 2900..MS * 3000).contains(&silent), "{silent:?}");
        let stopped = time_to_death(members, &[2], Some(TcpPingOutcome::Reached));
        assert!(regular.contains(&stopped), "{stopped:?}");
    }
}

/// Returns a node of a small cluster that has just found `n2` silent, as the only accuser.
fn accusing(members: u8) -> TestNode {
    let mut bench = probing(members);
    while bench.state("n2") != Some((NodeState::Suspect, 1)) {
        pass(&mut bench, MS * 5, &[2], None);
    }
    bench
}

#[test]
fn one_refused_connection_leaves_the_time_for_a_restart() {
    let mut bench = accusing(2);
    pass(&mut bench, MS * 1500, &[2], None);
    pass(&mut bench, MS * 200, &[2], Some(TcpPingOutcome::Reached));
    pass(&mut bench, MS * 3200, &[2], None);
    assert_eq!(bench.state("n2"), Some((NodeState::Suspect, 1)));
}

#[test]
fn member_that_others_do_not_accuse_has_the_regular_time() {
    let mut bench = accusing(3);
    pass(&mut bench, MS * 4900, &[2], None);
    assert_eq!(bench.state("n2"), Some((NodeState::Suspect, 1)));
}

#[test]
fn frozen_observer_tests_the_silence_again() {
    let mut bench = accusing(2);
    bench.now += SECOND * 3;
    bench.node.handle_timeout(bench.now);
    pass(&mut bench, MS * 300, &[2], Some(TcpPingOutcome::Reached));
    pass(&mut bench, SECOND * 5, &[2], None);
    assert_eq!(bench.state("n2"), Some((NodeState::Suspect, 1)));
}

#[test]
fn dead_member_is_reminded_for_some_seconds() {
    let mut bench = accusing(2);
    let mut reminders = |time| {
        let before = bench.node.counters().suspects_reminded;
        pass(&mut bench, time, &[2], None);
        let count = bench.node.counters().suspects_reminded - before;
        (count, bench.state("n2").map(|(state, _)| state))
    };
    assert_eq!(reminders(SECOND * 2).1, Some(NodeState::Dead));
    assert!(reminders(SECOND * 10).0 >= 9);
    assert_eq!(reminders(SECOND * 5).0, 0);
}

#[test]
fn many_silent_hosts_are_a_network_partition() {
    let took = time_to_death(10, &[2, 3, 4], None);
    assert!(took >= SECOND * 5, "{took:?}");
}

#[test]
fn neighbour_is_probed_every_interval() {
    let mut bench = probing(60);
    let mut pings = 0;
    for _ in 0..1000 {
        bench.advance(MS * 10);
        for (to, ping) in bench.pings() {
            // The watched neighbour is `n10`: the ring wraps from `us` to the lowest name.
            pings += u32::from(to == numbered_node_address(10));
            bench.receive(&ack(ping.seq_no));
        }
    }
    assert!((10..=12).contains(&pings), "{pings} in 10 s");
}

#[test]
fn neighbour_is_probed_only_if_its_own_heartbeat_is_late() {
    let mut bench = probing(60);
    let mut pings_in_ten_seconds = |from: u8, name: &str| {
        let mut pings = 0;
        for step in 0..1000 {
            if step % 100 == 0 {
                bench.receive_from(
                    numbered_node_address(from),
                    &encode_for_default_cluster(&ack(heartbeat_seq_no(name))),
                );
            }
            bench.advance(MS * 10);
            for (to, ping) in bench.pings() {
                pings += u32::from(to == numbered_node_address(10));
                bench.receive(&ack(ping.seq_no));
            }
        }
        pings
    };
    // One ping may come from the regular probe cycle.
    assert!(pings_in_ten_seconds(10, "n10") <= 1);
    assert!(pings_in_ten_seconds(10, "new owner of the address") >= 10);
    assert!(pings_in_ten_seconds(11, "n10") >= 10);
}

#[test]
fn heartbeats_go_to_the_previous_name_if_it_is_an_agent() {
    let is_agent: [fn(&[u8]) -> bool; 2] = [|_| true, |_| false];
    for (is_agent, count) in is_agent.into_iter().zip([10, 0]) {
        let mut bench = TestNode::only(|config| {
            config.probe_interval = SECOND;
            config.meta = Bytes::from_static(b"own");
            config.lazy_push = Some(is_agent);
        });
        bench.fill(5);
        let mut receivers = Vec::new();
        for _ in 0..1000 {
            for (to, parts) in bench.sent_within(MS * 10) {
                match &parts[0] {
                    Message::Ping(ping) => bench.receive(&ack(ping.seq_no)),
                    Message::Ack(ack) if ack.seq_no == heartbeat_seq_no("us") => receivers.push(to),
                    _ => {}
                }
            }
        }
        assert_eq!(receivers, vec![numbered_node_address(5); count]);
    }
}

#[test]
fn gossip_to_a_member_without_udp_becomes_state_exchanges() {
    let mut bench = TestNode::with(|config| {
        config.push_pull_interval = Duration::ZERO;
        config.rejoin_interval = Duration::ZERO;
    });
    bench.fill(2);
    pass(&mut bench, SECOND * 5, &[2], Some(TcpPingOutcome::Answered));
    let closed = bench.node.tcp_only_members();
    assert_eq!(closed.len(), 1);
    assert_eq!((closed[0].name.as_str(), closed[0].is_heard), ("n2", false));
    assert_eq!(bench.node.counters().udp_closed, 1);

    bench.broadcast("news");
    let mut exchanges = 0;
    for _ in 0..90 {
        bench.advance(MS * 10);
        for (_, parts) in bench.transmits() {
            let is_probing = |part: &Message| matches!(part, Message::Ping(_) | Message::User(_));
            assert!(matches!(parts[0], Message::Ping(_)), "{parts:?}");
            assert!(parts.iter().all(is_probing), "{parts:?}");
        }
        let mut requests = bench.requests();
        requests.retain(|request| *request == exchange(2, false, false));
        exchanges += requests.len();
    }
    assert_eq!(exchanges, 2, "one in half a second");

    bench.receive_from(
        numbered_node_address(2),
        &encode_for_default_cluster(&Message::Alive(alive_for_numbered_node(2, 1))),
    );
    assert!(
        bench.node.tcp_only_members()[0].is_heard,
        "one direction only"
    );
}

#[test]
fn broadcast_after_an_exchange_causes_another() {
    let mut bench = TestNode::with(|config| {
        config.push_pull_interval = Duration::ZERO;
        config.rejoin_interval = Duration::ZERO;
        config.gossip_interval = MS;
    });
    bench.fill(2);
    pass(&mut bench, SECOND * 5, &[2], Some(TcpPingOutcome::Answered));
    // Returns whether a state exchange follows within 0.6 seconds.
    let mut is_followed = || {
        bench.broadcast("news");
        (0..60).any(|_| {
            bench.sent_within(MS * 10);
            let requests = bench.requests();
            let mut requests = requests.iter();
            requests.any(|request| matches!(request, StreamRequest::PushPull { .. }))
        })
    };
    assert!(is_followed());
    // This broadcast leaves the queue before the next state exchange is allowed.
    assert!(is_followed());
}

#[test]
fn first_ack_by_udp_resumes_gossip() {
    let mut bench = TestNode::with(|config| {
        config.push_pull_interval = Duration::ZERO;
        config.rejoin_interval = Duration::ZERO;
    });
    bench.fill(2);
    pass(&mut bench, SECOND * 5, &[2], Some(TcpPingOutcome::Answered));
    assert_eq!(bench.node.tcp_only_members().len(), 1);
    pass(&mut bench, SECOND * 2, &[], None);
    assert_eq!(bench.node.tcp_only_members(), []);
    bench.broadcast("news");
    assert_eq!(
        receivers(&bench.transmits(), &user_message(b"news")),
        [numbered_node_address(2)]
    );
}
