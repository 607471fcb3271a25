//! API types for the results of drains, waits and gossip key changes.

use std::net::IpAddr;

use catalog::{Status, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DeployLockOutcome, Instance, InstanceStatus, WaitOutcome};

/// Outcome of a drain or undrain.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Commanded")]
pub struct DrainResponse {
    pub id: String,
    pub name: String,
    pub hostname: String,
    #[schemars(with = "Status")]
    pub status: InstanceStatus,
    /// Time at which the drain ends; null if it has no end time.
    pub until: Option<Timestamp>,
    /// Which hosts have acknowledged the command; null for a request without `wait`.
    pub applied: Option<HostAcknowledgements>,
    /// Whether the instance's whole host is drained, which keeps the instance out of traffic;
    /// missing if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_drained: bool,
    /// Whether the instance is a one-off container of `docker compose run`; missing if not. Such a
    /// container gets no traffic, so the command had no effect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_off: bool,
    /// Number of TCP connections that were still open when the `idle` timeout expired. Missing
    /// without that parameter, or if the agent cannot see the connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<usize>,
}

/// Result of this host's request for a service's deploy lock. The host that has the lock may
/// replace the service's containers.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Turn")]
pub struct DeployLockResponse {
    /// The outcome of the request. `granted`: this host has the lock for 15 s. `held`: another host
    /// has it. `failed`: a host that must grant it did not respond.
    #[schemars(extend("enum" = DeployLockOutcome::WORDS))]
    pub outcome: DeployLockOutcome,
    /// Reason why the lock was not granted.
    pub reason: Option<String>,
}

/// Whether a service has a traffic hold on this host. A hold keeps traffic away from the service's
/// new instances on this host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Hold")]
pub struct TrafficHoldState {
    /// Whether the service has a hold now.
    pub held: bool,
}

/// Outcome of a drain or undrain of a whole host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HostCommanded")]
pub struct HostDrainResponse {
    pub hostname: String,
    /// Whether the host is drained now.
    pub drained: bool,
    /// Time at which the drain ends; null if it has no end time.
    pub until: Option<Timestamp>,
    /// Whether the change is on disk, so that it lasts through a restart of the agent or the host.
    pub saved: bool,
    /// Instances of the host that have a ServicePort.
    pub instances: Vec<HostDrainInstance>,
    /// Names of the services in `instances` that now have no healthy instance on any host.
    pub down: Vec<String>,
    pub applied: HostAcknowledgements,
}

/// An instance after a drain or undrain of its host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HostInstance")]
pub struct HostDrainInstance {
    pub id: String,
    pub name: String,
    #[schemars(with = "Status")]
    pub status: InstanceStatus,
    /// Number of TCP connections that were still open at the end of a drain. Null if the agent
    /// cannot see them, and after an undrain.
    pub connections: Option<usize>,
    /// Up to four client addresses of the connections counted in `connections`.
    pub clients: Vec<IpAddr>,
}

/// The hosts, grouped by whether they have acknowledged a command.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Applied")]
pub struct HostAcknowledgements {
    pub confirmed: Vec<String>,
    pub unconfirmed: Vec<String>,
    pub not_asked: Vec<String>,
}

/// Outcome of waiting for instances to reach a state on all hosts.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "Wait")]
pub struct InstanceWaitResponse {
    /// The outcome of the wait. `confirmed`: every host has confirmed. `unconfirmed`: some host has
    /// not. `unhealthy`: an instance is not healthy, or has not gone. `excluded`: a healthy
    /// instance is left out of a route. `missing`: there are fewer instances than requested.
    #[schemars(extend("enum" = WaitOutcome::WORDS))]
    pub outcome: WaitOutcome,
    pub instances: Vec<AwaitedInstanceState>,
    /// Hosts that have confirmed.
    pub hosts: Vec<ConfirmedHost>,
    /// Hosts that have not responded in time.
    pub unconfirmed: Vec<String>,
    /// Members that cannot confirm: Go Sidecars, other gossip implementations, and agents of older
    /// versions.
    pub not_asked: Vec<String>,
}

/// An instance that a wait request applies to.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "WaitedInstance")]
pub struct AwaitedInstanceState {
    #[serde(flatten)]
    pub instance: Instance,
    /// The result of the instance's failed health check, or the reason why it is not routed.
    pub reason: Option<String>,
    /// True if the instance is a healthy backup (label `SidecarBackup`) that currently gets no
    /// traffic; otherwise missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
}

/// A host that has confirmed the condition of a wait request.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ConfirmedHost {
    pub name: String,
    /// Milliseconds from the moment this agent knew that the condition was met until the host
    /// confirmed it.
    pub after_ms: f64,
}

/// Outcome of a change of the gossip keys.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "KeyChange")]
pub struct GossipKeyChangeResponse {
    /// Whether the change is complete.
    pub done: bool,
    /// Hosts that have not applied the change.
    pub hosts: Vec<KeyChangeProblem>,
}

/// A host that has not applied a change of the gossip keys.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HostProblem")]
pub struct KeyChangeProblem {
    pub name: String,
    pub problem: String,
}
