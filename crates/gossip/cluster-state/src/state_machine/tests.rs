use std::sync::atomic::Ordering;

use catalog::{CatalogState, RecordAuthor, Status};
use proptest::prelude::*;

use super::{members::JOIN_BURST_THRESHOLD, *};
use crate::{
    route_ack::{RouteAckSubject, RoutingStateToConfirm},
    sync::message::{MemberTableComparison, Message, MessageHeader},
    test_cluster::{
        PauseKind, TestCluster, agent_member, gossip_address, health_checked_update, member, now,
        service,
    },
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const YEAR: i64 = 365 * 86_400;

/// Clock correction of each host, in seconds.
fn corrections(lab: &TestCluster) -> Vec<i64> {
    let hosts = lab.hosts.iter();
    let gauges = hosts.map(|host| &host.counters.clock_correction_seconds);
    // Messages have a latency.
    let rounded = |seconds: i64| (seconds + seconds.signum() * 2) / 5 * 5;
    gauges
        .map(|gauge| rounded(gauge.load(Ordering::Relaxed)))
        .collect()
}

/// All hosts join through the first one, one after the other.
fn joined(errors: &[i64]) -> TestCluster {
    let mut lab = TestCluster::new(errors);
    for host in 1..errors.len() {
        lab.join(host, 0);
    }
    lab
}

/// The log output, as text.
#[derive(Clone, Default)]
struct Log(Arc<std::sync::Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn wrong_clock_is_logged_with_the_remedy() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(move || writer.clone())
        .finish();
    // With a single subscriber, tracing caches the interest of the first thread that reaches a log
    // line, and other tests have no subscriber.
    let _another = tracing::Dispatch::new(tracing_subscriber::fmt().finish());
    tracing::subscriber::with_default(subscriber, || {
        joined(&[0, 0, 86_400 * 3]).advance_time(5 * SECOND);
    });
    let output = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let is_warning = |line: &&str| line.contains("this host's clock is");
    let warning = output.lines().find(is_warning).expect(&output);
    assert!(
        warning.contains("days ahead of the cluster's time"),
        "{warning}"
    );
    assert!(warning.contains("timedatectl set-ntp true"), "{warning}");
}

#[test]
fn resumed_records_are_checked_by_the_first_input() {
    let record = |host, at| service(host, "s", at, Status::Alive);
    let later = 10_000_000;
    let mut state = CatalogState::new("us", "c");
    for host in ["us", "other"] {
        state.mark_member_up(host, RecordExpiryPolicy::Membership, now(later));
        let stored = state.merge_record(record(host, later), RecordAuthor::Own, now(later));
        stored.expect("own records are always accepted");
    }
    let mut core = ClusterStateMachine::new(
        CatalogReplica::from_existing_state(state, now(100)),
        Arc::default(),
        1,
    );
    core.handle_local_update(health_checked_update(record("us", 0)), now(100));
    assert_eq!(core.snapshot().instance_by_host_and_id("other", "s"), None);
    let ours = core
        .snapshot()
        .instance_by_host_and_id("us", "s")
        .map(|own| own.updated);
    assert!(ours.is_some_and(|stamp| stamp <= now(101).wall), "{ours:?}");
    // An exchange is due at once.
    assert!(core.next_deadline().unwrap() <= now(100).monotonic);
}

#[test]
fn status_update_that_overtakes_its_record_is_applied() {
    let mut core = ClusterStateMachine::new(
        CatalogReplica::new("us", "c", Vec::new(), now(100)),
        Arc::default(),
        1,
    );
    let unchecked = service("other", "s", 99, Status::Unknown);
    let healthy = InstanceRecord {
        status: Status::Alive,
        updated: now(100).wall,
        ..unchecked.clone()
    };
    core.handle_gossip_message(&StatusUpdate::encode(&healthy).unwrap(), now(100));
    core.handle_gossip_message(&json::encode_record(&unchecked).into(), now(100));
    assert_eq!(
        core.replica.record("other", "s").map(|record| &**record),
        Some(&healthy)
    );
}

#[test]
fn clock_that_is_years_off_hides_no_service() {
    for (errors, expected) in [
        ([2 * YEAR, 0], [-2 * YEAR, 0]),
        ([-2 * YEAR, 0], [0, -2 * YEAR]),
        ([0, 60], [0, 0]),
    ] {
        let mut lab = joined(&errors);
        lab.advance_time(5 * SECOND);
        lab.assert_all_see(&["h0/s", "h1/s"]);
        assert_eq!(corrections(&lab), expected);
    }
    for wrong in [-30 * YEAR, -YEAR, -900, 900, YEAR, 30 * YEAR] {
        for host in 0..3 {
            let mut errors = [0; 3];
            errors[host] = wrong;
            let mut lab = joined(&errors);
            lab.advance_time(5 * SECOND);
            lab.assert_all_see(&["h0/s", "h1/s", "h2/s"]);
            assert_eq!(corrections(&lab), errors.map(|error| -error));
        }
    }
}

#[test]
fn all_clocks_are_requested_while_they_differ() {
    let errors: [i64; 8] = std::array::from_fn(|host| host as i64 * YEAR);
    let mut lab = joined(&errors);
    lab.advance_time(15 * SECOND);
    assert_eq!(corrections(&lab), errors.map(|error| 3 * YEAR - error));
}

#[test]
fn clock_step_hides_no_service() {
    for error in [-2 * YEAR, 2 * YEAR] {
        let mut lab = joined(&[0, 0, 0]);
        lab.advance_time(2 * MINUTE);
        lab.hosts[1].clock_offset = error;
        lab.stop_service(1, "s");
        lab.announce_healthy_service(1, "t");
        lab.advance_time(SECOND);
        lab.assert_all_see(&["h0/s", "h1/t", "h2/s"]);
        assert_eq!(corrections(&lab), [0, -error, 0]);
        lab.hosts[1].clock_offset = 0;
        lab.stop_service(1, "t");
        lab.advance_time(SECOND);
        lab.assert_all_see(&["h0/s", "h2/s"]);
        lab.advance_time(2 * MINUTE);
        lab.assert_all_see(&["h0/s", "h2/s"]);
        assert_eq!(corrections(&lab), [0, 0, 0]);
    }
}

#[test]
fn either_clock_of_two_hosts_may_be_set() {
    for error in [-2 * YEAR, 2 * YEAR] {
        let mut lab = joined(&[0, 0]);
        lab.advance_time(2 * MINUTE);
        lab.hosts[0].clock_offset = error;
        lab.announce_healthy_service(0, "t");
        lab.stop_service(1, "s");
        lab.advance_time(MINUTE);
        lab.assert_all_see(&["h0/s", "h0/t"]);
        lab.hosts[0].clock_offset = 0;
        lab.stop_service(0, "t");
        lab.announce_healthy_service(1, "s");
        lab.advance_time(MINUTE);
        lab.assert_all_see(&["h0/s", "h1/s"]);
        assert_eq!(corrections(&lab), [0, 0]);
    }
}

#[test]
fn clock_corrected_before_the_join_has_no_effect() {
    let mut lab = TestCluster::new(&[5 * YEAR]);
    lab.announce_healthy_service(0, "t");
    lab.advance_time(MINUTE);
    lab.hosts[0].clock_offset = 0;
    lab.advance_time(2 * MINUTE);
    let host = lab.add_host(0);
    lab.join(host, 0);
    lab.advance_time(5 * SECOND);
    lab.assert_all_see(&["h0/s", "h0/t", "h1/s"]);
    assert_eq!(corrections(&lab), [0, 0]);
}

#[test]
fn tombstones_stamped_by_a_wrong_clock_persist() {
    let mut lab = joined(&[0, 0]);
    lab.advance_time(MINUTE);
    // Alone and with a clock years ahead, the first host removes its service. The other one is
    // stopped, and holds the service as alive.
    lab.declare_dead(1);
    lab.pause_host(1, PauseKind::Stopped);
    lab.hosts[0].clock_offset = 2 * YEAR;
    lab.advance_time(MINUTE);
    lab.stop_service(0, "s");
    lab.advance_time(MINUTE);
    lab.resume_host(1);
    lab.advance_time(MINUTE);
    lab.assert_all_see(&["h1/s"]);
}

#[test]
fn suspended_host_revives_no_deleted_records() {
    for how in [PauseKind::Suspended, PauseKind::Stopped] {
        for found_dead in [true, false] {
            let mut lab = joined(&[0, 0, 0]);
            lab.announce_healthy_service(2, "own");
            lab.advance_time(MINUTE);
            lab.pause_host(2, how);
            if found_dead {
                lab.declare_dead(2);
            }
            lab.advance_time(MINUTE);
            lab.stop_service(0, "s");
            lab.advance_time(240 * MINUTE);
            let stored = |host: usize| {
                lab.hosts[host]
                    .core
                    .snapshot()
                    .instance_by_host_and_id("h0", "s")
            };
            assert_eq!(stored(0), None, "the tombstone has expired");
            assert_eq!(stored(1), None, "the tombstone has expired");
            assert!(stored(2).is_some_and(|record| record.is_alive()));
            lab.resume_host(2);
            for _ in 0..600 {
                lab.advance_time(SECOND / 10);
                for host in 0..2 {
                    assert!(
                        !lab.services_seen_by(host).contains(&"h0/s".to_owned()),
                        "{how:?}"
                    );
                }
            }
            lab.assert_all_see(&["h1/s", "h2/own", "h2/s"]);
        }
    }
}

#[test]
fn resumed_host_shows_only_own_services_until_an_exchange() {
    let mut lab = joined(&[0, 0, 0]);
    lab.advance_time(MINUTE);
    lab.pause_host(2, PauseKind::Suspended);
    lab.advance_time(120 * MINUTE);
    lab.hosts[2].cut_off = true;
    lab.resume_host(2);
    lab.advance_time(MINUTE);
    assert_eq!(lab.services_seen_by(2), ["h2/s"]);
    assert_eq!(lab.hosts[2].core.snapshot().members.size(), 3);
    lab.hosts[2].cut_off = false;
    lab.advance_time(MINUTE);
    lab.assert_all_see(&["h0/s", "h1/s", "h2/s"]);
}

#[test]
fn short_suspends_without_an_exchange_add_up() {
    for (cut_off, forgets) in [(true, true), (false, false)] {
        let mut lab = joined(&[0, 0]);
        lab.advance_time(MINUTE);
        for nap in 0..2 {
            lab.pause_host(1, PauseKind::Suspended);
            lab.advance_time(40 * MINUTE);
            lab.hosts[1].cut_off = cut_off;
            lab.resume_host(1);
            lab.advance_time(MINUTE);
            let forgot = lab.services_seen_by(1) == ["h1/s"];
            assert_eq!(forgot, forgets && nap == 1, "{nap}");
        }
    }
}

#[test]
fn join_by_digest_completes_when_records_have_arrived() {
    for cut_off in [false, true] {
        let mut lab = joined(&[0; 5]);
        lab.advance_time(MINUTE);
        let host = lab.add_unjoined_host(0);
        (0..host).for_each(|peer| lab.introduce_hosts(host, peer));
        lab.exchange_states(host, 0);
        lab.advance_time(SECOND / 10);
        // The reply has arrived, and the records are in transit.
        lab.with_machine(host, ClusterStateMachine::mark_first_join_attempted);
        let has_joined =
            |lab: &TestCluster| lab.hosts[host].core.replica().has_attempted_first_join();
        assert!(!has_joined(&lab));
        lab.hosts[host].cut_off = cut_off;
        let mut waited = Duration::ZERO;
        while !has_joined(&lab) {
            lab.advance_time(SECOND / 10);
            waited += SECOND / 10;
        }
        if cut_off {
            assert_eq!(waited, 2 * SECOND);
        } else {
            assert!(waited < SECOND, "{waited:?}");
            assert_eq!(
                lab.services_seen_by(host).len(),
                6,
                "{:?}",
                lab.services_seen_by(host)
            );
        }
    }
}

#[test]
fn joining_agent_compares_clocks_at_once() {
    let mut lab = joined(&[0; 8]);
    lab.advance_time(2 * MINUTE);
    let host = lab.add_host(0);
    lab.join(host, 0);
    lab.advance_time(SECOND);
    let peers = lab.hosts[..8].iter();
    let peers = peers.filter(|peer| lab.hosts[host].core.clock.has_clock_of(&peer.name));
    assert!(peers.count() >= 1);
}

#[test]
fn impossible_stamps_cause_few_exchanges() {
    let mut lab = joined(&[0, 0, 0]);
    lab.advance_time(MINUTE);
    let same = |lab: &TestCluster| lab.hosts[0].counters.exchanges_same.load(Ordering::Relaxed);
    let before = same(&lab);
    for _ in 0..600 {
        let record = service("h1", "x", 3_000_000_000, Status::Alive);
        let message = Bytes::from(json::encode_record(&record));
        lab.receive(0, message);
        lab.advance_time(SECOND / 10);
    }
    let rejected = &lab.hosts[0].counters.records_rejected;
    assert_eq!(rejected.load(Ordering::Relaxed), 600);
    let exchanges = same(&lab) - before;
    assert!((6..=6 + 3).contains(&exchanges), "{exchanges}");
    assert_eq!(corrections(&lab), [0, 0, 0]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sys::test_effort::quick_or_full_suite(8, 64)))]

    #[test]
    fn wrong_clocks_neither_lose_nor_revive_services(
        errors in proptest::collection::vec(
            prop_oneof![Just(0), -3 * YEAR..3 * YEAR, -1200_i64..1200],
            2..6,
        ),
        through in proptest::collection::vec(any::<prop::sample::Index>(), 6),
        set in proptest::collection::vec((any::<prop::sample::Index>(), -3 * YEAR..3 * YEAR), 0..3),
    ) {
        let mut lab = TestCluster::new(&errors);
        for (host, through) in (1..errors.len()).zip(through) {
            lab.announce_healthy_service(host, "gone");
            lab.join(host, through.index(host));
        }
        lab.advance_time(3 * SECOND);
        for (host, error) in set {
            lab.hosts[host.index(errors.len())].clock_offset = error;
            lab.advance_time(2 * SECOND);
        }
        for host in 1..errors.len() {
            lab.stop_service(host, "gone");
        }
        lab.advance_time(2 * MINUTE);
        let expected: Vec<String> = (0..errors.len()).map(|host| format!("h{host}/s")).collect();
        let expected: Vec<&str> = expected.iter().map(String::as_str).collect();
        lab.assert_all_see(&expected);
        let hosts = lab.hosts.iter().zip(corrections(&lab));
        let times: Vec<i64> = hosts.map(|(host, correction)| host.clock_offset + correction).collect();
        let (first, last) = (times.iter().min(), times.iter().max());
        prop_assert!(last.zip(first).is_some_and(|(last, first)| last - first < 600), "{:?}", times);
    }
}

