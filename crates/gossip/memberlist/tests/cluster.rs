//! Scenarios with whole clusters on the virtual network, with fixed seeds. Crashes, leaves, pauses
//! and partitions are fault scenarios of the simulator, see `simulation/`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use memberlist::node::Event;
use memberlist::sim::{HostId, Network, NetworkFaults};

const SECOND: Duration = Duration::from_secs(1);

/// Creates `count` hosts that do not know each other.
fn hosts(seed: u64, count: usize) -> Network {
    let mut network = Network::new(seed, Instant::now());
    for id in 0..count {
        let config = Network::default_host_config(name(id), id);
        network.add_host(config).expect("valid settings");
    }
    network
}

/// Creates `count` hosts that know each other.
fn cluster(seed: u64, count: usize) -> Network {
    let mut network = hosts(seed, count);
    network.prefill_member_tables();
    network
}

#[track_caller]
fn assert_within(network: &mut Network, bound: Duration, done: impl FnMut(&Network) -> bool) {
    let took = network.wait_until(bound, done);
    assert!(took.is_some(), "not within {bound:?}: {network:?}");
}

fn name(id: HostId) -> String {
    format!("node-{id:03}")
}

fn received(network: &Network, host: HostId, message: &[u8]) -> bool {
    network
        .events(host)
        .any(|(_, event)| matches!(event, Event::Message(bytes) if bytes == message))
}

#[test]
fn hosts_of_one_seed_converge_within_seconds() {
    for seed in 0..5 {
        let mut network = hosts(seed, 30);
        (0..30).for_each(|id| network.join(id, 0));
        assert_within(&mut network, SECOND * 3, Network::has_membership_converged);
        assert_eq!(network.event_counts().unreadable, 0);
    }
}

#[test]
fn healthy_network_causes_no_suspicion() {
    let mut network = cluster(1, 20);
    network.run_for(SECOND * 600);
    assert!(network.has_membership_converged());
    for (_, node) in network.running_nodes() {
        assert_eq!(node.counters().suspicions, 0);
        assert_eq!(node.health_score(), 0);
        assert!(node.counters().probes_succeeded > 500);
    }
}

#[test]
fn ten_percent_loss_causes_no_false_death() {
    for seed in 0..3 {
        let mut network = cluster(seed, 10);
        network.set_faults(NetworkFaults {
            loss: 0.1,
            duplication: 0.02,
            latency_mean: Duration::from_millis(20),
            latency_max: Duration::from_millis(50),
            ..NetworkFaults::default()
        });
        network.run_for(SECOND * 600);
        for (_, event) in (0..10).flat_map(|id| network.events(id)) {
            assert!(!matches!(event, Event::Left(_)), "seed {seed}: {event:?}");
        }
        assert!(network.event_counts().lost > 1000);
        network.set_faults(NetworkFaults::default());
        assert_within(&mut network, SECOND * 60, Network::has_membership_converged);
    }
}

#[test]
fn broadcast_reaches_all_hosts_within_a_few_rounds() {
    for seed in 0..5 {
        let mut network = cluster(seed, 50);
        network.with_node(17, |node, _| {
            node.broadcast(None, "hello".into());
        });
        let all_have =
            |network: &Network| (0..50).all(|id| id == 17 || received(network, id, b"hello"));
        // The origin alone transmits a few dozen copies. Relaying on first receipt is the
        // application's part; this loop does it.
        let mut relayed = BTreeSet::from([17]);
        let begin = network.elapsed();
        while !all_have(&network) && network.elapsed() - begin < SECOND * 5 {
            network.run_for(Duration::from_millis(5));
            for id in 0..50 {
                if received(&network, id, b"hello") && relayed.insert(id) {
                    let hello = Bytes::from_static(b"hello");
                    network.with_node(id, |node, _| {
                        node.broadcast(Some("hello".to_owned()), hello);
                    });
                }
            }
        }
        let took = network.elapsed() - begin;
        assert!(took < Duration::from_millis(700), "seed {seed}: {took:?}");
    }
}

