//! Codec of the memberlist protocol: bytes to messages and back. Pure; it enforces every limit on
//! untrusted input.
//!
//! | module | contents |
//! | --- | --- |
//! | [`message`] | message types |
//! | [`envelope`] | label and encryption, around datagrams and streams |
//! | [`keyring`] | gossip keys |
//! | [`packet`] | one datagram: checksum, compression, compound, message |
//! | [`stream`] | one message on a connection, decoded as its bytes arrive |
//! | [`limits`] | limits on untrusted input |
//! | [`error`] | errors in the bytes of a peer |
//!
//! There is no socket, clock or member table here. This module checks the form of a name; the state
//! machine checks whether such a node exists.
//!
//! The reference is the output of the Go programs: hashicorp/memberlist and the fork that Go
//! Sidecar links. `tests/vectors` contains recordings of both.

pub mod envelope;
pub mod error;
pub mod keyring;
pub mod limits;
pub mod message;
pub mod packet;
pub mod stream;

mod body;
mod lzw;
mod msgpack;
#[cfg(test)]
pub(crate) mod testing;

pub use envelope::{ENVELOPE_OVERHEAD_BYTES, Envelope, SealError, StreamEncryption, StreamSide};
pub use error::WireError;
pub use keyring::{Key, Keyring, KeyringError, NONCE_BYTES, Nonce};
pub use limits::*;
pub use message::*;
pub use packet::{DecodedPacket, PacketBuilder, decode_packet, encode_message, read_packet};
pub use stream::{StreamDecoder, StreamProgress, encode_stream};

/// Filter that drops messages with another cluster name.
///
/// Go Sidecar's memberlist fork writes the cluster name into alive, suspect and dead messages, and
/// into the header of a push/pull. HashiCorp's memberlist does not know the field. Pings, acks and
/// user messages carry no name and always pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNameFilter {
    /// Name of the local cluster. Names are compared byte for byte; an absent name counts as the
    /// empty one.
    pub name: String,
    /// Whether to accept messages without a cluster name, as HashiCorp peers write them. A name
    /// that is present and differs is rejected regardless.
    pub accept_missing: bool,
}

impl ClusterNameFilter {
    /// Whether a message with this cluster name passes. `name` is `None` if the field is missing.
    fn accepts(&self, name: Option<&[u8]>) -> bool {
        match name {
            None => self.accept_missing || self.name.is_empty(),
            Some(name) => name == self.name.as_bytes(),
        }
    }
}

/// Message types, the first byte of a message.
mod type_id {
    pub(super) const PING: u8 = 0;
    pub(super) const INDIRECT_PING: u8 = 1;
    pub(super) const ACK: u8 = 2;
    pub(super) const SUSPECT: u8 = 3;
    pub(super) const ALIVE: u8 = 4;
    pub(super) const DEAD: u8 = 5;
    pub(super) const PUSH_PULL: u8 = 6;
    pub(super) const COMPOUND: u8 = 7;
    pub(super) const USER: u8 = 8;
    pub(super) const COMPRESS: u8 = 9;
    pub(super) const ENCRYPT: u8 = 10;
    pub(super) const NACK: u8 = 11;
    pub(super) const CRC: u8 = 12;
    pub(super) const ERROR: u8 = 13;
    pub(super) const LABEL: u8 = 244;
}
