//! The calls that one host made in the last hour, kept in time slices that are merged as they age.
//! No I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    latest::{LatestCalls, OUTAGE_WINDOW, Stretch},
    report::{
        HostTrafficReport, RATE_CURVE_POINTS, RATE_CURVE_STEP, TrafficQuery,
        round_to_significant_digits,
    },
    table::{ServiceTrafficRow, TrafficTable},
};

/// Maximum memory for all time slices of a history, in bytes. Beyond it, the oldest slices are
/// dropped before they are an hour old.
const HISTORY_BYTES_MAX: usize = 16 << 20;
/// The part of [`HISTORY_BYTES_MAX`] that per-instance stats may use. Beyond it, the oldest slices
/// drop those stats, which leaves memory for their per-caller counts.
const INSTANCE_STATS_BYTES_MAX: usize = HISTORY_BYTES_MAX / 2;
const RETENTION_PERIOD: Duration = Duration::from_secs(3600);
/// A shorter time without counts is no gap in them. A companion takes a moment to connect.
const UNCOUNTED_TIME_MIN: Duration = Duration::from_secs(30);
/// As time slices age, neighbouring ones are merged into longer ones. Each entry is (minimum age,
/// length to merge up to). This gives about 70 slices in all.
const SLICE_LENGTHS_BY_AGE: [(Duration, Duration); 3] = [
    (Duration::from_secs(600), Duration::from_secs(300)),
    (Duration::from_secs(60), RATE_CURVE_STEP),
    (Duration::ZERO, Duration::from_secs(2)),
];

/// One host's calls in the last hour, divided into time slices. Cloning is cheap, because the
/// slices' tables are shared.
#[derive(Debug, Clone)]
pub(crate) struct TrafficHistory {
    /// Contiguous time slices, oldest first.
    slices: VecDeque<TimeSlice>,
    /// Time of the last sample.
    pub(crate) end: Instant,
    /// Gauges from the last sample: open connections, overdue requests and closed ports.
    open: Arc<TrafficTable>,
    /// The error, if a data plane could not be read for the last sample.
    pub(crate) last_error: Option<String>,
    /// The first and the last sample of the latest run in which calls were not counted.
    uncounted: Option<Range<Instant>>,
}

#[derive(Debug, Clone)]
struct TimeSlice {
    length: Duration,
    calls: Arc<TrafficTable>,
    bytes: usize,
    /// The part of `bytes` used by per-instance stats; `None` if those were dropped.
    instance_bytes: Option<usize>,
}

/// Result of reading all data planes once.
#[derive(Debug, Default)]
pub(crate) struct DataPlaneTrafficSample {
    /// Calls since the previous sample, without open connections.
    pub(crate) calls: TrafficTable,
    pub(crate) open: TrafficTable,
    pub(crate) error: Option<String>,
    /// Whether no data plane counts the calls at service ports.
    pub(crate) is_uncounted: bool,
}

impl TimeSlice {
    fn new(length: Duration, calls: &TrafficTable) -> Self {
        // Clone the table to shed its spare `Vec` capacity.
        let calls = Arc::new(calls.clone());
        Self {
            length,
            bytes: calls.heap_bytes(),
            instance_bytes: Some(calls.instance_rows_heap_bytes()),
            calls,
        }
    }

    fn drop_instance_stats(&mut self) {
        if self.instance_bytes.take().is_some() {
            Arc::make_mut(&mut self.calls).retain_instance_rows_for(|_| false);
            self.bytes = self.calls.heap_bytes();
        }
    }
}

impl TrafficHistory {
    pub(crate) fn new(start: Instant) -> Self {
        Self {
            slices: VecDeque::new(),
            end: start,
            open: Arc::default(),
            last_error: None,
            uncounted: None,
        }
    }

    pub(crate) fn add_sample(&mut self, at: Instant, sample: DataPlaneTrafficSample) {
        if sample.is_uncounted {
            let run = self.uncounted.take().filter(|run| run.end == self.end);
            self.uncounted = Some(run.map_or(at, |run| run.start)..at);
        }
        let length = at - std::mem::replace(&mut self.end, at);
        (self.open, self.last_error) = (sample.open.into(), sample.error);
        let mut kept = VecDeque::from([TimeSlice::new(length, &sample.calls)]);
        // How long ago the oldest slice in `kept` ended.
        let mut age = Duration::ZERO;
        while let Some(older) = self.slices.pop_back() {
            let newer = &mut kept[0];
            let is_due = |(from, length): &(Duration, Duration)| {
                age >= *from && older.length + newer.length <= *length * 5 / 4
            };
            if SLICE_LENGTHS_BY_AGE.iter().any(is_due) {
                let mut calls = Arc::unwrap_or_clone(older.calls);
                calls.merge_rows(newer.calls.rows());
                *newer = TimeSlice::new(older.length + newer.length, &calls);
                if older.instance_bytes.is_none() {
                    newer.drop_instance_stats();
                }
            } else {
                age += newer.length;
                kept.push_front(older);
            }
        }
        self.slices = kept;
        let mut instance_bytes = 0;
        for slice in self.slices.iter_mut().rev() {
            instance_bytes += slice.instance_bytes.unwrap_or(0);
            if instance_bytes > INSTANCE_STATS_BYTES_MAX {
                slice.drop_instance_stats();
            }
        }
        let mut bytes = 0;
        let fits = |(age, slice): &(Duration, &TimeSlice)| {
            bytes += slice.bytes;
            *age < RETENTION_PERIOD && bytes <= HISTORY_BYTES_MAX
        };
        let count = self.newest_first().take_while(fits).count();
        self.slices.drain(..self.slices.len() - count);
    }

