//! Accepts incoming connections, and limits their number in total and per address. Connections over
//! a limit are closed before anything is read.
//!
//! If the application shares the port, it is handed two kinds of connections: TLS connections,
//! which do not count against the limits, and [`NonGossipConnection`]s, which do.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::TcpConnectionContext;
use crate::driver::sockets;

/// Maximum number of incoming connections, in total and per address.
pub(super) const INBOUND_CONNECTIONS_MAX: usize = 256;
const CONNECTIONS_PER_IP_MAX: usize = 16;
/// Maximum number of connections on a shared port that may wait `FIRST_BYTE_TIMEOUT` for their
/// first byte. After that, a silent connection counts against the other limits.
const SILENT_CONNECTIONS_MAX: usize = 512;
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(2);
/// First byte of a TLS connection. No gossip stream starts with it, since those start with a
/// message type or the label marker.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;
/// First byte of a [`NonGossipConnection`]. No gossip stream begins with this byte.
pub const APP_CONNECTION_FIRST_BYTE: u8 = b'S';
/// Initial backoff after a failed accept. It doubles each time, up to one second. The same duration
/// is also how long a new connection may take to send its first byte while too many others are
/// waiting for theirs.
const ACCEPT_BACKOFF_INITIAL: Duration = Duration::from_millis(5);

/// Channels that hand non-gossip connections to the application. A connection is closed if its
/// channel is full.
#[derive(Debug, Clone)]
pub struct NonGossipConnectionSenders {
    /// Receives the connections that begin with a TLS handshake, unread.
    pub tls_tx: mpsc::Sender<TcpStream>,
    /// Receives the connections that begin with [`APP_CONNECTION_FIRST_BYTE`], unread.
    pub connections_tx: mpsc::Sender<NonGossipConnection>,
}

/// A connection that speaks one of the application's own protocols.
#[derive(Debug)]
pub struct NonGossipConnection {
    /// The accepted TCP stream, from which nothing has been read.
    pub stream: TcpStream,
    /// Permit that counts the connection against the inbound limits. The application drops it once
    /// it trusts the peer.
    pub permit: ConnectionPermit,
}

/// A permit for one incoming connection under the total and per-address limits. Released when
/// dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    _total: OwnedSemaphorePermit,
    _address: SourceIpPermit,
}

/// Counts one connection against its source address's limit until dropped.
#[derive(Debug)]
struct SourceIpPermit {
    streams: Arc<TcpConnectionContext>,
    address: IpAddr,
}

impl Drop for SourceIpPermit {
    fn drop(&mut self) {
        let mut connections_by_ip = self.streams.lock_connection_counts();
        if let Some(open) = connections_by_ip.get_mut(&self.address) {
            *open -= 1;
            if *open == 0 {
                connections_by_ip.remove(&self.address);
            }
        }
    }
}

/// Accepts connections until cancelled.
pub(in crate::driver) async fn run_accept_loop(
    streams: Arc<TcpConnectionContext>,
    listener: TcpListener,
    app_channels: Option<NonGossipConnectionSenders>,
    tasks: TaskTracker,
    cancel: CancellationToken,
) {
    let mut backoff = ACCEPT_BACKOFF_INITIAL;
    let mut is_logged = false;
    let first_byte_permits = Arc::new(Semaphore::new(SILENT_CONNECTIONS_MAX));
    loop {
        let accepted = tokio::select! {
            () = cancel.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                backoff = ACCEPT_BACKOFF_INITIAL;
                is_logged = false;
                let peer = sockets::canonical_addr(peer);
                if !streams.config.allows_ip(peer.ip()) {
                    streams.stats.update(|stats| stats.streams_not_allowed += 1);
                    continue;
                }
                let streams = streams.clone();
                if let Some(app_channels) = app_channels.clone() {
                    let waiting = first_byte_permits.clone().try_acquire_owned().ok();
                    tasks.spawn(cancel.clone().run_until_cancelled_owned(async move {
                        streams.dispatch(stream, peer, &app_channels, waiting).await;
                    }));
                } else if let Some(permit) = streams.admit(peer) {
                    tasks.spawn(cancel.clone().run_until_cancelled_owned(async move {
                        streams.serve_connection(stream, peer, permit).await;
                    }));
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(%error, remedy = "raise the limit of open files", "cannot accept a gossip connection");
                }
                tokio::time::sleep(backoff).await;
                backoff = (backoff * 2).min(Duration::from_secs(1));
            }
        }
    }
}

