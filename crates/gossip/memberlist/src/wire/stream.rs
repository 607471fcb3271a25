//! Codec for the one message of a connection: an incremental decoder and an encoder.
//!
//! A message does not end with its stream: a requester keeps its side open while it waits for the
//! reply, so the decoder detects the end from the bytes alone. Every byte is examined a bounded
//! number of times, regardless of how the stream is split.
//!
//! ```text
//! [ label ] [ encryption ] [ compression ] message
//! ```
//!
//! The driver is responsible for sockets and deadlines.

use bytes::Bytes;

use super::{
    ClusterNameFilter, body,
    envelope::{Envelope, EnvelopeLength, STREAM_HEADER_BYTES, StreamEncryption, StreamSide},
    error::{LabelProblem, StreamProblem, WireError},
    keyring::Key,
    limits::{DECOMPRESSED_STREAM_BYTES_MAX, PUSH_PULL_ENTRY_BYTES_MIN, STREAM_BYTES_MAX},
    lzw,
    message::{PushPull, StreamMessage},
    msgpack::{MsgpackScanner, ScanProgress},
    packet, type_id,
};

/// Result of [`StreamDecoder::feed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamProgress {
    /// The message is not complete.
    NeedMore,
    /// The complete message. Bytes after it were ignored.
    Complete(StreamMessage),
}

/// Decodes the one message of a stream from pieces of any size.
///
/// After a message or an error it accepts no more bytes.
#[derive(Debug)]
pub struct StreamDecoder {
    filter: ClusterNameFilter,
    envelope: Envelope,
    buffer: Vec<u8>,
    /// The key that decrypted the stream, once the buffer holds the complete plaintext.
    opened: Option<Key>,
    stage: DecodeStage,
    /// Minimum buffer length before decoding can continue.
    needed: usize,
    entries: SkippedPushPullEntries,
}

/// The layer that the decoder expects next, at the start of its buffer.
#[derive(Debug)]
enum DecodeStage {
    /// The label, if there is one.
    Label,
    /// The head of an encryption envelope, if there is one.
    Envelope,
    /// An envelope of this many bytes.
    Sealed(usize),
    /// The type byte of the plaintext message.
    Start,
    Compressed(MsgpackScanner),
    Message(UncompressedMessageReader),
    Ended,
}

/// The number of invalid entries that were skipped in a push/pull table, and the error of the first
/// one.
#[derive(Debug, Default)]
struct SkippedPushPullEntries {
    count: usize,
    first: Option<WireError>,
}

impl StreamDecoder {
    /// Creates a decoder for a stream with neither label nor encryption.
    pub fn new(filter: ClusterNameFilter) -> Self {
        Self::with_envelope(filter, Envelope::default(), StreamSide::Dialling)
    }

    /// Creates a decoder that removes the label and encryption of `envelope`. `side` is the end of
    /// the connection that wrote the bytes.
    pub fn with_envelope(filter: ClusterNameFilter, envelope: Envelope, side: StreamSide) -> Self {
        Self {
            filter,
            envelope,
            buffer: Vec::new(),
            opened: None,
            stage: match side {
                StreamSide::Dialling => DecodeStage::Label,
                StreamSide::Accepting => DecodeStage::Envelope,
            },
            needed: 1,
            entries: SkippedPushPullEntries::default(),
        }
    }

