//! Tests of the choice and ejection of endpoints.

use std::net::SocketAddr;

use super::{standing::PAUSE_MIN, *};

impl EndpointPool {
    pub(in crate::builtin) fn replace_endpoints(&self, weights: &BTreeMap<Destination, u8>) {
        self.replace_instances(weights, &|_| InstanceSettings::default(), Instant::now());
    }
}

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
    let pick = |_| port_of(&pool.pick(CallKind::Connection, &[], now).unwrap());
    (0..times).map(pick).collect()
}

fn picks_of_requests(pool: &EndpointPool, times: usize, now: Instant) -> Vec<u16> {
    let pick = |_| port_of(&pool.pick(CallKind::Request, &[], now).unwrap());
    (0..times).map(pick).collect()
}

/// Selects endpoints for connections that stay open.
fn open(pool: &EndpointPool, times: usize, now: Instant) -> Vec<SelectedEndpoint> {
    (0..times)
        .map(|_| pool.pick(CallKind::Connection, &[], now).unwrap())
        .collect()
}

fn count(ports: &[u16], wanted: u16) -> usize {
    ports.iter().filter(|port| **port == wanted).count()
}

#[test]
fn consecutive_connections_take_turns() {
    let (pool, now) = pool(&[1, 2, 3]);
    assert_eq!(picks(&pool, 7, now), [1, 2, 3, 1, 2, 3, 1]);
}

#[test]
fn hosts_begin_at_different_endpoints_also_after_a_service_has_grown() {
    for earlier in [&[][..], &[1]] {
        let first_of_host = |host| {
            let (pool, now) = pool(earlier);
            picks(&pool, earlier.len(), now);
            pool.context.first_turn.store(host, Relaxed);
            pool.replace_endpoints(&equal(&[1, 2, 3]));
            picks(&pool, 1, now)[0]
        };
        let firsts = std::collections::BTreeSet::from_iter((7..10).map(first_of_host));
        assert_eq!(firsts.len(), 3 - earlier.len());
    }
}

/// A pool whose endpoint 1 holds 60 idle calls, and whose endpoint 2 has just joined.
fn after_restart() -> (EndpointPool, Vec<SelectedEndpoint>, Instant) {
    let (pool, now) = pool(&[1]);
    let idle = open(&pool, 60, now);
    assert_eq!(picks(&pool, 1, now), [1]);
    pool.replace_endpoints(&equal(&[1, 2]));
    (pool, idle, now)
}

#[test]
fn long_calls_fill_the_emptier_endpoint() {
    for kind in [CallKind::Connection, CallKind::Request, CallKind::Upgrade] {
        let (pool, _idle, now) = after_restart();
        let new = [(); 80].map(|()| pool.pick(kind, &[], now).unwrap());
        let ports = new.each_ref().map(port_of);
        assert!(count(&ports[..30], 2) >= 29, "{kind:?}: {ports:?}");
        assert_eq!(count(&ports, 2), 70, "{kind:?}: both end with 70");
    }
}

#[test]
fn emptier_endpoint_gets_no_extra_calls_while_its_answers_are_later() {
    for (is_late, expected) in [(false, 19..=20), (true, 9..=11)] {
        let (pool, idle, now) = after_restart();
        idle.iter().for_each(|selected| selected.set_idle(true));
        let answer = |port: u16, millis| {
            let selected = pool
                .pick(CallKind::Request, &[address(3 - port)], now)
                .unwrap();
            pool.record(
                &selected,
                Outcome::Answered,
                now + Duration::from_millis(millis),
            );
        };
        for _ in 0..50 {
            [1, 2].into_iter().for_each(|port| answer(port, 20));
        }
        // Too few to make it a suspect.
        (0..2).for_each(|_| answer(2, if is_late { 500 } else { 20 }));
        let streams = [(); 20].map(|()| {
            let selected = pool.pick(CallKind::Request, &[], now).unwrap();
            selected.set_idle(true);
            selected
        });
        let ports = streams.each_ref().map(port_of);
        assert!(expected.contains(&count(&ports, 2)), "{is_late}: {ports:?}");
    }
}

#[test]
fn short_calls_are_shared_beside_idle_ones_and_upgrades_still_fill() {
    let (pool, _idle, now) = after_restart();
    let to_emptier = count(&picks(&pool, 900, now), 2);
    assert!((495..=505).contains(&to_emptier), "{to_emptier}");
    let upgrades = [(); 30].map(|()| {
        picks_of_requests(&pool, 3, now);
        pool.pick(CallKind::Upgrade, &[], now).unwrap()
    });
    assert_eq!(upgrades.each_ref().map(port_of), [2; 30]);
}

