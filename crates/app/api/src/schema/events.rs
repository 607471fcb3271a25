//! API types for changes, the other server-sent events, and the history.

use std::collections::BTreeMap;

use catalog::{Status, Timestamp};
use history::merge::ClusterEvent;
use proxy::traffic::PortTraffic;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AgentStatus, Instance, InstanceStatus};

/// A change of a service instance in the catalog, such as a new status.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Change")]
pub struct InstanceChange {
    /// ID of the change, such as `62fb1a04d8f2e-17`: an identifier of the agent's current run, and
    /// a sequence number within that run.
    #[serde(default)]
    pub id: String,
    /// Time at which this agent received the change.
    #[schemars(with = "Timestamp")]
    pub at: String,
    /// Propagation delay in milliseconds: the time from the record's timestamp, which its own host
    /// set, until this agent received the record. Null if this agent inferred the change.
    pub latency_ms: Option<f64>,
    /// Whether this agent inferred the change, for example from the death of a host.
    #[serde(default)]
    pub derived: bool,
    /// Previous status; `Unknown` for a new instance.
    #[schemars(with = "Status")]
    pub previous: Option<InstanceStatus>,
    pub instance: Instance,
}

/// The latest changes, oldest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Changes")]
pub struct InstanceChanges<C = InstanceChange> {
    /// ID of the oldest change that the agent still has.
    pub first: Option<String>,
    /// ID of the latest change.
    pub last: String,
    /// Whether the list has all changes after the one in the request's `since` parameter.
    pub complete: bool,
    pub changes: Vec<C>,
}

/// The first server-sent event that a client receives after it connects.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Hello")]
pub struct HelloEvent {
    /// Identifier of the agent's current run, which is the first part of each change ID.
    pub epoch: String,
    /// ID of the latest change.
    pub last: String,
    /// Number of catalog changes that this agent has seen.
    pub version: u64,
    pub agent_version: String,
    pub hostname: String,
    pub cluster_name: String,
}

/// The event that tells a client that it has missed changes.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Reset")]
pub struct MissedChangesEvent {
    /// ID of the change after which the stream continues.
    pub last: String,
}

/// The server-sent event that carries the agent's current status.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "Agent")]
pub struct AgentStatusEvent {
    pub now: Timestamp,
    #[serde(flatten)]
    pub status: AgentStatus,
}

/// Traffic counters of this host's data plane, totalled since it started. To get a rate, take the
/// difference between two events.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Traffic")]
pub struct TrafficEvent {
    pub at: Timestamp,
    /// Reason why there are no traffic statistics; otherwise null.
    pub trouble: Option<String>,
    pub ports: Vec<ServicePortTraffic>,
    /// Traffic through this host's stand-ins (containers that forward to a service on other hosts),
    /// with the container's port as `service_port`. Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub named_ports: Vec<ServicePortTraffic>,
}

/// Traffic of a ServicePort. Values that a data plane does not provide are null.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "TrafficPort")]
pub struct ServicePortTraffic {
    pub service_port: u16,
    /// Name of the service. Present only in the entries of `named_ports`, which describe the
    /// traffic through stand-ins.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// True for a UDP entry of `named_ports`; otherwise missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub udp: bool,
    #[serde(flatten)]
    pub traffic: PortTraffic,
}

/// Events of all hosts.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "History")]
pub struct ClusterEventHistory {
    pub since: Timestamp,
    /// Agents that responded.
    pub hosts: Vec<String>,
    /// Members that did not respond, because they are unreachable or their software does not
    /// support the query.
    pub unanswered: Vec<String>,
    pub events: Vec<ClusterEvent>,
    /// The events of the kind `home`, by service. Each records a change of the host that holds a
    /// service's data. They are not in `events`.
    #[serde(default)]
    pub homes: Vec<ClusterEvent>,
    /// Names of the running and recently removed containers of `hosts`, by the ID of their instance.
    /// Only with `containers=true`, and missing if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub containers: BTreeMap<String, String>,
}
