//! Tests of drains: their start and end, restarts, and clusters with Go Sidecars.

use super::*;

#[test]
fn check_results_do_not_end_a_drain() {
    let mut replica = serving();
    let (done, effects) = replica.drain("1", None, now(102));
    assert_eq!(done.map(|done| done.name).as_deref(), Some("web"));
    assert_eq!(effects.broadcasts[0].status, Draining);
    for status in [Unhealthy, Alive] {
        assert!(replica.check("1", status, 103).broadcasts.is_empty());
    }
    assert_eq!(status_of(&replica, "me", "1"), Some(Draining));
    assert_eq!(replica.drain("nope", None, now(104)).0, None);
    replica.local(LocalInstanceUpdate::Gone { id: "1".into() }, now(105));
    assert_eq!(status_of(&replica, "me", "1"), Some(Tombstone));
}

#[test]
fn drained_instance_with_sessions_shows_its_failure_and_stays_drained() {
    let mut replica = serving();
    replica.drain("1", None, now(102));
    for (result, announced) in [(Unhealthy, Unhealthy), (Alive, Draining)] {
        let mut record = service("me", "1", 0, result);
        record.tags.set_sticky_mode(&catalog::StickyMode::OwnCookie);
        let update = LocalInstanceUpdate::Present {
            record,
            checked: true,
            can_serve: false,
            container_names: Vec::new(),
        };
        replica.local(update, now(103));
        assert_eq!(status_of(&replica, "me", "1"), Some(announced));
    }
}

#[test]
fn drain_ends_by_timeout_or_command() {
    let mut replica = serving();
    let (done, _) = replica.drain("1", Some(Duration::from_secs(600)), now(102));
    assert_eq!(done.unwrap().until, Some(now(702).wall));
    assert!(replica.tick(now(701)).broadcasts.is_empty());
    let effects = replica.tick(now(702));
    assert_eq!(effects.broadcasts[0].status, Alive);
    assert_eq!(effects.undrained, ["1"]);

    // A drain without a timeout replaces one with a timeout, and never ends.
    replica.drain("1", Some(Duration::from_secs(60)), now(710));
    replica.drain("1", None, now(711));
    replica.tick(now(2000));
    assert_eq!(status_of(&replica, "me", "1"), Some(Draining));
    // The check decides on the status after the drain.
    replica.check("1", Unhealthy, 2001);
    let (done, effects) = replica.undrain("1", now(2002));
    assert_eq!(done.unwrap().status, Unhealthy);
    assert_eq!(effects.broadcasts[0].status, Unhealthy);
    // A second undrain has no effect.
    let (done, effects) = replica.undrain("1", now(2003));
    assert!(done.is_some() && effects.broadcasts.is_empty());
    assert_eq!(replica.undrain("nope", now(2003)).0, None);
}

#[test]
fn host_drain_covers_later_instances_and_leaves_single_drains_alone() {
    let mut replica = serving();
    replica.check("single", Alive, 101);
    replica.drain("single", None, now(102));
    let drain = DrainOperation::Drain { timeout: None };
    replica.input(|replica| replica.apply_host_drain_command(drain, now(103)));
    let announced = replica.check("later", Alive, 104).broadcasts;
    assert!(matches!(&announced[..], [record] if record.status == Draining));
    let done = replica.undrain("1", now(105)).0.unwrap();
    assert!(done.is_host_drained && done.status == Draining);
    let elsewhere = LocalInstanceUpdate::Present {
        record: service("appliance", "2", 0, Alive),
        checked: true,
        can_serve: false,
        container_names: Vec::new(),
    };
    replica.local(elsewhere, now(105));
    assert_eq!(status_of(&replica, "appliance", "2"), Some(Alive));

    replica.input(|replica| replica.apply_host_drain_command(DrainOperation::Undrain, now(106)));
    let statuses = ["1", "later", "single"].map(|id| status_of(&replica, "me", id));
    assert_eq!(statuses, [Alive, Alive, Draining].map(Some));
}

#[test]
fn stored_host_drain_lasts_until_its_timeout() {
    let until = Some(now(9000).wall);
    let replica = CatalogReplica::new("me", "c", [SourceName::Static], now(100))
        .with_stored_drains(Some(Vec::new()), now(100))
        .with_host_drain(Some(crate::drains::HostDrain { until }), now(100));
    let mut replica = TestReplica(replica);
    replica.joined(now(100));
    replica.check("1", Alive, 101);
    replica.tick(now(8999));
    assert_eq!(status_of(&replica, "me", "1"), Some(Draining));
    assert!(replica.next_deadline() <= Some(now(9000).monotonic));
    replica.tick(now(9000));
    assert_eq!(status_of(&replica, "me", "1"), Some(Alive));
    assert_eq!(replica.host_drain(), None);
    assert_eq!(replica.take_changed_drains(), Some(vec![]));
}

