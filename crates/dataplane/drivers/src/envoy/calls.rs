//! Derives per-service call counts from Envoy's cluster statistics (`/stats` of its admin
//! interface).
//!
//! An Envoy cluster's counters include the responses that Envoy generates itself. A call
//! counts once, however many connects it takes, so the counters of single connects are not used.
//! Envoy measures the time to the end of a response in whole milliseconds, and updates its
//! histograms every 5 s.
//!
//! gRPC statuses and requests without a response appear only in the per-endpoint counters
//! (`/clusters`): see [`super::outcomes`].

use std::{collections::BTreeMap, time::Duration};

use catalog::ProxyMode;
use net::percent_encoded;
use routes::{Route, Routes};
use serde::Deserialize;

use super::{
    names::{is_grpc_cluster, route_of_cluster},
    outcomes::RecentOutcomes,
};
use proxy::calls::{
    CallCountUnit, CallCountsFromClient, CallCountsSample, CounterDeltas, UndetectableErrorKinds,
};

/// Regular expression for the names of the Envoy cluster statistics that
/// [`StatsResponse::calls_since_last_reading`] reads.
const CALL_STAT_NAME_REGEX: &str = r"^cluster\..*_\d+(_grpc)?\.upstream_(rq_(completed|total|retry|retry_limit_exceeded|retry_overflow|2xx|5xx|active|time)|cx_(connect_attempts_exceeded|protocol_error|none_healthy|overflow|active))$";

/// Counter values at the last reading, keyed by name and, for histogram buckets, by latency.
pub(super) type EnvoyCounterDeltaTracker = CounterDeltas<(String, Option<Duration>)>;

/// Response of `/stats?format=json`.
#[derive(Debug, Deserialize)]
pub(super) struct StatsResponse {
    stats: Vec<StatsEntry>,
}

/// One entry of Envoy's `/stats` response: a counter, a gauge, or the single entry that holds all
/// histograms.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StatsEntry {
    name: String,
    value: u64,
    histograms: Histograms,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Histograms {
    details: Vec<Histogram>,
}

#[derive(Debug, Deserialize)]
struct Histogram {
    name: String,
    #[serde(default)]
    totals: Vec<HistogramBucket>,
}

/// A histogram bucket. Bounds are in milliseconds.
#[derive(Debug, Deserialize)]
struct HistogramBucket {
    lower_bound: f64,
    width: f64,
    count: u64,
}

/// Returns the admin URL path that requests the statistics. `with_buckets` also asks for histogram
/// buckets, which makes Envoy before 1.27 reject the request.
pub(super) fn stats_url_path(with_buckets: bool) -> String {
    let buckets = if with_buckets {
        "&histogram_buckets=detailed"
    } else {
        ""
    };
    format!(
        "/stats?format=json&usedonly&filter={}{buckets}",
        percent_encoded(CALL_STAT_NAME_REGEX)
    )
}

