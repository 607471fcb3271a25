//! Relay of one UDP service port.
//!
//! All datagrams from one client address and port form a session with one endpoint. The session
//! ends when it is idle or the endpoint leaves the route. If the endpoint's host reports that the
//! port is closed, the session moves to another endpoint, and the refused datagrams are resent.
//!
//! One task receives the datagrams of all clients. Each session has a task that relays its replies.
//!
//! Sessions may use half of the proxy's connections and half of the host's ephemeral ports. Beyond
//! that, the busiest port drops its longest-idle session: see [`super::limits::udp_sessions`].

pub(crate) mod socket_options;

use std::{
    cell::RefCell,
    collections::HashMap,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use net::interfaces::wildcard_address_for;
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::{io::Interest, net::UdpSocket};
use tokio_util::sync::CancellationToken;

use self::socket_options::{allow_fragments, enlarge_socket_buffers};
use super::{
    attempts::{Attempts, Failure, Step},
    balance::{CallKind, Outcome, SelectedEndpoint},
    limits::udp_sessions::UdpSessionPermit,
    metrics::call_meter::CallMeter,
    nonblocking::is_would_block,
    proxy_state::ProxyState,
    served_port::ServedPort,
    tcp::{
        connection::{OpenConnectionCountGuard, check_private_route_access},
        copy::byte_counters_for_both_directions,
    },
    tunnel,
    unconfirmed_ports::UnconfirmedPorts,
};
use crate::{
    client_acl::{ClientAddress, DatagramIngressInfo},
    lock,
    lost_host_signs::is_host_unreachable,
};
use routes::Destination;

/// Time without a datagram after which a session ends.
pub const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter idle timeout for two kinds of session: those whose client has sent only one datagram
/// (such as a DNS query), and those whose port has been handed over to the next proxy.
pub const SHORT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout of a session while the proxy is close to its client limit, or is stopping.
pub(super) const NEARLY_FULL_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a port's relay removes the sessions that have ended.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff after a socket error, so that a persistent error does not become a busy loop.
const SOCKET_ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// Size of one receive buffer, into which the kernel may coalesce datagrams (GRO). Only the used
/// part takes memory.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of receive buffers that one system call fills.
const BUFFERS_PER_SYSCALL: usize = 8;
/// Maximum number of datagrams that are resent after an endpoint has refused them. DNS resolvers
/// send two at once, for A and AAAA.
const RESENT_DATAGRAMS_MAX: usize = 4;

thread_local! {
    /// Per-thread buffers for datagrams from clients, shared by all ports.
    static RECEIVE_BUFFERS: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFERS_PER_SYSCALL * RECEIVE_BUFFER_BYTES]);
    /// Per-thread buffer for a reply from an endpoint.
    static REPLY_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; RECEIVE_BUFFER_BYTES]);
}

/// Open UDP socket of a service port. It replies from the address that the client has used.
#[derive(Debug)]
pub(super) struct ServiceSocket {
    socket: UdpSocket,
    state: UdpSocketState,
}

