//! Routes of a host, and the traffic of its built-in proxy.

use std::{collections::BTreeMap, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Mode, Transport, UnroutedReason};

/// The routes of a host, and the address at which it serves them.
#[derive(Debug, Clone, Serialize, JsonSchema)]
#[serde(rename = "Routes")]
pub struct ServedRoutes {
    /// Catalog version (number of changes) that the routes include. They may also include later
    /// changes.
    pub version: u64,
    /// IP address at which this host serves the service ports.
    pub bind_ip: Option<IpAddr>,
    #[serde(flatten)]
    pub routes: Routes,
}

/// A host's routing table: the routes that have at least one endpoint, and the instances that are
/// excluded from routes.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename = "Routing")]
pub struct Routes {
    pub routes: Vec<Route>,
    #[serde(default)]
    pub udp_routes: Vec<Route>,
    /// Routes of stand-ins (containers that forward to a service on other hosts), with the
    /// container's port as `service_port`. Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub named_routes: Vec<Route>,
    #[serde(default)]
    pub excluded: Vec<ExcludedInstance>,
}

/// A route: a service port, and the instances to which its traffic is sent.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Route {
    pub service_port: u16,
    pub service: String,
    #[schemars(extend("enum" = Mode::WORDS))]
    pub mode: Mode,
    #[schemars(length(min = 1))]
    pub endpoints: Vec<Endpoint>,
    /// Fallback instances, used only when none of the endpoints responds; missing if there are
    /// none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reserve: Vec<Endpoint>,
    /// Instances that stay in the route although their host has just stopped responding, because
    /// clients or sticky sessions are still waiting for them. Missing if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub silent: Vec<Endpoint>,
    /// Whether the route leads through a tunnel, or to a private port (one whose address is valid
    /// only on the instance's own host). Such a route is always served by the built-in proxy,
    /// whichever data plane is configured. Missing if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// Load-balancing settings. Missing unless an instance has the label `Sticky`, `SidecarBackup`
    /// or `OnUnhealthy`; if one does, the built-in proxy serves the route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balancing: Option<RouteBalancing>,
}

/// Effect of the labels `Sticky`, `SidecarBackup` and `OnUnhealthy` on a route.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Balancing")]
pub struct RouteBalancing {
    /// The value of the `Sticky` label that applies to the route.
    pub sticky: Option<String>,
    /// Whether open connections to an instance are closed when it fails.
    pub closes: bool,
    /// Draining instances that still serve their existing sticky sessions.
    pub draining: Vec<Endpoint>,
    /// Healthy backup instances that are on standby, and so get no traffic.
    pub standby: Vec<Endpoint>,
}

/// An instance to which a route sends traffic.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Endpoint {
    pub hostname: String,
    pub id: String,
    /// Address of the instance. If `via` is present, this address is valid only on the instance's
    /// own host.
    pub address: String,
    /// Address of the tunnel to the instance's host; missing if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    pub weight: u8,
}

/// An instance that is left out of a route. An instance that is not alive is listed only if its
/// port or mode conflicts with that of other instances.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Exclusion")]
pub struct ExcludedInstance {
    /// The service port of the route that excludes the instance. It is 0 if clients use that route
    /// by Compose service name, because such a route has no service port.
    pub service_port: u16,
    /// Protocol of the route: `tcp` or `udp`.
    pub protocol: Transport,
    pub service: String,
    pub hostname: String,
    pub id: String,
    #[schemars(extend("enum" = ["port-owned", "unknown-mode", "mode-differs", "no-address", "on-loopback", "no-port", "no-key", "no-tunnel", "second-copy"]))]
    pub reason: UnroutedReason,
    /// A human-readable sentence that says why the instance is excluded.
    pub explanation: String,
}

impl ExcludedInstance {
    /// Returns whether the instance is excluded because there is no tunnel to it.
    pub(crate) fn needs_tunnel(&self) -> bool {
        matches!(
            self.reason,
            UnroutedReason::NoKey | UnroutedReason::NoTunnel
        )
    }
}

/// Ports and endpoints of the built-in proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Proxy")]
pub struct BuiltinProxyStats {
    pub connections_open: usize,
    pub connections_max: usize,
    pub accept_failures: u64,
    pub access_lines_dropped: u64,
    pub ports: Vec<ProxyPort>,
    /// The UDP ports. Their connection counts are client sessions.
    pub udp_ports: Vec<ProxyPort>,
    /// Ports of the connected stand-ins (containers that forward to a service on other hosts), by
    /// service; missing if there are none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stand_ins: BTreeMap<String, Vec<ProxyPort>>,
    /// Tunnel statistics; missing without a gossip key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnels: Option<ProxyTunnelStats>,
}

/// Statistics of the built-in proxy's tunnels between hosts.
///
/// A tunnel carries streams, each from another host to an instance on this host. One stream holds
/// either a single TCP connection, or all of the other host's UDP sessions.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Tunnels")]
pub struct ProxyTunnelStats {
    /// Number of open TLS connections to and from other hosts, idle ones included.
    pub connections_open: u64,
    pub handshakes_total: u64,
    /// Number of incoming handshakes that failed.
    pub rejected_total: u64,
    pub streams_open: u64,
    pub streams_total: u64,
    pub streams_refused: u64,
    pub to_instances_bytes: u64,
    pub to_hosts_bytes: u64,
}

/// Status and traffic counters of one service port that the built-in proxy serves.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProxyPort {
    pub service_port: u16,
    pub service: String,
    #[schemars(extend("enum" = Mode::WORDS))]
    pub mode: Mode,
    pub listening: bool,
    /// How clients' connections reach the proxy (the interception mode), while the port is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intake: Option<routes::InterceptionMode>,
    /// Reason why the port is not open.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    pub connections_open: u64,
    pub connections_total: u64,
    pub connections_unserved: u64,
    /// Number of connections, requests and datagrams that were refused because they came from
    /// another machine, and the route is private (not open to other machines).
    pub refused_total: u64,
    /// Address of the client that was refused last; missing if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_refused: Option<IpAddr>,
    /// Up to seven other clients that were refused before `last_refused`, oldest first. Missing if
    /// there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused_earlier: Vec<IpAddr>,
    pub connect_failures: u64,
    pub to_endpoints_bytes: u64,
    pub to_clients_bytes: u64,
    pub requests_total: u64,
    pub retries_total: u64,
    /// Responses that the proxy generated itself, by status.
    pub own_answers: BTreeMap<u16, u64>,
    pub endpoints: Vec<ProxyEndpoint>,
    /// The instances that pass their health checks, but do worse than the others; missing if there
    /// are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<proxy::builtin::InstanceFault>,
}

/// An endpoint of the built-in proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProxyEndpoint {
    pub address: String,
    /// Address of the tunnel through which the endpoint is reached; missing if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Number of open connections or, in modes http and ws, of requests in progress.
    pub in_flight: u64,
    pub connections_total: u64,
    pub connect_failures: u64,
    /// Whether the proxy uses this endpoint only as a last resort, because it does not respond or
    /// keeps failing calls.
    pub avoided: bool,
    pub ejections: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<EndpointRequestStats>,
}

/// Statistics of the requests to an endpoint. Latency quantiles are approximate: each is the upper
/// bound of the histogram bucket that contains it.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Requests")]
pub struct EndpointRequestStats {
    pub by_class: BTreeMap<String, u64>,
    pub failed: u64,
    pub mean_ms: Option<f64>,
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
}
