//! One UDP session: its link to an endpoint, the move to another one, and the relay of its replies.

use std::{
    io,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use routes::Destination;
use tokio::{io::Interest, net::UdpSocket};
use tokio_util::sync::CancellationToken;

use super::{
    NEARLY_FULL_IDLE_TIMEOUT, PRUNE_INTERVAL, SESSION_IDLE_TIMEOUT, SHORT_IDLE_TIMEOUT,
    ServiceSocket, UdpClient, UdpRelay,
    instance_socket::{
        connect_udp_socket, is_endpoint_unreachable, is_out_of_sockets, receive_reply,
        send_to_instance, take_socket_error,
    },
};
use crate::{
    builtin::{
        attempts::{Attempts, Failure, Step},
        balance::{CallKind, Outcome, SelectedEndpoint},
        limits::udp_sessions::UdpSessionPermit,
        metrics::call_meter::CallMeter,
        proxy_state::ProxyState,
        served_port::ServedPort,
        tcp::{
            connection::{OpenConnectionCountGuard, check_private_route_access},
            copy::byte_counters_for_both_directions,
        },
        tunnel,
        unconfirmed_ports::UnconfirmedPorts,
    },
    client_acl::ClientAddress,
    lock,
};

/// Maximum number of datagrams that are resent after an endpoint has refused them. DNS resolvers
/// send two at once, for A and AAAA.
const RESENT_DATAGRAMS_MAX: usize = 4;

impl UdpRelay {
    /// Starts a session with its first datagram. Returns `None` if there is no endpoint or no free
    /// descriptor, or if access control rejects the client.
    pub(super) fn start_session(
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

/// UDP session: the flow of datagrams between one client and its current endpoint.
#[derive(Debug)]
pub(super) struct UdpSession {
    client: UdpClient,
    /// Origin of the first datagram.
    pub(super) origin: ClientAddress,
    /// Whether `origin` has passed the access check of a private route (one restricted to this
    /// host, its containers and explicitly allowed clients). Other routes do not check clients.
    pub(super) is_admitted: bool,
    /// The session's current endpoint; `None` after the session has ended.
    target: Mutex<Option<SessionTarget>>,
    permit: UdpSessionPermit,
    /// Whether the client has sent only one datagram.
    pub(super) has_sent_one_datagram: AtomicBool,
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

    /// Returns the session's current endpoint; `None` after the session has ended.
    pub(super) fn destination(&self) -> Option<Destination> {
        Some(self.endpoint_link()?.endpoint.destination())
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
    pub(super) fn forward(&self, datagram: &[u8], batch: u64, port: &ServedPort) -> bool {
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
