//! TCP connections for state exchanges, pings and long user messages. Each connection has one task
//! and carries one request. This module limits connection counts, sizes and durations; `wire` and
//! the node interpret the bytes.
//!
//! | module | contents |
//! | --- | --- |
//! | `limits` | limits on incoming connections |
//! | `inbound`, `outbound` | incoming and outgoing connections |
//! | `reading` | reader for one message |
//! | `budget` | memory shared by all streams |
//! | `error` | errors of streams |

mod budget;
mod error;
mod inbound;
mod limits;
mod outbound;
mod reading;

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use tokio::{io::AsyncWriteExt, net::TcpStream, sync::Semaphore};

use self::{
    budget::{MemoryReservation, RECEIVE_BUDGET_KIB, attach_reservation},
    limits::INBOUND_CONNECTIONS_MAX,
    reading::DecodeLimiter,
};
pub(super) use self::{error::StreamError, limits::run_accept_loop};
pub use self::{
    error::{PeerRequestError, PeerRequestErrorKind},
    limits::{
        APP_CONNECTION_FIRST_BYTE, ConnectionPermit, NonGossipConnection,
        NonGossipConnectionSenders,
    },
};
use super::{
    Config, Delegate,
    core::{CoreJobSender, CoreTask},
    security::{self, TransportSecurity},
    stats::SharedStats,
};
use crate::wire::{
    Envelope, SealError, StreamEncryption, StreamSide, encode_stream,
    message::{PushPull, StreamMessage},
};

/// Maximum number of concurrent state exchanges initiated by peers.
pub const INBOUND_EXCHANGES_MAX: usize = 32;
/// Maximum number of further state exchanges that wait for their turn. Half of all incoming
/// connections remain for pings and messages.
const WAITING_EXCHANGES_MAX: usize = INBOUND_CONNECTIONS_MAX / 2 - INBOUND_EXCHANGES_MAX;
/// Maximum number of outgoing connections.
const OUTBOUND_CONNECTIONS_MAX: usize = 64;

/// Settings, limits and handles that all TCP connection tasks share.
#[derive(derive_more::Debug)]
#[debug("TcpConnectionContext")]
pub(super) struct TcpConnectionContext {
    config: Config,
    delegate: Arc<dyn Delegate>,
    core: CoreJobSender,
    stats: Arc<SharedStats>,
    pub(super) security: Arc<TransportSecurity>,
    inbound: Arc<Semaphore>,
    inbound_exchanges: Semaphore,
    waiting_exchanges: Semaphore,
    outbound: Semaphore,
    decode_limiter: DecodeLimiter,
    budget: Arc<Semaphore>,
    connections_by_ip: Mutex<HashMap<IpAddr, usize>>,
}

/// Parameters that determine what this node sends in one state exchange.
struct OutgoingPushPullParams {
    join: bool,
    /// Whether this node may omit its member table.
    may_omit_table: bool,
    /// Whether the requester only fetches a copy of the member table. A detached node (one that has
    /// left gossip because others cannot reach it) does that.
    is_fetch: bool,
    role: ExchangeRole,
}

enum ExchangeRole {
    /// This node opens the exchange with the node at this address.
    Initiator(SocketAddr),
    /// The peer has opened the exchange.
    Responder {
        /// The peer's application state.
        theirs: Bytes,
        /// How the peer's request was encrypted.
        encryption: StreamEncryption,
    },
}

impl ExchangeRole {
    /// Returns the peer's address if this node is the initiator, and the side of the stream that
    /// this node writes.
    fn peer_and_side(&self) -> (Option<SocketAddr>, StreamSide) {
        match self {
            Self::Initiator(to) => (Some(*to), StreamSide::Dialling),
            Self::Responder { .. } => (None, StreamSide::Accepting),
        }
    }

    /// Returns how the request being replied to was encrypted; `StreamEncryption::None` for the
    /// initiator.
    fn request_encryption(&self) -> &StreamEncryption {
        match self {
            Self::Initiator(_) => &StreamEncryption::None,
            Self::Responder { encryption, .. } => encryption,
        }
    }
}

impl TcpConnectionContext {
    pub(super) fn new(
        config: Config,
        delegate: Arc<dyn Delegate>,
        core: CoreJobSender,
        stats: Arc<SharedStats>,
        security: Arc<TransportSecurity>,
    ) -> Self {
        Self {
            config,
            delegate,
            core,
            stats,
            security,
            inbound: Arc::new(Semaphore::new(INBOUND_CONNECTIONS_MAX)),
            inbound_exchanges: Semaphore::new(INBOUND_EXCHANGES_MAX),
            waiting_exchanges: Semaphore::new(WAITING_EXCHANGES_MAX),
            outbound: Semaphore::new(OUTBOUND_CONNECTIONS_MAX),
            decode_limiter: DecodeLimiter::new(),
            budget: Arc::new(Semaphore::new(RECEIVE_BUDGET_KIB)),
            connections_by_ip: Mutex::default(),
        }
    }

    fn record_stream_failure(&self, peer: SocketAddr, error: &StreamError) {
        if !matches!(error, StreamError::Stopped) {
            self.stats.update(|stats| stats.streams_failed += 1);
            self.stats
                .record_invalid_input(error.counter_name(), peer, error);
        }
    }

