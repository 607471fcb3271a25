//! Tests of the records that a replica writes for its own instances.

mod drains;

use catalog::Status;
use catalog::Status::{Alive, Draining, Tombstone, Unhealthy, Unknown};

use super::*;
use crate::drains::DrainOperation;
use crate::test_cluster::{health_checked_update, now, service};
use health::LocalInstanceUpdate;

/// A replica wrapper whose input methods return their effects.
#[derive(derive_more::Deref, derive_more::DerefMut)]
pub(super) struct TestReplica(pub(super) CatalogReplica);

impl TestReplica {
    pub(super) fn new(
        hostname: &str,
        cluster_name: &str,
        awaited: impl IntoIterator<Item = SourceName>,
        now: Moment,
    ) -> Self {
        Self(CatalogReplica::new(hostname, cluster_name, awaited, now))
    }

    fn input<T>(&mut self, act: impl FnOnce(&mut CatalogReplica) -> T) -> (T, ReplicaEffects) {
        self.0.effects = ReplicaEffects::default();
        let done = act(&mut self.0);
        (done, std::mem::take(&mut self.0.effects))
    }

    pub(super) fn joined(&mut self, now: Moment) -> ReplicaEffects {
        self.input(|replica| replica.finish_first_join(now)).1
    }

    pub(super) fn local(&mut self, update: LocalInstanceUpdate, now: Moment) -> ReplicaEffects {
        self.input(|replica| replica.handle_local_update(update, now))
            .1
    }

    pub(super) fn remote(
        &mut self,
        record: impl Into<Arc<InstanceRecord>>,
        now: Moment,
    ) -> ReplicaEffects {
        self.input(|replica| replica.merge_remote(record, now)).1
    }

    pub(super) fn tick(&mut self, now: Moment) -> ReplicaEffects {
        self.input(|replica| replica.tick(now)).1
    }

    fn time_moved(&mut self, moved: Option<ClockOffset>, now: Moment) -> ReplicaEffects {
        self.input(|replica| replica.handle_clock_jump(moved, now))
            .1
    }

    fn farewell(&mut self, now: Moment) -> ReplicaEffects {
        self.input(|replica| replica.deregister_all(now)).1
    }

    fn drain(
        &mut self,
        id: &str,
        timeout: Option<Duration>,
        now: Moment,
    ) -> (Option<DrainResult>, ReplicaEffects) {
        let order = DrainOperation::Drain { timeout };
        self.input(|replica| replica.apply_drain_command(id, order, now))
    }

    fn undrain(&mut self, id: &str, now: Moment) -> (Option<DrainResult>, ReplicaEffects) {
        self.input(|replica| replica.apply_drain_command(id, DrainOperation::Undrain, now))
    }

    /// Reports an instance that has not been checked yet.
    fn discover(&mut self, id: &str, seconds: u64) -> ReplicaEffects {
        self.local(present(id, Unknown, false), now(seconds))
    }

    /// Reports the result of a check.
    fn check(&mut self, id: &str, status: Status, seconds: u64) -> ReplicaEffects {
        self.local(present(id, status, true), now(seconds))
    }

    /// Receives a record, and decides again whether a leaving instance is the last one.
    fn remote_and_review(
        &mut self,
        record: impl Into<Arc<InstanceRecord>>,
        seconds: u64,
    ) -> ReplicaEffects {
        let input = |replica: &mut CatalogReplica| {
            replica.merge_remote(record, now(seconds));
            replica.reevaluate_kept_as_last(now(seconds));
        };
        self.input(input).1
    }
}

fn present(id: &str, status: Status, checked: bool) -> LocalInstanceUpdate {
    LocalInstanceUpdate::Present {
        record: service("me", id, 0, status),
        checked,
        can_serve: false,
        container_names: Vec::new(),
    }
}

/// A replica of host `me` that has joined and completed its listing, started at second 100.
fn settled() -> TestReplica {
    let mut replica = TestReplica::new("me", "c", [SourceName::Static], now(100));
    replica.joined(now(100));
    replica.local(LocalInstanceUpdate::Listed(SourceName::Static), now(100));
    replica
}

/// A settled replica whose instance `1` is alive since second 101.
fn serving() -> TestReplica {
    let mut replica = settled();
    replica.check("1", Alive, 101);
    replica
}

fn status_of(replica: &CatalogReplica, host: &str, id: &str) -> Option<Status> {
    Some(replica.snapshot().instance_by_host_and_id(host, id)?.status)
}

