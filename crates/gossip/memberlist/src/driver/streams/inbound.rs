//! Incoming connections: reads one request from each and responds to it.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::SemaphorePermit,
};

use super::{
    ConnectionPermit, ExchangeRole, OutgoingPushPullParams, StreamError, TcpConnectionContext,
    budget::{MemoryReservation, attach_reservation},
    error::CLOSED_REPLY,
    reading::ReceivedMessage,
};
use crate::{
    driver::core::CoreTask,
    node::Event,
    wire::{
        StreamEncryption, StreamSide, WireError,
        error::EncryptionProblem,
        message::{Ack, PushPull, StreamMessage},
    },
};

/// Maximum number of unread bytes that are discarded after an error reply, within
/// `DRAIN_TIMEOUT`.
const DRAIN_BYTES_MAX: u64 = 256 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

impl TcpConnectionContext {
    pub(super) async fn serve_connection(
        &self,
        mut stream: TcpStream,
        peer: SocketAddr,
        permit: ConnectionPermit,
    ) {
        self.stats.update(|stats| stats.streams_in += 1);
        if let Err(error) = self.handle_request(&mut stream, peer, permit).await {
            if self.is_encrypted_query(&error, peer).await {
                tracing::debug!(%peer, %error, "a member asks for gossip keys");
            } else {
                self.record_stream_failure(peer, &error);
            }
        }
    }

    /// Whether the error only means that a member sent an encrypted query to this node, which has
    /// no keys. The two can still communicate in plain text. Version 0.9.0 asks for keys in that way.
    async fn is_encrypted_query(&self, error: &StreamError, peer: SocketAddr) -> bool {
        let problem = WireError::Encryption(EncryptionProblem::NotConfigured);
        if !matches!(error, StreamError::Wire(error) if *error == problem) {
            return false;
        }
        let is_member = move |core: &mut CoreTask, _| {
            let mut members = core.node.members().into_iter();
            let us = &core.node.config().name;
            members.any(|member| member.name != *us && member.addr.ip() == peer.ip())
        };
        self.core
            .run_on_core_task(is_member)
            .await
            .unwrap_or_default()
    }

    async fn handle_request(
        &self,
        stream: &mut TcpStream,
        peer: SocketAddr,
        permit: ConnectionPermit,
    ) -> Result<(), StreamError> {
        let ReceivedMessage {
            message,
            reserved,
            encryption,
        } = match self.read_message(stream, StreamSide::Dialling).await {
            Ok(read) => read,
            // The client only checked whether the port is open.
            Err(StreamError::NoResponse) => return Ok(()),
            Err(StreamError::Wire(error)) => {
                if let Some(reason) = error.error_reply_text() {
                    // Best effort: the original error is the one to report.
                    let _ = self.send_error_reply(stream, reason).await;
                }
                return Err(error.into());
            }
            Err(error) => return Err(error),
        };
        if self.config.refuses_peers {
            self.stats.update(|stats| stats.streams_not_allowed += 1);
            self.stats.refused_peer_tx.send_replace(Some(peer.ip()));
            return self.send_error_reply(stream, CLOSED_REPLY).await;
        }
        let refuses = move |core: &mut CoreTask, now| {
            core.node.drops_streams_from(now, peer.ip().to_canonical())
        };
        if !matches!(message, StreamMessage::PushPull(_))
            && self.core.run_on_core_task(refuses).await?
        {
            return Ok(());
        }
        match message {
            StreamMessage::Ping(ping) => {
                if ping.node.is_empty() || ping.node == self.config.name {
                    let ack = Ack {
                        seq_no: ping.seq_no,
                        payload: Bytes::new(),
                    };
                    let encode = self.reply_encoder(&encryption);
                    let ack = encode(&StreamMessage::Ack(ack), StreamSide::Accepting)?;
                    self.write(stream, &ack).await?;
                    self.stats.update(|stats| stats.stream_pings_answered += 1);
                } else {
                    self.stats
                        .update(|stats| stats.stream_pings_for_others += 1);
                }
                Ok(())
            }
            StreamMessage::PushPull(remote) => {
                let hold = self.delegate.long_poll_wait(&remote.user_state);
                let is_fetch = hold.is_some();
                if let Some(hold) = hold {
                    // Release the connection permit before this long poll waits. Many polling nodes
                    // may be behind one NAT address, and would otherwise use up that address's
                    // connection limit.
                    drop(permit);
                    let request = remote.user_state.clone();
                    let is_banned =
                        move |core: &mut CoreTask, _| core.node.metadata_has_ban_marker(&request);
                    if !hold.await || self.core.run_on_core_task(is_banned).await? {
                        return Ok(());
                    }
                }
                self.handle_push_pull(stream, remote, reserved, encryption, is_fetch)
                    .await
            }
            StreamMessage::User(payload) => {
                if !payload.is_empty() {
                    let message = Event::Message(attach_reservation(payload, reserved));
                    let deliver = |core: &mut CoreTask, _| core.deliver_event(message);
                    self.core.send(deliver).await?;
                }
                Ok(())
            }
            StreamMessage::Ack(_) => Err(StreamError::Unexpected("ack")),
            StreamMessage::Error(reason) => Err(StreamError::Refused(reason)),
        }
    }

