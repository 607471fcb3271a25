//! Limits on the memory and work that a peer can cause. None of them is negotiated: a peer that
//! needs more is broken or hostile, since the Go programs stay far below.
//!
//! Two rules complement the limits: memory is never reserved for a declared size, only for bytes
//! that are present; and decompression checks its limit while it runs (LZW inflates up to
//! 1365-fold).

/// Total size that all compressed parts of one datagram may inflate to, in bytes.
pub const DECOMPRESSED_PACKET_BYTES_MAX: usize = 128 * 1024;

/// Messages read from one datagram, valid and invalid ones; the rest is dropped.
pub const MESSAGES_PER_PACKET_MAX: usize = 255;

/// Containers (compound, compress) around a message.
pub const CONTAINER_DEPTH_MAX: usize = 3;

/// Maximum number of messages and errors of one datagram. Beyond [`MESSAGES_PER_PACKET_MAX`], one error reports the excess,
/// and each compound that is open then may prove to be truncated.
pub const RESULTS_PER_PACKET_MAX: usize = MESSAGES_PER_PACKET_MAX + 1 + CONTAINER_DEPTH_MAX;

/// Maximum number of parts written into one compound. The format has room for 255, but the fork and
/// older HashiCorp versions compute the size of the length table in eight bits and misread 128 or
/// more.
pub const COMPOUND_PARTS_MAX: usize = 127;

/// Bytes of one part of a compound: its length is a `u16`.
pub const COMPOUND_PART_BYTES_MAX: usize = 65_535;

/// Size that a stream message may inflate to, in bytes.
pub const DECOMPRESSED_STREAM_BYTES_MAX: usize = 40 * 1024 * 1024;

/// Bytes of an encrypted message on a stream, from its version to its tag.
pub const SEALED_STREAM_BYTES_MAX: usize = 20 * 1024 * 1024;

/// Bytes of a label.
pub const LABEL_BYTES_MAX: usize = 255;

/// Keys in a keyring.
pub const KEYS_MAX: usize = 16;

/// Bytes read from one stream.
pub const STREAM_BYTES_MAX: usize = 40 * 1024 * 1024;

/// Entries of a push/pull table. Their number is also limited by the bytes present, see
/// [`PUSH_NODE_BYTES_MIN`].
pub const PUSH_NODES_MAX: usize = 65_536;

/// Minimum size of a valid entry of a push/pull table, in bytes.
pub const PUSH_NODE_BYTES_MIN: usize = 20;

/// Bytes of application state in a push/pull.
pub const USER_STATE_BYTES_MAX: usize = 20 * 1024 * 1024;

/// Bytes of one application message on a stream.
pub const USER_MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// Bytes of a node name, and of every other field that contains one.
pub const NAME_BYTES_MAX: usize = 255;

/// Bytes of a node's metadata.
pub const META_BYTES_MAX: usize = 512;

/// Bytes of an ack's payload.
pub const ACK_PAYLOAD_BYTES_MAX: usize = 512;

/// Bytes of the text in an error reply.
pub const ERROR_TEXT_BYTES_MAX: usize = 4096;

/// Nesting depth of maps and arrays in the value of a msgpack field.
pub const MSGPACK_DEPTH_MAX: usize = 16;

// The complete table and state of a node must fit into the stream that carries them.
const _: () = assert!(PUSH_NODES_MAX * PUSH_NODE_BYTES_MIN < DECOMPRESSED_STREAM_BYTES_MAX);
const _: () = assert!(USER_STATE_BYTES_MAX < DECOMPRESSED_STREAM_BYTES_MAX);
const _: () = assert!(USER_MESSAGE_BYTES_MAX < USER_STATE_BYTES_MAX);
const _: () = assert!(COMPOUND_PARTS_MAX < 128 && MESSAGES_PER_PACKET_MAX <= u8::MAX as usize);
