//! API types for cluster-wide problems.

use std::collections::BTreeSet;

use problem::Problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What the members report, apart from the problems in `/api/v2/local`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterProblems {
    /// Members that did not answer, the problems of the others, unfinished deploys, services that do not run, and releases that differ between hosts.
    pub problems: Vec<ClusterProblem>,
    /// Sentences about what could not be judged.
    pub notes: Vec<String>,
    /// The services that a running deploy is replacing, so that their instances stop and start on purpose.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replacing: BTreeSet<String>,
}

/// A problem of other hosts, or of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterProblem {
    /// The hosts that report it, and on which its remedy applies; empty if it follows from several answers.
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

/// Result of noting a deploy.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct DeployNoted {
    /// Whether the note outlasts this agent.
    pub saved: bool,
}
