//! Polling of conditions, with a deadline.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Deadline for anything whose time is not promised. Only a failing test waits that long.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval for a condition that must hold for a whole period.
pub const POLL: Duration = Duration::from_millis(50);
/// Maximum polling interval of [`eventually`]. The interval is a fifth of the elapsed time, so that short waits stay
/// short and long ones use little CPU time.
const POLL_MAX: Duration = Duration::from_millis(200);

/// Polls a condition until it holds, and returns its value. The error of a poll is the missing condition. The panic
/// message has the last one. On drop, the lab adds the logs of all programs.
///
/// # Panics
/// When the condition does not hold `within` the time given. The gate allows at least
/// [`WAIT_TIMEOUT`].
pub fn eventually<T>(
    what: &str,
    within: Duration,
    mut look: impl FnMut() -> Result<T, String>,
) -> T {
    let (start, within) = (Instant::now(), crate::gate::deadline(within));
    loop {
        let missing = match look() {
            Ok(value) => return value,
            Err(missing) => missing,
        };
        assert!(
            start.elapsed() < within,
            "not within {within:?}: {what}; at the last look: {missing}"
        );
        thread::sleep(pause(start));
    }
}

/// Pause before the next poll of a condition, after waiting since `start`.
pub(crate) fn pause(start: Instant) -> Duration {
    (start.elapsed() / 5).clamp(Duration::from_millis(10), POLL_MAX)
}

/// Polls a condition for the whole `period`.
///
/// # Panics
/// As soon as it does not hold.
pub fn throughout(what: &str, period: Duration, mut look: impl FnMut() -> Result<(), String>) {
    let start = Instant::now();
    while start.elapsed() < period {
        if let Err(broken) = look() {
            panic!(
                "after {:?} no longer true: {what}: {broken}",
                start.elapsed()
            );
        }
        thread::sleep(POLL);
    }
}
