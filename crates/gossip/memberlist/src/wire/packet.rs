//! Codec for one datagram.
//!
//! ```text
//! [ checksum ] [ compression ] [ compound ] message…
//! ```
//!
//! Label and encryption, which may surround these layers, are removed before ([`super::envelope`]).
//! The decoder opens at most three containers around a message, of which one may be a compression;
//! the encoder writes at most compress(compound(message)). The crate's private `body` module
//! decodes the messages; this module does not interpret them.

use super::{
    ClusterNameFilter, body,
    error::{FramingProblem, LabelProblem, WireError},
    limits::{
        COMPOUND_PART_BYTES_MAX, COMPOUND_PARTS_MAX, DECOMPRESSED_PACKET_BYTES_MAX,
        MESSAGES_PER_PACKET_MAX, NESTING_DEPTH_MAX,
    },
    lzw,
    message::{Message, MessageRef},
    type_id,
};

/// Size of the checksum header: one type byte and a four-byte CRC.
const CRC_HEADER_BYTES: usize = 5;

/// The messages and errors decoded from one datagram.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DecodedPacket {
    /// The valid messages, in order.
    pub messages: Vec<Message>,
    /// Errors of the dropped messages, in order; at most a few hundred.
    pub errors: Vec<WireError>,
}

/// Decodes every message of a datagram whose label and encryption have been removed.
///
/// An invalid part does not affect the others. This function never panics. It keeps no more in
/// memory than the datagram and [`DECOMPRESSED_PACKET_BYTES_MAX`] of decompressed data.
pub fn decode_packet(datagram: &[u8], filter: &ClusterNameFilter) -> DecodedPacket {
    let mut messages = Vec::new();
    let errors = read_packet(datagram, filter, |message| {
        messages.push(message.into_owned());
    });
    DecodedPacket { messages, errors }
}

/// Like [`decode_packet`], but passes each valid message to `take` as soon as it is read, without
/// copying. Returns the errors of the dropped messages.
pub fn read_packet(
    datagram: &[u8],
    filter: &ClusterNameFilter,
    take: impl FnMut(MessageRef<'_>),
) -> Vec<WireError> {
    let mut opener = PacketReader {
        filter,
        inflate_budget: DECOMPRESSED_PACKET_BYTES_MAX,
        taken: 0,
        take,
        errors: Vec::new(),
    };
    match strip_checksum(datagram) {
        Ok(message) => opener.read_message(message, 0, false),
        Err(error) => opener.errors.push(error),
    }
    opener.errors
}

/// Verifies and removes the datagram's checksum, if it has one. A checksum is optional in every
/// protocol version.
fn strip_checksum(datagram: &[u8]) -> Result<&[u8], WireError> {
    match datagram {
        [] => Err(FramingProblem::Empty.into()),
        // The envelope layer has already removed the first label, so this must be a second one.
        [type_id::LABEL, ..] => Err(LabelProblem::Second.into()),
        [type_id::CRC, a, b, c, d, message @ ..] => {
            let declared = u32::from_be_bytes([*a, *b, *c, *d]);
            let computed = crc32fast::hash(message);
            if message.is_empty() {
                Err(FramingProblem::CrcEmpty.into())
            } else if declared != computed {
                Err(FramingProblem::CrcMismatch { declared, computed }.into())
            } else {
                Ok(message)
            }
        }
        message => Ok(message),
    }
}

struct PacketReader<'a, Take> {
    filter: &'a ClusterNameFilter,
    /// Remaining budget for decompressed data, in bytes. All compressed parts of the datagram share
    /// it.
    inflate_budget: usize,
    /// Number of messages and errors so far.
    taken: usize,
    take: Take,
    errors: Vec<WireError>,
}

