//! Requests for the traffic of the cluster, and the words for calls that fail.

use std::time::Duration;

use api::schema::{ServiceTraffic, TrafficSummary};
use tokio::time::timeout;

use super::{
    Exit, Failure,
    api::{Agent, Document, with_query},
    coverage::{self, Figures},
    text::{figure, some_of},
};

/// Extra time for the agent, which waits for hosts that do not answer.
const PATIENCE: Duration = Duration::from_secs(15);
/// Time for which a command waits whose subject is not traffic. The agent waits longer for a silent host, and lists of
/// hosts and services are needed most when there is one.
const GLANCE: Duration = Duration::from_secs(1);
/// Window in which failing calls are a present fault.
pub(super) const RECENT: &str = "1m";

/// Services whose calls fail now.
#[derive(Debug, Default)]
pub(super) struct Failing {
    pub(super) services: Vec<ServiceTraffic>,
    /// Reasons why there may be more.
    pub(super) gaps: Vec<String>,
}

pub(super) async fn fetch(
    agent: &Agent,
    window: &str,
    service: Option<&str>,
) -> Result<Document, Failure> {
    let query = [("window", Some(window)), ("service", service)];
    let query = query.map(|(name, value)| (name, value.map(str::to_owned)));
    let path = with_query("/api/v2/traffic", query);
    agent.get_later(&path, PATIENCE).await
}

pub(super) async fn summary(
    agent: &Agent,
    window: &str,
    service: Option<&str>,
) -> Result<TrafficSummary, Failure> {
    fetch(agent, window, service).await?.read()
}

impl Failing {
    /// Asks the agent, but not for long.
    pub(super) async fn glance(agent: &Agent) -> Self {
        let reason = match timeout(GLANCE, summary(agent, RECENT, None)).await {
            Ok(Ok(summary)) => return Self::of(summary),
            // The agent is an older one, which does not count calls.
            Ok(Err(failure)) if failure.exit == Exit::No => return Self::default(),
            Ok(Err(failure)) => failure.to_string(),
            Err(_) => "not all hosts have answered in time; `sidecar top` waits longer".to_owned(),
        };
        Self {
            services: Vec::new(),
            gaps: vec![format!("failing calls are unknown: {reason}")],
        }
    }

    fn of(mut summary: TrafficSummary) -> Self {
        let gaps = coverage::gaps(&summary, Figures::Neither);
        summary.services.retain(|service| service.failing);
        Self {
            services: summary.services,
            gaps: Vec::from_iter(gaps.iter().map(|gap| format!("calls of {gap}"))),
        }
    }
}

/// Describes the failing calls of a service, with the hosts of the failing instances if others work.
pub(super) fn failed_calls(service: &ServiceTraffic) -> String {
    let mut text = format!("{} of calls fail", percent(service.error_share));
    let mut hosts = Vec::new();
    for instance in service.instances.iter().filter(|instance| instance.failing) {
        if !hosts.contains(&instance.host) {
            hosts.push(instance.host.clone());
        }
    }
    if !hosts.is_empty() && service.instances.iter().any(|instance| !instance.failing) {
        text.push_str(&format!(", at {}", some_of(&hosts)));
    }
    text
}

/// Formats a share; an unknown one is empty.
pub(super) fn percent(share: Option<f64>) -> String {
    share.map_or_else(String::new, |share| format!("{} %", figure(share * 100.0)))
}