#[test]
fn new_instance_is_unknown_until_its_first_check() {
    let mut replica = settled();
    let discovered = replica.discover("1", 101);
    assert_eq!(discovered.broadcasts.len(), 1);
    assert_eq!(status_of(&replica, "me", "1"), Some(Unknown));
    let checked = replica.check("1", Alive, 101);
    assert_eq!(checked.broadcasts[0].status, Alive);
    assert!(checked.broadcasts[0].updated > discovered.broadcasts[0].updated);
    let again = replica.check("1", Alive, 102);
    assert!(again.broadcasts.is_empty() && again.changes.is_empty());
}

#[test]
fn restart_keeps_the_status_until_the_first_check() {
    let mut replica = TestReplica::new("me", "c", [SourceName::Docker], now(100));
    // Found before the first join: not announced, since peers may hold it as alive.
    assert!(replica.discover("1", 100).broadcasts.is_empty());
    // The join brings the last known records.
    replica.remote(service("me", "1", 90, Alive), now(101));
    replica.joined(now(101));
    assert_eq!(status_of(&replica, "me", "1"), Some(Alive));
    // The first check result decides.
    let effects = replica.check("1", Unhealthy, 102);
    assert_eq!(effects.broadcasts[0].status, Unhealthy);
}

/// A static file does not contain the age of a service, which can decide the owner of a port.
#[test]
fn restart_keeps_the_creation_time() {
    let record_of = |id: &str, created: u64, stamp: u64, status| InstanceRecord {
        created: now(created).wall,
        ..service("me", id, stamp, status)
    };
    let update = |id: &str, checked| LocalInstanceUpdate::Present {
        record: record_of(id, 100, 0, Alive),
        checked,
        can_serve: false,
        container_names: Vec::new(),
    };
    let created = |replica: &CatalogReplica, id: &str| {
        let record = replica.snapshot().instance_by_host_and_id("me", id);
        record.map(|instance| instance.created)
    };
    let mut replica = TestReplica::new("me", "c", [SourceName::Static], now(100));
    // One instance was checked before the join, one was not, and one was removed and has returned.
    replica.local(update("checked", true), now(100));
    replica.local(update("found", false), now(100));
    replica.local(update("returned", false), now(100));
    for id in ["checked", "found"] {
        replica.remote(record_of(id, 50, 90, Alive), now(101));
    }
    replica.remote(record_of("returned", 50, 90, Tombstone), now(101));
    let effects = replica.joined(now(101));
    // Unchanged records are not announced.
    assert!(effects.broadcasts.iter().all(|news| news.id == "returned"));
    for id in ["checked", "found"] {
        assert_eq!(created(&replica, id), Some(now(50).wall), "{id}");
        assert_eq!(status_of(&replica, "me", id), Some(Alive));
        replica.local(update(id, true), now(102));
        assert_eq!(created(&replica, id), Some(now(50).wall), "{id}");
    }
    assert_eq!(created(&replica, "returned"), Some(now(100).wall));
    // This instance's source lists it only after the join.
    replica.remote(record_of("late", 50, 90, Alive), now(103));
    let effects = replica.local(update("late", false), now(103));
    assert!(effects.broadcasts.is_empty());
    assert_eq!(created(&replica, "late"), Some(now(50).wall));
}

#[test]
fn status_is_decided_by_a_check_or_by_the_cluster() {
    let mut replica = TestReplica::new("me", "c", [SourceName::Static], now(100));
    assert!(!replica.any_status_unknown());
    replica.discover("1", 100);
    replica.discover("2", 100);
    assert!(replica.any_status_unknown());
    replica.remote(service("me", "1", 90, Alive), now(101));
    replica.remote(service("me", "2", 90, Tombstone), now(101));
    replica.joined(now(101));
    assert!(replica.has_attempted_first_join() && replica.any_status_unknown());
    replica.check("2", Unhealthy, 102);
    assert!(!replica.any_status_unknown());
}

#[test]
fn instance_found_before_the_join_is_announced_after_it() {
    let mut replica = TestReplica::new("me", "c", [SourceName::Docker], now(100));
    replica.discover("1", 100);
    let effects = replica.joined(now(103));
    assert_eq!(effects.broadcasts[0].status, Unknown);
}

