use std::time::Duration;

use catalog::{Service, Status, json};
use memberlist::STREAM_USER_MESSAGE_BYTES_MAX;

use super::*;
use crate::{
    sync::pages,
    test_cluster::{PauseKind, TIME_STEP, TestCluster, health_checked_update, service},
};

const SECOND: Duration = Duration::from_secs(1);
/// Number of instances that fill three pages.
const LARGE: usize = 600;

/// A cluster in which the first host has [`LARGE`] more instances, of 2 kB each.
fn cluster_with_large_catalog(hosts: usize) -> TestCluster {
    let mut lab = TestCluster::new(&vec![0; hosts]);
    for number in 0..LARGE {
        let instance = Service {
            name: "n".repeat(1000),
            image: "i".repeat(1000),
            ports: None,
            ..service("h0", &number.to_string(), 0, Status::Alive)
        };
        lab.apply_local_update(0, health_checked_update(instance));
    }
    for host in 1..hosts {
        lab.join(host, 0);
        lab.advance_time(SECOND);
    }
    lab.advance_time(SECOND);
    lab
}

/// Adds a host that joins through the first one, and has received the first page.
fn start_joiner(lab: &mut TestCluster) -> usize {
    let host = lab.add_unjoined_host(0);
    lab.join(host, 0);
    lab.advance_time(TIME_STEP);
    lab.with_machine(host, ClusterStateMachine::mark_first_join_attempted);
    host
}

fn time_until_joined(lab: &mut TestCluster, host: usize) -> Duration {
    let mut waited = Duration::ZERO;
    while !lab.hosts[host].core.replica().has_attempted_first_join() {
        assert!(waited <= 2 * STALLED_FETCH_TIMEOUT);
        lab.advance_time(TIME_STEP);
        waited += TIME_STEP;
    }
    waited
}

#[test]
fn pages_are_bounded_and_hold_each_record_once() {
    let mut lab = cluster_with_large_catalog(3);
    lab.stop_service(1, "s");
    lab.advance_time(SECOND);
    let ours = lab.hosts[2].core.snapshot();
    let head = MessageHeader::from_snapshot(ours, catalog::Timestamp::EPOCH);
    let mut reply = pages::reply_to_hello(ours, &pages::hello_message(ours), head.clock);
    let (mut received, mut count) = (Vec::new(), 0);
    while let Some(bytes) = reply {
        assert!(bytes.len() < STREAM_USER_MESSAGE_BYTES_MAX);
        let Ok((_, Message::Page { next, records, .. })) = Message::decode(&bytes) else {
            panic!("no page");
        };
        received.extend(json::decode_records(&records).unwrap());
        count += 1;
        reply = next.map(|next| {
            let request = Message::WantPage(next).encode(&head);
            pages::reply_to_page_request(ours, &request, true, head.clock).unwrap()
        });
    }
    let whole = json::decode_state_records(json::encode_push_pull_state(ours).as_bytes());
    let [received, whole] =
        [received, whole.unwrap()].map(|list| Vec::from_iter(list.into_iter().flatten()));
    assert_eq!((count, received.len()), (3, LARGE + 3));
    assert_eq!(received, whole);
}

#[test]
fn join_completes_with_the_last_page() {
    let mut lab = cluster_with_large_catalog(3);
    let host = start_joiner(&mut lab);
    assert!(lab.services_seen_by(host).len() < LARGE / 2);
    assert!(time_until_joined(&mut lab, host) < SECOND);
    assert_eq!(lab.services_seen_by(host).len(), LARGE + 4);
}

#[test]
fn another_member_continues_for_a_seed_that_stops() {
    let mut lab = cluster_with_large_catalog(3);
    let host = start_joiner(&mut lab);
    lab.pause_host(0, PauseKind::Stopped);
    let waited = time_until_joined(&mut lab, host);
    assert!(
        (2 * SECOND..STALLED_FETCH_TIMEOUT).contains(&waited),
        "{waited:?}"
    );
    assert_eq!(lab.services_seen_by(host).len(), LARGE + 4);
}

#[test]
fn member_that_is_still_joining_does_not_end_the_fetch() {
    let mut lab = cluster_with_large_catalog(1);
    let empty = lab.add_unjoined_host(0);
    let host = start_joiner(&mut lab);
    lab.introduce_hosts(host, empty);
    lab.pause_host(0, PauseKind::Stopped);
    lab.advance_time(10 * SECOND);
    assert!(!lab.hosts[host].core.replica().has_attempted_first_join());
    lab.resume_host(0);
    time_until_joined(&mut lab, host);
    assert_eq!(lab.services_seen_by(host).len(), LARGE + 2);
}

#[test]
fn empty_seed_does_not_end_the_fetch_from_another() {
    let mut lab = cluster_with_large_catalog(1);
    let empty = lab.add_host(0);
    let host = start_joiner(&mut lab);
    lab.pause_host(0, PauseKind::Stopped);
    lab.join(host, empty);
    lab.advance_time(2 * SECOND);
    assert!(!lab.hosts[host].core.replica().has_attempted_first_join());
}

#[test]
fn agent_starts_without_the_rest_if_no_member_sends_it() {
    let mut lab = cluster_with_large_catalog(2);
    let host = start_joiner(&mut lab);
    lab.hosts[host].cut_off = true;
    assert_eq!(time_until_joined(&mut lab, host), STALLED_FETCH_TIMEOUT);
    lab.hosts[host].cut_off = false;
    lab.advance_time(5 * SECOND);
    assert_eq!(lab.services_seen_by(host).len(), LARGE + 3);
}