impl ServiceSocket {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(
            Domain::for_address(address),
            Type::DGRAM,
            Some(Protocol::UDP),
        )?;
        if address.is_ipv6() && address.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        if let Err(error) = socket.bind(&address.into()) {
            if error.kind() != io::ErrorKind::AddrInUse {
                return Err(error);
            }
            // An earlier proxy may still hold a socket on this port, with `SO_REUSEADDR` set. The
            // newest socket gets the datagrams.
            socket.set_reuse_address(true)?;
            socket.bind(&address.into())?;
            socket.set_reuse_address(false)?;
        }
        Self::from_std(socket.into())
    }

    pub(super) fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Serves clients until `stop`. Replies are relayed for as long as the socket is open.
    pub(super) async fn serve(
        self: Arc<Self>,
        port: Arc<ServedPort>,
        shared: Arc<ProxyState>,
        stop: CancellationToken,
    ) {
        let mut relay = UdpRelay {
            port,
            shared,
            socket: self.clone(),
            sessions: HashMap::new(),
            stop: stop.clone(),
            batch: 0,
        };
        let mut stopped = std::pin::pin!(stop.cancelled());
        let mut checks = tokio::time::interval(PRUNE_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = &mut stopped => return,
                _ = checks.tick() => relay.prune_sessions(Instant::now()),
                ready = self.socket.readable() => {
                    let sessions = relay.sessions.len();
                    if ready.is_err() || RECEIVE_BUFFERS.with_borrow_mut(|memory| relay.relay_batch(memory)).is_err() {
                        tokio::time::sleep(SOCKET_ERROR_BACKOFF).await;
                    } else if relay.sessions.len() > sessions {
                        // Yield, so that during a burst of new clients, existing sessions can relay
                        // their replies before new sessions evict them.
                        tokio::task::yield_now().await;
                    }
                }
            }
        }
    }

    pub(super) fn from_std(socket: std::net::UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let socket = UdpSocket::from_std(socket)?;
        let state = UdpSocketState::new((&socket).into())?;
        // Re-enable fragmentation, which `UdpSocketState::new` has just disabled.
        allow_fragments(&socket);
        enlarge_socket_buffers(&socket);
        Ok(Self { socket, state })
    }

    /// Sets `SO_REUSEADDR`, so that a later socket can bind this port. Closing this socket may not
    /// free the port: if a proxy of an older release handed it over, that proxy keeps its copy open
    /// until its last TCP connection ends.
    pub(super) fn set_reuse_address(&self) {
        let _ = SockRef::from(&self.socket).set_reuse_address(true);
    }

    /// Duplicates the socket's descriptor for the next proxy. This proxy keeps the original to send
    /// replies.
    pub(super) fn try_clone(&self) -> io::Result<std::net::UdpSocket> {
        Ok(SockRef::from(&self.socket).try_clone()?.into())
    }

    fn reply(&self, client: UdpClient, content: &[u8]) -> io::Result<()> {
        let transmit = Transmit {
            destination: client.address,
            ecn: None,
            contents: content,
            segment_size: None,
            src_ip: client.requested,
        };
        self.state.try_send((&self.socket).into(), &transmit)
    }
}

/// A client's address, and the local address to which it sent its datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct UdpClient {
    address: SocketAddr,
    requested: Option<IpAddr>,
}

struct UdpRelay {
    port: Arc<ServedPort>,
    shared: Arc<ProxyState>,
    socket: Arc<ServiceSocket>,
    sessions: HashMap<UdpClient, Arc<UdpSession>>,
    stop: CancellationToken,
    /// Sequence number of the latest batch: the datagrams that one system call has received.
    batch: u64,
}

impl UdpRelay {
    /// Removes the sessions that have ended. Also removes those that use a reserve (fallback)
    /// endpoint once a preferred endpoint is available again. Their clients get a new session, and
    /// replies to the old session are still relayed.
    fn prune_sessions(&mut self, now: Instant) {
        let outranked = self.port.pool.unneeded_reserves(now);
        self.sessions.retain(|_, session| {
            let link = session.endpoint_link();
            link.is_some_and(|link| !outranked.contains(&link.endpoint.destination()))
        });
    }