impl StatsResponse {
    /// Returns the calls since the `last` reading, and updates `last`. `outcomes` adds the
    /// per-endpoint results, if Envoy's `/clusters` could be read.
    pub(super) fn calls_since_last_reading(
        self,
        last: &mut EnvoyCounterDeltaTracker,
        outcomes: Option<RecentOutcomes>,
        routes: &Routes,
    ) -> CallCountsSample {
        let (mut gauges, mut counters) = (Vec::new(), BTreeMap::new());
        for stat in self.stats {
            for Histogram { name, totals } in stat.histograms.details {
                for bucket in totals {
                    *counters
                        .entry((name.clone(), bucket.midpoint()))
                        .or_default() += bucket.count;
                }
            }
            if !stat.name.ends_with("_active") {
                counters.insert((stat.name, None), stat.value);
            } else if stat.value > 0 {
                gauges.push(((stat.name, None), stat.value));
            }
        }
        cap_protocol_errors(&mut counters);
        count_cancelled_grpc(&mut counters);
        let mut grpc_retries = BTreeMap::new();
        let mut clusters = BTreeMap::<u16, [CallCountsFromClient; 2]>::new();
        for ((name, time), count) in last.update_and_diff(counters).into_iter().chain(gauges) {
            let Some((cluster, stat)) = split_stat_name(&name) else {
                continue;
            };
            let Some((port, route)) = route_of_cluster(cluster, routes) else {
                continue;
            };
            let (total, errors, open) = match (call_unit(route), stat) {
                // Envoy counts an established connection of its TCP proxy as a request.
                (CallCountUnit::Requests, "rq_completed")
                | (CallCountUnit::Connections, "rq_total") => (count, 0, 0),
                (CallCountUnit::Requests, "rq_5xx" | "cx_protocol_error") => (0, count, 0),
                (CallCountUnit::Requests, "rq_active")
                | (CallCountUnit::Connections, "cx_active") => (0, 0, count),
                // These connections reached no endpoint.
                (
                    CallCountUnit::Connections,
                    "cx_connect_attempts_exceeded" | "cx_none_healthy" | "cx_overflow",
                ) => (count, count, 0),
                (CallCountUnit::Requests, "rq_retry") if is_grpc_cluster(cluster) => {
                    grpc_retries.insert(port, count);
                    continue;
                }
                (CallCountUnit::Requests, "rq_time") => (0, 0, 0),
                _ => continue,
            };
            let calls =
                &mut clusters.entry(port).or_default()[usize::from(is_grpc_cluster(cluster))];
            calls.total += total;
            calls.errors += errors;
            calls.open += open;
            if let Some(time) = time {
                calls.latency.record(time, count);
            }
        }
        let has_outcomes = outcomes.is_some();
        let RecentOutcomes { by_port, instances } = outcomes.unwrap_or_default();
        for (port, outcome) in by_port {
            let [plain, grpc] = clusters.entry(port).or_default();
            plain.total += outcome.abandoned;
            plain.errors += outcome.abandoned;
            // Both the cluster's and the endpoints' counters include failed connects, so a sum
            // would count those twice. Take the larger value, since only the cluster counts
            // requests that reach no endpoint. Only the endpoints count retried connects.
            let retries = grpc_retries.get(&port).copied().unwrap_or_default();
            grpc.errors = grpc.errors.max(outcome.grpc_errors.saturating_sub(retries));
        }
        let mut calls = Vec::new();
        for (port, [plain, grpc]) in clusters {
            let Some(route) = routes.by_port.get(&port) else {
                continue;
            };
            let unit = call_unit(route);
            let both = [
                (plain, UndetectableErrorKinds::NONE),
                (grpc, UndetectableErrorKinds::ENVOY_GRPC_ABORTS),
            ];
            let used = both
                .into_iter()
                .filter(|(counts, _)| *counts != CallCountsFromClient::default());
            calls.extend(used.map(|(counts, unseen)| CallCountsFromClient {
                service: route.service.clone(),
                unit,
                unseen: match unit {
                    CallCountUnit::Connections => UndetectableErrorKinds::ENVOY_ESTABLISHED_ERRORS,
                    CallCountUnit::Requests if has_outcomes => unseen,
                    CallCountUnit::Requests => UndetectableErrorKinds::ENVOY_WITHOUT_CLUSTER_STATS,
                },
                ..counts
            }));
        }
        CallCountsSample { calls, instances }
    }
}

/// Caps each cluster's `cx_protocol_error` count at its number of 2xx responses. The cap avoids
/// double counting: the only protocol errors that matter here are those that cut off the body of a
/// successful response, as all others already count as 5xx.
fn cap_protocol_errors(counters: &mut BTreeMap<(String, Option<Duration>), u64>) {
    let mut limited = Vec::new();
    for (key, count) in &*counters {
        if let Some(prefix) = key.0.strip_suffix("cx_protocol_error") {
            let successful = counters.get(&(format!("{prefix}rq_2xx"), None));
            limited.push((key.clone(), *count.min(successful.unwrap_or(&0))));
        }
    }
    counters.extend(limited);
}

/// Adds the gRPC calls that were cancelled before their response to the completed calls. Otherwise
/// they would not be counted at all, and a hung service would seem to have no callers.
fn count_cancelled_grpc(counters: &mut BTreeMap<(String, Option<Duration>), u64>) {
    // The sum of these counters is the number of started calls: those that were sent, those that
    // found no healthy endpoint, and those whose last connect failed.
    const STARTED_CALL_COUNTERS: [&str; 4] = [
        "rq_total",
        "cx_none_healthy",
        "rq_retry_limit_exceeded",
        "rq_retry_overflow",
    ];
    let mut begun = BTreeMap::<_, u64>::new();
    for ((name, _), count) in &*counters {
        if let Some((cluster, stat)) = split_stat_name(name)
            && is_grpc_cluster(cluster)
            && STARTED_CALL_COUNTERS.contains(&stat)
        {
            let key = (format!("cluster.{cluster}.upstream_rq_completed"), None);
            *begun.entry(key).or_default() += count;
        }
    }
    for (key, count) in begun {
        let completed = counters.entry(key).or_default();
        *completed = count.max(*completed);
    }
}

fn call_unit(route: &Route) -> CallCountUnit {
    match route.mode {
        ProxyMode::Tcp => CallCountUnit::Connections,
        ProxyMode::Http | ProxyMode::Ws => CallCountUnit::Requests,
    }
}

impl HistogramBucket {
    /// Returns the midpoint of the bucket's range. Envoy rounds times down to whole milliseconds,
    /// so every bucket is treated as at least 1 ms wide.
    fn midpoint(&self) -> Option<Duration> {
        let millis = self.lower_bound + self.width.max(1.0) / 2.0;
        Duration::try_from_secs_f64(millis / 1e3).ok()
    }
}

