//! Listener of one service port: accepts clients, and starts a task for each.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use catalog::{Protocol, ProxyMode};
use routes::InterceptionMode;
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, OwnedSemaphorePermit},
    task::JoinHandle,
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

use super::refusal::refuse;
use crate::{
    builtin::{
        http,
        proxy_state::{ProxyState, acquire_client_permit},
        served_port::ServedPort,
        socket_options::AcceptedOptions,
        tcp::connection::{
            ConnectedClient, OpenConnectionCountGuard, check_private_route_access,
            close_with_reset, serve_tcp,
        },
        udp::ServiceSocket,
    },
    client_acl::ClientAddress,
    lock,
};

/// Listen backlog: the maximum number of established connections that wait to be accepted. The
/// kernel caps it at its own limit.
pub(in crate::builtin) const LISTEN_BACKLOG: i32 = 4096;

/// Open socket of a service port.
#[derive(Debug, Clone)]
pub(in crate::builtin) enum OpenSocket {
    Tcp(Arc<TcpListener>),
    Udp(Arc<ServiceSocket>),
}

impl OpenSocket {
    pub(in crate::builtin) fn local_port(&self) -> u16 {
        let address = match self {
            Self::Tcp(socket) => socket.local_addr(),
            Self::Udp(socket) => socket.address(),
        };
        // `local_addr` does not fail for a bound socket, so the 0 is never used.
        address.map_or(0, |address| address.port())
    }
}

/// An open socket, with the task that serves its clients.
#[derive(Debug)]
pub(in crate::builtin) struct Listener {
    pub(in crate::builtin) socket: OpenSocket,
    pub(in crate::builtin) interception: InterceptionMode,
    /// Port number to which the socket is bound. It differs from the service port if clients are
    /// steered or redirected.
    pub(in crate::builtin) local_port: u16,
    acceptor: Acceptor,
    stop: CancellationToken,
    /// The task that serves clients; `None` while the listener is paused.
    task: Option<JoinHandle<()>>,
}

impl Listener {
    pub(in crate::builtin) fn start(
        socket: OpenSocket,
        interception: InterceptionMode,
        port: &Arc<ServedPort>,
        shared: &Arc<ProxyState>,
    ) -> Self {
        let mut listener = Self::new_paused(socket, interception, port, shared);
        listener.resume();
        listener
    }

    /// Returns a paused listener for a socket received from a stand-in container.
    #[cfg(target_os = "linux")]
    pub(in crate::builtin) fn for_stand_in(
        socket: OpenSocket,
        port: &Arc<ServedPort>,
        shared: &Arc<ProxyState>,
        group: &ConnectionGroup,
    ) -> Self {
        let mut listener = Self::new_paused(socket, InterceptionMode::Direct, port, shared);
        listener.acceptor.group = Some(group.clone());
        listener
    }

    fn new_paused(
        socket: OpenSocket,
        interception: InterceptionMode,
        port: &Arc<ServedPort>,
        shared: &Arc<ProxyState>,
    ) -> Self {
        Self {
            local_port: socket.local_port(),
            socket,
            interception,
            acceptor: Acceptor {
                port: port.clone(),
                shared: shared.clone(),
                interception,
                group: None,
            },
            stop: CancellationToken::new(),
            task: None,
        }
    }

    /// Starts to serve clients, including those that queued up while the listener was paused.
    pub(in crate::builtin) fn resume(&mut self) {
        if self.task.is_some() {
            return;
        }
        self.stop = CancellationToken::new();
        let (acceptor, stop) = (self.acceptor.clone(), self.stop.clone());
        self.task = Some(match self.socket.clone() {
            OpenSocket::Tcp(socket) => tokio::spawn(acceptor.run_accept_loop(socket, stop)),
            OpenSocket::Udp(socket) => {
                tokio::spawn(socket.serve(acceptor.port, acceptor.shared, stop))
            }
        });
    }

    #[cfg(target_os = "linux")]
    pub(in crate::builtin) fn is_paused(&self) -> bool {
        self.task.is_none()
    }

