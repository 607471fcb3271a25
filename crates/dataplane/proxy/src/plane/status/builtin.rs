//! Status of the built-in data plane: values for display, and its requests to the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use catalog::{ConfirmationRequests, Protocol, ProxyMode};
use problem::{Problem, ProblemCode};
use routes::{Destination, InterceptionMode, PortKey, TunneledPort};
use serde::{Deserialize, Serialize};

use super::{
    instance_fault::{FaultKind, InstanceFault},
    port_statuses::PortStatuses,
};
use crate::traffic::{EndpointTraffic, PortTraffic, Traffic};

/// Upper bounds of the latency histogram's buckets, in microseconds. They range from the latency of
/// an in-memory cache to longer than any client waits. One more bucket, without a bound, holds all
/// longer times.
pub const LATENCY_BUCKET_BOUNDS_MICROS: [u64; 14] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// Status of the built-in proxy. Each port's counters are cumulative since its listener was opened.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BuiltinProxyStatus {
    /// Process ID of the data plane; `None` while it is unknown.
    pub process: Option<u32>,
    /// Status of each TCP port, by ServicePort.
    #[serde(skip)]
    pub ports: PortStatuses,
    /// Status of each UDP port, by ServicePort. For these ports, the connection counters count UDP
    /// sessions.
    #[serde(skip)]
    pub udp: PortStatuses,
    /// Status of the ports that stand-in containers have passed to the proxy.
    pub stand_ins: StandInsStatus,
    /// Version number of the routes in force.
    pub routes: u64,
    /// Connections open now, those of removed routes included.
    pub connections_open: usize,
    /// Maximum number of open connections; more wait to be accepted.
    pub connections_max: usize,
    /// UDP sessions that were evicted to free capacity for others.
    pub udp_sessions_evicted: u64,
    /// Number of failed accepts, for example because the process had no file descriptor left.
    pub accept_failures: u64,
    /// Lines of the access log that were dropped, since they came faster than they could be
    /// written.
    pub access_lines_dropped: u64,
    /// Panics in the process of the data plane.
    pub panics: u64,
    /// Status of the TLS tunnels to and from other hosts; `None` without a gossip key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnels: Option<TunnelStatus>,
    /// The hosts whose ports the agent should [confirm](catalog::PortConfirmations).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub confirmation_requests: ConfirmationRequests,
}

/// Status of the stand-ins of this host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StandInsStatus {
    /// Services with a connected stand-in.
    pub services: Vec<StandInStatus>,
    /// Reason why stand-ins cannot connect. It is reported only while the cluster has a Compose
    /// project.
    pub failure: Option<String>,
}

/// Status of the stand-ins of one service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StandInStatus {
    /// Name of the service, such as `shop/db`.
    pub service: String,
    /// Status of each port whose socket a stand-in has passed to the proxy.
    pub ports: Vec<(PortKey, PortStatus)>,
}

/// Status of one proxy's tunnels. A stream is one TCP connection from another host's client to an
/// instance on this host, or all UDP sessions from one host to one instance.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelStatus {
    /// TLS connections to and from other hosts, idle ones included.
    pub connections_open: u64,
    /// Handshakes that succeeded, in both directions.
    pub handshakes_total: u64,
    /// Incoming handshakes that failed, such as those without a valid key.
    pub rejected_total: u64,
    /// Incoming handshakes that were evicted to free a slot for others.
    pub handshakes_refused: u64,
    /// Number of streams from other hosts that are open now.
    pub streams_open: u64,
    /// Number of streams that other hosts have requested.
    pub streams_total: u64,
    /// Number of streams that were refused because this host does not announce the requested
    /// instance or cannot connect to it.
    pub streams_refused: u64,
    /// Bytes relayed from tunnel streams to this host's instances.
    pub to_instances_bytes: u64,
    /// Bytes relayed from this host's instances back through tunnel streams.
    pub to_hosts_bytes: u64,
    /// Hosts that have recently rejected a handshake, with the reason.
    pub failures: BTreeMap<SocketAddr, String>,
    /// Addresses of the local instances' TCP ports that have exchanged data through a tunnel.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub called: Vec<SocketAddr>,
}

impl BuiltinProxyStatus {
    /// Returns the statuses of the TCP ports or of the UDP ports.
    pub fn ports_of_protocol(&self, protocol: Protocol) -> &PortStatuses {
        match protocol {
            Protocol::Tcp => &self.ports,
            Protocol::Udp => &self.udp,
        }
    }