    async fn write(&self, stream: &mut TcpStream, bytes: &[u8]) -> Result<(), StreamError> {
        self.with_timeout("writing", stream.write_all(bytes))
            .await??;
        self.stats
            .update(|stats| stats.stream_bytes_out += bytes.len() as u64);
        Ok(())
    }

    async fn with_timeout<T>(
        &self,
        doing: &'static str,
        work: impl Future<Output = T>,
    ) -> Result<T, StreamError> {
        let timeout = self.config.tcp_timeout;
        tokio::time::timeout(timeout, work)
            .await
            .map_err(|_| StreamError::Timeout(timeout, doing))
    }

    /// Returns an encoder that has the current keys and can be used on any thread. If the message
    /// is a reply, `request` tells how the request was encrypted.
    fn reply_encoder(
        &self,
        request: &StreamEncryption,
    ) -> impl Fn(&StreamMessage, StreamSide) -> Result<Vec<u8>, SealError> + Send + use<> {
        self.encoder_with(self.security.envelope().for_reply(request))
    }

    fn encoder_with(
        &self,
        envelope: Envelope,
    ) -> impl Fn(&StreamMessage, StreamSide) -> Result<Vec<u8>, SealError> + Send + use<> {
        let (cluster, compress) = (self.config.cluster_name.clone(), self.config.compression);
        move |message, side| {
            let message = encode_stream(message, &cluster, compress);
            envelope.seal_stream(message, side, security::random_nonce)
        }
    }

    /// Encodes the member table and the application's state. Serialising, compressing and
    /// encrypting run on a blocking thread, since they would delay the threads that answer pings.
    async fn encode_push_pull(
        &self,
        exchange: OutgoingPushPullParams,
    ) -> Result<Vec<u8>, StreamError> {
        let OutgoingPushPullParams {
            join,
            role,
            is_fetch,
            ..
        } = exchange;
        if exchange.may_omit_table
            && let Some(brief) = self.encode_digest_only(&role).await?
        {
            return Ok(brief);
        }
        let (peer, side) = role.peer_and_side();
        let own_state = move |core: &mut CoreTask, _| {
            let peer = peer.and_then(|addr| core.node.live_or_former_member_at(addr));
            let table = match is_fetch {
                true => core.node.push_pull_for_detached(),
                false => core.node.local_push_pull_state(join),
            };
            (table, peer, core.node.is_detached())
        };
        let (mut ours, peer, is_detached) = self.core.run_on_core_task(own_state).await?;
        let (delegate, encode) = (
            self.delegate.clone(),
            self.reply_encoder(role.request_encryption()),
        );
        let sealed = tokio::task::spawn_blocking(move || {
            ours.user_state = match role {
                // Send no application state while this node is detached (has left gossip).
                // Otherwise peers would act on the state of a node that they cannot reach.
                _ if is_detached => Bytes::new(),
                ExchangeRole::Initiator(_) => delegate.initial_state(peer.as_ref(), join),
                ExchangeRole::Responder { theirs, .. } => delegate.push_pull_reply(&theirs, join),
            };
            encode(&StreamMessage::PushPull(ours), side)
        });
        Ok(sealed.await.map_err(|_| StreamError::Stopped)??)
    }

    /// Encodes only the application's state, if the application knows that the peer does not need
    /// the table.
    async fn encode_digest_only(
        &self,
        role: &ExchangeRole,
    ) -> Result<Option<Vec<u8>>, StreamError> {
        let (peer, side) = role.peer_and_side();
        let digest = move |core: &mut CoreTask, _| {
            let peer = peer.and_then(|addr| core.node.member_at(addr));
            (core.node.table_digest(), peer)
        };
        let (members, peer) = self.core.run_on_core_task(digest).await?;
        let theirs = match role {
            ExchangeRole::Initiator(_) => None,
            ExchangeRole::Responder { theirs, .. } => Some(theirs.clone()),
        };
        let (delegate, encode) = (
            self.delegate.clone(),
            self.reply_encoder(role.request_encryption()),
        );

        let sealed = tokio::task::spawn_blocking(move || {
            let state = match (theirs, peer) {
                (Some(theirs), _) => delegate.digest_only_reply(&theirs, members),
                (None, Some(peer)) => delegate.digest_only_request(&peer, members),
                (None, None) => None,
            };
            state
                .map(|user_state| {
                    let ours = PushPull {
                        user_state,
                        ..PushPull::default()
                    };
                    encode(&StreamMessage::PushPull(ours), side)
                })
                .transpose()
        });
        Ok(sealed.await.map_err(|_| StreamError::Stopped)??)
    }

    async fn merge_remote_state(
        &self,
        mut remote: PushPull,
        join: bool,
        mut reserved: MemoryReservation,
    ) -> Result<(), StreamError> {
        // The table's memory is released after the merge, and the state's memory when the
        // application drops it.
        let for_table = reserved.split_off(remote.user_state.len());
        if !remote.user_state.is_empty() {
            remote.user_state = attach_reservation(remote.user_state, reserved);
        }
        let merge = move |core: &mut CoreTask, now| {
            let merged = core.node.merge_push_pull(now, remote, join);
            // The caller must find the merge's events and members as soon as it has the result.
            core.deliver_events();
            core.publish_members();
            merged
        };
        let merged = self.core.run_on_core_task(merge).await?;
        drop(for_table);
        Ok(merged?)
    }
}
