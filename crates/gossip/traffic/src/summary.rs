//! Sums the reports of all hosts into one summary. No I/O. These types are the response of
//! `/api/v2/traffic`, so JSON keys may be added but never changed.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use catalog::Timestamp;
use proxy::calls::{CallCountUnit, Histogram, UndetectableErrorKinds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    latest::LatestCalls,
    report::{HostTrafficReport, RATE_CURVE_POINTS, RATE_CURVE_STEP, round_to_significant_digits},
    table::{CallerKind, CallerTrafficRow, InstanceTrafficRow, ServiceTrafficRow, TrafficTable},
};

/// Minimum share and number of errors at which a service, version or instance counts as failing.
const FAILING_ERROR_SHARE_MIN: f64 = 0.05;
const FAILING_ERROR_COUNT_MIN: u64 = 3;

/// Calls to the services, summed over all hosts. A call is a request, a connection in `tcp` mode,
/// or a UDP session.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TrafficSummary {
    /// Time of the summary.
    pub at: Timestamp,
    /// Length of the time window that the summary covers.
    pub window_seconds: u64,
    /// How long the agent serves this summary before it computes a new one. Grows with the
    /// cluster's size.
    pub refresh_ms: u64,
    /// Length of one step of each service's `curve`.
    pub curve_step_seconds: u64,
    /// All hosts, by name.
    pub hosts: Vec<HostTrafficCoverage>,
    /// Services with open connections, or with calls in the window or in the last ten minutes,
    /// sorted by name.
    pub services: Vec<ServiceTraffic>,
}

/// How completely the summary covers one host. Each host reports the calls that its own clients
/// made.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "TrafficHost")]
pub struct HostTrafficCoverage {
    /// Name of the host.
    pub name: String,
    /// Time that the host's stats cover: about the window, or less if its agent has just started.
    pub seconds: f64,
    /// Why the host contributed no stats; otherwise null.
    pub missing: Option<String>,
    /// Why one of the host's data planes cannot be read; otherwise null.
    pub trouble: Option<String>,
    /// True if the host has no data plane that counts the calls at its service ports, or had none for
    /// a part of the window; otherwise missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uncounted: bool,
    /// Whether the host has requests whose latency is unknown.
    pub lacks_latency: bool,
    /// Whether the host has calls whose callers are unknown.
    pub lacks_callers: bool,
    /// Names of the guests that are connected to the host now; missing if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub guests: Vec<String>,
}

/// Calls to one service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServiceTraffic {
    /// Name of the service.
    pub name: String,
    /// Whether the service's calls are requests or connections.
    pub unit: CallCountUnit,
    /// Number of calls.
    pub total: u64,
    /// Calls per second.
    pub per_second: f64,
    /// Calls that failed: with an HTTP status of 500 or above or a gRPC error, abandoned by the
    /// client, cut off, or refused.
    pub errors: u64,
    /// Share of the calls that failed, from 0 to 1; null if there are no calls whose errors a data
    /// plane can see.
    pub error_share: Option<f64>,
    /// Whether at least 5 % of the calls, and at least 3, have failed in the window or in the last
    /// 10 s. Also true while most calls of one host fail.
    pub failing: bool,
    /// Share of the calls of the last 10 s that failed; missing if there were none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest_error_share: Option<f64>,
    /// The hosts whose calls fail while those of other hosts succeed; missing if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing_from: Vec<String>,
    /// True if the service is `failing`, but each host that had errors has made only successful calls
    /// in the last 10 s; otherwise missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub recovered: bool,
    /// True if the service's `condition` is `down`, or if it has no instance left and its calls
    /// fail; otherwise missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
    /// Descriptions of the kinds of errors that a data plane cannot detect for this service. Each
    /// is a phrase that completes the sentence "Errors of this service do not include …".
    pub unseen_errors: Vec<String>,
    /// Requests that have been waiting for a response for over a second. The percentiles include
    /// their time so far.
    pub waiting: u64,
    /// Connections that are open now.
    pub open: u64,
    /// Median time until the response headers, accurate to 4.5 %; null if unknown.
    pub p50_ms: Option<f64>,
    /// 99th percentile of the time until the response headers; null if unknown.
    pub p99_ms: Option<f64>,
    /// Share of the calls whose latency is known.
    pub timed_share: f64,
    /// Calls per second in the last ten minutes, the oldest first.
    pub curve: Vec<f64>,
    /// Callers of the service, the busiest first.
    pub callers: Vec<CallerTraffic>,
    /// Instances that had calls, sorted by host and ID. Empty unless the service has errors, or the
    /// request names it.
    pub instances: Vec<InstanceTraffic>,
    /// The stats of `instances`, summed by version.
    pub versions: Vec<VersionTraffic>,
}

