use catalog::Status;

use super::super::testing::{now, service};
use super::*;
use crate::drains::DrainOrder;
use health::LocalUpdate;

/// A replica whose inputs return their effects.
pub(super) struct Observed(pub(super) Replica);

impl Deref for Observed {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.0
    }
}

impl std::ops::DerefMut for Observed {
    fn deref_mut(&mut self) -> &mut Replica {
        &mut self.0
    }
}

impl Observed {
    pub(super) fn new(
        hostname: &str,
        cluster_name: &str,
        awaited: impl IntoIterator<Item = SourceName>,
        now: Now,
    ) -> Self {
        Self(Replica::new(hostname, cluster_name, awaited, now))
    }

    fn input<T>(&mut self, act: impl FnOnce(&mut Replica) -> T) -> (T, Effects) {
        self.0.effects = Effects::default();
        let done = act(&mut self.0);
        (done, std::mem::take(&mut self.0.effects))
    }

    pub(super) fn joined(&mut self, now: Now) -> Effects {
        self.input(|it| it.joined(now)).1
    }

    pub(super) fn local(&mut self, update: LocalUpdate, now: Now) -> Effects {
        self.input(|it| it.local(update, now)).1
    }

    pub(super) fn remote(&mut self, record: impl Into<Arc<Service>>, now: Now) -> Effects {
        self.input(|it| it.remote(record, now)).1
    }

    pub(super) fn tick(&mut self, now: Now) -> Effects {
        self.input(|it| it.tick(now)).1
    }

    fn time_moved(&mut self, moved: Option<ClockOffset>, now: Now) -> Effects {
        self.input(|it| it.time_moved(moved, now)).1
    }

    fn farewell(&mut self, now: Now) -> Effects {
        self.input(|it| it.farewell(now)).1
    }

    fn drain(
        &mut self,
        id: &str,
        timeout: Option<Duration>,
        now: Now,
    ) -> (Option<Commanded>, Effects) {
        self.input(|it| it.order_drain(id, DrainOrder::Drain { timeout }, now))
    }

    fn undrain(&mut self, id: &str, now: Now) -> (Option<Commanded>, Effects) {
        self.input(|it| it.order_drain(id, DrainOrder::Undrain, now))
    }
}

fn present(id: &str, status: Status, checked: bool) -> LocalUpdate {
    LocalUpdate::Present {
        service: service("me", id, 0, status),
        checked,
        can_serve: false,
    }
}

/// A replica of host `me` that has joined and completed its listing, started at second 100.
fn settled() -> Observed {
    let mut replica = Observed::new("me", "c", [SourceName::Static], now(100));
    replica.joined(now(100));
    replica.local(LocalUpdate::Listed(SourceName::Static), now(100));
    replica
}

fn status_of(replica: &Replica, host: &str, id: &str) -> Option<Status> {
    replica
        .snapshot()
        .service(host, id)
        .map(|service| service.status)
}

#[test]
fn new_instance_is_unknown_until_its_first_check() {
    let mut replica = settled();
    let found = replica.local(present("1", Status::Unknown, false), now(101));
    assert_eq!(found.broadcasts.len(), 1);
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Unknown));
    let checked = replica.local(present("1", Status::Alive, true), now(101));
    assert_eq!(checked.broadcasts[0].status, Status::Alive);
    assert!(checked.broadcasts[0].updated > found.broadcasts[0].updated);
    let again = replica.local(present("1", Status::Alive, true), now(102));
    assert!(again.broadcasts.is_empty() && again.changes.is_empty());
}

#[test]
fn restart_keeps_the_status_until_the_first_check() {
    let mut replica = Observed::new("me", "c", [SourceName::Docker], now(100));
    // Found before the first join: not announced, since peers may hold it as alive.
    assert!(
        replica
            .local(present("1", Status::Unknown, false), now(100))
            .broadcasts
            .is_empty()
    );
    // The join brings the last known records.
    replica.remote(service("me", "1", 90, Status::Alive), now(101));
    replica.joined(now(101));
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Alive));
    // The first check result decides.
    let effects = replica.local(present("1", Status::Unhealthy, true), now(102));
    assert_eq!(effects.broadcasts[0].status, Status::Unhealthy);
}

