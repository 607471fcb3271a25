//! SWIM + Lifeguard cluster membership, wire-compatible with HashiCorp memberlist.
//!
//! [`wire`] turns bytes into messages and back, [`node`] is the protocol as a state machine without
//! sockets or clock, `driver` (feature `driver`, on by default) runs it on tokio, and `sim`
//! (feature `sim`) runs whole clusters of it on a virtual network.
#![warn(missing_docs)]

// Lets the unit tests share source files with the integration tests.
#[cfg(test)]
extern crate self as memberlist;

#[cfg(feature = "driver")]
pub mod driver;
pub mod node;
#[cfg(feature = "sim")]
pub mod sim;
pub mod wire;

#[cfg(feature = "driver")]
pub use driver::{
    APP_CONNECTION_FIRST_BYTE, ConnectionPermit, Delegate, Handle, JoinOutcome, KeysInUse,
    NonGossipConnection, NonGossipConnectionSenders, PeerRequestError, PeerRequestErrorKind,
    PortSharingOptions, StartError, Stats, start, start_on_shared_port,
};
pub use node::{
    BroadcastPriority, CLUSTER_NAME_BYTES_MAX, ClusterAffiliation, ClusterId, ClusterIdCodec,
    Config, Event, LostMember, Member, STREAM_USER_MESSAGE_BYTES_MAX, Subnet, TcpOnlyMember,
};
pub use wire::message::{NodeState, ProtocolVersions};
pub use wire::{Key, Keyring, KeyringError};