    /// Receives one batch of datagrams from clients, and forwards them to their endpoints.
    fn relay_batch(&mut self, memory: &mut [u8]) -> io::Result<()> {
        let mut buffers = memory.chunks_mut(RECEIVE_BUFFER_BYTES).map(IoSliceMut::new);
        let mut buffers: [IoSliceMut<'_>; BUFFERS_PER_SYSCALL] =
            std::array::from_fn(|_| buffers.next().unwrap_or_else(|| IoSliceMut::new(&mut [])));
        let mut metas = [RecvMeta::default(); BUFFERS_PER_SYSCALL];
        let socket = &self.socket;
        let received = socket.socket.try_io(Interest::READABLE, || {
            let descriptor = (&socket.socket).into();
            socket.state.recv(descriptor, &mut buffers, &mut metas)
        });
        let count = match received {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            received => received?,
        };
        self.batch += 1;
        for (buffer, meta) in buffers.iter().zip(&metas).take(count) {
            let client = UdpClient {
                address: meta.addr,
                requested: meta.dst_ip,
            };
            let origin = datagram_sender(meta);
            let datagrams = buffer.get(..meta.len).unwrap_or_default();
            if datagrams.is_empty() {
                self.forward(client, origin, datagrams);
            }
            for datagram in datagrams.chunks(meta.stride.max(1)) {
                self.forward(client, origin, datagram);
            }
        }
        Ok(())
    }

    fn forward(&mut self, client: UdpClient, origin: ClientAddress, datagram: &[u8]) {
        let session = self.sessions.get(&client);
        let is_private = self.port.access_control.is_private();
        // Recheck access if the datagram arrived on another interface than the session's first one,
        // since its source may be spoofed.
        let is_known = |session: &Arc<UdpSession>| session.is_admitted && session.origin == origin;
        if is_private
            && !session.is_some_and(is_known)
            && !check_private_route_access(origin, &self.port, &self.shared)
        {
            return;
        }
        if let Some(session) = session
            && session.forward(datagram, self.batch, &self.port)
        {
            session.has_sent_one_datagram.store(false, Relaxed);
            return;
        }
        let meters = &self.shared.meters;
        let meter = meters.meter_for_connection(&self.port, catalog::Protocol::Udp, client.address);
        meter.count_call();
        if let Some(session) = self.start_session(client, origin, is_private, &meter, datagram) {
            self.sessions.insert(client, session);
        } else {
            self.port.counts.unserved.fetch_add(1, Relaxed);
            meter.count_failed_call();
        }
    }

    /// Starts a session with its first datagram. Returns `None` if there is no endpoint or no free
    /// descriptor, or if access control rejects the client.
    fn start_session(
        &self,
        client: UdpClient,
        origin: ClientAddress,
        is_admitted: bool,
        meter: &Arc<CallMeter>,
        datagram: &[u8],
    ) -> Option<Arc<UdpSession>> {
        let target = SessionTarget {
            link: Arc::new(SessionEndpointLink::open(
                client,
                &self.port,
                &self.shared,
                &mut new_attempts(),
            )?),
            latest: Vec::new(),
            batch: self.batch,
        };
        let session = Arc::new(UdpSession {
            client,
            origin,
            is_admitted,
            target: Mutex::new(Some(target)),
            permit: self.shared.admit_udp_session(self.port.address)?,
            has_sent_one_datagram: AtomicBool::new(true),
        });
        if !session.may_use_endpoint(&self.port, &self.shared) {
            return None;
        }
        self.port.counts.total.fetch_add(1, Relaxed);
        session.forward(datagram, self.batch, &self.port);
        let replies = ReplyRelay {
            guard: OpenConnectionCountGuard::new(self.port.clone(), meter.clone(), None),
            session: session.clone(),
            socket: Arc::downgrade(&self.socket),
            shared: self.shared.clone(),
            relay_stop: self.stop.clone(),
        };
        self.shared.connections.spawn(replies.relay());
        Some(session)
    }
}

fn datagram_sender(meta: &RecvMeta) -> ClientAddress {
    let ingress = meta.interface_index.zip(meta.dst_ip);
    ClientAddress {
        address: meta.addr,
        ingress: ingress.map(|(interface, destination)| DatagramIngressInfo {
            interface,
            destination,
        }),
    }
}

/// UDP session: the flow of datagrams between one client and its current endpoint.
#[derive(Debug)]
struct UdpSession {
    client: UdpClient,
    /// Origin of the first datagram.
    origin: ClientAddress,
    /// Whether `origin` has passed the access check of a private route (one restricted to this
    /// host, its containers and explicitly allowed clients). Other routes do not check clients.
    is_admitted: bool,
    /// The session's current endpoint; `None` after the session has ended.
    target: Mutex<Option<SessionTarget>>,
    permit: UdpSessionPermit,
    /// Whether the client has sent only one datagram.
    has_sent_one_datagram: AtomicBool,
}

/// The current endpoint of a session, with the datagrams to resend if it refuses them.
#[derive(Debug)]
struct SessionTarget {
    link: Arc<SessionEndpointLink>,
    /// Datagrams to resend after a refusal: those of the latest batch and any that followed the
    /// refusal, at most [`RESENT_DATAGRAMS_MAX`].
    latest: Vec<Vec<u8>>,
    /// Sequence number of the batch in which the client's latest datagram was received.
    batch: u64,
}

impl UdpSession {
    /// Returns the session's link to its current endpoint; `None` after the session has ended.
    fn endpoint_link(&self) -> Option<Arc<SessionEndpointLink>> {
        Some(lock(&self.target).as_ref()?.link.clone())
    }

