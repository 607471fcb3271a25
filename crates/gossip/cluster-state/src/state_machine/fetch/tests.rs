use std::time::Duration;

use catalog::{InstanceRecord, Status, json};

use super::*;
use crate::{
    sync::{anti_entropy, message::PageRequest, pages},
    test_cluster::{PauseKind, TIME_STEP, TestCluster, health_checked_update, service},
};

const SECOND: Duration = Duration::from_secs(1);
/// Number of instances that fill three pages.
const LARGE: usize = 600;

/// A cluster in which the first host has [`LARGE`] more instances, of 2 kB each.
fn cluster_with_large_catalog(hosts: usize) -> TestCluster {
    let mut lab = TestCluster::new(&vec![0; hosts]);
    for number in 0..LARGE {
        let instance = InstanceRecord {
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
        assert!((bytes.len() as u64) < pages::PAGE_BYTES_MIN + 4096);
        let Ok((_, Message::Page { next, records, .. })) = Message::decode(&bytes) else {
            panic!("no page");
        };
        received.extend(json::decode_records(&records).unwrap());
        count += 1;
        reply = next.map(|start| {
            let request = PageRequest {
                start,
                bytes: pages::PAGE_BYTES_MIN,
                instances_min: 0,
            };
            let request = Message::WantPage(request).encode(&head);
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
    assert!((2 * SECOND..4 * SECOND).contains(&waited), "{waited:?}");
    assert_eq!(lab.services_seen_by(host).len(), LARGE + 4);
}

#[test]
fn member_with_few_instances_does_not_end_the_fetch() {
    let mut lab = cluster_with_large_catalog(1);
    let empty = lab.add_host(0);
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
fn fetch_ends_if_the_seed_has_the_same_records() {
    let mut lab = cluster_with_large_catalog(1);
    let host = start_joiner(&mut lab);
    lab.hosts[host].cut_off = true;
    let seed = lab.hosts[0].core.snapshot().clone();
    let head = MessageHeader::from_snapshot(&seed, seed.last_changed);
    for message in anti_entropy::encode_record_batches(&head, seed.instances()) {
        lab.receive(host, message);
    }
    assert!(!lab.hosts[host].core.replica().has_attempted_first_join());
    lab.receive(
        host,
        anti_entropy::encode_root_hash_message(&seed, head.clock, None),
    );
    assert!(lab.hosts[host].core.replica().has_attempted_first_join());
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
