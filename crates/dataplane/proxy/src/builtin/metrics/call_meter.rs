//! Counters of the calls (requests or connections) from one source, or to one instance.
//! [`crate::builtin::meter_registry`] stores and reads them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crate::{
    calls::{AtomicHistogram, CallCountsFromClient, Histogram, InstanceIdentifier},
    lock,
};

/// The instance that currently has an endpoint's address, with the counters of the calls to it.
#[derive(Debug)]
pub(in crate::builtin) struct InstanceWithCallMeter {
    pub(in crate::builtin) name: InstanceIdentifier,
    /// The instance's call counters; `None` until its first call.
    pub(in crate::builtin) meter: Option<Arc<CallMeter>>,
}

/// Counts the calls (requests or connections) from one source to one port, or all calls to one
/// instance.
#[derive(Debug, Default)]
pub(in crate::builtin) struct CallMeter {
    total: AtomicU64,
    errors: AtomicU64,
    /// Histogram of response times, allocated on the first response.
    latency: OnceLock<Box<AtomicHistogram>>,
    /// The requests that are overdue (waiting too long for a response), as a count for each start
    /// time.
    overdue: Mutex<BTreeMap<Instant, u64>>,
}

impl CallMeter {
    pub(in crate::builtin) fn count_call(&self) {
        self.total.fetch_add(1, Relaxed);
    }

    pub(in crate::builtin) fn count_failed_call(&self) {
        self.errors.fetch_add(1, Relaxed);
    }

    /// Records how long a request waited for its response.
    pub(in crate::builtin) fn record_latency(&self, time: Duration) {
        self.latency.get_or_init(Box::default).record(time);
    }

    pub(in crate::builtin) fn add_overdue_request(&self, started: Instant) {
        *lock(&self.overdue).entry(started).or_default() += 1;
    }

    pub(in crate::builtin) fn remove_overdue_request(&self, started: Instant) {
        let mut overdue = lock(&self.overdue);
        match overdue.get_mut(&started) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(overdue.remove(&started)),
        }
    }

    /// Returns the counts, and resets them.
    pub(in crate::builtin) fn take_call_counts(&self) -> CallCountsFromClient {
        let mut waiting = Histogram::default();
        for (started, count) in &*lock(&self.overdue) {
            waiting.record(started.elapsed(), *count);
        }
        let latency = self.latency.get().map(|latency| latency.take());
        CallCountsFromClient {
            total: self.total.swap(0, Relaxed),
            errors: self.errors.swap(0, Relaxed),
            latency: latency.unwrap_or_default(),
            waiting,
            ..CallCountsFromClient::default()
        }
    }
}