/// A static file does not contain the age of a service, and the oldest instance owns a port.
#[test]
fn restart_keeps_the_creation_time() {
    let born = |id: &str, created: u64, stamp: u64, status| Service {
        created: now(created).wall,
        ..service("me", id, stamp, status)
    };
    let found = |id: &str, checked| LocalUpdate::Present {
        service: born(id, 100, 0, Status::Alive),
        checked,
        can_serve: false,
    };
    let created = |replica: &Replica, id: &str| {
        let record = replica.snapshot().service("me", id);
        record.map(|service| service.created)
    };
    let mut replica = Observed::new("me", "c", [SourceName::Static], now(100));
    // One was checked before the join, one was not, and one was removed and has returned.
    replica.local(found("checked", true), now(100));
    replica.local(found("found", false), now(100));
    replica.local(found("returned", false), now(100));
    for id in ["checked", "found"] {
        replica.remote(born(id, 50, 90, Status::Alive), now(101));
    }
    replica.remote(born("returned", 50, 90, Status::Tombstone), now(101));
    let effects = replica.joined(now(101));
    // Unchanged records are not announced.
    assert!(effects.broadcasts.iter().all(|news| news.id == "returned"));
    for id in ["checked", "found"] {
        assert_eq!(created(&replica, id), Some(now(50).wall), "{id}");
        assert_eq!(status_of(&replica, "me", id), Some(Status::Alive));
        replica.local(found(id, true), now(102));
        assert_eq!(created(&replica, id), Some(now(50).wall), "{id}");
    }
    assert_eq!(created(&replica, "returned"), Some(now(100).wall));
    // The source of this one lists it after the join.
    replica.remote(born("late", 50, 90, Status::Alive), now(103));
    let effects = replica.local(found("late", false), now(103));
    assert!(effects.broadcasts.is_empty());
    assert_eq!(created(&replica, "late"), Some(now(50).wall));
}

#[test]
fn status_is_decided_by_a_check_or_by_the_cluster() {
    let mut replica = Observed::new("me", "c", [SourceName::Static], now(100));
    assert!(!replica.is_undecided());
    replica.local(present("1", Status::Unknown, false), now(100));
    replica.local(present("2", Status::Unknown, false), now(100));
    assert!(replica.is_undecided());
    replica.remote(service("me", "1", 90, Status::Alive), now(101));
    replica.remote(service("me", "2", 90, Status::Tombstone), now(101));
    replica.joined(now(101));
    assert!(replica.has_joined() && replica.is_undecided());
    replica.local(present("2", Status::Unhealthy, true), now(102));
    assert!(!replica.is_undecided());
}

#[test]
fn instance_found_before_the_join_is_announced_after_it() {
    let mut replica = Observed::new("me", "c", [SourceName::Docker], now(100));
    replica.local(present("1", Status::Unknown, false), now(100));
    let effects = replica.joined(now(103));
    assert_eq!(effects.broadcasts[0].status, Status::Unknown);
}

#[test]
fn stale_records_get_tombstones_after_all_listings() {
    let mut replica = Observed::new(
        "me",
        "c",
        [SourceName::Docker, SourceName::Static],
        now(100),
    );
    replica.remote(service("me", "old", 90, Status::Alive), now(100));
    replica.joined(now(100));
    replica.local(LocalUpdate::Listed(SourceName::Docker), now(101));
    assert_eq!(
        status_of(&replica, "me", "old"),
        Some(Status::Alive),
        "static has not listed"
    );
    let effects = replica.local(LocalUpdate::Listed(SourceName::Static), now(102));
    assert_eq!(effects.broadcasts[0].status, Status::Tombstone);
    // A peer that has missed the tombstone is corrected.
    let again = replica.remote(service("me", "older", 95, Status::Alive), now(103));
    assert_eq!(again.broadcasts[0].status, Status::Tombstone);
}