#[test]
fn eager_broadcast_does_not_wait_for_the_round() {
    let mut network = cluster(2, 4);
    network.with_node(0, |node, _| {
        node.broadcast(None, "now".into());
    });
    let all_have = |network: &Network| (1..4).all(|id| received(network, id, b"now"));
    assert_within(&mut network, Duration::from_millis(4), all_have);
}

#[test]
fn oversized_broadcast_travels_by_stream() {
    let mut network = cluster(2, 4);
    let long = Bytes::from(vec![b'x'; 1396]);
    network.with_node(0, |node, _| node.broadcast(None, long.clone()));
    let all_have = |network: &Network| (1..4).all(|id| received(network, id, &long));
    assert_within(&mut network, SECOND, all_have);
    let node = network.node(0).expect("up");
    assert_eq!(
        (node.counters().broadcasts_by_stream, node.user_queue_len()),
        (1, 0)
    );
}

#[test]
fn restarted_host_is_accepted_as_alive_at_once() {
    for seed in 0..5 {
        let mut network = cluster(seed, 6);
        let victim = 2;
        network.crash(victim);
        network.run_for(SECOND * 45);
        network.restart(victim).expect("valid settings");
        network.join(victim, 0);
        assert_within(&mut network, SECOND * 3, Network::has_membership_converged);
    }
}

#[test]
fn application_state_reaches_both_sides_of_a_join() {
    let mut network = hosts(1, 2);
    (0..2).for_each(|id| network.set_fixed_user_state(id, format!("state of {id}")));
    network.join(1, 0);
    network.run_for(SECOND);
    for (host, expected) in [(0, "state of 1"), (1, "state of 0")] {
        let arrived = network.events(host).any(|(_, event)| {
            matches!(event, Event::RemoteState { state, join: true } if state == expected)
        });
        assert!(arrived, "host {host}");
    }
}

#[test]
fn tables_are_exchanged_only_if_digests_differ() {
    let mut network = Network::new(8, Instant::now());
    network.set_digest_exchanges(true);
    for id in 0..8 {
        let mut config = Network::default_host_config(name(id), id);
        // State exchanges are the only source of information.
        config.probe_interval = Duration::ZERO;
        config.gossip_interval = Duration::ZERO;
        config.rejoin_interval = Duration::ZERO;
        config.eager_bytes_per_interval = 0;
        network.add_host(config).expect("valid settings");
        if id > 0 {
            network.join(id, 0);
        }
    }
    let everywhere = |count| {
        move |network: &Network| {
            let mut nodes = network.running_nodes();
            nodes.all(|(_, node)| node.members().len() == count)
        }
    };
    assert_within(&mut network, SECOND * 600, everywhere(8));
    let quiet = |network: &mut Network| {
        network.run_for(SECOND * 60);
        let before = network.event_counts();
        network.run_for(SECOND * 600);
        let after = network.event_counts();
        let exchanges = after.exchanges - before.exchanges;
        assert!(exchanges > 100, "{exchanges}");
        let brief = after.brief_sides - before.brief_sides;
        // Allow for one exchange in progress at the start, and for the newcomer, which does not
        // respond.
        assert!(brief + 2 >= 2 * exchanges, "{brief} {exchanges}");
        assert_eq!(after.tables_exchanged, before.tables_exchanged);
    };
    quiet(&mut network);
    network.with_node(3, |node, now| {
        let mut table = node.local_push_pull_state(false);
        table.nodes.truncate(1);
        table.nodes[0].name = "newcomer".to_owned();
        table.nodes[0].port = 7777;
        node.merge_push_pull(now, table, false)
            .expect("compatible versions");
    });
    assert_within(&mut network, SECOND * 600, everywhere(9));
    assert!(network.event_counts().tables_exchanged > 0);
    quiet(&mut network);
}
