//! Clock of a host, with an offset and a rate error. Virtual time is exact; nodes receive the time
//! of this clock.

use std::time::{Duration, Instant};

/// Local time of one host.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    origin: Instant,
    offset: Duration,
    /// Rate error in parts per million. Positive if the clock runs fast, negative if it runs slow.
    rate_ppm: i32,
}

const MILLION: i128 = 1_000_000;

impl Clock {
    pub(super) fn new(origin: Instant, offset: Duration, rate_ppm: i32) -> Self {
        Self {
            origin,
            offset,
            rate_ppm,
        }
    }

    /// Returns the local time at `elapsed` after the start.
    pub(super) fn local_time_at(&self, elapsed: Duration) -> Instant {
        let nanos = elapsed.as_nanos() as i128;
        let local = nanos * (MILLION + i128::from(self.rate_ppm)) / MILLION;
        self.origin + self.offset + Duration::from_nanos(local as u64)
    }

    /// Returns the first virtual time at which the clock shows `local` or more.
    pub(super) fn virtual_time_of(&self, local: Instant) -> Duration {
        let nanos = local
            .saturating_duration_since(self.origin + self.offset)
            .as_nanos() as i128;
        let rate = MILLION + i128::from(self.rate_ppm);
        let elapsed = (nanos * MILLION + rate - 1) / rate;
        Duration::from_nanos(elapsed as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_is_due_at_its_time_and_not_before() {
        let origin = Instant::now();
        for rate in [-10_000, -1, 0, 1, 9_999] {
            let clock = Clock::new(origin, Duration::from_secs(7), rate);
            for nanos in [0, 1, 999, 1_000_000_007, 86_400_000_000_001] {
                let local = origin + Duration::from_secs(7) + Duration::from_nanos(nanos);
                let when = clock.virtual_time_of(local);
                assert!(clock.local_time_at(when) >= local);
                if let Some(before) = when.checked_sub(Duration::from_nanos(2)) {
                    assert!(clock.local_time_at(before) < local, "{rate} {nanos}");
                }
            }
        }
    }
}
