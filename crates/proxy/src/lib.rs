//! Data planes, which carry the traffic of the routes.

#[cfg(target_os = "linux")]
mod acknowledgements;
pub mod admission;
pub mod builtin;
pub mod calls;
pub mod closed_ports;
pub mod envoy;
pub mod haproxy;
pub mod kernel;
pub mod kinds;
mod lost_host;
#[cfg(target_os = "linux")]
pub mod nft;
pub mod plane;
#[cfg(target_os = "linux")]
pub mod steering;
pub mod succession;
#[cfg(test)]
mod test_data;
pub mod traffic;
#[cfg(target_os = "linux")]
pub mod worker;

use std::net::{IpAddr, SocketAddr};

use host::lock;

/// Returns whether `endpoint` is the listener itself: connecting to it would accept, connect,
/// accept, … until no resources are left.
fn is_listener(listener: SocketAddr, endpoint: SocketAddr) -> bool {
    let same_host =
        |ip: IpAddr| ip == listener.ip() || (listener.ip().is_unspecified() && ip.is_loopback());
    endpoint.port() == listener.port() && same_host(endpoint.ip())
}
