//! Half-open TCP probe: tests whether a port accepts connections, without the server application
//! seeing one.
//!
//! Servers such as MySQL count connections that close before the application's own handshake, and
//! block the client's host after too many. The kernel hands a connection to the server only after
//! the client's final ACK. The probe delays that ACK and resets the connection first, like
//! HAProxy's TCP checks (`CONNECT_DELACK_ALWAYS`). On systems other than Linux the server gets a
//! connection that closes at once.

use std::{io, net::SocketAddr, time::Duration};

use catalog::NetworkNamespace;
use futures_util::future::join_all;

use tokio::{net::TcpStream, time::timeout};

use crate::namespace::tcp_socket;

/// Succeeds if a socket listens at `address`.
///
/// # Errors
/// If `connect_delaying_final_ack` fails.
pub async fn probe(address: SocketAddr) -> io::Result<()> {
    probe_in_namespace(address, None).await
}

/// Like [`probe()`], but connects from inside the network `namespace`, if one is given.
///
/// # Errors
/// If [`tcp_socket`] or `connect_delaying_final_ack` fails.
pub async fn probe_in_namespace(
    address: SocketAddr,
    namespace: Option<NetworkNamespace>,
) -> io::Result<()> {
    connect_delaying_final_ack(address, namespace)
        .await
        .map(drop)
}

/// Connects to `address`, but delays the final ACK of the TCP handshake. If the returned stream is
/// dropped at once, the server application never sees the connection.
pub(crate) async fn connect_delaying_final_ack(
    address: SocketAddr,
    namespace: Option<NetworkNamespace>,
) -> io::Result<TcpStream> {
    let (socket, address) = tcp_socket(address, namespace)?;
    #[cfg(target_os = "linux")]
    {
        // Turn off quick ACKs, so that Linux holds back the handshake's final ACK for up to 200 ms
        // (`TCP_DELACK_MAX`). Ignore a failure: on a system without this option, the only harm is
        // that the server sees the connection.
        let _ = rustix::net::sockopt::set_tcp_quickack(&socket, false);
        // A linger time of zero makes closing the socket send a reset.
        socket.set_zero_linger()?;
    }
    socket.connect(address).await
}

/// Returns those of `addresses` at which a socket listens. All are tested at once, for at most
/// `limit`.
pub async fn listening_addresses_among(
    addresses: &[SocketAddr],
    limit: Duration,
) -> Vec<SocketAddr> {
    let tests = addresses.iter().map(|&address| async move {
        let tested = timeout(limit, probe(address)).await;
        matches!(tested, Ok(Ok(()))).then_some(address)
    });
    let mut open = Vec::from_iter(join_all(tests).await.into_iter().flatten());
    open.sort_unstable();
    open
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn server_gets_no_connection() {
        for any in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(any).await.unwrap();
            let address = listener.local_addr().unwrap();
            for _ in 0..100 {
                probe(address).await.unwrap();
            }
            // Connections are accepted in order, so the first one must be this real client, not the
            // probe.
            let client = TcpStream::connect(address).await.unwrap();
            let (_, peer) = listener.accept().await.unwrap();
            assert_eq!(peer, client.local_addr().unwrap());
            drop(listener);
            let refused = probe(address).await.unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        }
    }
}
