//! The gossip port as the listener for incoming tunnels, shared by agent and worker.
//!
//! The agent accepts all connections on the gossip port. It passes those that begin with TLS, which
//! are tunnels, to the worker over a Unix socket, so established tunnels survive the agent. The
//! agent also gives the worker a copy of the listener. While no agent is connected, the worker
//! accepts new tunnels itself, and it returns the listener to the next agent. The port thus stays
//! open during an agent restart.
//!
//! An older agent, or Go Sidecar, cannot start while the worker holds the port. So only a host that
//! expects tunnels shares the listener, and the worker keeps it for at most
//! [`LISTENER_HOLD_TIME`].
//!
//! The tunnel keys normally come with the routes. A restarted agent learns of key changes before it
//! has routes, so until then it sends the keys over this socket.
//!
//! A message is one byte, a [`GossipPortMessage`], with at most one descriptor. The worker begins
//! with [`GossipPortMessage::Listener`] if it has one, and then [`GossipPortMessage::NoListener`].
//! These messages must stay the same in all versions.

use std::{
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener as StdTcpListener},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use catalog::TunnelKey;
use proxy::builtin::TunnelAcceptor;
use routes::RoutingView;
use serde::Deserialize as _;
use sys::{backoff::Backoff, log::repeated_failure::FailureStreak};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream, UnixStream},
    sync::{mpsc, watch},
    time::{Instant, sleep_until, timeout},
};
use tracing::debug;

use super::socket;
use net::linux::unix_socket::{receive_descriptors, send_descriptors};

/// How long a worker keeps accepting tunnels on the gossip port after its agent has exited. By the
/// end of this time, other hosts have declared this host dead.
const LISTENER_HOLD_TIME: Duration = Duration::from_secs(120);
/// How long the agent waits for a worker's message, and how long an accepted tunnel waits for a
/// worker to start.
const WORKER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum and maximum delay before retrying one of these operations: connecting to the worker,
/// opening the worker's socket, or accepting a connection.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(5);
const RETRY_BACKOFF_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GossipPortMessage {
    /// Passes the gossip port's listening socket to the other process. The socket's file descriptor
    /// is attached.
    Listener = 0,
    /// If the worker sends this, it has no listener for the gossip port. If the agent sends it, the
    /// worker must close its listener.
    NoListener = 1,
    /// Passes an accepted tunnel connection to the worker. The connection's file descriptor is
    /// attached.
    Tunnel = 2,
    /// Carries a pipe from which the tunnel keys can be read as JSON.
    Keys = 3,
}

fn tunnel_socket_name(gossip_port: u16) -> String {
    format!("sidecar-tunnels-{gossip_port}")
}

/// The agent's side of the gossip port that it shares with the worker.
#[derive(Debug)]
pub struct WorkerGossipPortSharing {
    port: u16,
    worker: Option<UnixStream>,
    /// Whether this host expects tunnels.
    expects_tunnels: bool,
    /// Whether the connected worker has the listener.
    is_shared: bool,
    /// This host's keys for tunnel handshakes. Cleared once the agent has computed its first
    /// routes, because the worker then gets the keys with each route update.
    keys: Vec<TunnelKey>,
    /// The tunnel keys last sent to the connected worker.
    sent_keys: Vec<TunnelKey>,
    retries: Backoff,
}

