//! `/api/v2/wait`: responds once certain instances are healthy and every host routes to them. It
//! can also wait for the opposite: that no host routes to them.
//!
//! This agent first waits until its own catalog meets the condition. It then asks all agents to
//! confirm. If the condition stops being true in the meantime, it starts again.

use std::{sync::Arc, time::Duration};

use api_types::selection::matches_id_prefix;
use axum::http::request::Parts;
use catalog::{InstanceRecord, Snapshot};
use cluster_state::{
    route_ack::RouteAckResult,
    writer::{ConfirmRoutingRequest, InstanceKey},
};

use routes::{RouteExclusion, Routes, RoutingView};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::{to_millis, uncached_json};
use crate::{
    http::{
        Api,
        query::{QueryParameters, invalid_parameter},
        response::HandlerResult,
    },
    redaction::ClientTrustLevel,
    schema::{
        AwaitedInstanceState, ConfirmedHost, Instance, InstanceWaitResponse, WaitOutcome, encode,
    },
};

/// Default and maximum of the `timeout` parameter.
const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
pub const WAIT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Maximum number of instances that one wait request asks the hosts to confirm, and lists in its
/// response.
pub const INSTANCES_PER_WAIT_MAX: usize = 256;

/// The state of instances that a request waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
struct WaitCondition {
    /// A service name, or an instance ID or a prefix of one.
    subject: String,
    version: Option<String>,
    /// Required number of healthy instances.
    count: usize,
    /// Whether to wait until no host routes to any of the instances.
    is_gone: bool,
}

/// Whether the current catalog meets a wait condition.
#[derive(Debug, Clone, PartialEq, Eq)]
enum WaitConditionStatus {
    /// The condition is met by these instances.
    Met(Vec<InstanceKey>),
    /// The condition is not met yet.
    Pending,
    /// The request waits for instances to be gone, but the catalog has no instance that matches it.
    Unknown,
}

impl WaitCondition {
    /// Parses the condition and the timeout of a request.
    fn parse(subject: String, query: &QueryParameters) -> HandlerResult<(Self, Duration)> {
        let number = |text: &str| {
            let count = text.parse().ok();
            let count = count.filter(|count| (1..=INSTANCES_PER_WAIT_MAX).contains(count));
            count.ok_or_else(|| invalid_parameter("count", text, "a number from 1 to 256"))
        };
        let is_gone = query.parse_bool("gone")?;
        let condition = Self {
            subject,
            version: query.get("version").map(str::to_owned),
            count: query.get("count").map(number).transpose()?.unwrap_or(1),
            is_gone,
        };
        let expected = "a duration such as 60s, up to 1h";
        let within = query.parse_duration_parameter("timeout", WAIT_TIMEOUT_MAX, expected)?;
        Ok((condition, within.unwrap_or(DEFAULT_WAIT_TIMEOUT)))
    }

    /// Returns the instances to which the condition applies, including those that are gone.
    fn matching_instances<'a>(&self, snapshot: &'a Snapshot) -> Vec<&'a Arc<InstanceRecord>> {
        let is_version = |record: &&Arc<InstanceRecord>| {
            (self.version.as_ref()).is_none_or(|version| record.image_version() == version)
        };
        let all = || snapshot.instances().filter(is_version);
        let named: Vec<_> = all().filter(|record| record.name == self.subject).collect();
        if !named.is_empty() {
            return named;
        }
        Vec::from_iter(all().filter(|record| matches_id_prefix(&self.subject, &record.id)))
    }

    fn evaluate_against_view(&self, view: &RoutingView) -> WaitConditionStatus {
        let mut expected = self.matching_instances(&view.catalog);
        if self.is_gone {
            if expected.is_empty() {
                return WaitConditionStatus::Unknown;
            }
            // Keep waiting while any of the instances is healthy, even if the routes exclude it: a
            // healthy instance may return to its route at any time. The other hosts use the same
            // rule when they confirm that an instance is gone. A late instance only counts while it
            // is routed.
            let serves = |record: &&Arc<InstanceRecord>| {
                record.is_alive() || (record.is_late() && is_in_a_route(&view.routes, record))
            };
            if expected.iter().any(serves) {
                return WaitConditionStatus::Pending;
            }
        } else {
            expected.retain(|record| is_alive_and_routed(&view.routes, record));
            if expected.len() < self.count {
                return WaitConditionStatus::Pending;
            }
        }
        // If there are too many instances, ask the other hosts to confirm only the most recently
        // updated ones. The hosts have had more time to learn about the rest.
        expected.sort_by_key(|record| std::cmp::Reverse(record.updated));
        expected.truncate(INSTANCES_PER_WAIT_MAX);
        let keys = expected.into_iter();
        let keys = keys.map(|record| (record.hostname.clone(), record.id.clone()));
        WaitConditionStatus::Met(keys.collect())
    }

    /// Returns whether the condition has stopped holding in `view`. `met` are the instances that
    /// satisfied it earlier.
    fn is_no_longer_met(&self, view: &RoutingView, met: &[InstanceKey]) -> bool {
        if self.is_gone {
            return self.evaluate_against_view(view) == WaitConditionStatus::Pending;
        }
        let mut instances = met
            .iter()
            .map(|(host, id)| view.catalog.instance_by_host_and_id(host, id));
        !instances
            .all(|record| record.is_some_and(|record| is_alive_and_routed(&view.routes, record)))
    }
}

/// Whether an instance is healthy and no route excludes it.
pub(in crate::http) fn is_alive_and_routed(routes: &Routes, record: &InstanceRecord) -> bool {
    record.is_alive() && first_route_exclusion(routes, record).is_none()
}

