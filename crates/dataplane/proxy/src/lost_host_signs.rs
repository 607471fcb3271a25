//! Tells a host that is down or unreachable apart from an instance that has merely exited.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{net::TcpStream, time::timeout};

/// The kernel's ACK and retransmission state of one TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TcpAckState {
    /// Number of unacknowledged retransmissions, or else of unanswered keep-alive or window probes.
    pub(crate) retransmissions: u8,
    /// Number of segments without an acknowledgement.
    pub(crate) in_flight: u32,
    /// Time since the peer's last packet with an acknowledgement or data.
    pub(crate) since_last_ack: Duration,
    pub(crate) round_trip: Duration,
}

#[cfg(not(target_os = "linux"))]
impl TcpAckState {
    /// Only Linux reports the state.
    pub(crate) fn read(_: &TcpStream) -> Option<Self> {
        None
    }
}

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
pub async fn is_host_unresponsive(address: SocketAddr, limit: Duration) -> bool {
    match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(_)) => false,
        Ok(Err(error)) => is_host_unreachable(&error),
        Err(_) => true,
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn refusing_host_is_alive_and_unresponsive_host_is_silent() {
        const LIMIT: Duration = Duration::from_millis(200);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(!is_host_unresponsive(address, LIMIT).await);
        // With a full accept queue the kernel drops SYNs.
        rustix::net::listen(&listener, 0).unwrap();
        let mut waiting = Vec::new();
        while let Ok(Ok(stream)) = timeout(LIMIT, TcpStream::connect(address)).await {
            waiting.push(stream);
        }
        assert!(is_host_unresponsive(address, LIMIT).await);
        drop(listener);
        assert!(!is_host_unresponsive(address, LIMIT).await);
    }
}
