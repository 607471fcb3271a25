//! API types for the results of drains, waits and gossip key changes.

use std::net::IpAddr;

use catalog::{Status, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Instance, InstanceStatus, TurnOutcome, WaitOutcome};

/// Outcome of a drain or undrain.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Commanded {
    pub id: String,
    pub name: String,
    pub hostname: String,
    #[schemars(with = "Status")]
    pub status: InstanceStatus,
    /// End of the drain, if it has one.
    pub until: Option<Timestamp>,
    /// Null for a request without `wait`.
    pub applied: Option<Applied>,
    /// Whether its whole host is drained, which keeps it out of traffic; missing if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_drained: bool,
    /// Whether it is a job of `docker compose run`, which gets no traffic, so that the command had nothing to do; missing if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_off: bool,
    /// TCP connections that were still open after the time of `idle`. Missing without that parameter, and if the agent cannot
    /// see them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<usize>,
}

/// State of this host's turn to replace a service.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Turn {
    /// `granted`: this host has it for 15 s. `held`: another host has it. `failed`: a host that grants it does not answer.
    #[schemars(extend("enum" = TurnOutcome::WORDS))]
    pub outcome: TurnOutcome,
    /// Reason why it is not granted.
    pub reason: Option<String>,
}

/// State of the hold of this host's new instances of a service.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Hold {
    /// Whether the service has a hold now.
    pub held: bool,
}

/// Outcome of a drain or undrain of a whole host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HostCommanded {
    pub hostname: String,
    /// Whether the host is drained now.
    pub drained: bool,
    /// End of the drain, if it has one.
    pub until: Option<Timestamp>,
    /// Whether the change is on disk, so that it lasts through a restart of the agent or the host.
    pub saved: bool,
    /// Instances of the host that have a ServicePort.
    pub instances: Vec<HostInstance>,
    /// Their services that have no healthy instance on any host now.
    pub down: Vec<String>,
    pub applied: Applied,
}

/// An instance after a drain or undrain of its host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HostInstance {
    pub id: String,
    pub name: String,
    #[schemars(with = "Status")]
    pub status: InstanceStatus,
    /// TCP connections that were still open at the end of a drain. Null if the agent cannot see them, and after an undrain.
    pub connections: Option<usize>,
    /// Up to four addresses from which they come.
    pub clients: Vec<IpAddr>,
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
    #[schemars(extend("enum" = WaitOutcome::WORDS))]
    pub outcome: WaitOutcome,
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
    /// True for a healthy backup that gets no traffic; otherwise missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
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
