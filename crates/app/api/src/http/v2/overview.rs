//! `/api/v2/overview`: summary of the agent and its cluster.

use std::time::SystemTime;

use catalog::{Snapshot, Timestamp};

use super::AGENT_VERSION;
use crate::http::service_responses::CatalogTotals;
use crate::{
    http::{Api, ProcessRole},
    redaction::ClientTrustLevel,
    schema::{AgentStatus, Overview},
};
use problem::Severity;

/// Returns the agent's status. It is redacted for every client, because all clients share the same
/// status events.
pub(super) fn redacted_agent_status(api: &Api) -> AgentStatus {
    let pending = api.ready_rx.borrow().clone();
    let problems = api.local.redacted_problems_for(ClientTrustLevel::Anonymous);
    let failures = problems.iter();
    let failures = failures.filter(|problem| problem.severity == Severity::Failed);
    AgentStatus {
        ready: pending.is_empty(),
        awaited: pending.into_iter().map(str::to_owned).collect(),
        encrypted: Some((api.encrypted)()),
        trouble: Vec::from_iter(failures.map(|problem| format!("{}: {problem}", problem.part))),
        problems: Some(problems.len()),
        sources: api.local.discovery_source_statuses(),
    }
}

/// Builds the `/api/v2/overview` response.
pub(super) fn build_overview(api: &Api, snapshot: &Snapshot, totals: &CatalogTotals) -> Overview {
    Overview {
        agent_version: AGENT_VERSION.to_owned(),
        hostname: snapshot.hostname.to_string(),
        cluster_name: snapshot.cluster_name.to_string(),
        started: api.event_log.started.to_string(),
        now: Timestamp::from(SystemTime::now()).to_string(),
        version: snapshot.changes,
        status: redacted_agent_status(api),
        proxy: api.proxy.clone(),
        hosts: api.hosts.current().counts(),
        instances: totals.instances,
        services: totals.services,
        closed_to_public: api.access.restricts_readers(),
        network: Some(api.access.network()),
        guest: match &api.role {
            ProcessRole::Member(_) => None,
            ProcessRole::Guest(reader) => reader.status(),
        },
    }
}