#[test]
fn stale_records_get_tombstones_after_all_listings() {
    let sources = [SourceName::Docker, SourceName::Static];
    let mut replica = TestReplica::new("me", "c", sources, now(100));
    replica.remote(service("me", "old", 90, Alive), now(100));
    replica.joined(now(100));
    replica.local(LocalInstanceUpdate::Listed(SourceName::Docker), now(101));
    // The static source has not listed yet.
    assert_eq!(status_of(&replica, "me", "old"), Some(Alive));
    let effects = replica.local(LocalInstanceUpdate::Listed(SourceName::Static), now(102));
    assert_eq!(effects.broadcasts[0].status, Tombstone);
    // A peer that has missed the tombstone is corrected.
    let again = replica.remote(service("me", "older", 95, Alive), now(103));
    assert_eq!(again.broadcasts[0].status, Tombstone);
}

#[test]
fn record_of_a_conflicting_host_is_reported_and_kept() {
    let mut replica = settled();
    // Not from a previous run with a clock that was ahead: peers would have rejected that record.
    let effects = replica.remote(service("me", "x", 705, Alive), now(705));
    assert_eq!(
        (
            effects.name_conflict_records.len(),
            effects.broadcasts.len()
        ),
        (1, 0)
    );
    assert_eq!(status_of(&replica, "me", "x"), Some(Alive));
}

/// A pod's node is not a member. Two hosts see the pod, one of them late.
#[test]
fn another_announcer_of_a_third_host_is_no_name_conflict() {
    let mut replica = settled();
    replica.local(
        health_checked_update(service("node-a", "1", 0, Alive)),
        now(200),
    );
    for (at, refutations) in [(201, 1), (202, 1), (203, 1), (204, 0)] {
        let other = service("node-a", "1", at, Unhealthy);
        let effects = replica.remote(other, now(at));
        assert_eq!(effects.broadcasts.len(), refutations, "{at}");
        assert!(effects.name_conflict_records.is_empty());
    }
    assert_eq!(status_of(&replica, "node-a", "1"), Some(Unhealthy));
    // Each host announces its own view again with the next refresh.
    replica.tick(now(261));
    assert_eq!(status_of(&replica, "node-a", "1"), Some(Alive));
}

/// The clock was set back, or has lost some minutes while the host was off.
#[test]
fn stale_records_with_stamps_in_the_future_get_tombstones() {
    let buried = |effects: &ReplicaEffects, expected: u64| {
        let tombstone = &effects.broadcasts[0];
        assert_eq!(tombstone.status, Tombstone);
        assert!(tombstone.updated > now(expected).wall, "{tombstone:?}");
    };
    // The record arrives before every source has listed.
    let mut replica = TestReplica::new("me", "c", [SourceName::Docker], now(1000));
    replica.joined(now(1000));
    replica.remote(service("me", "old", 1400, Alive), now(1001));
    let effects = replica.local(LocalInstanceUpdate::Listed(SourceName::Docker), now(1002));
    buried(&effects, 1400);
    // A newer record of the previous run is not mistaken for another host's response to the
    // tombstone.
    let effects = replica.remote(service("me", "third", 900, Alive), now(1003));
    buried(&effects, 900);
    let effects = replica.remote(service("me", "third", 1200, Alive), now(1003));
    buried(&effects, 1200);
    assert!(effects.name_conflict_records.is_empty());
    let tombstone = effects.broadcasts[0].updated;
    let effects = replica.remote(service("me", "third", 1250, Alive), now(1003));
    assert!(effects.broadcasts.is_empty() && effects.name_conflict_records.is_empty());
    assert_eq!(status_of(&replica, "me", "third"), Some(Tombstone));
    // A live host repeats its record, which is then accepted.
    let repeated = InstanceRecord {
        updated: tombstone.next_nanosecond(),
        ..service("me", "third", 0, Alive)
    };
    let effects = replica.remote(repeated, now(1004));
    assert_eq!(
        (
            effects.broadcasts.len(),
            effects.name_conflict_records.len()
        ),
        (0, 1)
    );
    assert_eq!(status_of(&replica, "me", "third"), Some(Alive));
    // From a host that was unreachable for an hour.
    let mut replica = settled();
    let late = service("me", "other", 600, Alive);
    let effects = replica.remote(late, now(100 + 3600));
    buried(&effects, 600);
}