    /// Returns whether any client, on this host or another, has reached the local instance of
    /// `service` at the TCP `address`.
    pub fn has_instance_been_called(&self, service: &str, address: SocketAddr) -> bool {
        let stand_ins = self.stand_ins.services.iter();
        let named = stand_ins
            .filter(|stand_in| stand_in.service == service)
            .flat_map(|stand_in| &stand_in.ports);
        let named = named
            .filter(|((protocol, _), _)| *protocol == Protocol::Tcp)
            .map(|(_, port)| &port.endpoints);
        let numbered = self
            .ports
            .iter()
            .filter(|(_, port)| port.service == service)
            .map(|(_, port)| &port.endpoints);
        let mut endpoints = named.chain(numbered).flatten();
        endpoints.any(|endpoint| endpoint.address == address && endpoint.connections_total > 0)
            || self
                .tunnels
                .as_ref()
                .is_some_and(|tunnels| tunnels.called.contains(&address))
    }

    /// Returns the instances that fail calls or cannot be reached, each once and with its service.
    /// Slow ones are left out: they hide no errors, and may only be far away.
    pub fn failing_instances(&self) -> BTreeSet<(&str, &InstanceFault)> {
        let stand_ins = self.stand_ins.services.iter();
        let named = stand_ins.flat_map(|stand_in| &stand_in.ports);
        let named = named.filter(|((protocol, _), _)| *protocol == Protocol::Tcp);
        let ports = self.ports.troubled().values().map(|port| &**port);
        let ports = ports.chain(named.map(|(_, port)| port));
        let faults = ports.flat_map(|port| port.faults.iter().map(|fault| (&*port.service, fault)));
        BTreeSet::from_iter(faults.filter(|(_, fault)| fault.kind != FaultKind::Slowness))
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let tcp = self
            .ports
            .troubled()
            .iter()
            .map(|port| (port, ProblemCode::TcpPortInUse));
        let ports = tcp.chain(
            self.udp
                .troubled()
                .iter()
                .map(|port| (port, ProblemCode::UdpPortInUse)),
        );
        let failures = self.tunnels.iter().flat_map(|tunnels| &tunnels.failures);
        let failures = failures.map(|(address, reason)| {
            Problem::warning(
                "tunnel",
                format!("the host at {address} rejects tunnels from this host"),
            )
            .with_subject(address)
            .with_cause(reason)
            .with_remedy("unless one of the two hosts was expelled, set SIDECAR_JOIN on both to the line that \
                 this command prints on a working host, and restart their agents")
            .with_command("sidecar join-token")
        });
        let stand_ins = self.stand_ins.failure.iter().map(|reason| {
            Problem::warning("compose", "the proxy cannot open its socket for stand-ins")
                .with_cause(reason)
                .with_remedy("check that SIDECAR_STATE_DIR is owned by the agent's user, has free space, and has a path of at most 80 bytes")
        });
        ports
            .filter_map(|((number, port), in_use)| Some(port.problem(in_use)?.with_subject(number)))
            .chain(failures)
            .chain(stand_ins)
            .chain(
                self.failing_instances()
                    .into_iter()
                    .map(|(service, fault)| fault.problem(service)),
            )
            .collect()
    }

    pub(super) fn add_to_traffic(&self, traffic: &mut Traffic) {
        for (number, status) in self.ports.iter() {
            // If another data plane also serves this port, the total of open connections is
            // unknown.
            let is_only_plane = !traffic.ports.contains_key(number);
            status.add_to_traffic(traffic.port_entry(*number), is_only_plane);
        }
        for stand_in in &self.stand_ins.services {
            for (key, status) in &stand_in.ports {
                let mut port = PortTraffic::new_zeroed();
                status.add_to_traffic(&mut port, true);
                traffic
                    .stand_in_ports
                    .push((stand_in.service.clone(), *key, port));
            }
        }
    }
}

