//! Hosts of the cluster.

use std::net::{IpAddr, SocketAddr};

use catalog::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{HostKind, HostState, InstanceCounts};

/// All hosts that an agent knows, sorted by name.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Hosts {
    /// Number of catalog changes that this agent has seen.
    #[serde(default)]
    pub version: u64,
    pub hosts: Vec<Host>,
}

/// A member of the cluster, or a name under which instances are announced.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Host {
    pub name: String,
    /// The host's gossip address (IP and port); null for a name that was never a member.
    pub address: Option<String>,
    /// Whether this is the host on which the responding agent runs.
    pub own: bool,
    /// `alive`: the host responds to probes, or other hosts announce its instances. `suspect`: it
    /// did not respond to a probe. `dead`: it disappeared without leaving. `left`: it has left the
    /// cluster, or was forgotten.
    #[schemars(extend("enum" = HostState::WORDS))]
    pub state: HostState,
    #[schemars(extend("enum" = HostKind::WORDS))]
    pub kind: HostKind,
    /// Version of the host's agent. Missing for other gossip implementations, and for a host that
    /// is currently not a member.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub agent_version: String,
    /// Commit from which the agent was built. Missing if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub agent_commit: String,
    /// Fingerprint of the key pair that the host announces. Missing without a gossip key, and
    /// for a host that is currently not a member.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fingerprint: String,
    /// The host's zone; missing if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The host's region; missing if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub region: String,
    /// Time of the last contact with a host that is not alive. Null if it is unknown, and while the
    /// host is alive.
    #[schemars(with = "Option<Timestamp>")]
    pub last_heard: Option<String>,
    /// Latest timestamp of the host's records; null if it has none.
    #[schemars(with = "Option<Timestamp>")]
    pub last_updated: Option<String>,
    /// Latest change of the host's records; null if there was none.
    pub last_changed: Option<Timestamp>,
    pub instances: InstanceCounts,
    /// IDs of the instances that a dead host had; otherwise missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down_instances: Vec<String>,
}

/// Result of the command to forget a dead host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ForgottenHost")]
pub struct ForgetHostResponse {
    pub name: String,
    /// Agents that did not respond, or whose version lacks the command.
    pub unconfirmed: Vec<String>,
}

impl Host {
    /// Returns the IP address in the field `address`, or `None` if the field holds anything else.
    /// Parsing is strict because the result appears in commands that users paste into a shell.
    pub fn ip(&self) -> Option<IpAddr> {
        let address = self.address.as_ref()?;
        let ip = address.parse().ok();
        ip.or_else(|| Some(address.parse::<SocketAddr>().ok()?.ip()))
    }
}

/// Number of hosts by state, without those that have left.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
pub struct HostCounts {
    pub alive: usize,
    pub suspect: usize,
    pub dead: usize,
}
