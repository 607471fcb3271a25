use catalog::Status::{self, Alive, Draining, Unhealthy};
use health::LocalInstanceUpdate;

use super::*;
use crate::{
    drains::DrainOperation,
    test_cluster::{now, service},
};

const WEB: &str = "shop/web";
const DRAIN: DrainOperation = DrainOperation::Drain { timeout: None };

fn web(host: &str, id: &str, status: Status) -> InstanceRecord {
    let mut record = service(host, id, 100, status);
    record.name = WEB.to_owned();
    record.ports = None;
    record.tags.set_compose_services("web");
    record
}

fn find(replica: &mut CatalogReplica, id: &str, status: Status) {
    let update = LocalInstanceUpdate::Present {
        record: web("me", id, status),
        checked: true,
        can_serve: status == Draining,
        container_names: Vec::new(),
    };
    replica.handle_local_update(update, now(100));
    replica.reevaluate_traffic_holds(now(100));
}

fn take(
    replica: &mut CatalogReplica,
    service: &str,
    second: u64,
) -> Result<(), TooManyTrafficHolds> {
    let except = vec!["old".to_owned()];
    replica.apply_traffic_hold(service, TrafficHoldOperation::Take { except }, now(second))
}

/// A replica with the healthy instances `old` and `new`, where `new` has started under a hold.
fn holding() -> CatalogReplica {
    let mut replica = CatalogReplica::new("me", "default", [], now(100));
    replica.finish_first_join(now(100));
    find(&mut replica, "old", Alive);
    take(&mut replica, WEB, 100).unwrap();
    find(&mut replica, "new", Alive);
    replica
}

fn status_at(replica: &mut CatalogReplica, second: u64) -> Status {
    replica.reevaluate_traffic_holds(now(second));
    replica.record("me", "new").unwrap().status
}

#[test]
fn new_instance_drains_from_its_first_record_until_the_hold_expires() {
    let mut replica = holding();
    let sent = replica.effects.broadcasts.iter();
    let sent: Vec<_> = sent.map(|record| (&*record.id, record.status)).collect();
    assert_eq!(sent, [("old", Alive), ("new", Draining)]);
    assert_eq!(replica.take_changed_drains(), Some(Vec::new()));
    take(&mut replica, WEB, 103).unwrap();
    assert!(replica.next_deadline().unwrap() <= now(108).monotonic);
    assert_eq!(status_at(&mut replica, 107), Draining);
    assert_eq!(status_at(&mut replica, 108), Alive);
}

#[test]
fn held_instance_serves_when_no_other_can_and_then_goes_on() {
    for end in [Unhealthy, Draining] {
        let mut replica = holding();
        let mut copy = web("b", "copy", Alive);
        copy.tags.mark_as_storing_data();
        replica.merge_remote(copy, now(100));
        replica.merge_remote(web("c", "other", Alive), now(100));
        find(&mut replica, "old", end);
        assert_eq!(status_at(&mut replica, 100), Draining);
        replica.member_down("c", now(101));
        assert_eq!(status_at(&mut replica, 101), Alive);
        replica.merge_remote(web("d", "later", Alive), now(102));
        take(&mut replica, WEB, 102).unwrap();
        assert_eq!(status_at(&mut replica, 102), Alive);
    }
}

#[test]
fn stopping_instance_is_no_substitute() {
    let mut replica = holding();
    find(&mut replica, "old", Draining);
    assert_eq!(status_at(&mut replica, 100), Alive);
}

#[test]
fn hold_and_drain_do_not_end_each_other() {
    let mut replica = holding();
    let undrained = replica.apply_drain_command("new", DrainOperation::Undrain, now(101));
    assert_eq!(undrained.unwrap().status, Draining);
    replica.apply_drain_command("new", DRAIN, now(101));
    replica
        .apply_traffic_hold(WEB, TrafficHoldOperation::End, now(101))
        .unwrap();
    assert_eq!(status_at(&mut replica, 101), Draining);
    replica.apply_drain_command("new", DrainOperation::Undrain, now(102));
    assert_eq!(status_at(&mut replica, 102), Alive);
}

#[test]
fn next_agent_without_stored_drains_restores_a_drain_but_no_hold() {
    for (order, expected) in [(DrainOperation::Undrain, Alive), (DRAIN, Draining)] {
        let mut previous = holding();
        previous.apply_drain_command("new", order, now(100));
        let mut next = CatalogReplica::new("me", "default", [], now(102));
        next.merge_remote(previous.record("me", "new").unwrap().clone(), now(102));
        find(&mut next, "new", Alive);
        next.finish_first_join(now(102));
        assert_eq!(status_at(&mut next, 102), expected);
    }
}

#[test]
fn full_table_refuses_only_further_services() {
    let mut replica = holding();
    for number in 1..HELD_SERVICES_MAX {
        take(&mut replica, &number.to_string(), 100).unwrap();
    }
    assert_eq!(take(&mut replica, "further", 100), Err(TooManyTrafficHolds));
    assert_eq!(take(&mut replica, WEB, 100), Ok(()));
}

#[test]
fn new_instance_is_watched_until_the_deploy_has_ended() {
    let mut replica = holding();
    let end = TrafficHoldOperation::End;
    (replica.apply_traffic_hold(WEB, end, now(103))).unwrap();
    let mut watched_at = |second, deploying: &str| {
        replica.extend_watches(|project| project == deploying, now(second).monotonic);
        replica.tick(now(second));
        ["old", "new"].map(|id| {
            replica
                .record("me", id)
                .unwrap()
                .tags
                .is_watched_by_deploy()
        })
    };
    assert_eq!(watched_at(107, "other"), [false, true]);
    assert_eq!(watched_at(130, "shop"), [false, true]);
    assert_eq!(watched_at(131, "other"), [false, false]);
}