#[test]
fn state_of_another_program_cancels_no_exchange() {
    let mut core = ClusterStateMachine::new(
        CatalogReplica::new("us", "c", [], now(100)),
        Arc::default(),
        1,
    );
    let serf = member("serf", 1, "\u{7f}role");
    let agent = member("agent", 2, "{\"Generation\":1}");
    for event in [
        Event::Joined(serf),
        Event::Joined(agent),
        Event::RemoteState {
            state: Bytes::from_static(b"\x05\x86"),
            join: true,
        },
    ] {
        core.handle_gossip_event(event, now(100));
    }
    core.tick(now(101));
    assert!(
        core.take_actions()
            .contains(&Action::Exchange(gossip_address(2)))
    );
}

#[test]
fn accepted_record_is_relayed_unchanged() {
    let mut core = ClusterStateMachine::new(
        CatalogReplica::new("us", "c", [], now(100)),
        Arc::default(),
        1,
    );
    // A later version may add a key.
    let record = json::encode_record(&service("them", "1", 99, Status::Alive));
    let record = Bytes::from(record.replacen('{', "{ \"Later\":[1],", 1));
    core.handle_gossip_event(Event::Message(record.clone()), now(100));
    let relayed = core
        .take_actions()
        .into_iter()
        .find_map(|action| match action {
            Action::Broadcast { payload, .. } => Some(payload),
            _ => None,
        });
    assert_eq!(relayed, Some(record));
}

