//! Measures how far this node and its peers are behind for lack of CPU time, so that timeouts can
//! grow with the delay. With fixed timeouts, late responses would cause repeated pings, requests
//! and suspicions, whose handling delays the responses even more.
//!
//! There is no lag after a single pause, beside one slow member, or on a distant network. Lost
//! packets cause lag only if several acks in a row arrive late.

use std::time::Duration;

/// Number of probe intervals whose timers are remembered.
const INTERVALS: usize = 8;
/// Number of acks that are remembered.
const ACKS: usize = 4;
/// A timer may fire this late on a host that is merely busy.
const USUAL_TIMER_DELAY_MAX: Duration = Duration::from_millis(100);
/// An ack may take this long between continents.
const USUAL_ROUND_TRIP_MAX: Duration = Duration::from_millis(350);
/// Limit on the lag, so that even a starved node detects failures eventually.
const LAG_MAX: Duration = Duration::from_secs(2);
/// A response needs the CPU of both sides, and single delays far exceed the typical one.
const RESPONSE_ALLOWANCE_FACTOR: u32 = 4;

/// Recent delays of timers and acks, newest first.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The longest delay of a timer in each probe interval.
    timer_delays: [Duration; INTERVALS],
    round_trips: [Duration; ACKS],
}

impl Lag {
    /// Records that a timer has fired `delay` after it was due.
    pub(super) fn record_timer_delay(&mut self, delay: Duration) {
        self.timer_delays[0] = self.timer_delays[0].max(delay);
    }

    pub(super) fn start_probe_interval(&mut self) {
        self.timer_delays.rotate_right(1);
        self.timer_delays[0] = Duration::ZERO;
    }

    /// Records the time from the first ping of a probe round to its ack.
    pub(super) fn record_round_trip(&mut self, time: Duration) {
        self.round_trips.rotate_right(1);
        self.round_trips[0] = time;
    }

    /// Returns the lag. It is zero unless timers were late in two intervals, or all acks were slow.
    pub(super) fn current(&self) -> Duration {
        let mut delays = self.timer_delays;
        delays.sort_unstable();
        let own = delays[INTERVALS - 2].saturating_sub(USUAL_TIMER_DELAY_MAX);
        let fastest = self.round_trips.into_iter().min().unwrap_or_default();
        let of_peers = fastest.saturating_sub(USUAL_ROUND_TRIP_MAX);
        own.max(of_peers).min(LAG_MAX)
    }

    /// Returns the time to add to each wait for a response.
    pub(super) fn allowance(&self) -> Duration {
        self.current() * RESPONSE_ALLOWANCE_FACTOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_repeated_delays_of_timers_are_a_lag() {
        let mut lag = Lag::default();
        let lags = [60, 0, 1, 0, 0, 0, 0, 0, 0].map(|seconds| {
            lag.start_probe_interval();
            lag.record_timer_delay(SECOND * seconds);
            lag.current().as_millis()
        });
        assert_eq!(lags, [0, 0, 900, 900, 900, 900, 900, 900, 0]);
    }

    #[test]
    fn one_prompt_ack_ends_the_lag_of_peers() {
        let mut lag = Lag::default();
        let lags = [9, 9, 9, 9, 1, 0].map(|seconds| {
            lag.record_round_trip(SECOND * seconds);
            lag.current().as_millis()
        });
        assert_eq!(lags, [0, 0, 0, 2000, 650, 0]);
    }
}
