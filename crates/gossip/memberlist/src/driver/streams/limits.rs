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
const CONNECTIONS_PER_SOURCE_IP_MAX: usize = 16;
/// Maximum number of connections on a shared port that may wait `FIRST_BYTE_TIMEOUT` for their
/// first byte. A connection that sends nothing in time is treated as gossip.
const CONNECTIONS_AWAITING_DATA_MAX: usize = 512;
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(2);
/// First byte of a TLS connection. No gossip stream starts with it, since those start with a
/// message type or the label marker.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;
/// First byte of a [`NonGossipConnection`]. No gossip stream begins with this byte.
pub const APP_CONNECTION_FIRST_BYTE: u8 = b'S';
/// Initial backoff after a failed accept. It doubles each time, up to one second. The same duration
/// is also how long a new connection may take to send its first byte while too many others are
/// waiting for theirs.
const ACCEPT_ERROR_BACKOFF_INITIAL: Duration = Duration::from_millis(5);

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
    _address: PerAddressConnectionGuard,
}

/// Counts one connection against its source address's limit until dropped.
#[derive(Debug)]
struct PerAddressConnectionGuard {
    streams: Arc<TcpConnectionContext>,
    address: IpAddr,
}

impl Drop for PerAddressConnectionGuard {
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
    let mut backoff = ACCEPT_ERROR_BACKOFF_INITIAL;
    let mut is_logged = false;
    let first_byte_permits = Arc::new(Semaphore::new(CONNECTIONS_AWAITING_DATA_MAX));
    loop {
        let accepted = tokio::select! {
            () = cancel.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                backoff = ACCEPT_ERROR_BACKOFF_INITIAL;
                is_logged = false;
                let peer = sockets::canonical_addr(peer);
                if !streams.config.allows_ip(peer.ip()) {
                    streams.stats.update(|stats| stats.streams_not_allowed += 1);
                    continue;
                }
                let Some(app_channels) = app_channels.clone() else {
                    if let Some(serve) = streams.serve_if_within_limits(stream, peer) {
                        tasks.spawn(cancel.clone().run_until_cancelled_owned(serve));
                    }
                    continue;
                };
                let (streams, permit) = (
                    streams.clone(),
                    first_byte_permits.clone().try_acquire_owned().ok(),
                );
                tasks.spawn(cancel.clone().run_until_cancelled_owned(async move {
                    match peek_first_byte(&stream, permit).await {
                        TLS_HANDSHAKE_BYTE => {
                            streams
                                .forward_non_gossip_connection(&app_channels.tls_tx, Some(stream));
                        }
                        APP_CONNECTION_FIRST_BYTE => {
                            let connection = streams
                                .try_acquire_permit(peer)
                                .map(|permit| NonGossipConnection { stream, permit });
                            streams.forward_non_gossip_connection(
                                &app_channels.connections_tx,
                                connection,
                            );
                        }
                        _ => {
                            if let Some(serve) = streams.serve_if_within_limits(stream, peer) {
                                serve.await;
                            }
                        }
                    }
                }));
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

/// Peeks at a connection's first byte; returns 0 if none arrives in time. With a `permit`, which
/// limits the number of waiting connections, this waits for `FIRST_BYTE_TIMEOUT`. Without one it
/// waits only briefly.
async fn peek_first_byte(stream: &TcpStream, permit: Option<OwnedSemaphorePermit>) -> u8 {
    let timeout = permit
        .as_ref()
        .map_or(ACCEPT_ERROR_BACKOFF_INITIAL, |_| FIRST_BYTE_TIMEOUT);
    let mut first = [0];
    // Ignore an error here: the next read reports it again.
    let _ = tokio::time::timeout(timeout, stream.peek(&mut first)).await;
    first[0]
}

impl TcpConnectionContext {
    /// Hands a connection to the application through `receiver_tx`. If `connection` is `None` or
    /// the channel is full, counts a refused connection instead.
    fn forward_non_gossip_connection<T>(
        &self,
        receiver_tx: &mpsc::Sender<T>,
        connection: Option<T>,
    ) {
        let is_taken =
            connection.is_some_and(|connection| receiver_tx.try_send(connection).is_ok());
        if !is_taken {
            self.stats.update(|stats| stats.streams_refused += 1);
        }
    }

    /// Returns the future that serves a gossip connection, or closes the connection if it is over a
    /// limit.
    fn serve_if_within_limits(
        self: &Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let Some(admitted) = self.try_acquire_permit(peer) else {
            self.stats.update(|stats| stats.streams_refused += 1);
            return None;
        };
        let streams = self.clone();
        Some(async move { streams.serve_connection(stream, peer, admitted).await })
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
        if *open >= CONNECTIONS_PER_SOURCE_IP_MAX {
            return None;
        }
        *open += 1;
        drop(connections_by_ip);
        let streams = self.clone();
        Some(ConnectionPermit {
            _total: permit,
            _address: PerAddressConnectionGuard { streams, address },
        })
    }
}