    /// Decodes the next bytes of the stream.
    ///
    /// # Errors
    ///
    /// If the bytes cannot be part of a valid message; incomplete input is never an error. The
    /// caller must then close the stream, and its content is lost.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<StreamProgress, WireError> {
        if matches!(self.stage, DecodeStage::Ended) {
            return Err(WireError::Stream(StreamProblem::Ended));
        }
        let progress = self.buffer_and_decode(bytes);
        if !matches!(progress, Ok(StreamProgress::NeedMore)) {
            self.stage = DecodeStage::Ended;
            self.buffer = Vec::new();
        }
        progress
    }

    /// Checks that the stream may end here: without any bytes, or after a whole message.
    ///
    /// # Errors
    ///
    /// [`StreamProblem::Truncated`] when a message is incomplete.
    pub fn check_complete_at_eof(&self) -> Result<(), WireError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        Err(WireError::Stream(StreamProblem::Truncated {
            available: self.buffer.len(),
        }))
    }

    /// Returns how many more bytes are needed before the decoder may have to decrypt or decompress
    /// the message, which is slow. Returns `None` if it is not waiting for the rest of an encrypted
    /// or compressed message.
    pub fn bytes_until_unwrap(&self) -> Option<usize> {
        match self.stage {
            DecodeStage::Sealed(_) | DecodeStage::Compressed(_) => {
                Some(self.needed.saturating_sub(self.buffer.len()))
            }
            DecodeStage::Label
            | DecodeStage::Envelope
            | DecodeStage::Start
            | DecodeStage::Message(_)
            | DecodeStage::Ended => None,
        }
    }

    /// Returns whether the message that was read was encrypted, and with which key.
    pub fn encryption(&self) -> StreamEncryption {
        self.opened
            .clone()
            .map_or(StreamEncryption::None, StreamEncryption::Key)
    }

    /// Returns the number of entries of a push/pull table that were skipped because they were
    /// invalid.
    pub fn skipped_entry_count(&self) -> usize {
        self.entries.count
    }

    /// Returns the error of the first skipped entry.
    pub fn first_entry_error(&self) -> Option<&WireError> {
        self.entries.first.as_ref()
    }

    fn buffer_and_decode(&mut self, bytes: &[u8]) -> Result<StreamProgress, WireError> {
        if bytes.len() > STREAM_BYTES_MAX - self.buffer.len() {
            return Err(too_large_error());
        }
        self.buffer.extend_from_slice(bytes);
        loop {
            if self.buffer.len() < self.needed {
                if self.opened.is_some() {
                    let available = self.buffer.len();
                    return Err(WireError::Stream(StreamProblem::Truncated { available }));
                }
                return Ok(StreamProgress::NeedMore);
            }
            let needed = match &mut self.stage {
                DecodeStage::Label => match self.strip_label()? {
                    Some(needed) => needed,
                    None => {
                        self.stage = DecodeStage::Envelope;
                        1
                    }
                },
                DecodeStage::Envelope => {
                    match self.envelope.encrypted_stream_length(&self.buffer)? {
                        None => {
                            self.stage = DecodeStage::Start;
                            continue;
                        }
                        Some(EnvelopeLength::NeedMore) => STREAM_HEADER_BYTES,
                        Some(EnvelopeLength::Bytes(bytes)) => {
                            self.stage = DecodeStage::Sealed(bytes);
                            STREAM_HEADER_BYTES + bytes
                        }
                    }
                }
                DecodeStage::Sealed(bytes) => {
                    let sealed = &self.buffer[STREAM_HEADER_BYTES..][..*bytes];
                    let (content, key) = self.envelope.open_stream(sealed)?;
                    self.buffer = content;
                    self.opened = Some(key);
                    self.stage = DecodeStage::Start;
                    1
                }
                DecodeStage::Start => {
                    self.stage = match self.buffer[0] {
                        type_id::LABEL => return Err(LabelProblem::Second.into()),
                        type_id::COMPRESS => {
                            DecodeStage::Compressed(MsgpackScanner::for_structure_at(1))
                        }
                        type_id => DecodeStage::Message(UncompressedMessageReader::new(type_id)?),
                    };
                    continue;
                }
                DecodeStage::Compressed(scanner) => {
                    match scan_msgpack_structure(scanner, &self.buffer, "compress")? {
                        ScanProgress::Needs(needed) => needed,
                        ScanProgress::End(end) => return self.decode_compressed(end),
                    }
                }
                DecodeStage::Message(reader) => {
                    match reader.read(&self.buffer, &self.filter, &mut self.entries)? {
                        MessageReadProgress::Message(message) => {
                            return Ok(StreamProgress::Complete(message));
                        }
                        MessageReadProgress::Needs(needed) => needed,
                    }
                }
                DecodeStage::Ended => return Err(WireError::Stream(StreamProblem::Ended)),
            };
            if needed > STREAM_BYTES_MAX {
                return Err(too_large_error());
            }
            self.needed = needed;
        }
    }

    /// Checks the label and removes it from the buffer. If the label is incomplete, returns the
    /// buffer length that is needed to continue.
    fn strip_label(&mut self) -> Result<Option<usize>, LabelProblem> {
        let end = match self.buffer[..] {
            [type_id::LABEL] => return Ok(Some(2)),
            [type_id::LABEL, 0, ..] => return Err(LabelProblem::Malformed),
            [type_id::LABEL, length, ..] => 2 + usize::from(length),
            _ => return self.envelope.verify_label(&[]).map(|()| None),
        };
        if self.buffer.len() < end {
            return Ok(Some(end));
        }
        self.envelope.verify_label(&self.buffer[2..end])?;
        self.buffer.drain(..end);
        Ok(None)
    }

    /// Decodes the compressed message that ends at `end`. The buffer must contain all of it.
    fn decode_compressed(&mut self, end: usize) -> Result<StreamProgress, WireError> {
        let data = body::decode_compression_wrapper(&self.buffer[1..end])?;
        let mut budget = DECOMPRESSED_STREAM_BYTES_MAX;
        let message = lzw::decompress(data, &mut budget).map_err(WireError::Compression)?;
        self.buffer = Vec::new();
        let mut reader = match message.first() {
            None => return Err(WireError::EmptyMessage),
            Some(&type_id::COMPRESS) => return Err(WireError::Nesting),
            Some(&type_id) => UncompressedMessageReader::new(type_id)?,
        };
        reader.bytes_total = Some(message.len());
        match reader.read(&message, &self.filter, &mut self.entries)? {
            MessageReadProgress::Message(message) => Ok(StreamProgress::Complete(message)),
            MessageReadProgress::Needs(_) => {
                let available = message.len();
                Err(WireError::Stream(StreamProblem::Truncated { available }))
            }
        }
    }
}

