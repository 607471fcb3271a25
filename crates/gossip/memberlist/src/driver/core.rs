//! Core task, the only owner of the node and of the UDP socket. It waits for input or the next
//! deadline, passes all available input to the node and carries out the resulting actions. It never
//! waits for the application, a stream or a peer.
//!
//! This module and `streams` import each other: the core starts the streams, and each stream queues
//! work for the core.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::decode_errors;
use super::event_backlog::EventBacklog;
use super::security::{self, TransportSecurity};
use super::sockets;
use super::stats::{SharedStats, micros};
use super::streams::{StreamError, TcpConnectionContext};
use crate::node::{Event, Member, Node, StreamRequest, Transmit};

/// Largest possible datagram.
const DATAGRAM_BYTES_MAX: usize = 65_536;

/// Maximum datagrams read per event-loop iteration; a few milliseconds of work.
const DATAGRAMS_PER_ITERATION: usize = 256;

/// Maximum number of datagrams read before due timers fire. Large enough to drain a full socket
/// buffer.
const DATAGRAMS_BEFORE_TIMERS_MAX: usize = 8192;

/// Maximum number of commands that the application and the stream tasks may queue for the core
/// task.
const QUEUED_COMMANDS_MAX: usize = 4096;

/// Maximum commands handled per event-loop iteration.
const COMMANDS_PER_ITERATION: usize = 1024;

/// How long to wait for space in a full send buffer before dropping the datagram.
const UDP_SEND_BUFFER_WAIT_MAX: Duration = Duration::from_millis(10);

/// A closure that runs on the core task and receives the current time.
type CoreJob = Box<dyn FnOnce(&mut CoreTask, Instant) + Send>;

/// Queue through which handles and streams send work to the core task.
#[derive(Debug, Clone)]
pub(super) struct CoreJobSender {
    commands_tx: mpsc::Sender<CoreJob>,
}

impl CoreJobSender {
    pub(super) fn new() -> (Self, mpsc::Receiver<CoreJob>) {
        let (commands_tx, commands_rx) = mpsc::channel(QUEUED_COMMANDS_MAX);
        (Self { commands_tx }, commands_rx)
    }

    /// Queues work without waiting. Returns `false` if the queue is full or the core has stopped.
    pub(super) fn try_send(
        &self,
        work: impl FnOnce(&mut CoreTask, Instant) + Send + 'static,
    ) -> bool {
        self.commands_tx.try_send(Box::new(work)).is_ok()
    }

    /// Queues work, waiting if the queue is full.
    ///
    /// # Errors
    /// The core has stopped.
    pub(super) async fn send(
        &self,
        work: impl FnOnce(&mut CoreTask, Instant) + Send + 'static,
    ) -> Result<(), StreamError> {
        let sent = self.commands_tx.send(Box::new(work)).await;
        sent.map_err(|_| StreamError::Stopped)
    }

    /// Runs `work` on the core task and returns its result.
    ///
    /// # Errors
    /// The core has stopped.
    pub(super) async fn run_on_core_task<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut CoreTask, Instant) -> T + Send + 'static,
    ) -> Result<T, StreamError> {
        let (result_tx, result_rx) = oneshot::channel();
        // The caller may have given up and dropped its receiver.
        self.send(move |core, now| drop(result_tx.send(work(core, now))))
            .await?;
        result_rx.await.map_err(|_| StreamError::Stopped)
    }
}

pub(super) struct CoreTask {
    pub(super) node: Node,
    security: Arc<TransportSecurity>,
    udp: UdpSocket,
    bound: SocketAddr,
    events_tx: mpsc::Sender<Event>,
    backlog: EventBacklog,
    members_tx: watch::Sender<Arc<Vec<Member>>>,
    members_version: u64,
    udp_closed_version: u64,
    /// Callers of `Handle::leave`, to be notified when the leave message has been sent.
    pub(super) leave_waiters: Vec<oneshot::Sender<()>>,
    stats: Arc<SharedStats>,
    streams: Arc<TcpConnectionContext>,
    tasks: TaskTracker,
    buffer: Box<[u8]>,
}

