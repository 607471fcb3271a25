//! Client side of tunnels: opens streams, and keeps idle connections to each host.
//!
//! A firewall may lose its state for these connections and drop their packets. The remote host then
//! seems dead, but still accepts a new connection. [`Tunnels::is_blackholed`] detects that
//! case.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use tokio::{net::TcpStream, runtime::Handle, time::timeout};

use super::{
    OpenStreamRequest, OpenStreamResponse, TlsChannel, Tunnels,
    outbound_handshakes::OutboundHandshakeLimiter, tls_channel::PeerIdentity,
};
use crate::{
    builtin::socket_options::{
        KEEPALIVE_RESET_DELAY, SocketUse, set_socket_options, with_io_timeout,
    },
    lock,
};

/// Maximum time that an idle tunnel connection stays in the pool.
pub(in crate::builtin) const POOLED_TUNNEL_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of idle connections to one host.
const IDLE_PER_HOST_MAX: usize = 512;
/// Maximum number of new connections to try for opening one stream. Retries are needed because an
/// exiting agent or proxy closes the connections that it has just accepted.
const CONNECTS_PER_STREAM_MAX: usize = 3;
/// Time for the server to end a stream that the client has closed.
const STREAM_FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of bytes that the tunnel server can always forward without waiting for the instance to
/// read. It equals the smallest send buffer that Linux gives a socket.
const SERVER_BUFFER_BYTES_MIN: usize = 16 * 1024;
/// If a peer has not responded after this time, the connection is checked for missing TCP ACKs.
/// Most responses arrive earlier, so the check rarely runs.
const MISSING_ACK_CHECK_DELAY: Duration = Duration::from_millis(200);
/// When a host turns out to have closed one pooled connection, its other idle connections are
/// dropped too, except those used within this time.
const ASSUMED_ALIVE_TIME: Duration = Duration::from_secs(1);
/// How long a failed handshake is shown in the proxy's status. A successful handshake clears it
/// earlier.
const HANDSHAKE_FAILURE_TTL: Duration = Duration::from_secs(30);

/// Number of idle outbound tunnel connections in this process.
static IDLE_CONNECTION_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Stream to an instance of another host. Dropping it ends the stream, and frees its connection for
/// the next one.
#[derive(Debug)]
pub(in crate::builtin) struct TunnelStream {
    channel: Arc<TlsChannel>,
    pool: Arc<TunnelPool>,
}

/// Pool of the outbound tunnel connections to one host.
#[derive(Debug)]
pub(super) struct TunnelPool {
    /// Idle connections, with the most recently used one last.
    idle: Mutex<Vec<IdlePooledTlsChannel>>,
    /// Maximum total number of idle connections, over all hosts.
    idle_max: usize,
    handshakes: OutboundHandshakeLimiter,
    /// Start time of the last probe in which the host accepted a connection. Locked during a probe.
    last_reached: tokio::sync::Mutex<Option<Instant>>,
    /// Time and reason of the last handshake's failure, if the host rejected it.
    failure: Mutex<Option<(Instant, String)>>,
}

#[derive(Debug)]
struct IdlePooledTlsChannel {
    channel: Arc<TlsChannel>,
    since: Instant,
}

