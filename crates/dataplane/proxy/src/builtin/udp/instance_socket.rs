//! Connected UDP sockets to instances, for this host's sessions and for those from tunnels.

use std::{cell::RefCell, io, net::SocketAddr};

use net::interfaces::wildcard_address_for;
use routes::Destination;
use socket2::SockRef;
use tokio::{io::Interest, net::UdpSocket};

use super::{
    RECEIVE_BUFFER_BYTES,
    socket_options::{allow_fragments, enlarge_socket_buffers},
};
use crate::{
    builtin::{nonblocking::is_would_block, proxy_state::ProxyState},
    lost_host_signs::is_host_unreachable,
};

thread_local! {
    /// Per-thread buffer for a reply from an endpoint.
    static REPLY_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; RECEIVE_BUFFER_BYTES]);
}

/// Sends a datagram to an instance. Fails with `ConnectionRefused` if the instance's container is
/// gone, even if another container has its IP address now.
pub(in crate::builtin) fn send_to_instance(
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
pub(in crate::builtin) fn take_socket_error(socket: &UdpSocket) -> io::Result<()> {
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
pub(in crate::builtin) fn receive_reply(
    socket: &UdpSocket,
    on_reply: impl FnOnce(&[u8]),
) -> io::Result<()> {
    REPLY_BUFFER.with_borrow_mut(|buffer| {
        socket
            .try_recv(buffer)
            .map(|length| on_reply(&buffer[..length]))
    })
}

/// Returns whether the error means that the endpoint is unreachable, as opposed to a problem with
/// one datagram.
pub(in crate::builtin) fn is_endpoint_unreachable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused || is_host_unreachable(error)
}

/// Returns whether this host has no descriptor or no port for a socket.
pub(super) fn is_out_of_sockets(error: &io::Error) -> bool {
    sys::process::descriptors::is_resource_exhaustion(error)
        || error.kind() == io::ErrorKind::AddrInUse
}

/// Opens a socket to an instance.
pub(in crate::builtin) fn connect_udp_socket(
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
