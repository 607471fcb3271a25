//! Reads the single message of a connection. Decompression and decryption are expensive, so they
//! run on a few blocking threads, where they cannot delay ping responses, and only after their
//! memory is reserved. The `wire` module defines the format.

use std::sync::Arc;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::budget::{DECODING_BUDGET_KIB, MemoryReservation};
use super::{StreamError, TcpConnectionContext};
use crate::wire::message::{PushPullEntry, StreamMessage};
use crate::wire::{
    DECOMPRESSED_STREAM_BYTES_MAX, Envelope, StreamDecoder, StreamEncryption, StreamProgress,
    StreamSide,
};

/// Maximum number of messages decoded concurrently.
const CONCURRENT_DECODES_MAX: usize = 2;
/// Maximum LZW decompression ratio. A 12-bit code expands to fewer than 4096 bytes, and shorter
/// codes to fewer still.
const DECOMPRESSION_RATIO_MAX: usize = 4096 * 8 / 12 + 1;
/// Messages up to this size are decoded immediately on the current thread; most pings are that
/// short.
const INLINE_DECODE_BYTES_MAX: usize = 512;
/// Size of the read buffer.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Maximum temporary memory for decoding a message of `bytes`.
fn decoding_memory_bytes(bytes: usize) -> usize {
    let inflated = bytes.saturating_mul(DECOMPRESSION_RATIO_MAX);
    2 * inflated.min(DECOMPRESSED_STREAM_BYTES_MAX)
}

/// Limits for concurrent decoding.
#[derive(Debug)]
pub(super) struct DecodeLimiter {
    slots: Arc<Semaphore>,
    memory: Arc<Semaphore>,
}

impl DecodeLimiter {
    pub(super) fn new() -> Self {
        Self {
            slots: Arc::new(Semaphore::new(CONCURRENT_DECODES_MAX)),
            memory: Arc::new(Semaphore::new(DECODING_BUDGET_KIB)),
        }
    }

    /// Waits until another message may be decoded concurrently, and until there is memory to decode
    /// a message of `bytes`.
    async fn acquire(&self, bytes: usize) -> Result<[OwnedSemaphorePermit; 2], StreamError> {
        let kib = u32::try_from(decoding_memory_bytes(bytes).div_ceil(1024)).unwrap_or(u32::MAX);
        let slot = self.slots.clone().acquire_owned().await;
        let memory = self.memory.clone().acquire_many_owned(kib).await;
        match (slot, memory) {
            (Ok(slot), Ok(memory)) => Ok([slot, memory]),
            _ => Err(StreamError::Stopped),
        }
    }
}

/// A received message.
pub(super) struct ReceivedMessage {
    pub(super) message: StreamMessage,
    /// The message's share of the memory budget.
    pub(super) reserved: MemoryReservation,
    pub(super) encryption: StreamEncryption,
}

/// A partially received message.
struct PartialMessageReader {
    decoder: StreamDecoder,
    reserved: MemoryReservation,
    /// Bytes passed to the decoder.
    fed: usize,
}

impl PartialMessageReader {
    /// Returns how many of the next `available` bytes can be decoded without much work.
    fn cheaply_decodable_len(&self, available: usize) -> usize {
        if self.fed < INLINE_DECODE_BYTES_MAX {
            return available.min(INLINE_DECODE_BYTES_MAX - self.fed);
        }
        match self.decoder.bytes_until_unwrap() {
            Some(missing) if missing <= available => 0,
            _ => available,
        }
    }

    /// Feeds `bytes` to the decoder, and returns the message once it is complete. The reservation
    /// is then resized to the memory that the decoded message occupies.
    fn feed(&mut self, bytes: &[u8]) -> Result<Option<StreamMessage>, StreamError> {
        self.fed += bytes.len();
        match self.decoder.feed(bytes)? {
            StreamProgress::NeedMore => Ok(None),
            StreamProgress::Complete(message) => {
                self.reserved.resize(message_memory_bytes(&message))?;
                Ok(Some(message))
            }
        }
    }
}

impl TcpConnectionContext {
    /// Reads the one message that `side` sends. Returns [`StreamError::NoResponse`] if there is
    /// none.
    pub(super) async fn read_message(
        &self,
        stream: &mut TcpStream,
        side: StreamSide,
    ) -> Result<ReceivedMessage, StreamError> {
        self.read_with_envelope(stream, side, self.security.envelope())
            .await
    }

