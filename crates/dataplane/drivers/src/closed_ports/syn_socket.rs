//! Raw socket that receives copies of the SYN packets sent to some ports of one address. The kernel
//! still handles them as usual.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use tokio::net::UdpSocket;

/// Maximum number of watched ports. The BPF socket filter needs two instructions per port, and
/// older kernels limit a filter to 20 KiB.
pub(super) const WATCHED_PORTS_MAX: usize = 256;
/// Number of bytes to read from each packet: enough for the longest IPv4 header and the fixed part
/// of the TCP header.
const IP_AND_TCP_HEADER_BYTES: usize = 80;
/// Byte offsets of two fields in a TCP header, followed by the bits of its SYN and ACK flags (RFC
/// 9293, 3.1).
const DESTINATION_PORT_OFFSET: usize = 2;
const TCP_FLAGS_OFFSET: usize = 13;
const TCP_FLAG_SYN: u8 = 0x02;
const TCP_FLAG_ACK: u8 = 0x10;

/// Raw socket that receives TCP connection requests (SYN).
#[derive(Debug)]
pub(super) struct SynSocket {
    /// The raw socket, wrapped as a `UdpSocket` because it has the same interface.
    socket: UdpSocket,
}

impl SynSocket {
    /// Opens a raw socket that receives the SYNs sent to `ports` at the address `bind`. Requires
    /// the capability `NET_RAW`.
    #[cfg(target_os = "linux")]
    pub(super) fn open(bind: IpAddr, ports: &[u16]) -> io::Result<Self> {
        use socket2::{Domain, Protocol, Socket, Type};

        let address = SocketAddr::new(bind, 0);
        let socket = Socket::new(Domain::for_address(address), Type::RAW, Some(Protocol::TCP))?;
        socket.attach_filter(&build_syn_filter(bind, ports))?;
        socket.bind(&address.into())?;
        socket.set_nonblocking(true)?;
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Self { socket })
    }

    /// Replaces the set of watched ports. SYNs that are already queued are kept.
    #[cfg(target_os = "linux")]
    pub(super) fn watch_ports(&self, bind: IpAddr, ports: &[u16]) -> io::Result<()> {
        socket2::SockRef::from(&self.socket).attach_filter(&build_syn_filter(bind, ports))
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn open(_: IpAddr, _: &[u16]) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn watch_ports(&self, _: IpAddr, _: &[u16]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Waits for the next SYN, and returns its source address and destination port. Cancel safe.
    pub(super) async fn next_syn(&self) -> io::Result<(IpAddr, u16)> {
        let mut packet = [0; IP_AND_TCP_HEADER_BYTES];
        loop {
            let (length, client): (_, SocketAddr) = self.socket.recv_from(&mut packet).await?;
            if let Some(port) = syn_destination_port(&packet[..length], client.ip()) {
                return Ok((client.ip(), port));
            }
        }
    }
}

/// Returns the destination port of a SYN; `None` for any other packet, which may have arrived
/// before the filter was attached.
fn syn_destination_port(packet: &[u8], client: IpAddr) -> Option<u16> {
    // Raw sockets include the IP header only for IPv4.
    let segment = match client {
        IpAddr::V4(_) => packet.get(usize::from(packet.first()? & 0x0f) * 4..)?,
        IpAddr::V6(_) => packet,
    };
    let port = segment.get(DESTINATION_PORT_OFFSET..)?.first_chunk()?;
    (segment.get(TCP_FLAGS_OFFSET)? & (TCP_FLAG_SYN | TCP_FLAG_ACK) == TCP_FLAG_SYN)
        .then(|| u16::from_be_bytes(*port))
}

/// Returns a classic BPF filter that passes only SYNs to the watched ports. It drops most other
/// packets within five instructions.
#[cfg(target_os = "linux")]
fn build_syn_filter(bind: IpAddr, ports: &[u16]) -> Vec<socket2::SockFilter> {
    use socket2::SockFilter;

    // Classic BPF opcodes from linux/bpf_common.h. Packet loads use offsets relative to the index
    // register X.
    const OP_LOAD_X_CONSTANT: u16 = 0x01;
    const OP_LOAD_X_IPV4_HEADER_LENGTH: u16 = 0xb1;
    const OP_LOAD_BYTE: u16 = 0x50;
    const OP_LOAD_HALF_WORD: u16 = 0x48;
    const OP_AND: u16 = 0x54;
    const OP_JUMP_IF_EQUAL: u16 = 0x15;
    const OP_RETURN: u16 = 0x06;

    let find_segment = match bind {
        IpAddr::V4(_) => OP_LOAD_X_IPV4_HEADER_LENGTH,
        IpAddr::V6(_) => OP_LOAD_X_CONSTANT,
    };
    let mut program = vec![
        SockFilter::new(find_segment, 0, 0, 0),
        SockFilter::new(OP_LOAD_BYTE, 0, 0, TCP_FLAGS_OFFSET as u32),
        SockFilter::new(OP_AND, 0, 0, (TCP_FLAG_SYN | TCP_FLAG_ACK).into()),
        SockFilter::new(OP_JUMP_IF_EQUAL, 1, 0, TCP_FLAG_SYN.into()),
        SockFilter::new(OP_RETURN, 0, 0, 0),
        SockFilter::new(OP_LOAD_HALF_WORD, 0, 0, DESTINATION_PORT_OFFSET as u32),
    ];
    for port in ports {
        program.push(SockFilter::new(OP_JUMP_IF_EQUAL, 0, 1, (*port).into()));
        program.push(SockFilter::new(
            OP_RETURN,
            0,
            0,
            IP_AND_TCP_HEADER_BYTES as u32,
        ));
    }
    program.push(SockFilter::new(OP_RETURN, 0, 0, 0));
    program
}
