//! Errors in the bytes of a peer. Each variant has its own counter; its documentation names the
//! dropped part. No error changes any state, and a retry never helps.
//!
//! Text from the peer is escaped and cut to [`QUOTE_CHARS_MAX`] characters.

use std::fmt::Write as _;

use super::limits::{
    CONTAINER_DEPTH_MAX, MESSAGES_PER_PACKET_MAX, MSGPACK_DEPTH_MAX, SEALED_STREAM_BYTES_MAX,
};

/// Maximum number of a peer's characters repeated in an error.
pub const QUOTE_CHARS_MAX: usize = 64;

/// Reason for dropping bytes of a peer.
///
/// "Message" is the smallest enclosing one: the other parts of a compound are kept. On a stream,
/// every error ends the stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// Dropped: the whole datagram (on a stream, the stream). Its outermost layer is unusable.
    #[error("{0}")]
    Framing(#[from] FramingProblem),
    /// Dropped: the whole datagram (on a stream, the stream). It has another label.
    #[error("label: {0}")]
    Label(#[from] LabelProblem),
    /// Dropped: the whole datagram (on a stream, the stream). It is not encrypted as required.
    #[error("{0}")]
    Encryption(#[from] EncryptionProblem),
    /// Dropped: the message. Its type is unknown, or not allowed at its position.
    #[error("message type {type_id} is unknown or out of place")]
    UnknownType {
        /// First byte of the message.
        type_id: u8,
    },
    /// Dropped: the message, which has no bytes (a compound part, a decompressed payload).
    #[error("message without any byte")]
    EmptyMessage,
    /// Dropped: the whole compound. Its count or its table of lengths is cut off.
    #[error("compound of {parts} parts has {actual} bytes, its length table needs {expected}")]
    CompoundTable {
        /// Declared count of parts; 0 when the count itself is missing.
        parts: usize,
        /// Size of the count and the table, in bytes.
        expected: usize,
        /// Bytes present after the type.
        actual: usize,
    },
    /// Dropped: the last `lost` parts of a compound, the first of which is cut off. The parts
    /// before them were read.
    #[error("compound is cut off {missing} bytes short, {lost} parts lost")]
    CompoundTruncated {
        /// Parts dropped.
        lost: usize,
        /// Bytes the first lost part lacks.
        missing: usize,
    },
    /// Dropped: the compressed message and all in it.
    #[error("compressed message: {0}")]
    Compression(CompressionProblem),
    /// Dropped: the container that exceeds the maximum depth, and all in it.
    #[error(
        "more than {CONTAINER_DEPTH_MAX} containers or a second compression around one message"
    )]
    Nesting,
    /// Dropped: the message, or the entry of a push/pull table. It is not valid msgpack for the
    /// structure.
    #[error("{structure}: {problem}")]
    Msgpack {
        /// Name of the expected Go structure.
        structure: &'static str,
        /// Cause.
        problem: MsgpackProblem,
    },
    /// Dropped: the message, or the entry of a push/pull table. A field has an invalid value.
    #[error("{structure}.{field} is {value}, expected {expected}")]
    FieldInvalid {
        /// Name of the Go structure.
        structure: &'static str,
        /// Name of the field.
        field: &'static str,
        /// The value in readable form.
        value: String,
        /// Accepted values.
        expected: &'static str,
    },
    /// Dropped: the message; a push/pull is closed without a reply. It belongs to another cluster.
    #[error("{structure} of another cluster: {found}")]
    ClusterMismatch {
        /// Name of the Go structure.
        structure: &'static str,
        /// The quoted name, or a note that there is none.
        found: String,
    },
    /// Dropped: everything after the last message read of this datagram.
    #[error("more than {MESSAGES_PER_PACKET_MAX} messages in one datagram")]
    TooManyMessages,
    /// Dropped: the stream.
    #[error("{0}")]
    Stream(StreamProblem),
}

/// Error in the outermost layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FramingProblem {
    /// The datagram has no bytes.
    #[error("empty datagram")]
    Empty,
    /// A checksum without a message.
    #[error("checksum without a message")]
    CrcEmpty,
    /// The checksum does not match the bytes after it.
    #[error("checksum {declared:08x} but the message has {computed:08x}")]
    CrcMismatch {
        /// Checksum sent by the peer.
        declared: u32,
        /// Checksum computed from the received bytes.
        computed: u32,
    },
}

/// Error in a label.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelProblem {
    /// The label is cut off or has length 0.
    #[error("malformed")]
    Malformed,
    /// There is no label, but one is configured.
    #[error("missing, expected this host's label")]
    Missing,
    /// The label differs from the configured one, which may be none.
    #[error("{found}, expected this host's label")]
    Other {
        /// The received label, quoted.
        found: String,
    },
    /// A label inside a label.
    #[error("a second one")]
    Second,
}

