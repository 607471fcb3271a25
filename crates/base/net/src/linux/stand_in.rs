//! Protocol between a stand-in (a placeholder container that carries a service's name) and the
//! proxy on its host: packets of space-separated text on a Unix socket.
//!
//! The stand-in sends a hello. The proxy then requests one port at a time, and reports the state of
//! the service. Either side ends the session by shutting down its write half.
//!
//! A stand-in outlives upgrades of the agent, so every later proxy has to accept version 1, which
//! is recorded in `tests/vectors/stand_in`. Both sides skip unknown messages.

use std::{
    fmt, io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
};

use catalog::Protocol;
use socket2::{Domain, SockAddr, SockFilter, SockRef, Socket, Type};
use tokio::{
    io::Interest,
    net::{UnixListener, UnixStream},
};

use super::unix_socket::{receive_descriptors, send_descriptors};

/// Protocol version.
pub const PROTOCOL_VERSION: u32 = 1;
/// File name of the proxy's socket. Stand-ins mount its directory rather than the socket itself,
/// because each new proxy replaces the socket.
pub const PROXY_SOCKET_FILE_NAME: &str = "proxy.sock";
/// Maximum number of ports that a stand-in opens, including ports that only earlier instances of
/// its service used.
pub const PORTS_PER_STAND_IN_MAX: usize = 256;
/// Reason in [`Message::Refused`] for a port that `sidecar connect` was not asked to open. This is
/// not an error.
pub const PORT_NOT_REQUESTED_REASON: &str = "it is not asked for";
/// Word in a stand-in's hello message that announces support for [`Message::Close`]. Older proxies
/// try to parse the word as a port, and skip it as invalid.
const SUPPORTS_CLOSE_FLAG: &str = "can-close";
/// Prefix of a word that names a partner service, which is a service that shares a host name with
/// the stand-in's service. Such words appear in hello messages and on a stand-in's command line.
pub const PARTNER_PREFIX: &str = "partner=";
/// Maximum number of partner services that a stand-in lists in its first message. A partner is
/// another service that containers reach under the same host name as the stand-in's service.
pub const LISTED_PARTNERS_MAX: usize = 8;
/// Maximum length of a message, in bytes. It fits a [`Message::Hello`] with the longest service
/// name and all ports. That message ends with a list of the other services that share the
/// stand-in's host name, and this list may be cut off.
const MESSAGE_BYTES_MAX: usize = 4096;
/// Listen backlog. It is large because all stand-ins of a host connect at once when a proxy starts.
const LISTEN_BACKLOG: i32 = 1024;

/// A message between a stand-in and the proxy. Each is sent as one packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// First message of the stand-in, with the ports that it has opened already.
    Hello {
        version: u32,
        service: String,
        ports: Vec<(Protocol, u16)>,
        /// Whether the stand-in understands [`Self::Close`], and keeps its end of the connection
        /// open after the proxy has shut down its write half. A stand-in of version 0.4.0 does
        /// neither.
        can_close: bool,
        /// Other services that share a host name with this one.
        partners: Vec<String>,
    },
    /// Asks the stand-in to send the proxy its socket for this port.
    Open((Protocol, u16)),
    /// Asks the stand-in to close this port. There is no reply.
    Close((Protocol, u16)),
    /// Successful reply to [`Self::Open`]. The socket's file descriptor is attached.
    Socket,
    /// Rejects a [`Self::Open`] or [`Self::Hello`], with the reason.
    Refused(String),
    /// Tells the stand-in that its service has a healthy instance, and that the proxy serves all
    /// ports that the stand-in has opened.
    Routed,
    /// Tells the stand-in that its service has had no healthy instance for some time, so that
    /// clients no longer wait for one.
    Down,
}

/// Parses a port such as `5432/tcp`.
pub fn parse_port(text: &str) -> Option<(Protocol, u16)> {
    let (number, protocol) = text.split_once('/')?;
    let number = number.parse().ok().filter(|number| *number != 0)?;
    Some((Protocol::parse(protocol)?, number))
}

/// The inverse of [`parse_port`].
pub fn format_port((protocol, number): (Protocol, u16)) -> String {
    format!("{number}/{}", protocol.as_str())
}