impl Tunnels {
    /// Opens a stream through the tunnel to the host at `address`. `tag` identifies the target port
    /// of an instance there. `step_timeout` applies to each round trip separately. A single overall
    /// timeout would be either too short for a distant host or too slow to detect a dead one.
    ///
    /// # Errors
    /// `ConnectionRefused` if the host refuses the stream. Any other error means that no tunnel to
    /// the host could be used.
    pub(in crate::builtin) async fn open_stream(
        &self,
        address: SocketAddr,
        tag: u64,
        step_timeout: Duration,
    ) -> io::Result<TunnelStream> {
        let pool = lock(&self.pools)
            .entry(address)
            .or_insert_with(|| Arc::new(TunnelPool::new(self.idle_max)))
            .clone();
        let gossip_port = self.gossip_port;
        // Only new connections count against the attempt limit, since the server may have closed
        // any number of pooled ones.
        let mut attempts = 0;
        loop {
            let idle = pool.take();
            let was_idle = idle.is_some();
            let channel = match idle {
                Some(channel) => Ok(channel),
                None => {
                    attempts += 1;
                    // Boxed, so that the handshake does not enlarge the task of every connection.
                    Box::pin(self.connect_or_reuse(address, &pool, step_timeout)).await
                }
            };
            let requested = async {
                let channel = channel?;
                let answered = async {
                    tokio::select! {
                        biased;
                        response_code = self.send_stream_request(&channel, OpenStreamRequest { tag, gossip_port }) => response_code,
                        // Check for dropped packets only on a connection from the pool. A firewall
                        // can lose its state for an idle connection, but not for a new one.
                        true = self.is_blackholed(&channel, &pool), if was_idle => {
                            // Reset the connection, so that the stream request just sent on it
                            // cannot still reach the server later.
                            channel.force_close();
                            Err(ErrorKind::ConnectionReset.into())
                        }
                    }
                };
                let response_code = with_io_timeout(step_timeout, answered).await?;
                Ok::<_, io::Error>((channel, response_code))
            };
            let requested = requested.await;
            if !was_idle {
                pool.record_handshake_result(requested.as_ref().err());
            }
            match requested {
                Ok((channel, response_code)) => {
                    // Create the `TunnelStream` even if the server has rejected the request,
                    // because dropping that value is what returns the connection to the pool.
                    let stream = TunnelStream { channel, pool };
                    return match response_error(response_code) {
                        Some(error) => Err(error),
                        None => Ok(stream),
                    };
                }
                Err(error) if is_closed_by_peer(&error) && attempts < CONNECTS_PER_STREAM_MAX => {
                    // Drop the older pooled connections too: a firewall may reset each of them, and
                    // finding out would cost one round trip each.
                    pool.close_older_than(ASSUMED_ALIVE_TIME);
                }
                Err(error) => {
                    // Close the pooled connections to this host, since they may be dead too. Keep
                    // those that were used very recently.
                    pool.close_older_than(step_timeout);
                    return Err(error);
                }
            }
        }
    }

    /// Detects that a firewall drops the packets of this connection. Returns `true` if the host
    /// accepts a new connection but does not acknowledge the data just sent on this one. In that
    /// case, also closes the older idle connections to the host. Does not complete while the host
    /// is unreachable.
    async fn is_blackholed(&self, channel: &TlsChannel, pool: &TunnelPool) -> bool {
        let sent = Instant::now();
        tokio::time::sleep(MISSING_ACK_CHECK_DELAY).await;
        let address = lock(&channel.peer).address;
        // Boxed, so that this rarely used future does not enlarge the task of every connection.
        let is_forgotten = Box::pin(async {
            has_overdue_acks(channel).await
                && self.has_been_reachable_since(address, pool, sent).await
                && has_overdue_acks(channel).await
        });
        let is_forgotten = is_forgotten.await;
        if is_forgotten {
            pool.close_older_than(sent.elapsed());
        }
        is_forgotten
    }

    /// Returns whether the host has accepted a connection after `since`. Concurrent callers share
    /// one probe.
    async fn has_been_reachable_since(
        &self,
        address: SocketAddr,
        pool: &TunnelPool,
        since: Instant,
    ) -> bool {
        let mut reached = pool.last_reached.lock().await;
        if *reached < Some(since) {
            let start = Instant::now();
            *reached = self.connect_tcp(address).await.ok().map(|_| start);
        }
        reached.is_some()
    }

    /// Opens a new connection, unless a pooled one becomes idle while this call waits behind other
    /// handshakes.
    async fn connect_or_reuse(
        &self,
        address: SocketAddr,
        pool: &TunnelPool,
        step_timeout: Duration,
    ) -> io::Result<Arc<TlsChannel>> {
        let connecting = async {
            if let Some(channel) = pool.take() {
                return Ok(channel);
            }
            self.connect(address, &pool.handshakes, step_timeout).await
        };
        pool.handshakes.run(step_timeout, connecting).await
    }

