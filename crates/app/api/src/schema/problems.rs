//! API types for cluster-wide problems.

use std::collections::BTreeSet;

use problem::Problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The problems of the other members and of the cluster as a whole. This agent's own problems are
/// in `/api/v2/local`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterProblems {
    /// The problems: members that did not respond, problems that other members report, unfinished
    /// deploys, services that are not running, and releases that differ between hosts.
    pub problems: Vec<ClusterProblem>,
    /// Notes about what could not be checked.
    pub notes: Vec<String>,
    /// The services that a running deploy is replacing. Their instances are expected to stop and
    /// start.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replacing: BTreeSet<String>,
}

/// A problem of other hosts, or of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterProblem {
    /// The hosts that report the problem, and on which its fix applies. Empty if the problem was
    /// found by comparing several hosts' reports.
    pub hosts: Vec<String>,
    pub problem: Problem,
}

impl From<Problem> for ClusterProblem {
    fn from(problem: Problem) -> Self {
        Self {
            hosts: Vec::new(),
            problem,
        }
    }
}

/// Result of recording a deploy.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "DeployNoted")]
pub struct RecordDeployResult {
    /// Whether the deploy record was saved, so that it survives a restart of the agent.
    pub saved: bool,
}
