//! Builds outgoing datagrams and queues them for sending. Also defines the sizes of their parts.

use std::net::SocketAddr;

use bytes::Bytes;

use super::table::MemberEntry;
use super::{Node, Transmit};
use crate::wire::encode_message;
use crate::wire::message::{FailureReport, Message};

/// Size of a compound message's header: its type and its number of parts.
pub(super) const COMPOUND_HEADER_BYTES: usize = 2;
/// Size of the length field that each part adds to a compound message.
pub(super) const PART_OVERHEAD_BYTES: usize = 2;
/// Size of a user message's type byte.
pub(super) const USER_MESSAGE_TYPE_BYTES: usize = 1;

/// Lowest protocol version that supports a checksum in front of a datagram.
pub(super) const CRC_PROTOCOL_VERSION_MIN: u8 = 5;

/// Destination of a datagram, and the features that the receiver supports.
#[derive(Debug, Clone, Copy)]
pub(super) struct GossipTarget {
    pub(super) to: SocketAddr,
    /// Whether the receiver verifies checksums.
    pub(super) crc: bool,
    /// Whether the receiver supports lazy push.
    pub(super) supports_lazy_push: bool,
}

impl Node {
    pub(super) fn gossip_target(&self, entry: &MemberEntry) -> GossipTarget {
        GossipTarget {
            to: entry.addr(),
            crc: entry.versions.protocol_max() >= CRC_PROTOCOL_VERSION_MIN,
            supports_lazy_push: self.supports_lazy_push(entry),
        }
    }

    /// Sends the packet under construction to each of `targets`, and clears it.
    pub(super) fn send_packet_to_targets(&mut self, targets: &[GossipTarget]) {
        let [mut plain, mut checked]: [Option<Bytes>; 2] = [None, None];
        for &GossipTarget { to, crc, .. } in targets {
            if self.exchange_if_udp_blocked(to) {
                continue;
            }
            let cached = if crc { &mut checked } else { &mut plain };
            let bytes = cached
                .get_or_insert_with(|| {
                    self.packet
                        .build_datagram(self.config.compression, crc)
                        .into()
                })
                .clone();
            self.transmits.push_back(Transmit { to, bytes });
        }
        self.packet.clear();
    }

    /// Sends the packet under construction, and clears it.
    pub(super) fn send_packet(&mut self, to: SocketAddr, crc: bool) {
        let bytes = self
            .packet
            .build_datagram(self.config.compression, crc)
            .into();
        self.transmits.push_back(Transmit { to, bytes });
        self.packet.clear();
    }

    /// Sends encoded messages. The caller has checked their count and size.
    pub(super) fn send_datagram(&mut self, to: SocketAddr, parts: &[Bytes], crc: bool) {
        for part in parts {
            let fits = self.packet.push(part);
            debug_assert!(fits, "parts are measured before they are packed");
        }
        self.send_packet(to, crc);
    }

    /// Encodes a suspect message from this node.
    pub(super) fn encode_suspect(&self, name: &str, incarnation: u32) -> Bytes {
        self.encode_for_own_cluster(&Message::Suspect(FailureReport {
            incarnation,
            node: name.to_owned(),
            from: self.config.name.clone(),
        }))
    }

    pub(super) fn encode_for_own_cluster(&self, message: &Message) -> Bytes {
        encode_message(message, &self.config.cluster_name).into()
    }
}
