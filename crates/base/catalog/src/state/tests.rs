mod limits;
mod properties;

use super::*;
use crate::Status::{Alive, Draining, Tombstone, Unhealthy, Unknown};
use crate::{BucketSet, recent::RecordChangeLogNode, record::tests::service};

fn now(seconds: u64) -> Moment {
    // A fixed base keeps every test in one monotonic frame.
    static BASE: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    let base = *BASE.get_or_init(Instant::now);
    Moment {
        wall: Timestamp::EPOCH.plus(Duration::from_secs(seconds)),
        monotonic: base + Duration::from_secs(seconds),
    }
}

fn at(seconds: u64) -> i128 {
    i128::from(seconds) * 1_000_000_000
}

/// Applies a valid record of a peer.
fn apply(state: &mut CatalogState, record: InstanceRecord, now: Moment) -> MergeOutcome {
    state.merge_record(record, RecordAuthor::Peer, now).unwrap()
}

/// Applies a record of a peer at the time of its timestamp.
fn receive(
    state: &mut CatalogState,
    host: &str,
    id: &str,
    status: Status,
    seconds: u64,
) -> MergeOutcome {
    apply(state, service(host, id, at(seconds), status), now(seconds))
}

/// A state in which the agent `a` is a member, with the instance `1` alive since second 5.
fn with_member() -> CatalogState {
    let mut state = CatalogState::new("me", "c");
    state.mark_member_up("a", RecordExpiryPolicy::Membership, now(1));
    receive(&mut state, "a", "1", Alive, 5);
    state
}

fn status_of(state: &CatalogState, host: &str, id: &str) -> Option<Status> {
    Some(state.snapshot().instance_by_host_and_id(host, id)?.status)
}

#[test]
fn newer_wins_at_nanosecond_precision() {
    let mut state = CatalogState::new("me", "c");
    let first = receive(&mut state, "a", "1", Alive, 5);
    let MergeOutcome::New(Some(change)) = first else {
        panic!("first sight is a change: {first:?}")
    };
    assert_eq!(change.previous, Unknown);
    let older = service("a", "1", at(5) - 1, Unhealthy);
    assert_eq!(
        state.merge_record(older, RecordAuthor::Peer, now(5)),
        Ok(MergeOutcome::Known)
    );
    let newer = service("a", "1", at(5) + 1, Unhealthy);
    let Ok(MergeOutcome::New(Some(change))) = state.merge_record(newer, RecordAuthor::Peer, now(5))
    else {
        panic!()
    };
    assert_eq!((change.previous, change.record.status), (Alive, Unhealthy));
    assert!(change.time > Timestamp::from_unix_nanos(at(5)));
}

#[test]
fn refresh_is_a_new_record_but_no_change() {
    let mut state = CatalogState::new("me", "c");
    receive(&mut state, "a", "1", Alive, 5);
    let changes = state.snapshot().changes;
    assert_eq!(
        receive(&mut state, "a", "1", Alive, 65),
        MergeOutcome::New(None)
    );
    assert_eq!(state.snapshot().changes, changes);
    let refreshed = state.snapshot().instance_by_host_and_id("a", "1").unwrap();
    assert_eq!(refreshed.updated, now(65).wall);
}

#[test]
fn changed_port_is_a_change() {
    let mut state = CatalogState::new("me", "c");
    receive(&mut state, "a", "1", Alive, 5);
    let mut moved = service("a", "1", at(6), Alive);
    moved.ports.as_mut().unwrap()[0].port = 40000;
    let Ok(MergeOutcome::New(Some(change))) = state.merge_record(moved, RecordAuthor::Peer, now(6))
    else {
        panic!()
    };
    assert_eq!(change.previous, Alive);
}

#[test]
fn only_the_own_host_ends_draining() {
    for (author, expected) in [(RecordAuthor::Peer, Draining), (RecordAuthor::Own, Alive)] {
        let mut state = CatalogState::new("me", "c");
        for (seconds, status) in [(5, Draining), (6, Alive)] {
            let record = service("a", "1", at(seconds), status);
            state.merge_record(record, author, now(seconds)).unwrap();
        }
        assert_eq!(status_of(&state, "a", "1"), Some(expected));
    }
}

