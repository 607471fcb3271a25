//! Outcomes of drains, waits and changes of the gossip keys.

use catalog::{Status, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Instance;

/// Outcome of a drain or undrain.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Commanded {
    pub id: String,
    pub name: String,
    pub hostname: String,
    #[schemars(with = "Status")]
    pub status: String,
    /// End of the drain, if it has one.
    pub until: Option<Timestamp>,
    /// Null for a request without `wait`.
    pub applied: Option<Applied>,
}

/// Hosts by their acknowledgement of a command.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Applied {
    pub confirmed: Vec<String>,
    pub unconfirmed: Vec<String>,
    pub not_asked: Vec<String>,
}

/// Outcome of a wait.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "Wait")]
pub struct Waited {
    /// `confirmed`: every host has confirmed. `unconfirmed`: not every host. `unhealthy`: an instance is not healthy, or has
    /// not gone. `excluded`: a healthy instance is left out of a route. `missing`: there are fewer instances.
    #[schemars(extend("enum" = ["confirmed", "unconfirmed", "unhealthy", "excluded", "missing"]))]
    pub outcome: String,
    pub instances: Vec<WaitedInstance>,
    /// Hosts that have confirmed.
    pub hosts: Vec<ConfirmedHost>,
    /// Hosts that have not answered in time.
    pub unconfirmed: Vec<String>,
    /// Members that cannot confirm: Go Sidecars, other programs, and agents of older versions.
    pub not_asked: Vec<String>,
}

/// An instance that a wait is about.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WaitedInstance {
    #[serde(flatten)]
    pub instance: Instance,
    /// Evidence of its failed check, or the reason why it is not routed.
    pub reason: Option<String>,
}

/// A host that has confirmed.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ConfirmedHost {
    pub name: String,
    /// Time from the moment at which this agent knew the condition to be met.
    pub after_ms: f64,
}

/// Outcome of a change of the gossip keys.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "KeyChange")]
pub struct ChangeReport {
    /// Whether the change is complete.
    pub done: bool,
    /// Hosts that do not follow the change.
    pub hosts: Vec<HostProblem>,
}

/// A host that does not follow a change of the gossip keys.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HostProblem {
    pub name: String,
    pub problem: String,
}