/// Error in an encryption envelope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EncryptionProblem {
    /// The message is encrypted, but no key is configured.
    #[error("encrypted, but no gossip key is configured here")]
    NotConfigured,
    /// The message is not encrypted, but encryption is required.
    #[error("not encrypted, but only encrypted gossip is accepted here")]
    Plaintext,
    /// Unknown version of the envelope.
    #[error("encryption version {0}, expected 0 or 1")]
    Version(u8),
    /// Shorter than an envelope without content.
    #[error("encrypted message of {actual} bytes, expected at least {expected}")]
    TooShort {
        /// Bytes present.
        actual: usize,
        /// Bytes of the shortest envelope of this version.
        expected: usize,
    },
    /// Longer than an envelope on a stream may be.
    #[error("encrypted message of {bytes} bytes, expected at most {SEALED_STREAM_BYTES_MAX}")]
    TooLarge {
        /// Bytes declared.
        bytes: usize,
    },
    /// None of the local keys authenticates the message: it was encrypted with another key or for
    /// another label, or changed in transit.
    #[error("encrypted, but none of this host's gossip keys decrypts it ({keys} tried)")]
    NoKey {
        /// Keys tried.
        keys: usize,
    },
    /// Authentic, but with invalid padding (version 0).
    #[error("encrypted message with invalid padding")]
    Padding,
    /// Authentic, but without content.
    #[error("encrypted message of no bytes")]
    Empty,
}

impl WireError {
    /// Returns the error reply to a peer on a stream, if its envelope could not be read.
    /// HashiCorp's memberlist replies in exactly these cases and leaves later errors unanswered.
    /// The text never repeats input of the peer.
    pub fn error_reply_text(&self) -> Option<&'static str> {
        match self {
            Self::Encryption(EncryptionProblem::NotConfigured) => {
                Some("remote state is encrypted and encryption is not configured")
            }
            Self::Encryption(EncryptionProblem::Plaintext) => {
                Some("encryption is configured but remote state is not encrypted")
            }
            Self::Encryption(_) => Some("failed to decrypt remote state"),
            Self::Compression(_) | Self::EmptyMessage => Some("failed to decompress remote state"),
            _ => None,
        }
    }
}

/// Error in a compressed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CompressionProblem {
    /// The algorithm is not LZW, the only one defined.
    #[error("algorithm {0}, expected 0 (LZW)")]
    Algorithm(u8),
    /// A code that is not in the table yet.
    #[error("invalid LZW code")]
    InvalidCode,
    /// The end code is missing.
    #[error("LZW data ends without an end code")]
    NoEnd,
    /// The message inflates beyond the limit.
    #[error("inflates beyond {max} bytes")]
    TooLarge {
        /// The limit, in bytes.
        max: usize,
    },
}

/// Error in msgpack data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MsgpackProblem {
    /// A value runs past the end of the input.
    #[error("input ends inside a value")]
    Truncated,
    /// The only marker that msgpack leaves undefined.
    #[error("marker c1")]
    Reserved,
    /// Too many nested containers.
    #[error("nested deeper than {MSGPACK_DEPTH_MAX}")]
    TooDeep,
    /// A structure must be a map.
    #[error("marker {0:02x}, expected a map")]
    NotAMap(u8),
    /// A structure without fields.
    #[error("map without fields")]
    EmptyMap,
    /// A key must be a string.
    #[error("key is {0}, expected a string")]
    Key(String),
    /// A field of the wrong type, or a number out of its range.
    #[error("field {field} is {found}, expected {expected}")]
    Type {
        /// Name of the field.
        field: &'static str,
        /// Type or value found.
        found: String,
        /// Expected type or range.
        expected: &'static str,
    },
}

/// Error that affects a stream as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamProblem {
    /// The stream has more bytes than one message may have.
    #[error("stream message is longer than {max} bytes")]
    TooLarge {
        /// The limit, in bytes.
        max: usize,
    },
    /// A declared count or length outside its range.
    #[error("{field} is {value}, expected 0 to {max}")]
    Length {
        /// Name of the field.
        field: &'static str,
        /// Declared value.
        value: i64,
        /// Largest accepted value.
        max: usize,
    },
    /// The stream, or the compressed message in it, ends inside the message.
    #[error("stream ends inside a message, after {available} bytes")]
    Truncated {
        /// Bytes present.
        available: usize,
    },
    /// Bytes fed after the message was complete or an error was returned.
    #[error("stream already ended")]
    Ended,
}

/// Formats the bytes of a peer for a log line.
pub(super) fn quote_for_log(bytes: &[u8]) -> String {
    // A character has at most four bytes, so the head is always sufficient.
    let head = &bytes[..bytes.len().min(4 * QUOTE_CHARS_MAX)];
    let text = String::from_utf8_lossy(head);
    let mut quoted = String::from('"');
    for character in text.chars().take(QUOTE_CHARS_MAX) {
        quoted.extend(character.escape_debug());
    }
    quoted.push('"');
    if bytes.len() > head.len() || text.chars().nth(QUOTE_CHARS_MAX).is_some() {
        // Writing to a string cannot fail.
        let _ = write!(quoted, "… ({} bytes)", bytes.len());
    }
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_escaped_and_short() {
        assert_eq!(quote_for_log(b"node-a"), "\"node-a\"");
        assert_eq!(
            quote_for_log(b"a\x1b[2J\n\xff"),
            "\"a\\u{1b}[2J\\n\u{fffd}\""
        );
        let long = quote_for_log(&[b'x'; 100_000]);
        assert!(
            long.len() < 100 && long.ends_with("(100000 bytes)"),
            "{long}"
        );
        assert!(quote_for_log(&[b'x'; 65]).contains("65 bytes"));
    }
}