/// Calls that ended at one instance: those that it responded to, and failed calls for which it was
/// the last instance tried.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct InstanceTraffic {
    /// Host of the instance.
    pub host: String,
    /// ID of the instance.
    pub id: String,
    /// Tag of the instance's image; empty if there is none.
    pub version: String,
    /// Number of calls.
    pub total: u64,
    /// Calls per second.
    pub per_second: f64,
    /// Calls that failed.
    pub errors: u64,
    /// Share of the calls that failed, from 0 to 1; null if unknown.
    pub error_share: Option<f64>,
    /// Requests that have been waiting for the instance's response for over a second.
    pub waiting: u64,
    /// Median time until the response headers; null if unknown.
    pub p50_ms: Option<f64>,
    /// 99th percentile of the time until the response headers; null if unknown.
    pub p99_ms: Option<f64>,
    /// Whether at least 5 % of the calls, and at least 3, have failed.
    pub failing: bool,
}

/// Calls that ended at the instances of one version.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VersionTraffic {
    /// Image tag of the instances; empty if there is none.
    pub version: String,
    /// Number of calls.
    pub total: u64,
    /// Calls per second.
    pub per_second: f64,
    /// Calls that failed.
    pub errors: u64,
    /// Share of the calls that failed, from 0 to 1; null if unknown.
    pub error_share: Option<f64>,
    /// Median time until the response headers; null if unknown.
    pub p50_ms: Option<f64>,
    /// 99th percentile of the time until the response headers; null if unknown.
    pub p99_ms: Option<f64>,
    /// Whether at least 5 % of the calls, and at least 3, have failed.
    pub failing: bool,
}

/// Calls of one caller to one service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CallerTraffic {
    /// Kind of the caller.
    pub kind: CallerKind,
    /// Name of the calling service or host.
    pub name: String,
    /// True for a host that is a guest; otherwise missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub guest: bool,
    /// Number of calls.
    pub total: u64,
    /// Calls per second.
    pub per_second: f64,
    /// Calls that failed.
    pub errors: u64,
    /// Connections that are open now.
    pub open: u64,
}

/// Name of a host, with its report or the reason why there is none.
pub(crate) type HostReportResult = (String, Result<HostTrafficReport, String>);

/// One host's calls to one service.
struct HostCalls<'a> {
    host: &'a str,
    row: &'a ServiceTrafficRow,
    latest: LatestCalls,
}

