//! Test whether a TCP port accepts connections, without a connection for its server.
//!
//! Servers such as MySQL count connections that end before their handshake, and lock the client's host out after a
//! number of them. The kernel hands a connection to its server when the client has acknowledged it. Here the kernel
//! delays this acknowledgement, and the connection is reset before, as by HAProxy's TCP checks
//! (`CONNECT_DELACK_ALWAYS`). On other systems than Linux the server gets a connection that ends at once.

use std::{io, net::SocketAddr, time::Duration};

use catalog::Namespace;

use tokio::{net::TcpStream, task::JoinSet, time::timeout};

use crate::namespace::tcp_socket;

/// Succeeds if a socket listens at `address`.
///
/// # Errors
/// That of `connect`.
pub async fn test(address: SocketAddr) -> io::Result<()> {
    test_behind(address, None).await
}

/// The same behind `entrance`, if there is one.
///
/// # Errors
/// That of [`tcp_socket`] or `connect`.
pub async fn test_behind(address: SocketAddr, entrance: Option<Namespace>) -> io::Result<()> {
    connect(address, entrance).await.map(drop)
}

/// Returns a connection that its server does not get, if it is dropped at once.
pub(crate) async fn connect(
    address: SocketAddr,
    entrance: Option<Namespace>,
) -> io::Result<TcpStream> {
    let (socket, address) = tcp_socket(address, entrance)?;
    #[cfg(target_os = "linux")]
    {
        // Linux delays the acknowledgement by up to 200 ms (`TCP_DELACK_MAX`). A system that only resembles it may not know
        // the option, and then the server gets the connection.
        let _ = rustix::net::sockopt::set_tcp_quickack(&socket, false);
        // Closing the socket sends a reset.
        socket.set_zero_linger()?;
    }
    socket.connect(address).await
}

/// Returns those of `addresses` at which a socket listens. All are tested at once, for at most `limit`.
pub async fn test_all(addresses: &[SocketAddr], limit: Duration) -> Vec<SocketAddr> {
    let mut tests = JoinSet::new();
    for address in addresses.iter().copied() {
        tests.spawn(async move {
            let tested = timeout(limit, test(address)).await;
            matches!(tested, Ok(Ok(()))).then_some(address)
        });
    }
    let mut open: Vec<SocketAddr> = tests.join_all().await.into_iter().flatten().collect();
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
                test(address).await.unwrap();
            }
            // Connections are accepted in their order, so the first one is that of a client.
            let client = TcpStream::connect(address).await.unwrap();
            let (_, peer) = listener.accept().await.unwrap();
            assert_eq!(peer, client.local_addr().unwrap());
            drop(listener);
            let refused = test(address).await.unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        }
    }
}
