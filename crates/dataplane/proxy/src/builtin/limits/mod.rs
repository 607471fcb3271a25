//! Start options, limits and timeouts of the built-in proxy.

pub(super) mod client_capacity;
pub(super) mod ephemeral_ports;
pub(super) mod udp_sessions;

use std::{net::IpAddr, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use crate::client_acl::AllowedClient;

/// Start options of the data plane.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BuiltinProxyOptions {
    /// Limits and timeouts.
    pub limits: ProxyLimits,
    /// Access log file, with one line of JSON per request; none by default.
    pub access_log: Option<PathBuf>,
    /// Gossip port of the agent. It tells this proxy apart from those of other agents in the same
    /// network namespace.
    #[serde(default)]
    pub gossip_port: u16,
    /// IP address to which gossip is bound; `None` if it is bound to all addresses.
    #[serde(default)]
    pub gossip_ip: Option<IpAddr>,
    /// Additional clients that may use private routes. By default, a private route accepts only
    /// this host and its containers.
    #[serde(default)]
    pub private_clients: Vec<AllowedClient>,
    /// Whether all service ports admit only the clients of private routes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restricts_all_ports: bool,
    /// Directory of the Unix socket on which stand-in containers pass their ports to the proxy.
    #[serde(default)]
    pub stand_in_directory: Option<PathBuf>,
    /// Whether an instance keeps its share of the calls although it fails more of them than others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spares_failing: bool,
}

/// Limits and timeouts of the data plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyLimits {
    /// Connect timeout while other endpoints are left to try; 800 ms. Linux retransmits a lost SYN
    /// only after 1 s, so a timeout between 800 ms and 1 s would gain nothing.
    pub connect_timeout: Duration,
    /// Connect timeout when no other endpoint is left to try; 4 s. This tolerates two lost packets,
    /// since Linux retransmits the SYN after 1 s and after 3 s.
    pub connect_timeout_last: Duration,
    /// Time after which no further endpoint is tried for a connection; 10 s.
    pub connect_deadline: Duration,
    /// Time that open connections get to finish at shutdown; 5 s.
    pub drain_deadline: Duration,
    /// Maximum number of concurrent connections, over all service ports. It is 65,536, or fewer if
    /// the process's file descriptors do not suffice: see [`client_capacity`]. At the limit, each
    /// service port accepts one more connection, which waits until there is capacity. Further
    /// clients wait in the listen queue.
    pub connections_max: usize,
    /// Time limit from the last byte of a request to the beginning of its response; 60 s by
    /// default, and zero means no limit. The limit does not apply to the rest of the response, or
    /// to the beginning of a gRPC stream.
    pub response_timeout: Duration,
    /// TCP user timeout for a request that cannot be retried: how long the endpoint's host may fail
    /// to acknowledge it; 18 s. This survives an outage of 8 s, which can delay the ACK by 16 s
    /// because retransmission intervals double. A request that can be retried fails earlier: see
    /// `host_path::acks`.
    pub unheard_max: Duration,
    /// Time limit for a client to send the head of a request; 60 s.
    pub client_timeout: Duration,
    /// Idle timeout of a client's connection; 610 s. The timeout announced to clients is ten
    /// seconds shorter, so that no request races with the closing of its connection.
    pub idle_timeout: Duration,
    /// Interval at which the proxy publishes its status; 1 s by default. The status is also
    /// published whenever a listener changes.
    pub status_interval: Duration,
}

impl Default for ProxyLimits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_millis(800),
            connect_timeout_last: Duration::from_secs(4),
            connect_deadline: Duration::from_secs(10),
            drain_deadline: Duration::from_secs(5),
            connections_max: 65_536,
            response_timeout: Duration::from_secs(60),
            unheard_max: Duration::from_secs(18),
            client_timeout: Duration::from_secs(60),
            idle_timeout: Duration::from_secs(610),
            status_interval: Duration::from_secs(1),
        }
    }
}

impl ProxyLimits {
    /// Idle timeout of a client's connection while other clients wait for capacity; 30.5 s.
    pub(super) fn idle_timeout_when_full(&self) -> Duration {
        self.idle_timeout / 20
    }
}
