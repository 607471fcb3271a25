//! Message types of the memberlist protocol. For their encoding see [`packet`](super::packet) and
//! [`stream`](super::stream).
//!
//! Names and byte strings are owned by default; [`MessageRef`] borrows them from a datagram.
//!
//! Field names and meanings follow the Go structures of hashicorp/memberlist and of the fork that
//! Go Sidecar links (which adds a cluster name to alive, suspect, dead and the push/pull header).

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;

mod borrowed;

pub use borrowed::MessageRef;

/// Raw IP address bytes exactly as a peer wrote them: 4 bytes, or 16 bytes (IPv6 or v4-mapped).
///
/// Go compares these bytes, not the address that they represent, so a re-gossiped message must
/// carry exactly the received bytes. Compare with [`RawIp::ip`], store and re-send the raw form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RawIp {
    /// Four bytes, network order.
    V4([u8; 4]),
    /// Sixteen bytes, network order; may be a v4-mapped IPv4 address.
    V16([u8; 16]),
}

impl RawIp {
    /// Returns the address; a v4-mapped address becomes IPv4.
    pub fn ip(self) -> IpAddr {
        match self {
            Self::V4(bytes) => IpAddr::from(bytes),
            Self::V16(bytes) => IpAddr::from(bytes).to_canonical(),
        }
    }

    /// Returns the bytes as sent on the wire.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::V4(bytes) => bytes,
            Self::V16(bytes) => bytes,
        }
    }

    /// Returns `None` unless `bytes` is 4 or 16 long.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
            return Some(Self::V4(v4));
        }
        <[u8; 16]>::try_from(bytes).ok().map(Self::V16)
    }
}

impl From<IpAddr> for RawIp {
    fn from(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(v4) => Self::V4(v4.octets()),
            IpAddr::V6(v6) => Self::V16(v6.octets()),
        }
    }
}

/// A node's six version bytes: the minimum, maximum and current version of the memberlist protocol,
/// then the same three for the application's (delegate) protocol. Go calls them `PMin PMax PCur
/// DMin DMax DCur`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProtocolVersions(pub [u8; 6]);

impl ProtocolVersions {
    /// The versions of this implementation. It understands protocol versions 1 to 5 and speaks
    /// version 2. Its delegate versions are all 0.
    pub const SUPPORTED: Self = Self([1, 5, 2, 0, 0, 0]);

    /// Highest protocol version that the node understands. Optional features depend on it.
    pub fn protocol_max(self) -> u8 {
        self.0[1]
    }
}

/// Address to which the sender of a ping wants the ack sent. Only HashiCorp's memberlist 0.2 and
/// later includes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplyAddress<Name = String> {
    /// Advertised address of the requester.
    pub addr: RawIp,
    /// Advertised port of the requester.
    pub port: u16,
    /// Name of the requester; may be empty.
    pub node: Name,
}

/// A ping (message type 0): asks a node to confirm with an ack that it is alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ping<Name = String> {
    /// Sequence number chosen by the prober and returned in the ack.
    pub seq_no: u32,
    /// Name of the probed node; empty matches any.
    pub node: Name,
    /// Address and name of the sender, if included.
    pub source: Option<ReplyAddress<Name>>,
}

impl<Name> Ping<Name> {
    /// Creates a ping for the node named `node`. It has no reply address, so the ack goes to the
    /// address that the ping came from.
    pub fn new(seq_no: u32, node: Name) -> Self {
        Self {
            seq_no,
            node,
            source: None,
        }
    }
}

/// Request to probe another node on the sender's behalf (type 1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndirectPing<Name = String> {
    /// The requester's sequence number.
    pub seq_no: u32,
    /// Address of the node to probe.
    pub target: RawIp,
    /// Port of the node to probe; 0 means the relay's own bind port.
    pub port: u16,
    /// Name of the node to probe.
    pub node: Name,
    /// Whether the requester wants a nack when the target does not answer.
    pub nack: bool,
    /// Address and name of the sender, if included.
    pub source: Option<ReplyAddress<Name>>,
}

/// Response to a ping (type 2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack<Octets = Bytes> {
    /// Sequence number of the answered request.
    pub seq_no: u32,
    /// Opaque payload; empty when the peer sent nil (Serf puts a network coordinate here).
    pub payload: Octets,
}

