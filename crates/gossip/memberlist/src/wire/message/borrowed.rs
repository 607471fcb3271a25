//! Messages that borrow their names and byte strings from the received datagram, so that a node can
//! recognise known content without a copy. This module contains conversions only.

use bytes::Bytes;

use super::{Ack, Alive, FailureReport, IndirectPing, Message, Ping, ReplyAddress};

/// A message that borrows its names and byte strings, usually from a received datagram.
pub type MessageRef<'a> = Message<&'a str, &'a [u8]>;

impl MessageRef<'_> {
    /// Returns an owned copy of the message.
    pub fn into_owned(self) -> Message {
        match self {
            Self::Ping(ping) => Message::Ping(ping.into_owned()),
            Self::IndirectPing(ping) => Message::IndirectPing(ping.into_owned()),
            Self::Ack(ack) => Message::Ack(ack.into_owned()),
            Self::Suspect(suspect) => Message::Suspect(suspect.into_owned()),
            Self::Alive(alive) => Message::Alive(alive.into_owned()),
            Self::Dead(dead) => Message::Dead(dead.into_owned()),
            Self::User(content) => Message::User(Bytes::copy_from_slice(content)),
            Self::Nack(nack) => Message::Nack(nack),
        }
    }
}

impl ReplyAddress<&str> {
    fn into_owned(self) -> ReplyAddress {
        ReplyAddress {
            addr: self.addr,
            port: self.port,
            node: self.node.to_owned(),
        }
    }
}

impl Ping<&str> {
    pub(in crate::wire) fn into_owned(self) -> Ping {
        Ping {
            seq_no: self.seq_no,
            node: self.node.to_owned(),
            source: self.source.map(ReplyAddress::into_owned),
        }
    }
}

impl IndirectPing<&str> {
    fn into_owned(self) -> IndirectPing {
        IndirectPing {
            seq_no: self.seq_no,
            target: self.target,
            port: self.port,
            node: self.node.to_owned(),
            nack: self.nack,
            source: self.source.map(ReplyAddress::into_owned),
        }
    }
}

impl Ack<&[u8]> {
    pub(in crate::wire) fn into_owned(self) -> Ack {
        Ack {
            seq_no: self.seq_no,
            payload: Bytes::copy_from_slice(self.payload),
        }
    }
}

impl FailureReport<&str> {
    pub(crate) fn into_owned(self) -> FailureReport {
        FailureReport {
            incarnation: self.incarnation,
            node: self.node.to_owned(),
            from: self.from.to_owned(),
        }
    }
}

impl Alive<&str, &[u8]> {
    pub(crate) fn into_owned(self) -> Alive {
        Alive {
            incarnation: self.incarnation,
            node: self.node.to_owned(),
            addr: self.addr,
            port: self.port,
            meta: Bytes::copy_from_slice(self.meta),
            versions: self.versions,
        }
    }
}
