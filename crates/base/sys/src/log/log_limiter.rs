//! Rate limit for repeated log messages.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

/// Maximum number of different messages in one period. So a flood of distinct keys costs bounded
/// memory, and a bounded number of lines.
const TRACKED_MESSAGE_KEYS_MAX: usize = 1024;

/// Rate limiter that lets each kind of log message, identified by a key, through once per period.
#[derive(Debug)]
pub struct LogLimiter {
    every: Duration,
    last: HashMap<String, Instant>,
}

impl LogLimiter {
    /// Creates a limiter that allows each key once per `every`.
    pub fn new(every: Duration) -> Self {
        Self {
            every,
            last: HashMap::new(),
        }
    }

    /// Returns whether a message with this `key` may be logged now, and if so records it as logged.
    pub fn try_admit_message(&mut self, key: &str, now: Instant) -> bool {
        let is_recent = |last: &Instant| now.saturating_duration_since(*last) < self.every;
        if self.last.get(key).is_some_and(is_recent) {
            return false;
        }
        if self.last.len() >= TRACKED_MESSAGE_KEYS_MAX {
            self.last.retain(|_, last| is_recent(last));
        }
        if self.last.len() >= TRACKED_MESSAGE_KEYS_MAX {
            return false;
        }
        self.last.insert(key.to_owned(), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_allowed_once_per_period_and_memory_is_bounded() {
        let start = Instant::now();
        let mut throttle = LogLimiter::new(Duration::from_secs(60));
        assert!(throttle.try_admit_message("a", start));
        assert!(!throttle.try_admit_message("a", start + Duration::from_secs(59)));
        assert!(throttle.try_admit_message("b", start));
        assert!(throttle.try_admit_message("a", start + Duration::from_secs(60)));
        for key in 0..5000 {
            throttle.try_admit_message(&key.to_string(), start);
        }
        assert!(throttle.last.len() <= TRACKED_MESSAGE_KEYS_MAX);
    }
}
