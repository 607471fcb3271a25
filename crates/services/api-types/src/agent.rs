//! API types for an agent's readiness and its stand-in directory.

use std::collections::BTreeMap;

use discovery::SourceStatus;
use problem::Problem;
use routes::RoutingView;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Status of an agent. The `ready` field is always present, so a response without it comes from
/// some other server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentStatus {
    pub ready: bool,
    /// The parts of the agent that are not ready yet.
    #[serde(default)]
    pub awaited: Vec<String>,
    /// Whether gossip is encrypted.
    pub encrypted: Option<bool>,
    #[serde(default)]
    pub sources: BTreeMap<String, SourceStatus>,
    /// Current problems of this agent, one sentence each.
    #[serde(default)]
    pub trouble: Vec<String>,
    /// Number of problems listed by `/api/v2/local`; missing if the agent does not provide that
    /// list.
    pub problems: Option<usize>,
}

impl AgentStatus {
    /// Returns a warning that the catalog may be stale, if the agent receives no updates from the
    /// cluster.
    pub fn staleness_warning(&self) -> Option<Problem> {
        let is_stale = self
            .awaited
            .iter()
            .any(|part| part == RoutingView::CATALOG_SYNC_STEP);
        is_stale.then(|| {
            Problem::warning("cluster", "this view of the cluster may be out of date")
                .with_cause("no cluster member responds")
                .with_remedy("check this machine's network")
                .with_command("sidecar doctor")
        })
    }
}

/// The directory that stand-ins mount to reach the proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "StandInDirectory")]
pub struct StandInMountDirectory {
    /// The directory's path, as the agent sees it.
    pub path: String,
    /// ID of the agent's container; null if it runs in none.
    pub container: Option<String>,
    /// Whether Compose jobs can request their locks through this directory. False on guests.
    pub locks: bool,
}