/// Hosts whose records are valid by membership announce both the start and the end of draining.
#[test]
fn draining_is_sticky_only_for_refreshing_hosts() {
    for (upkeep, expected) in [
        (RecordExpiryPolicy::Refresh, Draining),
        (RecordExpiryPolicy::Membership, Alive),
    ] {
        let mut state = CatalogState::new("me", "c");
        state.mark_member_up("a", upkeep, now(1));
        for (seconds, status) in [(5, Draining), (6, Alive)] {
            receive(&mut state, "a", "1", status, seconds);
        }
        assert_eq!(status_of(&state, "a", "1"), Some(expected));
    }
}

#[test]
fn impossible_stamps_are_rejected() {
    let mut state = CatalogState::new("me", "c");
    let stale = service("a", "1", at(0), Alive);
    let result = state.merge_record(stale, RecordAuthor::Peer, now(20_000));
    assert!(matches!(result, Err(RecordRejection::Stale(_))));
    let future = service("a", "1", at(20_601), Alive);
    let result = state.merge_record(future, RecordAuthor::Peer, now(20_000));
    assert!(matches!(result, Err(RecordRejection::Future(_))));
    assert_eq!(status_of(&state, "a", "1"), None);
}

#[test]
fn dead_host_shows_tombstones_until_it_returns() {
    let mut state = with_member();
    receive(&mut state, "a", "2", Unhealthy, 5);
    let gone = state.mark_member_down("a", now(6));
    assert_eq!(gone.len(), 2);
    assert_eq!(status_of(&state, "a", "1"), Some(Tombstone));
    assert_eq!(state.stored_record("a", "1").unwrap().status, Alive);
    assert!(!state.snapshot().members.contains_key("a"));
    assert!(!crate::json::encode_push_pull_state(state.snapshot()).contains("\"a\""));
    let back = state.mark_member_up("a", RecordExpiryPolicy::Membership, now(100));
    assert_eq!(back.len(), 2);
    assert_eq!(status_of(&state, "a", "1"), Some(Alive));
    assert_eq!(status_of(&state, "a", "2"), Some(Unhealthy));
}

#[test]
fn late_record_of_a_dead_host_stays_hidden() {
    let mut state = CatalogState::new("me", "c");
    state.mark_member_down("a", now(1));
    apply(&mut state, service("a", "1", at(1), Alive), now(2));
    assert_eq!(status_of(&state, "a", "1"), Some(Tombstone));
}

#[test]
fn records_and_tombstones_expire_by_time_of_receipt() {
    let mut state = CatalogState::new("me", "c");
    // The origin's clock is 30 s behind; only the time since receipt counts.
    apply(&mut state, service("a", "1", at(70), Alive), now(100));
    assert!(state.expire_records(now(179)).is_empty());
    assert_eq!(state.next_expiry(), Some(now(180).monotonic));
    assert_eq!(state.expire_records(now(180)).len(), 1);
    assert_eq!(status_of(&state, "a", "1"), Some(Tombstone));
    assert!(state.expire_records(now(181)).is_empty());
    apply(&mut state, service("a", "1", at(175), Alive), now(182));
    assert_eq!(status_of(&state, "a", "1"), Some(Alive));
    apply(&mut state, service("a", "1", at(178), Tombstone), now(183));
    state.expire_records(now(183 + 3 * 3600 - 1));
    assert_eq!(status_of(&state, "a", "1"), Some(Tombstone));
    state.expire_records(now(183 + 3 * 3600));
    assert_eq!(status_of(&state, "a", "1"), None);
    assert!(state.snapshot().hosts.get("a").is_none());
}

#[test]
fn expired_record_is_forgotten_by_time_of_receipt() {
    let mut state = CatalogState::new("me", "c");
    receive(&mut state, "a", "1", Alive, 100);
    // A late call expires the record once; the tombstone still counts from the receipt.
    assert_eq!(state.expire_records(now(1000)).len(), 1);
    assert_eq!(state.next_expiry(), Some(now(100 + 3 * 3600).monotonic));
    state.expire_records(now(100 + 3 * 3600));
    assert_eq!(status_of(&state, "a", "1"), None);
}

#[test]
fn records_of_an_agent_are_valid_while_it_is_a_member() {
    let mut state = with_member();
    assert_eq!(state.next_expiry(), None);
    let day = 86_400;
    // Longer ago than the lifespan of a tombstone: a short absence must not cost the records.
    state.mark_member_down("a", now(day));
    assert_eq!(state.next_expiry(), Some(now(day + 3 * 3600).monotonic));
    state.expire_records(now(day + 1));
    let changes = state.mark_member_up("a", RecordExpiryPolicy::Membership, now(day + 2));
    assert_eq!(changes.len(), 1);
    assert_eq!(status_of(&state, "a", "1"), Some(Alive));
    state.mark_member_down("a", now(2 * day));
    state.expire_records(now(2 * day + 3 * 3600));
    assert_eq!(status_of(&state, "a", "1"), None);
    assert!(state.snapshot().hosts.get("a").is_none());
    assert_eq!(state.next_expiry(), None);
    assert_eq!(state.snapshot().digest.root_hash(), 0);
}