/// A Go Sidecar that takes over this host timestamps its records with the time, and loses to newer
/// ones.
#[test]
fn stamps_are_not_ahead_of_the_clock_after_a_takeover() {
    let mut replica = TestReplica::new("me", "c", [SourceName::Docker], now(100));
    replica.member_up("go", MemberImplementation::Go, now(100));
    replica.check("1", Alive, 100);
    for id in ["1", "ghost"] {
        replica.remote(service("me", id, 90, Alive), now(101));
    }
    replica.joined(now(101));
    let listed = replica.local(LocalInstanceUpdate::Listed(SourceName::Docker), now(102));
    assert_eq!(listed.broadcasts[0].status, Tombstone);
    let late = replica.remote(service("me", "late", 95, Alive), now(103));
    assert_eq!(late.broadcasts[0].status, Tombstone);
    // A peer with a clock that is ahead has declared the host dead.
    let refuted = replica.remote(service("me", "1", 150, Tombstone), now(104));
    assert_eq!(
        refuted.broadcasts[0].updated,
        now(150).wall.next_nanosecond()
    );
    let checked = replica.check("2", Alive, 105);
    for (effects, at) in [(listed, 102), (late, 103), (checked, 105)] {
        assert_eq!(effects.broadcasts[0].updated, now(at).wall);
    }
}

#[test]
fn echoes_from_before_two_clock_corrections_stay_deleted() {
    let mut replica = settled();
    let at = |wall, monotonic| Moment {
        wall: now(wall).wall,
        monotonic: now(monotonic).monotonic,
    };
    let first = replica.local(present("1", Alive, true), at(100_000, 101));
    let echo = InstanceRecord::clone(&first.broadcasts[0]);
    for (wall, monotonic) in [(50_000, 102), (20_000, 103)] {
        let effects = replica.time_moved(None, at(wall, monotonic));
        assert_eq!(effects.broadcasts[0].status, Alive);
    }
    let gone = LocalInstanceUpdate::Gone { id: "1".into() };
    replica.local(gone, at(20_001, 104));
    // The majority was right at first, and some hosts have missed both corrections.
    let effects = replica.remote(echo, at(100_100, 200));
    assert_eq!(effects.broadcasts[0].status, Tombstone);
    assert_eq!(status_of(&replica, "me", "1"), Some(Tombstone));
}

#[test]
fn wrong_records_of_own_instances_are_refuted() {
    let mut replica = serving();
    let wrong = service("me", "1", 130, Tombstone);
    let effects = replica.remote(wrong.clone(), now(110));
    let refutation = &effects.broadcasts[0];
    assert_eq!(refutation.status, Alive);
    // The refutation beats a timestamp from a clock that runs ahead.
    assert!(refutation.updated > wrong.updated);
    assert_eq!(status_of(&replica, "me", "1"), Some(Alive));
    // The same wrong record is now older than the refutation.
    assert!(replica.remote(wrong, now(111)).broadcasts.is_empty());
}

#[test]
fn stamps_grow_when_the_wall_clock_steps_back() {
    let mut replica = settled();
    let first = replica.check("1", Alive, 200).broadcasts[0].updated;
    let back = Moment {
        wall: now(50).wall,
        monotonic: now(201).monotonic,
    };
    let effects = replica.local(present("1", Unhealthy, true), back);
    assert!(effects.broadcasts[0].updated > first);
}

#[test]
fn new_record_is_relayed_once() {
    let mut replica = settled();
    let record = service("peer", "1", 101, Alive);
    assert_eq!(replica.remote(record.clone(), now(101)).broadcasts.len(), 1);
    assert!(replica.remote(record, now(102)).broadcasts.is_empty());
}

#[test]
fn records_are_not_refreshed_among_agents() {
    let mut replica = settled();
    replica.member_up("other", MemberImplementation::Ours, now(100));
    replica.member_up("serf", MemberImplementation::Foreign, now(100));
    replica.check("1", Alive, 101);
    replica.remote(service("other", "9", 101, Alive), now(101));
    assert_eq!(replica.next_deadline(), None);
    assert!(replica.tick(now(1_000_000)).broadcasts.is_empty());
    for (host, id) in [("me", "1"), ("other", "9")] {
        assert_eq!(status_of(&replica, host, id), Some(Alive), "{host}");
    }
    let late = service("other", "8", 101, Alive);
    let effects = replica.remote(late, now(1_000_000));
    assert!(effects.rejected.is_empty(), "old, but its host is a member");
    assert_eq!(status_of(&replica, "other", "8"), Some(Alive));
}

