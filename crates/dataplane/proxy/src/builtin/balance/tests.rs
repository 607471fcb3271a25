//! Tests of the choice and ejection of endpoints.

use std::net::SocketAddr;

use super::*;

fn address(port: u16) -> Destination {
    SocketAddr::from(([10, 0, 0, 1], port)).into()
}

fn equal(ports: &[u16]) -> BTreeMap<Destination, u8> {
    ports.iter().map(|&port| (address(port), 100)).collect()
}

fn weighted(weights: &[(u16, u8)]) -> (EndpointPool, Instant) {
    let pool = EndpointPool::default();
    let entry = |&(port, weight): &(u16, u8)| (address(port), weight);
    pool.replace_endpoints(&weights.iter().map(entry).collect());
    (pool, Instant::now())
}

fn pool(ports: &[u16]) -> (EndpointPool, Instant) {
    weighted(&Vec::from_iter(ports.iter().map(|&port| (port, 100))))
}

fn port_of(selected: &SelectedEndpoint) -> u16 {
    selected.destination().address.port()
}

/// Ports for consecutive connections, each of which ends before the next.
fn picks(pool: &EndpointPool, times: usize, now: Instant) -> Vec<u16> {
    let pick = |_| port_of(&pool.pick_for_connection(&[], now).unwrap());
    (0..times).map(pick).collect()
}

fn picks_of_requests(pool: &EndpointPool, times: usize, now: Instant) -> Vec<u16> {
    let pick = |_| port_of(&pool.pick_for_request(&[], now).unwrap());
    (0..times).map(pick).collect()
}

/// Selects endpoints for connections that stay open.
fn open(pool: &EndpointPool, times: usize, now: Instant) -> Vec<SelectedEndpoint> {
    (0..times)
        .map(|_| pool.pick_for_connection(&[], now).unwrap())
        .collect()
}

fn count(ports: &[u16], wanted: u16) -> usize {
    ports.iter().filter(|port| **port == wanted).count()
}

#[test]
fn all_endpoints_of_a_silent_host_are_selected_last() {
    let pool = EndpointPool::default();
    let other = SocketAddr::from(([10, 0, 0, 2], 1)).into();
    let mut weights = equal(&[1, 2, 3]);
    weights.insert(other, 100);
    pool.replace_endpoints(&weights);
    let now = Instant::now();
    pool.record_host_failure(&pool.pick_for_connection(&[other], now).unwrap(), now);
    for _ in 0..3 {
        let selected = pool.pick_for_request(&[], now).unwrap();
        assert_eq!(selected.destination(), other);
    }
    assert!(pool.pick_for_request(&[other], now).is_some());
}

#[test]
fn consecutive_connections_take_turns() {
    let (pool, now) = pool(&[1, 2, 3]);
    assert_eq!(picks(&pool, 7, now), [1, 2, 3, 1, 2, 3, 1]);
}

#[test]
fn endpoint_with_the_fewest_open_connections_is_selected() {
    let (pool, now) = pool(&[1, 2]);
    let first = pool.pick_for_connection(&[], now).unwrap();
    assert_eq!(picks(&pool, 3, now), [2, 2, 2], "while {first:?} lasts");
    drop(first);
    assert_eq!(picks(&pool, 1, now), [1]);
}

#[test]
fn weights_apply_to_short_and_long_connections() {
    let (pool, now) = weighted(&[(1, 10), (2, 30)]);
    assert_eq!(count(&picks(&pool, 80, now), 1), 20);
    let long = Vec::from_iter(open(&pool, 80, now).iter().map(port_of));
    assert_eq!(count(&long, 1), 20);
    // A new weight takes effect at once, and no endpoint has to catch up.
    pool.replace_endpoints(&equal(&[1, 2, 3]));
    let order = picks(&pool, 30, now);
    for port in 1..=3 {
        assert!((9..=11).contains(&count(&order, port)), "{port}: {order:?}");
    }
}

#[test]
fn requests_take_turns_by_weight_at_equal_load() {
    let (pool, now) = weighted(&[(1, 10), (2, 30)]);
    assert_eq!(count(&picks_of_requests(&pool, 80, now), 1), 20);
}

#[test]
fn far_less_loaded_of_two_endpoints_gets_the_request() {
    let (pool, now) = pool(&[1, 2, 3]);
    let busy = [(); 2].map(|()| pool.pick_for_request(&[address(2), address(3)], now));
    // Two requests in flight make it three times as expensive as an idle one.
    assert_eq!(picks_of_requests(&pool, 4, now), [2, 3, 2, 3]);
    drop(busy);
    let again = picks_of_requests(&pool, 3, now);
    assert!(again.contains(&1), "{again:?}");
}

#[test]
fn slow_endpoint_gets_few_requests_until_its_latency_decays() {
    let (pool, start) = pool(&[1, 2]);
    let slow = pool.pick_for_request(&[], start).unwrap();
    slow.upstream()
        .record_response(200, Duration::from_millis(500), start);
    drop(slow);
    assert_eq!(picks_of_requests(&pool, 4, start), [2; 4]);
    let later = start + Duration::from_secs(60);
    assert!(picks_of_requests(&pool, 2, later).contains(&1));
}

#[test]
fn failed_endpoint_gets_no_request_while_another_is_available() {
    let (pool, now) = pool(&[1, 2]);
    let selected = pool.pick_for_request(&[], now).unwrap();
    pool.record_failure(&selected, now);
    assert_eq!(selected.upstream().ejections.load(Relaxed), 1);
    assert_eq!(picks_of_requests(&pool, 3, now), [2; 3]);
    assert_eq!(picks_of_requests(&pool, 2, now + EJECTION_TIME_MIN), [1, 2]);
    let last = pool.pick_for_request(&[address(2)], now).unwrap();
    assert!(last.uses_long_timeout && port_of(&last) == 1);
    let all = [address(1), address(2)];
    assert!(pool.pick_for_request(&all, now).is_none());
}