    /// Builds this host's report for a query. It sums the time slices that lie mostly within the
    /// query's window, and always includes the newest slice.
    pub(crate) fn report(&self, query: &TrafficQuery) -> HostTrafficReport {
        let window = Duration::from_secs(query.window_seconds);
        let service = query.service.as_ref();
        let is_wanted = |row: &&ServiceTrafficRow| service.is_none_or(|name| *name == row.name);
        let (mut table, mut observed) = (TrafficTable::default(), Duration::ZERO);
        let mut without_instances = Duration::ZERO;
        table.merge_rows(self.open.rows().iter().filter(is_wanted));
        for (age, slice) in self.newest_first() {
            let rows = || slice.calls.rows().iter().filter(is_wanted);
            if age.is_zero() || age + slice.length / 2 < window {
                table.merge_rows(rows());
                observed += slice.length;
                if slice.instance_bytes.is_none() {
                    without_instances += slice.length;
                }
            }
            for (step, weight) in overlapped_steps(age, slice.length) {
                for row in rows() {
                    let curve = &mut table.row_or_insert(&row.name, row.unit).curve;
                    curve.resize(RATE_CURVE_POINTS, 0.0);
                    curve[step] += row.sum_over_callers(|caller| caller.total) as f32 * weight;
                }
            }
        }
        if service.is_none() {
            table.retain_instance_rows_for(|row| {
                row.has_errors() || query.instances_of.contains(&row.name)
            });
        }
        let mut services = table.into_rows();
        for rate in services.iter_mut().flat_map(|row| &mut row.curve) {
            *rate = round_to_significant_digits(f64::from(*rate), 3) as f32;
        }
        HostTrafficReport {
            seconds: observed.as_secs_f64(),
            instance_seconds: (!without_instances.is_zero())
                .then(|| (observed - without_instances).as_secs_f64()),
            trouble: self.last_error.clone(),
            uncounted: self.uncounted.as_ref().is_some_and(|run| {
                let was_long = run.end - run.start >= UNCOUNTED_TIME_MIN;
                run.end == self.end || (was_long && self.end - run.end < window)
            }),
            services,
            latest: self.latest_calls(is_wanted),
            guests: Vec::new(),
        }
    }

    fn latest_calls(
        &self,
        is_wanted: impl Fn(&&ServiceTrafficRow) -> bool,
    ) -> BTreeMap<String, LatestCalls> {
        let mut stretches = BTreeMap::<&str, Vec<_>>::new();
        for (age, slice) in self
            .newest_first()
            .take_while(|(age, _)| *age < OUTAGE_WINDOW)
        {
            for row in slice.calls.rows().iter().filter(&is_wanted) {
                let total = row.sum_over_callers(|caller| caller.total);
                stretches.entry(&row.name).or_default().push(Stretch {
                    age,
                    length: slice.length,
                    total: total.saturating_sub(row.unobserved),
                    errors: row.sum_over_callers(|caller| caller.errors),
                });
            }
        }
        let all = stretches.into_iter();
        let all = all.map(|(name, calls)| (name.to_owned(), LatestCalls::from_stretches(&calls)));
        all.filter(|(_, latest)| *latest != LatestCalls::default())
            .collect()
    }

    /// Iterates over the slices, newest first. Each comes with its age: the time from the slice's
    /// end to the last sample.
    fn newest_first(&self) -> impl Iterator<Item = (Duration, &TimeSlice)> {
        self.slices.iter().rev().scan(Duration::ZERO, |age, slice| {
            Some((std::mem::replace(age, *age + slice.length), slice))
        })
    }
}

/// Returns the index of each step of the rate curve that a time slice overlaps, with a weight.
/// Multiplying the slice's call count by the weight gives the calls per second that it adds to the
/// step.
fn overlapped_steps(age: Duration, length: Duration) -> impl Iterator<Item = (usize, f32)> {
    let ages = (0..).map(|number| RATE_CURVE_STEP * number);
    let steps = (0..RATE_CURVE_POINTS).rev().zip(ages);
    steps.filter_map(move |(step, end)| {
        let overlap = (age + length)
            .min(end + RATE_CURVE_STEP)
            .saturating_sub(age.max(end));
        let weight = overlap.div_duration_f32(length) / RATE_CURVE_STEP.as_secs_f32();
        (weight > 0.0).then_some((step, weight))
    })
}

