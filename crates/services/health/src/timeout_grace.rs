//! The grace period of an instance whose checks time out. Pure.
//!
//! A check waits in the same queue as the clients, so a peak can make the checks of all instances
//! time out while each of them works. Such an instance is unhealthy, but is announced as
//! [late](catalog::InstanceRecord::is_late) for a short time. Routes use it if no instance is healthy.
//!
//! A timeout can also be how the check of an isolated primary says no. The grace period is
//! therefore short. Any answer that fails the check ends it, and so does any sign that a standby may
//! take over (`checker::peers`).

use std::time::Duration;

use tokio::time::Instant;

/// How long after its last passed check an instance can be late.
pub const TIMEOUT_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// The time that an instance has left to answer a check.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TimeoutGrace {
    until: Option<Instant>,
}

impl TimeoutGrace {
    /// Records a passed check. It starts a period only if the instance `is_healthy`: with
    /// `HealthCheckRise`, a single pass must not bring traffic to an instance that had none.
    pub(super) fn record_pass(&mut self, is_healthy: bool, now: Instant) {
        self.expire(now);
        if is_healthy || self.until.is_some() {
            self.until = Some(now + TIMEOUT_GRACE_PERIOD);
        }
    }

    /// Ends the period if its time is up.
    pub(super) fn expire(&mut self, now: Instant) {
        self.until.take_if(|until| *until <= now);
    }

    pub(super) fn end(&mut self) {
        self.until = None;
    }

    pub(super) fn ends_at(self) -> Option<Instant> {
        self.until
    }
}
