//! Log lines for an operation that fails again and again, such as accepting connections.

use std::time::{Duration, Instant};

/// Time without a failure after which the problem counts as resolved.
const QUIET_TIME_UNTIL_RESOLVED: Duration = Duration::from_secs(10);

/// Tracks a streak of failures of one operation, so that only two lines are logged: the first
/// failure, and the total when the streak ends.
///
/// Only a period without failures ends the streak. A single success does not, because some attempts
/// succeed even while a cause such as a shortage of file descriptors persists.
#[derive(Debug, Default)]
pub struct FailureStreak {
    count: u64,
    last: Option<Instant>,
}

impl FailureStreak {
    /// Counts a failure. Returns whether it is the first one, which is to be logged.
    pub fn record_failure(&mut self, now: Instant) -> bool {
        self.take_count_if_resolved(now);
        self.count += 1;
        self.last.replace(now).is_none()
    }

    /// Ends the streak if there was no failure for [`QUIET_TIME_UNTIL_RESOLVED`], and returns its
    /// number of failures.
    pub fn take_count_if_resolved(&mut self, now: Instant) -> Option<u64> {
        self.last
            .take_if(|last| now.saturating_duration_since(*last) >= QUIET_TIME_UNTIL_RESOLVED)?;
        Some(std::mem::take(&mut self.count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_failures_are_logged_once_and_then_counted() {
        let start = Instant::now();
        let mut failure = FailureStreak::default();
        assert_eq!(failure.take_count_if_resolved(start), None);
        for number in 0..700 {
            let now = start + Duration::from_millis(100 * number);
            assert_eq!(failure.record_failure(now), number == 0);
            assert_eq!(failure.take_count_if_resolved(now), None);
        }
        let end = start + Duration::from_secs(80);
        assert_eq!(failure.take_count_if_resolved(end), Some(700));
        assert_eq!(failure.take_count_if_resolved(end), None);
        assert!(failure.record_failure(end));
        assert!(!failure.record_failure(end));
        assert!(failure.record_failure(end + QUIET_TIME_UNTIL_RESOLVED));
    }
}
