//! Status of the kernel data plane: for display only.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use problem::Problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

use crate::traffic::{EndpointTraffic, Traffic};

/// Status of the kernel data plane in `/api/v2/local`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct KernelStatus {
    /// The kernel mechanism that sends connections to their endpoints.
    #[serde(skip_deserializing)]
    pub mechanism: KernelRedirectMechanism,
    /// Always empty. Kept for API compatibility.
    pub table: String,
    /// Whether the kernel's maps match the routes.
    pub state: KernelSyncState,
    /// Current problem, as text; `None` if there is none.
    pub trouble: Option<String>,
    /// Remedy for the current problem, if one is known.
    pub remedy: Option<String>,
    /// Whether connections to dead endpoints stay open, because the kernel lacks
    /// `CONFIG_INET_DIAG_DESTROY`.
    pub cannot_close: bool,
    /// Most recent problem; `None` if there was none.
    pub last_error: Option<String>,
    /// Number of services that the kernel serves.
    pub services: usize,
    /// Number of service changes that were applied to the kernel.
    pub transactions: u64,
    /// Batches of changes that the kernel rejected.
    pub failures: u64,
    /// Number of times that the BPF programs were found detached.
    pub repairs: u64,
    /// Time that the last route change took to apply, until the kernel acknowledged it, in
    /// microseconds.
    #[serde(
        rename = "last_apply_us",
        serialize_with = "serialize_as_micros",
        skip_deserializing
    )]
    #[schemars(with = "u64")]
    pub last_apply: Duration,
    /// Total duration of all changes, in microseconds.
    #[serde(
        rename = "apply_us_total",
        serialize_with = "serialize_as_micros",
        skip_deserializing
    )]
    #[schemars(with = "u64")]
    pub apply_total: Duration,
    /// Number of dead endpoints whose connections the agent closes.
    pub dead_endpoints: usize,
    /// Services in tcp mode that the built-in proxy serves instead, by ServicePort, with the
    /// reason.
    pub left_to_builtin: Arc<BTreeMap<u16, String>>,
    /// Services that the kernel serves, by ServicePort. May be a few seconds out of date.
    pub ports: Arc<BTreeMap<u16, KernelPort>>,
    /// UDP services that the kernel serves, by ServicePort. May be a few seconds out of date.
    pub udp_ports: Arc<BTreeMap<u16, KernelPort>>,
}

impl KernelStatus {
    pub(super) fn problems(&self) -> Vec<Problem> {
        Vec::from_iter(self.cannot_close.then(|| {
            Problem::warning("kernel", "connections to dead instances stay open")
                .with_cause("this kernel lacks CONFIG_INET_DIAG_DESTROY")
                .with_remedy("use a kernel with this option, or another data plane")
                .with_command("SIDECAR_PROXY=builtin")
        }))
    }

    /// Adds the kernel's connection counts to `traffic`. It reports neither latencies nor open
    /// connections.
    pub(super) fn add_to_traffic(&self, traffic: &mut Traffic) {
        for (number, port) in self.ports.iter() {
            for endpoint in &port.endpoints {
                let endpoint = EndpointTraffic {
                    address: endpoint.address,
                    via: None,
                    requests_total: endpoint.connections,
                    in_flight: None,
                    failed: None,
                    sum_ms: None,
                    avoided: false,
                };
                traffic.port_entry(*number).add_endpoint(endpoint, true);
            }
        }
    }
}

/// The kernel mechanism that sends connections to their endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Mechanism")]
pub enum KernelRedirectMechanism {
    /// No programs are attached.
    #[default]
    None,
    /// BPF programs that rewrite the destination address when a process calls `connect`.
    Sockets,
}

fn serialize_as_micros<S: Serializer>(
    duration: &Duration,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
}

/// A ServicePort that the kernel serves.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct KernelPort {
    /// The service that owns the port.
    pub service: String,
    /// Whether the kernel serves this port only for processes on the host itself. In that case the
    /// built-in proxy serves the containers, which may be unable to reach an endpoint directly.
    pub host_only: bool,
    /// Endpoints to which the port's connections go, ordered by address.
    pub endpoints: Vec<KernelEndpoint>,
}

/// An endpoint of a ServicePort that the kernel serves. Connections are counted from the time at
/// which the endpoint was added to the route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KernelEndpoint {
    /// Address of the endpoint.
    pub address: SocketAddr,
    /// Share of new connections, relative to the other endpoints.
    pub turns: u64,
    /// Number of connections that the kernel has sent to this endpoint.
    pub connections: u64,
    /// Always `None`: packets are not counted. Kept for API compatibility.
    pub packets: Option<u64>,
    /// Always `None`: bytes are not counted. Kept for API compatibility.
    pub bytes: Option<u64>,
}

/// Whether the kernel's maps match the routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "KernelState")]
pub enum KernelSyncState {
    /// There are no routes yet. Existing maps stay unchanged.
    #[default]
    Waiting,
    /// The maps match the routes.
    Applied,
    /// The kernel rejected a change. The built-in proxy serves the services concerned.
    Failed,
    /// The kernel cannot be used, and `trouble` gives the reason. The built-in proxy serves
    /// everything.
    Unusable,
}