#[test]
fn unchanged_records_are_refreshed_for_a_go_sidecar() {
    let mut replica = serving();
    replica.member_up("go", MemberImplementation::Go, now(10_000));
    let deadline = replica.next_deadline().unwrap();
    assert!(deadline <= now(10_005).monotonic, "an old stamp is refused");
    let effects = replica.tick(now(10_005));
    assert_eq!(effects.broadcasts.len(), 1);
    assert!(effects.changes.is_empty());
    assert!(replica.tick(now(10_050)).broadcasts.is_empty());
    let deadline = replica.next_deadline().unwrap();
    assert!(deadline <= now(10_065).monotonic && deadline >= now(10_055).monotonic);
    assert_eq!(replica.tick(now(10_065)).broadcasts.len(), 1);
    replica.member_down("go", now(10_066));
    assert!(replica.tick(now(20_000)).broadcasts.is_empty());
}

#[test]
fn records_of_a_non_member_host_are_refreshed() {
    let mut replica = settled();
    replica.local(
        health_checked_update(service("node-7", "1", 0, Alive)),
        now(101),
    );
    assert_eq!(replica.tick(now(161)).broadcasts.len(), 1);
    assert_eq!(status_of(&replica, "node-7", "1"), Some(Alive));
}

#[test]
fn returning_instance_is_announced_again() {
    let mut replica = serving();
    replica.local(LocalInstanceUpdate::Gone { id: "1".into() }, now(102));
    let effects = replica.discover("1", 103);
    assert_eq!(effects.broadcasts[0].status, Unknown);
    let effects = replica.check("1", Alive, 103);
    assert_eq!(effects.broadcasts[0].status, Alive);
}

#[test]
fn farewell_writes_tombstones_for_all_own_instances() {
    let mut replica = serving();
    replica.remote(service("peer", "1", 101, Alive), now(101));
    let effects = replica.farewell(now(102));
    assert_eq!(effects.broadcasts.len(), 1);
    assert_eq!(status_of(&replica, "me", "1"), Some(Tombstone));
    assert_eq!(status_of(&replica, "peer", "1"), Some(Alive));
}

#[test]
fn records_with_impossible_stamps_are_rejected() {
    let mut replica = serving();
    let effects = replica.remote(service("me", "1", 10_000, Tombstone), now(102));
    assert_eq!((effects.rejected.len(), effects.broadcasts.len()), (1, 0));
}

/// An instance that is stopping, paused or held back.
fn leaving(id: &str) -> LocalInstanceUpdate {
    LocalInstanceUpdate::Present {
        record: service("me", id, 0, Draining),
        checked: true,
        can_serve: true,
        container_names: Vec::new(),
    }
}

#[test]
fn last_instance_of_a_service_serves_while_it_can() {
    let mut replica = serving();
    let me = |replica: &CatalogReplica| status_of(replica, "me", "1").unwrap();
    replica.local(leaving("1"), now(102));
    assert_eq!(me(&replica), Alive);
    // Another instance starts, fails and returns.
    for (at, status, own) in [
        (103, Alive, Draining),
        (104, Unhealthy, Alive),
        (105, Alive, Draining),
    ] {
        let mut other = service("you", "2", at, status);
        other.created = now(at).wall;
        replica.remote_and_review(other, at);
        assert_eq!(me(&replica), own, "{at}");
    }
    // An operator's drain applies even to the last instance.
    replica.check("3", Alive, 106);
    replica.drain("3", None, now(107));
    assert_eq!(status_of(&replica, "me", "3"), Some(Draining));
}

fn crashed(id: &str, ended: u64) -> LocalInstanceUpdate {
    LocalInstanceUpdate::Crashed {
        record: service("me", id, 0, Unhealthy),
        ended: now(ended).wall,
    }
}

#[test]
fn crashed_instance_is_shown_until_it_is_replaced() {
    let mut replica = settled();
    let me = |replica: &CatalogReplica| status_of(replica, "me", "1").unwrap();
    let receive = |replica: &mut TestReplica, at: u64, status: Status| {
        let mut other = service("you", "2", at, status);
        other.created = now(at).wall;
        replica.remote_and_review(other, at);
    };
    replica.check("1", Alive, 101);
    replica.local(crashed("1", 102), now(102));
    assert_eq!(me(&replica), Unhealthy);
    replica.tick(now(4000));
    assert_eq!(me(&replica), Unhealthy);
    receive(&mut replica, 4001, Unknown);
    assert_eq!(me(&replica), Tombstone);
    // Its successor may be stopped.
    receive(&mut replica, 4010, Tombstone);
    assert_eq!(me(&replica), Tombstone);
    replica.check("1", Alive, 4011);
    assert_eq!(me(&replica), Alive);
    // The port of a service that has crashed is free for others.
    replica.local(crashed("1", 4020), now(4020));
    assert_eq!(me(&replica), Unhealthy);
    let mut other = service("you", "3", 4021, Unknown);
    other.name = "shop".to_owned();
    replica.remote_and_review(other, 4021);
    assert_eq!(me(&replica), Tombstone);
}