impl<Take: FnMut(MessageRef<'_>)> PacketReader<'_, Take> {
    /// Decodes a message or container. `depth` is the number of containers around `message`.
    fn read_message(&mut self, message: &[u8], depth: usize, compressed: bool) {
        if self.taken == MESSAGES_PER_PACKET_MAX {
            // This is reported only once, because `record_error` raises `taken` above the maximum.
            self.record_error(WireError::TooManyMessages);
        }
        if self.taken > MESSAGES_PER_PACKET_MAX {
            return;
        }
        let Some((&type_id, content)) = message.split_first() else {
            return self.record_error(WireError::EmptyMessage);
        };
        let container = matches!(type_id, type_id::COMPOUND | type_id::COMPRESS);
        if container && depth == NESTING_DEPTH_MAX || type_id == type_id::COMPRESS && compressed {
            return self.record_error(WireError::Nesting);
        }
        match type_id {
            type_id::COMPOUND => self.read_compound(content, depth, compressed),
            type_id::COMPRESS => match self.inflate(content) {
                Ok(inner) => self.read_message(&inner, depth + 1, true),
                Err(error) => self.record_error(error),
            },
            _ => match decode_message(type_id, content, self.filter) {
                Ok(message) => {
                    self.taken += 1;
                    (self.take)(message);
                }
                Err(error) => self.record_error(error),
            },
        }
    }

    fn read_compound(&mut self, content: &[u8], depth: usize, compressed: bool) {
        let parts = content.first().map_or(0, |parts| usize::from(*parts));
        let expected = 1 + 2 * parts;
        let Some((table, mut rest)) = content.split_at_checked(expected) else {
            let actual = content.len();
            return self.record_error(WireError::CompoundTable {
                parts,
                expected,
                actual,
            });
        };
        for (index, length) in table[1..].as_chunks().0.iter().enumerate() {
            let length = usize::from(u16::from_be_bytes(*length));
            let Some((part, after)) = rest.split_at_checked(length) else {
                let (lost, missing) = (parts - index, length - rest.len());
                return self.record_error(WireError::CompoundTruncated { lost, missing });
            };
            rest = after;
            self.read_message(part, depth + 1, compressed);
        }
    }

    fn inflate(&mut self, content: &[u8]) -> Result<Vec<u8>, WireError> {
        let data = body::decode_compression_wrapper(content)?;
        lzw::decompress(data, &mut self.inflate_budget).map_err(WireError::Compression)
    }

    fn record_error(&mut self, error: WireError) {
        self.taken += 1;
        self.errors.push(error);
    }
}

fn decode_message<'a>(
    type_id: u8,
    content: &'a [u8],
    filter: &ClusterNameFilter,
) -> Result<MessageRef<'a>, WireError> {
    match type_id {
        type_id::PING => body::decode_ping(content).map(Message::Ping),
        type_id::INDIRECT_PING => body::decode_indirect_ping(content).map(Message::IndirectPing),
        type_id::ACK => body::decode_ack(content).map(Message::Ack),
        type_id::SUSPECT => {
            body::decode_failure_report("suspect", content, filter).map(Message::Suspect)
        }
        type_id::ALIVE => body::decode_alive(content, filter).map(Message::Alive),
        type_id::DEAD => body::decode_failure_report("dead", content, filter).map(Message::Dead),
        type_id::USER => Ok(Message::User(content)),
        type_id::NACK => body::decode_nack(content).map(Message::Nack),
        _ => Err(WireError::UnknownType { type_id }),
    }
}

/// Encodes one message for a [`PacketBuilder`] or for a datagram of its own.
///
/// Alive, suspect and dead carry `cluster_name`, even if it is empty.
///
/// # Panics
///
/// In debug builds, when the message would harm Go peers: a node alive at incarnation 0, or another
/// node suspect or dead at incarnation `u32::MAX`, which it could not refute.
pub fn encode_message(message: &Message, cluster_name: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(128);
    write_message(&mut out, message, cluster_name);
    out
}

fn write_message<Name: AsRef<str>, Octets: AsRef<[u8]>>(
    out: &mut Vec<u8>,
    message: &Message<Name, Octets>,
    cluster_name: &str,
) {
    match message {
        Message::Ping(ping) => {
            out.push(type_id::PING);
            body::encode_ping(out, ping);
        }
        Message::IndirectPing(ping) => {
            out.push(type_id::INDIRECT_PING);
            body::encode_indirect_ping(out, ping);
        }
        Message::Ack(ack) => {
            out.push(type_id::ACK);
            body::encode_ack(out, ack);
        }
        Message::Suspect(report) => {
            out.push(type_id::SUSPECT);
            body::encode_failure_report(out, cluster_name, report);
        }
        Message::Alive(alive) => {
            out.push(type_id::ALIVE);
            body::encode_alive(out, cluster_name, alive);
        }
        Message::Dead(report) => {
            out.push(type_id::DEAD);
            body::encode_failure_report(out, cluster_name, report);
        }
        Message::User(content) => {
            out.push(type_id::USER);
            out.extend_from_slice(content.as_ref());
        }
        Message::Nack(nack) => {
            out.push(type_id::NACK);
            body::encode_nack(out, nack);
        }
    }
}

/// Compresses `message` and prepends the type byte.
pub(super) fn wrap_compressed(message: &[u8]) -> Vec<u8> {
    debug_assert!(
        !message.is_empty(),
        "the fork crashes on an empty compressed message"
    );
    let mut out = vec![type_id::COMPRESS];
    body::encode_compression_wrapper(&mut out, &lzw::compress(message));
    out
}

