//! Duration counters of the writer's steps: the number of steps and their total time.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// How often the catalog writer has run one kind of step, and for how long in total.
#[derive(Debug, Default)]
pub struct StepTiming {
    count: AtomicU64,
    micros: AtomicU64,
}

impl StepTiming {
    /// Adds a step that took `time`.
    pub fn add(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.micros.fetch_add(micros, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of steps and their total time in microseconds.
    pub fn count_and_total_micros(&self) -> (u64, u64) {
        let count = self.count.load(Ordering::Relaxed);
        (count, self.micros.load(Ordering::Relaxed))
    }
}

/// Time spent by the catalog writer, per kind of input. Sending the resulting messages is counted
/// separately, in `send`.
#[derive(Debug, Default)]
pub struct WriterTimings {
    /// Time spent handling peers' messages.
    pub message: StepTiming,
    /// Time spent merging peers' states.
    pub merge: StepTiming,
    /// Time spent handling new or changed local instances.
    pub announce: StepTiming,
    /// Time spent handling removed or crashed local instances.
    pub withdraw: StepTiming,
    /// Time spent passing outgoing messages to gossip.
    pub send: StepTiming,
    /// Time spent on timer ticks, which among other things expire records and tombstones.
    pub expire: StepTiming,
}
