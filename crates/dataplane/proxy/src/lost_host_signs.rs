//! Tells a host that is down or unreachable apart from an instance that has merely exited.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{net::TcpStream, time::timeout};

/// Returns whether `error` means that the endpoint's host is down or unreachable. A live host would
/// have accepted or refused the connection.
pub(crate) fn is_host_unreachable(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    matches!(
        error.kind(),
        TimedOut | HostUnreachable | NetworkUnreachable
    )
}

/// Returns whether the host of an address neither accepts nor refuses a connection within `limit`.
pub async fn probe_host_is_unresponsive(address: SocketAddr, limit: Duration) -> bool {
    match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(_)) => false,
        Ok(Err(error)) => is_host_unreachable(&error),
        Err(_) => true,
    }
}
