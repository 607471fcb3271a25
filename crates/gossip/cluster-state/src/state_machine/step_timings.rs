//! Duration counters of the writer's steps: the number of steps and their total time.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Counter of one kind of step.
#[derive(Debug, Default)]
pub struct Timing {
    count: AtomicU64,
    micros: AtomicU64,
}

impl Timing {
    /// Adds a step that took `time`.
    pub fn add(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.micros.fetch_add(micros, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of steps and their total time in microseconds.
    pub fn read(&self) -> (u64, u64) {
        let count = self.count.load(Ordering::Relaxed);
        (count, self.micros.load(Ordering::Relaxed))
    }
}

/// The timed steps. Each includes all its consequences except sending.
#[derive(Debug, Default)]
pub struct Timings {
    /// Handling a peer's message.
    pub message: Timing,
    /// Merging a peer's state.
    pub merge: Timing,
    /// Handling an update of a local instance that exists.
    pub announce: Timing,
    /// Handling the removal of a local instance.
    pub withdraw: Timing,
    /// Passing outgoing messages to gossip.
    pub send: Timing,
    /// Expiring records and tombstones.
    pub expire: Timing,
}