/// Peeks at a connection's first byte; returns 0 if the connection is closed.
async fn peek_first_byte(stream: &TcpStream) -> u8 {
    let mut first = [0];
    // Ignore an error here: the next read reports it again.
    let _ = stream.peek(&mut first).await;
    first[0]
}

impl TcpConnectionContext {
    /// Serves a connection on a shared port, or hands it to the application, as its first byte
    /// says. Silence says nothing about the protocol: a congested network delays any of them.
    ///
    /// With the permit `waiting`, the connection stays outside the inbound limits for
    /// `FIRST_BYTE_TIMEOUT`, and otherwise only briefly.
    async fn dispatch(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        app_channels: &NonGossipConnectionSenders,
        waiting: Option<OwnedSemaphorePermit>,
    ) {
        let grace = waiting
            .as_ref()
            .map_or(ACCEPT_BACKOFF_INITIAL, |_| FIRST_BYTE_TIMEOUT);
        let prompt = tokio::time::timeout(grace, peek_first_byte(&stream)).await;
        drop(waiting);
        if prompt == Ok(TLS_HANDSHAKE_BYTE) {
            return self.forward(&app_channels.tls_tx, stream);
        }
        let Some(permit) = self.admit(peer) else {
            return;
        };
        match self.with_timeout("reading", peek_first_byte(&stream)).await {
            Ok(TLS_HANDSHAKE_BYTE) => self.forward(&app_channels.tls_tx, stream),
            Ok(APP_CONNECTION_FIRST_BYTE) => {
                let connection = NonGossipConnection { stream, permit };
                self.forward(&app_channels.connections_tx, connection);
            }
            Ok(_) => self.serve_connection(stream, peer, permit).await,
            Err(error) => {
                self.stats.update(|stats| stats.streams_in += 1);
                self.record_stream_failure(peer, &error);
            }
        }
    }

    /// Hands a connection to the application, or counts it as refused if the channel is full.
    fn forward<T>(&self, receiver_tx: &mpsc::Sender<T>, connection: T) {
        if receiver_tx.try_send(connection).is_err() {
            self.stats.update(|stats| stats.streams_refused += 1);
        }
    }

    /// Returns the permit for a connection, or counts it as refused if it is over a limit.
    fn admit(self: &Arc<Self>, peer: SocketAddr) -> Option<ConnectionPermit> {
        let permit = self.try_acquire_permit(peer);
        if permit.is_none() {
            self.stats.update(|stats| stats.streams_refused += 1);
        }
        permit
    }

    fn lock_connection_counts(&self) -> MutexGuard<'_, HashMap<IpAddr, usize>> {
        self.connections_by_ip
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn try_acquire_permit(self: &Arc<Self>, peer: SocketAddr) -> Option<ConnectionPermit> {
        let permit = self.inbound.clone().try_acquire_owned().ok()?;
        let address = peer.ip().to_canonical();
        let mut connections_by_ip = self.lock_connection_counts();
        let open = connections_by_ip.entry(address).or_default();
        if *open >= CONNECTIONS_PER_IP_MAX {
            return None;
        }
        *open += 1;
        drop(connections_by_ip);
        let streams = self.clone();
        Some(ConnectionPermit {
            _total: permit,
            _address: SourceIpPermit { streams, address },
        })
    }
}
