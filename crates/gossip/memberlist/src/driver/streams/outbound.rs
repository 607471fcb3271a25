//! Outgoing connections for state exchanges, pings, queries and messages.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::net::TcpStream;

use super::{
    ExchangeRole, OutgoingPushPullParams, StreamError, TcpConnectionContext,
    budget::{MemoryReservation, attach_reservation},
};
use crate::{
    driver::{core::CoreTask, sockets, stats::micros},
    node::{Event, StreamRequest, TcpPingOutcome},
    wire::{
        Envelope, StreamEncryption, StreamSide,
        message::{Ping, PushPull, StreamMessage},
    },
};

/// Connect timeout for fetching a peer's state. After this long, it is better to try another
/// member. The timeout leaves time for Linux to retransmit a lost SYN, which it does after 1 s.
const FETCH_CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);

impl TcpConnectionContext {
    /// Carries out a request of the node and reports the outcome.
    pub(in crate::driver) async fn execute_request(&self, request: StreamRequest) {
        match request {
            StreamRequest::PushPull { to, join, full } => {
                if let Err(error) = self.exchange_and_record(to, join, full).await {
                    tracing::debug!(%to, %error, "exchanging states");
                }
            }
            StreamRequest::Ping { to, ping, deadline } => {
                let timeout = deadline.saturating_duration_since(Instant::now());
                // Ignore the result: `ping` itself reports its progress to the core task.
                let _ = tokio::time::timeout(timeout, self.ping(to, ping)).await;
            }
            StreamRequest::User { to, payload } => {
                if let Err(error) = self.send_user_message(to, payload).await {
                    tracing::debug!(%to, %error, "sending a message by stream");
                }
            }
            StreamRequest::Fetch { to, payload } => {
                if let Err(error) = self.fetch_for_application(to, payload).await {
                    tracing::debug!(%to, %error, "fetching state");
                }
            }
        }
    }

    /// Exchanges states with the node at `to`; both sides send their member tables if `full` is
    /// set.
    pub(in crate::driver) async fn exchange_and_record(
        &self,
        to: SocketAddr,
        join: bool,
        full: bool,
    ) -> Result<(), StreamError> {
        let started = Instant::now();
        let result = self.exchange_states(to, join, full).await;
        match &result {
            Ok(()) => {
                let took = micros(started.elapsed());
                self.stats.update(|stats| {
                    stats.exchanges_out += 1;
                    stats.exchange_micros += took;
                });
            }
            Err(StreamError::Ourselves) => {}
            Err(
                StreamError::Connect(_)
                | StreamError::ConnectTimeout(_)
                | StreamError::Timeout(..)
                | StreamError::Io(_)
                | StreamError::PeerBusy,
            ) => {
                // Count the failure, but not as malformed input: the peer is down or overloaded.
                self.stats.update(|stats| stats.streams_failed += 1);
            }
            Err(error) => self.record_stream_failure(to, error),
        }
        result
    }

    async fn exchange_states(
        &self,
        to: SocketAddr,
        join: bool,
        full: bool,
    ) -> Result<(), StreamError> {
        let own_address = |core: &mut CoreTask, _| {
            let config = core.node.config();
            let address = SocketAddr::new(config.advertise, config.advertised_port());
            (address, core.node.is_detached())
        };
        let (own_address, is_detached) = self.core.run_on_core_task(own_address).await?;
        if to == self.config.bind || to == own_address {
            return Err(StreamError::Ourselves);
        }
        // A detached node (one that has left gossip because others cannot reach it) merges nothing,
        // so it skips ordinary exchanges. It still joins a seed, to learn the seed's state and
        // cluster.
        if is_detached && !join {
            return Ok(());
        }
        let _permit = self
            .outbound
            .acquire()
            .await
            .map_err(|_| StreamError::Stopped)?;
        let mut stream = self.dial(to).await?;
        let exchange = OutgoingPushPullParams {
            join,
            may_omit_table: !join && !full,
            is_fetch: false,
            role: ExchangeRole::Initiator(to),
        };
        let ours = self.encode_push_pull(exchange).await?;
        self.write(&mut stream, &ours).await?;
        let envelope = self.security.envelope();
        let (remote, reserved) = self.read_push_pull(&mut stream, envelope).await?;
        drop(stream);
        let admit = move |core: &mut CoreTask, now| {
            core.node
                .check_reply_cluster(now, to, &remote)
                .map(|()| remote)
        };
        let remote = self.core.run_on_core_task(admit).await??;
        self.merge_remote_state(remote, join, reserved).await
    }

    /// Sends a query to a node's application, and returns the response without merging it.
    pub(in crate::driver) async fn query(
        &self,
        to: SocketAddr,
        query: Bytes,
    ) -> Result<Bytes, StreamError> {
        let envelope = self.security.envelope();
        let _permit = self.outbound.try_acquire().map_err(|_| StreamError::Busy)?;
        let stream = self.dial(to).await?;
        let (remote, reserved) = self
            .push_pull_without_table(stream, query, envelope)
            .await?;
        Ok(attach_reservation(remote.user_state, reserved))
    }

