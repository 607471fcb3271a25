use std::{net::SocketAddr, sync::Arc};

use super::{Failure::*, *};
use crate::builtin::balance::{InstanceSettings, PoolContext};

const TIME_LIMIT: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

/// A port with one endpoint on each of these hosts. The token of each is its host's number.
fn port(hosts: &[u8], context: Arc<PoolContext>) -> ServedPort {
    let port = ServedPort::new(([127, 0, 0, 1], 80).into(), context);
    let endpoint = |&host| (SocketAddr::from(([10, 0, 0, host], 80)).into(), 100);
    let settings = |destination| InstanceSettings {
        token: host_of(destination).into(),
        ..InstanceSettings::default()
    };
    let weights = hosts.iter().map(endpoint).collect();
    (port.pool).replace_instances(&weights, &settings, Instant::now());
    port
}

fn host_of(destination: Destination) -> u8 {
    let SocketAddr::V4(address) = destination.address else {
        unreachable!("all are IPv4");
    };
    address.ip().octets()[3]
}

/// Fails each attempt after `takes`. Returns the hosts that were tried; a 0 is a wait for a host.
fn run(port: &ServedPort, mut attempts: Attempts, failure: Failure, takes: Duration) -> Vec<u8> {
    let (mut hosts, mut now) = (Vec::new(), attempts.since);
    loop {
        assert!(hosts.len() < 100, "{hosts:?}");
        match attempts.next(&port.pool, TIME_LIMIT, now) {
            Step::Try(selected) => {
                hosts.push(host_of(selected.destination()));
                now += takes;
                attempts.record(&selected, failure, now);
            }
            Step::Wait(Wait::Host) => {
                hosts.push(0);
                attempts.resume(now);
            }
            Step::Wait(Wait::Instance) | Step::Fail => return hosts,
        }
    }
}

fn tried(hosts: &[u8], is_repeatable: bool, failure: Failure, takes: Duration) -> Vec<u8> {
    let port = port(hosts, Arc::default());
    let attempts = Attempts::new(CallKind::Request, is_repeatable, Instant::now());
    let mut hosts = run(&port, attempts, failure, takes);
    hosts.sort_unstable();
    hosts
}

#[test]
fn unsent_call_tries_each_endpoint_once_within_the_time_limit() {
    assert_eq!(tried(&[1, 2, 3], false, Unsent, SECOND), [1, 2, 3]);
    assert_eq!(tried(&[1, 2, 3], false, Unsent, 5 * SECOND).len(), 2);
    assert_eq!(tried(&[], false, Unsent, SECOND), [0_u8; 0]);
}

#[test]
fn call_that_is_not_repeatable_is_sent_once() {
    for failure in [Lost, HostLost] {
        assert_eq!(tried(&[1, 2, 3], false, failure, SECOND), [1]);
        assert_eq!(tried(&[1], false, failure, SECOND), [1]);
    }
}

#[test]
fn lost_connection_is_repeated_once_and_only_while_the_call_is_young() {
    assert_eq!(tried(&[1, 2], true, Lost, SECOND), [1, 2]);
    assert_eq!(tried(&[1, 2, 3], true, Lost, SECOND).len(), 2);
    assert_eq!(tried(&[1], true, Lost, SECOND), [1, 1]);
    assert_eq!(tried(&[1, 2], true, Lost, 11 * SECOND), [1]);
}

#[test]
fn call_of_any_age_moves_on_while_hosts_vanish() {
    let mut hosts = tried(&[1, 2, 3, 4], true, HostLost, 11 * SECOND);
    hosts.dedup();
    assert_eq!(hosts, [0, 1, 2, 3, 4]);
}

#[test]
fn sticky_session_leaves_its_instance_only_for_a_host_that_stays_lost() {
    let steps = |failure, takes| {
        let port = port(&[1, 2], Arc::default());
        let mut attempts = Attempts::new(CallKind::Request, true, Instant::now());
        attempts.affinity = Some(Affinity::Instance(2));
        run(&port, attempts, failure, takes)
    };
    assert_eq!(steps(Lost, SECOND), [2, 2]);
    assert_eq!(steps(HostLost, 10 * SECOND), [2, 0, 2, 0, 2, 1]);
}

