//! Limits on the memory and work that a peer can cause. None of them is negotiated: a peer that
//! needs more is broken or hostile, since the Go programs stay far below.
//!
//! Two rules complement the limits: memory is never reserved for a declared size, only for bytes
//! that are present; and decompression checks its limit while it runs (LZW inflates up to
//! 1365-fold).

/// Total size that all compressed parts of one datagram may inflate to, in bytes.
pub const DECOMPRESSED_PACKET_BYTES_MAX: usize = 128 * 1024;

/// Maximum number of messages read from one datagram, valid or not. The rest is dropped.
pub const MESSAGES_PER_PACKET_MAX: usize = 255;

/// Maximum nesting depth of containers (compound, compress) around a message.
pub const NESTING_DEPTH_MAX: usize = 3;

/// Maximum number of messages plus errors decoded from one datagram: [`MESSAGES_PER_PACKET_MAX`],
/// one error that reports the excess, and one truncation error per enclosing compound.
pub const RESULTS_PER_PACKET_MAX: usize = MESSAGES_PER_PACKET_MAX + 1 + NESTING_DEPTH_MAX;

/// Maximum number of parts written into one compound message. The format allows 255. But Go
/// Sidecar's fork and older HashiCorp versions compute the size of the length table in eight bits,
/// and so misread 128 parts or more.
pub const COMPOUND_PARTS_MAX: usize = 127;

/// Maximum size of one part of a compound message, whose length is a `u16`.
pub const COMPOUND_PART_BYTES_MAX: usize = 65_535;

/// Size that a stream message may inflate to, in bytes.
pub const DECOMPRESSED_STREAM_BYTES_MAX: usize = 40 * 1024 * 1024;

/// Maximum size of an encrypted stream message, from its version byte to its tag.
pub const ENCRYPTED_STREAM_BYTES_MAX: usize = 20 * 1024 * 1024;

/// Maximum length of a label, in bytes.
pub const LABEL_BYTES_MAX: usize = 255;

/// Maximum number of keys in a keyring.
pub const KEYRING_KEYS_MAX: usize = 16;

/// Maximum number of bytes read from one stream.
pub const STREAM_BYTES_MAX: usize = 40 * 1024 * 1024;

/// Maximum number of entries in a push/pull table. A compressed message also may not declare more
/// entries than could fit into it; see [`PUSH_PULL_ENTRY_BYTES_MIN`].
pub const PUSH_PULL_ENTRIES_MAX: usize = 65_536;

/// Minimum size of a valid entry of a push/pull table, in bytes.
pub const PUSH_PULL_ENTRY_BYTES_MIN: usize = 20;

/// Maximum size of the application state in a push/pull, in bytes.
pub const USER_STATE_BYTES_MAX: usize = 20 * 1024 * 1024;

/// Maximum size of one application message on a stream, in bytes.
pub const USER_MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// Maximum length of a node name in any field, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Maximum size of a node's metadata, in bytes.
pub const META_BYTES_MAX: usize = 512;

/// Maximum size of an ack's payload, in bytes.
pub const ACK_PAYLOAD_BYTES_MAX: usize = 512;

/// Maximum length of the text in an error reply, in bytes.
pub const ERROR_TEXT_BYTES_MAX: usize = 4096;

/// Maximum nesting depth of maps and arrays in the value of a msgpack field.
pub const MSGPACK_DEPTH_MAX: usize = 16;

// The complete table and state of a node must fit into the stream that carries them.
const _: () =
    assert!(PUSH_PULL_ENTRIES_MAX * PUSH_PULL_ENTRY_BYTES_MIN < DECOMPRESSED_STREAM_BYTES_MAX);
const _: () = assert!(USER_STATE_BYTES_MAX < DECOMPRESSED_STREAM_BYTES_MAX);
const _: () = assert!(USER_MESSAGE_BYTES_MAX < USER_STATE_BYTES_MAX);
const _: () = assert!(COMPOUND_PARTS_MAX < 128 && MESSAGES_PER_PACKET_MAX <= u8::MAX as usize);