#[test]
fn drain_ends_with_its_instance() {
    let mut replica = serving();
    replica.drain("1", None, now(102));
    assert_eq!(
        replica.take_changed_drains().as_ref().map(Vec::len),
        Some(1)
    );
    replica.local(LocalInstanceUpdate::Gone { id: "1".into() }, now(103));
    assert_eq!(replica.take_changed_drains(), Some(vec![]));
    replica.check("1", Alive, 104);
    assert_eq!(status_of(&replica, "me", "1"), Some(Alive));
}

/// An agent without peers cannot learn the drains of the previous agent from them.
#[test]
fn stored_drain_applies_before_the_first_announcement() {
    let mut first = settled();
    for id in ["1", "2"] {
        first.check(id, Alive, 101);
    }
    first.drain("1", None, now(102));
    first.drain("2", Some(Duration::from_secs(60)), now(102));
    let kept = first.take_changed_drains().unwrap();

    let second = CatalogReplica::new("me", "c", [SourceName::Static], now(170));
    let mut second = TestReplica(second.with_stored_drains(Some(kept), now(170)));
    second.tick(now(170));
    for id in ["1", "2"] {
        // The cluster may still hold the second one as draining, but its timeout has passed
        // meanwhile.
        second.remote(service("me", id, 102, Draining), now(170));
        second.discover(id, 171);
    }
    second.joined(now(171));
    assert_eq!(status_of(&second, "me", "1"), Some(Draining));
    assert_eq!(status_of(&second, "me", "2"), Some(Unknown));
    for id in ["1", "2"] {
        second.check(id, Alive, 172);
    }
    assert_eq!(status_of(&second, "me", "1"), Some(Draining));
    assert_eq!(status_of(&second, "me", "2"), Some(Alive));
}

#[test]
fn unstored_drain_is_restored_from_the_cluster() {
    let mut replica = TestReplica::new("me", "c", [SourceName::Static], now(170));
    replica.discover("1", 170);
    replica.remote(service("me", "1", 102, Draining), now(170));
    replica.joined(now(171));
    replica.check("1", Alive, 172);
    assert_eq!(status_of(&replica, "me", "1"), Some(Draining));
    let kept = replica.take_changed_drains();
    assert_eq!(kept.unwrap().len(), 1, "stored from now on");
    replica.undrain("1", now(173));
    assert_eq!(status_of(&replica, "me", "1"), Some(Alive));
}

#[test]
fn pause_before_a_restart_does_not_become_a_drain() {
    let mut starting = TestReplica::new("me", "c", [SourceName::Static], now(100));
    assert_eq!(starting.take_changed_drains(), None, "it may find some");
    let mut first = settled();
    first.check("1", Draining, 102);
    let kept = first.take_changed_drains();
    assert_eq!(first.take_changed_drains(), None, "stored once");

    let second = CatalogReplica::new("me", "c", [SourceName::Static], now(170));
    let mut second = TestReplica(second.with_stored_drains(kept, now(170)));
    second.discover("1", 170);
    second.remote(service("me", "1", 102, Draining), now(170));
    second.joined(now(171));
    second.check("1", Alive, 172);
    assert_eq!(status_of(&second, "me", "1"), Some(Alive));
}

#[test]
fn drain_is_restored_if_the_check_precedes_the_join() {
    let checked = present("1", Alive, true);
    // Members may hold different versions: the newest record counts, in any order.
    for received in [
        [(102, Draining), (90, Alive)],
        [(90, Alive), (102, Draining)],
    ] {
        let mut replica = TestReplica::new("me", "c", [SourceName::Static], now(170));
        let before = replica.local(checked.clone(), now(170));
        assert!(before.broadcasts.is_empty());
        for (stamp, status) in received {
            let effects = replica.remote(service("me", "1", stamp, status), now(170));
            assert!(effects.broadcasts.is_empty(), "the join is not complete");
        }
        let effects = replica.joined(now(171));
        assert!(effects.broadcasts.is_empty(), "the drain continues");
        replica.local(checked.clone(), now(172));
        assert_eq!(status_of(&replica, "me", "1"), Some(Draining));
    }
    // An instance that was undrained before the restart does not drain.
    let mut replica = TestReplica::new("me", "c", [SourceName::Static], now(170));
    replica.local(checked, now(170));
    for (stamp, status) in [(102, Draining), (103, Alive)] {
        replica.remote(service("me", "1", stamp, status), now(170));
    }
    replica.joined(now(171));
    assert_eq!(status_of(&replica, "me", "1"), Some(Alive));
}