#[test]
fn switch_to_refresh_upkeep_starts_the_lifespan() {
    let mut state = with_member();
    state.mark_member_up("a", RecordExpiryPolicy::Refresh, now(1000));
    assert_eq!(state.expire_records(now(1079)), []);
    assert_eq!(state.expire_records(now(1080)).len(), 1);
}

#[test]
fn down_state_of_a_host_without_records_expires() {
    let mut state = CatalogState::new("me", "c");
    state.mark_member_up("a", RecordExpiryPolicy::Membership, now(1));
    state.mark_member_down("a", now(5));
    state.expire_records(now(5 + 3 * 3600 - 1));
    receive(&mut state, "a", "1", Alive, 3 * 3600);
    assert_eq!(status_of(&state, "a", "1"), Some(Tombstone));
    state.expire_records(now(6 * 3600 - 1));
    assert!(state.snapshot().hosts.contains_key("a"));
    assert_eq!(state.host_membership("a"), HostMembership::Down);
    state.expire_records(now(6 * 3600));
    assert!(!state.snapshot().hosts.contains_key("a"));
    assert_eq!(state.host_membership("a"), HostMembership::Unknown);
}

#[test]
fn digests_exclude_derived_tombstones() {
    let (mut one, mut other) = (CatalogState::new("me", "c"), CatalogState::new("you", "c"));
    for state in [&mut one, &mut other] {
        state.mark_member_up("a", RecordExpiryPolicy::Membership, now(1));
        state.mark_member_up("go", RecordExpiryPolicy::Refresh, now(1));
        receive(state, "a", "1", Alive, 5);
        receive(state, "go", "1", Alive, 5);
    }
    let digest = |state: &CatalogState| state.snapshot().digest.clone();
    assert_ne!(digest(&one).root_hash(), 0);
    assert_eq!(digest(&one), digest(&other));

    // Refreshing a Go host's record leaves the digest unchanged; refreshing an agent's record
    // changes it.
    receive(&mut one, "go", "1", Alive, 65);
    assert_eq!(digest(&one), digest(&other));
    receive(&mut one, "a", "1", Alive, 66);
    let buckets = digest(&one).differing_buckets(&digest(&other));
    assert_eq!(buckets.len(), 1);
    let differing = one.snapshot().records_in_buckets(&buckets);
    let stamps: Vec<_> = differing.map(|record| record.updated).collect();
    assert_eq!(stamps, [now(66).wall]);

    // Tombstones do not count, nor does a host that is down.
    receive(&mut one, "a", "1", Tombstone, 67);
    other.mark_member_down("a", now(67));
    assert_eq!(digest(&one), digest(&other));
    let buckets: BucketSet = (0..crate::BUCKET_COUNT).collect();
    let names = |state: &CatalogState| -> Vec<String> {
        let records = state.snapshot().records_in_buckets(&buckets);
        records.map(|record| record.hostname.clone()).collect()
    };
    assert_eq!(names(&one), ["a", "go"], "a tombstone is a record");
    assert_eq!(names(&other), ["go"]);
}

#[test]
fn draining_records_live_ten_minutes() {
    let mut state = CatalogState::new("me", "c");
    receive(&mut state, "a", "1", Draining, 5);
    assert!(state.expire_records(now(604)).is_empty());
    assert_eq!(state.expire_records(now(605)).len(), 1);
}

#[test]
fn last_changed_never_goes_back() {
    let mut state = CatalogState::new("me", "c");
    receive(&mut state, "a", "1", Alive, 500);
    let before = state.snapshot().last_changed;
    apply(&mut state, service("b", "1", at(400), Alive), now(500));
    assert!(state.snapshot().last_changed > before);
}

#[test]
fn snapshots_share_untouched_hosts() {
    let mut state = CatalogState::new("me", "c");
    receive(&mut state, "a", "1", Alive, 5);
    let before = state.snapshot().clone();
    receive(&mut state, "b", "1", Alive, 5);
    let after = state.snapshot();
    assert!(Arc::ptr_eq(&before.hosts["a"], &after.hosts["a"]));
    assert!(before.hosts.get("b").is_none());
}