/// A nack (message type 11): a member that relayed a ping reports that the target did not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Nack {
    /// Sequence number of the answered indirect ping.
    pub seq_no: u32,
}

/// An alive message (type 4): announces that a node is alive, with its address and metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alive<Name = String, Octets = Bytes> {
    /// The node's incarnation number, which it raises to refute a suspicion or announce a change.
    /// At least 1.
    pub incarnation: u32,
    /// Name of the node.
    pub node: Name,
    /// Advertised address, as the node wrote it.
    pub addr: RawIp,
    /// Advertised port; 0 means the receiver's own bind port.
    pub port: u16,
    /// Opaque metadata, at most 512 bytes.
    pub meta: Octets,
    /// Protocol versions.
    pub versions: ProtocolVersions,
}

/// Content of the messages suspect (type 3) and dead (type 5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureReport<Name = String> {
    /// Incarnation of the accused node.
    pub incarnation: u32,
    /// Name of the accused node.
    pub node: Name,
    /// Name of the accuser. In a leave message, this is the leaving node's own name; Go Sidecar's
    /// fork leaves it empty instead.
    pub from: Name,
}

impl FailureReport {
    /// The leave message of a node.
    pub(crate) fn leave(node: &str, incarnation: u32) -> Self {
        Self {
            incarnation,
            node: node.to_owned(),
            from: node.to_owned(),
        }
    }
}

/// One message of a datagram, after any compound and compression wrappers have been removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message<Name = String, Octets = Bytes> {
    /// Direct probe (type 0).
    Ping(Ping<Name>),
    /// Request to probe another node (type 1).
    IndirectPing(IndirectPing<Name>),
    /// Response to a ping (type 2).
    Ack(Ack<Octets>),
    /// Type 3: the node may be dead.
    Suspect(FailureReport<Name>),
    /// Announcement that a node is alive (type 4).
    Alive(Alive<Name, Octets>),
    /// Type 5: the node is dead. If the node sends this about itself, it is leaving.
    Dead(FailureReport<Name>),
    /// Type 8: opaque bytes for the application.
    User(Octets),
    /// A relay's report that its target did not respond (type 11).
    Nack(Nack),
}

/// State of a node in a push/pull table, numbered as on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum NodeState {
    /// The node is alive (0).
    Alive,
    /// The node is suspected of having failed (1).
    Suspect,
    /// The node was declared dead (2).
    Dead,
    /// The node has left gracefully (3). Only HashiCorp 0.1.6 and later know this state.
    Left,
}

/// One row of the member table that is sent in a push/pull (state exchange).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushPullEntry {
    /// Name of the node.
    pub name: String,
    /// Advertised address, as the node wrote it.
    pub addr: RawIp,
    /// Advertised port; 0 means the receiver's own bind port.
    pub port: u16,
    /// Opaque metadata, at most 512 bytes.
    pub meta: Bytes,
    /// The node's incarnation in the sender's table.
    pub incarnation: u32,
    /// The node's state in the sender's table.
    pub state: NodeState,
    /// Protocol versions.
    pub versions: ProtocolVersions,
}

/// The message that one side sends in a push/pull (state exchange): its whole member table and its
/// application state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PushPull {
    /// Whether the exchange is an explicit join. The responder echoes this flag.
    pub join: bool,
    /// Every entry of the sender's table that passed validation.
    pub nodes: Vec<PushPullEntry>,
    /// Opaque application state; empty means none.
    pub user_state: Bytes,
}

/// A complete message on a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamMessage {
    /// Type 0: a ping over TCP, the fallback when UDP pings get no ack.
    Ping(Ping),
    /// Type 2: the ack for a TCP ping.
    Ack(Ack),
    /// Type 6: state exchange.
    PushPull(PushPull),
    /// Type 8: reliable application message.
    User(Bytes),
    /// Type 13: why the peer rejected the request.
    Error(String),
}

/// Combines a raw IP address and a port, as found in messages, into a socket address.
pub fn socket_addr(addr: RawIp, port: u16) -> SocketAddr {
    SocketAddr::new(addr.ip(), port)
}
