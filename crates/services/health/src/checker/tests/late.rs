//! Tests of the grace period of instances whose checks time out.

use catalog::Status::{Alive, Unhealthy, Unknown};
use net::{connector::TimedOut, http_client::HttpError};

use super::*;

const ALIVE: &str = "a Alive checked 32768";
const LATE: &str = "a Unhealthy checked 32768 late";
const UNHEALTHY: &str = "a Unhealthy checked 32768";

impl RecordedCheck {
    fn time_out(self) {
        let timed_out = TimedOut {
            limit: INTERVAL,
            operation: "waiting for the answer",
        };
        let url = self.url().to_owned();
        let failure = HttpError::Timeout { url, timed_out };
        self.reply_tx.send(Err(failure.into())).unwrap();
    }
}

/// Returns the updates after checks that pass (`+`), fail (`-`) or time out (`t`).
async fn updates_after(instance: &Instance, results: &str) -> Vec<String> {
    let mut checker = TestChecker::new();
    checker.discover(instance).await;
    for result in results.chars() {
        let call = checker.call().await;
        match result {
            '+' => call.pass(),
            '-' => call.fail(),
            _ => call.time_out(),
        }
    }
    // The next check starts after the last result was processed.
    let _pending = checker.call().await;
    std::iter::from_fn(|| checker.updates_rx.try_recv().ok())
        .map(print)
        .collect()
}

async fn checker_with_late_instance() -> TestChecker {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    checker.call().await.time_out();
    assert_eq!(checker.update().await, LATE);
    checker
}

#[tokio::test(start_paused = true)]
async fn instance_is_late_only_by_timeouts_after_it_was_healthy() {
    for (rise, fall, results, updates) in [
        (1, 1, "+tt+", &[ALIVE, LATE, ALIVE][..]),
        (1, 1, "tt", &[UNHEALTHY]),
        (1, 1, "+-t", &[ALIVE, UNHEALTHY]),
        (1, 1, "+t-t", &[ALIVE, LATE, UNHEALTHY]),
        (1, 2, "+t", &[ALIVE]),
        (1, 2, "+tt", &[ALIVE, LATE]),
        (1, 2, "+-t", &[ALIVE, UNHEALTHY]),
        (2, 1, "+t", &[UNHEALTHY]),
        (2, 1, "++-+t", &[ALIVE, UNHEALTHY]),
        (2, 1, "++t++", &[ALIVE, LATE, ALIVE]),
    ] {
        let mut instance = http("a");
        instance.check.rise = Some(rise.to_string());
        instance.check.fall = Some(fall.to_string());
        let actual = updates_after(&instance, results).await;
        assert_eq!(actual, updates, "rise {rise}, fall {fall}, {results}");
    }
}

#[tokio::test(start_paused = true)]
async fn possible_primary_is_never_late() {
    let (mut tcp, mut closing) = (http("a"), http("a"));
    tcp.record.proxy_mode = "tcp".to_owned();
    closing.record.tags.set_closes_on_failure();
    for instance in [tcp, closing] {
        assert_eq!(updates_after(&instance, "+t").await, [ALIVE, UNHEALTHY]);
    }
}

#[tokio::test(start_paused = true)]
async fn grace_period_ends_20_s_after_the_last_pass() {
    let passed = Instant::now();
    let mut checker = checker_with_late_instance().await;
    checker.call().await.time_out();
    let _hanging = checker.call().await;
    assert_eq!(checker.update().await, UNHEALTHY);
    assert_eq!(passed.elapsed(), Duration::from_secs(20));
}