    /// Sends a query, and delivers the response as an event.
    async fn fetch_for_application(&self, to: SocketAddr, query: Bytes) -> Result<(), StreamError> {
        let state = self.query(to, query).await?;
        let event = Event::RemoteState { state, join: false };
        let deliver = |core: &mut CoreTask, _| core.deliver_event(event);
        self.core.send(deliver).await
    }

    /// Fetches a peer's state; see [`Handle::fetch_state`](crate::Handle::fetch_state).
    pub(in crate::driver) async fn fetch_state(
        &self,
        to: SocketAddr,
        request: Bytes,
    ) -> Result<(Bytes, Option<u64>), StreamError> {
        let dialled = tokio::time::timeout(FETCH_CONNECT_TIMEOUT, self.dial(to)).await;
        let stream = dialled.map_err(|_| StreamError::ConnectTimeout(FETCH_CONNECT_TIMEOUT))??;
        let (mut remote, reserved) = self
            .push_pull_without_table(stream, request, self.security.envelope())
            .await?;
        let state = attach_reservation(std::mem::take(&mut remote.user_state), reserved);
        if remote.nodes.is_empty() {
            return Ok((state, None));
        }
        let copy = move |core: &mut CoreTask, now| {
            core.node.check_reply_cluster(now, to, &remote)?;
            let digest = core.node.apply_fetched_table(now, remote.nodes);
            // Deliver the membership events first: the application must know the members before it
            // gets their state.
            core.deliver_events();
            Ok::<_, StreamError>(digest)
        };
        Ok((state, Some(self.core.run_on_core_task(copy).await??)))
    }

    /// Sends application state without a member table, and returns the reply.
    async fn push_pull_without_table(
        &self,
        mut stream: TcpStream,
        query: Bytes,
        envelope: Envelope,
    ) -> Result<(PushPull, MemoryReservation), StreamError> {
        let query = StreamMessage::PushPull(PushPull {
            user_state: query,
            ..PushPull::default()
        });
        let query = self.encoder_with(envelope.clone())(&query, StreamSide::Dialling)?;
        self.write(&mut stream, &query).await?;
        self.read_push_pull(&mut stream, envelope).await
    }

    async fn read_push_pull(
        &self,
        stream: &mut TcpStream,
        envelope: Envelope,
    ) -> Result<(PushPull, MemoryReservation), StreamError> {
        let reply = self
            .read_with_envelope(stream, StreamSide::Accepting, envelope)
            .await?;
        match reply.message {
            StreamMessage::PushPull(remote) => Ok((remote, reply.reserved)),
            StreamMessage::Error(reason) if reason == StreamError::Busy.to_string() => {
                Err(StreamError::PeerBusy)
            }
            StreamMessage::Error(reason) if reason == super::error::CLOSED_REPLY => {
                Err(StreamError::PeerClosed)
            }
            StreamMessage::Error(reason) => Err(StreamError::Refused(reason)),
            StreamMessage::Ping(_) => Err(StreamError::Unexpected("ping")),
            StreamMessage::Ack(_) => Err(StreamError::Unexpected("ack")),
            StreamMessage::User(_) => Err(StreamError::Unexpected("user")),
        }
    }

    async fn ping(&self, to: SocketAddr, ping: Ping) -> Result<(), StreamError> {
        let seq_no = ping.seq_no;
        let report = |outcome| {
            let handle = move |core: &mut CoreTask, _| core.node.handle_tcp_ping(seq_no, outcome);
            self.core.send(handle)
        };
        let dialled = self.dial(to).await;
        if !matches!(&dialled, Err(error) if error.is_unresponsive()) {
            report(TcpPingOutcome::Reached).await?;
        }
        let mut stream = dialled?;
        let encode = self.reply_encoder(&StreamEncryption::None);
        let ping = encode(&StreamMessage::Ping(ping), StreamSide::Dialling)?;
        self.write(&mut stream, &ping).await?;
        let reply = self
            .read_message(&mut stream, StreamSide::Accepting)
            .await?;
        match reply.message {
            StreamMessage::Ack(ack) if ack.seq_no == seq_no => {
                report(TcpPingOutcome::Answered).await
            }
            _ => Err(StreamError::Unexpected("answer to a ping")),
        }
    }

    async fn send_user_message(&self, to: SocketAddr, payload: Bytes) -> Result<(), StreamError> {
        let _permit = self.outbound.try_acquire().map_err(|_| StreamError::Busy)?;
        let mut stream = self.dial(to).await?;
        let encode = self.reply_encoder(&StreamEncryption::None);
        let message = encode(&StreamMessage::User(payload), StreamSide::Dialling)?;
        self.write(&mut stream, &message).await
    }

    async fn dial(&self, to: SocketAddr) -> Result<TcpStream, StreamError> {
        let timeout = self.config.tcp_timeout;
        let dialled = tokio::time::timeout(timeout, sockets::dial(self.config.bind, to))
            .await
            .map_err(|_| StreamError::ConnectTimeout(timeout))?;
        self.stats.update(|stats| stats.streams_out += 1);
        dialled.map_err(StreamError::Connect)
    }
}