#[test]
fn endpoint_that_was_down_while_a_pool_reconnected_catches_up_afterwards() {
    let (pool, start) = pool(&[1, 2]);
    let mut held = open(&pool, 20, start);
    (0..2).for_each(|_| pool.tick(start));
    held.retain(|selected| port_of(selected) == 2);
    for second in [0, 1, 3, 7] {
        let now = start + Duration::from_secs(second);
        let refused = pool.pick(CallKind::Connection, &[], now).unwrap();
        assert_eq!(port_of(&refused), 1);
        pool.record(&refused, Outcome::Unreachable, now);
    }
    let now = start + Duration::from_secs(15);
    let new = [(); 9].map(|()| {
        let selected = pool.pick(CallKind::Connection, &[], now).unwrap();
        pool.record(&selected, Outcome::Answered, now);
        selected
    });
    let ports = new.each_ref().map(port_of);
    assert!(count(&ports, 1) >= 8, "{ports:?}");
}

#[test]
fn one_idle_call_more_hardly_changes_the_shares() {
    let (pool, now) = pool(&[1, 2]);
    let idle = open(&pool, 19, now);
    idle.iter().for_each(|selected| selected.set_idle(true));
    (0..2).for_each(|_| pool.tick(now));
    let to_emptier = count(&picks(&pool, 1000, now), 2);
    assert!((500..=510).contains(&to_emptier), "{to_emptier}");
}

#[test]
fn abandoned_calls_that_stay_open_lead_to_a_report() {
    let (pool, start) = proven();
    let mut hung = Vec::new();
    for now in (0..40).map(|step| start + step * Duration::from_millis(100)) {
        let selected = pool.pick(CallKind::Request, &[], now).unwrap();
        if port_of(&selected) == 1 {
            pool.record(
                &selected,
                Outcome::Abandoned,
                now + Duration::from_millis(90),
            );
            hung.push(selected);
        } else {
            pool.record(&selected, Outcome::Answered, now);
        }
    }
    let fault = pool.snapshot(start)[0].fault;
    assert_eq!((fault, hung.len()), (Some(FaultKind::Errors), 5));
}

#[test]
fn long_polls_count_as_a_backlog_only_until_a_newer_call_has_ended() {
    let (pool, now) = pool(&[1]);
    let _older = open(&pool, 30, now);
    assert_eq!(picks(&pool, 1, now), [1]);
    let _newer = open(&pool, 30, now);
    pool.replace_endpoints(&equal(&[1, 2]));
    assert_eq!(picks(&pool, 4, now), [2; 4]);
    assert!(count(&picks(&pool, 50, now), 1) >= 20);
}

#[test]
fn slow_endpoint_gets_its_share_back_if_the_fast_one_sheds_load() {
    let (pool, start) = proven();
    let now = start + Duration::from_millis(100);
    let call = |of_fast| {
        let selected = pool.pick(CallKind::Request, &[], start).unwrap();
        match port_of(&selected) {
            1 => pool.record(&selected, Outcome::Answered, now),
            _ => pool.record(&selected, of_fast, start),
        }
        port_of(&selected)
    };
    let to_slow = || count(&[(); 20].map(|()| call(Outcome::Answered)), 1);
    assert_eq!([to_slow(), to_slow()], [4, 0]);
    call(Outcome::Declined);
    assert_eq!(to_slow(), 0);
    call(Outcome::Declined);
    assert_eq!(to_slow(), 10);
}

#[test]
fn burst_of_errors_moves_no_call_to_the_reserve() {
    let (pool, now) = weighted(&[(1, 100), (2, 0)]);
    let burst = [(); 8].map(|()| pool.pick(CallKind::Request, &[], now).unwrap());
    for selected in burst {
        pool.record(&selected, Outcome::Failed, now);
    }
    assert_eq!(serve(&pool, 100, Outcome::Answered, now), 100);
    assert_eq!(serve(&pool, 100, Outcome::Failed, now), 5);
}

#[test]
fn closed_connection_of_a_pool_is_replaced_at_the_same_endpoint() {
    let (pool, now) = pool(&[1, 2]);
    let mut kept = open(&pool, 4, now);
    (0..2).for_each(|_| pool.tick(now));
    kept.retain(|selected| port_of(selected) == 1);
    assert_eq!(
        Vec::from_iter(open(&pool, 2, now).iter().map(port_of)),
        [2, 2]
    );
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
    let busy = [(); 2].map(|()| pool.pick(CallKind::Request, &[address(2), address(3)], now));
    assert_eq!(picks_of_requests(&pool, 4, now), [2, 3, 2, 3]);
    assert!(!picks_of_requests(&pool, 1000, now).contains(&1));
    drop(busy);
    let again = picks_of_requests(&pool, 3, now);
    assert!(again.contains(&1), "{again:?}");
}

