//! Latency histogram with logarithmic buckets. All hosts use the same buckets, so their histograms
//! can be summed, unlike percentiles.
//!
//! Bucket `n` begins at 2^(n/8) µs. Its midpoint is within 4.5 % of all its values. Bucket indexes
//! are sent between agents, and must stay the same in all versions.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use serde::{Deserialize, Serialize};

const BUCKETS_PER_DOUBLING: f32 = 8.0;
/// Number of buckets. The last one holds all times of 66 min or more.
const BUCKET_COUNT: usize = 1 << u8::BITS;

/// Sparse latency histogram: pairs of bucket index and count, sorted by index, without empty
/// buckets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u8, u64)>")]
pub struct Histogram(Vec<(u8, u64)>);

/// Latency histogram that many tasks can update concurrently.
#[derive(Debug)]
pub(crate) struct AtomicHistogram([AtomicU64; BUCKET_COUNT]);

impl Histogram {
    /// Records `count` calls that took `time`.
    pub fn record(&mut self, time: Duration, count: u64) {
        self.add_to_bucket(bucket_index(time), count);
    }

    /// Adds the counts of another histogram.
    pub fn add(&mut self, other: &Self) {
        for (bucket, count) in &other.0 {
            self.add_to_bucket(*bucket, *count);
        }
    }

    /// Number of recorded calls.
    pub fn count(&self) -> u64 {
        let counts = self.0.iter().map(|(_, count)| *count);
        counts.fold(0, u64::saturating_add)
    }

    /// Returns the latency quantile for `share`, such as 0.99 for the 99th percentile; `None` if
    /// the histogram is empty.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let (rank, mut seen) = ((self.count() as f64 * share).ceil(), 0.0);
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            seen += *count as f64;
            seen >= rank
        })?;
        let middle = (f64::from(*bucket) + 0.5) / f64::from(BUCKETS_PER_DOUBLING);
        Some(Duration::from_secs_f64(middle.exp2() / 1e6))
    }

    /// Returns the number of bytes allocated on the heap.
    pub fn heap_bytes(&self) -> usize {
        self.0.capacity() * size_of::<(u8, u64)>()
    }

    fn add_to_bucket(&mut self, bucket: u8, count: u64) {
        match self.0.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            Ok(index) => self.0[index].1 = self.0[index].1.saturating_add(count),
            Err(index) if count > 0 => self.0.insert(index, (bucket, count)),
            Err(_) => {}
        }
    }
}

/// Accepts buckets in any order.
impl From<Vec<(u8, u64)>> for Histogram {
    fn from(counts: Vec<(u8, u64)>) -> Self {
        let mut histogram = Self::default();
        histogram.add(&Self(counts));
        histogram
    }
}

impl Default for AtomicHistogram {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; BUCKET_COUNT])
    }
}

impl AtomicHistogram {
    pub(crate) fn record(&self, time: Duration) {
        self.0[usize::from(bucket_index(time))].fetch_add(1, Relaxed);
    }

    /// Returns the counts, and resets them.
    pub(crate) fn take(&self) -> Histogram {
        let buckets = (0..=u8::MAX).zip(&self.0);
        let used = buckets.filter(|(_, count)| count.load(Relaxed) > 0);
        let taken = used.map(|(bucket, count)| (bucket, count.swap(0, Relaxed)));
        Histogram(taken.collect())
    }
}

fn bucket_index(time: Duration) -> u8 {
    // The cast to `u8` saturates, so out-of-range times go to the first or last bucket.
    ((time.as_secs_f32() * 1e6).log2() * BUCKETS_PER_DOUBLING) as u8
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn quantiles_of_added_histograms_are_those_of_all_times(
            hosts in prop::collection::vec(prop::collection::vec(1..600_000_000_u64, 1..200), 1..6),
            share in 0.01..1.0_f64,
        ) {
            let mut sum = Histogram::default();
            for times in &hosts {
                let histogram = AtomicHistogram::default();
                times.iter().for_each(|micros| histogram.record(Duration::from_micros(*micros)));
                sum.add(&histogram.take());
                prop_assert_eq!(histogram.take().count(), 0);
            }
            let mut times = hosts.concat();
            times.sort_unstable();
            let exact = times[(times.len() as f64 * share).ceil() as usize - 1] as f64;
            let ratio = sum.quantile(share).unwrap().as_secs_f64() * 1e6 / exact;
            prop_assert!((0.955..1.045).contains(&ratio), "{ratio}");
        }
    }

    #[test]
    fn buckets_keep_their_numbers_and_are_read_in_any_order() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        histogram.record(Duration::MAX, 1);
        histogram.record(Duration::from_millis(1), 2);
        histogram.record(Duration::ZERO, 3);
        let json = serde_json::to_string(&histogram).unwrap();
        assert_eq!(json, "[[0,3],[79,2],[255,1]]");
        let shuffled = serde_json::from_str("[[255,1],[79,1],[9,0],[0,3],[79,1]]");
        assert_eq!(shuffled.ok(), Some(histogram));
    }
}