fn too_large_error() -> WireError {
    WireError::Stream(StreamProblem::TooLarge {
        max: STREAM_BYTES_MAX,
    })
}

fn scan_msgpack_structure(
    scanner: &mut MsgpackScanner,
    input: &[u8],
    structure: &'static str,
) -> Result<ScanProgress, WireError> {
    scanner
        .scan(input)
        .map_err(|problem| WireError::Msgpack { structure, problem })
}

/// Incremental reader for an uncompressed message.
#[derive(Debug)]
struct UncompressedMessageReader {
    part: MessagePart,
    scanner: MsgpackScanner,
    /// Offset in the input at which `part` starts.
    at: usize,
    /// Length of the whole input, if known in advance.
    bytes_total: Option<usize>,
}

#[derive(Debug)]
enum MessagePart {
    /// The first msgpack map of the message, which may be its only one. The value is the message's
    /// type byte.
    Head(u8),
    /// The table entries of a push/pull, of which `left` are still to be read. They are followed by
    /// `user_state_bytes` bytes of application state.
    Entries {
        left: usize,
        user_state_bytes: usize,
        table: PushPull,
    },
    /// The trailing raw bytes. They are the application state of a push/pull if `table` is set, and
    /// the content of a user message otherwise.
    Content {
        bytes: usize,
        table: Option<PushPull>,
    },
}

enum MessageReadProgress {
    Message(StreamMessage),
    Needs(usize),
}

impl UncompressedMessageReader {
    /// Creates a reader for a message of this type. Fails if the type is not allowed on a stream.
    fn new(type_id: u8) -> Result<Self, WireError> {
        match type_id {
            type_id::PING | type_id::ACK | type_id::PUSH_PULL | type_id::USER | type_id::ERROR => {
                Ok(Self {
                    part: MessagePart::Head(type_id),
                    scanner: MsgpackScanner::for_structure_at(1),
                    at: 1,
                    bytes_total: None,
                })
            }
            _ => Err(WireError::UnknownType { type_id }),
        }
    }

    /// Continues reading. `input` is the whole message so far, starting at its type byte.
    fn read(
        &mut self,
        input: &[u8],
        filter: &ClusterNameFilter,
        skipped: &mut SkippedPushPullEntries,
    ) -> Result<MessageReadProgress, WireError> {
        loop {
            match &mut self.part {
                MessagePart::Head(type_id) => {
                    let type_id = *type_id;
                    let end = match scan_msgpack_structure(
                        &mut self.scanner,
                        input,
                        first_structure_name(type_id),
                    )? {
                        ScanProgress::End(end) => end,
                        ScanProgress::Needs(needed) => {
                            return Ok(MessageReadProgress::Needs(needed));
                        }
                    };
                    let head = &input[self.at..end];
                    self.at = end;
                    if let Some(message) = self.read_first_msgpack_map(type_id, head, filter)? {
                        return Ok(MessageReadProgress::Message(message));
                    }
                }
                MessagePart::Entries {
                    left: 0,
                    user_state_bytes,
                    table,
                } => {
                    self.part = MessagePart::Content {
                        bytes: *user_state_bytes,
                        table: Some(std::mem::take(table)),
                    };
                }
                MessagePart::Entries { left, table, .. } => {
                    let end =
                        match scan_msgpack_structure(&mut self.scanner, input, "pushNodeState")? {
                            ScanProgress::End(end) => end,
                            ScanProgress::Needs(needed) => {
                                return Ok(MessageReadProgress::Needs(needed));
                            }
                        };
                    match body::decode_push_pull_entry(&input[self.at..end]) {
                        Ok(node) => table.nodes.push(node),
                        Err(error) => {
                            skipped.count += 1;
                            skipped.first.get_or_insert(error);
                        }
                    }
                    *left -= 1;
                    self.at = end;
                    self.scanner = MsgpackScanner::for_structure_at(end);
                }
                MessagePart::Content { bytes, table } => {
                    let Some(content) = input[self.at..].get(..*bytes) else {
                        return Ok(MessageReadProgress::Needs(self.at + *bytes));
                    };
                    let content = Bytes::copy_from_slice(content);
                    return Ok(MessageReadProgress::Message(match table.take() {
                        Some(mut table) => {
                            table.user_state = content;
                            StreamMessage::PushPull(table)
                        }
                        None => StreamMessage::User(content),
                    }));
                }
            }
        }
    }

