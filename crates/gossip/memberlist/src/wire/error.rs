//! Errors in the bytes received from a peer. Each variant has its own counter, and the variant's
//! documentation says which part of the input is dropped. No error changes any state, and a retry
//! never helps.
//!
//! Text from the peer is escaped and cut to [`QUOTED_INPUT_CHARS_MAX`] characters.

use std::fmt::Write as _;

use super::limits::{
    ENCRYPTED_STREAM_BYTES_MAX, MESSAGES_PER_PACKET_MAX, MSGPACK_DEPTH_MAX, NESTING_DEPTH_MAX,
};

/// Maximum number of characters of a peer's input that an error message quotes.
pub const QUOTED_INPUT_CHARS_MAX: usize = 64;

/// Reason why input from a peer was dropped.
///
/// If a variant drops a "message", that means the innermost one: the other parts of a compound are
/// kept. On a stream, every error ends the stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The outermost layer is unusable. The whole datagram or stream is dropped.
    #[error("{0}")]
    Framing(#[from] FramingProblem),
    /// The label is wrong or malformed. The whole datagram or stream is dropped.
    #[error("label: {0}")]
    Label(#[from] LabelProblem),
    /// The input is not encrypted as required. The whole datagram or stream is dropped.
    #[error("{0}")]
    Encryption(#[from] EncryptionProblem),
    /// A message's type is unknown, or not allowed at its position. The message is dropped.
    #[error("message type {type_id} is unknown or out of place")]
    UnknownType {
        /// First byte of the message.
        type_id: u8,
    },
    /// A compound part or a decompressed payload has no bytes, and is dropped.
    #[error("message without any byte")]
    EmptyMessage,
    /// A compound's part count or length table is truncated. The whole compound is dropped.
    #[error("compound of {parts} parts has {actual} bytes, its length table needs {expected}")]
    CompoundTable {
        /// Declared count of parts; 0 when the count itself is missing.
        parts: usize,
        /// Size of the count and the table, in bytes.
        expected: usize,
        /// Bytes present after the type.
        actual: usize,
    },
    /// A part of a compound is truncated. It is dropped with all later parts; the earlier parts
    /// were read.
    #[error("compound is cut off {missing} bytes short, {lost} parts lost")]
    CompoundTruncated {
        /// Number of parts dropped.
        lost: usize,
        /// Number of bytes missing from the truncated part.
        missing: usize,
    },
    /// A compressed message cannot be decompressed, and is dropped with all its content.
    #[error("compressed message: {0}")]
    Compression(CompressionProblem),
    /// A container is nested too deeply or compressed twice, and is dropped with all its content.
    #[error("more than {NESTING_DEPTH_MAX} containers or a second compression around one message")]
    Nesting,
    /// A message or push/pull entry is not valid msgpack for its structure, and is dropped.
    #[error("{structure}: {problem}")]
    Msgpack {
        /// Name of the expected Go structure.
        structure: &'static str,
        /// What is wrong with the msgpack data.
        problem: MsgpackProblem,
    },
    /// A message or push/pull entry has a field with an invalid value, and is dropped.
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
    /// A message belongs to another cluster, and is dropped. A push/pull connection is closed
    /// without a reply.
    #[error("{structure} of another cluster: {found}")]
    ClusterMismatch {
        /// Name of the Go structure.
        structure: &'static str,
        /// The received cluster name, quoted, or a note that there is none.
        found: String,
    },
    /// A datagram has too many messages. Those beyond the limit are dropped.
    #[error("more than {MESSAGES_PER_PACKET_MAX} messages in one datagram")]
    TooManyMessages,
    /// The stream as a whole is invalid, and is closed.
    #[error("{0}")]
    Stream(StreamProblem),
}

/// Error in a datagram's outermost framing, such as a bad checksum.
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
    /// A second label follows the first one.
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
    /// The message is shorter than an empty envelope.
    #[error("encrypted message of {actual} bytes, expected at least {expected}")]
    TooShort {
        /// Number of bytes received.
        actual: usize,
        /// Bytes of the shortest envelope of this version.
        expected: usize,
    },
    /// The envelope is longer than the limit for streams.
    #[error("encrypted message of {bytes} bytes, expected at most {ENCRYPTED_STREAM_BYTES_MAX}")]
    TooLarge {
        /// Declared size of the envelope, in bytes.
        bytes: usize,
    },
    /// None of the local keys authenticates the message: it was encrypted with another key or for
    /// another label, or changed in transit.
    #[error("encrypted, but none of this host's gossip keys decrypts it ({keys} tried)")]
    NoKey {
        /// Number of keys tried.
        keys: usize,
    },
    /// The message was decrypted, but has invalid padding (version 0).
    #[error("encrypted message with invalid padding")]
    Padding,
    /// The message was decrypted, but is empty.
    #[error("encrypted message of no bytes")]
    Empty,
}

impl WireError {
    /// Returns the error text to send to a peer whose stream could not be decrypted or
    /// decompressed. Returns `None` for other errors, to which HashiCorp's memberlist does not
    /// reply either. The text never quotes the peer's input.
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
    /// The data contains an LZW code that is not in the decoder's table yet.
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
    /// The data contains `c1`, the only marker that msgpack leaves undefined.
    #[error("marker c1")]
    Reserved,
    /// Too many nested containers.
    #[error("nested deeper than {MSGPACK_DEPTH_MAX}")]
    TooDeep,
    /// A structure starts with this marker instead of a map marker.
    #[error("marker {0:02x}, expected a map")]
    NotAMap(u8),
    /// A structure without fields.
    #[error("map without fields")]
    EmptyMap,
    /// A map key is not a string.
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
    /// The input ends before the message is complete. The input is the stream, or the decompressed
    /// content of a compressed message.
    #[error("stream ends inside a message, after {available} bytes")]
    Truncated {
        /// Number of bytes received.
        available: usize,
    },
    /// Bytes fed after the message was complete or an error was returned.
    #[error("stream already ended")]
    Ended,
}

/// Formats bytes received from a peer for a log line: quoted, escaped, and cut to
/// [`QUOTED_INPUT_CHARS_MAX`] characters.
pub(super) fn quote_for_log(bytes: &[u8]) -> String {
    // A UTF-8 character has at most four bytes, so this prefix contains all characters to be
    // quoted.
    let head = &bytes[..bytes.len().min(4 * QUOTED_INPUT_CHARS_MAX)];
    let text = String::from_utf8_lossy(head);
    let mut quoted = String::from('"');
    for character in text.chars().take(QUOTED_INPUT_CHARS_MAX) {
        quoted.extend(character.escape_debug());
    }
    quoted.push('"');
    if bytes.len() > head.len() || text.chars().nth(QUOTED_INPUT_CHARS_MAX).is_some() {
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