    /// Returns whether the client may use the endpoint that was just selected. Since the client's
    /// datagram arrived, the route may have become private (restricted to this host, its containers
    /// and explicitly allowed clients).
    fn may_use_endpoint(&self, port: &ServedPort, shared: &ProxyState) -> bool {
        self.is_admitted
            || !port.access_control.is_private()
            || check_private_route_access(self.origin, port, shared)
    }

    /// Sends a datagram to the endpoint. Returns `false` if the client needs another session.
    fn forward(&self, datagram: &[u8], batch: u64, port: &ServedPort) -> bool {
        let mut target = lock(&self.target);
        let target = target
            .as_mut()
            .filter(|_| !self.permit.eviction_flag().is_cancelled());
        let Some(target) =
            target.filter(|target| !target.link.endpoint.upstream().is_removed_from_routes())
        else {
            return false;
        };
        self.permit.record_datagram(Instant::now());
        target.link.send(datagram, port);
        let is_next = std::mem::replace(&mut target.batch, batch) != batch;
        if is_next && !target.link.refused.is_cancelled() {
            target.latest.clear();
        }
        if target.latest.len() < RESENT_DATAGRAMS_MAX {
            target.latest.push(datagram.to_vec());
        }
        true
    }

    /// Switches the session to another endpoint after a refusal, and resends the refused datagrams.
    /// Returns `false` if no endpoint is left.
    fn fail_over(
        &self,
        port: &ServedPort,
        shared: &Arc<ProxyState>,
        attempts: &mut Attempts,
    ) -> bool {
        let mut target = lock(&self.target);
        let (Some(target), Some(link)) = (
            target.as_mut(),
            SessionEndpointLink::open(self.client, port, shared, attempts),
        ) else {
            return false;
        };
        if !self.may_use_endpoint(port, shared) {
            return false;
        }
        for datagram in &target.latest {
            link.send(datagram, port);
        }
        target.link = Arc::new(link);
        true
    }
}

/// Link between a UDP session and one endpoint. It is replaced if the endpoint refuses a datagram.
#[derive(Debug)]
struct SessionEndpointLink {
    transport: DatagramTransport,
    endpoint: SelectedEndpoint,
    /// Cancelled when sending a datagram reports that the endpoint refused an earlier one. The
    /// system reports that error only once, so this token passes it on to the reply task.
    refused: CancellationToken,
    unconfirmed_ports: UnconfirmedPorts,
}

/// Transport between this proxy and an endpoint.
#[derive(Debug)]
enum DatagramTransport {
    /// A connected UDP socket, which receives nothing from other addresses.
    Socket(UdpSocket),
    Tunnel(tunnel::datagrams::TunnelUdpSession),
}

impl SessionEndpointLink {
    /// Connects a session to the next endpoint. Datagrams cannot wait for one.
    fn open(
        client: UdpClient,
        port: &ServedPort,
        shared: &Arc<ProxyState>,
        attempts: &mut Attempts,
    ) -> Option<Self> {
        attempts.affinity = shared.sticky_session_affinity(client.address.ip(), port);
        loop {
            let time_limit = shared.limits.connect_deadline;
            let Step::Try(endpoint) = attempts.next(&port.pool, time_limit, Instant::now()) else {
                return None;
            };
            let destination = endpoint.destination();
            let refused = CancellationToken::new();
            let transport = match destination.tunnel {
                None => connect_udp_socket(destination, shared).map(DatagramTransport::Socket),
                Some(tunnel) => Ok(DatagramTransport::Tunnel(
                    tunnel::datagrams::TunnelUdpSession::open(
                        &endpoint.upstream().datagram_stream,
                        (destination.address, tunnel.tag),
                        endpoint.connect_timeout(&shared.limits),
                        &refused,
                        &shared.tunnels,
                        shared.limits.unheard_max,
                    ),
                )),
            };
            match transport {
                Ok(transport) => {
                    endpoint.upstream().total.fetch_add(1, Relaxed);
                    if let Some(instance) = shared.meters.instance_meter(endpoint.upstream()) {
                        instance.count_call();
                    }
                    return Some(Self {
                        transport,
                        endpoint,
                        refused,
                        unconfirmed_ports: shared.unconfirmed_ports.clone(),
                    });
                }
                Err(error) if is_out_of_sockets(&error) => return None,
                Err(_) => record_unreachable(port, &endpoint, attempts),
            }
        }
    }