#[test]
fn forgotten_future_records_leave_no_trace() {
    let mut state = CatalogState::new("a", "c");
    for host in ["a", "b"] {
        state.mark_member_up(host, RecordExpiryPolicy::Membership, now(1));
        receive(&mut state, host, "1", Alive, 5);
    }
    let digest = state.snapshot().digest.clone();
    for host in ["a", "b", "c"] {
        for (id, status) in [("2", Alive), ("3", Tombstone)] {
            let record = service(host, id, at(500), status);
            apply(&mut state, record, now(5));
        }
    }
    // A record of a host that is not a member: it also has a deadline to clear.
    assert!(state.next_expiry().is_some());
    assert_eq!(state.forget_records_newer_than(now(500).wall, now(6)), []);
    let last_changed = state.snapshot().last_changed;

    let changes = state.forget_records_newer_than(now(499).wall, now(6));
    assert_eq!(changes.len(), 3);
    for (change, host) in changes.iter().zip(["a", "b", "c"]) {
        let record = &change.record;
        assert_eq!((&*record.hostname, &*record.id), (host, "2"));
        assert_eq!((change.previous, record.status), (Alive, Tombstone));
    }
    let snapshot = state.snapshot();
    assert!(changes.windows(2).all(|two| two[0].time < two[1].time));
    assert!(changes[0].time > last_changed);
    assert_eq!(changes[2].time, snapshot.last_changed);
    assert_eq!(snapshot.instances().count(), 2);
    assert!(!snapshot.hosts.contains_key("c"));
    // The timestamp in the future is forgotten, too.
    assert_eq!(snapshot.hosts["b"].last_updated, now(5).wall);
    assert_eq!(snapshot.digest, digest);
    assert_eq!(state.next_expiry(), None);

    // No tombstone blocks older records.
    let older = receive(&mut state, "b", "3", Alive, 6);
    assert!(matches!(older, MergeOutcome::New(Some(_))));
}

#[test]
fn forget_others_keeps_own_records_and_membership() {
    let mut state = CatalogState::new("me", "c");
    for (host, upkeep) in [
        ("me", RecordExpiryPolicy::Membership),
        ("peer", RecordExpiryPolicy::Membership),
        ("go", RecordExpiryPolicy::Refresh),
        ("down", RecordExpiryPolicy::Membership),
    ] {
        state.mark_member_up(host, upkeep, now(1));
    }
    for host in ["me", "peer", "go", "down", "stranger"] {
        for (id, status) in [("1", Alive), ("2", Tombstone)] {
            receive(&mut state, host, id, status, 5);
        }
    }
    state.mark_member_down("down", now(6));
    let changes = state.forget_other_hosts("me", now(7));
    // The host that was down has no second change.
    let changed = changes.iter().map(|change| &*change.record.hostname);
    assert_eq!(Vec::from_iter(changed), ["go", "peer", "stranger"]);
    let left = state.snapshot().instances().map(|record| &*record.hostname);
    assert_eq!(Vec::from_iter(left), ["me", "me"]);
    let members = state.snapshot().members.keys().map(|name| &**name);
    assert_eq!(Vec::from_iter(members), ["go", "me", "peer"]);
    assert_eq!(state.host_membership("down"), HostMembership::Unknown);
    // Only the tombstone of this host is left to expire.
    assert_eq!(state.next_expiry(), Some(now(5 + 3 * 3600).monotonic));

    // Records of a member are still valid at any age.
    let old = service("peer", "1", at(5), Alive);
    apply(&mut state, old, now(1_000_000));
    assert_eq!(status_of(&state, "peer", "1"), Some(Alive));
}

#[test]
fn forget_others_keeps_the_own_down_state() {
    let mut state = CatalogState::new("me", "c");
    state.mark_member_down("me", now(1));
    state.forget_other_hosts("me", now(2));
    assert_eq!(state.host_membership("me"), HostMembership::Down);
}

#[test]
fn live_records_of_agents_have_no_deadline() {
    let record = |host: &str| service(host, "1", at(5), Alive);
    let (mut one, mut other) = (CatalogState::new("me", "c"), CatalogState::new("me", "c"));
    one.mark_member_up("a", RecordExpiryPolicy::Membership, now(1));
    apply(&mut one, record("a"), now(5));
    apply(&mut other, record("a"), now(50));
    other.mark_member_up("a", RecordExpiryPolicy::Membership, now(60));
    assert_eq!(one.deadlines, other.deadlines);
    assert_eq!(one.deadlines, ExpiryDeadlines::default());
    assert_eq!(one.view.hosts["a"].entries, other.view.hosts["a"].entries);
}

