use std::{cell::Cell, collections::BTreeSet, sync::Arc};

use catalog::{Status, Timestamp};

use super::*;
use crate::route_ack::RoutingStateToConfirm;

const SECOND: Duration = Duration::from_secs(1);

fn cluster(size: usize) -> Snapshot {
    let mut snapshot = Snapshot::empty("us", "c");
    snapshot.version = 3;
    snapshot
        .members
        .insert_mut("us".into(), RecordExpiryPolicy::Membership);
    for number in 1..size {
        let name = format!("h{number:03}");
        snapshot
            .members
            .insert_mut(name.as_str().into(), RecordExpiryPolicy::Membership);
    }
    snapshot
}

fn stamp(seconds: u64) -> Timestamp {
    Timestamp::EPOCH.plus(Duration::from_secs(seconds))
}

fn expected(stamp: Timestamp, is_routed: Option<bool>) -> RecordExpectedInRoutes {
    RecordExpectedInRoutes {
        key: ("us".into(), "1".into()),
        timestamp: stamp,
        is_routed,
    }
}

fn version(stamp: Timestamp) -> Vec<RecordExpectedInRoutes> {
    vec![expected(stamp, None)]
}

fn stored(stamp: Timestamp) -> Option<RecordProgress> {
    Some(RecordProgress {
        timestamp: stamp,
        is_alive: true,
        is_excluded_from_route: false,
        are_ports_served: true,
    })
}

fn version_applied(version: u64) -> AppliedRoutes {
    AppliedRoutes {
        version,
        ..AppliedRoutes::default()
    }
}

fn own(id: &str) -> RouteAckSubject {
    RouteAckSubject::OwnRecord(id.into())
}

fn inquire(
    route_acks: &mut RouteAckTracker,
    number: u64,
    subject: RouteAckSubject,
    snapshot: &Snapshot,
    supports: fn(&str) -> bool,
    now: Instant,
) {
    let peers = RouteAckPeers::from_members(snapshot, &subject, supports);
    route_acks.start_query(number, subject, 30 * SECOND, "us", peers, now);
}

fn poll(
    route_acks: &mut RouteAckTracker,
    snapshot: &Snapshot,
    now: Instant,
) -> Vec<RouteAckTrackerOutput> {
    let settled = |_: &str| version(stamp(7)).pop();
    route_acks.poll(snapshot, settled, |_| stored(stamp(7)), now)
}

fn recipients(outputs: &[RouteAckTrackerOutput]) -> Vec<String> {
    let recipients = outputs.iter().filter_map(|output| match output {
        RouteAckTrackerOutput::Request { to, .. } => Some(to.clone()),
        _ => None,
    });
    recipients.collect()
}

/// Result of a confirmation query, which must be the only output.
fn result(outputs: &[RouteAckTrackerOutput], inquiry: u64) -> &RouteAckResult {
    match outputs {
        [
            RouteAckTrackerOutput::Done {
                query_id: number,
                result: applied,
            },
        ] if *number == inquiry => applied,
        _ => panic!("{outputs:?}"),
    }
}

#[test]
fn requests_are_sent_in_bursts_and_repeated() {
    let snapshot = cluster(150);
    let mut route_acks = RouteAckTracker::default();
    let mut now = Instant::now();
    inquire(&mut route_acks, 9, own("1"), &snapshot, |_| false, now);
    let mut all = BTreeSet::new();
    for size in [64, 64, 21] {
        let burst = recipients(&poll(&mut route_acks, &snapshot, now));
        assert_eq!(burst.len(), size);
        all.extend(burst);
        assert!(poll(&mut route_acks, &snapshot, now).is_empty(), "not yet");
        let next = route_acks.next_deadline().unwrap();
        assert!(next > now, "busy polling");
        now = next;
    }
    assert_eq!(all.len(), 149, "each of the others once");
    all.remove("h149");
    for name in &all {
        route_acks.handle_confirmation(name, 9, now);
        route_acks.handle_confirmation(name, 8, now);
    }
    now += SECOND;
    let again = recipients(&poll(&mut route_acks, &snapshot, now));
    assert_eq!(again, ["h149"]);
    route_acks.handle_confirmation("h149", 9, now);
    // This host itself is still missing: its routes follow later.
    assert!(poll(&mut route_acks, &snapshot, now).is_empty());
    route_acks.set_applied_routes(version_applied(snapshot.version));
    let outputs = poll(&mut route_acks, &snapshot, now);
    let applied = result(&outputs, 9);
    assert_eq!(applied.confirmed.len(), 150);
    assert_eq!(route_acks.next_deadline(), None);
}