/// Splits a stat name such as `cluster.web_80_grpc.upstream_rq_5xx` into its cluster
/// (`web_80_grpc`) and statistic (`rq_5xx`).
fn split_stat_name(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("cluster.")?.rsplit_once(".upstream_")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(
        last: &mut EnvoyCounterDeltaTracker,
        counters: &[(&str, u64)],
        histograms: &Value,
    ) -> Vec<CallCountsFromClient> {
        let web = (80, "acme/web:1.2", ProxyMode::Http);
        let routes = proxy::test_data::routes(&[web, (5432, "db", ProxyMode::Tcp)]);
        let stat = |(name, value): &(&str, u64)| json!({"name": format!("cluster.{name}"), "value": value});
        let histograms = json!({"histograms": histograms});
        let stats = counters.iter().map(stat).chain([histograms]);
        let stats = StatsResponse::deserialize(json!({"stats": Value::from_iter(stats)})).unwrap();
        stats.calls_since_last_reading(last, None, &routes).calls
    }

    #[test]
    fn clusters_are_counted_by_the_mode_of_their_service() {
        let mut last = EnvoyCounterDeltaTracker::default();
        // The histograms of an Envoy without buckets.
        let summary = json!({"supported_quantiles": [50], "computed_quantiles": []});
        let earlier = [("acme/web_1.2_80.upstream_rq_completed", 100)];
        assert_eq!(read(&mut last, &earlier, &summary), []);
        let counters = [
            ("acme/web_1.2_80.upstream_rq_completed", 110),
            ("acme/web_1.2_80.upstream_rq_5xx", 2),
            ("acme/web_1.2_80.upstream_rq_2xx", 8),
            ("acme/web_1.2_80.upstream_cx_protocol_error", 1),
            ("acme/web_1.2_80.upstream_cx_none_healthy", 2),
            ("acme/web_1.2_80.upstream_cx_active", 9),
            ("acme/web_1.2_80_grpc.upstream_rq_completed", 5),
            ("acme/web_1.2_80_grpc.upstream_rq_active", 1),
            ("former_80.upstream_rq_completed", 50),
            ("db_5432.upstream_rq_total", 6),
            ("db_5432.upstream_cx_connect_attempts_exceeded", 1),
            ("db_5432.upstream_cx_none_healthy", 3),
            ("db_5432.upstream_cx_active", 4),
        ];
        let calls = read(&mut last, &counters, &summary);
        let figures = calls
            .iter()
            .map(|calls| (calls.unit, calls.total, calls.errors, calls.open));
        let expected = [
            (CallCountUnit::Requests, 10, 3, 0),
            (CallCountUnit::Requests, 5, 0, 1),
            (CallCountUnit::Connections, 10, 4, 4),
        ];
        assert_eq!(Vec::from_iter(figures), expected);
        assert_eq!(calls[0].service, "acme/web:1.2");
    }

    #[test]
    fn grpc_calls_without_a_response_are_calls() {
        let mut last = EnvoyCounterDeltaTracker::default();
        read(&mut last, &[], &json!({}));
        let hanging = [("acme/web_1.2_80_grpc.upstream_rq_total", 10)];
        assert_eq!(read(&mut last, &hanging, &json!({}))[0].total, 10);
        let answered = [
            ("acme/web_1.2_80_grpc.upstream_rq_total", 13),
            ("acme/web_1.2_80_grpc.upstream_rq_completed", 3),
        ];
        assert_eq!(read(&mut last, &answered, &json!({}))[0].total, 3);
    }

    #[test]
    fn retried_connect_of_a_grpc_call_is_no_error() {
        let routes = proxy::test_data::routes(&[(80, "web", ProxyMode::Http)]);
        let mut last = EnvoyCounterDeltaTracker::default();
        read(&mut last, &[], &json!({}));
        let stats = json!({"stats": [
            {"name": "cluster.web_80_grpc.upstream_rq_total", "value": 10},
            {"name": "cluster.web_80_grpc.upstream_rq_retry", "value": 3},
        ]});
        let mut outcomes = RecentOutcomes::default();
        outcomes.by_port.entry(80).or_default().grpc_errors = 4;
        let stats = StatsResponse::deserialize(stats).unwrap();
        let sample = stats.calls_since_last_reading(&mut last, Some(outcomes), &routes);
        assert_eq!((sample.calls[0].total, sample.calls[0].errors), (10, 1));
    }

    #[test]
    fn latency_is_the_increase_of_the_buckets() {
        let mut last = EnvoyCounterDeltaTracker::default();
        let histograms = |fast: u64, slow: u64| {
            let totals = json!([
                {"lower_bound": 0, "width": 0, "count": fast},
                {"lower_bound": 120, "width": 10, "count": slow},
            ]);
            json!({"details": [{"name": "cluster.acme/web_1.2_80.upstream_rq_time", "totals": totals}]})
        };
        read(&mut last, &[], &histograms(10, 1000));
        let calls = read(&mut last, &[], &histograms(13, 1001));
        let mut expected = proxy::calls::Histogram::default();
        expected.record(Duration::from_micros(500), 3);
        expected.record(Duration::from_millis(125), 1);
        assert_eq!(calls[0].latency, expected);
    }
}