/// Packets up to this size are never compressed, because they cannot shrink. Even if all their
/// bytes were equal, the compression header and the nine-bit LZW codes would take at least as much
/// space.
const INCOMPRESSIBLE_BYTES_MAX: usize = 22;

/// Packs encoded messages into one datagram.
///
/// It rejects messages that Go peers would misread and enforces no other limit: the caller must
/// keep the datagram small, see [`size_bytes`](Self::size_bytes).
#[derive(Debug, Clone, Default)]
pub struct PacketBuilder {
    /// The compound message's length table, with two bytes per part.
    lengths: Vec<u8>,
    /// The encoded parts, concatenated.
    parts: Vec<u8>,
    compressor: lzw::Compressor,
}

impl PacketBuilder {
    /// Creates an empty packet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds an encoded message. Returns `false` and changes nothing if the message is empty or
    /// longer than [`COMPOUND_PART_BYTES_MAX`], or if the packet already has [`COMPOUND_PARTS_MAX`]
    /// messages.
    pub fn push(&mut self, message: &[u8]) -> bool {
        self.push_message_written_by(|parts| parts.extend_from_slice(message))
    }

    /// Encodes a message as [`encode_message`] does, and adds it. Returns the same as
    /// [`push`](Self::push).
    pub fn push_message(&mut self, message: &MessageRef<'_>, cluster_name: &str) -> bool {
        self.push_message_written_by(|parts| write_message(parts, message, cluster_name))
    }

    fn push_message_written_by(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let before = self.parts.len();
        write(&mut self.parts);
        match u16::try_from(self.parts.len() - before) {
            Ok(length @ 1..) if self.len() < COMPOUND_PARTS_MAX => {
                self.lengths.extend_from_slice(&length.to_be_bytes());
                true
            }
            _ => {
                self.parts.truncate(before);
                false
            }
        }
    }

    /// Returns the number of messages.
    pub fn len(&self) -> usize {
        self.lengths.len() / 2
    }

    /// Whether the packet has no messages.
    pub fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// Returns the current size of the datagram in bytes, without compression and checksum. For
    /// several messages, this includes the compound's 2-byte header and a 2-byte length per
    /// message.
    pub fn size_bytes(&self) -> usize {
        match self.len() {
            0 | 1 => self.parts.len(),
            _ => 2 + self.lengths.len() + self.parts.len(),
        }
    }

    /// Returns the bytes of the datagram. A single message is sent as it is, and several are
    /// wrapped in a compound message.
    ///
    /// If `compress` is set, the datagram is compressed, provided that this makes it shorter. If
    /// `crc` is set, a checksum is added, which only peers of protocol version 5 understand. If no
    /// message was added, the result is empty and must not be sent.
    pub fn build_datagram(&mut self, compress: bool, crc: bool) -> Vec<u8> {
        if self.is_empty() {
            return Vec::new();
        }
        let crc_bytes = if crc { CRC_HEADER_BYTES } else { 0 };
        let mut packet = Vec::with_capacity(self.size_bytes() + crc_bytes);
        if crc {
            packet.extend_from_slice(&[type_id::CRC, 0, 0, 0, 0]);
        }
        let start = packet.len();
        if self.len() > 1 {
            // The count fits into a byte: there are COMPOUND_PARTS_MAX at most.
            packet.extend_from_slice(&[type_id::COMPOUND, self.len() as u8]);
            packet.extend_from_slice(&self.lengths);
        }
        packet.extend_from_slice(&self.parts);
        let plain = packet.len() - start;
        if compress && plain > INCOMPRESSIBLE_BYTES_MAX {
            let compressed = self.compressor.compress(&packet[start..]);
            if body::compression_overhead_bytes(compressed.len()) + compressed.len() < plain {
                packet.truncate(start);
                packet.push(type_id::COMPRESS);
                body::encode_compression_wrapper(&mut packet, compressed);
                packet.shrink_to_fit();
            }
        }
        if crc {
            let sum = crc32fast::hash(&packet[start..]);
            packet[1..start].copy_from_slice(&sum.to_be_bytes());
        }
        packet
    }

    /// Removes all messages. Keeps the memory for the next packet.
    pub fn clear(&mut self) {
        self.lengths.clear();
        self.parts.clear();
    }
}

const _: () = assert!(COMPOUND_PART_BYTES_MAX == u16::MAX as usize);

#[cfg(test)]
mod tests;