/// Sends requests one after another. Those to endpoint 1 have `outcome`, and the others are answered.
/// Returns how many went to endpoint 1.
fn serve(pool: &EndpointPool, times: usize, outcome: Outcome, now: Instant) -> usize {
    let is_first = |_: &usize| {
        let selected = pool.pick(CallKind::Request, &[], now).unwrap();
        let is_first = port_of(&selected) == 1;
        pool.record(
            &selected,
            if is_first { outcome } else { Outcome::Answered },
            now,
        );
        pool.record_end(&selected);
        is_first
    };
    (0..times).filter(is_first).count()
}

/// A pool of two endpoints that have both worked well.
fn proven() -> (EndpointPool, Instant) {
    let (pool, now) = pool(&[1, 2]);
    serve(&pool, 400, Outcome::Answered, now);
    (pool, now)
}

#[test]
fn one_slow_request_costs_no_share() {
    let (pool, start) = proven();
    let slow = pool.pick(CallKind::Request, &[], start).unwrap();
    let later = start + Duration::from_secs(10);
    pool.record(&slow, Outcome::Answered, later);
    drop(slow);
    assert_eq!(serve(&pool, 100, Outcome::Answered, later), 50);
}

#[test]
fn failing_endpoint_is_reported_from_its_first_failed_trial_until_it_has_recovered() {
    let (pool, start) = proven();
    let fault = |now| pool.snapshot(now)[0].fault;
    assert_eq!(serve(&pool, 100, Outcome::Failed, start), 4);
    assert_eq!(fault(start), None);
    let now = start + PAUSE_MIN;
    assert_eq!(serve(&pool, 100, Outcome::Failed, now), 1);
    assert_eq!(fault(now), Some(FaultKind::Errors));
    assert!(pool.snapshot(now)[0].avoided);
    let now = now + 2 * PAUSE_MIN;
    assert_eq!(serve(&pool, 100, Outcome::Answered, now), 50);
    assert_eq!(fault(now), None);
}

#[test]
fn declining_endpoint_is_reported_until_it_serves_a_call() {
    let (pool, start) = proven();
    let state = |second, outcome| {
        let now = start + Duration::from_secs(second);
        let calls = serve(&pool, 100, outcome, now);
        (calls, pool.snapshot(now)[0].fault)
    };
    assert_eq!(state(0, Outcome::Declined), (50, None));
    assert_eq!(state(5, Outcome::Declined), (1, None));
    assert_eq!(state(6, Outcome::Declined), (1, Some(FaultKind::Declines)));
    assert_eq!(state(8, Outcome::Answered), (50, None));
}

#[test]
fn client_whose_every_other_request_is_declined_gets_no_endpoint_reported() {
    for millis in [10, 300, 3000] {
        let (pool, start) = proven();
        for step in 0..2000 {
            let now = start + step * Duration::from_millis(millis);
            let selected = pool.pick(CallKind::Request, &[], now).unwrap();
            let outcome = [Outcome::Answered, Outcome::Declined][step as usize % 2];
            pool.record(&selected, outcome, now);
            pool.record_end(&selected);
            let is_reported = |one: &EndpointSnapshot| one.fault.is_some();
            assert!(!pool.snapshot(now).iter().any(is_reported), "{millis} ms");
        }
    }
}

#[test]
fn record_of_an_endpoint_without_calls_expires() {
    let (pool, start) = proven();
    for now in [start, start + PAUSE_MIN] {
        serve(&pool, 100, Outcome::Failed, now);
    }
    for (seconds, fault) in [(60, Some(FaultKind::Errors)), (61, None)] {
        let now = start + Duration::from_secs(seconds);
        pool.tick(now);
        assert_eq!(pool.snapshot(now)[0].fault, fault);
    }
}

#[test]
fn spared_endpoint_keeps_its_share_and_is_still_reported() {
    let (pool, start) = proven();
    let spared = InstanceSettings {
        is_spared: true,
        ..InstanceSettings::default()
    };
    pool.replace_instances(&equal(&[1, 2]), &|_| spared, start);
    for now in [start, start + PAUSE_MIN] {
        assert_eq!(serve(&pool, 100, Outcome::Failed, now), 50);
    }
    let first = &pool.snapshot(start + PAUSE_MIN)[0];
    assert_eq!(
        (first.fault, first.avoided),
        (Some(FaultKind::SparedErrors), false)
    );
}

