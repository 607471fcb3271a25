//! Fetches and describes the failing traffic in the cluster.

pub(super) mod coverage;

use std::{collections::BTreeSet, time::Duration};

use api::schema::{InstanceTraffic, ServiceSummary, ServiceTraffic, TrafficSummary};
use problem::{Error, Problem};
use proxy::builtin::{FaultKind, InstanceFault};
use tokio::time::timeout;

use self::coverage::has_complete_stats;
use crate::{
    api_client::agent::AgentClient,
    terminal::{
        output::print_to_stderr,
        text::{abbreviated_list, format_number},
    },
};

/// Timeout for fetching traffic statistics in commands that show them only as an extra.
///
/// The agent is slow to collect the statistics when a host is unresponsive. That is exactly when
/// users need the lists of hosts and services quickly, so the timeout is short.
const OPTIONAL_FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The traffic window within which failing calls count as a current problem.
pub(super) const FAILING_CALLS_WINDOW: &str = "1m";
/// A second, shorter window, which shows whether an instance still fails.
pub(super) const SHORT_TRAFFIC_WINDOW: &str = "10s";

/// An instance stands out if its error rate is this many times that of its service's other ones.
const OUTLIER_ERROR_FACTOR: f64 = 3.0;

/// The traffic of the last minute, from which commands report the failing calls.
#[derive(Debug, Default)]
pub(super) struct RecentCallFailures {
    services: Vec<ServiceTraffic>,
    outliers: Vec<(InstanceFault, Problem)>,
    /// Message about missing traffic statistics, if any.
    gap: Option<String>,
}

impl RecentCallFailures {
    /// Fetches the traffic with a short timeout.
    pub(super) async fn fetch_with_short_timeout(agent: &AgentClient) -> Self {
        match timeout(
            OPTIONAL_FETCH_TIMEOUT,
            agent.fetch_traffic(FAILING_CALLS_WINDOW, None),
        )
        .await
        {
            Ok(response) => Self::from_response(response),
            Err(_) => {
                Self::unavailable("not all hosts have answered in time; `sidecar top` waits longer")
            }
        }
    }

    /// Fetches the traffic of the last minute and of the last 10 s. Unlike
    /// `fetch_with_short_timeout`, it waits for the normal timeout, so that failures are shown even
    /// if an unresponsive host delays the response.
    pub(super) async fn fetch_recent_windows(agent: &AgentClient) -> Self {
        let (minute, latest) = tokio::join!(
            agent.fetch_traffic(FAILING_CALLS_WINDOW, None),
            agent.fetch_traffic(SHORT_TRAFFIC_WINDOW, None)
        );
        let mut failing = Self::from_response(minute);
        let latest = latest.map(|summary| summary.services).unwrap_or_default();
        failing.outliers = outlier_problems(&failing.services, &latest);
        failing
    }

    fn from_response(response: Result<TrafficSummary, Error>) -> Self {
        match response {
            Ok(summary) => Self::from_summary(summary),

            Err(failure) => Self::unavailable(&failure.to_string()),
        }
    }

    fn unavailable(reason: &str) -> Self {
        Self {
            gap: Some(format!("traffic figures are missing: {reason}")),
            ..Self::default()
        }
    }

    fn from_summary(summary: TrafficSummary) -> Self {
        let hosts = summary
            .hosts
            .into_iter()
            .filter(|host| !has_complete_stats(host));
        let hosts = abbreviated_list(&Vec::from_iter(hosts.map(|host| host.name)));
        let gap = format!("traffic figures of {hosts} are missing; `sidecar top` says why");
        Self {
            services: summary.services,
            gap: (!hosts.is_empty()).then_some(gap),
            ..Self::default()
        }
    }

    /// Prints the message about missing traffic statistics on standard error, if there is one.
    pub(super) fn warn_if_stats_missing(&self) {
        if let Some(gap) = &self.gap {
            print_to_stderr(gap);
        }
    }

    /// Returns the message about missing traffic statistics, if there is one.
    pub(super) fn missing_stats_message(&self) -> Option<&str> {
        self.gap.as_deref()
    }