/// Parses a word such as `partner=shop/replica`.
pub fn parse_partner(word: &str) -> Option<String> {
    word.strip_prefix(PARTNER_PREFIX).map(str::to_owned)
}

/// Makes a listening socket drop SYN packets, so that clients keep retransmitting them instead of
/// connecting. Newer kernels require `NET_ADMIN` for this.
///
/// If a handshake that was already in progress completes, its connection inherits the socket
/// filter. The filter must therefore drop nothing but SYNs.
pub fn start_dropping_syns(listener: BorrowedFd<'_>) -> io::Result<()> {
    // Operation codes from linux/bpf_common.h. The packet begins with its TCP header (RFC 9293,
    // 3.1).
    const OP_LOAD_BYTE: u16 = 0x30;
    const OP_JUMP_IF_SET: u16 = 0x45;
    const OP_RETURN: u16 = 0x06;
    const TCP_FLAGS_OFFSET: u32 = 13;
    const TCP_FLAG_SYN: u32 = 0x02;

    SockRef::from(&listener).attach_filter(&[
        SockFilter::new(OP_LOAD_BYTE, 0, 0, TCP_FLAGS_OFFSET),
        SockFilter::new(OP_JUMP_IF_SET, 0, 1, TCP_FLAG_SYN),
        SockFilter::new(OP_RETURN, 0, 0, 0),
        SockFilter::new(OP_RETURN, 0, 0, u32::MAX),
    ])
}

/// Removes the filter that [`start_dropping_syns`] attached, so that the listener accepts
/// connections again. Needs no capability.
pub fn stop_dropping_syns(listener: BorrowedFd<'_>) {
    // Detaching fails only if the socket has no filter, so the error is ignored.
    let _ = SockRef::from(&listener).detach_filter();
}

impl Message {
    /// Parses a packet; `None` for an unknown message, such as one from a newer version.
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(' ').unwrap_or((text, ""));
        let mut words = rest.split(' ');
        Some(match kind {
            "stand-in" => Self::Hello {
                version: words.next()?.parse().ok()?,
                service: words.next()?.to_owned(),
                can_close: words.clone().any(|word| word == SUPPORTS_CLOSE_FLAG),
                partners: words
                    .clone()
                    .filter_map(parse_partner)
                    .take(LISTED_PARTNERS_MAX)
                    .collect(),
                ports: words
                    .filter_map(parse_port)
                    .take(PORTS_PER_STAND_IN_MAX)
                    .collect(),
            },
            "open" => Self::Open(parse_port(words.next()?)?),
            "close" => Self::Close(parse_port(words.next()?)?),
            "socket" => Self::Socket,
            "refused" => Self::Refused(rest.to_owned()),
            "routed" => Self::Routed,
            "down" => Self::Down,
            _ => return None,
        })
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hello {
                version,
                service,
                ports,
                can_close,
                partners,
            } => {
                write!(f, "stand-in {version} {service}")?;
                if *can_close {
                    write!(f, " {SUPPORTS_CLOSE_FLAG}")?;
                }
                for port in ports {
                    write!(f, " {}", format_port(*port))?;
                }
                partners
                    .iter()
                    .try_for_each(|partner| write!(f, " {PARTNER_PREFIX}{partner}"))
            }
            Self::Open(port) => write!(f, "open {}", format_port(*port)),
            Self::Close(port) => write!(f, "close {}", format_port(*port)),
            Self::Socket => f.write_str("socket"),
            Self::Refused(reason) => write!(f, "refused {reason}"),
            Self::Routed => f.write_str("routed"),
            Self::Down => f.write_str("down"),
        }
    }
}

/// Opens the proxy's socket, atomically replacing that of an earlier proxy.
pub fn listen(directory: &Path) -> io::Result<UnixListener> {
    listen_on_socket_file(directory, PROXY_SOCKET_FILE_NAME)
}

