//! One client connection: connects to an endpoint, then relays bytes until both sides are done.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::Ordering::{Relaxed, Release},
    },
    time::Instant,
};

use net::{address_ownership, namespace::tcp_socket};
use routes::Destination;
use sys::process::descriptors::is_resource_exhaustion;
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::OwnedSemaphorePermit,
};

use super::{copy, relayed_call::RelayedCall};
use crate::{
    builtin::{
        attempts::{Attempts, Failure},
        balance::{CallKind, Outcome, SelectedEndpoint},
        link::{BorrowedProxyStream, ProxyStream},
        metrics::{call::CallTracker, call_meter::CallMeter},
        proxy_state::ProxyState,
        served_port::ServedPort,
        socket_options::{SocketUse, with_io_timeout},
        unconfirmed_ports::REPEATED_SYN_AFTER,
        upstream::{Upstream, source_ports::is_port_unavailable},
    },
    client_acl::{ClientAddress, PRIVATE_CLIENTS_ENV_VAR},
    lock,
    lost_host_signs::is_host_unreachable,
};

/// The client of a connection: its address, and whether it has passed access control.
#[derive(Debug, Clone, Copy)]
pub(in crate::builtin) struct ConnectedClient {
    pub(in crate::builtin) address: SocketAddr,
    /// Whether the client has passed the access check of a private route (one restricted to this
    /// host, its containers and explicitly allowed clients). Other routes have no such check.
    pub(in crate::builtin) is_admitted: bool,
}

impl ConnectedClient {
    /// Returns whether the client may use the endpoint that was just selected. Since the connection
    /// was accepted, the route may have become private (restricted to this host, its containers and
    /// explicitly allowed clients).
    pub(in crate::builtin) fn may_use_selected_endpoint(
        self,
        port: &ServedPort,
        shared: &ProxyState,
    ) -> bool {
        let origin = ClientAddress {
            address: self.address,
            ingress: None,
        };
        self.is_admitted
            || !port.access_control.is_private()
            || check_private_route_access(origin, port, shared)
    }
}

/// Returns whether a client may use `port`, and records the rejection if not. Call this if the
/// port's route is private: restricted to this host, its containers and explicitly allowed clients.
pub(in crate::builtin) fn check_private_route_access(
    origin: ClientAddress,
    port: &ServedPort,
    shared: &ProxyState,
) -> bool {
    if origin.is_evidently_local(port.address.ip()) {
        return true;
    }
    let host = *lock(&shared.host);
    if shared.client_acl.admits(origin, host) {
        return true;
    }
    let is_first = port.access_control.record_refusal(origin.ip());
    if is_first {
        tracing::warn!(
            service = port.service_name(), port = port.address.port(), client = %origin.ip(),
            remedy = format!("to admit it, add it to {PRIVATE_CLIENTS_ENV_VAR}"),
            "the proxy refuses another machine; further refusals at this port are only counted"
        );
    }
    false
}

/// Connects a client to an endpoint, and relays bytes until both sides are done. The bytes in
/// `already_read` came from the client, and are forwarded first.
pub(in crate::builtin) async fn serve_tcp(
    client: TcpStream,
    caller: ConnectedClient,
    already_read: &[u8],
    port: &ServedPort,
    meter: &CallMeter,
    shared: &ProxyState,
) {
    let connected = tokio::select! {
        biased;
        connected = connect_to_any_endpoint(caller, port, shared) => connected,
        () = shared.force_close.cancelled() => Err(None),
    };
    let (endpoint, selected) = match connected {
        Ok(connected) => connected,
        Err(last_tried) => {
            port.counts.unserved.fetch_add(1, Relaxed);
            let instance = last_tried.and_then(|upstream| shared.meters.instance_meter(&upstream));
            CallTracker::start_connection(meter, instance).fail();
            return close_with_reset(client);
        }
    };
    let call = RelayedCall::start(&selected, port, meter, shared);
    // Ignore a write error: the relay below hits the same error and handles it.
    let _ = endpoint.socket().write(already_read).await;
    relay(client, endpoint, &call, shared).await;
}

