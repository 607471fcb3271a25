//! The built-in data plane: this process listens on every ServicePort and relays the bytes. It
//! needs no other software.
//!
//! The proxy follows the newest [`routes::Routes`] and skips those in between. A new route gets a
//! listener, a removed one loses it (clients are refused), and a changed one only gets other
//! endpoints for its next connections. None of this affects an established connection: it ends when
//! its client or its endpoint closes it, or when the drain at shutdown times out.
//!
//! In tcp mode connections are balanced, retried on the next endpoint, and counted. There is no
//! idle timeout, because a database connection may be silent for hours; keep-alive probes detect
//! the dead ones. When an endpoint has left the routes, its host may be gone: missing
//! [acknowledgements](crate::tcp_acks) show that within seconds.
//!
//! Datagrams of UDP ports are relayed by `udp`, one session per client.
//!
//! In http and ws mode the same applies to requests ([`http`]). An endpoint that leaves the route
//! gets no more requests, on any connection, and completes those in flight. A route without
//! endpoints is answered with 503. A port that loses its route answers 503 for a minute before it
//! is closed: most often a service is being restarted.
//!
//! An endpoint on another host may be behind a [`tunnel`], and other hosts reach the instances of
//! this one through [`tunnel_server`].
//!
//! Ports, modes and owners are decided by the crate [`routes`]. [`listen`] opens and closes the
//! sockets, except those of `stand_ins`.

mod access_log;
mod balance;
mod cancel_flag;
mod client_wait;
mod close_on_failure;
mod dial_in_namespace;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz_support;
mod http;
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
mod udp;
mod upstream;

pub use self::{
    limits::{Limits, Options},
    listen::port_table::Listeners,
    meter_registry::Meters,
    plane::{BuiltinPlane, ListenerHandover},
    tunnel::GuestTunnels,
    tunnel_server::TunnelAcceptor,
};
pub use crate::plane::status::builtin::{
    BUCKET_BOUNDS_MICROS, EndpointStatus, ListenError, ListenState, PlaneStatus, PortStatus,
    RequestStatus, StandInStatus, StandInsStatus, TunnelStatus,
};
