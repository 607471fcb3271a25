//! The worker's control socket: names it, opens it, connects to it, and accepts connections from
//! trusted users only.

use std::{
    io,
    os::{
        fd::OwnedFd,
        unix::net::{UnixListener, UnixStream},
    },
    time::{Duration, Instant},
};

use net::linux::unix_socket::is_own_user_or_root;
use socket2::{Domain, SockAddr, Socket, Type};
use sys::log::repeated_failure::FailureStreak;
use tracing::warn;

/// Maximum number of pending connections on the control socket. It is small because more than one
/// agent rarely connects at a time.
const LISTEN_BACKLOG: i32 = 8;
/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Error of the control socket.
#[derive(Debug, thiserror::Error)]
pub(super) enum SocketError {
    /// No worker is running.
    #[error("no proxy process is running")]
    NotRunning,
    /// The socket belongs to another user's process.
    #[error("the control socket of the proxy, @{name}, belongs to user {user}, not to this one")]
    OtherUser { name: String, user: u32 },
    /// Connecting to the socket failed for another reason.
    #[error("the control socket of the proxy, @{name}: {error}")]
    Other { name: String, error: io::Error },
}

/// Returns the abstract name of the socket, which is private to the network namespace and
/// disappears with its listener.
pub(super) fn control_socket_name(gossip_port: u16) -> String {
    format!("sidecar-proxy-{gossip_port}")
}

fn abstract_address(name: &str) -> io::Result<SockAddr> {
    SockAddr::unix(format!("\0{name}"))
}

/// Connects to the running worker.
pub(super) fn connect(name: &str) -> Result<UnixStream, SocketError> {
    let other = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionRefused => SocketError::NotRunning,
        _ => SocketError::Other {
            name: name.to_owned(),
            error,
        },
    };
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None).map_err(other)?;
    // Use non-blocking mode, so that connecting fails instead of blocking if the listener's backlog
    // is full.
    socket.set_nonblocking(true).map_err(other)?;
    socket
        .connect(&abstract_address(name).map_err(other)?)
        .map_err(other)?;
    let stream = UnixStream::from(OwnedFd::from(socket));
    match peer_uid(&stream).map_err(other)? {
        user if is_own_user_or_root(user) => Ok(stream),
        user => Err(SocketError::OtherUser {
            name: name.to_owned(),
            user,
        }),
    }
}

/// Whether a worker process of this user is running, even if it is not accepting connections at the
/// moment.
pub(super) fn is_worker_running(gossip_port: u16) -> bool {
    matches!(
        connect(&control_socket_name(gossip_port)),
        Ok(_) | Err(SocketError::Other { .. })
    )
}

/// Opens the control socket for a new worker.
pub(super) fn listen(name: &str) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&abstract_address(name)?)?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(socket.into())
}

/// Registers a listening socket with the runtime.
pub(super) fn into_tokio_listener(socket: OwnedFd) -> io::Result<tokio::net::UnixListener> {
    let socket = UnixListener::from(socket);
    socket.set_nonblocking(true)?;
    tokio::net::UnixListener::from_std(socket)
}

/// Accepts the next connection from a process that runs as this user or as root. Cancel safe.
pub(super) async fn accept_trusted(
    listener: &tokio::net::UnixListener,
    failure: &mut FailureStreak,
) -> tokio::net::UnixStream {
    loop {
        let accepted = listener.accept().await;
        match accepted.and_then(|(stream, _)| Ok((stream.peer_cred()?.uid(), stream))) {
            Ok((user, stream)) if is_own_user_or_root(user) => return stream,
            Ok((user, _)) if failure.record_failure(Instant::now()) => warn!(
                user,
                remedy = "give each agent its own SIDECAR_BIND_PORT",
                "rejected another user's process at the proxy's control socket"
            ),
            Ok(_) => {}
            Err(error) => {
                if failure.record_failure(Instant::now()) {
                    warn!(%error, "the proxy's control socket fails");
                }
                // The listener stays ready after an error, so without a delay the loop would spin.
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Returns the user ID of the peer.
fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    let credentials = rustix::net::sockopt::socket_peercred(stream)?;
    Ok(credentials.uid.as_raw())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_worker_is_found_by_its_socket_name() {
        let name = format!("sidecar-test-{}", std::process::id());
        assert!(matches!(connect(&name), Err(SocketError::NotRunning)));
        let listener = listen(&name).unwrap();
        let stream = connect(&name).unwrap();
        assert!(is_own_user_or_root(peer_uid(&stream).unwrap()));
        assert_eq!(listen(&name).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop((listener, stream));
        assert!(matches!(connect(&name), Err(SocketError::NotRunning)));
    }

    #[test]
    fn other_users_are_not_trusted() {
        assert!(is_own_user_or_root(0));
        assert!(!is_own_user_or_root(4_000_000));
    }
}
