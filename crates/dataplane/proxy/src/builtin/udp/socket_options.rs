//! Options for the sockets of the UDP relay.

use socket2::SockRef;
use tokio::net::UdpSocket;

/// Size of a socket's kernel buffer. It holds about 10,000 small datagrams, for bursts such as
/// metrics that many processes send at once. The kernel doubles the value for its bookkeeping. Only
/// the used part takes memory.
pub const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// Allows this host and routers to fragment datagrams, since the relay cannot split an oversized
/// datagram itself.
pub(super) fn allow_fragments(socket: &UdpSocket) {
    #[cfg(target_os = "linux")]
    {
        use rustix::net::sockopt::{
            Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
        };
        // Errors are ignored, since IPv4 sockets have no IPv6 options.
        let _ = set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT);
        let _ = set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::DONT);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = socket;
}

/// Sets the socket's kernel buffer size to [`SOCKET_BUFFER_BYTES`]. Without the privilege
/// `CAP_NET_ADMIN`, the kernel caps the size at the system's maximum.
pub(super) fn enlarge_socket_buffers(socket: &UdpSocket) {
    #[cfg(target_os = "linux")]
    {
        use rustix::net::sockopt::{
            set_socket_recv_buffer_size_force, set_socket_send_buffer_size_force,
        };
        let received = set_socket_recv_buffer_size_force(socket, SOCKET_BUFFER_BYTES);
        if received.is_ok()
            && set_socket_send_buffer_size_force(socket, SOCKET_BUFFER_BYTES).is_ok()
        {
            return;
        }
    }
    let socket = SockRef::from(socket);
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
}
