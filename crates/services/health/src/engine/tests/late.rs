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
    let mut engine = Engine::new();
    engine.discover(instance).await;
    for result in results.chars() {
        let call = engine.call().await;
        match result {
            '+' => call.pass(),
            '-' => call.fail(),
            _ => call.time_out(),
        }
    }
    // The next check starts after the last result was processed.
    let _pending = engine.call().await;
    std::iter::from_fn(|| engine.updates_rx.try_recv().ok())
        .map(print)
        .collect()
}

async fn engine_with_late_instance() -> Engine {
    let mut engine = Engine::new();
    engine.alive("a").await;
    engine.call().await.time_out();
    assert_eq!(engine.update().await, LATE);
    engine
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
    tcp.service.proxy_mode = "tcp".to_owned();
    closing.service.tags.set_closes_connections_on_failure();
    for instance in [tcp, closing] {
        assert_eq!(updates_after(&instance, "+t").await, [ALIVE, UNHEALTHY]);
    }
}

#[tokio::test(start_paused = true)]
async fn grace_period_ends_20_s_after_the_last_pass() {
    let passed = Instant::now();
    let mut engine = engine_with_late_instance().await;
    engine.call().await.time_out();
    let _hanging = engine.call().await;
    assert_eq!(engine.update().await, UNHEALTHY);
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
        let mut engine = engine_with_late_instance().await;
        engine.apply(&changed).await;
        assert_eq!(engine.update().await, update);
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_ends_the_grace_period() {
    let mut late = record("b", Unhealthy);
    late.tags.mark_as_late();
    for (before, is_takeover) in [
        (record("b", Unhealthy), true),
        (record("b", Unknown), true),
        (late, false),
    ] {
        let mut engine = engine_with_late_instance().await;
        engine.publish(before).await;
        engine.publish(record("b", Alive)).await;
        let update = engine.updates_rx.try_recv().ok().map(print);
        assert_eq!(update.as_deref(), is_takeover.then_some(UNHEALTHY));
    }
}

#[tokio::test(start_paused = true)]
async fn hung_instance_does_not_return_when_its_healthy_peer_stops() {
    let mut late = record("b", Unhealthy);
    late.tags.mark_as_late();
    for (peer, update) in [(record("b", Unhealthy), Some(UNHEALTHY)), (late, None)] {
        let mut engine = Engine::new();
        engine.alive("a").await;
        engine.publish(record("b", Alive)).await;
        engine.call().await.time_out();
        assert_eq!(engine.update().await, LATE);
        engine.publish(peer).await;
        let actual = engine.updates_rx.try_recv().ok().map(print);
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
        let mut engine = Engine::new();
        engine.alive("a").await;
        engine.publish(record(id, before)).await;
        engine.publish(record(id, Alive)).await;
        engine.call().await.time_out();
        assert_eq!(engine.update().await, update, "{id} was {before}");
    }
}