/// Relays bytes until both sides are done.
pub(in crate::builtin) async fn relay(
    client: TcpStream,
    endpoint: ProxyStream,
    call: &RelayedCall<'_>,
    shared: &ProxyState,
) {
    let RelayedCall { selected, port, .. } = call;
    let ended = tokio::select! {
        biased;
        () = shared.close_signals.wait_until_must_close(selected.upstream()) => Err(io::Error::other("the instance no longer serves")),
        ended = copy::copy_bidirectional(BorrowedProxyStream::Tcp(&client), endpoint.socket(), &port.counts, selected.upstream(), Some(call)) => ended,
        () = shared.force_close.cancelled() => Err(io::Error::other("the proxy is stopping")),
    };
    port.pool.record_end(selected);
    if let Err(error) = ended {
        tracing::debug!(port = port.address.port(), endpoint = %selected.destination(), %error,
            "a connection broke");
        // Reset both sides, so that a transfer that failed on one side does not look complete on
        // the other.
        close_with_reset(client);
        endpoint.reset();
    }
}

/// Connects to the first endpoint that accepts.
///
/// # Errors
/// When none does, with the last one that was tried. When the route no longer admits the client.
pub(in crate::builtin) async fn connect_to_any_endpoint(
    caller: ConnectedClient,
    port: &ServedPort,
    shared: &ProxyState,
) -> Result<(ProxyStream, SelectedEndpoint), Option<Arc<Upstream>>> {
    let (mut now, mut last_tried) = (Instant::now(), None);
    let mut attempts = Attempts::new(CallKind::Connection, false, now);
    attempts.affinity = shared.sticky_session_affinity(caller.address.ip(), port);
    let time_limit = shared.limits.connect_deadline;
    while let Some(selected) = attempts.select(port, time_limit, now).await {
        // Check access after each selection. The route may have been restricted to local clients in
        // the meantime, and a retry must not get around that.
        if !caller.may_use_selected_endpoint(port, shared) {
            return Err(None);
        }
        let dialled = dial_endpoint(&selected, port, shared, SocketUse::Relayed).await;
        now = Instant::now();
        match dialled {
            Ok(endpoint) => {
                port.pool.record(&selected, Outcome::Reached, now);
                return Ok((endpoint, selected));
            }
            Err(failure) => attempts.record(&selected, failure, now),
        }
        last_tried = Some(selected.upstream().clone());
    }
    Err(last_tried)
}

/// Connects to one endpoint, and records a failure in the port's endpoint pool. The caller records
/// the success, once the protocol's handshake is done.
///
/// # Errors
/// When the endpoint refuses, or does not accept in time.
pub(in crate::builtin) async fn dial_endpoint(
    selected: &SelectedEndpoint,
    port: &ServedPort,
    shared: &ProxyState,
    socket_use: SocketUse,
) -> Result<ProxyStream, Failure> {
    let (upstream, limits) = (selected.upstream(), &shared.limits);
    let (address, limit) = (
        upstream.destination.address,
        selected.connect_timeout(limits),
    );
    let (began, is_new) = (Instant::now(), upstream.total.load(Relaxed) == 0);
    upstream.path.admit(began)?;
    let attempt = loop {
        let attempt = match upstream.destination.tunnel {
            // Boxed, so that opening a tunnel does not enlarge the task of every connection.
            Some(tunnel) => Box::pin(shared.tunnels.open_stream(address, tunnel.tag, limit))
                .await
                .map(ProxyStream::Tunnel),
            None => with_io_timeout(limit, connect_directly(upstream, shared))
                .await
                .and_then(|stream| reject_self_connection(stream, port))
                .map(ProxyStream::Tcp),
        };
        // Out of file descriptors: another endpoint would fail too, so wait for a free descriptor
        // and retry this one.
        let is_short = attempt.as_ref().is_err_and(is_resource_exhaustion);
        if !is_short || began.elapsed() >= limits.connect_deadline {
            break attempt;
        }
        shared.back_off_for_fd_shortage().await;
    };
    let now = Instant::now();
    let is_unanswered = attempt.as_ref().is_err_and(is_host_unreachable);
    let is_in_flux = is_new || upstream.is_removed_from_routes();
    (upstream.path).record_connect(began..now, is_unanswered, is_in_flux);
    if is_unanswered || now - began >= REPEATED_SYN_AFTER {
        shared.request_port_confirmation(upstream);
    }
    let stream = attempt.map_err(|error| {
        tracing::debug!(port = port.address.port(), endpoint = %upstream.destination, %error,
            "cannot reach an endpoint");
        port.counts.connect_failures.fetch_add(1, Relaxed);
        // If this host is out of descriptors, memory or ports, the endpoint is not to blame.
        if !is_resource_exhaustion(&error) && !is_port_unavailable(&error) {
            port.pool.record(selected, Outcome::Unreachable, now);
        }
        match is_unanswered {
            true => Failure::HostUnreachable,
            false => Failure::Unsent,
        }
    })?;
    // The endpoints of a closed port count as removed, but still serve its remaining clients.
    let is_replaced = || upstream.is_removed_from_routes() && !port.is_closed();
    let confirming = (shared.unconfirmed_ports).confirm_connection(upstream, limit, is_replaced);
    let (is_confirmed, now) = (confirming.await, Instant::now());
    if !is_confirmed {
        port.pool.record(selected, Outcome::Unreachable, now);
        return Err(Failure::HostUnreachable);
    }
    // During the connect, the host may have been declared dead, or have only just come back.
    upstream.path.admit(now)?;
    upstream.total.fetch_add(1, Relaxed);
    upstream.path.hear(now);
    stream.set_options(socket_use);
    Ok(stream)
}