/// Covers the first eight members, and those after them.
#[test]
fn many_joins_cause_exchanges_until_the_member_tables_agree() {
    let mut core = ClusterStateMachine::new(
        CatalogReplica::new("us", "c", [], now(100)),
        Arc::default(),
        1,
    );
    let newcomer = |number: usize| Event::Joined(agent_member(&format!("m{number}"), number));
    let caught_up = |core: &mut ClusterStateMachine, at: u64| {
        core.tick(now(at));
        let actions = core.take_actions().into_iter();
        actions
            .filter(|action| matches!(action, Action::CatchUp(_)))
            .count()
    };
    let replied = |core: &mut ClusterStateMachine, members: MemberTableComparison, at: u64| {
        let head = MessageHeader {
            from: "m1".to_owned(),
            clock: now(at).wall,
        };
        let state = Message::Same { members }.encode(&head);
        core.handle_gossip_event(Event::RemoteState { state, join: false }, now(at));
    };
    for few in 1..JOIN_BURST_THRESHOLD {
        core.handle_gossip_event(newcomer(few), now(100));
    }
    assert_eq!(caught_up(&mut core, 110), 0);
    core.handle_gossip_event(newcomer(JOIN_BURST_THRESHOLD), now(110));
    assert_eq!(caught_up(&mut core, 110), 0, "more joins may follow");
    assert_eq!(caught_up(&mut core, 111), 1);
    for at in 112..115 {
        replied(&mut core, MemberTableComparison::Differ, at - 1);
        replied(&mut core, MemberTableComparison::NotCompared, at - 1);
        assert_eq!(caught_up(&mut core, at), 1);
    }
    replied(&mut core, MemberTableComparison::Same, 120);
    assert_eq!(caught_up(&mut core, 130), 0);
    replied(&mut core, MemberTableComparison::Differ, 130);
    assert_eq!(caught_up(&mut core, 140), 0, "no further exchange");
}

