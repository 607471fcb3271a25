//! Data planes, which carry the traffic of the routes.

#[cfg(target_os = "linux")]
mod acknowledgements;
pub mod builtin;
pub mod envoy;
pub mod haproxy;
pub mod kernel;
pub mod kernel_reports;
#[cfg(target_os = "linux")]
pub mod nft;
pub mod plane;
pub mod traffic;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
};

/// Returns whether `endpoint` is the listener itself: connecting to it would accept, connect,
/// accept, … until no resources are left.
fn is_listener(listener: SocketAddr, endpoint: SocketAddr) -> bool {
    let same_host =
        |ip: IpAddr| ip == listener.ip() || (listener.ip().is_unspecified() && ip.is_loopback());
    endpoint.port() == listener.port() && same_host(endpoint.ip())
}

/// Locks a mutex for a value that is valid after each change: a panic elsewhere does no harm.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends a value unless it is the current one.
fn send_if_changed<T: PartialEq>(
    values_tx: &tokio::sync::watch::Sender<std::sync::Arc<T>>,
    value: T,
) {
    values_tx.send_if_modified(|current| std::mem::replace(current, value.into()) != *current);
}
