//! TCP checks of published ports: whether a process listens in the container.
//!
//! Connecting to the published port proves little. Docker's userland proxy accepts the connection
//! first, and closes it if the container refuses; but a server may also close connections at once.
//! The check therefore first connects to the container's own address. That is not conclusive
//! either: with a remote or rootless daemon, the same address may belong to another container on
//! this host.
//!
//! A container only counts as not listening if its own address refuses the connection and the
//! published port closes it.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};

use net::{connector::Deadline, half_open};
use sys::process::descriptors::is_resource_exhaustion;

/// Timeout for connecting to the container. Over a local Docker bridge, that takes microseconds.
const CONTAINER_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for Docker's userland proxy to close a connection that the container refused.
const USERLAND_PROXY_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a process listens inside a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ListenerPresence {
    /// The container accepts connections.
    Present,
    /// No process listens at this endpoint.
    Absent(SocketAddr),
    /// The container cannot be reached from this host, for this reason.
    Unreached(String),
}

/// Checks whether a container listens on any of `endpoints`.
///
/// `published` is the container's published port, which is known to accept connections. If the
/// endpoints refuse connections, a connection to `published` confirms the refusal. If `published`
/// is `None`, no confirmation is needed.
///
/// `is_foreign` remembers between checks that the endpoints belong to another container. Without
/// it, the server behind the published port would get an empty connection on every check.
///
/// # Errors
/// Fails if this host is out of file descriptors. The container's state is then unknown.
pub(super) async fn check_listening(
    published: Option<SocketAddr>,
    endpoints: &[SocketAddr],
    deadline: Deadline,
    is_foreign: &mut bool,
) -> io::Result<ListenerPresence> {
    let until = deadline.at.min(Instant::now() + CONTAINER_CONNECT_TIMEOUT);
    let mut refused = None;
    let mut reason = String::new();
    for (tried, endpoint) in endpoints.iter().enumerate() {
        let left = until.saturating_duration_since(Instant::now());
        let share = left / u32::try_from(endpoints.len() - tried).unwrap_or(u32::MAX);
        match timeout(share, half_open::probe(*endpoint)).await {
            Ok(Ok(())) => {
                *is_foreign = false;
                return Ok(ListenerPresence::Present);
            }
            Ok(Err(error)) if is_resource_exhaustion(&error) => return Err(error),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                refused = Some(*endpoint);
            }
            Ok(Err(error)) => reason = format!("{endpoint}: {error}"),
            Err(_) => reason = format!("{endpoint} does not answer"),
        }
    }
    let Some(endpoint) = refused else {
        return Ok(ListenerPresence::Unreached(reason));
    };
    if let Some(published) = published.filter(|_| !*is_foreign) {
        *is_foreign = keeps_connection_open(published, deadline).await?;
    }
    Ok(match is_foreign {
        true => ListenerPresence::Unreached(format!(
            "{endpoint} refuses connections that the published port holds open, so it may belong to \
             another container"
        )),
        false => ListenerPresence::Absent(endpoint),
    })
}

/// Connects to a published port, and returns whether the connection stays open or receives data.
/// Either shows that a server is behind the port.
async fn keeps_connection_open(published: SocketAddr, deadline: Deadline) -> io::Result<bool> {
    let until = deadline
        .at
        .min(Instant::now() + USERLAND_PROXY_CLOSE_TIMEOUT);
    let mut stream = match timeout_at(until, TcpStream::connect(published)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if is_resource_exhaustion(&error) => return Err(error),
        _ => return Ok(false),
    };
    let read = timeout_at(until, stream.read(&mut [0])).await;
    Ok(!matches!(read, Ok(Ok(0) | Err(_))))
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::TcpListener};

    use super::*;

    /// Behaviour of the published port after it accepted a connection.
    #[derive(Debug, Clone, Copy)]
    enum Published {
        Closes,
        Holds,
        Greets,
    }

    async fn state_of(published: Published, endpoints: &[SocketAddr]) -> ListenerPresence {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap();
        let mut accepted = Vec::new();
        let serve = async {
            loop {
                let mut stream = port.accept().await.unwrap().0;
                match published {
                    Published::Closes => continue,
                    Published::Holds => {}
                    Published::Greets => stream.write_all(b"220 ready\r\n").await.unwrap(),
                }
                accepted.push(stream);
            }
        };
        let mut is_foreign = false;
        let probe = async {
            let mut states = Vec::new();
            for _ in 0..2 {
                let deadline = Deadline::after(Duration::from_secs(30));
                let state =
                    check_listening(Some(address), endpoints, deadline, &mut is_foreign).await;
                states.push(state.unwrap());
            }
            states
        };
        let states: Vec<ListenerPresence> = tokio::select! {
            states = probe => states,
            () = serve => unreachable!("the server never returns"),
        };
        assert_eq!(states[0], states[1]);
        // The server behind the port is not connected to on every check.
        assert_eq!(accepted.len(), usize::from(is_foreign));
        states[0].clone()
    }

    #[tokio::test]
    async fn listener_is_absent_if_refused_and_published_port_closes() {
        let open = TcpListener::bind("127.0.0.2:0").await.unwrap();
        let open = open.local_addr().map(|address| (open, address)).unwrap();
        // Bound and not listening: refuses connections, and keeps the port reserved.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.3:0".parse().unwrap()).unwrap();
        let refusing = socket.local_addr().unwrap();
        // macOS drops SYNs to a bound port instead of refusing them.
        #[cfg(not(target_os = "linux"))]
        drop(socket);
        let (present, absent) = (
            ListenerPresence::Present,
            ListenerPresence::Absent(refusing),
        );
        for (published, endpoints, expected) in [
            // A server that closes every connection at once.
            (Published::Closes, &[open.1][..], Some(&present)),
            (Published::Holds, &[open.1], Some(&present)),
            (Published::Closes, &[refusing, open.1], Some(&present)),
            (Published::Closes, &[refusing], Some(&absent)),
            // Another container has this address.
            (Published::Holds, &[refusing], None),
            (Published::Greets, &[refusing], None),
        ] {
            let state = state_of(published, endpoints).await;
            let state =
                Some(&state).filter(|state| !matches!(state, ListenerPresence::Unreached(_)));
            assert_eq!(state, expected, "{published:?} {endpoints:?}");
        }
    }

    #[tokio::test]
    async fn unroutable_container_is_unreached() {
        // No socket can connect to the broadcast address.
        let nowhere = "255.255.255.255:80".parse().unwrap();
        let state = state_of(Published::Closes, &[nowhere]).await;
        assert!(
            matches!(&state, ListenerPresence::Unreached(reason) if reason.starts_with("255.255.255.255:80: ")),
            "{state:?}"
        );
    }
}