fn status_at(lab: &TestCluster, seen_by: usize, id: &str) -> Status {
    let snapshot = lab.hosts[seen_by].core.snapshot();
    snapshot
        .instance_by_host_and_id("h0", id)
        .expect("known")
        .status
}

const DRAIN: DrainOperation = DrainOperation::Drain { timeout: None };

/// Sends the first host a drain command for its instance `s`.
fn order(lab: &mut TestCluster, order: DrainOperation) -> DrainResult {
    let commanded = lab.with_machine(0, |core, now| core.apply_drain_command("s", order, now));
    commanded.expect("local instance")
}

/// Makes the first host request confirmations for its instance `s`.
fn inquire(lab: &mut TestCluster, timeout: Duration) {
    let subject = RouteAckSubject::OwnRecord("s".into());
    lab.with_machine(0, |core, now| {
        core.start_route_ack_query(subject, timeout, false, now)
    });
}

/// Returns the latest result of the first host's confirmation queries.
fn outcome(lab: &TestCluster) -> Option<RouteAckResult> {
    let applied = lab.hosts[0].applied.last();
    applied.map(|(_, applied)| applied.clone())
}

fn confirmed(applied: &RouteAckResult) -> Vec<String> {
    applied.confirmed_hosts().cloned().collect()
}

