//! Calls that Envoy has counted, by service, from the statistics of its clusters (`/stats` of its administration interface).
//!
//! A cluster counts the responses of Envoy itself as well, and the agent configures no retries. Envoy measures whole
//! milliseconds until the end of a response, and adds them to its histograms every 5 s.

use std::{collections::BTreeMap, time::Duration};

use catalog::ProxyMode;
use net::percent_encoded;
use routes::{Route, Routes};
use serde::Deserialize;

use crate::calls::{Calls, Increase, Unit};

/// Selects the statistics of the agent's clusters that [`Stats::take_calls`] reads.
const FILTER: &str = r"^cluster\..*_\d+(_grpc)?\.upstream_(rq_(completed|5xx|active|time)|cx_(total|connect_fail|none_healthy|overflow|active))$";

/// Statistics at the last reading, by name. Buckets of histograms have their time as well.
pub(super) type LastStats = Increase<(String, Option<Duration>)>;

/// Response of `/stats?format=json`.
#[derive(Debug, Deserialize)]
pub(super) struct Stats {
    stats: Vec<Stat>,
}

/// A counter, a gauge, or all histograms.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Stat {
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
    totals: Vec<Bucket>,
}

/// Times in milliseconds.
#[derive(Debug, Deserialize)]
struct Bucket {
    lower_bound: f64,
    width: f64,
    count: u64,
}

/// Returns the path of the statistics. Envoy before 1.27 has no buckets, and rejects the request for them.
pub(super) fn path(with_buckets: bool) -> String {
    let buckets = if with_buckets {
        "&histogram_buckets=detailed"
    } else {
        ""
    };
    format!(
        "/stats?format=json&usedonly&filter={}{buckets}",
        percent_encoded(FILTER)
    )
}

impl Stats {
    /// Returns the calls since the `last` reading.
    pub(super) fn take_calls(self, last: &mut LastStats, routes: &Routes) -> Vec<Calls> {
        let (mut gauges, mut counters) = (Vec::new(), BTreeMap::new());
        for stat in self.stats {
            for Histogram { name, totals } in stat.histograms.details {
                for bucket in totals {
                    *counters.entry((name.clone(), bucket.middle())).or_default() += bucket.count;
                }
            }
            if !stat.name.ends_with("_active") {
                counters.insert((stat.name, None), stat.value);
            } else if stat.value > 0 {
                gauges.push(((stat.name, None), stat.value));
            }
        }
        let mut by_service = BTreeMap::<&str, Calls>::new();
        for ((name, time), count) in last.advance(counters).into_iter().chain(gauges) {
            let Some((route, stat)) = route_of(&name, routes) else {
                continue;
            };
            let unit = match route.mode {
                ProxyMode::Tcp => Unit::Connections,
                ProxyMode::Http | ProxyMode::Ws => Unit::Requests,
            };
            let (total, errors, open) = match (unit, stat) {
                (Unit::Requests, "rq_completed") | (Unit::Connections, "cx_total") => (count, 0, 0),
                (Unit::Requests, "rq_5xx") | (Unit::Connections, "cx_connect_fail") => {
                    (0, count, 0)
                }
                (Unit::Requests, "rq_active") | (Unit::Connections, "cx_active") => (0, 0, count),
                // Envoy has tried no endpoint.
                (Unit::Connections, "cx_none_healthy" | "cx_overflow") => (count, count, 0),
                (Unit::Requests, "rq_time") => (0, 0, 0),
                _ => continue,
            };
            let calls = by_service.entry(&route.service).or_default();
            calls.unit = calls.unit.max(unit);
            calls.total += total;
            calls.errors += errors;
            calls.open += open;
            if let Some(time) = time {
                calls.latency.record(time, count);
            }
        }
        let named = by_service.into_iter().map(|(service, calls)| Calls {
            service: service.to_owned(),
            ..calls
        });
        named.collect()
    }
}

impl Bucket {
    /// Envoy rounds times down, so a bucket is at least a millisecond wide.
    fn middle(&self) -> Option<Duration> {
        let millis = self.lower_bound + self.width.max(1.0) / 2.0;
        Duration::try_from_secs_f64(millis / 1e3).ok()
    }
}