#[test]
fn record_of_a_conflicting_host_is_reported_and_kept() {
    let mut replica = settled();
    // Not from a previous run with a clock that was ahead: peers would have rejected that record.
    let effects = replica.remote(service("me", "x", 705, Status::Alive), now(705));
    assert_eq!((effects.foreign.len(), effects.broadcasts.len()), (1, 0));
    assert_eq!(status_of(&replica, "me", "x"), Some(Status::Alive));
}

/// A pod's node is not a member. Two hosts see the pod, one of them late.
#[test]
fn another_announcer_of_a_third_host_is_no_name_conflict() {
    let mut replica = settled();
    let found = LocalUpdate::Present {
        service: service("node-a", "1", 0, Status::Alive),
        checked: true,
        can_serve: false,
    };
    replica.local(found, now(200));
    for (at, answers) in [(201, 1), (202, 1), (203, 1), (204, 0)] {
        let other = service("node-a", "1", at, Status::Unhealthy);
        let effects = replica.remote(other, now(at));
        assert_eq!(effects.broadcasts.len(), answers, "{at}");
        assert!(effects.foreign.is_empty());
    }
    assert_eq!(status_of(&replica, "node-a", "1"), Some(Status::Unhealthy));
    // Each host announces its own view again with the next refresh.
    replica.tick(now(261));
    assert_eq!(status_of(&replica, "node-a", "1"), Some(Status::Alive));
}

/// The clock was set back, or has lost some minutes while the host was off.
#[test]
fn stale_records_with_stamps_in_the_future_get_tombstones() {
    let buried = |effects: &Effects, expected: u64| {
        let tombstone = &effects.broadcasts[0];
        assert_eq!(tombstone.status, Status::Tombstone);
        assert!(
            tombstone.updated > now(expected).wall,
            "{}",
            tombstone.updated
        );
    };
    // The record arrives before every source has listed.
    let mut replica = Observed::new("me", "c", [SourceName::Docker], now(1000));
    replica.joined(now(1000));
    replica.remote(service("me", "old", 1400, Status::Alive), now(1001));
    let effects = replica.local(LocalUpdate::Listed(SourceName::Docker), now(1002));
    buried(&effects, 1400);
    // A newer record of the previous run is not mistaken for an answer.
    let effects = replica.remote(service("me", "third", 900, Status::Alive), now(1003));
    buried(&effects, 900);
    let effects = replica.remote(service("me", "third", 1200, Status::Alive), now(1003));
    buried(&effects, 1200);
    assert!(effects.foreign.is_empty());
    let tombstone = effects.broadcasts[0].updated;
    let effects = replica.remote(service("me", "third", 1250, Status::Alive), now(1003));
    assert!(effects.broadcasts.is_empty() && effects.foreign.is_empty());
    assert_eq!(status_of(&replica, "me", "third"), Some(Status::Tombstone));
    // A live host repeats its record, which is then accepted.
    let answer = Service {
        updated: tombstone.next(),
        ..service("me", "third", 0, Status::Alive)
    };
    let effects = replica.remote(answer, now(1004));
    assert_eq!((effects.broadcasts.len(), effects.foreign.len()), (0, 1));
    assert_eq!(status_of(&replica, "me", "third"), Some(Status::Alive));
    // From a host that was unreachable for an hour.
    let mut replica = settled();
    let late = service("me", "other", 600, Status::Alive);
    let effects = replica.remote(late, now(100 + 3600));
    buried(&effects, 600);
}

/// A Go Sidecar that takes over this host stamps its records with the time, and loses to newer
/// ones.
#[test]
fn stamps_are_not_ahead_of_the_clock_after_a_takeover() {
    let mut replica = Observed::new("me", "c", [SourceName::Docker], now(100));
    replica.member_up("go", Kind::Go, now(100));
    replica.local(present("1", Status::Alive, true), now(100));
    for id in ["1", "ghost"] {
        replica.remote(service("me", id, 90, Status::Alive), now(101));
    }
    replica.joined(now(101));
    let listed = replica.local(LocalUpdate::Listed(SourceName::Docker), now(102));
    assert_eq!(listed.broadcasts[0].status, Status::Tombstone);
    let late = replica.remote(service("me", "late", 95, Status::Alive), now(103));
    assert_eq!(late.broadcasts[0].status, Status::Tombstone);
    // A peer with a clock that is ahead has declared the host dead.
    let refuted = replica.remote(service("me", "1", 150, Status::Tombstone), now(104));
    assert_eq!(refuted.broadcasts[0].updated, now(150).wall.next());
    let found = replica.local(present("2", Status::Alive, true), now(105));
    for (effects, at) in [(listed, 102), (late, 103), (found, 105)] {
        assert_eq!(effects.broadcasts[0].updated, now(at).wall);
    }
}