/// Status of one ServicePort.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortStatus {
    /// Service that owns the port.
    pub service: String,
    /// Proxy mode of the service.
    pub mode: ProxyMode,
    /// Whether clients can connect.
    pub listen: ListenState,
    /// Whether the socket is bound to a different port number than the ServicePort: see
    /// [`Self::interception_mode`].
    pub redirected: bool,
    /// Whether a BPF program steers the port's connections to the proxy's socket.
    pub steered: bool,
    /// Whether another process has bound the port on the proxy's secondary address (such as `::1`).
    /// Only a proxy on a guest machine has such an address.
    #[serde(skip)]
    pub is_twin_taken: bool,
    /// Whether an instance has sent data before its client did, which shows that it is not an HTTP
    /// server.
    pub is_foreign: bool,
    /// Connections open now.
    pub connections_open: u64,
    /// Connections accepted.
    pub connections_total: u64,
    /// Connections closed because no endpoint could be reached.
    pub connections_unserved: u64,
    /// Number of connections, requests and datagrams from other machines that were refused because
    /// the route is private.
    pub refused_total: u64,
    /// Address of the client that was refused last.
    pub last_refused: Option<IpAddr>,
    /// Addresses of a few other clients that were refused before `last_refused`, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused_earlier: Vec<IpAddr>,
    /// Failed attempts to connect to an endpoint; one connection may try several endpoints.
    pub connect_failures: u64,
    /// Bytes from clients to endpoints.
    pub to_endpoints_bytes: u64,
    /// Bytes from endpoints to clients.
    pub to_clients_bytes: u64,
    /// Number of requests received, in http and ws mode.
    pub requests_total: u64,
    /// Retries: requests sent to another endpoint, or again to the same one.
    pub retries_total: u64,
    /// Responses generated by the proxy, by status.
    pub own_answers: BTreeMap<u16, u64>,
    /// Endpoints, ordered by address.
    pub endpoints: Vec<EndpointStatus>,
    /// The instances that pass their health checks, but do worse than the others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<InstanceFault>,
}

impl PortStatus {
    fn add_to_traffic(&self, port: &mut PortTraffic, is_only_plane: bool) {
        port.connections_open = is_only_plane.then_some(self.connections_open);
        port.requests_total += self.requests_total;
        port.connections_total += self.connections_total;
        for endpoint in &self.endpoints {
            // In tcp mode there are no request metrics. Connection counts are reported instead,
            // without a latency.
            let requests = endpoint.requests.as_ref();
            let total = requests.map(|requests| requests.buckets.iter().sum());
            let failed = requests.map(|requests| requests.failed);
            port.merge_endpoint(EndpointTraffic {
                address: endpoint.destination().instance_address(),
                via: endpoint.destination().tunnel_address(),
                requests_total: total.unwrap_or(endpoint.connections_total),
                in_flight: Some(endpoint.connections_open),
                failed: failed.or(Some(endpoint.connect_failures)),
                sum_ms: requests.map(|requests| requests.sum_micros as f64 / 1e3),
                avoided: endpoint.avoided,
            });
        }
    }

    /// Returns the interception mode: how clients reach the socket.
    pub fn interception_mode(&self) -> InterceptionMode {
        match (self.steered, self.redirected) {
            (true, _) => InterceptionMode::Steered,
            (false, true) => InterceptionMode::Redirected,
            (false, false) => InterceptionMode::Direct,
        }
    }

    /// Returns the port's problem, if any. `in_use` is the code to report if another process has
    /// bound the port.
    fn problem(&self, in_use: ProblemCode) -> Option<Problem> {
        let service = &self.service;
        if let ListenState::Failed(error) = &self.listen {
            let mut problem = error.problem(service);
            problem.code = matches!(error, ListenError::InUse { .. }).then_some(in_use);
            return Some(problem);
        }
        (self.is_foreign && self.mode != ProxyMode::Tcp).then(|| {
            Problem::warning("services", format!("{service}: the service does not speak HTTP"))
                .with_cause("its connections are relayed as in mode tcp, but other data planes would not serve it")
                .with_remedy("set the label ProxyMode=tcp")
        })
    }
}

/// Status of one endpoint of a ServicePort.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointStatus {
    /// Address of the endpoint, or of its tunnel.
    pub address: SocketAddr,
    /// If the endpoint is reached through a tunnel, the instance port at the other end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<TunneledPort>,
    /// Number of open connections, including those still connecting. In http and ws mode, the
    /// number of requests in flight.
    pub connections_open: u64,
    /// Total number of connections that were established to the endpoint.
    pub connections_total: u64,
    /// Failed attempts to connect.
    pub connect_failures: u64,
    /// Whether the endpoint is tried only after all others, because it recently could not be
    /// reached, or keeps failing more calls than they do.
    pub avoided: bool,
    /// Number of times that the endpoint was ejected because it could not be reached.
    #[serde(default)]
    pub ejections: u64,
    /// Bytes sent to the endpoint.
    #[serde(default)]
    pub sent_bytes: u64,
    /// Bytes received from the endpoint.
    #[serde(default)]
    pub received_bytes: u64,
    /// Request metrics; `None` in tcp mode.
    #[serde(default)]
    pub requests: Option<EndpointRequestMetrics>,
}

impl EndpointStatus {
    /// Returns the endpoint's address together with its tunnel, as
    /// [`routes::Endpoint::destination`] does.
    pub fn destination(&self) -> Destination {
        Destination {
            tunnel: self.tunnel,
            ..self.address.into()
        }
    }
}