#[test]
fn endpoint_that_joins_a_busy_route_may_warm_up() {
    let (pool, start) = pool(&[2]);
    serve(&pool, 200, Outcome::Answered, start);
    pool.replace_endpoints(&equal(&[1, 2]));
    assert_eq!(serve(&pool, 100, Outcome::Failed, start), 50);
    let later = Instant::now() + Duration::from_secs(5);
    assert_eq!(serve(&pool, 100, Outcome::Failed, later), 1);
}

#[test]
fn errors_of_a_sticky_session_do_not_count_and_do_not_move_it() {
    let (pool, now) = proven();
    let token = |destination: Destination| InstanceSettings {
        token: destination.address.port().into(),
        ..InstanceSettings::default()
    };
    pool.replace_instances(&equal(&[1, 2]), &token, now);
    let sticky = || {
        pool.pick_sticky(Some(Affinity::Instance(1)), &[], now)
            .unwrap()
    };
    (0..50).for_each(|_| pool.record(&sticky(), Outcome::Failed, now));
    assert_eq!(serve(&pool, 100, Outcome::Answered, now), 50);
    assert_eq!(serve(&pool, 100, Outcome::Failed, now), 4);
    assert_eq!(port_of(&sticky()), 1);
}

#[test]
fn closing_without_a_byte_counts_only_if_the_service_answers() {
    let (pool, now) = pool(&[1, 2]);
    for _ in 0..200 {
        let selected = pool.pick(CallKind::Connection, &[], now).unwrap();
        if port_of(&selected) == 1 {
            pool.record(&selected, Outcome::HungUp, now);
        }
    }
    assert_eq!(count(&picks(&pool, 100, now), 1), 50);
    assert!(serve(&pool, 200, Outcome::HungUp, now) < 20);
}

#[test]
fn good_response_ends_an_ejection_but_leaves_the_record_of_errors() {
    let (pool, now) = proven();
    let first = || pool.pick(CallKind::Request, &[address(2)], now).unwrap();
    (0..3).for_each(|_| pool.record(&first(), Outcome::Failed, now));
    let pooled = first();
    pool.record(&first(), Outcome::Unreachable, now);
    assert!(pool.snapshot(now)[0].avoided);
    pool.record(&pooled, Outcome::Answered, now);
    assert!(!pool.snapshot(now)[0].avoided);
    drop(pooled);
    assert!((1..4).contains(&serve(&pool, 100, Outcome::Failed, now)));
}

#[test]
fn endpoint_that_stays_unreachable_beside_a_reachable_one_is_reported() {
    let (pool, mut now) = pool(&[1, 2]);
    for seconds in [1, 2, 4, 8, 10] {
        assert_eq!(pool.snapshot(now)[0].fault, None);
        assert_eq!(serve(&pool, 10, Outcome::Unreachable, now), 1);
        now += Duration::from_secs(seconds);
    }
    assert_eq!(pool.snapshot(now)[0].fault, Some(FaultKind::Unreachable));
}

#[test]
fn failed_endpoint_gets_no_request_while_another_is_available() {
    let (pool, now) = pool(&[1, 2]);
    let selected = pool.pick(CallKind::Request, &[], now).unwrap();
    pool.record(&selected, Outcome::Unreachable, now);
    assert_eq!(pool.snapshot(now)[0].ejections, 1);
    assert_eq!(picks_of_requests(&pool, 3, now), [2; 3]);
    assert_eq!(picks_of_requests(&pool, 2, now + PAUSE_MIN), [1, 2]);
    let last = pool.pick(CallKind::Request, &[address(2)], now).unwrap();
    assert!(last.ticket.is_last && port_of(&last) == 1);
    let all = [address(1), address(2)];
    assert!(pool.pick(CallKind::Request, &all, now).is_none());
}

#[test]
fn reserve_is_selected_when_no_other_endpoint_is_available() {
    let (pool, now) = weighted(&[(1, 100), (2, 100), (3, 0)]);
    assert_eq!(picks_of_requests(&pool, 4, now), [1, 2, 1, 2]);
    let long = open(&pool, 6, now);
    assert!(long.iter().all(|selected| port_of(selected) != 3));
    let reserve = pool
        .pick(CallKind::Connection, &[address(1), address(2)], now)
        .unwrap();
    assert_eq!(port_of(&reserve), 3);
    for port in [1, 2] {
        let selected = pool
            .pick(CallKind::Connection, &[address(3 - port), address(3)], now)
            .unwrap();
        pool.record(&selected, Outcome::Unreachable, now);
    }
    assert_eq!(picks_of_requests(&pool, 2, now), [3, 3]);
}