#[test]
fn drain_is_confirmed_once_all_routes_include_it() {
    let mut lab = joined(&[0; 4]);
    lab.advance_time(5 * SECOND);
    // This host has the record, but its routes do not include it yet.
    lab.hosts[3].applies_routes = false;
    order(&mut lab, DRAIN);
    inquire(&mut lab, 30 * SECOND);
    lab.advance_time(SECOND);
    assert_eq!(status_at(&lab, 3, "s"), Status::Draining);
    assert_eq!(outcome(&lab), None);
    lab.hosts[3].applies_routes = true;
    lab.advance_time(SECOND);
    let applied = outcome(&lab).expect("all have answered");
    assert_eq!(confirmed(&applied), ["h0", "h1", "h2", "h3"]);
    assert!(applied.unconfirmed.is_empty() && applied.not_asked.is_empty());
    let kept = lab.hosts[0].stored_drains.as_ref().map(Vec::len);
    assert_eq!(kept, Some(1));

    order(&mut lab, DrainOperation::Undrain);
    inquire(&mut lab, 30 * SECOND);
    lab.advance_time(SECOND);
    let number = lab.hosts[0].applied.len();
    assert_eq!(number, 2, "each inquiry has one outcome");
    for host in 0..4 {
        assert_eq!(status_at(&lab, host, "s"), Status::Alive);
    }
    assert_eq!(lab.hosts[0].stored_drains.as_ref().map(Vec::len), Some(0));
}

#[test]
fn silent_hosts_are_reported_and_dead_ones_not_awaited() {
    let mut lab = joined(&[0; 4]);
    lab.advance_time(5 * SECOND);
    lab.pause_host(2, PauseKind::Stopped);
    lab.hosts[3].cut_off = true;
    order(&mut lab, DRAIN);
    inquire(&mut lab, 10 * SECOND);
    lab.advance_time(9 * SECOND);
    assert_eq!(outcome(&lab), None);
    lab.advance_time(2 * SECOND);
    let applied = outcome(&lab).expect("timed out");
    assert_eq!(confirmed(&applied), ["h0", "h1"]);
    assert_eq!(applied.unconfirmed, ["h2", "h3"]);

    order(&mut lab, DRAIN);
    inquire(&mut lab, 10 * SECOND);
    lab.advance_time(SECOND);
    lab.declare_dead(2);
    lab.declare_dead(3);
    lab.advance_time(SECOND);
    assert_eq!(lab.hosts[0].applied.len(), 2, "no host is pending");
    let again = outcome(&lab).expect("another result");
    assert_eq!(confirmed(&again), confirmed(&applied));
    assert_eq!(again.unconfirmed, [""; 0]);
}