    /// Parses the message's first msgpack map. Returns the message if it consists only of that map.
    /// Otherwise moves on to the next part of the message and returns `None`.
    fn read_first_msgpack_map(
        &mut self,
        type_id: u8,
        head: &[u8],
        filter: &ClusterNameFilter,
    ) -> Result<Option<StreamMessage>, WireError> {
        self.part = match type_id {
            type_id::PING => {
                return body::decode_ping(head).map(|m| Some(StreamMessage::Ping(m.into_owned())));
            }
            type_id::ACK => {
                return body::decode_ack(head).map(|m| Some(StreamMessage::Ack(m.into_owned())));
            }
            type_id::USER => MessagePart::Content {
                bytes: body::decode_user_message_header(head)?,
                table: None,
            },
            type_id::PUSH_PULL => {
                let header = body::decode_push_pull_header(head, filter)?;
                if let Some(total) = self.bytes_total {
                    let max = (total - self.at) / PUSH_PULL_ENTRY_BYTES_MIN;
                    body::check_length("Nodes", header.nodes as i64, max)?;
                }
                self.scanner = MsgpackScanner::for_structure_at(self.at);
                MessagePart::Entries {
                    left: header.nodes,
                    user_state_bytes: header.user_state_bytes,
                    table: PushPull {
                        join: header.join,
                        ..PushPull::default()
                    },
                }
            }
            _ => return body::decode_error(head).map(|reason| Some(StreamMessage::Error(reason))),
        };
        Ok(None)
    }
}

/// Returns the name that error messages use for the first msgpack map of a message of this type.
fn first_structure_name(type_id: u8) -> &'static str {
    match type_id {
        type_id::PING => "ping",
        type_id::ACK => "ackResp",
        type_id::PUSH_PULL => "pushPullHeader",
        type_id::USER => "userMsgHeader",
        _ => "errResp",
    }
}

/// Encodes a stream message. With `compress` it is compressed even where that makes it longer: on
/// streams Go does not compare the sizes.
///
/// The head of a push/pull carries `cluster_name`, even if it is empty. The states of its entries
/// are written unchanged; the caller must not use *left* in tables for the fork, which does not
/// know it.
///
/// # Panics
///
/// In debug builds, when a table entry is alive at incarnation 0, which would harm Go peers.
pub fn encode_stream(message: &StreamMessage, cluster_name: &str, compress: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    match message {
        StreamMessage::Ping(ping) => {
            out.push(type_id::PING);
            body::encode_ping(&mut out, ping);
        }
        StreamMessage::Ack(ack) => {
            out.push(type_id::ACK);
            body::encode_ack(&mut out, ack);
        }
        StreamMessage::PushPull(table) => {
            let header = body::PushPullHeader {
                join: table.join,
                nodes: table.nodes.len(),
                user_state_bytes: table.user_state.len(),
            };
            out.push(type_id::PUSH_PULL);
            body::encode_push_pull_header(&mut out, cluster_name, &header);
            for node in &table.nodes {
                body::encode_push_pull_entry(&mut out, node);
            }
            out.extend_from_slice(&table.user_state);
        }
        StreamMessage::User(content) => {
            out.push(type_id::USER);
            body::encode_user_message_header(&mut out, content.len());
            out.extend_from_slice(content);
        }
        StreamMessage::Error(reason) => {
            out.push(type_id::ERROR);
            body::encode_error(&mut out, reason);
        }
    }
    if compress {
        packet::wrap_compressed(&out)
    } else {
        out
    }
}

#[cfg(test)]
mod tests;
