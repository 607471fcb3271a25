//! Status of this host in its cluster: seeds, reachability and closed paths.
//!
//! The modules `join`, `detached` and `reachability` write the status, and the API reads it. Within
//! the agent, only readiness depends on it.

use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Status of this host in its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterStatus {
    /// Gossip address announced to peers; `None` before gossip starts.
    pub advertised: Option<SocketAddr>,
    /// The rule that selected the address, for display: `SIDECAR_ADVERTISE_IP`, `the route to the
    /// seeds`.
    pub chosen_by: String,
    /// Identity of the cluster; `None` until this host has learned or founded it.
    pub identity: Option<String>,
    /// The configured seeds.
    pub seeds: Vec<SeedStatus>,
    /// Result of the test in which peers connect back to this host's gossip address.
    pub reachability: Reachability,
    /// Instances on this host that pass their local health check but refuse connections from other
    /// hosts.
    pub unreachable_instances: Vec<UnreachableInstance>,
    /// Peers that respond over TCP but not over UDP.
    pub udp_closed: Vec<BlockedUdpPath>,
    /// Members that other hosts reach and this one does not.
    pub unreachable_peers: Vec<UnreachablePeer>,
}

/// A live member to which this host cannot connect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreachablePeer {
    /// Name of the member.
    pub peer: String,
    /// The member's gossip address.
    pub address: SocketAddr,
    /// Error of the connection.
    pub reason: String,
}

/// A peer with which this host cannot exchange gossip over UDP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ClosedPath")]
pub struct BlockedUdpPath {
    /// Name of the peer.
    pub peer: String,
    /// The peer's gossip address.
    pub address: SocketAddr,
    /// Direction in which datagrams are lost, as far as this host can determine: `from_peer` if
    /// none arrives from the peer, `to_peer` if the peer's datagrams arrive but it does not respond
    /// to this host's.
    pub direction: String,
}

/// The state of a configured seed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SeedStatus {
    /// The seed as configured, `HOST:PORT`.
    pub seed: String,
    /// Whether the seed has been a member, or is this host.
    pub joined: bool,
    /// Whether the seed responded to the latest join attempt and rejected this host.
    #[serde(default)]
    pub refuses: bool,
    /// The reason of the latest failure; `None` when the latest attempt succeeded.
    pub reason: Option<String>,
    /// Suggested fix for the latest failure.
    pub remedy: Option<String>,
}

/// Result of the test in which peers connect back to this host's gossip address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Reachability {
    /// `unknown` (no peer has responded), `reachable` or `unreachable` (no peer could connect).
    pub state: ReachabilityState,
    /// Peers that responded to the test request.
    pub peers: Vec<String>,
    /// The connection error that a peer reported; `None` unless this host is unreachable.
    pub reason: Option<String>,
    /// Suggested fix; `None` unless this host is unreachable.
    pub remedy: Option<String>,
    /// The reason and remedy as a problem. For a reachable host, the problem names the peers that
    /// cannot connect to it.
    #[serde(skip)]
    pub problem: Option<problem::Problem>,
}

/// Whether peers can connect to this host's gossip address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReachabilityState {
    /// No peer has responded.
    #[default]
    Unknown,
    /// At least one peer can connect.
    Reachable,
    /// Peers have responded, and none can connect.
    Unreachable,
}

/// An instance that a peer could not connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreachableInstance {
    /// ID of the instance.
    pub id: String,
    /// Name of the instance's service.
    pub service: String,
    /// The announced endpoint.
    pub endpoint: SocketAddr,
    /// The peer that tried to connect.
    pub peer: String,
    /// The connection error that the peer reported.
    pub reason: String,
}