/// The request carries the record, and is repeated.
#[test]
fn host_that_missed_the_record_confirms_it() {
    let mut lab = joined(&[0; 3]);
    lab.advance_time(5 * SECOND);
    lab.hosts[2].cut_off = true;
    order(&mut lab, DRAIN);
    lab.advance_time(SECOND);
    assert_eq!(status_at(&lab, 2, "s"), Status::Alive);
    inquire(&mut lab, 10 * SECOND);
    lab.advance_time(SECOND);
    lab.hosts[2].cut_off = false;
    lab.advance_time(3 * SECOND);
    let applied = outcome(&lab).expect("asked again");
    assert_eq!(confirmed(&applied), ["h0", "h1", "h2"]);
    assert_eq!(status_at(&lab, 2, "s"), Status::Draining);
}

#[test]
fn undrain_with_go_sidecars_is_confirmed_by_agents_only() {
    let mut lab = joined(&[0; 2]);
    lab.advance_time(5 * SECOND);
    let go = member("go", 9, r#"{"ClusterName":"c","State":"Running"}"#);
    let serf = member("serf", 9, &b"\xff\x81\xa4role\xa3web"[..]);
    for host in 0..2 {
        lab.with_machine(host, |core, now| {
            core.handle_gossip_event(Event::Joined(go.clone()), now);
            core.handle_gossip_event(Event::Joined(serf.clone()), now);
        });
    }
    order(&mut lab, DRAIN);
    lab.advance_time(SECOND);
    order(&mut lab, DrainOperation::Undrain);
    inquire(&mut lab, 10 * SECOND);
    lab.advance_time(SECOND / 2);
    assert_eq!(status_at(&lab, 1, "s"), Status::Unknown);
    assert_eq!(outcome(&lab), None, "the status is not final");
    lab.advance_time(SECOND);
    assert_eq!(status_at(&lab, 1, "s"), Status::Alive);
    let applied = outcome(&lab).expect("all have answered");
    assert_eq!(confirmed(&applied), ["h0", "h1"]);
    assert_eq!(applied.not_asked, ["go", "serf"]);
}

#[test]
fn drain_timeout_reaches_all_hosts() {
    let mut lab = joined(&[0; 3]);
    lab.advance_time(5 * SECOND);
    let timeout = Some(30 * SECOND);
    let commanded = order(&mut lab, DrainOperation::Drain { timeout });
    assert!(commanded.until.is_some());
    lab.advance_time(29 * SECOND);
    for host in 0..3 {
        assert_eq!(status_at(&lab, host, "s"), Status::Draining);
    }
    lab.advance_time(2 * SECOND);
    for host in 0..3 {
        assert_eq!(status_at(&lab, host, "s"), Status::Alive);
    }
    assert_eq!(lab.hosts[0].stored_drains.as_ref().map(Vec::len), Some(0));
}

#[test]
fn agents_confirm_routing_of_a_remote_instance() {
    let mut lab = joined(&[0; 3]);
    lab.advance_time(5 * SECOND);
    let ask = |lab: &mut TestCluster, is_routed| {
        lab.with_machine(1, |core, now| {
            let record = core.replica().record("h0", "s").expect("replicated record");
            let records = [record.clone()].into();
            let subject = RouteAckSubject::Routing(RoutingStateToConfirm { records, is_routed });
            core.start_route_ack_query(subject, 10 * SECOND, false, now)
        });
    };
    let results = |lab: &TestCluster| -> Vec<Vec<String>> {
        let applied = lab.hosts[1].applied.iter();
        applied.map(|(_, applied)| confirmed(applied)).collect()
    };
    let all = ["h0", "h1", "h2"];
    ask(&mut lab, true);
    lab.advance_time(SECOND);
    assert_eq!(results(&lab), [all]);
    // The instance is drained while the hosts are asked whether they still route to it.
    ask(&mut lab, false);
    lab.advance_time(SECOND);
    assert_eq!(results(&lab).len(), 1);
    order(&mut lab, DRAIN);
    lab.advance_time(SECOND);
    assert_eq!(results(&lab), [all, all]);
}
