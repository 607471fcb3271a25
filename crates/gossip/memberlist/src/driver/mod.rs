//! Tokio driver for the [`node`](crate::node) state machine: one UDP socket for sending and
//! receiving, one TCP listener on the same port, timers, and the application's [`Handle`].
//!
//! | task | responsibility |
//! | --- | --- |
//! | core (one) | owns the node and the UDP socket; never waits for the application or a stream |
//! | accept (one) | accepts connections, within the limits of `streams` |
//! | stream (many) | one connection: reads, encodes, writes; sends commands to the core for the rest |
//!
//! The driver adds the label and encryption to outgoing bytes, and removes them from incoming
//! bytes. The node sees only plain messages.
//!
//! Events reach the application through a bounded channel. If the application is slow, peers'
//! messages are dropped and counted; gossip and state exchanges deliver their content again later.
//! Membership events are never dropped. They are queued and merged, so that at most three are
//! pending per member.

mod core;
mod decode_errors;
mod event_backlog;
mod security;
mod sockets;
mod stats;
mod streams;

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use self::{
    core::{CoreJobSender, CoreTask},
    security::TransportSecurity,
    stats::SharedStats,
    streams::{StreamError, TcpConnectionContext},
};
pub use self::{
    security::KeysInUse,
    stats::Stats,
    streams::{
        APP_CONNECTION_FIRST_BYTE, ConnectionPermit, INBOUND_EXCHANGES_MAX, NonGossipConnection,
        NonGossipConnectionSenders, PeerRequestError, PeerRequestErrorKind,
    },
};
pub use crate::node::{Config, Event, LostMember, Member, TcpOnlyMember};
use crate::{
    node::{BroadcastPriority, ConfigError, Node, StreamRequest},
    wire::{Keyring, KeyringError},
};

/// The application's side of state exchanges (push/pull). All methods except
/// `answers_while_detached` and `long_poll_wait` are called on blocking threads, possibly
/// several at once.
pub trait Delegate: Send + Sync + 'static {
    /// Returns the complete application state for a state exchange; empty for none. `join` is true
    /// for an explicit join.
    fn local_state(&self, join: bool) -> Bytes;

    /// Returns the state to send when this node initiates an exchange; it may be less than the
    /// complete state. `peer` is the member as known here, possibly considered dead, and `None`
    /// before the first contact. The default returns the complete state.
    fn initial_state(&self, peer: Option<&Member>, join: bool) -> Bytes {
        let _ = peer;
        self.local_state(join)
    }

    /// Returns the application state to send in reply to `peer_state`, the state received from a
    /// member. `peer_state` is merged only after this call. The default returns the complete state.
    fn push_pull_reply(&self, peer_state: &Bytes, join: bool) -> Bytes {
        let _ = peer_state;
        self.local_state(join)
    }

    /// Returns the opening message of a state exchange with `peer` that omits the member tables, or
    /// `None` if the peer does not support that. The default returns `None`.
    ///
    /// The message must include `table_digest`, the digest of the local member table. The
    /// application compares the digests and calls [`Handle::start_exchange_with_tables`] if they
    /// differ.
    fn digest_only_request(&self, peer: &Member, table_digest: u64) -> Option<Bytes> {
        let _ = (peer, table_digest);
        None
    }

    /// Returns the reply to `peer_state`, a state that arrived without the sender's member table.
    /// `table_digest` is the digest of the local member table. If this returns `None`, as the
    /// default does, the reply includes the local member table anyway.
    fn digest_only_reply(&self, peer_state: &Bytes, table_digest: u64) -> Option<Bytes> {
        let _ = (peer_state, table_digest);
        None
    }

    /// Whether `peer_state` is a query that this node responds to even while it is detached (has
    /// left gossip because others cannot reach it). Called on the async runtime, so it must not
    /// block.
    fn answers_while_detached(&self, peer_state: &Bytes) -> bool {
        let _ = peer_state;
        false
    }

    /// Supports long polling: if `peer_state` is a [`Handle::fetch_state`] request, returns a
    /// future that the driver awaits before replying. The future's output tells whether to reply at
    /// all. The application must limit the number and duration of these waits. This method is
    /// called on the async runtime, so it must not block.
    fn long_poll_wait(
        &self,
        peer_state: &Bytes,
    ) -> Option<Pin<Box<dyn Future<Output = bool> + Send + '_>>> {
        let _ = peer_state;
        None
    }
}