    /// Returns whether the listener's task has exited on its own, so that the port needs a new
    /// socket.
    pub(in crate::builtin) fn has_task_exited(&self) -> bool {
        self.task.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Stops serving new clients. They queue up in the socket, which stays open.
    pub(in crate::builtin) async fn pause(&mut self) {
        self.stop.cancel();
        if let Some(task) = self.task.take()
            && let Err(error) = task.await
        {
            tracing::error!(%error, "a proxy listener has panicked");
        }
    }
}

/// Closes listeners, and returns when their port numbers are free again.
pub(in crate::builtin) async fn close_listeners(listeners: impl IntoIterator<Item = Listener>) {
    for mut listener in listeners {
        listener.pause().await;
        match &listener.socket {
            OpenSocket::Tcp(socket) => listener.acceptor.accept_queued(socket),
            OpenSocket::Udp(socket) if listener.interception == InterceptionMode::Direct => {
                socket.set_reuse_address();
            }
            OpenSocket::Udp(_) => {}
        }
    }
}

/// Opens a TCP socket at this address.
pub(in crate::builtin) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    if cfg!(target_os = "macos")
        && address.ip() == Ipv4Addr::LOCALHOST
        && has_wildcard_socket(address.port())
    {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    let (socket, _) = net::namespace::tcp_socket(address, None)?;
    // Without `SO_REUSEADDR`, a previous process's connections in TIME_WAIT block the port for a
    // minute.
    socket.set_reuseaddr(true)?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG.cast_unsigned())
}

pub(in crate::builtin) fn register_with_tokio(
    listener: std::net::TcpListener,
) -> Option<TcpListener> {
    listener.set_nonblocking(true).ok()?;
    TcpListener::from_std(listener).ok()
}

/// Deregisters a socket from the tokio runtime, to pass it to the next proxy. Its listener must be
/// paused.
pub(in crate::builtin) fn into_std(listener: Arc<TcpListener>) -> Option<std::net::TcpListener> {
    Arc::into_inner(listener)?.into_std().ok()
}

/// Group of connections that can be closed together.
#[derive(Debug, Clone)]
pub(in crate::builtin) struct ConnectionGroup {
    close_token: CancellationToken,
    /// When notified, closes the connections that are open at that moment. Several groups may share
    /// this `Notify`.
    interruption: Arc<Notify>,
    watchers: TaskTracker,
}

impl ConnectionGroup {
    #[cfg(target_os = "linux")]
    pub(in crate::builtin) fn new(interruption: Arc<Notify>) -> Self {
        Self {
            close_token: CancellationToken::new(),
            interruption,
            watchers: TaskTracker::new(),
        }
    }

    /// Adds a connection to the group. A separate task waits for the close signals, so that the
    /// connection's own task need not poll them on every request.
    fn track(&self, connection: JoinHandle<()>) {
        let connection = AbortOnDropHandle::new(connection);
        let closed = self.close_token.clone().cancelled_owned();
        let interrupted = self.interruption.clone().notified_owned();
        self.watchers.spawn(async move {
            tokio::select! {
                _ = connection => {}
                () = closed => {}
                () = interrupted => {}
            }
        });
    }

    /// Waits up to `grace_period` for the connections to finish, and then closes the rest.
    #[cfg(target_os = "linux")]
    pub(in crate::builtin) async fn close_after(&self, grace_period: std::time::Duration) {
        self.watchers.close();
        let _ = tokio::time::timeout(grace_period, self.watchers.wait()).await;
        self.close_token.cancel();
        self.watchers.wait().await;
    }
}

/// Accepts the connections of one TCP socket and spawns a task for each.
#[derive(Debug, Clone)]
struct Acceptor {
    port: Arc<ServedPort>,
    shared: Arc<ProxyState>,
    interception: InterceptionMode,
    group: Option<ConnectionGroup>,
}

impl Acceptor {
    async fn run_accept_loop(self, socket: Arc<TcpListener>, stop: CancellationToken) {
        let mut stopped = std::pin::pin!(stop.cancelled());
        let mut options = AcceptedOptions::default();
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut stopped => return,
                accepted = socket.accept() => accepted,
            };
            if let Ok((client, _)) = &accepted {
                options.apply(&socket, client);
            }
            match accepted {
                // The socket no longer listens, for example after `ss --kill`.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    tracing::warn!(
                        address = %self.port.address,
                        "another program has closed a port; opening it again"
                    );
                    return self.shared.called_ports.mark(self.port.address.port());
                }
                Err(error) => handle_accept_error(&error, &self.port, &self.shared).await,
                // At the client limit, this client waits for a permit. Later clients wait in the
                // listen queue.
                Ok(client) => tokio::select! {
                    biased;
                    permit = acquire_client_permit(self.port.address, &self.shared) => {
                        self.admit(client, permit);
                    }
                    // Exceed the limit, since the next proxy cannot take over an accepted client.
                    () = &mut stopped => return self.admit(client, None),
                },
            }
        }
    }

    /// Accepts the connections in the listen queue, since closing the socket would reset them.
    /// Calls `accept` directly, because tokio may not have noticed the latest ones yet.
    fn accept_queued(&self, socket: &TcpListener) {
        let mut options = AcceptedOptions::default();
        for _ in 0..LISTEN_BACKLOG {
            let Some(client) = try_accept(socket) else {
                break;
            };
            options.apply(socket, &client.0);
            self.admit(client, None);
        }
    }

    /// `permit` is `None` for a client that was accepted while its port was closing.
    fn admit(&self, client: (TcpStream, SocketAddr), permit: Option<OwnedSemaphorePermit>) {
        // All sockets that get their clients by BPF steering share one port number. Reset a client
        // that connected to that number directly, or that was meant for another socket which has
        // since closed.
        if self.interception == InterceptionMode::Steered
            && client.0.local_addr().ok() != Some(self.port.address)
        {
            return close_with_reset(client.0);
        }
        self.shared.called_ports.mark(self.port.address.port());
        let connection = spawn_connection(client, &self.port, &self.shared, permit);
        if let (Some(group), Some(connection)) = (&self.group, connection) {
            group.track(connection);
        }
    }
}