    fn failing_services(&self) -> impl Iterator<Item = &ServiceTraffic> {
        self.services.iter().filter(|service| service.failing)
    }

    /// Whether a service has calls, failing or not.
    pub(super) fn service_has_calls(&self, name: &str) -> bool {
        self.services.iter().any(|service| service.name == name)
    }

    /// Returns the names of the services that are down, judging by their instances or by their
    /// traffic; see [`down_service_names`].
    pub(super) fn down_services(&self, services: &[ServiceSummary]) -> Vec<String> {
        down_service_names(services, &self.services)
    }

    /// Describes the calls of a service, if they fail.
    pub(super) fn describe_service_failures(&self, name: &str) -> Option<String> {
        let service = self.failing_services().find(|service| service.name == name);
        service.map(describe_failed_calls)
    }

    /// Whether the calls of a service fail now, and not only earlier in the minute.
    pub(super) fn is_failing_now(&self, name: &str) -> bool {
        self.failing_services()
            .any(|service| service.name == name && !service.recovered)
    }

    /// Whether the calls of `host` to a service fail, while those of other hosts succeed.
    pub(super) fn fails_from(&self, name: &str, host: &str) -> bool {
        let service = self.failing_services().find(|service| service.name == name);
        service.is_some_and(|service| service.failing_from.iter().any(|from| from == host))
    }

    /// Returns the services that had calls.
    pub(super) fn called_services(&self) -> impl Iterator<Item = &ServiceTraffic> {
        self.services.iter().filter(|service| service.total > 0)
    }

    /// Describes the calls of an instance, if they fail.
    pub(super) fn describe_instance_failures(&self, host: &str, id: &str) -> Option<String> {
        let mut instances = self
            .failing_services()
            .flat_map(|service| &service.instances);
        let instance = instances.find(|instance| instance.host == host && instance.id == id)?;
        let share = format_percent(instance.error_share);
        instance.failing.then(|| format!("{share} of calls fail"))
    }

    /// Reports an instance that [stands out](outlier_problems).
    pub(super) fn outlier(&self, host: &str, id: &str) -> Option<&Problem> {
        let mut outliers = self.outliers.iter();
        let found = outliers.find(|(instance, _)| instance.host == host && instance.id == id);
        found.map(|(_, problem)| problem)
    }

    /// Returns a text that names the services whose instances on `host` have failing calls, if
    /// there are any.
    pub(super) fn describe_host_failures(&self, host: &str) -> Option<String> {
        let mut names = Vec::new();
        for service in self.failing_services() {
            let mut instances = service.instances.iter();
            if instances.any(|instance| instance.failing && instance.host == host) {
                names.push(service.name.clone());
            }
        }
        (!names.is_empty()).then(|| format!("calls to {} fail", abbreviated_list(&names)))
    }
}

/// Returns the names of the services that the agent reports as down, either in the list of services
/// or in the traffic statistics.
pub(super) fn down_service_names(
    services: &[ServiceSummary],
    calls: &[ServiceTraffic],
) -> Vec<String> {
    let listed = services.iter().filter(|service| service.is_down());
    let called = calls.iter().filter(|stats| stats.down);
    let names = listed.map(|service| &service.name);
    let names = BTreeSet::from_iter(names.chain(called.map(|stats| &stats.name)));
    names.into_iter().cloned().collect()
}

/// Reports the instances that keep failing far more calls than the others. That needs only the
/// counts of calls, which HAProxy and Envoy have too.
///
/// The errors must be both in the `latest` 10 s and earlier in the `minute`. One burst is no such
/// fault, as when a new instance fails its first calls, or a restart cuts off its streams.
pub(super) fn outlier_problems(
    minute: &[ServiceTraffic],
    latest: &[ServiceTraffic],
) -> Vec<(InstanceFault, Problem)> {
    let mut found = Vec::new();
    for service in minute {
        let sum = |count: fn(&InstanceTraffic) -> u64| service.instances.iter().map(count).sum();
        let (total, errors): (u64, u64) = (sum(|one| one.total), sum(|one| one.errors));
        let latest = latest.iter().filter(|other| other.name == service.name);
        let latest = latest.flat_map(|service| &service.instances);
        for own in service.instances.iter().filter(|own| own.failing) {
            let share_of_others = (errors - own.errors) as f64 / (total - own.total) as f64;
            let stands_out = own.error_share >= Some(OUTLIER_ERROR_FACTOR * share_of_others);
            let keeps_failing = latest.clone().any(|now| {
                (&now.host, &now.id) == (&own.host, &own.id)
                    && (1..own.errors).contains(&now.errors)
            });
            if stands_out && keeps_failing {
                let fault = InstanceFault {
                    host: own.host.clone(),
                    id: own.id.clone(),
                    kind: FaultKind::Errors,
                };
                let share = format_percent(own.error_share);
                let cause = format!("{share} of its calls failed in the last minute");
                let problem = fault.problem(&service.name).with_cause(cause);
                found.push((fault, problem));
            }
        }
    }
    found
}

