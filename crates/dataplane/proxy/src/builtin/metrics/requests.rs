//! Request metrics: responses by class, failures, and a latency histogram.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use crate::builtin::{EndpointRequestMetrics, LATENCY_BUCKET_BOUNDS_MICROS};

/// Cumulative request metrics of one endpoint.
#[derive(Debug, Default)]
pub(in crate::builtin) struct RequestMetrics {
    classes: [AtomicU64; 5],
    failed: AtomicU64,
    buckets: [AtomicU64; LATENCY_BUCKET_BOUNDS_MICROS.len() + 1],
    sum_micros: AtomicU64,
}

impl RequestMetrics {
    /// Counts a response by its status class, and records its `latency`: the time until its head
    /// arrived.
    pub(in crate::builtin) fn record_response(&self, status: u16, latency: Duration) {
        let class = usize::from(status / 100).clamp(1, 5) - 1;
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let bucket = LATENCY_BUCKET_BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        self.classes[class].fetch_add(1, Relaxed);
        self.buckets[bucket].fetch_add(1, Relaxed);
        self.sum_micros.fetch_add(micros, Relaxed);
    }

    /// Records a request without a response.
    pub(in crate::builtin) fn record_failure(&self) {
        self.failed.fetch_add(1, Relaxed);
    }

    pub(in crate::builtin) fn status(&self) -> EndpointRequestMetrics {
        let read = |counter: &AtomicU64| counter.load(Relaxed);
        EndpointRequestMetrics {
            by_class: self.classes.each_ref().map(read),
            failed: read(&self.failed),
            buckets: self.buckets.each_ref().map(read),
            sum_micros: read(&self.sum_micros),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_counted_by_class_and_latency() {
        let figures = RequestMetrics::default();
        figures.record_response(200, Duration::from_micros(500));
        figures.record_response(204, Duration::from_micros(501));
        figures.record_response(503, Duration::from_secs(60));
        figures.record_failure();
        let status = figures.status();
        assert_eq!(status.by_class, [0, 2, 0, 0, 1]);
        assert_eq!(status.failed, 1);
        assert_eq!((status.buckets[0], status.buckets[1]), (1, 1));
        assert_eq!(status.buckets.last(), Some(&1), "beyond the last bound");
        assert_eq!(status.sum_micros, 60_001_001);
    }
}