/// Whether a TCP socket is bound to this port on `0.0.0.0` or `::`. On macOS, `SO_REUSEADDR` would
/// let the proxy bind 127.0.0.1 anyway, and take over that socket's local clients.
fn has_wildcard_socket(port: u16) -> bool {
    let probe = |address: SocketAddr| -> io::Result<()> {
        let (socket, _) = net::namespace::tcp_socket(address, None)?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)
    };
    let is_in_use =
        |address| probe(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
    is_in_use(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))
        || is_in_use(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
}

/// Accepts a connection without waiting. Returns `None` if there is none, and after any error.
fn try_accept(socket: &TcpListener) -> Option<(TcpStream, SocketAddr)> {
    let (client, address) = SockRef::from(socket).accept().ok()?;
    client.set_nonblocking(true).ok()?;
    let client = TcpStream::from_std(client.into()).ok()?;
    Some((client, address.as_socket()?))
}

/// Spawns a task that serves `client` until the connection ends or the proxy force-closes it.
/// Returns `None` if a private route rejects the client.
fn spawn_connection(
    (client, address): (TcpStream, SocketAddr),
    port: &Arc<ServedPort>,
    shared: &Arc<ProxyState>,
    permit: Option<OwnedSemaphorePermit>,
) -> Option<JoinHandle<()>> {
    let is_private = port.access_control.is_private();
    let origin = ClientAddress {
        address,
        ingress: None,
    };
    if is_private && !check_private_route_access(origin, port, shared) {
        refuse(client, port.mode(), shared);
        return None;
    }
    let caller = ConnectedClient {
        address,
        is_admitted: is_private,
    };
    port.counts.total.fetch_add(1, Relaxed);
    let meter = shared
        .meters
        .meter_for_connection(port, Protocol::Tcp, address);
    let open = OpenConnectionCountGuard::new(port.clone(), meter, permit);
    let tasks = &shared.connections;
    let port = port.clone();
    let shared = shared.clone();
    // Each proxy mode has its own future type, so that a task is no larger than its mode requires.
    Some(match port.mode() {
        ProxyMode::Tcp => tasks.spawn(async move {
            serve_tcp(client, caller, &[], &port, &open.meter, &shared).await;
            drop(open);
        }),
        ProxyMode::Http | ProxyMode::Ws => tasks.spawn(async move {
            http::serve(client, caller, port, &open.meter, shared).await;
            drop(open);
        }),
    })
}

async fn handle_accept_error(error: &io::Error, port: &ServedPort, shared: &ProxyState) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    // The client gave up before it was accepted, which is no failure of the proxy.
    if let ConnectionAborted | ConnectionRefused | ConnectionReset = error.kind() {
        return;
    }
    shared.accept_failures.fetch_add(1, Relaxed);
    if lock(&shared.accept_failure_log).record_failure(Instant::now()) {
        tracing::warn!(
            address = %port.address,
            %error,
            remedy = "raise the limit of open files",
            "cannot accept connections; trying again"
        );
    }
    // The listener stays readable, so without a delay the accept loop would spin.
    shared.back_off_for_fd_shortage().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_of_a_wildcard_listener_is_not_taken_over_on_loopback() {
        let database = std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = database.local_addr().unwrap().port();
        assert!(has_wildcard_socket(port));
        let error = bind((Ipv4Addr::LOCALHOST, port).into()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
}
