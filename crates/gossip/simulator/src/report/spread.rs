//! Aggregates the arrivals of many changes at many hosts to quantiles and a curve.
//!
//! Arrivals are counted in buckets, which take a few kilobytes per change for any number of hosts.
//! A bucket contains the delays above the previous edge, up to and including its own edge, so a
//! delay is never reported too short.

use std::{sync::LazyLock, time::Duration};

use super::{ChangePropagationStats, Quantiles, SlowestChangePropagation, SpreadCurvePoint};

/// Maximum number of recorded changes, which limits memory to some 40 MB.
pub(super) const RECORDED_CHANGES_MAX: usize = 4_096;

/// Width of the linear buckets in nanoseconds: 0.1 ms, fine enough for the delay of a network.
const LINEAR_BUCKET_WIDTH_NS: u64 = 100_000;
/// Number of histogram buckets of equal width. They cover delays up to 100 ms. Beyond that, each
/// bucket's upper edge is 1 % above the previous one.
const LINEAR_BUCKET_COUNT: u64 = 1_000;
/// Upper edge of the finite buckets, in nanoseconds: a day. Longer delays share the last bucket.
const BUCKET_EDGE_MAX_NS: u64 = 24 * 3600 * 1_000_000_000;

/// Keeps the curve short by thinning out points that are close together in time. A new point
/// replaces the last one if its time is less than this factor times the time of the second-to-last
/// point.
const POINT_TIME_RATIO_MIN: f64 = 1.02;
/// Shares of hosts, in thousandths, for which the curve always has a point, at the time when that
/// share is first reached.
const REQUIRED_SHARES_PER_MILLE: [u64; 3] = [500, 990, 999];

/// Upper edge of each bucket, in nanoseconds.
static BUCKET_EDGES_NS: LazyLock<Vec<u64>> = LazyLock::new(bucket_edges_ns);

/// Records changes and their arrivals. Times are virtual, since the start of the run; arrivals may
/// be recorded in any order.
#[derive(Debug)]
pub struct PropagationDelayRecorder {
    hosts_to_reach: u64,
    /// For each change, the time at which it was made and the delays of its arrivals. Indexed by
    /// the change's number.
    changes: Vec<(Duration, DelayHistogram)>,
    /// Arrivals of all changes together.
    all: DelayHistogram,
}

impl PropagationDelayRecorder {
    /// Creates a recorder. `hosts_to_reach` is the number of hosts that each change must reach,
    /// usually all but the host that made the change.
    pub fn new(hosts_to_reach: u32) -> Self {
        Self {
            hosts_to_reach: hosts_to_reach.into(),
            changes: Vec::new(),
            all: DelayHistogram::default(),
        }
    }

    /// Records a change made at `at` and returns its number; `None` if there are
    /// `RECORDED_CHANGES_MAX` changes already.
    pub fn record_change(&mut self, at: Duration) -> Option<usize> {
        let number = self.changes.len();
        (number < RECORDED_CHANGES_MAX).then(|| {
            self.changes.push((at, DelayHistogram::default()));
            number
        })
    }

    /// Records the arrival of `change` at one more host. Must be called once per host.
    ///
    /// # Panics
    /// If the simulation miscounts: the change is unknown or later than `at`, or has reached every
    /// host already.
    pub fn record_arrival(&mut self, change: usize, at: Duration) {
        let (made, delays) = &mut self.changes[change];
        assert!(
            at >= *made && delays.count < self.hosts_to_reach,
            "invariant: change {change} arrives once at each host, after it was made"
        );
        let delay_ns = u64::try_from((at - *made).as_nanos()).unwrap_or(u64::MAX);
        delays.record(delay_ns);
        self.all.record(delay_ns);
    }

    /// Returns statistics on how fast the recorded changes reached the hosts; `None` if no change
    /// was recorded.
    pub fn propagation_delay_stats(&self) -> Option<ChangePropagationStats> {
        let slowest_change = self.slowest_change()?;
        let pairs = self.hosts_to_reach * self.changes.len() as u64;
        let mut everywhere_ns: Vec<u64> = (self.changes.iter())
            .filter(|(_, delays)| delays.count == self.hosts_to_reach)
            .map(|(_, delays)| delays.max_ns)
            .collect();
        everywhere_ns.sort_unstable();
        Some(ChangePropagationStats {
            changes: self.changes.len(),
            hosts_to_reach: self.hosts_to_reach as usize,
            heard: self.all.count,
            missing: pairs - self.all.count,
            quantiles_ms: quantiles(self.all.count, |rank| self.all.delay_at_rank_ns(rank)),
            changes_everywhere: everywhere_ns.len(),
            everywhere_ms: quantiles(everywhere_ns.len() as u64, |rank| {
                everywhere_ns.get(rank as usize - 1).copied()
            }),
            slowest_change: Some(slowest_change),
            curve: self.all.cumulative_curve(pairs),
        })
    }

