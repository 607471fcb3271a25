use proptest::prelude::*;

use super::*;

const YEAR: i64 = 365 * 86_400;
const MINUTE: i64 = 60;

/// Reads the clocks `at` seconds into the test, on a host with a wall clock that is off by `error`
/// seconds.
fn own(base: Instant, at: u64, error: i64) -> Moment {
    let at = Duration::from_secs(at);
    Moment {
        wall: wall(at, error),
        monotonic: base + at,
    }
}

/// Reads a wall clock that is off by `error` seconds.
fn wall(at: Duration, error: i64) -> Timestamp {
    let now = 1_800_000_000 + i128::from(error);
    Timestamp::from_unix_nanos(now * 1_000_000_000 + duration_to_nanos(at))
}

/// A host with a wall clock that is off, and its view of the cluster's time.
struct Host {
    base: Instant,
    at: u64,
    error: i64,
    agents: usize,
    clock: ClusterClock,
}

impl Host {
    fn new(error: i64, agents: usize) -> Self {
        let mut host = Self {
            base: Instant::now(),
            at: 0,
            error,
            agents,
            clock: ClusterClock::default(),
        };
        host.read();
        host
    }

    fn read(&mut self) -> ClockReading {
        self.clock
            .read_corrected_time(own(self.base, self.at, self.error), self.agents)
    }

    fn sample(&mut self, peer: &str, error: i64) -> ClockReading {
        let now = own(self.base, self.at, self.error).monotonic;
        let theirs = wall(Duration::from_secs(self.at), error);
        self.clock.add_peer_clock_sample(peer, theirs, now);
        self.read()
    }

    /// Returns the remaining error of the host's time, in seconds.
    fn error_left(&mut self) -> i64 {
        let truth = wall(Duration::from_secs(self.at), 0).as_unix_nanos();
        whole_seconds(self.read().now.wall.as_unix_nanos() - truth)
    }
}

#[test]
fn clock_ahead_is_corrected_in_a_pair() {
    let mut ahead = Host::new(YEAR, 2);
    let moved = ahead.sample("b", 0).jump.map(ClockOffset::seconds);
    assert_eq!((moved, ahead.error_left()), (Some(-YEAR), 0));
    let mut behind = Host::new(0, 2);
    assert_eq!(behind.sample("a", YEAR).jump, None);
    assert_eq!(behind.error_left(), 0);
}

#[test]
fn majority_of_clocks_wins_in_any_order() {
    for (error, first, second) in [(0, -YEAR, 0), (-YEAR, 0, 0), (0, 0, -YEAR), (YEAR, 0, 0)] {
        let mut host = Host::new(error, 3);
        let early = host.sample("b", first).jump;
        assert_eq!(early, None, "one sample is no majority of three");
        assert_eq!(host.clock.needs_more_peer_clocks(), error != first);
        host.sample("c", second);
        assert!(!host.clock.needs_more_peer_clocks());
        assert_eq!(host.error_left(), 0);
        assert_eq!(host.clock.correction_seconds(), -error);
    }
}

#[test]
fn sampled_clocks_decide_after_the_timeout() {
    let mut host = Host::new(YEAR, 9);
    host.sample("b", 0);
    assert_eq!(host.error_left(), YEAR);
    assert_eq!(
        host.clock.next_deadline(),
        Some(host.base + CLOCK_QUORUM_TIMEOUT)
    );
    host.at = CLOCK_QUORUM_TIMEOUT.as_secs();
    assert_eq!(host.error_left(), 0);
    assert!(!host.clock.needs_more_peer_clocks());
}

#[test]
fn own_clock_step_is_detected_at_once() {
    let mut host = Host::new(0, 3);
    host.sample("b", 0);
    host.sample("c", 0);
    for error in [3 * YEAR, -3 * YEAR, 0, -6 * MINUTE] {
        host.at += 30;
        host.error = error;
        assert_eq!(host.read().jump, None, "the cluster's time goes on");
        assert_eq!(host.error_left(), 0);
        assert_eq!(host.clock.correction_seconds(), -error);
    }
}

#[test]
fn agreed_time_outlasts_peers_until_the_clock_is_set() {
    let mut host = Host::new(YEAR, 2);
    host.sample("b", 0);
    host.clock.remove_peer("b");
    host.at = 40;
    assert_eq!(host.read().jump, None);
    assert_eq!(host.error_left(), 0);
    host.error = 2 * YEAR;
    let moved = host.read().jump.map(ClockOffset::seconds);
    assert_eq!((moved, host.error_left()), (Some(2 * YEAR), 2 * YEAR));
}

#[test]
fn without_peers_setting_the_clock_moves_the_time() {
    let mut host = Host::new(YEAR, 1);
    host.at = 50;
    host.error = 0;
    assert_eq!(host.read().jump.map(ClockOffset::seconds), Some(-YEAR));
    assert_eq!(host.read().jump, None, "once");
}

