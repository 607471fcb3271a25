//! The built-in data plane: a proxy that listens on every service port and relays the traffic. It
//! needs no other software.
//!
//! The proxy applies only the newest [`routes::Routes`], skipping intermediate updates. A new route
//! gets a listener. A removed route loses its listener, so clients are refused. A changed route
//! uses its new endpoints for new connections. Established connections are not affected: they end
//! when the client or the endpoint closes them, or when the drain at shutdown times out.
//!
//! In tcp mode, connections are balanced, retried on the next endpoint, and counted. There is no
//! idle timeout, because a database connection may be idle for hours; keep-alive probes detect dead
//! connections. If an endpoint has left the routes, missing [TCP ACKs](crate::tcp_acks) show within
//! seconds whether its host is gone.
//!
//! In http and ws mode (module [`http`]), requests are balanced, retried and counted. An endpoint
//! that leaves the route completes its requests in flight and gets no new ones. A route without
//! endpoints responds with 503. A port that loses its route responds with 503 for a minute before
//! it closes, since its service is usually just restarting.
//!
//! The module `udp` relays datagrams, with one session per client.
//!
//! The module [`tunnel`] reaches endpoints on other hosts over TLS, and [`tunnel_server`] accepts
//! such tunnels from other hosts.
//!
//! The crate [`routes`] decides which ports exist, their modes, and which service owns each. The
//! module [`listen`] opens and closes the sockets, except those that `stand_ins` receives from
//! stand-in containers.
//!
//! # The path of a request
//!
//! 1. `listen::listener` accepts the client.
//! 2. In tcp mode, `tcp::connection` takes the connection. In http mode, `http` reads each request,
//!    and `http::exchange` runs its attempts. Both follow the plan of `attempts`, which asks
//!    `balance` for an endpoint. They report each outcome to `balance`, and each sign of life to
//!    `host_path`.
//! 3. `tcp::connection` connects to the endpoint, directly or through `tunnel::outbound`.
//! 4. The other host accepts the tunnel at its gossip port (`drivers::worker::gossip_port`). There
//!    `tunnel_server` connects to the instance.
//! 5. The proxy on the client's host counts the call (`metrics::call`).

pub(crate) mod access_log;
mod attempts;
mod balance;
mod cancel_flag;
mod close_on_failure;
mod dial_in_namespace;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz_support;
mod host_path;
pub(crate) mod http;
mod limits;
mod link;
mod listen;
mod meter_registry;
mod metrics;
#[cfg(not(target_os = "linux"))]
mod non_linux;
mod nonblocking;
mod plane;
mod proxy_state;
mod served_port;
mod socket_options;
#[cfg(target_os = "linux")]
mod stand_ins;
mod tcp;
#[cfg(test)]
mod tests;
mod tunnel;
mod tunnel_server;
mod tunnel_targets;
pub(crate) mod udp;
mod unconfirmed_ports;
mod upstream;

pub use self::{
    limits::{BuiltinProxyOptions, ProxyLimits},
    listen::port_table::ListeningSockets,
    meter_registry::CallMeterRegistry,
    plane::{BuiltinPlane, ListenerHandover},
    tunnel::GuestTunnels,
    tunnel_server::TunnelAcceptor,
};
pub use crate::plane::status::builtin::{
    BuiltinProxyStatus, EndpointRequestMetrics, EndpointStatus, LATENCY_BUCKET_BOUNDS_MICROS,
    ListenError, ListenState, PortStatus, StandInStatus, StandInsStatus, TunnelStatus,
};
pub use crate::plane::status::{
    instance_fault::{FaultKind, InstanceFault},
    port_statuses::PortStatuses,
};