#[test]
fn request_is_confirmed_once_routes_include_the_record() {
    let mut snapshot = cluster(2);
    snapshot.version = 4;
    let mut route_acks = RouteAckTracker::default();
    let now = Instant::now();
    route_acks.set_applied_routes(version_applied(4));
    let newest = Cell::new(stamp(6));
    let poll = |route_acks: &mut RouteAckTracker, snapshot: &Snapshot, now| {
        route_acks.poll(snapshot, |_| None, |_| stored(newest.get()), now)
    };
    route_acks.handle_request("h001", 9, version(stamp(7)), now);
    // A repeated request counts once.
    route_acks.handle_request("h001", 9, version(stamp(7)), now);
    assert!(poll(&mut route_acks, &snapshot, now).is_empty());
    newest.set(stamp(8));
    snapshot.version = 5;
    assert!(poll(&mut route_acks, &snapshot, now).is_empty());
    route_acks.set_applied_routes(version_applied(5));
    let to = "h001".to_owned();
    let outputs = poll(&mut route_acks, &snapshot, now);
    assert_eq!(
        outputs,
        [RouteAckTrackerOutput::Confirm { to, query_id: 9 }]
    );
    assert!(poll(&mut route_acks, &snapshot, now).is_empty());

    // A request for a record that never arrives expires.
    route_acks.handle_request("h001", 10, version(stamp(99)), now);
    assert!(poll(&mut route_acks, &snapshot, now + 10 * SECOND).is_empty());
    assert_eq!(route_acks.next_deadline(), None);
}

#[test]
fn requests_and_inquiries_are_bounded() {
    let snapshot = cluster(2);
    let mut route_acks = RouteAckTracker::default();
    let now = Instant::now();
    for number in 0..2000 {
        route_acks.handle_request("h001", number, version(stamp(99)), now);
    }
    assert_eq!(route_acks.pending_acks.len(), PENDING_REQUESTS_MAX);
    for number in 0..=64 {
        inquire(&mut route_acks, number, own("1"), &snapshot, |_| false, now);
    }
    let outputs = route_acks.poll(&snapshot, |_| None, |_| None, now);
    let applied = result(&outputs, 64);
    assert_eq!(applied.unconfirmed, ["h001", "us"]);
}

#[test]
fn routing_is_confirmed_by_outcome_not_by_version() {
    let snapshot = cluster(3);
    let now = Instant::now();

    let confirms = |is_routed, stored: Option<RecordProgress>| {
        let mut route_acks = RouteAckTracker::default();
        route_acks.set_applied_routes(version_applied(snapshot.version));
        let request = vec![expected(stamp(7), Some(is_routed))];
        route_acks.handle_request("h001", 9, request, now);
        !route_acks
            .poll(&snapshot, |_| None, |_| stored, now)
            .is_empty()
    };
    let dead = |stamp| {
        let is_alive = false;
        Some(RecordProgress {
            is_alive,
            ..stored(stamp)?
        })
    };
    assert!(confirms(true, stored(stamp(7))) && confirms(true, stored(stamp(8))));
    assert!(!confirms(true, stored(stamp(6))) && !confirms(true, None));
    assert!(!confirms(true, dead(stamp(8))));
    let left_out = stored(stamp(8)).map(|stored| RecordProgress {
        is_excluded_from_route: true,
        ..stored
    });
    assert!(!confirms(true, left_out) && !confirms(false, left_out));
    assert!(confirms(false, dead(stamp(7))) && confirms(false, None));
    assert!(!confirms(false, stored(stamp(8))));
}

