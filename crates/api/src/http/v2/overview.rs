//! `/api/v2/overview`: summary of the agent and its cluster.

use std::time::SystemTime;

use catalog::{Snapshot, Timestamp};

use super::{AGENT_VERSION, documents::Totals};
use crate::{
    http::Api,
    schema::{AgentStatus, Overview},
};
use problem::{Problem, Severity};

/// Returns the status of the agent.
pub(super) fn status(api: &Api) -> AgentStatus {
    let awaited = api.ready_rx.borrow().clone();
    let problems = (api.local.problems)();
    AgentStatus {
        ready: awaited.is_empty(),
        awaited: awaited.into_iter().map(str::to_owned).collect(),
        encrypted: Some((api.encrypted)()),
        trouble: trouble(&problems),
        problems: Some(problems.len()),
        sources: api.local.sources(),
    }
}

/// Returns the document.
pub(super) fn document(api: &Api, snapshot: &Snapshot, totals: &Totals) -> Overview {
    Overview {
        agent_version: AGENT_VERSION.to_owned(),
        hostname: snapshot.hostname.to_string(),
        cluster_name: snapshot.cluster_name.to_string(),
        started: api.journal.started.to_string(),
        now: Timestamp::from(SystemTime::now()).to_string(),
        version: snapshot.changes,
        status: status(api),
        proxy: api.proxy.clone(),
        hosts: api.hosts.document().counts(),
        instances: totals.instances,
        services: totals.services,
    }
}

/// Lists the failures of the register, one sentence each.
fn trouble(problems: &[Problem]) -> Vec<String> {
    let failures = problems
        .iter()
        .filter(|problem| problem.severity == Severity::Failed);
    failures
        .map(|problem| format!("{}: {problem}", problem.part))
        .collect()
}