/// Describes the failing calls of a service. If only some of its instances fail, also names their
/// hosts.
pub(super) fn describe_failed_calls(service: &ServiceTraffic) -> String {
    let share = format_percent(highest_error_share(service));
    if service.recovered {
        return format!("{share} of the last minute's calls failed, but none in the last 10 s");
    }
    let mut text = format!("{share} of calls fail");
    let mut hosts = Vec::new();
    for instance in service.instances.iter().filter(|instance| instance.failing) {
        if !hosts.contains(&instance.host) {
            hosts.push(instance.host.clone());
        }
    }
    if !hosts.is_empty() && service.instances.iter().any(|instance| !instance.failing) {
        text.push_str(&format!(", at {}", abbreviated_list(&hosts)));
    }
    if !service.failing_from.is_empty() {
        let hosts = abbreviated_list(&service.failing_from);
        text.push_str(&format!(", those of the clients on {hosts}"));
    }
    text
}

/// Returns the error share of the window, or that of the last 10 s if it is higher.
pub(super) fn highest_error_share(service: &ServiceTraffic) -> Option<f64> {
    let shares = service
        .error_share
        .into_iter()
        .chain(service.latest_error_share);
    shares.reduce(f64::max)
}

/// Formats a ratio as a percentage; `None` gives an empty string.
pub(super) fn format_percent(share: Option<f64>) -> String {
    share.map_or_else(String::new, |share| {
        format!("{} %", format_number(share * 100.0))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_has_the_higher_share_and_the_affected_hosts() {
        let texts = [
            r#""error_share":0.001,"latest_error_share":1"#,
            r#""error_share":0.3,"latest_error_share":0.25,"failing_from":["b"]"#,
            r#""error_share":0.3,"latest_error_share":0,"recovered":true"#,
        ]
        .map(|keys| describe_failed_calls(&serde_json::from_str(&format!("{{{keys}}}")).unwrap()));
        expect_test::expect![[r#"
            100 % of calls fail
            30 % of calls fail, those of the clients on b
            30 % of the last minute's calls failed, but none in the last 10 s"#]]
        .assert_eq(&texts.join("\n"));
    }

    #[test]
    fn failing_calls_to_removed_and_unknown_services_are_named() {
        let summary = r#"{"at":"2026-02-03T12:00:00Z","window_seconds":60,"refresh_ms":2000,"curve_step_seconds":20,
            "hosts":[{"name":"a"},{"name":"b","missing":"it is dead"}],
            "services":[{"name":"calm"},{"name":"forgotten","failing":true,"down":true},
                {"name":"old","failing":true,"down":true},{"name":"web","failing":true,"error_share":0.3}]}"#;
        let services = r#"[{"name":"old","instances":{"tombstone":1}},{"name":"web","instances":{"alive":1}}]"#;
        let services: Vec<ServiceSummary> = serde_json::from_str(services).unwrap();
        let failing = RecentCallFailures::from_summary(serde_json::from_str(summary).unwrap());
        assert_eq!(failing.down_services(&services), ["forgotten", "old"]);
        assert_eq!(failing.describe_service_failures("calm"), None);
        assert_eq!(
            failing.describe_service_failures("web").unwrap(),
            "30 % of calls fail"
        );
        assert!(failing.gap.unwrap().contains("of b are missing"));
    }
}