#[test]
fn unserved_ports_are_not_confirmed() {
    for is_routed in [None, Some(true), Some(false)] {
        let expected = expected(stamp(7), is_routed);
        let stored = |has_ports| RecordProgress {
            timestamp: stamp(7),
            is_alive: is_routed != Some(false),
            is_excluded_from_route: false,
            are_ports_served: has_ports,
        };
        assert!(
            expected.is_satisfied_by(Some(stored(true))),
            "{is_routed:?}"
        );
        assert!(
            !expected.is_satisfied_by(Some(stored(false))),
            "{is_routed:?}"
        );
    }
}

#[test]
fn unsupported_agents_are_listed_and_skipped() {
    let snapshot = cluster(3);
    let now = Instant::now();
    let mut route_acks = RouteAckTracker::default();
    let subject = RouteAckSubject::Routing(RoutingStateToConfirm {
        records: [].into(),
        is_routed: true,
    });
    let supports = |name: &str| name == "h001";
    inquire(&mut route_acks, 9, subject, &snapshot, supports, now);
    let outputs = poll(&mut route_acks, &snapshot, now);
    assert_eq!(recipients(&outputs), ["h001"]);
    route_acks.handle_confirmation("h001", 9, now + SECOND);
    route_acks.set_applied_routes(version_applied(snapshot.version));
    let outputs = poll(&mut route_acks, &snapshot, now + SECOND);
    let applied = result(&outputs, 9);
    assert_eq!(Vec::from_iter(applied.confirmed_hosts()), ["h001", "us"]);
    assert_eq!(applied.confirmed[0].after, SECOND);
    assert_eq!(applied.not_asked, ["h002"]);
}

#[test]
fn hosts_that_die_meanwhile_are_not_awaited() {
    let routing = RouteAckSubject::Routing(RoutingStateToConfirm {
        records: [].into(),
        is_routed: true,
    });
    for subject in [routing, own("1")] {
        let mut snapshot = cluster(3);
        let now = Instant::now();
        let mut route_acks = RouteAckTracker::default();
        route_acks.set_applied_routes(version_applied(snapshot.version));
        inquire(&mut route_acks, 9, subject, &snapshot, |_| true, now);
        assert_eq!(
            recipients(&poll(&mut route_acks, &snapshot, now)),
            ["h001", "h002"]
        );
        route_acks.handle_confirmation("h001", 9, now);
        snapshot.members.remove_mut("h002");
        let outputs = poll(&mut route_acks, &snapshot, now);
        let applied = result(&outputs, 9);
        assert_eq!(applied.unconfirmed, [""; 0]);
    }
}

#[test]
fn repeated_request_outlasts_a_slow_data_plane() {
    let snapshot = cluster(2);
    let mut route_acks = RouteAckTracker::default();
    let now = Instant::now();
    for seconds in [0, 8, 16] {
        let now = now + seconds * SECOND;
        route_acks.handle_request("h001", 9, version(stamp(7)), now);
        assert!(poll(&mut route_acks, &snapshot, now).is_empty());
    }
    route_acks.set_applied_routes(version_applied(snapshot.version));
    let outputs = poll(&mut route_acks, &snapshot, now + 17 * SECOND);
    let to = "h001".to_owned();
    assert_eq!(
        outputs,
        [RouteAckTrackerOutput::Confirm { to, query_id: 9 }]
    );
}

#[test]
fn distinguishes_unserved_ports_from_excluded_instances() {
    let record = crate::test_cluster::service("a", "1", 1, Status::Alive);
    let port = record.port_list()[0].service_port;
    let mut routed = AppliedRoutes::default();
    assert!(routed.serves_all_ports_of(&record) && !routed.excludes_instance(&record));
    routed.excluded_instances = Arc::new([("a".to_owned(), "1".to_owned())].into());
    assert!(routed.serves_all_ports_of(&record) && routed.excludes_instance(&record));
    routed.excluded_instances = Arc::new([("b".to_owned(), "1".to_owned())].into());
    assert!(!routed.excludes_instance(&record));
    routed.unserved_ports = Arc::new([(catalog::Protocol::Tcp, port)].into());
    assert!(!routed.serves_all_ports_of(&record));
}
