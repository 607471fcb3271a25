use super::*;
use crate::test_cluster::{now, service};
use catalog::MemberImplementation;

/// A replica that learns of 50 hosts at second 1,000. Their records are from second `written`.
fn after_many_hosts(written: u64) -> CatalogReplica {
    let mut replica = CatalogReplica::new("us", "c", [], now(0));
    replica.member_up("old", MemberImplementation::Ours, now(0));
    replica.merge_remote(service("old", "a", 0, Status::Alive), now(0));
    for host in (0..50).map(|number| format!("h{number}")) {
        replica.member_up(&host, MemberImplementation::Ours, now(1000));
        replica.merge_remote(service(&host, "a", written, Status::Alive), now(1000));
    }
    replica
}

/// Whether the replica gossips a new instance of `host` that it receives at this `second`.
fn relays(replica: &mut CatalogReplica, host: &str, status: Status, second: u64) -> bool {
    replica.effects.broadcasts.clear();
    let id = format!("{status:?}{second}");
    replica.merge_remote(service(host, &id, second, status), now(second));
    replica.drop_broadcasts_of_burst(now(second));
    !replica.effects.broadcasts.is_empty()
}

#[test]
fn burst_holds_back_only_the_additions_of_starting_hosts() {
    let mut replica = after_many_hosts(999);
    assert!(!relays(&mut replica, "h1", Status::Alive, 1001));
    assert!(relays(&mut replica, "h1", Status::Unhealthy, 1001));
    assert!(relays(&mut replica, "h1", Status::Tombstone, 1001));
    assert!(relays(&mut replica, "old", Status::Alive, 1001));
    assert!(relays(&mut replica, "h1", Status::Alive, 1010));
}

#[test]
fn joining_a_running_cluster_is_no_burst() {
    let mut replica = after_many_hosts(100);
    assert!(relays(&mut replica, "h1", Status::Alive, 1001));
    assert!(!replica.burst.needs_exchange());
}

#[test]
fn everything_is_gossiped_beside_a_go_sidecar() {
    let mut replica = after_many_hosts(999);
    replica.member_up("go", MemberImplementation::Go, now(1000));
    assert!(relays(&mut replica, "h1", Status::Alive, 1001));
}

#[test]
fn exchanges_outlast_the_burst_and_then_end() {
    let mut burst = after_many_hosts(999).burst;
    let mut second = 1000;
    while burst.needs_exchange() {
        burst.exchange_started(now(second).monotonic);
        second += 1;
    }
    assert_eq!(second, 1010 + u64::from(EXCHANGES_AFTER_BURST));
}

#[test]
fn host_counts_once_for_its_join_and_its_records() {
    for (hosts, is_burst) in [(30, false), (40, true)] {
        let mut burst = StartBurst::default();
        for number in (0..hosts).chain(0..hosts) {
            burst.add_host(&format!("h{number}"), now(999).wall, now(1000));
        }
        assert_eq!(burst.is_active(now(1000).monotonic), is_burst, "{hosts}");
    }
}
