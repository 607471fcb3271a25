//! Schedule for the checks of one instance. Pure: time comes in as values.
//!
//! A new instance is checked often until it works, because its users wait for the first success.
//! Once it works, or after it has failed for long, it is checked at a steady interval.
//!
//! The first retries come after 50 ms, 100 ms and so on. Steady checks run in groups, since an idle processor takes longer to
//! wake up than to check. The groups are spread over the interval.

use std::time::Duration;

use host::backoff::Backoff;
use tokio::time::Instant;

/// Pause after the first failed check of a new instance. It doubles with every failure, up to the
/// interval: an instance that needs 300 ms to start is detected at 350 ms, for three requests more
/// than at a steady pace.
const RETRY_FIRST: Duration = Duration::from_millis(50);

/// Number of instances of a host for each group.
const GROUP_SIZE: usize = 16;
/// Fraction of the golden ratio. Its multiples spread evenly, however many there are.
const SPREAD: f64 = 0.618_034;

/// Instances whose steady checks run at the same times.
#[derive(Debug, Clone, Copy)]
pub(super) struct Group {
    /// A time in the past that all groups share.
    origin: Instant,
    /// Its offset from that, from 0 to 1.
    phase: f64,
}

impl Group {
    /// The group of the check with this serial number, on a host with so many other instances.
    pub(super) fn of(number: u64, instances: usize, origin: Instant) -> Self {
        let groups = instances / GROUP_SIZE + 1;
        let phase = ((number % groups as u64) as f64 * SPREAD).fract();
        Self { origin, phase }
    }

    /// Returns its latest time up to `limit`. It has one in each `period`.
    fn time_until(self, limit: Instant, period: Duration) -> Instant {
        let since_first = limit - (self.origin + period.mul_f64(self.phase));
        let excess = since_first.as_nanos().checked_rem(period.as_nanos());
        let excess = excess.and_then(|nanos| u64::try_from(nanos).ok());
        let earlier = limit.checked_sub(Duration::from_nanos(excess.unwrap_or_default()));
        earlier.unwrap_or(limit)
    }
}

/// Schedule of one instance. Its first check is due at once.
#[derive(Debug)]
pub(super) struct Schedule {
    interval: Duration,
    group: Group,
    /// The pauses while the instance is new.
    retry: Option<Backoff>,
}

impl Schedule {
    pub(super) fn new(interval: Duration, group: Group) -> Self {
        Self {
            interval,
            group,
            retry: Some(Backoff::new(RETRY_FIRST, interval)),
        }
    }

    /// Time of the next check, after one that began at `started` and ended at `ended`.
    ///
    /// Pauses of a new instance count from the end, so that checks that time out do not follow each
    /// other without a break; steady checks from the beginning, so that slow ones are not rarer.
    pub(super) fn due(&mut self, started: Instant, ended: Instant, healthy: bool) -> Instant {
        let pause = self.retry.as_mut().map(Backoff::next_pause);
        if let Some(pause) = pause.filter(|pause| !healthy && *pause < self.interval) {
            return ended + pause;
        }
        self.retry = None;
        // With two times in each interval, the first wait is at least half of one.
        ended.max(
            self.group
                .time_until(started + self.interval, self.interval / 2),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(3);

    fn schedule(interval: Duration, origin: Instant) -> Schedule {
        Schedule::new(interval, Group::of(0, 0, origin))
    }

    /// Milliseconds between checks that take no time, and begin 200 ms after the origin.
    fn waits(outcomes: impl IntoIterator<Item = bool>) -> Vec<u128> {
        let origin = Instant::now();
        let (mut schedule, mut now) = (
            schedule(INTERVAL, origin),
            origin + Duration::from_millis(200),
        );
        let waits = outcomes.into_iter().map(|healthy| {
            let due = schedule.due(now, now, healthy);
            (due - std::mem::replace(&mut now, due)).as_millis()
        });
        waits.collect()
    }

    #[test]
    fn new_instance_is_checked_often_until_it_passes() {
        assert_eq!(
            waits([false, false, false, true, false, true]),
            [50, 100, 200, 2450, 3000, 3000]
        );
    }

    #[test]
    fn fast_retries_of_a_new_instance_are_bounded() {
        assert_eq!(
            waits([false; 9]),
            [50, 100, 200, 400, 800, 1600, 2650, 3000, 3000]
        );
    }

    #[test]
    fn few_instances_are_checked_together_and_many_are_spread() {
        let origin = Instant::now();
        for (instances, times) in [(10, 1), (1000, 63)] {
            let firsts = (0..instances).map(|number| {
                let started = origin + Duration::from_micros(number + 1);
                let group = Group::of(number, usize::try_from(instances).unwrap(), origin);
                let due = Schedule::new(INTERVAL, group).due(started, started, true);
                assert!((INTERVAL / 2..=INTERVAL).contains(&(due - started)));
                due
            });
            assert_eq!(BTreeSet::from_iter(firsts).len(), times);
        }
    }

    #[test]
    fn slow_checks_keep_the_interval_and_the_retry_pause() {
        let (start, slow) = (Instant::now(), Duration::from_millis(2999));
        let mut schedule = schedule(INTERVAL, start);
        assert_eq!(
            schedule.due(start, start + slow, false),
            start + slow + RETRY_FIRST
        );
        assert_eq!(schedule.due(start, start + slow, true), start + INTERVAL);
        assert_eq!(
            schedule.due(start, start + 2 * slow, true),
            start + 2 * slow
        );
    }

    #[test]
    fn retry_pause_never_exceeds_the_interval() {
        let (interval, now) = (Duration::from_millis(20), Instant::now());
        let mut schedule = schedule(interval, now);
        assert!(schedule.due(now, now, false) <= now + interval);
        assert_eq!(schedule.due(now, now, false), now + interval);
    }
}
