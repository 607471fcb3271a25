//! The output of a node: datagrams and TCP requests for its driver, and events for the application.

use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;

use super::Member;
#[cfg(doc)]
use super::Node;
use crate::wire::message::Ping;

/// A datagram to send, from the socket that is bound to the advertised port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// Address of the receiver.
    pub to: SocketAddr,
    /// Content of the datagram. `Bytes` is cheap to clone, as one datagram may go to several
    /// members.
    pub bytes: Bytes,
}

/// A request from the node to its driver for work that needs a TCP connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamRequest {
    /// Exchange states with a member or a seed. The driver passes the peer's state to
    /// [`Node::merge_push_pull`], and reports nothing else.
    PushPull {
        /// Address of the receiver.
        to: SocketAddr,
        /// Whether this is an explicit join.
        join: bool,
        /// Whether both full tables must be sent, even if the peer supports exchanges without
        /// tables.
        full: bool,
    },
    /// Send a TCP ping, and report its progress to [`Node::handle_tcp_ping`] before the deadline.
    Ping {
        /// Address of the receiver.
        to: SocketAddr,
        /// The ping message to send.
        ping: Ping,
        /// Time after which an ack is useless.
        deadline: Instant,
    },
    /// Send an application message that is too long for a datagram. The driver reports no result.
    User {
        /// Address of the receiver.
        to: SocketAddr,
        /// Content of the application's message.
        payload: Bytes,
    },
    /// Send application state without a member table, as for a query. The state in the reply
    /// becomes an [`Event::RemoteState`]. The driver reports no failure.
    Fetch {
        /// Address of the receiver.
        to: SocketAddr,
        /// The application's request.
        payload: Bytes,
    },
}

impl StreamRequest {
    /// Returns a request to join a seed, exchanging application states and member tables.
    pub fn join(to: SocketAddr) -> Self {
        Self::PushPull {
            to,
            join: true,
            full: true,
        }
    }

    /// Returns a request for a state exchange in which the member tables may be omitted.
    pub fn push_pull_table_optional(to: SocketAddr) -> Self {
        Self::PushPull {
            to,
            join: false,
            full: false,
        }
    }
}

/// A notification for the application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A member is new or has come back. The first event is the join of the local node.
    Joined(Member),
    /// A live member has changed its metadata or its address.
    Updated(Member),
    /// A member is dead or has left, as its `state` shows.
    Left(Member),
    /// A second live node claims a member's name from another address, and was ignored. This event
    /// is emitted at most once per name in ten seconds.
    Conflict {
        /// The name that both nodes claim.
        name: String,
        /// Address of the member that holds the name.
        existing: SocketAddr,
        /// Address of the ignored node.
        claimed: SocketAddr,
    },
    /// A node at another address has announced the local node's name, and the conflict is being
    /// examined. An [`Event::Conflict`] or an [`Event::Updated`] for the local node follows.
    Contested,
    /// A message from the application of another member.
    Message(Bytes),
    /// The application state of another member, from a state exchange.
    RemoteState {
        /// Bytes as written by the peer's delegate.
        state: Bytes,
        /// Whether the exchange was an explicit join, whichever side started it.
        join: bool,
    },
}