impl WorkerGossipPortSharing {
    /// Takes the gossip port back from a running worker, which keeps it open while no agent runs.
    /// Returns the listening socket, if the worker had it.
    pub async fn reclaim_from_worker(address: SocketAddr) -> (Self, Option<StdTcpListener>) {
        let connection = match StdTcpListener::bind(address).map(drop) {
            // The port is free, so no worker holds it. Do not contact the worker, because a hung
            // one would delay the agent's start.
            Ok(()) => None,
            Err(_) => connect_to_worker(address.port()).await.ok(),
        };
        let (worker, listener) = connection.unzip();
        let listener = listener.flatten();
        let port = Self {
            port: address.port(),
            worker,
            expects_tunnels: listener.is_some(),
            is_shared: false,
            keys: Vec::new(),
            sent_keys: Vec::new(),
            retries: Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX),
        };
        (port, listener)
    }

    /// Passes accepted tunnels to the worker, and shares the `listener` with it, until gossip
    /// stops.
    pub async fn share_with_worker(
        mut self,
        listener: StdTcpListener,
        mut tunnels_rx: mpsc::Receiver<TcpStream>,
        mut views_rx: watch::Receiver<Arc<RoutingView>>,
    ) {
        // A tunnel that waits for a worker, with its deadline.
        let mut waiting: Option<(TcpStream, Instant)> = None;
        loop {
            let tunnel = waiting.as_ref().map(|(tunnel, _)| tunnel);
            let retry = self.sync_worker(&listener, tunnel).await.err();
            if retry.is_none() {
                waiting = None;
            } else if tunnels_rx.is_closed() {
                return;
            } else if waiting
                .as_ref()
                .is_some_and(|(_, deadline)| *deadline <= Instant::now())
            {
                waiting = None;
                debug!("no proxy process accepts tunnels");
                // Close the queued tunnels too. Otherwise each of them would wait for the missing
                // worker in turn, and time out as well.
                while tunnels_rx.try_recv().is_ok() {}
            }
            tokio::select! {
                tunnel = tunnels_rx.recv(), if waiting.is_none() => match tunnel {
                    Some(tunnel) => waiting = Some((tunnel, Instant::now() + WORKER_RESPONSE_TIMEOUT)),
                    None => return,
                },
                Ok(()) = views_rx.changed() => {
                    let view = views_rx.borrow_and_update();
                    if view.is_routing {
                        self.expects_tunnels = view.routes.tunnels.is_expected;
                        // From now on the worker receives the tunnel keys as part of its route
                        // updates.
                        self.keys.clear();
                    } else {
                        self.keys.clone_from(&view.host.tunnel_keys);
                    }
                }
                // The worker sends nothing more, so this returns only on disconnect.
                Some(_) = async { Some(receive_message(self.worker.as_ref()?).await) } => self.worker = None,
                () = sys::task::sleep_until_or_forever(retry) => {}
            }
        }
    }

    /// Brings the worker up to date: shares or withdraws the gossip port's listener, and passes on
    /// new tunnel keys and the accepted `tunnel`, if any. Connects to the worker first if there is
    /// anything to send.
    ///
    /// # Errors
    /// If the worker cannot be reached. The error is the time at which to retry.
    async fn sync_worker(
        &mut self,
        listener: &StdTcpListener,
        tunnel: Option<&TcpStream>,
    ) -> Result<(), Instant> {
        // Take the connection out of `self.worker`, and put it back only on success. After a
        // failure, the next attempt then reconnects.
        let worker = match self.worker.take() {
            Some(worker) => worker,
            None => {
                let is_needed = self.expects_tunnels || tunnel.is_some() || !self.keys.is_empty();
                if !is_needed {
                    return Ok(());
                }
                if let Some(retry) = self.retries.next_attempt_time() {
                    return Err(retry);
                }
                // Send everything again on a new connection. A worker closes its copy of the
                // listener whenever an agent connects, and this may be a different worker, which
                // lacks the keys.
                self.is_shared = false;
                self.sent_keys.clear();
                match connect_to_worker(self.port).await {
                    Ok((worker, _)) => worker,
                    Err(_) => return Err(self.retries.schedule_next_attempt()),
                }
            }
        };
        let sent = self.send_pending(&worker, listener, tunnel).await;
        if sent.is_err() {
            return Err(self.retries.schedule_next_attempt());
        }
        self.worker = Some(worker);
        self.is_shared = self.expects_tunnels;
        self.sent_keys.clone_from(&self.keys);
        self.retries.reset();
        Ok(())
    }

    /// Sends the worker what it lacks: the gossip port's listener or the order to close it, any new
    /// tunnel keys, and the accepted connection `tunnel`.
    async fn send_pending(
        &self,
        worker: &UnixStream,
        listener: &StdTcpListener,
        tunnel: Option<&TcpStream>,
    ) -> io::Result<()> {
        let are_keys_due = !self.keys.is_empty() && self.keys != self.sent_keys;
        let pipe = if are_keys_due {
            Some(write_keys_to_pipe(&self.keys)?)
        } else {
            None
        };
        let listener_message = match (self.is_shared, self.expects_tunnels) {
            (false, true) => Some((GossipPortMessage::Listener, Some(listener.as_fd()))),
            (true, false) => Some((GossipPortMessage::NoListener, None)),
            _ => None,
        };
        let keys = pipe
            .as_ref()
            .map(|pipe| (GossipPortMessage::Keys, Some(pipe.as_fd())));
        let tunnel = tunnel.map(|tunnel| (GossipPortMessage::Tunnel, Some(tunnel.as_fd())));
        // Send the keys before the tunnel connection, because the worker needs them for the
        // tunnel's handshake.
        for (message, descriptor) in listener_message.into_iter().chain(keys).chain(tunnel) {
            send(worker, message, descriptor).await?;
        }
        Ok(())
    }
}

/// Returns a pipe that contains the keys as JSON. Sixteen keys fit into the smallest pipe buffer,
/// so neither side blocks.
fn write_keys_to_pipe(keys: &[TunnelKey]) -> io::Result<io::PipeReader> {
    let (reader, writer) = io::pipe()?;
    serde_json::to_writer(writer, keys)?;
    Ok(reader)
}

/// Returns whether a worker is the likely reason why the gossip port cannot be bound for TCP. That
/// is the case if a worker is running and the port is free for UDP.
pub fn is_bound_by_worker(address: SocketAddr) -> bool {
    std::net::UdpSocket::bind(address).is_ok() && socket::is_worker_running(address.port())
}

/// Connects to the worker. Returns the listener, if the worker had it.
async fn connect_to_worker(port: u16) -> io::Result<(UnixStream, Option<StdTcpListener>)> {
    let worker = UnixStream::from_std(
        socket::connect(&tunnel_socket_name(port)).map_err(io::Error::other)?,
    )?;
    let mut listener = None;
    loop {
        let (byte, descriptor) =
            timeout(WORKER_RESPONSE_TIMEOUT, receive_message(&worker)).await??;
        if byte == GossipPortMessage::NoListener as u8 {
            return Ok((worker, listener));
        }
        listener = descriptor.map(Into::into);
    }
}