/// Connects to an instance without a tunnel. Fails if the instance's container is gone, even if
/// another container has its IP address now.
pub(in crate::builtin) async fn connect_directly(
    instance: &Upstream,
    shared: &ProxyState,
) -> io::Result<TcpStream> {
    let range = shared.local_ports.range(Instant::now());
    let stream = instance
        .source_ports
        .connect(&range, || direct_socket(instance, shared))
        .await?;
    // Check again that the container still has its IP address. It may have exited during the
    // connect, and another container may have accepted the connection.
    if let Err(error) =
        address_ownership::verify_ownership(instance.destination.address_ownership, &stream)
    {
        BorrowedProxyStream::Tcp(&stream).reset_on_close();
        return Err(error);
    }
    Ok(stream)
}

/// Creates a socket for a direct connection. Returns it with the address to connect it to.
fn direct_socket(instance: &Upstream, shared: &ProxyState) -> io::Result<(TcpSocket, SocketAddr)> {
    let Destination {
        address,
        address_ownership: residence,
        ..
    } = instance.destination;
    let (socket, address) = tcp_socket(address, shared.namespaces.get(address.ip()))?;
    // Check that the container still has its address before connecting. That avoids a timeout on an
    // unused address, and an empty connection to another container.
    address_ownership::verify_ownership(residence, &socket)?;
    address_ownership::bind_to_bridge(residence, &socket, address);
    Ok((socket, address))
}

/// Rejects a connection of the proxy to itself. A socket that connects to a free port of its own
/// host can get that very port as its source port, and is then connected to itself. A proxy that
/// listens on all addresses can reach itself at any of them.
fn reject_self_connection(stream: TcpStream, port: &ServedPort) -> io::Result<TcpStream> {
    let (local, peer) = (stream.local_addr()?, stream.peer_addr()?);
    let to_itself = local == peer;
    let to_listener = port.address.ip().is_unspecified()
        && peer.port() == port.address.port()
        && peer.ip() == local.ip();
    if to_itself || to_listener {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            "the connection came back to the proxy itself",
        ));
    }
    Ok(stream)
}

/// Closes with a reset, which no client can mistake for the end of a complete response.
pub(in crate::builtin) fn close_with_reset(stream: TcpStream) {
    ProxyStream::Tcp(stream).reset();
}

/// Counts a connection as open until dropped.
#[derive(Debug)]
pub(in crate::builtin) struct OpenConnectionCountGuard {
    pub(in crate::builtin) port: Arc<ServedPort>,
    pub(in crate::builtin) meter: Arc<CallMeter>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl OpenConnectionCountGuard {
    pub(in crate::builtin) fn new(
        port: Arc<ServedPort>,
        meter: Arc<CallMeter>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        port.counts.open.fetch_add(1, Relaxed);
        Self {
            port,
            meter,
            _permit: permit,
        }
    }
}

impl Drop for OpenConnectionCountGuard {
    fn drop(&mut self) {
        self.port.counts.open.fetch_sub(1, Release);
    }
}