#[test]
fn echoes_from_before_two_clock_corrections_stay_deleted() {
    let mut replica = settled();
    let at = |wall, monotonic| Now {
        wall: now(wall).wall,
        monotonic: now(monotonic).monotonic,
    };
    let first = replica.local(present("1", Status::Alive, true), at(100_000, 101));
    let echo = Service::clone(&first.broadcasts[0]);
    for (wall, monotonic) in [(50_000, 102), (20_000, 103)] {
        let effects = replica.time_moved(None, at(wall, monotonic));
        assert_eq!(effects.broadcasts[0].status, Status::Alive);
    }
    let gone = LocalUpdate::Gone { id: "1".into() };
    replica.local(gone, at(20_001, 104));
    // The majority was right at first, and some hosts have missed both corrections.
    let effects = replica.remote(echo, at(100_100, 200));
    assert_eq!(effects.broadcasts[0].status, Status::Tombstone);
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Tombstone));
}

#[test]
fn wrong_records_of_own_instances_are_refuted() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    let wrong = service("me", "1", 130, Status::Tombstone);
    let effects = replica.remote(wrong.clone(), now(110));
    let refutation = &effects.broadcasts[0];
    assert_eq!(refutation.status, Status::Alive);
    assert!(
        refutation.updated > wrong.updated,
        "beats a stamp from a clock that runs ahead"
    );
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Alive));
    // The same wrong record is now older than the refutation.
    assert!(replica.remote(wrong, now(111)).broadcasts.is_empty());
}

#[test]
fn stamps_grow_when_the_wall_clock_steps_back() {
    let mut replica = settled();
    let first = replica
        .local(present("1", Status::Alive, true), now(200))
        .broadcasts[0]
        .updated;
    let back = Now {
        wall: now(50).wall,
        monotonic: now(201).monotonic,
    };
    let effects = replica.local(present("1", Status::Unhealthy, true), back);
    assert!(effects.broadcasts[0].updated > first);
}

#[test]
fn new_record_is_relayed_once() {
    let mut replica = settled();
    let record = service("peer", "1", 101, Status::Alive);
    assert_eq!(replica.remote(record.clone(), now(101)).broadcasts.len(), 1);
    assert!(replica.remote(record, now(102)).broadcasts.is_empty());
}

#[test]
fn records_are_not_refreshed_among_agents() {
    let mut replica = settled();
    replica.member_up("other", Kind::Ours, now(100));
    replica.member_up("serf", Kind::Foreign, now(100));
    replica.local(present("1", Status::Alive, true), now(101));
    replica.remote(service("other", "9", 101, Status::Alive), now(101));
    assert_eq!(replica.next_deadline(), None);
    assert!(replica.tick(now(1_000_000)).broadcasts.is_empty());
    for (host, id) in [("me", "1"), ("other", "9")] {
        assert_eq!(status_of(&replica, host, id), Some(Status::Alive), "{host}");
    }
    let late = service("other", "8", 101, Status::Alive);
    let effects = replica.remote(late, now(1_000_000));
    assert!(effects.rejected.is_empty(), "old, but its host vouches");
    assert_eq!(status_of(&replica, "other", "8"), Some(Status::Alive));
}

#[test]
fn unchanged_records_are_refreshed_for_a_go_sidecar() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    replica.member_up("go", Kind::Go, now(10_000));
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
    let update = LocalUpdate::Present {
        service: service("node-7", "1", 0, Status::Alive),
        checked: true,
        can_serve: false,
    };
    replica.local(update, now(101));
    assert_eq!(replica.tick(now(161)).broadcasts.len(), 1);
    assert_eq!(status_of(&replica, "node-7", "1"), Some(Status::Alive));
}