impl TrafficSummary {
    pub(crate) fn from_responses(
        at: Timestamp,
        window_seconds: u64,
        refresh: Duration,
        responses: &[HostReportResult],
    ) -> Self {
        let (mut table, mut rates) = (TrafficTable::default(), HashMap::new());
        let mut instance_rates = HashMap::new();
        let mut by_host = HashMap::<&str, Vec<HostCalls<'_>>>::new();
        for (host, report) in responses {
            let Ok(report) = report else { continue };
            table.merge_rows(&report.services);
            // Each host's report covers a period of different length, so compute the rates per host
            // and add them up, instead of dividing the summed totals.
            for row in &report.services {
                by_host.entry(&row.name).or_default().push(HostCalls {
                    host,
                    row,
                    latest: report.latest.get(&row.name).copied().unwrap_or_default(),
                });
                for caller in &row.callers {
                    let rate = rates.entry((&*row.name, caller.kind, &*caller.name));
                    *rate.or_insert(0.0) += caller.total as f64 / report.seconds.max(1.0);
                }
                let seconds = report.instance_seconds.unwrap_or(report.seconds);
                for instance in &row.instances {
                    let rate = instance_rates.entry((&*row.name, instance.sort_key()));
                    *rate.or_insert(0.0) += instance.total as f64 / seconds.max(1.0);
                }
            }
        }
        let service = |row: &ServiceTrafficRow| {
            let rate = |caller: &CallerTrafficRow| rates[&(&*row.name, caller.kind, &*caller.name)];
            let mut service = ServiceTraffic::from_row(row, rate);
            service.add_instances(&row.instances, |instance| {
                instance_rates[&(&*row.name, instance.sort_key())]
            });
            service.add_latest_calls(&by_host[&*row.name]);
            service
        };
        let mut hosts = Vec::from_iter(responses.iter().map(HostTrafficCoverage::from_response));
        hosts.sort_by(|left, right| left.name.cmp(&right.name));
        Self {
            at,
            window_seconds,
            refresh_ms: u64::try_from(refresh.as_millis()).unwrap_or(u64::MAX),
            curve_step_seconds: RATE_CURVE_STEP.as_secs(),
            hosts,
            services: table.rows().iter().map(service).collect(),
        }
    }
}

impl HostTrafficCoverage {
    fn from_response((name, response): &HostReportResult) -> Self {
        let empty = HostTrafficReport::default();
        let report = response.as_ref().unwrap_or(&empty);
        let mut callers = report.services.iter().flat_map(|row| &row.callers);
        // Report missing latencies only if some callers are unknown. The data planes that cannot
        // measure latency are exactly those that cannot identify callers. On any other data plane,
        // a missing latency just means that the response has not begun yet.
        let is_untimed = |row: &ServiceTrafficRow| {
            let is_unknown = |caller: &CallerTrafficRow| caller.kind == CallerKind::Unknown;
            let has_unknown =
                row.sum_over_callers(|caller| caller.total * u64::from(is_unknown(caller))) > 0;
            row.unit == CallCountUnit::Requests && has_unknown && row.latency.count() == 0
        };
        Self {
            name: name.clone(),
            seconds: (report.seconds * 10.0).round() / 10.0,
            missing: response.as_ref().err().cloned(),
            trouble: report.trouble.clone(),
            uncounted: report.uncounted,
            lacks_latency: report.services.iter().any(is_untimed),
            lacks_callers: callers.any(|caller| caller.kind == CallerKind::Unknown),
            guests: report.guests.clone(),
        }
    }
}

impl ServiceTraffic {
    fn from_row(row: &ServiceTrafficRow, rate: impl Fn(&CallerTrafficRow) -> f64) -> Self {
        let (total, errors) = (
            row.sum_over_callers(|caller| caller.total),
            row.sum_over_callers(|caller| caller.errors),
        );
        // Cap shares at 1, because a response may fall inside the time window while its request
        // does not.
        let share =
            |part: u64| round_to_significant_digits((part as f64 / total as f64).min(1.0), 4);
        let error_share = error_share(errors, total, row.unobserved);
        let mut callers = Vec::from_iter(row.callers.iter().map(|caller| CallerTraffic {
            kind: caller.kind,
            name: caller.name.clone(),
            guest: caller.guest,
            total: caller.total,
            per_second: round_to_significant_digits(rate(caller), 4),
            errors: caller.errors,
            open: caller.open,
        }));
        callers.sort_by_key(|caller| std::cmp::Reverse((caller.total, caller.open)));
        let curve = row.curve.iter().chain(std::iter::repeat(&0.0));
        let curve = curve.map(|rate| round_to_significant_digits(f64::from(*rate), 3));
        Self {
            name: row.name.clone(),
            unit: row.unit,
            total,
            per_second: round_to_significant_digits(row.callers.iter().map(rate).sum(), 4),
            errors,
            error_share,
            failing: exceeds_error_thresholds(errors, error_share),
            unseen_errors: row.unseen.descriptions(),
            waiting: row.waiting,
            open: row.sum_over_callers(|caller| caller.open),
            p50_ms: latency_quantile_ms(&row.latency, 0.5),
            p99_ms: latency_quantile_ms(&row.latency, 0.99),
            timed_share: match total {
                0 => 0.0,
                _ => share(row.latency.count()),
            },
            curve: curve.take(RATE_CURVE_POINTS).collect(),
            callers,
            ..Self::default()
        }
    }

