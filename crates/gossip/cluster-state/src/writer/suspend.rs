//! Detects system suspends: the total time that this machine has been suspended, and whether the
//! writer has noticed. `Instant` stops while a machine is suspended; this module reads a clock that
//! does not. The `state_machine` module decides what to do after a suspend.
//!
//! Tombstones are kept for 3 h. A host that slept for more than an hour could revive deleted
//! records, so it drops all records of other hosts and requests them from a member. Until the
//! response arrives, readers see the services of this host alone. Short sleeps add up until an
//! exchange finds both sides equal.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

use crate::state_machine::RESYNC_PAUSE_MIN;

/// The clock that includes time spent suspended.
#[cfg(target_os = "linux")]
const BOOT_TIME: ClockId = ClockId::Boottime;
/// On other systems, the monotonic clock includes time spent suspended.
#[cfg(not(target_os = "linux"))]
const BOOT_TIME: ClockId = ClockId::Monotonic;

/// Detects system suspends by comparing the time since boot, which includes them, with the
/// monotonic clock, which does not.
#[derive(Debug)]
pub struct SuspendDetector {
    boot: Duration,
    monotonic: Instant,
    /// Time since boot at the writer's latest input, in seconds.
    last_activity_secs: AtomicU64,
}

impl SuspendDetector {
    /// Creates a detector that measures suspends from now on.
    pub fn new() -> Self {
        let boot = time_since_boot();
        Self {
            boot,
            monotonic: Instant::now(),
            last_activity_secs: AtomicU64::new(boot.as_secs()),
        }
    }

    /// Records that the writer handles an input, which it does at least once a minute. Returns the
    /// total time that the machine has been suspended since the start.
    pub fn update_suspended_time(&self, now: Instant) -> Duration {
        let boot = time_since_boot();
        self.last_activity_secs
            .store(boot.as_secs(), Ordering::Relaxed);
        let monotonic = now.saturating_duration_since(self.monotonic);
        boot.saturating_sub(self.boot).saturating_sub(monotonic)
    }

    /// Whether the process has been stopped or suspended for so long that the last published
    /// catalog must not be sent to peers. Stays `true` until the catalog writer handles its next
    /// input, at which point the writer notices the suspend.
    pub fn was_suspended_too_long(&self) -> bool {
        let seen = Duration::from_secs(self.last_activity_secs.load(Ordering::Relaxed));
        exceeds_suspend_limit(seen, time_since_boot())
    }
}

impl Default for SuspendDetector {
    fn default() -> Self {
        Self::new()
    }
}

fn exceeds_suspend_limit(seen: Duration, now: Duration) -> bool {
    now.saturating_sub(seen) >= RESYNC_PAUSE_MIN
}

/// Time since the boot of this host.
pub fn time_since_boot() -> Duration {
    Duration::try_from(clock_gettime(BOOT_TIME)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_machine_has_no_suspended_time() {
        let awake = SuspendDetector::new();
        assert!(awake.update_suspended_time(Instant::now()) < Duration::from_secs(1));
        assert!(!awake.was_suspended_too_long());
    }

    #[test]
    fn gap_in_the_monotonic_clock_is_suspended_time() {
        let now = Instant::now();
        let before = time_since_boot();
        // As if the process had started with the machine, and the monotonic clock had stopped
        // since.
        let awake = SuspendDetector {
            boot: Duration::ZERO,
            monotonic: now,
            last_activity_secs: AtomicU64::new(0),
        };
        let missed = awake.update_suspended_time(now);
        assert!(missed >= before && missed <= time_since_boot());
        assert!(awake.update_suspended_time(now + missed * 2).is_zero());
    }

    #[test]
    fn hour_without_input_counts_as_suspended() {
        let seen = Duration::from_secs(500);
        let second = Duration::from_secs(1);
        assert!(!exceeds_suspend_limit(
            seen,
            seen + RESYNC_PAUSE_MIN - second
        ));
        assert!(exceeds_suspend_limit(seen, seen + RESYNC_PAUSE_MIN));
    }
}
