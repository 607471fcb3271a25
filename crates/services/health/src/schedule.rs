//! Schedule for the checks of one instance. Pure: time comes in as values.
//!
//! A new instance is checked often until it works, because its users wait for the first success.
//! Once it works, or after it has failed for long, it is checked at a steady interval.
//!
//! The first retries come after 50 ms, 100 ms and so on. Steady checks of different instances are
//! spread over the interval. Running them together would save wake-ups, but could overflow the
//! listen queue of a small server that several instances share.

use std::time::Duration;

use sys::backoff::Backoff;
use tokio::time::Instant;

/// Delay after a new instance's first failed check. It doubles with every failure, up to the
/// interval: an instance that needs 300 ms to start is detected at 350 ms, at the cost of three
/// extra requests.
const FIRST_CHECK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Decides when one instance's health checks run. The first check is due at once.
#[derive(Debug)]
pub(super) struct HealthCheckSchedule {
    interval: Duration,
    /// The delay before the first regular check. It differs between instances, so that those
    /// discovered together are not always checked together.
    first_wait: Option<Duration>,
    /// The backoff between failed checks of a new instance; `None` once checks run at the regular
    /// interval.
    retry: Option<Backoff>,
}

impl HealthCheckSchedule {
    /// Creates a schedule. The instance's `id` determines the offset of its regular checks within
    /// the interval, so that runs are reproducible.
    pub(super) fn new(interval: Duration, id: &str) -> Self {
        // The phase must include the low bits of the hash, because similar IDs differ only there.
        let hash = sys::fnv1a(id.bytes());
        let phase = u32::try_from((hash ^ (hash >> 32)) & 0xffff).unwrap_or_default();
        let first_wait = interval / 2 + (interval / 2 / (1 << 16)) * phase;
        Self {
            interval,
            first_wait: Some(first_wait),
            retry: Some(Backoff::new(FIRST_CHECK_RETRY_DELAY, interval)),
        }
    }

    /// Time of the next check, after one that began at `started` and ended at `ended`.
    ///
    /// A new instance's retries are timed from the end of the check, so that checks that time out
    /// do not run back to back. Steady checks are timed from the start, so that slow ones are not
    /// less frequent.
    pub(super) fn next_check_at(
        &mut self,
        started: Instant,
        ended: Instant,
        healthy: bool,
    ) -> Instant {
        let delay = self.retry.as_mut().map(Backoff::next_delay);
        if let Some(delay) = delay.filter(|delay| !healthy && *delay < self.interval) {
            return ended + delay;
        }
        self.retry = None;
        let wait = self.first_wait.take().unwrap_or(self.interval);
        ended.max(started + wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(3);

    /// Milliseconds between the end of each check, which takes no time, and the next.
    fn waits(id: &str, outcomes: impl IntoIterator<Item = bool>) -> Vec<u128> {
        let mut schedule = HealthCheckSchedule::new(INTERVAL, id);
        let now = Instant::now();
        outcomes
            .into_iter()
            .map(|healthy| (schedule.next_check_at(now, now, healthy) - now).as_millis())
            .collect()
    }

    #[test]
    fn new_instance_is_checked_often_until_it_passes() {
        let waits = waits("a", [false, false, false, true, false, true]);
        assert_eq!(waits[..3], [50, 100, 200]);
        assert!((1500..3000).contains(&waits[3]), "{waits:?}");
        assert_eq!(waits[4..], [3000, 3000]);
    }

    #[test]
    fn fast_retries_of_a_new_instance_are_bounded() {
        let waits = waits("a", [false; 9]);
        assert_eq!(waits[..6], [50, 100, 200, 400, 800, 1600]);
        assert!((1500..3000).contains(&waits[6]), "{waits:?}");
        assert_eq!(waits[7..], [3000, 3000]);
    }

    #[test]
    fn steady_checks_of_many_instances_are_spread() {
        let firsts: std::collections::BTreeSet<u128> = (0..100)
            .flat_map(|number| waits(&format!("{number:012x}"), [true]))
            .collect();
        assert!(
            firsts.iter().all(|wait| (1500..=3000).contains(wait)),
            "{firsts:?}"
        );
        assert!(firsts.len() > 50, "{firsts:?}");
    }

    #[test]
    fn slow_checks_keep_the_interval_and_the_retry_pause() {
        let start = Instant::now();
        let slow = Duration::from_millis(2999);
        let mut schedule = HealthCheckSchedule::new(INTERVAL, "a");
        assert_eq!(
            schedule.next_check_at(start, start + slow, false),
            start + slow + FIRST_CHECK_RETRY_DELAY
        );
        assert_eq!(
            schedule.next_check_at(start, start + slow, true),
            start + slow
        );
        assert_eq!(
            schedule.next_check_at(start, start + slow, true),
            start + INTERVAL
        );
    }

    #[test]
    fn retry_pause_never_exceeds_the_interval() {
        let interval = Duration::from_millis(20);
        let mut schedule = HealthCheckSchedule::new(interval, "a");
        let now = Instant::now();
        assert!(schedule.next_check_at(now, now, false) <= now + interval);
        assert_eq!(schedule.next_check_at(now, now, false), now + interval);
    }
}