/// Go Sidecar's merge of a record: an instance that drains stays draining when it is reported
/// alive.
struct GoPeer(Option<InstanceRecord>);

impl GoPeer {
    fn receive(&mut self, news: &InstanceRecord) -> InstanceRecord {
        let mut record = news.clone();
        if let Some(stored) = &self.0 {
            if record.updated <= stored.updated {
                return stored.clone();
            }
            if stored.status == Draining && record.status == Alive {
                record.status = Draining;
            }
        }
        self.0.insert(record).clone()
    }
}

#[test]
fn undrain_takes_two_steps_with_go_sidecars() {
    let mut replica = settled();
    let mut go = GoPeer(None);
    replica.member_up("go", MemberImplementation::Go, now(100));
    replica.check("1", Alive, 101);
    let (_, effects) = replica.drain("1", None, now(102));
    go.receive(&effects.broadcasts[0]);
    let (done, effects) = replica.undrain("1", now(103));
    assert_eq!(done.unwrap().status, Alive, "the final status");
    assert_eq!(effects.broadcasts[0].status, Unknown);
    assert_eq!(replica.settled_local_record("1"), None);
    go.receive(&effects.broadcasts[0]);
    // A check between the steps has no effect.
    let checked = replica.check("1", Alive, 103);
    assert!(checked.broadcasts.is_empty());
    let effects = replica.tick(now(104));
    assert_eq!(effects.broadcasts[0].status, Alive);
    assert_eq!(go.receive(&effects.broadcasts[0]).status, Alive);
    assert!(replica.settled_local_record("1").is_some());
}

#[test]
fn undrain_steps_are_repeated_if_a_go_sidecar_misses_one() {
    let mut replica = settled();
    let mut go = GoPeer(None);
    replica.member_up("go", MemberImplementation::Go, now(100));
    replica.check("1", Alive, 101);
    let (_, effects) = replica.drain("1", None, now(102));
    go.receive(&effects.broadcasts[0]);
    replica.undrain("1", now(103));
    let effects = replica.tick(now(104));
    let echo = go.receive(&effects.broadcasts[0]);
    assert_eq!(echo.status, Draining);
    // The Go peer relays the record with this host's timestamp.
    let effects = replica.remote(echo.clone(), now(104));
    assert_eq!(effects.broadcasts[0].status, Unknown);
    assert!(effects.name_conflict_records.is_empty());
    go.receive(&effects.broadcasts[0]);
    // An earlier echo does not restart the steps.
    assert!(replica.remote(echo, now(105)).broadcasts.is_empty());
    let effects = replica.tick(now(106));
    assert_eq!(go.receive(&effects.broadcasts[0]).status, Alive);
}

/// Between agents one step is enough: no `Unknown` status is needed.
#[test]
fn undrain_takes_one_step_among_agents() {
    let mut replica = settled();
    replica.member_up("peer", MemberImplementation::Ours, now(100));
    replica.check("1", Alive, 101);
    let (_, drained) = replica.drain("1", None, now(102));
    let (_, returned) = replica.undrain("1", now(103));
    assert_eq!(returned.broadcasts.len(), 1);
    let mut peer = TestReplica::new("peer", "c", [], now(100));
    peer.member_up("me", MemberImplementation::Ours, now(100));
    peer.remote(drained.broadcasts[0].record.clone(), now(102));
    assert_eq!(status_of(&peer, "me", "1"), Some(Draining));
    peer.remote(returned.broadcasts[0].record.clone(), now(103));
    assert_eq!(status_of(&peer, "me", "1"), Some(Alive));
}

#[test]
fn drained_instance_is_never_late() {
    let mut replica = serving();
    let mut record = service("me", "1", 0, Unhealthy);
    // With this label, a drained instance is announced as unhealthy.
    record.tags.set_sticky_mode(&catalog::StickyMode::OwnCookie);
    record.tags.mark_as_late();
    let update = LocalInstanceUpdate::Present {
        record,
        checked: true,
        can_serve: false,
        container_names: Vec::new(),
    };
    assert!(replica.local(update, now(102)).broadcasts[0].is_late());
    let (_, effects) = replica.drain("1", None, now(103));
    assert!(!effects.broadcasts[0].may_get_traffic());
}