    /// Sends a datagram. If the buffer is full or the port is unconfirmed, it is dropped.
    fn send(&self, datagram: &[u8], port: &ServedPort) {
        let is_sent = match &self.transport {
            _ if !self
                .unconfirmed_ports
                .admits_datagram(self.endpoint.upstream()) =>
            {
                false
            }
            DatagramTransport::Socket(socket) => {
                match send_to_instance(socket, self.endpoint.destination(), datagram) {
                    Err(error) if is_endpoint_unreachable(&error) => return self.refused.cancel(),
                    sent => sent.is_ok(),
                }
            }
            DatagramTransport::Tunnel(session) => session.send(datagram),
        };
        if is_sent {
            byte_counters_for_both_directions(&port.counts, self.endpoint.upstream())
                .0
                .add(datagram.len());
        }
    }
}

/// Sends a datagram to an instance. Fails with `ConnectionRefused` if the instance's container is
/// gone, even if another container has its IP address now.
pub(super) fn send_to_instance(
    socket: &UdpSocket,
    instance: Destination,
    datagram: &[u8],
) -> io::Result<usize> {
    net::address_ownership::verify_ownership(instance.address_ownership, socket)?;
    // Send directly: `try_send` fails until tokio has seen that the socket is writable.
    SockRef::from(socket).send(datagram)
}

/// Takes the socket's pending error, and returns it if there is one. This is how the kernel reports
/// that the peer's host has refused a datagram.
pub(super) fn take_socket_error(socket: &UdpSocket) -> io::Result<()> {
    let checked = socket.try_io(Interest::ERROR, || match socket.take_error()? {
        Some(error) => Err(error),
        None => Err(io::ErrorKind::WouldBlock.into()),
    });
    if is_would_block(&checked) {
        Ok(())
    } else {
        checked
    }
}

/// Reads one reply from an instance and calls `on_reply` with it. Fails with `WouldBlock` if there
/// is none.
pub(super) fn receive_reply(socket: &UdpSocket, on_reply: impl FnOnce(&[u8])) -> io::Result<()> {
    REPLY_BUFFER.with_borrow_mut(|buffer| {
        socket
            .try_recv(buffer)
            .map(|length| on_reply(&buffer[..length]))
    })
}

/// Returns whether the error means that the endpoint is unreachable, as opposed to a problem with
/// one datagram.
pub(super) fn is_endpoint_unreachable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused || is_host_unreachable(error)
}

/// Returns whether this host has no descriptor or no port for a socket.
fn is_out_of_sockets(error: &io::Error) -> bool {
    sys::process::descriptors::is_resource_exhaustion(error)
        || error.kind() == io::ErrorKind::AddrInUse
}

/// Opens a socket to an instance.
pub(super) fn connect_udp_socket(
    destination: Destination,
    shared: &ProxyState,
) -> io::Result<UdpSocket> {
    let instance = destination.address;
    let bind =
        |instance: SocketAddr| std::net::UdpSocket::bind(wildcard_address_for(instance.ip()));
    let namespace = shared.namespaces.get(instance.ip());
    let (socket, instance) = net::namespace::socket_in_namespace(instance, namespace, bind)
        .inspect_err(|error| {
            if is_out_of_sockets(error) {
                shared.sessions.evict_share_of_sessions();
            }
        })?;
    net::address_ownership::bind_to_bridge(destination.address_ownership, &socket, instance);
    socket.connect(instance)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    allow_fragments(&socket);
    enlarge_socket_buffers(&socket);
    Ok(socket)
}

/// Records that an endpoint cannot be reached.
fn record_unreachable(port: &ServedPort, endpoint: &SelectedEndpoint, attempts: &mut Attempts) {
    port.counts.connect_failures.fetch_add(1, Relaxed);
    let now = Instant::now();
    port.pool.record(endpoint, Outcome::Unreachable, now);
    attempts.record(endpoint, Failure::Unsent, now);
}

fn new_attempts() -> Attempts {
    Attempts::new(CallKind::Connection, false, Instant::now())
}

/// Relays the replies of one session.
struct ReplyRelay {
    guard: OpenConnectionCountGuard,
    session: Arc<UdpSession>,
    /// The service port's socket, on which replies are sent. Weak, so that sessions do not keep it
    /// open.
    socket: Weak<ServiceSocket>,
    shared: Arc<ProxyState>,
    /// Cancelled when the port's relay stops. The service socket may then close at any time.
    relay_stop: CancellationToken,
}

