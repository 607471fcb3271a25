//! Options and time limits of TCP sockets, by which the proxy detects dead peers.

use std::{io, os::fd::AsFd, time::Duration};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// TCP keep-alive: idle time before the first probe, and interval between probes. After several
/// unanswered probes (9 on Linux) the connection fails.
const TCP_KEEPALIVE_DEFAULT: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(10));
/// TCP keep-alive of a relayed connection. The client's own probes end at the proxy, so these have
/// to keep the firewalls on the path from forgetting the connection. They span 100 s, so it
/// survives an outage of 90 s.
const TCP_KEEPALIVE_RELAYED: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(11);
/// TCP keep-alive for an endpoint connection that has a request in flight, or whose endpoint has
/// left the routes. It detects a lost host within 17 s. The probes span 9 s, so the connection
/// survives an outage of 8 s.
pub(super) const TCP_KEEPALIVE_SHORT: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(5))
    .with_interval(Duration::from_secs(3))
    .with_retries(4);

/// Idle time after which a pooled connection switches back to [`TCP_KEEPALIVE_DEFAULT`]. It is
/// short enough that [`TCP_KEEPALIVE_SHORT`] has sent no probe yet. It is long enough that a busy
/// pool makes no system calls to switch between requests.
pub(super) const KEEPALIVE_RESET_DELAY: Duration = Duration::from_secs(2);

/// The shortest keep-alive time that the kernel allows.
pub(super) const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(1);
/// TCP keep-alive while a request watches its endpoint's host. These probes end no connection,
/// because its user timeout overrides their count.
pub(super) const TCP_KEEPALIVE_FASTEST: TcpKeepalive = TcpKeepalive::new()
    .with_time(KEEPALIVE_TIME_MIN)
    .with_interval(KEEPALIVE_TIME_MIN);

/// What a connection is used for, which decides how the kernel probes its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketUse {
    /// An accepted connection, or an unused one in a pool.
    Passive,
    /// A connection towards an instance that may be idle for hours while a client holds it.
    Relayed,
    /// A connection that fails when its peer accepts no data for this time: see
    /// [`set_user_timeout`].
    Urgent(Duration),
}

/// Disables Nagle's algorithm and enables TCP keep-alive. Errors are only logged, since a socket
/// that rejects these options also fails on its first read or write.
pub(super) fn set_socket_options(stream: &impl AsFd, socket_use: SocketUse) {
    let (keepalive, user_timeout) = match socket_use {
        SocketUse::Passive => (TCP_KEEPALIVE_DEFAULT, None),
        SocketUse::Relayed => (TCP_KEEPALIVE_RELAYED, None),
        SocketUse::Urgent(user_timeout) => (TCP_KEEPALIVE_SHORT, Some(user_timeout)),
    };
    set_keepalive(stream, &keepalive);
    set_user_timeout(stream, user_timeout);
    // Last, so that a connection that inherits this option has the others too.
    if let Err(error) = SockRef::from(stream).set_tcp_nodelay(true) {
        tracing::debug!(%error, "cannot set options of a socket");
    }
}

/// Gives the connections of one listener their options. They inherit them from the listener, except
/// for those that were queued before it had them.
#[derive(Debug, Default)]
pub(super) struct AcceptedOptions {
    are_inherited: bool,
}

impl AcceptedOptions {
    /// Call it for each connection, in the order of the queue.
    pub(super) fn apply(&mut self, listener: &TcpListener, client: &TcpStream) {
        self.are_inherited = self.are_inherited || client.nodelay().unwrap_or(false);
        if !self.are_inherited {
            set_socket_options(listener, SocketUse::Passive);
            set_socket_options(client, SocketUse::Passive);
        }
    }
}

pub(super) fn set_keepalive(stream: &impl AsFd, keepalive: &TcpKeepalive) {
    if let Err(error) = SockRef::from(stream).set_tcp_keepalive(keepalive) {
        tracing::debug!(%error, "cannot set the keep-alive of a connection");
    }
}

/// Sets `TCP_USER_TIMEOUT`: the connection fails when the peer accepts no data for `user_timeout`.
/// `None` selects the system's default, about 15 minutes on Linux. The timeout detects a lost peer,
/// but also hits a live peer that stops reading, once its receive buffer is full.
pub(super) fn set_user_timeout(stream: &impl AsFd, user_timeout: Option<Duration>) {
    #[cfg(target_os = "linux")]
    if let Err(error) = SockRef::from(stream).set_tcp_user_timeout(user_timeout) {
        tracing::debug!(%error, "cannot set the timeout of a connection");
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, user_timeout);
}

/// Fails with `TimedOut` if `step` takes longer than `limit`.
pub(super) async fn with_io_timeout<T>(
    limit: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, step).await?
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_have_their_options_whether_queued_early_or_late() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut options = AcceptedOptions::default();
        for are_inherited in [false, true] {
            let connect = |_| std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            for _client in [0, 1].map(connect) {
                let (accepted, _) = listener.accept().await.unwrap();
                options.apply(&listener, &accepted);
                assert_eq!(options.are_inherited, are_inherited);
                let socket = SockRef::from(&accepted);
                assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
                assert_eq!(socket.tcp_keepalive_time().unwrap().as_secs(), 60);
                assert_eq!(socket.tcp_keepalive_interval().unwrap().as_secs(), 10);
            }
        }
    }
}
