//! Exponential backoff for steps that fail, and for processes that exit soon after their start.

use std::time::Duration;

use rand::{TryRng as _, rngs::SysRng};
use tokio::time::Instant;

/// How long a backoff must see no failure before its delay returns to the initial value. The time
/// counts from the end of the last delay. If the backoff's maximum delay is longer than this, that
/// maximum is used instead.
const STABLE_TIME_BEFORE_RESET: Duration = Duration::from_secs(10);

/// Exponential backoff: each delay between attempts is twice the previous one. Only
/// [`Backoff::schedule_next_attempt`] and [`Backoff::next_attempt_time`] read the clock, so pure
/// code can use the rest.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    current: Duration,
    due: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff whose delays start at `first` and double up to `max`. No delay is pending
    /// at first.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            current: first,
            due: None,
        }
    }

    /// Returns the next delay, and doubles the one after it.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_up_to(self.max)
    }

    /// Like [`Backoff::next_delay`], but capped at `max`, for callers whose limit varies.
    pub fn next_delay_up_to(&mut self, max: Duration) -> Duration {
        let delay = self.current.min(max);
        self.current = delay.saturating_mul(2);
        delay
    }

    /// Starts the next delay and returns its deadline.
    pub fn schedule_next_attempt(&mut self) -> Instant {
        let stable_time = STABLE_TIME_BEFORE_RESET.max(self.max);
        if self.due.is_some_and(|due| due.elapsed() > stable_time) {
            self.reset();
        }
        let due = Instant::now() + self.next_delay();
        *self.due.insert(due)
    }

    /// Returns the deadline set by [`Backoff::schedule_next_attempt`]; `None` if the next attempt
    /// is already due.
    pub fn next_attempt_time(&self) -> Option<Instant> {
        self.due.filter(|due| *due > Instant::now())
    }

    /// Resets the delay to its initial value.
    pub fn reset(&mut self) {
        self.current = self.first;
    }
}

/// Returns a random duration between half of `delay` and all of it, so that hosts do not retry in
/// lockstep, for example after an upgrade of all hosts.
pub fn jittered(delay: Duration) -> Duration {
    // Without randomness from the kernel there is no jitter, which is harmless.
    let random = SysRng.try_next_u32().unwrap_or(u32::MAX);
    delay.mul_f64(0.5 + 0.5 * f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn pauses_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        let pauses = [(); 5].map(|()| backoff.next_delay().as_secs());
        assert_eq!(pauses, [1, 2, 4, 5, 5]);
        assert_eq!(backoff.next_delay_up_to(60 * SECOND), 10 * SECOND);
        backoff.reset();
        assert_eq!(backoff.next_delay(), SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_time_resets_the_delay() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        for (quiet, delay) in [(0, 1), (0, 2), (10, 4), (11, 1)] {
            tokio::time::advance(quiet * SECOND).await;
            assert_eq!(backoff.next_attempt_time(), None);
            let due = backoff.schedule_next_attempt();
            assert_eq!(due - Instant::now(), delay * SECOND);
            assert_eq!(backoff.next_attempt_time(), Some(due));
            tokio::time::advance(delay * SECOND).await;
        }
    }

    #[test]
    fn waits_are_jittered_between_half_and_all() {
        let longest = Duration::from_secs(5);
        for _ in 0..1000 {
            let delay = jittered(longest);
            assert!((longest / 2..=longest).contains(&delay), "{delay:?}");
        }
        let first = jittered(longest);
        assert!((0..1000).any(|_| jittered(longest) != first));
    }
}