    /// Connects to a host. On return, the host's key proofs (which show that it has a gossip key)
    /// may not have been received yet.
    ///
    /// # Errors
    /// `PermissionDenied` if either side rejects the other's key.
    pub(super) async fn connect(
        &self,
        address: SocketAddr,
        limiter: &OutboundHandshakeLimiter,
        step_timeout: Duration,
    ) -> io::Result<Arc<TlsChannel>> {
        let no_key = || io::Error::new(ErrorKind::PermissionDenied, "this host has no gossip key");
        // Create the TLS ClientHello before connecting, so that the peer's agent does not have to
        // wait for it.
        let client = self.keyring().ok_or_else(no_key)?.new_client_connection()?;
        let tcp = match with_io_timeout(step_timeout, self.connect_tcp(address)).await {
            // A local firewall can cause `PermissionDenied` too. Callers take that error kind to
            // mean a rejected key, so convert it to another kind.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Err(io::Error::other(error))
            }
            outcome => outcome,
        }?;
        set_socket_options(&tcp, SocketUse::Passive);
        let handshake = TlsChannel::establish(tcp, client, address);
        let channel = limiter.wait_for_response(step_timeout, handshake).await?;
        let channel = self.register_if_trusted(channel)?;
        if matches!(lock(&channel.peer).identity, PeerIdentity::Unproven(_)) {
            self.send_key_proofs(&channel).await?;
        }
        Ok(channel)
    }

    /// Connects from the gossip address, by which peers recognise and admit this host.
    async fn connect_tcp(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let (socket, address) = net::namespace::tcp_socket(address, None)?;
        if let Some(source) = self.source.filter(|ip| ip.is_ipv4() == address.is_ipv4()) {
            socket.bind((source, 0).into())?;
        }
        socket.connect(address).await
    }

    /// Sends a stream request, and returns the server's response byte.
    async fn send_stream_request(
        &self,
        channel: &TlsChannel,
        request: OpenStreamRequest,
    ) -> io::Result<u8> {
        channel.write(&request.encode()).await?;
        self.verify_key_proofs(channel).await?;
        let [response_code] = channel
            .read_array()
            .await?
            .ok_or(ErrorKind::UnexpectedEof)?;
        Ok(response_code)
    }
}

/// Returns whether the peer fails to acknowledge the data in flight. Always `false` except on
/// Linux.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
async fn has_overdue_acks(channel: &TlsChannel) -> bool {
    #[cfg(target_os = "linux")]
    return crate::tcp_acks::wait_for_ack_or_retransmission(channel.tcp()).await;
    #[cfg(not(target_os = "linux"))]
    false
}

fn response_error(response_code: u8) -> Option<io::Error> {
    let reason = match response_code {
        _ if response_code == OpenStreamResponse::Connected as u8 => return None,
        _ if response_code == OpenStreamResponse::Unknown as u8 => "its host does not announce it",
        _ => "its host cannot connect to it",
    };
    Some(io::Error::new(ErrorKind::ConnectionRefused, reason))
}

/// Returns whether `error` means that the peer closed the connection, in which case a new
/// connection may work.
fn is_closed_by_peer(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
    )
}

impl TunnelStream {
    pub(in crate::builtin) fn channel(&self) -> &TlsChannel {
        &self.channel
    }

    /// Detects that a firewall drops the packets of this stream: see
    /// [`Tunnels::is_blackholed`].
    pub(super) async fn is_blackholed(&self, tunnels: &Tunnels) -> bool {
        tunnels.is_blackholed(&self.channel, &self.pool).await
    }
}

impl Drop for TunnelStream {
    fn drop(&mut self) {
        if self.channel.is_aborted() {
            return;
        }
        // If this stream has sent a lot of data, the server may still be forwarding it to a slow
        // instance, which would delay the next request on this connection. So open an extra, empty
        // stream, and pool the connection only after the server has ended that stream too. The
        // server does so only once it has forwarded all the data.
        let is_long = self.channel.sent_bytes() > SERVER_BUFFER_BYTES_MIN;
        let mut release = ReturningConnection {
            channel: self.channel.clone(),
            pool: self.pool.clone(),
            streams: if is_long { 2 } else { 1 },
        };
        // If the server has ended the stream already, no task is needed.
        let released = release.poll(&mut Context::from_waker(Waker::noop()));
        if released.is_pending()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(async move {
                timeout(STREAM_FINISH_TIMEOUT, poll_fn(move |cx| release.poll(cx))).await
            });
        }
    }
}

