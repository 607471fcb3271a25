//! Exponential backoff for steps that fail, and for processes that exit soon after their start.

use std::time::Duration;

use tokio::time::Instant;

/// Time without an attempt, after the end of a pause, that resets the backoff.
const STABLE_TIME: Duration = Duration::from_secs(10);

/// Pauses between attempts, each twice as long as the one before.
#[derive(Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    pause: Duration,
    due: Instant,
}

impl Backoff {
    /// Creates a backoff whose first attempt is due at once.
    pub fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            pause: first,
            due: Instant::now(),
        }
    }

    /// Begins the next pause and returns its end.
    pub fn delay(&mut self) -> Instant {
        if self.due.elapsed() > STABLE_TIME.max(self.max) {
            self.reset();
        }
        self.due = Instant::now() + self.pause;
        self.pause = self.max.min(self.pause * 2);
        self.due
    }

    /// Returns the end of the current pause; `None` if an attempt is due.
    pub fn pending(&self) -> Option<Instant> {
        (self.due > Instant::now()).then_some(self.due)
    }

    /// Makes the next pause the shortest one.
    pub fn reset(&mut self) {
        self.pause = self.first;
    }
}