#[test]
fn check_results_do_not_end_a_drain() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    let (done, effects) = replica.drain("1", None, now(102));
    assert_eq!(done.map(|done| done.name).as_deref(), Some("web"));
    assert_eq!(effects.broadcasts[0].status, Status::Draining);
    for status in [Status::Unhealthy, Status::Alive] {
        assert!(
            replica
                .local(present("1", status, true), now(103))
                .broadcasts
                .is_empty()
        );
    }
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Draining));
    assert_eq!(replica.drain("nope", None, now(104)).0, None);
    replica.local(LocalUpdate::Gone { id: "1".into() }, now(105));
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Tombstone));
}

#[test]
fn returning_instance_is_announced_again() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    replica.local(LocalUpdate::Gone { id: "1".into() }, now(102));
    let effects = replica.local(present("1", Status::Unknown, false), now(103));
    assert_eq!(effects.broadcasts[0].status, Status::Unknown);
    let effects = replica.local(present("1", Status::Alive, true), now(103));
    assert_eq!(effects.broadcasts[0].status, Status::Alive);
}

#[test]
fn farewell_writes_tombstones_for_all_own_instances() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    replica.remote(service("peer", "1", 101, Status::Alive), now(101));
    let effects = replica.farewell(now(102));
    assert_eq!(effects.broadcasts.len(), 1);
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Tombstone));
    assert_eq!(status_of(&replica, "peer", "1"), Some(Status::Alive));
}

#[test]
fn records_with_impossible_stamps_are_rejected() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    let effects = replica.remote(service("me", "1", 10_000, Status::Tombstone), now(102));
    assert_eq!((effects.rejected.len(), effects.broadcasts.len()), (1, 0));
}

#[test]
fn drain_ends_by_timeout_or_command() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    let (done, _) = replica.drain("1", Some(Duration::from_secs(600)), now(102));
    assert_eq!(done.unwrap().until, Some(now(702).wall));
    assert!(replica.tick(now(701)).broadcasts.is_empty());
    let effects = replica.tick(now(702));
    assert_eq!(effects.broadcasts[0].status, Status::Alive);
    assert_eq!(effects.returned, ["1"]);

    // A drain without a timeout replaces one with a timeout, and never ends.
    replica.drain("1", Some(Duration::from_secs(60)), now(710));
    replica.drain("1", None, now(711));
    replica.tick(now(2000));
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Draining));
    // The check decides on the status after the drain.
    replica.local(present("1", Status::Unhealthy, true), now(2001));
    let (done, effects) = replica.undrain("1", now(2002));
    assert_eq!(done.unwrap().status, Status::Unhealthy);
    assert_eq!(effects.broadcasts[0].status, Status::Unhealthy);
    // A second undrain has no effect.
    let (done, effects) = replica.undrain("1", now(2003));
    assert!(done.is_some() && effects.broadcasts.is_empty());
    assert_eq!(replica.undrain("nope", now(2003)).0, None);
}

#[test]
fn drain_ends_with_its_instance() {
    let mut replica = settled();
    replica.local(present("1", Status::Alive, true), now(101));
    replica.drain("1", None, now(102));
    assert_eq!(replica.take_changed_drains().map(|it| it.len()), Some(1));
    replica.local(LocalUpdate::Gone { id: "1".into() }, now(103));
    assert_eq!(replica.take_changed_drains(), Some(vec![]));
    replica.local(present("1", Status::Alive, true), now(104));
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Alive));
}

