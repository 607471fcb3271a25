//! The calls in progress at an endpoint. The balancer counts them here, so that a call can end
//! without its lock.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub(in crate::builtin) struct Load {
    /// Open connections in tcp mode, otherwise requests in flight; including those that are still
    /// connecting.
    pub(in crate::builtin) open: AtomicU64,
    /// The open calls that do not wait for the endpoint: streams, and connections on which it has
    /// spoken last.
    pub(in crate::builtin) idle: AtomicU64,
    /// The highest number among the calls that have ended. Calls are numbered as they begin.
    pub(in crate::builtin) newest_ended: AtomicU64,
    /// The turns that the endpoint has to take before it gets another call out of turn.
    /// Upgrades have their own count, at index 1.
    pub(in crate::builtin) turns_owed: [AtomicI64; 2],
}

impl Load {
    pub(in crate::builtin) fn open(&self) -> u64 {
        self.open.load(Relaxed)
    }
}