#[test]
fn crashed_replica_of_a_project_is_shown_beside_those_of_other_hosts() {
    let mut replica = settled();
    replica.check("1", Alive, 101);
    let mut own = service("me", "1", 0, Unhealthy);
    own.tags.set_compose_services("web");
    replica.local(
        LocalInstanceUpdate::Crashed {
            record: own,
            ended: now(102).wall,
        },
        now(102),
    );
    replica.remote_and_review(service("you", "2", 110, Alive), 110);
    assert_eq!(status_of(&replica, "me", "1"), Some(Unhealthy));
}

#[test]
fn one_of_two_instances_that_crash_together_is_shown() {
    let mut hosts = ["me", "you"].map(|name| {
        let mut replica = TestReplica::new(name, "c", [], now(100));
        replica.joined(now(100));
        replica.member_up("me", MemberImplementation::Ours, now(100));
        replica.member_up("you", MemberImplementation::Ours, now(100));
        replica
    });
    let mut sent: Vec<RecordBroadcast> = Vec::new();
    for update in [Alive, Unhealthy] {
        for (host, replica) in hosts.iter_mut().enumerate() {
            let mut record = service(["me", "you"][host], "1", 0, update);
            record.created = now(host as u64).wall;
            let update = match update {
                Alive => health_checked_update(record),
                _ => LocalInstanceUpdate::Crashed {
                    record,
                    ended: now(101).wall,
                },
            };
            sent.extend(replica.local(update, now(101)).broadcasts);
        }
        // Each host hears of the other after both have decided.
        while !sent.is_empty() {
            for news in std::mem::take(&mut sent) {
                let other = &mut hosts[usize::from(news.hostname == "me")];
                let effects = other.remote_and_review(news.record.clone(), 102);
                let own = effects.broadcasts.into_iter();
                sent.extend(own.filter(|own| own.hostname != news.hostname));
            }
        }
    }
    for replica in &hosts {
        assert_eq!(status_of(replica, "me", "1"), Some(Tombstone));
        assert_eq!(status_of(replica, "you", "1"), Some(Unhealthy));
    }
}

#[test]
fn restarted_agent_distinguishes_crash_from_stop() {
    let mut replica = settled();
    for id in ["1", "2"] {
        replica.check(id, Alive, 101);
    }
    replica.local(LocalInstanceUpdate::Gone { id: "1".to_owned() }, now(102));
    replica.local(crashed("2", 102), now(102));
    assert_eq!(status_of(&replica, "me", "2"), Some(Unhealthy));
    replica.farewell(now(200));
    let records: Vec<_> = ["1", "2"]
        .map(|id| replica.record("me", id).unwrap().clone())
        .into();
    let mut next = TestReplica::new("me", "c", [SourceName::Docker], now(300));
    for id in ["1", "2"] {
        next.local(crashed(id, 102), now(300));
    }
    next.merge_exchanged_records(None, records, now(301));
    next.joined(now(302));
    assert_eq!(status_of(&next, "me", "1"), Some(Tombstone));
    assert_eq!(status_of(&next, "me", "2"), Some(Unhealthy));
}

#[test]
fn failing_instance_is_no_fallback_while_it_is_drained_or_has_crashed() {
    let mut replica = settled();
    let mut failing = service("me", "1", 0, Unhealthy);
    failing.tags.mark_as_last_resort();
    failing
        .tags
        .set_sticky_mode(&catalog::StickyMode::OwnCookie);
    let is_fallback = |replica: &TestReplica| {
        let record = replica.record("me", "1").unwrap();
        assert_eq!(record.status, Unhealthy);
        record.tags.is_last_resort()
    };
    let running = LocalInstanceUpdate::Present {
        record: failing.clone(),
        checked: true,
        can_serve: false,
        container_names: Vec::new(),
    };
    replica.local(running, now(101));
    replica.drain("1", None, now(102));
    assert!(!is_fallback(&replica));
    replica.undrain("1", now(103));
    assert!(is_fallback(&replica));
    let crashed = LocalInstanceUpdate::Crashed {
        record: failing,
        ended: now(104).wall,
    };
    replica.local(crashed, now(104));
    assert!(!is_fallback(&replica));
}