/// An agent without peers cannot learn the drains of the previous agent from them.
#[test]
fn stored_drain_applies_before_the_first_announcement() {
    let mut first = settled();
    for id in ["1", "2"] {
        first.local(present(id, Status::Alive, true), now(101));
    }
    first.drain("1", None, now(102));
    first.drain("2", Some(Duration::from_secs(60)), now(102));
    let kept = first.take_changed_drains().unwrap();

    let second = Replica::new("me", "c", [SourceName::Static], now(170));
    let mut second = Observed(second.with_drains(Some(kept), now(170)));
    second.tick(now(170));
    for id in ["1", "2"] {
        // The cluster may still hold the second one as draining, but its timeout has passed
        // meanwhile.
        second.remote(service("me", id, 102, Status::Draining), now(170));
        second.local(present(id, Status::Unknown, false), now(171));
    }
    second.joined(now(171));
    assert_eq!(status_of(&second, "me", "1"), Some(Status::Draining));
    assert_eq!(status_of(&second, "me", "2"), Some(Status::Unknown));
    for id in ["1", "2"] {
        second.local(present(id, Status::Alive, true), now(172));
    }
    assert_eq!(status_of(&second, "me", "1"), Some(Status::Draining));
    assert_eq!(status_of(&second, "me", "2"), Some(Status::Alive));
}

#[test]
fn unstored_drain_is_restored_from_the_cluster() {
    let mut replica = Observed::new("me", "c", [SourceName::Static], now(170));
    replica.local(present("1", Status::Unknown, false), now(170));
    replica.remote(service("me", "1", 102, Status::Draining), now(170));
    replica.joined(now(171));
    replica.local(present("1", Status::Alive, true), now(172));
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Draining));
    let kept = replica.take_changed_drains();
    assert_eq!(kept.unwrap().len(), 1, "it is kept from now on");
    replica.undrain("1", now(173));
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Alive));
}

#[test]
fn drain_is_restored_if_the_check_precedes_the_join() {
    let checked = present("1", Status::Alive, true);
    // Members may hold different versions: the newest record counts, in any order.
    for received in [
        [(102, Status::Draining), (90, Status::Alive)],
        [(90, Status::Alive), (102, Status::Draining)],
    ] {
        let mut replica = Observed::new("me", "c", [SourceName::Static], now(170));
        let before = replica.local(checked.clone(), now(170));
        assert!(before.broadcasts.is_empty());
        for (stamp, status) in received {
            let effects = replica.remote(service("me", "1", stamp, status), now(170));
            assert!(effects.broadcasts.is_empty(), "the join is not complete");
        }
        let effects = replica.joined(now(171));
        assert!(effects.broadcasts.is_empty(), "it drains on");
        replica.local(checked.clone(), now(172));
        assert_eq!(status_of(&replica, "me", "1"), Some(Status::Draining));
    }
    // An instance that was undrained before the restart does not drain.
    let mut replica = Observed::new("me", "c", [SourceName::Static], now(170));
    replica.local(checked, now(170));
    for (stamp, status) in [(102, Status::Draining), (103, Status::Alive)] {
        replica.remote(service("me", "1", stamp, status), now(170));
    }
    replica.joined(now(171));
    assert_eq!(status_of(&replica, "me", "1"), Some(Status::Alive));
}

/// Go Sidecar's merge of a record: an instance that drains stays draining when it is reported
/// alive.
struct GoPeer(Option<Service>);

impl GoPeer {
    fn receive(&mut self, news: &Service) -> Service {
        let mut record = news.clone();
        if let Some(stored) = &self.0 {
            if record.updated <= stored.updated {
                return stored.clone();
            }
            if stored.status == Status::Draining && record.status == Status::Alive {
                record.status = Status::Draining;
            }
        }
        self.0.insert(record).clone()
    }
}

#[test]
fn undrain_takes_two_steps_with_go_sidecars() {
    let mut replica = settled();
    let mut go = GoPeer(None);
    replica.member_up("go", Kind::Go, now(100));
    replica.local(present("1", Status::Alive, true), now(101));
    let (_, effects) = replica.drain("1", None, now(102));
    go.receive(&effects.broadcasts[0]);
    let (done, effects) = replica.undrain("1", now(103));
    assert_eq!(done.unwrap().status, Status::Alive, "what it will be");
    assert_eq!(effects.broadcasts[0].status, Status::Unknown);
    assert_eq!(replica.settled_record("1"), None);
    go.receive(&effects.broadcasts[0]);
    // A check between the steps has no effect.
    let checked = replica.local(present("1", Status::Alive, true), now(103));
    assert!(checked.broadcasts.is_empty());
    let effects = replica.tick(now(104));
    assert_eq!(effects.broadcasts[0].status, Status::Alive);
    assert_eq!(go.receive(&effects.broadcasts[0]).status, Status::Alive);
    assert!(replica.settled_record("1").is_some());
}