    /// Like [`Self::read_message`], but uses the label and keys in `envelope` instead of this
    /// node's current ones.
    pub(super) async fn read_with_envelope(
        &self,
        stream: &mut TcpStream,
        side: StreamSide,
        envelope: Envelope,
    ) -> Result<ReceivedMessage, StreamError> {
        self.with_timeout("reading", async {
            let filter = self.config.cluster_name_filter();
            let mut reader = PartialMessageReader {
                decoder: StreamDecoder::with_envelope(filter, envelope, side),
                reserved: MemoryReservation::empty(&self.budget),
                fed: 0,
            };
            let mut buffer = vec![0; READ_BUFFER_BYTES];
            loop {
                let length = stream.read(&mut buffer).await?;
                if length == 0 {
                    reader.decoder.check_complete_at_eof()?;
                    return Err(StreamError::NoResponse);
                }
                let mut bytes = &buffer[..length];
                while !bytes.is_empty() {
                    let message;
                    (reader, message, bytes) = self.decode_next_chunk(reader, bytes).await?;
                    if let Some(message) = message {
                        self.record_skipped_entries(&reader.decoder);
                        return Ok(ReceivedMessage {
                            message,
                            encryption: reader.decoder.encryption(),
                            reserved: reader.reserved,
                        });
                    }
                }
            }
        })
        .await?
    }

    /// Feeds the next part of `bytes` to `reader`. Cheap decoding runs on this thread, and
    /// expensive decoding on a blocking one. Returns the reader, the message if it is complete, and
    /// the bytes not fed yet.
    async fn decode_next_chunk<'a>(
        &self,
        mut reader: PartialMessageReader,
        bytes: &'a [u8],
    ) -> Result<(PartialMessageReader, Option<StreamMessage>, &'a [u8]), StreamError> {
        let total = reader.fed + bytes.len();
        // Reserve memory for both the received bytes and their decoded form.
        reader.reserved.grow_to(2 * total)?;
        let cheap_prefix = reader.cheaply_decodable_len(bytes.len());
        if cheap_prefix > 0 {
            if reader.fed < INLINE_DECODE_BYTES_MAX {
                let short = decoding_memory_bytes(reader.fed + cheap_prefix);
                reader.reserved.grow_to(2 * total + short)?;
            }
            let (now, later) = bytes.split_at(cheap_prefix);
            let message = reader.feed(now)?;
            if message.is_none() {
                reader.reserved.resize(2 * total)?;
            }
            return Ok((reader, message, later));
        }
        let slot = self.decode_limiter.acquire(total).await?;
        let bytes = bytes.to_vec();
        let opened = tokio::task::spawn_blocking(move || {
            let message = reader.feed(&bytes);
            // Release the decoding slot here, not in the stream's task, which may have been
            // cancelled meanwhile.
            drop(slot);
            message.map(|message| (reader, message, &[][..]))
        });
        opened.await.map_err(|_| StreamError::Stopped)?
    }

    fn record_skipped_entries(&self, decoder: &StreamDecoder) {
        if let Some(error) = decoder.first_entry_error() {
            let skipped = decoder.skipped_entry_count();
            tracing::debug!(skipped, first = %error, "entries of a state exchange");
            self.stats
                .update(|stats| stats.entries_skipped += skipped as u64);
        }
    }
}

/// Approximate memory use of a message, in bytes.
fn message_memory_bytes(message: &StreamMessage) -> usize {
    match message {
        StreamMessage::PushPull(table) => {
            let entry = |node: &PushPullEntry| {
                size_of::<PushPullEntry>() + node.name.len() + node.meta.len()
            };
            table.user_state.len() + table.nodes.iter().map(entry).sum::<usize>()
        }
        StreamMessage::User(payload) => payload.len(),
        StreamMessage::Error(reason) => reason.len(),
        StreamMessage::Ping(_) | StreamMessage::Ack(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses twelve-bit codes of a full table that is never cleared, each for its longest string.
    #[test]
    fn inflation_ratio_is_bounded() {
        let mut codes = vec![(256_u32, 9_u32)];
        let (mut next, mut width) = (258_u32, 9);
        codes.push((0, width));
        // Each code refers to the entry being created: the last string and its first byte once
        // more.
        while next < 4096 {
            codes.push((next, width));
            next += 1;
            if next == 1 << width && width < 12 {
                width += 1;
            }
        }
        codes.extend([(4095, 12)].repeat(5000));
        let mut bits = Vec::new();
        for (code, width) in codes {
            bits.extend((0..width).map(|bit| (code >> bit & 1) as u8));
        }
        let bytes: Vec<u8> = bits
            .chunks(8)
            .map(|bits| bits.iter().rev().fold(0, |byte, bit| byte << 1 | bit))
            .collect();
        let mut inflated = Vec::new();
        // The error for the missing end code is ignored; the output before it counts.
        let _ = weezl::decode::Decoder::new(weezl::BitOrder::Lsb, 8)
            .into_stream(&mut inflated)
            .decode_all(&bytes[..]);
        let ratio = inflated.len() / bytes.len();
        assert!((2000..DECOMPRESSION_RATIO_MAX).contains(&ratio), "{ratio}");
    }
}