#[cfg(test)]
mod tests {
    use proxy::calls::CallCountUnit;

    use super::*;
    use crate::table::{CallerTrafficRow, InstanceTrafficRow};

    /// Records `total` calls of one caller to each service after `seconds`.
    fn record(
        hour: &mut TrafficHistory,
        seconds: f64,
        services: &[String],
        caller: &str,
        total: u64,
    ) {
        let mut sample = DataPlaneTrafficSample::default();
        for service in services {
            sample
                .calls
                .row_or_insert(service, CallCountUnit::Requests)
                .merge_caller_row(&CallerTrafficRow {
                    name: caller.to_owned(),
                    total,
                    ..CallerTrafficRow::default()
                });
        }
        hour.add_sample(hour.end + Duration::from_secs_f64(seconds), sample);
    }

    fn report(hour: &TrafficHistory, window_seconds: u64) -> HostTrafficReport {
        hour.report(&TrafficQuery::new(window_seconds, None))
    }

    #[test]
    fn steady_rate_is_exact_after_a_day_of_irregular_readings() {
        let (mut hour, web) = (TrafficHistory::new(Instant::now()), ["web".to_owned()]);
        for tenths in [100_u32, 101, 20, 1, 21, 100, 3].repeat(2500) {
            let (seconds, total) = (f64::from(tenths) / 10.0, u64::from(tenths) * 10);
            record(&mut hour, seconds, &web, "shop", total);
            assert!(hour.slices.len() < 80, "{}", hour.slices.len());
        }
        for (window, tolerance) in [(10, 5.0), (60, 10.0), (600, 20.0), (3600, 190.0)] {
            let report = report(&hour, window);
            let (web, seconds) = (&report.services[0], report.seconds);
            assert!((seconds - window as f64).abs() <= tolerance, "{seconds}");
            assert_eq!((web.callers[0].total as f64 / seconds).round(), 100.0);
            assert_eq!(web.curve, [100.0; RATE_CURVE_POINTS]);
        }
    }

    #[test]
    fn call_expires_from_the_curve_then_from_the_callers() {
        let mut hour = TrafficHistory::new(Instant::now());
        record(&mut hour, 10.0, &["db".to_owned()], "backup", 1);
        let mut after_minutes = |minutes: usize, window| {
            (0..6 * minutes).for_each(|_| record(&mut hour, 10.0, &[], "", 0));
            let mut services = report(&hour, window).services;
            services
                .pop()
                .map(|row| (row.callers.len(), row.curve.len()))
        };
        assert_eq!(after_minutes(0, 10), Some((1, RATE_CURVE_POINTS)));
        assert_eq!(after_minutes(2, 60), Some((0, RATE_CURVE_POINTS)));
        assert_eq!(after_minutes(9, 60), None);
        assert_eq!(after_minutes(48, 3600), Some((1, 0)));
        assert_eq!(after_minutes(8, 3600), None);
    }

    #[test]
    fn many_instances_shorten_only_their_own_time() {
        let mut hour = TrafficHistory::new(Instant::now());
        for _ in 0..60 {
            let mut sample = DataPlaneTrafficSample::default();
            let row = sample.calls.row_or_insert("web", CallCountUnit::Requests);
            row.instances
                .extend((0..500).map(|number| InstanceTrafficRow {
                    id: format!("{number:01000}"),
                    total: 1,
                    ..InstanceTrafficRow::default()
                }));
            hour.add_sample(hour.end + Duration::from_secs(10), sample);
        }
        assert_eq!(report(&hour, 600).services[0].instances, []);
        let report = hour.report(&TrafficQuery::new(600, Some("web".to_owned())));
        let seconds = report.instance_seconds.unwrap();
        assert!(seconds < 400.0 && report.seconds == 600.0, "{seconds}");
        assert_eq!(report.services[0].instances[0].total as f64, seconds / 10.0);
    }

    #[test]
    fn memory_limit_shortens_the_observed_time() {
        let mut hour = TrafficHistory::new(Instant::now());
        let services = Vec::from_iter((0..300).map(|number| format!("{number:01000}")));
        for job in 0..120 {
            record(&mut hour, 10.0, &services, &format!("{job:01000}"), 1);
            let bytes: usize = hour.slices.iter().map(|slice| slice.bytes).sum();
            assert!(bytes <= HISTORY_BYTES_MAX);
        }
        let report = report(&hour, 3600);
        assert!((100.0..600.0).contains(&report.seconds));
        let callers = report.services[0].callers.len();
        assert_eq!(callers as f64, report.seconds / 10.0);
    }
}