#[test]
fn undrain_steps_are_repeated_if_a_go_sidecar_misses_one() {
    let mut replica = settled();
    let mut go = GoPeer(None);
    replica.member_up("go", Kind::Go, now(100));
    replica.local(present("1", Status::Alive, true), now(101));
    let (_, effects) = replica.drain("1", None, now(102));
    go.receive(&effects.broadcasts[0]);
    replica.undrain("1", now(103));
    let effects = replica.tick(now(104));
    let echo = go.receive(&effects.broadcasts[0]);
    assert_eq!(echo.status, Status::Draining);
    // It relays the record with this host's stamp.
    let effects = replica.remote(echo.clone(), now(104));
    assert_eq!(effects.broadcasts[0].status, Status::Unknown);
    assert!(effects.foreign.is_empty());
    go.receive(&effects.broadcasts[0]);
    // An earlier echo does not restart the steps.
    assert!(replica.remote(echo, now(105)).broadcasts.is_empty());
    let effects = replica.tick(now(106));
    assert_eq!(go.receive(&effects.broadcasts[0]).status, Status::Alive);
}

/// Between agents one step is enough: no `Unknown` status is needed.
#[test]
fn undrain_takes_one_step_among_agents() {
    let mut replica = settled();
    replica.member_up("peer", Kind::Ours, now(100));
    replica.local(present("1", Status::Alive, true), now(101));
    let (_, drained) = replica.drain("1", None, now(102));
    let (_, returned) = replica.undrain("1", now(103));
    assert_eq!(returned.broadcasts.len(), 1);
    let mut peer = Observed::new("peer", "c", [], now(100));
    peer.member_up("me", Kind::Ours, now(100));
    peer.remote(drained.broadcasts[0].record.clone(), now(102));
    assert_eq!(status_of(&peer, "me", "1"), Some(Status::Draining));
    peer.remote(returned.broadcasts[0].record.clone(), now(103));
    assert_eq!(status_of(&peer, "me", "1"), Some(Status::Alive));
}

/// An instance that is stopping, paused or held back.
fn leaving(id: &str) -> LocalUpdate {
    LocalUpdate::Present {
        service: service("me", id, 0, Status::Draining),
        checked: true,
        can_serve: true,
    }
}

#[test]
fn last_instance_of_a_service_serves_while_it_can() {
    let mut replica = settled();
    let me = |replica: &Replica| status_of(replica, "me", "1").unwrap();
    replica.local(present("1", Status::Alive, true), now(101));
    replica.local(leaving("1"), now(102));
    assert_eq!(me(&replica), Status::Alive);
    // Another instance starts, fails and returns.
    for (at, status, own) in [
        (103, Status::Alive, Status::Draining),
        (104, Status::Unhealthy, Status::Alive),
        (105, Status::Alive, Status::Draining),
    ] {
        let mut other = service("you", "2", at, status);
        other.created = now(at).wall;
        replica.input(|replica| {
            replica.remote(other, now(at));
            replica.review_last(now(at));
        });
        assert_eq!(me(&replica), own, "{at}");
    }
    // An operator's drain has no exception.
    replica.local(present("3", Status::Alive, true), now(106));
    replica.drain("3", None, now(107));
    assert_eq!(status_of(&replica, "me", "3"), Some(Status::Draining));
}

fn crashed(id: &str, ended: u64) -> LocalUpdate {
    LocalUpdate::Crashed {
        service: service("me", id, 0, Status::Unhealthy),
        ended: now(ended).wall,
    }
}