fn is_in_a_route(routes: &Routes, record: &InstanceRecord) -> bool {
    let hash = routes::stable_instance_hash(&record.hostname, &record.id);
    routes.routed_instance_hashes().contains(&hash)
}

/// Returns the first reason why an instance is left out of a route.
fn first_route_exclusion<'a>(
    routes: &'a Routes,
    record: &InstanceRecord,
) -> Option<&'a RouteExclusion> {
    let mut excluded = routes.excluded.iter();
    excluded.find(|other| other.id == record.id && other.hostname == record.hostname)
}

/// Returns the host name and ID of each backup instance that is on standby and gets no traffic.
///
/// A wait request counts such an instance as routed. Otherwise the deploy of a backup could never
/// finish.
fn standby_backup_instances(routes: &Routes) -> Vec<(&String, &String)> {
    let numbered = routes.by_port.iter().chain(routes.udp.iter());
    let named = routes.named.values().flat_map(|service| &service.ports);
    let all = numbered
        .map(|(_, route)| &**route)
        .chain(named.map(|(_, route)| route));
    let balancings = all.filter_map(|route| route.balancing.as_ref());
    let endpoints = balancings.flat_map(|balancing| &balancing.standby);
    Vec::from_iter(endpoints.map(|endpoint| (&endpoint.hostname, &endpoint.id)))
}

/// Handles a wait request.
pub(super) async fn handle_wait(api: &Api, subject: String, head: &Parts) -> HandlerResult {
    let query = QueryParameters::parse(head, &["version", "count", "gone", "timeout"])?;
    let (condition, within) = WaitCondition::parse(subject, &query)?;
    let until = Instant::now() + within;
    let applied = await_confirmed(api, &condition, until).await;
    let view = api.views_rx.borrow().clone();
    let trust_level = api.access.audience_of(head);
    let document = encode_wait_response(api, &condition, &view, applied, trust_level).await;
    Ok(uncached_json(document))
}

/// Waits until the condition is met and all hosts have responded, or until the deadline passes.
/// Returns the hosts' confirmations; `None` if the condition was not met.
async fn await_confirmed(
    api: &Api,
    condition: &WaitCondition,
    until: Instant,
) -> Option<RouteAckResult> {
    let mut views_rx = api.views_rx.clone();
    loop {
        let view = views_rx.borrow_and_update().clone();
        let changed = match condition.evaluate_against_view(&view) {
            WaitConditionStatus::Unknown => return None,
            WaitConditionStatus::Pending => timeout_at(until, views_rx.changed()).await,
            WaitConditionStatus::Met(instances) => {
                let (applied_tx, mut applied_rx) = oneshot::channel();
                let request = ConfirmRoutingRequest {
                    instances: instances.clone(),
                    is_routed: !condition.is_gone,
                    timeout: until.saturating_duration_since(Instant::now()),
                    applied_tx,
                };
                // Sending fails only if the agent is stopping.
                api.routing_tx.send(request).await.ok()?;
                let is_outdated =
                    |view: &Arc<RoutingView>| condition.is_no_longer_met(view, &instances);
                tokio::select! {
                    applied = &mut applied_rx => return applied.ok(),
                    outdated = views_rx.wait_for(is_outdated) => Ok(outdated.map(drop)),
                }
            }
        };
        // Return `None` if the deadline has passed, or if the agent is stopping.
        changed.ok()?.ok()?;
    }
}

async fn encode_wait_response(
    api: &Api,
    condition: &WaitCondition,
    view: &RoutingView,
    applied: Option<RouteAckResult>,
    trust_level: ClientTrustLevel,
) -> String {
    let mut instances = condition.matching_instances(&view.catalog);
    if !condition.is_gone {
        instances.retain(|record| !record.is_tombstone());
    }
    instances.truncate(INSTANCES_PER_WAIT_MAX);
    let is_complete =
        |applied: &RouteAckResult| applied.unconfirmed.is_empty() && applied.not_asked.is_empty();
    let are_alive = instances.iter().all(|record| record.is_alive());
    let are_routed = instances
        .iter()
        .all(|record| is_alive_and_routed(&view.routes, record));
    let outcome = match &applied {
        Some(applied) if is_complete(applied) => WaitOutcome::Confirmed,
        Some(_) => WaitOutcome::Unconfirmed,
        None if instances.is_empty() => WaitOutcome::Missing,
        None if condition.is_gone || !are_alive => WaitOutcome::Unhealthy,
        None if !are_routed => WaitOutcome::Excluded,
        None => WaitOutcome::Missing,
    };
    let mut failures = api
        .fetch_check_failures(&view.catalog, instances.clone(), trust_level)
        .await;
    let standby = standby_backup_instances(&view.routes);
    let waited = instances.iter().map(|service| {
        let excluded = first_route_exclusion(&view.routes, service)
            .map(|exclusion| exclusion.reason.to_string());
        let evidence = failures.remove(&(service.hostname.clone(), service.id.clone()));
        AwaitedInstanceState {
            instance: Instance::from_record(&view.catalog, service),
            reason: evidence.or(excluded),
            standby: standby.contains(&(&service.hostname, &service.id)),
        }
    });
    let applied = applied.unwrap_or_default();
    let confirmed = applied.confirmed.into_iter();
    let hosts = confirmed.map(|confirmation| ConfirmedHost {
        name: confirmation.host,
        after_ms: to_millis(confirmation.after),
    });
    encode(&InstanceWaitResponse {
        outcome,
        instances: waited.collect(),
        hosts: hosts.collect(),
        unconfirmed: applied.unconfirmed,
        not_asked: applied.not_asked,
    })
}