    /// Whether a host cannot count the connections that it refuses at the service's closed port.
    pub fn misses_refusals(&self) -> bool {
        self.misses(UndetectableErrorKinds::REFUSED_CONNECTIONS)
    }

    /// Whether the kernel data plane of a host carries calls, whose errors it cannot see.
    pub fn has_direct_connections(&self) -> bool {
        self.misses(UndetectableErrorKinds::ANY_ERROR_IN_KERNEL_PLANE)
    }

    fn misses(&self, kinds: UndetectableErrorKinds) -> bool {
        let descriptions = kinds.descriptions();
        self.unseen_errors
            .iter()
            .any(|kind| descriptions.contains(kind))
    }

    /// Completes the verdict on the window with what the hosts see now.
    fn add_latest_calls(&mut self, hosts: &[HostCalls<'_>]) {
        let sum = |count: fn(LatestCalls) -> u64| {
            let counts = hosts.iter().map(|calls| count(calls.latest));
            counts.fold(0, u64::saturating_add)
        };
        let errors = sum(|latest| latest.errors);
        self.latest_error_share = error_share(errors, sum(|latest| latest.total), 0);
        let in_outage = hosts.iter().filter(|calls| calls.latest.outage);
        self.failing |= exceeds_error_thresholds(errors, self.latest_error_share)
            || in_outage.clone().next().is_some();
        if hosts.iter().any(|calls| calls.latest.all_succeed()) {
            self.failing_from = in_outage.map(|calls| calls.host.to_owned()).collect();
            self.failing_from.sort();
        }
        // A request that still waits may be the next error.
        let is_served = |HostCalls { row, latest, .. }: &HostCalls<'_>| {
            let had_errors = row.has_errors() || latest.errors > 0 || latest.outage;
            !had_errors || (latest.all_succeed() && row.waiting == 0)
        };
        self.recovered = self.failing && hosts.iter().all(is_served);
    }

    fn add_instances(
        &mut self,
        rows: &[InstanceTrafficRow],
        rate: impl Fn(&InstanceTrafficRow) -> f64,
    ) {
        let mut versions = BTreeMap::<&str, (InstanceTrafficRow, f64)>::new();
        for row in rows {
            let (sum, sum_of_rates) = versions.entry(&row.version).or_default();
            sum.merge_counts(row);
            *sum_of_rates += rate(row);
            self.instances
                .push(InstanceTraffic::from_row(row, rate(row)));
        }
        for (version, (sum, rate)) in versions {
            let all = InstanceTraffic::from_row(&sum, rate);
            self.versions.push(VersionTraffic {
                version: version.to_owned(),
                total: all.total,
                per_second: all.per_second,
                errors: all.errors,
                error_share: all.error_share,
                p50_ms: all.p50_ms,
                p99_ms: all.p99_ms,
                failing: all.failing,
            });
        }
    }
}

