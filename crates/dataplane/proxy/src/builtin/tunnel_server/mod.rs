//! Server side of tunnels: authenticates connections, and connects their streams to instances of
//! this host. A guest's streams may be forwarded to other hosts.
//!
//! A member's stream leads only to a port that this host announces.

mod datagrams;

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    net::IpAddr,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use catalog::Protocol;
use socket2::SockRef;
use tokio::{net::TcpStream, time::timeout};

use super::{
    link::{BorrowedProxyStream, ProxyStream},
    metrics::port_counters::{GaugeGuard, PortCounters},
    proxy_state::{ProxyState, acquire_client_permit},
    socket_options::{SocketUse, set_socket_options},
    tcp::{connection, copy},
    tunnel::{
        OpenStreamRequest, OpenStreamResponse, TlsChannel,
        handshake_slots::{HandshakeSlot, HandshakeStage},
        outbound,
    },
    upstream::Upstream,
};
use crate::lock;

/// First byte of a TLS connection: the handshake record type. No gossip stream begins with it.
const TLS_HANDSHAKE_RECORD_TYPE: u8 = 0x16;
/// Time limit for an inbound TLS handshake, and then for the first stream request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Lower bound for the length of a TLS ClientHello.
const CLIENT_HELLO_BYTES_MIN: usize = 64;
/// Maximum idle time of an inbound tunnel connection. Longer than the client's limit, so that the
/// client closes first.
const INBOUND_IDLE_TIMEOUT: Duration =
    outbound::POOLED_TUNNEL_IDLE_TIMEOUT.saturating_add(Duration::from_secs(60));

/// Passes connections that arrive at the gossip port to the built-in proxy's tunnel server.
#[derive(Debug, Clone)]
pub struct TunnelAcceptor(pub(super) Arc<ProxyState>);

impl TunnelAcceptor {
    /// Waits for a handshake slot, and then serves the connection in a background task. Resets the
    /// connection if it does not start with a TLS handshake.
    pub async fn accept(&self, tcp: TcpStream) {
        let Ok(ip) = tcp.peer_addr().map(|peer| peer.ip().to_canonical()) else {
            return;
        };
        let slot = self
            .0
            .tunnels
            .handshakes
            .acquire(ip, peek_handshake_stage(&tcp))
            .await;
        self.spawn(tcp, ip, slot);
    }

    /// Spawns the task that serves a connection. This is separate from [`Self::accept`] for speed:
    /// the body of an `async fn` is compiled in the crate that awaits it, and that crate is
    /// optimised for size.
    fn spawn(&self, tcp: TcpStream, ip: IpAddr, slot: HandshakeSlot) {
        let shared = self.0.clone();
        let evicted = slot.evicted.clone();
        self.0.connections.spawn(async move {
            let channel = tokio::select! {
                // Boxed, so that the handshake does not enlarge the task of an established
                // connection.
                channel = Box::pin(timeout(HANDSHAKE_TIMEOUT, accept_tls_channel(tcp, ip, slot, &shared))) => channel.ok().flatten(),
                () = evicted.cancelled_owned() => None,
                () = shared.retiring.cancelled() => None,
            };
            let Some(channel) = channel else {
                return;
            };
            if let Err(error) = serve(&channel, &shared).await {
                tracing::debug!(peer = %lock(&channel.peer).address, %error, "a tunnel has ended");
            }
        });
    }

    /// Closes the tunnels of peers that `trust` no longer allows. Used by an old proxy that gets no
    /// further route updates.
    pub fn close_revoked_tunnels(&self, trust: &catalog::TunnelAuthConfig) {
        self.0.tunnels.apply_host_and_guest_revocations(trust);
    }
}

/// Determines the handshake stage by peeking at a connection that has not been read yet.
fn peek_handshake_stage(tcp: &TcpStream) -> HandshakeStage {
    // Peek directly, since tokio may not have noticed yet that the socket is readable.
    match SockRef::from(tcp).peek(&mut [MaybeUninit::uninit(); CLIENT_HELLO_BYTES_MIN]) {
        Ok(CLIENT_HELLO_BYTES_MIN) => HandshakeStage::HelloReceived,
        _ => HandshakeStage::Silent,
    }
}

async fn accept_tls_channel(
    tcp: TcpStream,
    ip: IpAddr,
    mut slot: HandshakeSlot,
    shared: &ProxyState,
) -> Option<Arc<TlsChannel>> {
    let tunnels = &shared.tunnels;
    let mut first = [0];
    tcp.peek(&mut first).await.ok()?;
    if first != [TLS_HANDSHAKE_RECORD_TYPE] {
        BorrowedProxyStream::Tcp(&tcp).reset_on_close();
        return None;
    }
    // A proxy that has just started may not have its keys yet.
    let mut keyring_rx = tunnels.keyring_tx.subscribe();
    let keyring = keyring_rx.wait_for(Option::is_some).await.ok()?.clone()?;
    slot.set_stage(peek_handshake_stage(&tcp));
    set_socket_options(&tcp, SocketUse::Passive);
    let admitted =
        match TlsChannel::establish(tcp, keyring.new_server_connection().ok()?, (ip, 0).into())
            .await
        {
            Ok(channel) => tunnels.authenticate_client(channel).await,
            Err(error) => Err(error),
        };
    match admitted {
        Ok(channel) => Some(channel),
        Err(error) => {
            tracing::debug!(peer = %ip, %error, "rejected a tunnel");
            tunnels.rejected_total.fetch_add(1, Relaxed);
            None
        }
    }
}