#[test]
fn retry_that_waits_for_capacity_is_counted_once() {
    let (port, now) = (port(&[1, 2], Arc::default()), Instant::now());
    let mut attempts = Attempts::new(CallKind::Request, true, now);
    let retries = [Delayed, Unsent, Delayed, Delayed].map(|failure| {
        let Step::Try(selected) = attempts.next(&port.pool, TIME_LIMIT, now) else {
            panic!("an endpoint is left");
        };
        let is_retry = attempts.is_retry();
        attempts.record(&selected, failure, now);
        is_retry
    });
    assert_eq!(retries, [false, false, true, false]);
    assert_eq!(attempts.failures(), 1);
}

/// Returns whether `attempts` waits after its attempt at the sole endpoint has found no host.
fn waits(port: &ServedPort, attempts: &mut Attempts, now: Instant) -> bool {
    let selected = port.pool.pick(CallKind::Request, &[], now).unwrap();
    attempts.record(&selected, HostUnreachable, now);
    matches!(attempts.planned.take(), Some(Step::Wait(Wait::Host)))
}

fn connection() -> Attempts {
    Attempts::new(CallKind::Connection, false, Instant::now())
}

#[test]
fn client_waits_only_for_a_host_without_a_substitute() {
    for (hosts, expected) in [(&[1][..], true), (&[1, 2], false)] {
        let port = port(hosts, Arc::default());
        assert_eq!(waits(&port, &mut connection(), Instant::now()), expected);
    }
}

#[test]
fn new_clients_wait_only_at_the_beginning_of_an_outage() {
    let (port, start) = (port(&[1], Arc::default()), Instant::now());
    let waits_at = |second: u32| waits(&port, &mut connection(), start + second * SECOND);
    assert_eq!([1, 20, 21, 70].map(waits_at), [true, true, false, false]);
    port.pool.upstreams()[0].path.hear(start + 71 * SECOND);
    assert!(waits_at(72), "it has responded in between");
    assert!(waits_at(200), "it may have been back");
}

#[test]
fn wait_for_a_host_ends_although_it_responds_to_others_and_begins_anew_for_the_next_instance() {
    let (port, start) = (port(&[1], Arc::default()), Instant::now());
    let (mut attempts, end) = (connection(), start + HOST_WAIT_MAX);
    assert!(waits(&port, &mut attempts, start));
    port.pool.upstreams()[0].path.hear(end);
    assert!(!waits(&port, &mut attempts, end));
    let next = |attempts: &mut Attempts| attempts.next(&port.pool, TIME_LIMIT, end);
    assert!(matches!(next(&mut attempts), Step::Wait(Wait::Instance)));
    assert!(matches!(next(&mut attempts), Step::Fail), "only once");
    assert!(waits(&port, &mut attempts, end));
}

#[tokio::test]
async fn host_that_one_route_suspects_is_avoided_by_all_that_have_another() {
    let context = Arc::<PoolContext>::default();
    let [finder, pair, sole] = [&[1][..], &[1, 2], &[1]].map(|hosts| port(hosts, context.clone()));
    let now = Instant::now() + SECOND;
    let host_for = async |port, now| {
        let mut attempts = Attempts::new(CallKind::Request, false, now);
        let selected = attempts.select(port, TIME_LIMIT, now).await;
        host_of(selected.unwrap().destination())
    };
    finder.pool.upstreams()[0].path.suspect_host(now);
    for _ in 0..3 {
        assert_eq!(host_for(&pair, now).await, 2);
        assert_eq!(host_for(&sole, now).await, 1);
    }
    assert!(!sole.pool.snapshot(now)[0].avoided);
    assert_eq!(host_for(&pair, now + SECOND).await, 1, "a trial");
}