/// Returns the route and the end of a name such as `cluster.web_80_grpc.upstream_rq_5xx`.
fn route_of<'a, 'b>(name: &'a str, routes: &'b Routes) -> Option<(&'b Route, &'a str)> {
    let (cluster, stat) = name.strip_prefix("cluster.")?.rsplit_once(".upstream_")?;
    Some((route_of_cluster(cluster, routes)?.1, stat))
}

/// Returns the ServicePort and the route of a cluster such as `web:80:grpc`, or `web_80_grpc`: Envoy replaces colons and other
/// signs in the names of statistics. The cluster of a former service at the port has no route.
pub(super) fn route_of_cluster<'a>(cluster: &str, routes: &'a Routes) -> Option<(u16, &'a Route)> {
    const SEPARATORS: [char; 2] = [':', '_'];
    let of_grpc = cluster.strip_suffix("grpc");
    let listener = of_grpc.and_then(|rest| rest.strip_suffix(SEPARATORS));
    let (service, port) = listener.unwrap_or(cluster).rsplit_once(SEPARATORS)?;
    let port = port.parse().ok()?;
    let route = routes.by_port.get(&port)?;
    (letters(service) == letters(&route.service)).then_some((port, route))
}

fn letters(name: &str) -> String {
    name.replace(|sign: char| !sign.is_ascii_alphanumeric(), "")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(last: &mut LastStats, counters: &[(&str, u64)], histograms: &Value) -> Vec<Calls> {
        let web = (80, "acme/web:1.2", ProxyMode::Http);
        let routes = crate::test_data::routes(&[web, (5432, "db", ProxyMode::Tcp)]);
        let stat = |(name, value): &(&str, u64)| json!({"name": format!("cluster.{name}"), "value": value});
        let histograms = json!({"histograms": histograms});
        let stats = counters.iter().map(stat).chain([histograms]);
        let stats = Stats::deserialize(json!({"stats": Value::from_iter(stats)})).unwrap();
        stats.take_calls(last, &routes)
    }

    #[test]
    fn clusters_of_a_service_add_up_by_its_mode() {
        let mut last = LastStats::default();
        // The histograms of an Envoy without buckets.
        let summary = json!({"supported_quantiles": [50], "computed_quantiles": []});
        let earlier = [("acme/web_1.2_80.upstream_rq_completed", 100)];
        assert_eq!(read(&mut last, &earlier, &summary), []);
        let counters = [
            ("acme/web_1.2_80.upstream_rq_completed", 110),
            ("acme/web_1.2_80.upstream_rq_5xx", 2),
            ("acme/web_1.2_80.upstream_cx_none_healthy", 2),
            ("acme/web_1.2_80.upstream_cx_active", 9),
            ("acme/web_1.2_80_grpc.upstream_rq_completed", 5),
            ("acme/web_1.2_80_grpc.upstream_rq_active", 1),
            ("former_80.upstream_rq_completed", 50),
            ("db_5432.upstream_cx_total", 7),
            ("db_5432.upstream_cx_connect_fail", 1),
            ("db_5432.upstream_cx_none_healthy", 3),
            ("db_5432.upstream_cx_active", 4),
        ];
        let calls = read(&mut last, &counters, &summary);
        let figures = calls
            .iter()
            .map(|calls| (calls.unit, calls.total, calls.errors, calls.open));
        let expected = [(Unit::Requests, 15, 2, 1), (Unit::Connections, 10, 4, 4)];
        assert_eq!(Vec::from_iter(figures), expected);
        assert_eq!(calls[0].service, "acme/web:1.2");
    }

    #[test]
    fn latency_is_the_increase_of_the_buckets() {
        let mut last = LastStats::default();
        let histograms = |fast: u64, slow: u64| {
            let totals = json!([
                {"lower_bound": 0, "width": 0, "count": fast},
                {"lower_bound": 120, "width": 10, "count": slow},
            ]);
            json!({"details": [{"name": "cluster.acme/web_1.2_80.upstream_rq_time", "totals": totals}]})
        };
        read(&mut last, &[], &histograms(10, 1000));
        let calls = read(&mut last, &[], &histograms(13, 1001));
        let mut expected = crate::calls::Histogram::default();
        expected.record(Duration::from_micros(500), 3);
        expected.record(Duration::from_millis(125), 1);
        assert_eq!(calls[0].latency, expected);
    }
}