#[test]
fn reserve_is_selected_when_no_other_endpoint_is_available() {
    let (pool, now) = weighted(&[(1, 100), (2, 100), (3, 0)]);
    assert_eq!(picks_of_requests(&pool, 4, now), [1, 2, 1, 2]);
    let long = open(&pool, 6, now);
    assert!(long.iter().all(|selected| port_of(selected) != 3));
    let reserve = pool
        .pick_for_connection(&[address(1), address(2)], now)
        .unwrap();
    assert_eq!(port_of(&reserve), 3);
    for port in [1, 2] {
        let selected = pool
            .pick_for_connection(&[address(3 - port), address(3)], now)
            .unwrap();
        pool.record_failure(&selected, now);
    }
    assert_eq!(picks_of_requests(&pool, 2, now), [3, 3]);
}

#[test]
fn removed_endpoint_is_retired() {
    let (pool, now) = pool(&[1, 2]);
    let selected = pool.pick_for_request(&[], now).unwrap();
    pool.replace_endpoints(&equal(&[2]));
    assert!(selected.upstream().is_removed_from_routes());
    assert!(
        !pool.snapshot_endpoints(now)[0]
            .endpoint
            .is_removed_from_routes()
    );
}

#[test]
fn each_endpoint_is_offered_once_per_connection() {
    let (pool, now) = pool(&[1, 2]);
    assert!(
        pool.pick_for_connection(&[address(1), address(2)], now)
            .is_none()
    );
    assert!(
        !pool
            .pick_for_connection(&[], now)
            .unwrap()
            .uses_long_timeout
    );
    let last = pool.pick_for_connection(&[address(1)], now).unwrap();
    assert!(last.uses_long_timeout && port_of(&last) == 2);
}

#[test]
fn failed_endpoint_is_selected_last() {
    let (pool, now) = pool(&[1, 2]);
    pool.record_failure(&pool.pick_for_connection(&[], now).unwrap(), now);
    assert_eq!(picks(&pool, 3, now), [2, 2, 2]);
    assert_eq!(
        port_of(&pool.pick_for_connection(&[address(2)], now).unwrap()),
        1
    );
}

#[test]
fn retry_goes_to_the_endpoint_with_the_latest_contact() {
    let (pool, start) = pool(&[1, 2, 3, 4, 5, 6]);
    let all = open(&pool, 6, start);
    for (secs, selected) in (1..).zip(&all) {
        let is_lost = (3..=5).contains(&selected.destination().address.port());
        let contact = Duration::from_secs(if is_lost { 0 } else { secs });
        selected.upstream().record_sign_of_life(start + contact);
    }
    drop(all);
    let now = start + Duration::from_secs(10);
    let next = |tried: &[u16]| {
        let tried: Vec<Destination> = tried.iter().copied().map(address).collect();
        let picked = [
            pool.pick_for_connection(&tried, now),
            pool.pick_for_request(&tried, now),
        ];
        picked.map(|endpoint| endpoint.unwrap().destination().address.port())
    };
    assert_eq!(next(&[3]), [6, 6]);
    assert_eq!(next(&[3, 6]), [2, 2]);
}

#[test]
fn single_connection_tests_an_ejected_endpoint() {
    let (pool, start) = pool(&[1, 2]);
    pool.record_failure(&pool.pick_for_connection(&[], start).unwrap(), start);
    let busy = pool.pick_for_connection(&[], start).unwrap();

    let later = start + EJECTION_TIME_MIN;
    let trial = pool.pick_for_connection(&[], later).unwrap();
    assert_eq!((port_of(&trial), port_of(&busy)), (1, 2));
    assert_eq!(picks(&pool, 1, later), [2], "the trial is running");
    pool.record_success(&trial);
    assert_eq!(picks(&pool, 1, later), [1], "both have one connection");
}

#[test]
fn failed_trials_double_the_ejection_time_up_to_its_maximum() {
    let (pool, mut now) = pool(&[1]);
    pool.record_failure(&pool.pick_for_connection(&[], now).unwrap(), now);
    for seconds in [1, 2, 4, 8, 10, 10] {
        let length = Duration::from_secs(seconds);
        let before_end = now + length - Duration::from_millis(1);
        assert!(pool.snapshot_endpoints(before_end)[0].avoided, "{seconds}");
        now += length;
        assert!(!pool.snapshot_endpoints(now)[0].avoided, "{seconds}");
        pool.record_failure(&pool.pick_for_connection(&[], now).unwrap(), now);
    }
}

#[test]
fn connections_that_fail_together_count_as_one_failure() {
    let (pool, now) = pool(&[1]);
    let leases = open(&pool, 9, now);
    for selected in &leases {
        pool.record_failure(selected, now);
    }
    assert!(!pool.snapshot_endpoints(now + EJECTION_TIME_MIN)[0].avoided);
}

#[test]
fn replaced_pool_keeps_counts_and_drops_removed_endpoints() {
    let (pool, now) = pool(&[1, 2]);
    let (first, second) = (
        pool.pick_for_connection(&[], now).unwrap(),
        pool.pick_for_connection(&[], now).unwrap(),
    );
    pool.replace_endpoints(&equal(&[2, 3]));
    assert_eq!(picks(&pool, 1, now), [3], "2 has a connection");
    drop(second);
    pool.record_failure(&first, now);
    let seen = std::collections::BTreeSet::from_iter(picks(&pool, 4, now));
    assert_eq!(seen, [2, 3].into());
    pool.replace_endpoints(&BTreeMap::new());
    assert!(pool.pick_for_connection(&[], now).is_none());
}