    /// Replies with an error in plain text, so that the peer's operator learns the cause.
    async fn send_error_reply(
        &self,
        stream: &mut TcpStream,
        reason: &str,
    ) -> Result<(), StreamError> {
        let reply = StreamMessage::Error(reason.to_owned());
        let reply = self.reply_encoder(&StreamEncryption::None)(&reply, StreamSide::Accepting)?;
        self.write(stream, &reply).await?;
        stream.shutdown().await?;
        // Read and discard the rest of the request. Closing a socket with unread input sends a TCP
        // reset, and the peer might then lose the reply.
        let mut rest = stream.take(DRAIN_BYTES_MAX);
        let mut nowhere = tokio::io::sink();
        let drained = tokio::io::copy(&mut rest, &mut nowhere);
        // The outcome of draining does not matter.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
        Ok(())
    }

    /// Waits until fewer than the maximum of state exchanges run. Gives up if too many are waiting,
    /// or after half of the timeout, so that the peer still reads the reply.
    async fn wait_for_exchange_permit(&self) -> Option<SemaphorePermit<'_>> {
        let _waiting = self.waiting_exchanges.try_acquire().ok()?;
        let permit = self.inbound_exchanges.acquire();
        let permit = tokio::time::timeout(self.config.tcp_timeout / 2, permit);
        permit.await.ok()?.ok()
    }

    async fn handle_push_pull(
        &self,
        stream: &mut TcpStream,
        remote: PushPull,
        reserved: MemoryReservation,
        encryption: StreamEncryption,
        is_fetch: bool,
    ) -> Result<(), StreamError> {
        // A detached node (one that has left gossip because others cannot reach it) still responds
        // to joins. The joining node can find the cluster through the member table in the response.
        let needs_member =
            !remote.join && !self.delegate.answers_while_detached(&remote.user_state);
        if needs_member
            && self
                .core
                .run_on_core_task(|core, _| core.node.is_detached())
                .await?
        {
            return Ok(());
        }
        let Some(_permit) = self.wait_for_exchange_permit().await else {
            let reply = StreamMessage::Error(StreamError::Busy.to_string());
            let reply = self.reply_encoder(&encryption)(&reply, StreamSide::Accepting)?;
            self.write(stream, &reply).await?;
            return Err(StreamError::Busy);
        };
        let admit = |core: &mut CoreTask, now| {
            core.node
                .check_request_cluster(now, &remote)
                .map(|()| remote)
        };
        let remote = match self.core.run_on_core_task(admit).await? {
            Ok(remote) => remote,
            Err(mut rejection) => {
                if let Some(reply) = rejection.reply.take().map(StreamMessage::PushPull) {
                    let reply = self.reply_encoder(&encryption)(&reply, StreamSide::Accepting)?;
                    self.write(stream, &reply).await?;
                }
                return Err(rejection.into());
            }
        };
        let join = remote.join;
        // Encode the reply before merging the request: a restarted peer must see what this node had
        // stored about it before the restart.
        let exchange = OutgoingPushPullParams {
            join,
            // An empty member table means that the peer omitted it, since a real one lists at least
            // its sender.
            may_omit_table: !join && remote.nodes.is_empty(),
            is_fetch,
            role: ExchangeRole::Responder {
                theirs: remote.user_state.clone(),
                encryption,
            },
        };
        let ours = self.encode_push_pull(exchange).await?;
        // Count the reply against the memory budget while it is being written, since a slow peer
        // may keep it in memory for a long time.
        let mut reply_reservation = MemoryReservation::empty(&self.budget);
        reply_reservation.grow_to(ours.len())?;
        self.write(stream, &ours).await?;
        drop((ours, reply_reservation));
        self.merge_remote_state(remote, join, reserved).await?;
        self.stats.update(|stats| stats.exchanges_in += 1);
        Ok(())
    }
}