/// Runs the worker's side of the protocol forever. Passes incoming tunnels to `acceptor`, and new
/// tunnel keys to `set_keys`.
pub(super) async fn receive_tunnels_and_keys(
    port: u16,
    acceptor: TunnelAcceptor,
    set_keys: impl Fn(Vec<TunnelKey>),
) {
    let mut retries = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
    // Retry, as the previous worker holds the socket for a moment after the handover.
    let agent_listener = loop {
        match socket::listen(&tunnel_socket_name(port)).and_then(socket::into_tokio_listener) {
            Ok(agent_listener) => break agent_listener,
            Err(_) => sleep_until(retries.schedule_next_attempt()).await,
        }
    };
    let mut listener = None;
    let mut failure = FailureStreak::default();
    loop {
        let agent = tokio::select! {
            biased;
            agent = socket::accept_trusted(&agent_listener, &mut failure) => agent,
            Some(()) = accept_without_agent(&mut listener, &acceptor) => continue,
        };
        // Serving one agent at a time is enough: only one agent runs at a time, and its connection
        // closes when it exits.
        if let Err(error) =
            serve_agent_connection(&agent, &mut listener, &acceptor, &set_keys).await
        {
            debug!(%error, "no agent accepts tunnels");
        }
    }
}

async fn serve_agent_connection(
    agent: &UnixStream,
    listener: &mut Option<OwnedFd>,
    acceptor: &TunnelAcceptor,
    set_keys: impl Fn(Vec<TunnelKey>),
) -> io::Result<()> {
    if let Some(listener) = listener {
        send(agent, GossipPortMessage::Listener, Some(listener.as_fd())).await?;
    }
    // Close the worker's copy of the listener, as the agent may want to listen at another address.
    *listener = None;
    send(agent, GossipPortMessage::NoListener, None).await?;
    loop {
        match receive_message(agent).await? {
            (byte, Some(tunnel)) if byte == GossipPortMessage::Tunnel as u8 => {
                // `accept` may wait, which applies backpressure: further tunnels queue up in the
                // Unix socket, and in the agent once that socket is full.
                if let Ok(tunnel) = TcpStream::from_std(tunnel.into()) {
                    acceptor.accept(tunnel).await;
                }
            }
            (byte, Some(pipe)) if byte == GossipPortMessage::Keys as u8 => {
                // Read one JSON value instead of reading to EOF: a child of the agent may briefly
                // hold the write end.
                let pipe = io::BufReader::new(io::PipeReader::from(pipe));
                set_keys(Vec::deserialize(
                    &mut serde_json::Deserializer::from_reader(pipe),
                )?);
            }
            // `Listener` comes with a descriptor, and `NoListener` without one.
            (byte, descriptor) if byte <= GossipPortMessage::NoListener as u8 => {
                *listener = descriptor;
            }
            // Ignore unknown messages from later versions. Also ignore a tunnel message that
            // arrived without its file descriptor, which happens when this process has run out of
            // descriptors.
            _ => {}
        }
    }
}

/// Accepts tunnels on the gossip port while no agent is connected. After
/// [`LISTENER_HOLD_TIME`] it closes the listener. Returns `None` at once if there is
/// no listener. Cancelling this future closes at most one tunnel, which the tunnel's client then
/// reopens.
async fn accept_without_agent(
    listener: &mut Option<OwnedFd>,
    acceptor: &TunnelAcceptor,
) -> Option<()> {
    let own = TcpListener::from_std(listener.as_ref()?.try_clone().ok()?.into()).ok()?;
    let accepting = async {
        loop {
            match own.accept().await {
                Ok((tunnel, _)) => acceptor.accept(tunnel).await,
                Err(_) => tokio::time::sleep(RETRY_BACKOFF_MIN).await,
            }
        }
    };
    let _: Result<(), _> = timeout(LISTENER_HOLD_TIME, accepting).await;
    *listener = None;
    Some(())
}

async fn send(
    to: &UnixStream,
    message: GossipPortMessage,
    descriptor: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let sending = to.async_io(Interest::WRITABLE, || {
        send_descriptors(to.as_fd(), &[message as u8], descriptor.as_slice())
    });
    timeout(WORKER_RESPONSE_TIMEOUT, sending)
        .await
        .map_err(|_| ErrorKind::TimedOut)?
}

/// Receives one message byte and its descriptor, if any. Cancel safe.
async fn receive_message(from: &UnixStream) -> io::Result<(u8, Option<OwnedFd>)> {
    let receiving = from.async_io(Interest::READABLE, || {
        let mut byte = [0];
        let (_, descriptors) = receive_descriptors(from.as_fd(), &mut byte)?;
        Ok((byte[0], descriptors))
    });
    let (byte, mut descriptors) = receiving.await?;
    Ok((byte, descriptors.pop()))
}
