//! UDP and TCP sockets on one port.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

use super::StartError;

/// Requested size of the socket buffers, halved until the system accepts it.
const SOCKET_BUFFER_BYTES: usize = 2 << 20;
/// Smallest socket buffer size to request. Below this, the system's default is just as good.
const SOCKET_BUFFER_BYTES_MIN: usize = 64 << 10;
/// Backlog of the TCP listener. Large, because other protocols on the port may connect in bursts.
const LISTEN_BACKLOG: u32 = 1024;
/// Attempts to find a port that is free for both protocols.
const BIND_ATTEMPTS: usize = 16;

/// Binds the UDP socket and the TCP listener to `addr`. If its port is 0, picks a port that is free
/// for both. The `inherited` listener is reused if it is bound to `addr`, and closed otherwise.
pub(super) fn bind(
    addr: SocketAddr,
    inherited: Option<std::net::TcpListener>,
) -> Result<(UdpSocket, TcpListener), StartError> {
    let mut inherited = inherited.filter(|tcp| tcp.local_addr().is_ok_and(|bound| bound == addr));
    let mut attempt = 1;
    loop {
        let tcp = inherited
            .take()
            .map_or_else(|| listen(addr), TcpListener::from_std);
        let tcp = tcp.map_err(|source| StartError::Tcp { addr, source })?;
        let bound = tcp
            .local_addr()
            .map_err(|source| StartError::Tcp { addr, source })?;
        match bind_udp(bound) {
            Ok(udp) => return Ok((udp, tcp)),
            Err(_) if addr.port() == 0 && attempt < BIND_ATTEMPTS => attempt += 1,
            Err(source) => {
                return Err(StartError::Udp {
                    addr: bound,
                    source,
                });
            }
        }
    }
}

/// Normalises a peer's address to the form used in the member table. An IPv6 socket reports IPv4
/// peers as `::ffff:10.0.0.1`.
pub(super) fn canonical_addr(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip().to_canonical(), peer.port())
}

/// Returns the destination `to` in the form that a socket bound to `bound` requires: an IPv6 socket
/// needs IPv4 addresses in their IPv4-mapped form.
pub(super) fn destination_for_socket(bound: SocketAddr, to: SocketAddr) -> SocketAddr {
    match (bound, to) {
        (SocketAddr::V6(_), SocketAddr::V4(to)) => {
            SocketAddr::new(to.ip().to_ipv6_mapped().into(), to.port())
        }
        _ => to,
    }
}

fn new_tcp_socket(addr: SocketAddr) -> io::Result<TcpSocket> {
    if addr.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }
}

fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = new_tcp_socket(addr)?;
    // `SO_REUSEADDR` lets a restarted process bind the port before the connections of its previous
    // run have timed out.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(LISTEN_BACKLOG)
}

fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(addr)?;
    socket.set_nonblocking(true)?;
    let buffers = socket2::SockRef::from(&socket);
    request_buffer_size(|bytes| buffers.set_recv_buffer_size(bytes));
    request_buffer_size(|bytes| buffers.set_send_buffer_size(bytes));
    UdpSocket::from_std(socket)
}

fn request_buffer_size(set: impl Fn(usize) -> io::Result<()>) {
    let mut bytes = SOCKET_BUFFER_BYTES;
    while bytes >= SOCKET_BUFFER_BYTES_MIN && set(bytes).is_err() {
        bytes /= 2;
    }
}

/// Opens a TCP connection to `to` from the IP address of `bind`, so that the peer can recognise
/// this member by the source address.
pub(super) async fn dial(bind: SocketAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = new_tcp_socket(to)?;
    if !bind.ip().is_unspecified() && bind.is_ipv4() == to.is_ipv4() {
        socket.bind(SocketAddr::new(bind.ip(), 0))?;
    }
    socket.connect(to).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ipv6_socket_exchanges_datagrams_with_ipv4_peers() {
        let (ours, _) = bind("[::]:0".parse().expect("an address"), None).expect("a free port");
        let (peer, _) =
            bind("127.0.0.1:0".parse().expect("an address"), None).expect("a free port");
        let bound = ours.local_addr().expect("bound");
        let to = peer.local_addr().expect("bound");
        ours.send_to(b"ping", destination_for_socket(bound, to))
            .await
            .expect("sent");
        let mut buffer = [0; 8];
        let (_, from) = peer.recv_from(&mut buffer).await.expect("received");
        assert_eq!(from.port(), bound.port());
        peer.send_to(b"ack", from).await.expect("sent");
        let (length, from) = ours.recv_from(&mut buffer).await.expect("received");
        assert_eq!((&buffer[..length], canonical_addr(from)), (&b"ack"[..], to));
    }
}
