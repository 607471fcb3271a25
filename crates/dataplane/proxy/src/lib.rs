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

/// The limits that `docs/reference/limits.md` states.
pub mod limits {
    pub use crate::{
        builtin::access_log::QUEUED_LINES_MAX,
        builtin::http::h2::client::FAILED_UPLOAD_GRACE,
        builtin::http::h2::{RESET_STREAMS_MAX, STREAM_WINDOW_BYTES, STREAMS_PER_CONNECTION_MAX},
        builtin::http::head_error::HEADER_FIELDS_MAX,
        builtin::http::{LINGER_TOTAL_TIMEOUT, MESSAGE_HEAD_BYTES_MAX},
        builtin::udp::socket_options::SOCKET_BUFFER_BYTES,
        builtin::udp::{SESSION_IDLE_TIMEOUT, SHORT_IDLE_TIMEOUT},
    };
}

use std::net::{IpAddr, SocketAddr};

use sys::lock;

/// Returns whether `endpoint` is the proxy's own listener. Forwarding to it would loop until the
/// proxy runs out of resources.
pub fn is_own_listener(listener: SocketAddr, endpoint: SocketAddr) -> bool {
    let same_host =
        |ip: IpAddr| ip == listener.ip() || (listener.ip().is_unspecified() && ip.is_loopback());
    endpoint.port() == listener.port() && same_host(endpoint.ip())
}
