//! Tells a cold instance, such as a JVM or one with an empty cache, from one that has become slow.
//! The cold one gets faster only by serving calls, so avoiding it would keep it slow for ever.

use std::time::Duration;

use super::rate::late_after;

/// The mean latency is taken over windows of this many answers.
const WINDOW_ANSWERS: u32 = 32;
/// The warm-up is over after this many windows in a row without a new low. One may be chance.
const STALLED_WINDOWS_MAX: u8 = 2;

/// The latencies of an endpoint, from its first answer until they stop falling.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WarmUp {
    /// The number and the total latency of the answers in the current window.
    answers: u32,
    total: Duration,
    lowest_mean: Option<Duration>,
    stalled_windows: u8,
    /// The highest latency of the first answers.
    initial: Duration,
}

impl WarmUp {
    /// Adds an answer. Returns whether the endpoint is still getting faster, and has never been far
    /// faster than this. A queue raises the latency, and so ends that.
    pub(super) fn explains(&mut self, latency: Duration) -> bool {
        if self.stalled_windows == STALLED_WINDOWS_MAX {
            return false;
        }
        (self.answers, self.total) = (self.answers + 1, self.total + latency);
        if self.lowest_mean.is_none() && self.answers <= WINDOW_ANSWERS / 4 {
            self.initial = self.initial.max(latency);
        }
        if self.answers == WINDOW_ANSWERS {
            let mean = self.total / self.answers;
            match self.lowest_mean {
                Some(lowest) if mean >= lowest - lowest / 50 => self.stalled_windows += 1,
                _ => (self.lowest_mean, self.stalled_windows) = (Some(mean), 0),
            }
            (self.answers, self.total) = (0, Duration::ZERO);
        }
        latency <= late_after(self.lowest_mean.unwrap_or(self.initial))
    }
}