impl InstanceTraffic {
    fn from_row(row: &InstanceTrafficRow, rate: f64) -> Self {
        let error_share = error_share(row.errors, row.total, row.unobserved);
        Self {
            host: row.host.clone(),
            id: row.id.clone(),
            version: row.version.clone(),
            total: row.total,
            per_second: round_to_significant_digits(rate, 4),
            errors: row.errors,
            error_share,
            p50_ms: latency_quantile_ms(&row.latency, 0.5),
            p99_ms: latency_quantile_ms(&row.latency, 0.99),
            failing: exceeds_error_thresholds(row.errors, error_share),
            waiting: row.waiting,
        }
    }
}

/// Returns the share of calls that failed. The `unobserved` calls, for which the data plane cannot
/// detect errors, are left out of the total.
fn error_share(errors: u64, total: u64, unobserved: u64) -> Option<f64> {
    // Errors may outnumber calls, because a call that began before the time window may fail inside
    // it.
    let observed = total.saturating_sub(unobserved).max(errors);
    (observed > 0).then(|| round_to_significant_digits(errors as f64 / observed as f64, 4))
}

fn exceeds_error_thresholds(errors: u64, share: Option<f64>) -> bool {
    errors >= FAILING_ERROR_COUNT_MIN && share.is_some_and(|share| share >= FAILING_ERROR_SHARE_MIN)
}

