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

pub(super) mod instance_socket;
mod session;
pub(crate) mod socket_options;

use std::{
    cell::RefCell,
    collections::HashMap,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::{io::Interest, net::UdpSocket};
use tokio_util::sync::CancellationToken;

use self::{
    session::UdpSession,
    socket_options::{allow_fragments, enlarge_socket_buffers},
};
use super::{
    proxy_state::ProxyState, served_port::ServedPort, tcp::connection::check_private_route_access,
};
use crate::client_acl::{ClientAddress, DatagramIngressInfo};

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
thread_local! {
    /// Per-thread buffers for datagrams from clients, shared by all ports.
    static RECEIVE_BUFFERS: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFERS_PER_SYSCALL * RECEIVE_BUFFER_BYTES]);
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
                    relay.shared.called_ports.mark(relay.port.address.port());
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
            (session.destination()).is_some_and(|destination| !outranked.contains(&destination))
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