/// Error of [`start`]. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting is out of range.
    #[error("memberlist settings: {0}")]
    Config(#[from] ConfigError),
    /// The TCP listener could not be opened, most often because the port is taken.
    #[error("cannot listen on tcp {addr}: {source}")]
    Tcp {
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The UDP socket could not be opened, most often because the port is taken.
    #[error("cannot bind udp {addr}: {source}")]
    Udp {
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Result of [`Handle::join`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinOutcome {
    /// Number of seeds that completed a state exchange.
    pub contacted: usize,
    /// The seeds that failed, each with its error.
    pub errors: Vec<(SocketAddr, PeerRequestError)>,
}

/// A running member. Cheap to clone. Dropping the last clone stops everything without announcing a
/// leave.
#[derive(Debug, Clone)]
pub struct Handle {
    inner: Arc<HandleInner>,
}

#[derive(Debug)]
struct HandleInner {
    core: CoreJobSender,
    members_rx: watch::Receiver<Arc<Vec<Member>>>,
    stats: Arc<SharedStats>,
    streams: Arc<TcpConnectionContext>,
    security: Arc<TransportSecurity>,
    local_addr: SocketAddr,
    cancel: CancellationToken,
    tasks: TaskTracker,
    _stop: DropGuard,
}

/// Binds `config.bind` and starts the node. Must be called inside a tokio runtime. The node has no
/// peers until [`Handle::join`] is called or another node joins it.
///
/// # Errors
/// A setting out of range, or an address that cannot be bound; nothing is left running.
pub async fn start(
    config: Config,
    delegate: Arc<dyn Delegate>,
) -> Result<(Handle, mpsc::Receiver<Event>), StartError> {
    let (handle, events_rx, _) =
        start_on_shared_port(config, delegate, PortSharingOptions::default()).await?;
    Ok((handle, events_rx))
}

/// Options for sharing the gossip TCP port with the application's own protocols.
#[derive(Debug, Default)]
pub struct PortSharingOptions {
    /// Non-blocking listener inherited from an earlier process. Used if it is bound to
    /// `config.bind`.
    pub inherited: Option<std::net::TcpListener>,
    /// Channels that receive non-gossip connections; `None` if the port is only for gossip.
    pub app_channels: Option<NonGossipConnectionSenders>,
}

/// Like [`start`], but shares the TCP port with the application. Also returns a duplicate of the
/// listener.
///
/// # Errors
/// As for [`start`].
pub async fn start_on_shared_port(
    mut config: Config,
    delegate: Arc<dyn Delegate>,
    sharing: PortSharingOptions,
) -> Result<(Handle, mpsc::Receiver<Event>, std::net::TcpListener), StartError> {
    let (udp, tcp) = sockets::bind(config.bind, sharing.inherited)?;
    let addr = config.bind;
    let failed = |source| StartError::Tcp { addr, source };
    let local_addr = tcp.local_addr().map_err(failed)?;
    let listener = socket2::SockRef::from(&tcp).try_clone().map_err(failed)?;
    config.bind = local_addr;
    let node = Node::new(config.clone(), Instant::now())?;
    let security = Arc::new(TransportSecurity::new(config.envelope()));
    // From here on only `TransportSecurity` holds the keys, so that no copy of a key stays in
    // memory after it is removed from the keyring.
    config.keyring = None;

    let (queue, commands_rx) = CoreJobSender::new();
    let (events_tx, events_rx) = mpsc::channel(config.handoff_queue_depth);
    let (members_tx, members_rx) = watch::channel(Arc::new(node.members()));
    let stats = Arc::new(SharedStats::default());
    let cancel = CancellationToken::new();
    let tasks = TaskTracker::new();
    let streams = Arc::new(TcpConnectionContext::new(
        config,
        delegate,
        queue.clone(),
        stats.clone(),
        security.clone(),
    ));

    let core = CoreTask::new(
        node,
        udp,
        events_tx,
        members_tx,
        stats.clone(),
        streams.clone(),
        tasks.clone(),
    );
    let stop = cancel.clone();
    tasks.spawn(async move { core.run(commands_rx, stop).await });
    tasks.spawn(streams::run_accept_loop(
        streams.clone(),
        tcp,
        sharing.app_channels,
        tasks.clone(),
        cancel.clone(),
    ));

    let handle = Handle {
        inner: Arc::new(HandleInner {
            core: queue,
            members_rx,
            stats,
            streams,
            security,
            local_addr,
            _stop: cancel.clone().drop_guard(),
            cancel,
            tasks,
        }),
    };
    Ok((handle, events_rx, listener.into()))
}

impl Handle {
    /// Broadcasts a message to all members, see [`Node::broadcast`]. Never waits: if the command
    /// queue is full, the message is dropped and counted.
    pub fn broadcast(&self, key: Option<String>, payload: Bytes) {
        self.broadcast_with_priority(key, payload, BroadcastPriority::default());
    }

    /// Like [`Handle::broadcast`], but the caller also says where the message comes from and
    /// whether it is urgent. See [`Node::broadcast_with_priority`].
    pub fn broadcast_with_priority(
        &self,
        key: Option<String>,
        payload: Bytes,
        priority: BroadcastPriority,
    ) {
        let broadcast = move |core: &mut CoreTask, _| {
            core.node.broadcast_with_priority(key, payload, &priority);
        };
        if !self.inner.core.try_send(broadcast) {
            self.inner
                .stats
                .update(|stats| stats.broadcasts_dropped += 1);
        }
    }

    /// Changes the advertised address and announces it to peers. See [`Node::set_advertised_ip`].
    pub async fn set_advertised_ip(&self, advertise: IpAddr) {
        let change = move |core: &mut CoreTask, now| core.node.set_advertised_ip(now, advertise);
        // Sending fails only after a shutdown, when no peer needs the address.
        let _ = self.inner.core.send(change).await;
    }

    /// Replaces the ban list, see [`Node::set_banned_meta_patterns`]. Never waits: returns `false`
    /// if the command queue is full.
    pub fn set_banned_meta_patterns(&self, meta_patterns: Vec<Bytes>) -> bool {
        let ban =
            move |core: &mut CoreTask, now| core.node.set_banned_meta_patterns(now, meta_patterns);
        self.inner.core.try_send(ban)
    }

    /// Opens a TCP connection to a member from the gossip bind address, for an
    /// [`NonGossipConnection`].
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn open_non_gossip_connection(
        &self,
        to: SocketAddr,
    ) -> io::Result<tokio::net::TcpStream> {
        sockets::dial(self.inner.local_addr, to).await
    }

    /// Replaces the seeds that are retried, see [`Node::set_seeds`].
    pub async fn set_seeds(&self, seeds: Vec<SocketAddr>) {
        let replace = move |core: &mut CoreTask, now| core.node.set_seeds(now, &seeds);
        // Ignore the error: the core task stops only at shutdown.
        let _ = self.inner.core.send(replace).await;
    }

    /// Exchanges states with all seeds concurrently, and remembers the seeds. Those that are down
    /// now are retried from time to time. If this node later loses contact with the cluster, all of
    /// them are retried. On return, [`Handle::members`] includes what the seeds have reported.
    pub async fn join(&self, seeds: &[SocketAddr]) -> JoinOutcome {
        let addresses = seeds.to_vec();
        let remember = move |core: &mut CoreTask, now| core.node.add_seeds(now, &addresses);
        // Sending fails only after a shutdown, which the exchanges below then report.
        let _ = self.inner.core.send(remember).await;
        let exchanges: Vec<_> = seeds
            .iter()
            .map(|&seed| {
                let (streams, cancel) = (self.inner.streams.clone(), self.inner.cancel.clone());
                let exchange = async move { streams.exchange_and_record(seed, true, true).await };
                let task = self
                    .inner
                    .tasks
                    .spawn(cancel.run_until_cancelled_owned(exchange));
                (seed, task)
            })
            .collect();
        let mut outcome = JoinOutcome::default();
        for (seed, task) in exchanges {
            match task.await {
                Ok(Some(Ok(()))) => outcome.contacted += 1,
                Ok(Some(Err(error))) => outcome.errors.push((seed, (&error).into())),
                Ok(None) | Err(_) => {
                    outcome.errors.push((seed, (&StreamError::Stopped).into()));
                }
            }
        }
        outcome
    }

    /// Returns the members that have failed or left, to pass to [`Handle::add_lost_members`] in the
    /// next run. Failed members are retried until they respond or expire.
    pub async fn lost_members(&self) -> Vec<LostMember> {
        let lost = self
            .inner
            .core
            .run_on_core_task(|core, now| core.node.lost_members(now))
            .await;
        // Ignore the error: the core task stops only at shutdown.
        lost.unwrap_or_default()
    }

    /// Adds members from an earlier run of this process, which are then retried as if they had
    /// failed in this run.
    pub async fn add_lost_members(&self, lost: Vec<LostMember>) {
        let add = move |core: &mut CoreTask, now| core.node.add_lost_members(now, lost);
        // Ignore the error: the core task stops only at shutdown.
        let _ = self.inner.core.send(add).await;
    }

    /// Starts a state exchange with a member in the background, in addition to the periodic
    /// exchanges with members that the node selects.
    pub fn start_state_exchange(&self, with: SocketAddr) {
        self.spawn_stream_requests(vec![StreamRequest::push_pull_table_optional(with)]);
    }

    /// Like [`Handle::start_state_exchange`], but both sides always send their member tables,
    /// regardless of the delegate.
    pub fn start_exchange_with_tables(&self, with: SocketAddr) {
        self.spawn_stream_requests(vec![StreamRequest::PushPull {
            to: with,
            join: false,
            full: true,
        }]);
    }

    /// Joins the node at this address in the background, without remembering it as a seed.
    pub fn join_without_adding_seed(&self, node: SocketAddr) {
        self.spawn_stream_requests(vec![StreamRequest::join(node)]);
    }

    /// Starts a state exchange with a random member.
    pub fn exchange_with_random_member(&self) {
        // Ignore the result: if the command queue is full, the exchange is skipped.
        let _ = self
            .inner
            .core
            .try_send(|core, _| core.node.exchange_with_random_member());
    }

    /// Sends a query to a member's application, and returns what its
    /// [`Delegate::digest_only_reply`] returns for `query`. Only use this with members
    /// that support the query.
    ///
    /// # Errors
    /// If the connection fails or there is no response. Nothing has changed.
    pub async fn query(&self, to: SocketAddr, query: Bytes) -> Result<Bytes, PeerRequestError> {
        let reply = self.inner.streams.query(to, query).await;
        reply.map_err(|error| (&error).into())
    }

    /// Sets whether this node is detached, that is, stays out of gossip because others cannot reach
    /// it. See [`Node::enter_detached_mode`].
    pub async fn set_detached(&self, is_detached: bool) {
        let change = move |core: &mut CoreTask, now| match is_detached {
            true => core.node.enter_detached_mode(now),
            false => core.node.exit_detached_mode(now),
        };
        // Ignore the error: the core task stops only at shutdown.
        let _ = self.inner.core.send(change).await;
    }

    /// Whether this node is detached.
    pub fn is_detached(&self) -> bool {
        self.inner.stats.snapshot().is_detached
    }

    /// Fetches a peer's state, sending it only `request`. If the response includes the peer's
    /// member table, applies it with [`Node::apply_fetched_table`] and also returns its digest.
    /// Every memberlist implementation responds to an empty request with both state and table.
    ///
    /// # Errors
    /// If the connection fails, there is no response, or the peer is in another cluster. Nothing
    /// has changed.
    pub async fn fetch_state(
        &self,
        to: SocketAddr,
        request: Bytes,
    ) -> Result<(Bytes, Option<u64>), PeerRequestError> {
        let reply = self.inner.streams.fetch_state(to, request).await;
        reply.map_err(|error| (&error).into())
    }

    /// Returns the digest of the member table, see [`Node::table_digest`].
    pub async fn table_digest(&self) -> u64 {
        let digest = self
            .inner
            .core
            .run_on_core_task(|core, _| core.node.table_digest());
        // Ignore the error: the core task stops only at shutdown.
        digest.await.unwrap_or_default()
    }

    /// Returns the addresses of the seeds.
    pub async fn seeds(&self) -> Vec<SocketAddr> {
        let seeds = self
            .inner
            .core
            .run_on_core_task(|core, _| core.node.seeds());
        // Ignore the error: the core task stops only at shutdown.
        seeds.await.unwrap_or_default()
    }

    /// Sends messages to one member by stream, sequentially and in the background. Messages that
    /// cannot be delivered are dropped and counted.
    pub fn send_user_messages(&self, to: SocketAddr, payloads: Vec<Bytes>) {
        let messages = payloads.into_iter();
        let messages = messages.map(|payload| StreamRequest::User { to, payload });
        self.spawn_stream_requests(messages.collect());
    }

    /// Like [`Handle::query`], but runs in the background. The response arrives as an
    /// [`Event::RemoteState`]; a failure is not reported.
    pub fn start_fetch(&self, to: SocketAddr, payload: Bytes) {
        self.spawn_stream_requests(vec![StreamRequest::Fetch { to, payload }]);
    }

    /// Carries out requests sequentially in the background, until shutdown.
    fn spawn_stream_requests(&self, requests: Vec<StreamRequest>) {
        let (streams, cancel) = (self.inner.streams.clone(), self.inner.cancel.clone());
        let work = async move {
            for request in requests {
                streams.execute_request(request).await;
            }
        };
        self.inner
            .tasks
            .spawn(cancel.run_until_cancelled_owned(work));
    }

    /// Returns the member with this name, if it is alive or suspect.
    pub fn member(&self, name: &str) -> Option<Member> {
        let members = self.inner.members_rx.borrow();
        let at = members.binary_search_by(|member| member.name.as_str().cmp(name));
        Some(members[at.ok()?].clone())
    }

    /// Returns a snapshot of all members alive or suspect, including this node, ordered by name.
    pub fn members(&self) -> Vec<Member> {
        self.inner.members_rx.borrow().to_vec()
    }

    /// Returns a receiver for changes of [`Handle::members`].
    pub fn watch_members(&self) -> watch::Receiver<Arc<Vec<Member>>> {
        self.inner.members_rx.clone()
    }

    /// Returns a receiver that changes with each request refused because of
    /// [`Config::refuses_peers`], and holds its sender.
    pub fn watch_refused_peer(&self) -> watch::Receiver<Option<IpAddr>> {
        self.inner.stats.refused_peer_tx.subscribe()
    }

    /// Returns the members reachable by TCP but not by UDP, ordered by name.
    pub fn tcp_only_members(&self) -> Arc<Vec<TcpOnlyMember>> {
        self.inner.stats.tcp_only_members()
    }

    /// Returns and clears the names of members that missed a direct ping although they are up; see
    /// [`Node::take_missed_pings`].
    pub async fn take_missed_pings(&self) -> BTreeSet<String> {
        let unanswered = self
            .inner
            .core
            .run_on_core_task(|core, _| core.node.take_missed_pings())
            .await;
        // Ignore the error: the core task stops only at shutdown.
        unanswered.unwrap_or_default()
    }

    /// Returns counters and gauges, since the start.
    pub fn stats(&self) -> Stats {
        self.inner.stats.snapshot()
    }

    /// Replaces all gossip keys in one step. To rotate the key of a cluster, add the new one on all
    /// hosts, then make it the first one on all hosts, then remove the old one.
    ///
    /// # Errors
    /// The member was started without a keyring.
    pub fn replace_keyring(&self, new: Keyring) -> Result<(), KeyringError> {
        self.inner.security.replace_keys(new, None)
    }

    /// Atomically replaces all gossip keys and the `verify_incoming` and `verify_outgoing` settings
    /// of [`Config`].
    ///
    /// # Errors
    /// The member was started without a keyring.
    pub fn replace_encryption(
        &self,
        new: Keyring,
        verify_incoming: bool,
        verify_outgoing: bool,
    ) -> Result<(), KeyringError> {
        let switches = Some((verify_incoming, verify_outgoing));
        self.inner.security.replace_keys(new, switches)
    }

    /// Returns a receiver that wakes after each replacement of the keys.
    pub fn watch_key_changes(&self) -> watch::Receiver<u64> {
        self.inner.security.changed_tx.subscribe()
    }

    /// Returns the number of replacements of the keys since the start.
    pub fn key_change_count(&self) -> u64 {
        *self.inner.security.changed_tx.borrow()
    }

    /// Whether sent messages are encrypted.
    pub fn is_encrypting(&self) -> bool {
        self.inner.security.is_encrypting()
    }

    /// Returns the gossip keys, primary key first, with the `verify_incoming` and `verify_outgoing`
    /// settings. The list is empty without a keyring.
    pub fn keys_in_use(&self) -> KeysInUse {
        self.inner.security.keys_in_use()
    }

    /// Announces the leave, so that peers do not suspect this node, and waits until the
    /// announcement is sent or `timeout` has passed. Call [`Handle::shutdown`] afterwards.
    pub async fn leave(&self, timeout: Duration) {
        let (done_tx, done_rx) = oneshot::channel();
        let leave = move |core: &mut CoreTask, now| {
            core.node.leave(now);
            core.leave_waiters.push(done_tx);
        };
        if self.inner.core.send(leave).await.is_ok() {
            // Both a timeout and a stopped core end the wait.
            let _ = tokio::time::timeout(timeout, done_rx).await;
        }
    }

    /// Stops all tasks and closes the sockets. Returns when the port is free again.
    pub async fn shutdown(&self) {
        self.inner.cancel.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    /// Returns the address that the sockets are bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr
    }
}