impl ReplyRelay {
    async fn relay(self) {
        let port = &self.guard.port;
        let permit = &self.session.permit;
        // Set while endpoints refuse the latest datagrams.
        let mut retries = None;
        let mut has_reply = false;
        while let Some(link) = self.session.endpoint_link() {
            let left = self
                .idle_timeout()
                .saturating_sub(permit.idle_time(Instant::now()));
            if left.is_zero() || self.socket.strong_count() == 0 {
                break;
            }
            let has_relay = !self.relay_stop.is_cancelled();
            // Normally, sleep until the idle timeout. Wake up periodically in two cases: to notice
            // that the socket has closed once the port's relay has stopped, and to clear the list
            // of failed endpoints.
            let delay = match has_relay && retries.is_none() {
                true => left,
                false => left.min(PRUNE_INTERVAL),
            };
            let outcome = tokio::select! {
                passed = self.relay_one_reply(&link) => passed,
                () = link.refused.cancelled() => Err(io::ErrorKind::ConnectionRefused.into()),
                () = tokio::time::sleep(delay) => {
                    retries = None;
                    continue;
                }
                () = self.relay_stop.cancelled(), if has_relay => continue,
                () = permit.eviction_flag().cancelled() => break,
                () = self.shared.force_close.cancelled() => break,
                () = self.shared.closing.cancelled(), if !self.shared.closing.is_cancelled() => continue,
            };
            match outcome {
                Ok(()) if has_reply => {}
                Ok(()) => {
                    has_reply = true;
                    retries = None;
                    port.pool
                        .record(&link.endpoint, Outcome::Reached, Instant::now());
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => {
                    tracing::debug!(port = port.address.port(), endpoint = %link.endpoint.destination(), %error,
                        "an endpoint does not accept datagrams");
                    let has_only_lost_its_stream = error.kind() == io::ErrorKind::ConnectionAborted
                        && !link.refused.is_cancelled();
                    let attempts = retries.get_or_insert_with(new_attempts);
                    if !has_only_lost_its_stream {
                        record_unreachable(port, &link.endpoint, attempts);
                    }
                    has_reply = false;
                    if !self.session.fail_over(port, &self.shared, attempts) {
                        self.guard.meter.count_failed_call();
                        if let Some(instance) =
                            self.shared.meters.instance_meter(link.endpoint.upstream())
                        {
                            instance.count_failed_call();
                        }
                        break;
                    }
                }
            }
        }
        // Close the socket to the endpoint now, since the relay may keep the session in its map for
        // a while.
        *lock(&self.session.target) = None;
        permit.release();
    }

    fn idle_timeout(&self) -> Duration {
        if self.shared.closing.is_cancelled() {
            NEARLY_FULL_IDLE_TIMEOUT
        } else if self.session.has_sent_one_datagram.load(Relaxed) || self.guard.port.is_closed() {
            SHORT_IDLE_TIMEOUT
        } else {
            SESSION_IDLE_TIMEOUT
        }
    }

    /// Waits for one reply from the endpoint and sends it to the client. Fails if no reply can be
    /// read, or if the endpoint has refused a datagram. Cancel safe.
    async fn relay_one_reply(&self, link: &SessionEndpointLink) -> io::Result<()> {
        let on_reply = |reply: &[u8]| {
            self.session.permit.record_datagram(Instant::now());
            // A reply that cannot be sent is dropped, as anywhere else on a UDP path.
            let socket = self.socket.upgrade();
            if socket.is_some_and(|socket| socket.reply(self.session.client, reply).is_ok()) {
                let (_, to_client) = byte_counters_for_both_directions(
                    &self.guard.port.counts,
                    link.endpoint.upstream(),
                );
                to_client.add(reply.len());
            }
        };
        let socket = match &link.transport {
            DatagramTransport::Socket(socket) => socket,
            DatagramTransport::Tunnel(session) => {
                return session.receive().await.map(|reply| on_reply(&reply));
            }
        };
        socket.ready(Interest::READABLE | Interest::ERROR).await?;
        {
            // Hold the session's lock while checking for an error. A datagram that is forwarded at
            // the same time is then resent together with the refused ones.
            let _target = lock(&self.session.target);
            take_socket_error(socket).inspect_err(|_| link.refused.cancel())?;
        }
        receive_reply(socket, on_reply)
    }
}