    fn slowest_change(&self) -> Option<SlowestChangePropagation> {
        let half = self.hosts_to_reach.div_ceil(2);
        let (number, delays, half_ns) = (self.changes.iter().enumerate())
            .map(|(number, (_, delays))| (number, delays, delays.delay_at_rank_ns(half)))
            .max_by_key(|(_, delays, half_ns)| (half_ns.unwrap_or(u64::MAX), delays.max_ns))?;
        Some(SlowestChangePropagation {
            change: number,
            p50_ms: half_ns.map(ns_to_ms),
            last_ms: (delays.count > 0).then(|| ns_to_ms(delays.max_ns)),
            missing: self.hosts_to_reach - delays.count,
        })
    }
}

/// Histogram of the delays between a change and its arrivals.
#[derive(Debug, Default)]
struct DelayHistogram {
    count: u64,
    max_ns: u64,
    /// Number of delays by bucket, up to the last non-empty one.
    buckets: Vec<u32>,
}

impl DelayHistogram {
    fn record(&mut self, delay_ns: u64) {
        let bucket = BUCKET_EDGES_NS.partition_point(|edge| *edge < delay_ns);
        if self.buckets.len() <= bucket {
            self.buckets.resize(bucket + 1, 0);
        }
        self.buckets[bucket] += 1;
        self.count += 1;
        self.max_ns = self.max_ns.max(delay_ns);
    }

    /// Returns an upper bound for the `rank`-th shortest delay, counting from 1: the upper edge of
    /// its bucket, capped at the exact maximum delay. `None` if fewer delays were recorded.
    fn delay_at_rank_ns(&self, rank: u64) -> Option<u64> {
        let mut seen = 0;
        let bucket = self.buckets.iter().position(|count| {
            seen += u64::from(*count);
            seen >= rank
        })?;
        Some(self.max_ns.min(BUCKET_EDGES_NS[bucket]))
    }

    /// Returns the cumulative curve of arrivals by delay, as a share of `pairs`, the total number
    /// of (change, host) pairs.
    fn cumulative_curve(&self, pairs: u64) -> Vec<SpreadCurvePoint> {
        let point = |ns, arrived: u64| SpreadCurvePoint {
            ms: ns_to_ms(ns),
            share: arrived as f64 / pairs as f64,
        };
        let marks = REQUIRED_SHARES_PER_MILLE.map(|mark| (mark * pairs).div_ceil(1_000));
        let mut points = Vec::new();
        let mut arrived = 0;
        let mut last_is_mark = true;
        for (bucket, &count) in (self.buckets.iter().enumerate()).filter(|(_, count)| **count > 0) {
            if points.is_empty() {
                let before_ns = bucket
                    .checked_sub(1)
                    .map_or(0, |before| BUCKET_EDGES_NS[before]);
                points.push(point(before_ns, 0));
            }
            let ranks = arrived + 1..=arrived + u64::from(count);
            arrived = *ranks.end();
            let next = point(self.max_ns.min(BUCKET_EDGES_NS[bucket]), arrived);
            match points.as_mut_slice() {
                [.., before, last]
                    if !last_is_mark && next.ms < before.ms * POINT_TIME_RATIO_MIN =>
                {
                    *last = next;
                }
                _ => points.push(next),
            }
            last_is_mark = marks.iter().any(|mark| ranks.contains(mark));
        }
        points
    }
}

/// Returns the upper edge of each bucket; the last one is unlimited.
fn bucket_edges_ns() -> Vec<u64> {
    let mut edges: Vec<u64> = (1..=LINEAR_BUCKET_COUNT)
        .map(|n| n * LINEAR_BUCKET_WIDTH_NS)
        .collect();
    let mut edge = LINEAR_BUCKET_COUNT * LINEAR_BUCKET_WIDTH_NS;
    while edge < BUCKET_EDGE_MAX_NS {
        edge += edge / 100;
        edges.push(edge);
    }
    edges.push(u64::MAX);
    edges
}

/// Returns the nearest-rank quantiles of `count` values, in milliseconds. `of_rank(n)` must return
/// the `n`-th smallest value in nanoseconds, counting from 1.
fn quantiles(count: u64, of_rank: impl Fn(u64) -> Option<u64>) -> Option<Quantiles> {
    let at = |thousandths: u64| of_rank((count * thousandths).div_ceil(1_000).max(1)).map(ns_to_ms);
    Some(Quantiles {
        p50: at(500)?,
        p90: at(900)?,
        p99: at(990)?,
        p99_9: at(999)?,
        max: at(1_000)?,
    })
}

fn ns_to_ms(ns: u64) -> f64 {
    ns as f64 / 1e6
}