#[test]
fn removed_endpoint_is_retired() {
    let (pool, now) = pool(&[1, 2]);
    let selected = pool.pick(CallKind::Request, &[], now).unwrap();
    pool.replace_endpoints(&equal(&[2]));
    assert!(selected.upstream().is_removed_from_routes());
    assert!(!pool.snapshot(now)[0].endpoint.is_removed_from_routes());
}

#[test]
fn each_endpoint_is_offered_once_per_connection() {
    let (pool, now) = pool(&[1, 2]);
    assert!(
        pool.pick(CallKind::Connection, &[address(1), address(2)], now)
            .is_none()
    );
    assert!(
        !pool
            .pick(CallKind::Connection, &[], now)
            .unwrap()
            .ticket
            .is_last
    );
    let last = pool.pick(CallKind::Connection, &[address(1)], now).unwrap();
    assert!(last.ticket.is_last && port_of(&last) == 2);
}

#[test]
fn failed_endpoint_is_selected_last() {
    let (pool, now) = pool(&[1, 2]);
    pool.record(
        &pool.pick(CallKind::Connection, &[], now).unwrap(),
        Outcome::Unreachable,
        now,
    );
    assert_eq!(picks(&pool, 3, now), [2, 2, 2]);
    assert_eq!(
        port_of(&pool.pick(CallKind::Connection, &[address(2)], now).unwrap()),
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
        selected.upstream().path.hear(start + contact);
    }
    drop(all);
    let now = start + Duration::from_secs(10);
    let next = |tried: &[u16]| {
        let tried: Vec<Destination> = tried.iter().copied().map(address).collect();
        let picked = [
            pool.pick(CallKind::Connection, &tried, now),
            pool.pick(CallKind::Request, &tried, now),
        ];
        picked.map(|endpoint| endpoint.unwrap().destination().address.port())
    };
    assert_eq!(next(&[3]), [6, 6]);
    assert_eq!(next(&[3, 6]), [2, 2]);
}

#[test]
fn single_connection_tests_an_ejected_endpoint() {
    let (pool, start) = pool(&[1, 2]);
    pool.record(
        &pool.pick(CallKind::Connection, &[], start).unwrap(),
        Outcome::Unreachable,
        start,
    );
    let busy = pool.pick(CallKind::Connection, &[], start).unwrap();

    let later = start + PAUSE_MIN;
    let trial = pool.pick(CallKind::Connection, &[], later).unwrap();
    assert_eq!((port_of(&trial), port_of(&busy)), (1, 2));
    assert_eq!(picks(&pool, 1, later), [2], "the trial is running");
    pool.record(&trial, Outcome::Reached, later);
    assert_eq!(picks(&pool, 1, later), [1], "both have one connection");
}

#[test]
fn failed_trials_double_the_ejection_time_up_to_its_maximum() {
    let (pool, mut now) = pool(&[1]);
    pool.record(
        &pool.pick(CallKind::Connection, &[], now).unwrap(),
        Outcome::Unreachable,
        now,
    );
    for seconds in [1, 2, 4, 8, 10, 10] {
        let length = Duration::from_secs(seconds);
        let before_end = now + length - Duration::from_millis(1);
        assert!(pool.snapshot(before_end)[0].avoided, "{seconds}");
        now += length;
        assert!(!pool.snapshot(now)[0].avoided, "{seconds}");
        pool.record(
            &pool.pick(CallKind::Connection, &[], now).unwrap(),
            Outcome::Unreachable,
            now,
        );
    }
}

#[test]
fn connections_that_fail_together_count_as_one_failure() {
    let (pool, now) = pool(&[1]);
    let leases = open(&pool, 9, now);
    for selected in &leases {
        pool.record(selected, Outcome::Unreachable, now);
    }
    assert!(!pool.snapshot(now + PAUSE_MIN)[0].avoided);
}

#[test]
fn replaced_pool_keeps_counts_and_drops_removed_endpoints() {
    let (pool, now) = pool(&[1, 2]);
    let (first, second) = (
        pool.pick(CallKind::Connection, &[], now).unwrap(),
        pool.pick(CallKind::Connection, &[], now).unwrap(),
    );
    pool.replace_endpoints(&equal(&[2, 3]));
    assert_eq!(picks(&pool, 1, now), [3], "2 has a connection");
    drop(second);
    pool.record(&first, Outcome::Unreachable, now);
    let seen = std::collections::BTreeSet::from_iter(picks(&pool, 4, now));
    assert_eq!(seen, [2, 3].into());
    pool.replace_endpoints(&BTreeMap::new());
    assert!(pool.pick(CallKind::Connection, &[], now).is_none());
}