impl CoreTask {
    pub(super) fn new(
        node: Node,
        udp: UdpSocket,
        events_tx: mpsc::Sender<Event>,
        members_tx: watch::Sender<Arc<Vec<Member>>>,
        stats: Arc<SharedStats>,
        streams: Arc<TcpConnectionContext>,
        tasks: TaskTracker,
    ) -> Self {
        Self {
            members_version: node.members_version(),
            bound: node.config().bind,
            node,
            security: streams.security.clone(),
            udp,
            events_tx,
            backlog: EventBacklog::default(),
            members_tx,
            udp_closed_version: 0,
            leave_waiters: Vec::new(),
            stats,
            streams,
            tasks,
            buffer: vec![0; DATAGRAM_BYTES_MAX].into_boxed_slice(),
        }
    }

    pub(super) async fn run(
        mut self,
        mut commands_rx: mpsc::Receiver<CoreJob>,
        cancel: CancellationToken,
    ) {
        let events_tx = self.events_tx.clone();
        let mut gossip_started: Option<Instant> = None;
        loop {
            self.dispatch_node_output(&cancel).await;
            if let Some(since) = gossip_started.take() {
                let took = micros(since.elapsed());
                self.stats.update(|stats| stats.gossip_micros += took);
            }
            let deadline = self.node.poll_timeout();
            let wakeup = deadline.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                // Ignore an error here: the next read reports it again.
                _ = self.udp.readable() => if self.read_datagrams(DATAGRAMS_PER_ITERATION) {
                    // A socket that is always readable would starve the other tasks of this thread.
                    tokio::task::yield_now().await;
                },
                Some(command) = commands_rx.recv() => self.run_job(command),
                Ok(permit) = events_tx.reserve(), if !self.backlog.is_empty() => {
                    if let Some(event) = self.backlog.pop() {
                        permit.send(event);
                    }
                }
                () = tokio::time::sleep_until(wakeup.into()) => {}
            }
            // Handle commands and events on every iteration, so that datagrams cannot starve them.
            self.handle_queued_commands(&mut commands_rx);
            self.deliver_backlog();
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                // Drain the socket first, so that timers do not suspect members whose replies have
                // already arrived.
                self.read_datagrams(DATAGRAMS_BEFORE_TIMERS_MAX);
                self.handle_queued_commands(&mut commands_rx);
                let (rounds, now) = (self.node.counters().gossip_rounds, Instant::now());
                self.node.handle_timeout(now);
                gossip_started = (self.node.counters().gossip_rounds != rounds).then_some(now);
            }
        }
    }

    /// Reads up to `count` datagrams. Returns whether more may be available.
    fn read_datagrams(&mut self, count: usize) -> bool {
        let envelope = self.security.envelope();
        for _ in 0..count {
            match self.udp.try_recv_from(&mut self.buffer) {
                Ok((length, from)) => {
                    let from = sockets::canonical_addr(from);
                    let config = self.node.config();
                    let is_allowed = !config.refuses_peers && config.allows_ip(from.ip());
                    self.stats.update(|stats| {
                        stats.packets_in += 1;
                        stats.bytes_in += length as u64;
                        stats.packets_not_allowed += u64::from(!is_allowed);
                    });
                    if !is_allowed {
                        continue;
                    }
                    let errors = match envelope.open_packet(&self.buffer[..length]) {
                        Ok(datagram) => self.node.handle_datagram(Instant::now(), from, &datagram),
                        Err(error) => vec![error],
                    };
                    for error in errors {
                        let kind = decode_errors::error_kind(&error);
                        self.stats.record_invalid_input(kind, from, &error);
                    }
                    // Deliver events after each datagram: the node's event queue is unbounded.
                    self.deliver_events();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
                // A receive error reports that an earlier outgoing datagram was not delivered, so
                // keep reading.
                Err(error) => tracing::debug!(%error, "receiving a datagram"),
            }
        }
        true
    }

    fn handle_queued_commands(&mut self, commands_rx: &mut mpsc::Receiver<CoreJob>) {
        for _ in 0..COMMANDS_PER_ITERATION {
            match commands_rx.try_recv() {
                Ok(command) => self.run_job(command),
                Err(_) => return,
            }
        }
    }

    fn run_job(&mut self, command: CoreJob) {
        let now = Instant::now();
        self.node.advance_clock(now);
        command(self, now);
    }

    /// Carries out all pending actions of the node and publishes its state.
    async fn dispatch_node_output(&mut self, cancel: &CancellationToken) {
        loop {
            if let Some(transmit) = self.node.poll_transmit() {
                self.send_datagram(transmit).await;
            } else if let Some(request) = self.node.poll_stream_request() {
                self.spawn_stream_task(request, cancel);
            } else if let Some(event) = self.node.poll_event() {
                self.deliver_event(event);
            } else {
                break;
            }
        }
        self.publish_members();
        let version = self.node.tcp_only_members_version();
        if version != self.udp_closed_version {
            self.udp_closed_version = version;
            self.publish_tcp_only_members();
        }
        if !self.leave_waiters.is_empty() && !self.node.is_leave_message_pending() {
            for done_tx in self.leave_waiters.drain(..) {
                // The receiver may have timed out.
                let _ = done_tx.send(());
            }
        }
        let members = self.members_tx.borrow().len();
        self.stats.update_from_node(&self.node, members);
    }

    /// Publishes the member list, if it has changed.
    pub(super) fn publish_members(&mut self) {
        let version = self.node.members_version();
        if version != self.members_version {
            self.members_version = version;
            self.members_tx.send_replace(Arc::new(self.node.members()));
        }
    }

    /// Publishes the members that are reachable only by TCP.
    fn publish_tcp_only_members(&mut self) {
        let closed = self.node.tcp_only_members();
        self.stats.publish_tcp_only_members(closed);
    }

    async fn send_datagram(&mut self, transmit: Transmit) {
        let envelope = self.security.envelope();
        let datagram = match envelope.seal_packet(&transmit.bytes, security::random_nonce) {
            Ok(datagram) => datagram,
            Err(error) => return self.handle_send_failure(transmit.to, &error),
        };
        let to = sockets::destination_for_socket(self.bound, transmit.to);
        let mut sent = self.udp.try_send_to(&datagram, to);
        if would_block(&sent) {
            let writable = self.udp.writable();
            // Ignore a timeout. If the buffer is still full, the retry below fails and is handled
            // as a send failure.
            let _ = tokio::time::timeout(UDP_SEND_BUFFER_WAIT_MAX, writable).await;
            sent = self.udp.try_send_to(&datagram, to);
        }
        match sent {
            Ok(length) => self.stats.update(|stats| {
                stats.packets_out += 1;
                stats.bytes_out += length as u64;
            }),
            Err(error) => self.handle_send_failure(transmit.to, &error),
        }
    }

    fn handle_send_failure(&mut self, to: SocketAddr, error: &dyn Display) {
        tracing::debug!(%to, %error, "sending a datagram");
        self.stats.update(|stats| stats.packets_unsent += 1);
        self.node.handle_send_error(Instant::now(), to);
    }

    fn spawn_stream_task(&self, request: StreamRequest, cancel: &CancellationToken) {
        let streams = self.streams.clone();
        let execute = async move { streams.execute_request(request).await };
        self.tasks
            .spawn(cancel.clone().run_until_cancelled_owned(execute));
    }

    fn deliver_backlog(&mut self) {
        while !self.backlog.is_empty()
            && let Ok(permit) = self.events_tx.try_reserve()
            && let Some(event) = self.backlog.pop()
        {
            permit.send(event);
        }
    }

    /// Delivers all pending events of the node to the application.
    pub(super) fn deliver_events(&mut self) {
        while let Some(event) = self.node.poll_event() {
            self.deliver_event(event);
        }
    }

    /// Delivers an event to the application. If its channel is full, membership events are queued
    /// and others are dropped.
    pub(super) fn deliver_event(&mut self, event: Event) {
        let is_droppable = matches!(event, Event::Message(_) | Event::RemoteState { .. });
        if !is_droppable && !self.backlog.is_empty() {
            return self.backlog.push(event);
        }
        let Err(TrySendError::Full(event)) = self.events_tx.try_send(event) else {
            return;
        };
        match event {
            Event::Message(_) => self.stats.update(|stats| stats.messages_dropped += 1),
            Event::RemoteState { .. } => self.stats.update(|stats| stats.states_dropped += 1),
            event => self.backlog.push(event),
        }
    }
}

fn would_block(result: &io::Result<usize>) -> bool {
    matches!(result, Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}