fn latency_quantile_ms(latency: &Histogram, share: f64) -> Option<f64> {
    Some(round_to_significant_digits(
        latency.quantile(share)?.as_secs_f64() * 1e3,
        3,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(responses: &[(&str, Result<&str, &str>)]) -> TrafficSummary {
        let responses = responses.iter().map(|(host, response)| {
            let report = response.map(|json| serde_json::from_str(json).unwrap());
            ((*host).to_owned(), report.map_err(str::to_owned))
        });
        let responses = Vec::from_iter(responses);
        TrafficSummary::from_responses(Timestamp::EPOCH, 60, Duration::ZERO, &responses)
    }

    #[test]
    fn adds_rates_and_histograms_and_reports_gaps() {
        let busy = r#"{"seconds":60,"services":[{"name":"web","unit":"requests","latency":[[79,5940]],"curve":[99],
            "callers":[{"kind":"service","name":"shop","total":5940,"open":2}]}]}"#;
        let restarted = r#"{"seconds":6,"services":[{"name":"web","unit":"requests","latency":[[159,66]],"curve":[0.5],
            "callers":[{"kind":"service","name":"shop","total":66,"errors":66,"open":1}]}]}"#;
        let haproxy = r#"{"seconds":60,"services":[{"name":"web","unit":"requests",
            "callers":[{"kind":"unknown","name":"c","total":594}]}]}"#;
        let summary = summary(&[
            ("d", Err("no answer")),
            ("a", Ok(busy)),
            ("b", Ok(restarted)),
            ("c", Ok(haproxy)),
        ]);
        let web = &summary.services[0];
        assert_eq!((web.total, web.per_second, web.open), (6600, 119.9, 3));
        assert_eq!((web.error_share, web.timed_share), (Some(0.01), 0.91));
        assert_eq!((web.p50_ms, web.p99_ms), (Some(0.981), Some(1004.0)));
        assert_eq!((web.curve[0], web.curve.len()), (99.5, RATE_CURVE_POINTS));
        let callers = web.callers.iter();
        let callers = callers.map(|caller| (&*caller.name, caller.per_second));
        assert_eq!(Vec::from_iter(callers), [("shop", 110.0), ("c", 9.9)]);
        let gaps = summary.hosts.iter();
        let gaps = gaps.map(|host| (host.lacks_latency, host.lacks_callers, &host.missing));
        let complete = (false, false, &None);
        let missing = (false, false, &Some("no answer".to_owned()));
        let expected = [complete, complete, (true, true, &None), missing];
        assert_eq!(Vec::from_iter(gaps), expected);
    }

    #[test]
    fn verdict_sees_the_outage_of_one_host_and_the_end_of_errors() {
        let report = |total: u64, errors: u64, latest: &str| {
            format!(
                r#"{{"seconds":60,"latest":{{{latest}}},
                "services":[{{"name":"web","callers":[{{"total":{total},"errors":{errors}}}]}}]}}"#
            )
        };
        let busy = report(6000, 0, r#""web":{"total":1000}"#);
        for (quiet, failing, from, recovered) in [
            (
                report(9, 4, r#""web":{"total":1,"errors":1,"outage":true}"#),
                true,
                "b",
                false,
            ),
            (report(9, 4, r#""web":{"total":1}"#), false, "", false),
            (report(900, 800, r#""web":{"total":9}"#), true, "", true),
            // Clients that have given up.
            (report(900, 800, ""), true, "", false),
            (
                report(900, 90, r#""web":{"total":200,"errors":90}"#),
                true,
                "",
                false,
            ),
        ] {
            let web = &summary(&[("a", Ok(&busy)), ("b", Ok(&quiet))]).services[0];
            let verdict = (web.failing, &*web.failing_from.concat(), web.recovered);
            assert_eq!(verdict, (failing, from, recovered), "{quiet}");
        }
    }

    #[test]
    fn share_is_that_of_the_calls_whose_errors_are_seen() {
        for (errors, total, unobserved, share, fails) in [
            (0, 0, 0, None, false),
            (0, 90, 90, None, false),
            (3, 100, 90, Some(0.3), true),
            (3, 60, 0, Some(0.05), true),
            (3, 75, 0, Some(0.04), false),
            (2, 2, 0, Some(1.0), false),
            // Timeouts of requests from before the window.
            (5, 0, 0, Some(1.0), true),
        ] {
            assert_eq!(error_share(errors, total, unobserved), share);
            assert_eq!(
                exceeds_error_thresholds(errors, share),
                fails,
                "{errors} of {total}"
            );
        }
    }

    #[test]
    fn instances_and_versions_add_up_and_unseen_errors_are_named() {
        let report = r#"{"seconds":10,"services":[{"name":"web","unseen":0,"instances":[
            {"host":"a","id":"1","version":"v1","total":10},{"host":"b","id":"2","version":"v1","total":30},
            {"host":"b","id":"3","version":"v2","total":10,"errors":2,"latency":[[79,10]]}]}]}"#;
        let kernel = r#"{"seconds":10,"services":[{"name":"db","unseen":2}]}"#;
        let summary = summary(&[("a", Ok(report)), ("b", Ok(report)), ("c", Ok(kernel))]);
        let [db, web] = &summary.services[..] else {
            panic!("two services: {summary:?}")
        };
        assert!(db.unseen_errors[0].contains("the kernel") && web.unseen_errors.is_empty());
        let instances = web
            .instances
            .iter()
            .map(|row| (&*row.id, row.total, row.failing));
        assert_eq!(
            Vec::from_iter(instances),
            [("1", 20, false), ("2", 60, false), ("3", 20, true)]
        );
        let versions = web
            .versions
            .iter()
            .map(|row| (&*row.version, row.per_second, row.error_share, row.p50_ms));
        let expected = [
            ("v1", 8.0, Some(0.0), None),
            ("v2", 2.0, Some(0.2), Some(0.981)),
        ];
        assert_eq!(Vec::from_iter(versions), expected);
    }

    #[test]
    fn extreme_values_and_unknown_keys_yield_a_valid_document() {
        let absurd = r#"{"seconds":-1,"later":1,"services":[{"name":"web","latency":[[9,18446744073709551615]],
            "curve":[3e38],"callers":[{"kind":"pod","name":"x","total":18446744073709551615}]}]}"#;
        let summary = summary(&[("a", Ok(absurd)), ("b", Ok(absurd))]);
        let json = serde_json::to_string(&summary).unwrap();
        let read: TrafficSummary = serde_json::from_str(&json).unwrap();
        assert_eq!(read.services[0].total, u64::MAX);
        assert_eq!(read.services[0].callers[0].kind, CallerKind::Unknown);
    }
}