#[test]
fn applied_record_is_not_copied() {
    let mut state = CatalogState::new("me", "c");
    let record = Arc::new(service("a", "1", at(5), Alive));
    state
        .merge_record(record.clone(), RecordAuthor::Peer, now(5))
        .unwrap();
    assert!(Arc::ptr_eq(state.stored_record("a", "1").unwrap(), &record));
}

#[test]
fn dead_host_has_one_deadline_for_all_records() {
    let mut state = CatalogState::new("me", "c");
    state.mark_member_up("a", RecordExpiryPolicy::Refresh, now(1));
    for id in ["1", "2", "3"] {
        receive(&mut state, "a", id, Alive, 5);
    }
    state.mark_member_down("a", now(10));
    let forgotten = 10 + 3 * 3600;
    assert_eq!(state.next_expiry(), Some(now(forgotten).monotonic));
    assert_eq!(state.expire_records(now(forgotten)), []);
    assert_eq!(state.next_expiry(), None);
    assert!(state.snapshot().hosts.is_empty());
}

#[test]
fn clone_for_another_host_shares_all_records() {
    let mut state = CatalogState::new("me", "c");
    receive(&mut state, "a", "1", Alive, 5);
    let other = state.clone_with_hostname("you");
    assert_eq!(&*other.snapshot().hostname, "you");
    assert_eq!(&*state.snapshot().hostname, "me");
    assert!(other.view.hosts.ptr_eq(&state.view.hosts));
}

#[test]
fn records_older_than_evicted_tombstones_need_confirmation() {
    let mut state = CatalogState::new("me", "c");
    state.mark_member_up("a", RecordExpiryPolicy::Membership, now(5));
    let tombstones = i128::try_from(TOMBSTONES_PER_HOST_MAX).unwrap();
    receive(&mut state, "a", "old", Alive, 5);
    for number in 0..tombstones + 10 {
        let gone = service("a", &format!("{number}"), at(6) + number, Tombstone);
        assert!(matches!(
            apply(&mut state, gone, now(6)),
            MergeOutcome::New(_)
        ));
    }
    let host = &state.snapshot().hosts["a"];
    assert_eq!(host.instances().len(), TOMBSTONES_PER_HOST_MAX + 1);
    assert_eq!(status_of(&state, "a", "old"), Some(Alive));
    let limit = Timestamp::from_unix_nanos(at(6) + 9);
    assert_eq!(state.snapshot().newest_dropped_tombstone("a"), Some(limit));

    // The tombstone of this record was dropped.
    let buried = service("a", "3", at(6) + 2, Alive);
    assert_eq!(
        state.merge_record(buried.clone(), RecordAuthor::Peer, now(7)),
        Err(RecordRejection::Unconfirmed(buried.updated))
    );
    let again = service("a", "3", at(6) + 3, Tombstone);
    assert_eq!(apply(&mut state, again, now(7)), MergeOutcome::Known);
    // A newer record of the same instance is valid, and so is an older one that its host confirms.
    receive(&mut state, "a", "3", Alive, 7);
    let confirmed = service("a", "4", at(5), Alive);
    state
        .merge_record(confirmed, RecordAuthor::Origin, now(7))
        .unwrap();
    for id in ["3", "4", "old"] {
        assert_eq!(status_of(&state, "a", id), Some(Alive));
    }

    // Once the timestamps are known to be wrong, the limit is forgotten, too.
    state.forget_records_newer_than(Timestamp::from_unix_nanos(at(6)), now(8));
    assert_eq!(state.snapshot().newest_dropped_tombstone("a"), None);
}

#[test]
fn change_is_found_without_comparing_all_records() {
    let mut state = CatalogState::new("me", "c");
    for number in 0..1000 {
        receive(&mut state, "a", &number.to_string(), Alive, 5);
    }
    let before = state.snapshot().clone();
    receive(&mut state, "a", "7", Unhealthy, 6);
    let after = state.snapshot();
    let changed = RecordChangeLogNode::keys_changed_between(
        before.change_log.as_ref(),
        after.change_log.as_ref(),
    );
    assert_eq!(changed, Some([("a", "7")].into()));
    assert_eq!(after.changes_since(&before).len(), 1);
}
