//! Options and time limits of TCP sockets, by which the proxy detects dead peers.

use std::{io, time::Duration};

use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, time::timeout};

/// TCP keep-alive: idle time before the first probe, and interval between probes. After several
/// unanswered probes (9 on Linux) the connection fails.
const TCP_KEEPALIVE_DEFAULT: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(10));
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
pub(super) const IDLE_TIME_TO_RESET_KEEPALIVE: Duration = Duration::from_secs(2);

/// If a retryable request has no response after this time, the proxy starts to monitor the
/// endpoint's host: see [`enable_fast_host_loss_detection`].
pub(super) const HOST_LOSS_MONITORING_START_DELAY: Duration = Duration::from_millis(300);
/// `TCP_USER_TIMEOUT` while an endpoint's host is monitored: after this time without an ACK, the
/// request goes to another endpoint.
const HOST_LOSS_TCP_USER_TIMEOUT: Duration = Duration::from_millis(500);
/// The shortest keep-alive times that the kernel allows. If a host acknowledges a request and then
/// vanishes, the probes detect that within 2 s.
const TCP_KEEPALIVE_FASTEST: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(1))
    .with_interval(Duration::from_secs(1));

/// Disables Nagle's algorithm and enables TCP keep-alive. A `user_timeout` makes the kernel detect
/// dead peers sooner: see [`set_user_timeout`]. Errors are only logged, since a socket that rejects
/// these options also fails on its first read or write.
pub(super) fn set_socket_options(stream: &TcpStream, user_timeout: Option<Duration>) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set options of a socket");
    }
    let keepalive = match user_timeout {
        None => TCP_KEEPALIVE_DEFAULT,
        Some(_) => TCP_KEEPALIVE_SHORT,
    };
    set_keepalive(stream, &keepalive);
    set_user_timeout(stream, user_timeout);
}

/// Makes a connection fail quickly if the endpoint's host stops sending ACKs. This lasts until
/// [`set_socket_options`] is called again. An endpoint that is merely slow is not affected, since
/// its kernel still sends ACKs.
pub(super) fn enable_fast_host_loss_detection(stream: &TcpStream) {
    set_keepalive(stream, &TCP_KEEPALIVE_FASTEST);
    set_user_timeout(stream, Some(HOST_LOSS_TCP_USER_TIMEOUT));
}

pub(super) fn set_keepalive(stream: &TcpStream, keepalive: &TcpKeepalive) {
    if let Err(error) = SockRef::from(stream).set_tcp_keepalive(keepalive) {
        tracing::debug!(%error, "cannot set the keep-alive of a connection");
    }
}

/// Sets `TCP_USER_TIMEOUT`: the connection fails when the peer accepts no data for `user_timeout`.
/// `None` selects the system's default, about 15 minutes on Linux. The timeout detects a lost peer,
/// but also hits a live peer that stops reading, once its receive buffer is full.
pub(super) fn set_user_timeout(stream: &TcpStream, user_timeout: Option<Duration>) {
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