#[test]
fn tolerated_steps_add_up() {
    let mut host = Host::new(0, 1);
    let moves = (1..=4).map(|step| {
        host.at += 10;
        host.error = -3 * MINUTE * step;
        host.read().jump.map(ClockOffset::seconds)
    });
    let moves: Vec<_> = moves.collect();
    assert_eq!(moves, [None, Some(-6 * MINUTE), None, Some(-6 * MINUTE)]);
}

#[test]
fn correction_has_hysteresis_at_the_tolerance() {
    let mut host = Host::new(0, 2);
    let moves = (0..20).map(|round| {
        let moved = host.sample("b", -5 * MINUTE - 1 + 2 * (round % 2)).jump;
        usize::from(moved.is_some())
    });
    assert_eq!(moves.sum::<usize>(), 1);
    assert_ne!(host.clock.correction_seconds(), 0);
    host.sample("b", -MINUTE);
    assert_eq!(host.clock.correction_seconds(), 0);
}

#[test]
fn suspend_is_a_pause_and_not_a_clock_step() {
    let mut host = Host::new(0, 3);
    host.sample("b", 0);
    host.sample("c", 0);
    host.at = 60;
    assert_eq!(host.read().paused, None);
    // The monotonic clock stopped, the wall clock did not.
    let slept = Duration::from_secs(4 * 3600);
    host.clock.set_total_suspended_time(slept);
    let now = Moment {
        wall: wall(slept + Duration::from_secs(61), 0),
        monotonic: own(host.base, 61, 0).monotonic,
    };
    let reading = host.clock.read_corrected_time(now, 3);
    assert_eq!(reading.jump, None);
    assert_eq!(reading.paused, Some(slept + Duration::from_secs(1)));
    assert_eq!(reading.now.wall, now.wall);
    let deadline = host.clock.next_deadline();
    assert_eq!(deadline, Some(now.monotonic + CLOCK_READ_INTERVAL_MAX));
}

#[test]
fn samples_queued_during_a_pause_are_ignored() {
    let mut host = Host::new(0, 2);
    host.sample("b", 0);
    host.at = 3600;
    assert!(host.read().paused.is_some());
    // Sent an hour ago, received now.
    host.sample("b", -3600);
    assert_eq!(host.error_left(), 0);
    host.at += PAUSE_SETTLE_TIME.as_secs();
    host.sample("b", -3600);
    assert_eq!(host.error_left(), -3600);
}

#[test]
fn oldest_samples_and_lost_members_are_evicted() {
    let mut host = Host::new(0, 1000);
    for peer in 0..TRACKED_PEER_CLOCKS_MAX + 10 {
        host.at += 1;
        host.sample(&peer.to_string(), 0);
    }
    let known =
        (0..TRACKED_PEER_CLOCKS_MAX + 10).filter(|peer| host.clock.has_clock_of(&peer.to_string()));
    assert!(known.eq(10..TRACKED_PEER_CLOCKS_MAX + 10));
    host.clock.remove_peer("70");
    assert!(!host.clock.has_clock_of("70"));
}

#[test]
fn durations_are_formatted_in_a_suitable_unit() {
    for (seconds, expected) in [
        (90, "90 seconds"),
        (390, "6.5 minutes"),
        (7_200, "2.0 hours"),
        (300_000, "3.4 days"),
        (730 * 86_400, "2.0 years"),
    ] {
        assert_eq!(humanize_seconds(seconds), expected);
    }
}

/// Exchanges all clocks between all hosts. Returns the remaining error of each host's time.
fn all_meet(errors: &[i64]) -> Vec<i64> {
    let times = errors.iter().enumerate().map(|(us, error)| {
        let mut host = Host::new(*error, errors.len());
        for (peer, error) in errors.iter().enumerate().filter(|(peer, _)| *peer != us) {
            host.sample(&peer.to_string(), *error);
        }
        host.error_left()
    });
    times.collect()
}

fn errors() -> impl Strategy<Value = Vec<i64>> {
    let error = prop_oneof![-10 * YEAR..10 * YEAR, -20 * MINUTE..20 * MINUTE, Just(0)];
    proptest::collection::vec(error, 1..12)
}

proptest! {
    #[test]
    fn equal_clocks_give_an_equal_time(errors in errors()) {
        let mut sorted = errors.clone();
        sorted.sort_unstable();
        let median = sorted[(sorted.len() - 1) / 2];
        for (error, time) in errors.iter().zip(all_meet(&errors)) {
            if time == *error {
                prop_assert!((time - median).abs() < 5 * MINUTE);
            } else {
                prop_assert_eq!(time, median);
            }
        }
    }

    #[test]
    fn clocks_within_the_tolerance_are_not_corrected(
        around in -10 * YEAR..10 * YEAR,
        errors in proptest::collection::vec(0..5 * MINUTE, 1..12),
    ) {
        let errors: Vec<i64> = errors.iter().map(|error| around + error).collect();
        prop_assert_eq!(all_meet(&errors), errors);
    }
}