#[test]
fn crashed_instance_is_shown_until_it_is_replaced() {
    let mut replica = settled();
    let me = |replica: &Replica| status_of(replica, "me", "1").unwrap();
    let receive = |replica: &mut Observed, at: u64, status: Status| {
        let mut other = service("you", "2", at, status);
        other.created = now(at).wall;
        replica.input(|replica| {
            replica.remote(other, now(at));
            replica.review_last(now(at));
        });
    };
    replica.local(present("1", Status::Alive, true), now(101));
    replica.local(crashed("1", 102), now(102));
    assert_eq!(me(&replica), Status::Unhealthy);
    replica.tick(now(4000));
    assert_eq!(me(&replica), Status::Unhealthy);
    receive(&mut replica, 4001, Status::Unknown);
    assert_eq!(me(&replica), Status::Tombstone);
    // Its successor may be stopped.
    receive(&mut replica, 4010, Status::Tombstone);
    assert_eq!(me(&replica), Status::Tombstone);
    replica.local(present("1", Status::Alive, true), now(4011));
    assert_eq!(me(&replica), Status::Alive);
    // The port of a service that has crashed is free for others.
    replica.local(crashed("1", 4020), now(4020));
    assert_eq!(me(&replica), Status::Unhealthy);
    let mut other = service("you", "3", 4021, Status::Unknown);
    other.name = "shop".to_owned();
    replica.input(|replica| {
        replica.remote(other, now(4021));
        replica.review_last(now(4021));
    });
    assert_eq!(me(&replica), Status::Tombstone);
}

#[test]
fn one_of_two_instances_that_crash_together_is_shown() {
    let mut hosts = ["me", "you"].map(|name| {
        let mut replica = Observed::new(name, "c", [], now(100));
        replica.joined(now(100));
        replica.member_up("me", Kind::Ours, now(100));
        replica.member_up("you", Kind::Ours, now(100));
        replica
    });
    let mut sent: Vec<RecordBroadcast> = Vec::new();
    for update in [Status::Alive, Status::Unhealthy] {
        for (host, replica) in hosts.iter_mut().enumerate() {
            let mut service = service(["me", "you"][host], "1", 0, update);
            service.created = now(host as u64).wall;
            let update = match update {
                Status::Alive => LocalUpdate::Present {
                    service,
                    checked: true,
                    can_serve: false,
                },
                _ => LocalUpdate::Crashed {
                    service,
                    ended: now(101).wall,
                },
            };
            sent.extend(replica.local(update, now(101)).broadcasts);
        }
        // Each host hears of the other after both have decided.
        while !sent.is_empty() {
            for news in std::mem::take(&mut sent) {
                let other = &mut hosts[usize::from(news.hostname == "me")];
                let (_, effects) = other.input(|replica| {
                    replica.remote(news.record.clone(), now(102));
                    replica.review_last(now(102));
                });
                let own = effects.broadcasts.into_iter();
                sent.extend(own.filter(|own| own.hostname != news.hostname));
            }
        }
    }
    for replica in &hosts {
        assert_eq!(status_of(replica, "me", "1"), Some(Status::Tombstone));
        assert_eq!(status_of(replica, "you", "1"), Some(Status::Unhealthy));
    }
}

#[test]
fn restarted_agent_distinguishes_crash_from_stop() {
    let mut replica = settled();
    for id in ["1", "2"] {
        replica.local(present(id, Status::Alive, true), now(101));
    }
    replica.local(LocalUpdate::Gone { id: "1".to_owned() }, now(102));
    replica.local(crashed("2", 102), now(102));
    assert_eq!(status_of(&replica, "me", "2"), Some(Status::Unhealthy));
    replica.farewell(now(200));
    let records: Vec<_> = ["1", "2"]
        .map(|id| replica.record("me", id).unwrap().clone())
        .into();
    let mut next = Observed::new("me", "c", [SourceName::Docker], now(300));
    for id in ["1", "2"] {
        next.local(crashed(id, 102), now(300));
    }
    next.exchanged(None, records, now(301));
    next.joined(now(302));
    assert_eq!(status_of(&next, "me", "1"), Some(Status::Tombstone));
    assert_eq!(status_of(&next, "me", "2"), Some(Status::Unhealthy));
}