/// Serves the streams of one tunnel connection, one after the other.
async fn serve(channel: &TlsChannel, shared: &Arc<ProxyState>) -> io::Result<()> {
    let tunnels = &shared.tunnels;
    // Use a short timeout for the first request, which a client sends right after the handshake.
    let mut idle_timeout = HANDSHAKE_TIMEOUT;
    let mut retiring = pin!(shared.retiring.cancelled());
    let mut cut_off = pin!(shared.force_close.cancelled());
    loop {
        let idle = GaugeGuard::new(&tunnels.idle_inbound);
        let request = tokio::select! {
            biased;
            () = &mut retiring => return Ok(()),
            request = timeout(idle_timeout, channel.read_array()) => request??.map(OpenStreamRequest::decode),
        };
        drop(idle);
        // Accept no further stream on a connection that is marked as not reusable, for example
        // because its key is no longer valid.
        if channel.is_marked_not_reusable() {
            return Ok(());
        }
        let mut stream = pin!(async {
            // `request` is `None` for an empty stream, which a client sends only to learn that the
            // previous stream has finished.
            if let Some(request) = request {
                // Remember the peer's gossip port: after a key change, this host connects to it to
                // verify the peer's key.
                lock(&channel.peer).address.set_port(request.gossip_port);
                serve_stream(channel, request.tag, shared).await?;
            }
            poll_fn(|cx| channel.poll_finish_stream(cx)).await
        });
        tokio::select! {
            biased;
            served = &mut stream => served?,
            () = &mut retiring => {
                // The current stream continues, but the client must open its next one at the new
                // proxy process.
                channel.announce_no_more_streams();
                return tokio::select! {
                    served = stream => served,
                    () = &mut cut_off => Err(io::Error::other("the proxy is stopping")),
                };
            }
        }
        if tunnels.idle_inbound.load(Relaxed) >= tunnels.idle_max as u64 {
            return Ok(());
        }
        idle_timeout = INBOUND_IDLE_TIMEOUT;
    }
}

/// Connects a stream to the instance port that `tag` identifies, or rejects the stream.
async fn serve_stream(channel: &TlsChannel, tag: u64, shared: &Arc<ProxyState>) -> io::Result<()> {
    let counts = &shared.tunnels.counts;
    counts.total.fetch_add(1, Relaxed);
    let target = shared.tunnel_targets.get(tag);
    let Some((protocol, upstream)) =
        target.filter(|_| shared.tunnels.may_open_stream(channel, tag))
    else {
        return reject_stream(channel, counts, OpenStreamResponse::Unknown).await;
    };
    let (destination, connect_timeout) = (upstream.destination, shared.limits.connect_timeout_last);
    let connecting = async {
        let permit = acquire_client_permit(destination.address, shared).await;
        let instance = match (destination.tunnel, protocol) {
            // The target is on another host, so forward the stream through a second tunnel, whether
            // it carries TCP or UDP. The future is boxed to keep this task small.
            (Some(tunnel), _) => {
                let opening =
                    shared
                        .tunnels
                        .open_stream(destination.address, tunnel.tag, connect_timeout);
                Some(ProxyStream::Tunnel(Box::pin(opening).await?))
            }
            (None, Protocol::Tcp) => Some(ProxyStream::Tcp(
                connection::connect_directly(&upstream, shared).await?,
            )),
            // Each session in the stream gets a socket of its own.
            (None, Protocol::Udp) => None,
        };
        Ok::<_, io::Error>((permit, instance))
    };
    let Ok(Ok((_permit, instance))) = timeout(connect_timeout, connecting).await else {
        return reject_stream(channel, counts, OpenStreamResponse::Refused).await;
    };
    let _open = GaugeGuard::new(&counts.open);
    match instance {
        Some(instance) => relay(channel, &instance, &upstream, shared).await,
        None => {
            channel
                .write(&[OpenStreamResponse::Connected as u8])
                .await?;
            Box::pin(datagrams::serve(channel, tag, &upstream, shared)).await
        }
    }
}

async fn reject_stream(
    channel: &TlsChannel,
    counts: &PortCounters,
    response: OpenStreamResponse,
) -> io::Result<()> {
    counts.unserved.fetch_add(1, Relaxed);
    channel.write(&[response as u8]).await
}

/// Relays a tunnel stream to and from the instance until both sides have closed their half. If the
/// relay ends in any other way, the connection to the instance is reset.
async fn relay(
    channel: &TlsChannel,
    stream: &ProxyStream,
    upstream: &Upstream,
    shared: &ProxyState,
) -> io::Result<()> {
    struct ResetOnDrop<'a>(Option<BorrowedProxyStream<'a>>);
    impl Drop for ResetOnDrop<'_> {
        fn drop(&mut self) {
            if let Some(socket) = self.0 {
                socket.reset_on_close();
            }
        }
    }
    let client = BorrowedProxyStream::Tunnel(channel);
    let instance = stream.socket();
    // Use a drop guard for the reset, since this future is dropped when the proxy force-closes its
    // connections.
    let mut unfinished = ResetOnDrop(Some(instance));
    client.write(&[OpenStreamResponse::Connected as u8]).await?;
    stream.set_options(SocketUse::Relayed);
    let counts = &shared.tunnels.counts;
    let mut copying = pin!(copy::copy_bidirectional(
        client, instance, counts, upstream, None
    ));
    poll_fn(|cx| {
        let copied = copying.as_mut().poll(cx);
        // Send the instance a TCP ACK if the client asks for one. Until then, the instance may hold
        // back the rest of a message: see `BorrowedProxyStream::send_quick_ack`.
        let is_requested = channel.take_quick_ack_request();
        if is_requested {
            instance.send_quick_ack();
        }
        copied
    })
    .await?;
    unfinished.0 = None;
    Ok(())
}
