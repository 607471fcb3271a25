//! Data planes, which carry the traffic of the routes.

#[cfg(target_os = "linux")]
mod acknowledgements;
pub mod builtin;
pub mod envoy;
pub mod haproxy;
pub mod kernel;
pub mod meter;
#[cfg(target_os = "linux")]
pub mod nft;
pub mod plane;
pub mod served;
pub mod traffic;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use tokio::sync::watch;

/// Returns whether `endpoint` is the listener itself: connecting to it would accept, connect,
/// accept, … until no resources are left.
fn is_listener(listener: SocketAddr, endpoint: SocketAddr) -> bool {
    let same_host =
        |ip: IpAddr| ip == listener.ip() || (listener.ip().is_unspecified() && ip.is_loopback());
    endpoint.port() == listener.port() && same_host(endpoint.ip())
}

/// Sends a value unless it is the current one. Returns whether it was sent.
fn send_if_changed<T: PartialEq>(values_tx: &watch::Sender<Arc<T>>, value: T) -> bool {
    values_tx.send_if_modified(|current| {
        let differs = **current != value;
        if differs {
            *current = Arc::new(value);
        }
        differs
    })
}
