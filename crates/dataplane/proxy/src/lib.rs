//! The interface that all data planes implement, and the built-in proxy.

#[cfg(target_os = "linux")]
pub mod bpf;
pub mod builtin;
pub mod calls;
pub mod client_acl;
pub mod lost_host_signs;
#[cfg(target_os = "linux")]
pub mod nft;
pub mod plane;
#[cfg(target_os = "linux")]
pub mod steering;
#[cfg(target_os = "linux")]
pub mod tcp_acks;
#[cfg(any(test, feature = "testing"))]
pub mod test_data;
pub mod traffic;

use std::net::{IpAddr, SocketAddr};

use sys::lock;

/// Returns whether `endpoint` is the proxy's own listener. Forwarding to it would loop until the
/// proxy runs out of resources.
pub fn is_own_listener(listener: SocketAddr, endpoint: SocketAddr) -> bool {
    let same_host =
        |ip: IpAddr| ip == listener.ip() || (listener.ip().is_unspecified() && ip.is_loopback());
    endpoint.port() == listener.port() && same_host(endpoint.ip())
}
