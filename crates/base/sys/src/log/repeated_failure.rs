//! Log lines for an operation that fails again and again, such as accepting connections.

use std::time::{Duration, Instant};

/// Time without a failure after which the problem counts as resolved.
const SETTLED: Duration = Duration::from_secs(10);

/// Tracks a streak of failures of one operation, so that only two lines are logged: the first
/// failure, and the total when the streak ends. Successes do not end the streak, because some
/// attempts succeed even while file descriptors are scarce.
#[derive(Debug, Default)]
pub struct RepeatedFailure {
    count: u64,
    last: Option<Instant>,
}

impl RepeatedFailure {
    /// Counts a failure. Returns whether it is the first one, which is to be logged.
    pub fn begins(&mut self, now: Instant) -> bool {
        self.ends(now);
        self.count += 1;
        self.last.replace(now).is_none()
    }

    /// Ends the streak if there was no failure for [`SETTLED`], and returns its number of failures.
    pub fn ends(&mut self, now: Instant) -> Option<u64> {
        self.last
            .take_if(|last| now.saturating_duration_since(*last) >= SETTLED)?;
        Some(std::mem::take(&mut self.count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_failures_are_logged_once_and_then_counted() {
        let start = Instant::now();
        let mut failure = RepeatedFailure::default();
        assert_eq!(failure.ends(start), None);
        for number in 0..700 {
            let now = start + Duration::from_millis(100 * number);
            assert_eq!(failure.begins(now), number == 0);
            assert_eq!(failure.ends(now), None);
        }
        let end = start + Duration::from_secs(80);
        assert_eq!(failure.ends(end), Some(700));
        assert_eq!(failure.ends(end), None);
        assert!(failure.begins(end));
        assert!(!failure.begins(end));
        assert!(failure.begins(end + SETTLED));
    }
}