pub(super) fn listen_on_socket_file(directory: &Path, name: &str) -> io::Result<UnixListener> {
    std::fs::create_dir_all(directory)?;
    let fresh = directory.join(name).with_extension("new");
    // Remove any leftover from a process that was killed before the rename below.
    let _ = std::fs::remove_file(&fresh);
    let socket = new_seqpacket_socket()?;
    socket.bind(&SockAddr::unix(&fresh)?)?;
    socket.listen(LISTEN_BACKLOG)?;
    // Make the socket world-writable, because root without capabilities could otherwise not open a
    // socket that another user owns. Access is still restricted: the proxy checks each peer's user.
    rustix::fs::chmod(&fresh, rustix::fs::Mode::from_raw_mode(0o666))?;
    rustix::fs::chmod(directory, rustix::fs::Mode::from_raw_mode(0o755))?;
    std::fs::rename(fresh, directory.join(name))?;
    UnixListener::from_std(OwnedFd::from(socket).into())
}

pub(super) fn connect_at(path: &Path) -> io::Result<UnixStream> {
    let socket = new_seqpacket_socket()?;
    socket.connect(&SockAddr::unix(path)?)?;
    UnixStream::from_std(OwnedFd::from(socket).into())
}

fn new_seqpacket_socket() -> io::Result<Socket> {
    Socket::new(Domain::UNIX, Type::SEQPACKET.nonblocking(), None)
}

/// Connection between a stand-in and a proxy. All methods are cancel safe.
#[derive(Debug)]
pub struct StandInChannel(pub UnixStream);

impl StandInChannel {
    /// Connects to the proxy whose socket is in this directory.
    pub fn connect(directory: &Path) -> io::Result<Self> {
        connect_at(&directory.join(PROXY_SOCKET_FILE_NAME)).map(Self)
    }

    pub async fn send(&self, message: &Message, socket: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let text = message.to_string();
        let send = || send_descriptors(self.0.as_fd(), text.as_bytes(), socket.as_slice());
        self.0.async_io(Interest::WRITABLE, send).await
    }

    /// Returns the next known message, with its file descriptor if any. Fails once the peer has
    /// shut down its side.
    pub async fn receive(&self) -> io::Result<(Message, Option<OwnedFd>)> {
        loop {
            let received = self.0.async_io(Interest::READABLE, || self.try_receive());
            if let Some(received) = received.await? {
                return Ok(received);
            }
        }
    }

    fn try_receive(&self) -> io::Result<Option<(Message, Option<OwnedFd>)>> {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let (length, mut descriptors) = receive_descriptors(self.0.as_fd(), &mut buffer)?;
        let message = Message::parse(&String::from_utf8_lossy(&buffer[..length]));
        Ok(message.map(|message| (message, descriptors.pop())))
    }

    /// Whether the peer has closed its socket, rather than only shut down its write half. Tests
    /// this by sending a message that the peer ignores.
    pub fn has_peer_closed(&self) -> bool {
        let sent = SockRef::from(&self.0).send(b"ping");
        sent.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock)
    }

    /// Shuts down the write half, and waits until the peer has done the same.
    pub async fn shut_down_and_wait(&self) {
        // The shutdown fails only if the peer is already gone, so the error is ignored.
        let _ = SockRef::from(&self.0).shutdown(std::net::Shutdown::Write);
        while self.receive().await.is_ok() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_messages_of_version_1_are_read_and_written() {
        let recording = include_str!("../../tests/vectors/stand_in/1.txt");
        let lines = recording.lines().filter(|line| !line.starts_with('#'));
        let released = sys::release_fixtures::distinct_lines_across_releases("stand-in");
        let lines = lines.chain(released.iter().map(String::as_str));
        let mut kinds = std::collections::HashSet::new();
        for text in lines.map(|line| &line[2..]) {
            let message = Message::parse(text).unwrap_or_else(|| panic!("cannot read {text:?}"));
            assert_eq!(message.to_string(), text);
            kinds.insert(std::mem::discriminant(&message));
        }
        assert_eq!(kinds.len(), 7);
    }

    #[test]
    fn additions_of_later_versions_are_skipped() {
        assert_eq!(Message::parse("pause 80/tcp"), None);
        assert_eq!(Message::parse("routed 3"), Some(Message::Routed));
        let hello = Message::parse("stand-in 1 shop/db 9/sctp 0/tcp 53/udp").unwrap();
        assert_eq!(hello.to_string(), "stand-in 1 shop/db 53/udp");
    }
}