#[tokio::test(start_paused = true)]
async fn instance_that_stops_or_moves_is_no_longer_late() {
    let mut stopping = http("a");
    stopping.is_leaving = true;
    for (changed, update) in [
        (stopping, UNHEALTHY),
        (moved("a", 1), "a Unhealthy checked 1"),
    ] {
        let mut checker = checker_with_late_instance().await;
        checker.apply(&changed).await;
        assert_eq!(checker.update().await, update);
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_ends_the_grace_period() {
    let mut late = record("b", Unhealthy);
    late.tags.mark_as_late();
    for (before, is_takeover) in [(record("b", Unknown), true), (late, false)] {
        let mut checker = checker_with_late_instance().await;
        checker.publish(before).await;
        checker.publish(record("b", Alive)).await;
        let update = checker.updates_rx.try_recv().ok().map(print);
        assert_eq!(update.as_deref(), is_takeover.then_some(UNHEALTHY));
    }
}

#[tokio::test(start_paused = true)]
async fn instance_beside_a_standby_is_not_late() {
    let (mut late, mut unrelated) = (record("b", Unhealthy), record("b", Unhealthy));
    late.tags.mark_as_late();
    unrelated.name = "other".to_owned();
    for (peer, is_standby) in [
        (record("b", Unhealthy), true),
        (record("b", Unknown), false),
        (late, false),
        (unrelated, false),
    ] {
        let mut checker = TestChecker::new();
        checker.alive("a").await;
        checker.publish(peer.clone()).await;
        checker.call().await.time_out();
        let expected = if is_standby { UNHEALTHY } else { LATE };
        assert_eq!(checker.update().await, expected, "{peer:?}");

        let mut checker = checker_with_late_instance().await;
        checker.publish(peer).await;
        let update = checker.updates_rx.try_recv().ok().map(print);
        assert_eq!(update.as_deref(), is_standby.then_some(UNHEALTHY));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_member_suspends_the_grace_period_until_the_next_pass() {
    use catalog::{DepartedHost, DepartureKind, RecordExpiryPolicy};
    for (departure, passes_again, expected) in [
        (DepartureKind::Dead, false, UNHEALTHY),
        (DepartureKind::Dead, true, LATE),
        (DepartureKind::Left, false, LATE),
    ] {
        let mut checker = TestChecker::new();
        checker.alive("a").await;
        let now = Moment {
            wall: Timestamp::EPOCH,
            monotonic: Instant::now().into_std(),
        };
        (checker.catalog).mark_member_up("far", RecordExpiryPolicy::Membership, now);
        checker.publish(record("b", Unknown)).await;
        checker.catalog.mark_member_down("far", now);
        let host = DepartedHost {
            name: "far".to_owned(),
            address: ([10, 0, 0, 2], 7946).into(),
            kind: None,
            departure,
            since: now.wall,
            last_heard: None,
            instances: Vec::new(),
        };
        checker.catalog.merge_departed_host(host, now);
        checker.publish(record("b", Unknown)).await;
        if passes_again {
            checker.call().await.pass();
        }
        checker.call().await.time_out();
        assert_eq!(checker.update().await, expected, "{departure:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn hung_instance_does_not_return_when_its_healthy_peer_stops() {
    let mut late = record("b", Unhealthy);
    late.tags.mark_as_late();
    for (peer, update) in [(record("b", Unhealthy), Some(UNHEALTHY)), (late, None)] {
        let mut checker = TestChecker::new();
        checker.alive("a").await;
        checker.publish(record("b", Alive)).await;
        checker.call().await.time_out();
        assert_eq!(checker.update().await, LATE);
        checker.publish(peer).await;
        let actual = checker.updates_rx.try_recv().ok().map(print);
        assert_eq!(actual.as_deref(), update);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_promoted_standby_takes_over_before_the_first_timeout() {
    for (id, before, update) in [
        ("b", Unhealthy, UNHEALTHY),
        ("b", Unknown, LATE),
        ("a", Unhealthy, LATE),
    ] {
        let mut checker = TestChecker::new();
        checker.alive("a").await;
        checker.publish(record(id, before)).await;
        checker.publish(record(id, Alive)).await;
        checker.call().await.time_out();
        assert_eq!(checker.update().await, update, "{id} was {before}");
    }
}