/// Snapshot of one endpoint's request metrics.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EndpointRequestMetrics {
    /// Responses by the first digit of their status: 1xx to 5xx.
    pub by_class: [u64; 5],
    /// Requests that were sent, at least in part, and got no response.
    pub failed: u64,
    /// Histogram of the time from the selection of the endpoint to the response head: one count for
    /// each of [`LATENCY_BUCKET_BOUNDS_MICROS`] and one for all longer times; not cumulative.
    pub buckets: [u64; LATENCY_BUCKET_BOUNDS_MICROS.len() + 1],
    /// Sum of all response times in `buckets`, in microseconds.
    pub sum_micros: u64,
}

/// State of the listener of a ServicePort.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ListenState {
    /// Not opened yet.
    #[default]
    Starting,
    /// Open: clients can connect.
    Listening,
    /// Not open; retried until it succeeds.
    Failed(ListenError),
}

/// Reason why a ServicePort cannot be opened. A retry succeeds once the cause is gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListenError {
    /// The address and port are taken.
    InUse {
        /// Address on which the proxy tried to listen.
        address: SocketAddr,
    },
    /// The process lacks the permission.
    NotPermitted {
        /// Address on which the proxy tried to listen.
        address: SocketAddr,
    },
    /// No interface of this host has the address.
    NoSuchAddress {
        /// Address on which the proxy tried to listen.
        address: SocketAddr,
    },
    /// Any other error.
    Other {
        /// Address on which the proxy tried to listen.
        address: SocketAddr,
        /// Error message of the system.
        reason: String,
    },
}

/// Reason given for a port that another process has bound.
const PORT_IN_USE_REASON: &str = "another program listens there, or on this port of all addresses";
// The next two strings are sent between proxies and agents of different versions, in place of enum
// variants. Do not reword them.
/// Reason given for a port that a container or process on this host needs.
const PUBLISHED_PORT_REASON: &str =
    "a container of this host publishes this port, and answers there itself";
/// Prefix of the reason given when a port's socket is open but its nftables redirect does not work.
const NOT_REDIRECTED_PREFIX: &str = "packets are not redirected to the proxy";

impl std::fmt::Display for ListenError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.to_unnamed_problem().fmt(f)
    }
}

impl ListenError {
    fn problem(&self, service: &str) -> Problem {
        let mut problem = self.to_unnamed_problem();
        problem.what = format!("the proxy {} for {service}", problem.what);
        problem
    }

    fn to_unnamed_problem(&self) -> Problem {
        let (address, cause, remedy) = match self {
            Self::InUse { address } => (
                address,
                PORT_IN_USE_REASON,
                "give the service another ServicePort",
            ),
            Self::NotPermitted { address } => (
                address,
                "not permitted",
                "ports below 1024 need root or the capability NET_BIND_SERVICE",
            ),
            Self::NoSuchAddress { address } => (
                address,
                "no interface of this host has the address",
                "add it again",
            ),
            Self::Other { address, reason } if reason == PUBLISHED_PORT_REASON => (
                address,
                PUBLISHED_PORT_REASON,
                "to balance its requests, give the agent the capability NET_ADMIN, or publish another port",
            ),
            Self::Other { address, reason } if reason.starts_with(NOT_REDIRECTED_PREFIX) => (
                address,
                &**reason,
                "exempt the bind address from the firewall's NOTRACK rules, or give the service a ServicePort that no container publishes and no instance has as its real port",
            ),
            Self::Other { address, reason } => (address, &**reason, ""),
        };
        Problem::failed("services", format!("cannot listen on {address}"))
            .with_cause(cause)
            .with_remedy(remedy)
    }

    pub(crate) fn port_published_by_container(address: SocketAddr) -> Self {
        let reason = PUBLISHED_PORT_REASON.to_owned();
        Self::Other { address, reason }
    }

    pub(crate) fn not_redirected(address: SocketAddr, cause: &str) -> Self {
        let reason = format!("{NOT_REDIRECTED_PREFIX}: {cause}");
        Self::Other { address, reason }
    }

    pub(crate) fn new(address: SocketAddr, error: &std::io::Error) -> Self {
        use std::io::ErrorKind;
        match error.kind() {
            ErrorKind::AddrInUse => Self::InUse { address },
            ErrorKind::PermissionDenied => Self::NotPermitted { address },
            ErrorKind::AddrNotAvailable => Self::NoSuchAddress { address },
            _ => Self::Other {
                address,
                reason: error.to_string(),
            },
        }
    }
}
