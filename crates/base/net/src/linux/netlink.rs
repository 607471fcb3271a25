//! Messages of netlink(7), the kernel's protocol for interfaces, sockets and nf_tables.
//!
//! Nothing here waits for the kernel: it processes a request during the `send` call, so all
//! responses are ready when that call returns. Numbers in message headers are in host byte order.

pub mod attributes;

use std::{io, net::IpAddr};

pub use netlink_sys::Socket;
use rustix::{buffer::spare_capacity, net::RecvFlags};

/// Netlink protocols: interfaces and routes, sockets, and nf_tables with conntrack.
pub const NETLINK_ROUTE: i32 = 0;
pub const NETLINK_SOCK_DIAG: i32 = 4;
pub const NETLINK_NETFILTER: i32 = 12;
/// Length of a message header.
pub const HEADER_BYTES: usize = 16;
/// Flags of a netlink message header.
pub const NLM_F_REQUEST: u16 = 0x1;
pub const NLM_F_ACK: u16 = 0x4;
pub const NLM_F_EXCL: u16 = 0x200;
pub const NLM_F_DUMP: u16 = 0x300;
pub const NLM_F_CREATE: u16 = 0x400;
pub const NLM_F_APPEND: u16 = 0x800;
/// Message types that end a response: an error or acknowledgement, and the end of a dump.
pub const NLMSG_ERROR: u16 = 2;
pub const NLMSG_DONE: u16 = 3;
/// Address families of IPv4 and IPv6.
pub const AF_INET: u8 = 2;
pub const AF_INET6: u8 = 10;
/// Size of the receive buffer, in bytes. Large enough for any single datagram of a netlink dump.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;

/// Reason for a failed request to the kernel.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// No netlink socket could be opened.
    #[error("cannot open a netlink socket: {0}")]
    Socket(#[from] io::Error),
    /// The kernel returned an error. Nothing was changed.
    #[error("the kernel refused: {0}")]
    Refused(io::Error),
}

/// Opens a non-blocking netlink socket to the kernel.
///
/// # Errors
/// If the socket cannot be created or connected.
pub fn connect(protocol: i32) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Sends one request over a new socket, and passes the payload of each response to `take`.
///
/// # Errors
/// If socket I/O fails, or the kernel rejects the request.
pub fn send_request(
    protocol: i32,
    (kind, flags): (u16, u16),
    content: &[u8],
    take: impl FnMut(&[u8]),
) -> Result<(), NetlinkError> {
    send_request_on_socket(&connect(protocol)?, (kind, flags), content, take)
}

/// Like [`send_request`], but over an existing socket, which stays in the network namespace in
/// which it was opened.
///
/// # Errors
/// As [`send_request`].
pub fn send_request_on_socket(
    socket: &Socket,
    (kind, flags): (u16, u16),
    content: &[u8],
    mut take: impl FnMut(&[u8]),
) -> Result<(), NetlinkError> {
    let mut request = Vec::new();
    write_message(&mut request, (kind, flags), 0, |bytes| {
        bytes.extend_from_slice(content);
    });
    socket.send(&request, 0)?;
    let mut received = Vec::with_capacity(RECEIVE_BUFFER_BYTES);
    loop {
        receive(socket, &mut received)?;
        for message in Messages(&received) {
            match message.kind {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => return message.result().map_err(NetlinkError::Refused),
                _ => take(message.content),
            }
        }
    }
}

/// Replaces the content of `buffer` with the next datagram, truncated to the buffer's capacity.
///
/// # Errors
/// If no datagram is waiting.
pub fn receive(socket: &Socket, buffer: &mut Vec<u8>) -> io::Result<()> {
    buffer.clear();
    rustix::net::recv(socket, spare_capacity(buffer), RecvFlags::empty())?;
    Ok(())
}

/// Appends a netlink message with this type, flags and sequence number to `bytes`. `fill` writes
/// the message's payload.
pub fn write_message(
    bytes: &mut Vec<u8>,
    (kind, flags): (u16, u16),
    sequence: u32,
    fill: impl FnOnce(&mut Vec<u8>),
) {
    let start = bytes.len();
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(&(flags | NLM_F_REQUEST).to_ne_bytes());
    bytes.extend_from_slice(&sequence.to_ne_bytes());
    bytes.extend_from_slice(&[0; 4]);
    fill(bytes);
    attributes::pad_to_alignment(bytes);
    let length = u32::try_from(bytes.len() - start).expect("invariant: messages are bounded");
    bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
}

/// A received message.
#[derive(Debug)]
pub struct Message<'a> {
    pub kind: u16,
    pub flags: u16,
    pub sequence: u32,
    pub content: &'a [u8],
}

impl Message<'_> {
    /// Returns the request's result from an [`NLMSG_ERROR`] message, where code 0 is an
    /// acknowledgement.
    ///
    /// # Errors
    /// The error code that the kernel returned.
    pub fn result(&self) -> io::Result<()> {
        match self.content.first_chunk().copied().map(i32::from_ne_bytes) {
            Some(0) => Ok(()),
            Some(code) => Err(io::Error::from_raw_os_error(-code)),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Iterator over the messages in a buffer. Ends at the first truncated one.
#[derive(Debug)]
pub struct Messages<'a>(pub &'a [u8]);

impl<'a> Iterator for Messages<'a> {
    type Item = Message<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let head = self.0.first_chunk::<HEADER_BYTES>()?;
        let number =
            |at: usize| u32::from_ne_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let word = |at: usize| u16::from_ne_bytes([head[at], head[at + 1]]);
        let length = usize::try_from(number(0)).ok()?;
        let content = self.0.get(HEADER_BYTES..length)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        Some(Message {
            kind: word(4),
            flags: word(6),
            sequence: number(8),
            content,
        })
    }
}

/// Encodes an IP address as the value of a netlink attribute.
pub fn encode_ip_bytes(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Inverse of [`encode_ip_bytes`].
pub fn parse_ip_bytes(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        _ => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}