/// A tunnel connection whose stream was dropped. It returns to the pool once the server has ended
/// that stream too.
struct ReturningConnection {
    channel: Arc<TlsChannel>,
    pool: Arc<TunnelPool>,
    /// Number of streams that still have to finish before the connection can be reused.
    streams: usize,
}

impl ReturningConnection {
    /// Completes when the connection is in the pool, or has failed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.streams > 0 {
            let finished = std::task::ready!(self.channel.poll_finish_stream(cx));
            if finished.is_err() {
                return Poll::Ready(());
            }
            self.streams -= 1;
        }
        self.pool.put(self.channel.clone());
        Poll::Ready(())
    }
}

impl TunnelPool {
    fn new(idle_max: usize) -> Self {
        Self {
            idle: Mutex::default(),
            idle_max,
            handshakes: OutboundHandshakeLimiter::new(),
            last_reached: tokio::sync::Mutex::default(),
            failure: Mutex::default(),
        }
    }

    /// Takes the most recently used connection that is still usable, and drops the unusable ones on
    /// the way.
    fn take(&self) -> Option<Arc<TlsChannel>> {
        loop {
            let idle = lock(&self.idle).pop()?;
            if idle.channel.is_reusable() {
                return Some(idle.channel.clone());
            }
        }
    }

    fn put(&self, channel: Arc<TlsChannel>) {
        let mut idle = lock(&self.idle);
        let has_capacity =
            idle.len() < IDLE_PER_HOST_MAX && IDLE_CONNECTION_COUNT.load(Relaxed) < self.idle_max;
        if has_capacity && !channel.is_marked_not_reusable() {
            IDLE_CONNECTION_COUNT.fetch_add(1, Relaxed);
            let since = Instant::now();
            idle.push(IdlePooledTlsChannel { channel, since });
        }
    }

    /// Records whether the host has rejected a new connection.
    fn record_handshake_result(&self, error: Option<&io::Error>) {
        let rejection = error.filter(|error| error.kind() == ErrorKind::PermissionDenied);
        *lock(&self.failure) = rejection.map(|error| (Instant::now(), error.to_string()));
    }

    /// Closes the connections that have been idle for at least `age`.
    pub(super) fn close_older_than(&self, age: Duration) {
        lock(&self.idle).retain(|idle| idle.since.elapsed() < age);
    }

    pub(super) fn clear(&self) {
        lock(&self.idle).clear();
    }

    /// Closes connections that have expired or that the server has closed, and restores the default
    /// keep-alive on the others. Returns whether the pool still has a connection or a failure to
    /// report.
    pub(super) fn close_expired(&self, now: Instant) -> bool {
        let mut idle = lock(&self.idle);
        idle.retain(|idle| {
            now.saturating_duration_since(idle.since) < POOLED_TUNNEL_IDLE_TIMEOUT
                && idle.channel.is_reusable()
        });
        for IdlePooledTlsChannel { channel, since } in idle.iter() {
            if now.saturating_duration_since(*since) >= KEEPALIVE_RESET_DELAY {
                channel.set_options(SocketUse::Passive);
            }
        }
        let mut failure = lock(&self.failure);
        failure
            .take_if(|(since, _)| now.saturating_duration_since(*since) >= HANDSHAKE_FAILURE_TTL);
        !idle.is_empty() || failure.is_some()
    }

    /// Reason why the host has rejected the last handshake, if it has.
    pub(super) fn last_handshake_failure(&self) -> Option<String> {
        lock(&self.failure).clone().map(|(_, reason)| reason)
    }
}

impl Drop for IdlePooledTlsChannel {
    fn drop(&mut self) {
        IDLE_CONNECTION_COUNT.fetch_sub(1, Relaxed);
    }
}
