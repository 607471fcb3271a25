//! The read and write halves of a connection. Each counts the bytes that it transfers.

use std::{
    future::poll_fn,
    io,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    task::{Context, Poll},
};

use super::buffer::ReadBuffer;
use crate::builtin::link::BorrowedProxyStream;

/// Linux takes a segment of this many bytes for a full one, and may delay its acknowledgement even
/// on a connection that only receives.
const FULL_SEGMENT_BYTES_MIN: usize = 536;

/// Receiving half of a connection, for one message.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    pub(super) half: BorrowedProxyStream<'a>,
    pub(super) buffer: &'a mut ReadBuffer,
    pub(super) counter: &'a AtomicU64,
    has_read: bool,
    /// Whether the kernel may be delaying an acknowledgement. After it has been told once to send
    /// one, it acknowledges small segments by itself until this side writes again.
    may_delay_ack: bool,
}

/// Sending half of a connection.
#[derive(Debug)]
pub(super) struct Writer<'a> {
    pub(super) half: BorrowedProxyStream<'a>,
    pub(super) counter: &'a AtomicU64,
}

/// Splits a connection into a reader and a writer, which count their bytes in `received` and
/// `sent`.
pub(super) fn split_with_byte_counters<'a>(
    half: BorrowedProxyStream<'a>,
    buffer: &'a mut ReadBuffer,
    received: &'a AtomicU64,
    sent: &'a AtomicU64,
) -> (Reader<'a>, Writer<'a>) {
    (
        Reader {
            half,
            buffer,
            counter: received,
            has_read: false,
            may_delay_ack: true,
        },
        Writer {
            half,
            counter: sent,
        },
    )
}

impl Reader<'_> {
    /// Reads more bytes into the buffer and returns their number, or 0 at EOF. When it has to wait
    /// in the middle of a message (`is_in_body`, or the buffer is not empty), it acknowledges at
    /// once, so that the sender does not stall on a delayed ACK.
    pub(super) fn poll_fill_buffer(
        &mut self,
        cx: &mut Context<'_>,
        is_in_body: bool,
    ) -> Poll<io::Result<usize>> {
        let polled = self.buffer.poll_read(cx, self.half);
        if let Poll::Ready(Ok(count)) = polled {
            self.counter.fetch_add(count as u64, Relaxed);
            self.may_delay_ack |= !self.has_read || count >= FULL_SEGMENT_BYTES_MIN;
            self.has_read = true;
        } else if polled.is_pending()
            && (is_in_body || !self.buffer.is_empty())
            && std::mem::take(&mut self.may_delay_ack)
        {
            self.half.send_quick_ack();
        }
        polled
    }
}

impl Writer<'_> {
    /// Writes all bytes.
    ///
    /// # Errors
    /// When the receiver is gone.
    pub(super) fn write(&self, bytes: &[u8]) -> impl Future<Output = io::Result<()>> {
        let mut sent = 0;
        poll_fn(move |cx| poll_write(cx, self.half, bytes, &mut sent, self.counter))
    }
}

/// Writes `bytes[*sent..]`, and adds the number of bytes written to both `sent` and `counter`.
pub(super) fn poll_write(
    cx: &mut Context<'_>,
    to: BorrowedProxyStream<'_>,
    bytes: &[u8],
    sent: &mut usize,
    counter: &AtomicU64,
) -> Poll<io::Result<()>> {
    let before = *sent;
    let polled = to.poll_write_all(cx, bytes, sent);
    counter.fetch_add((*sent - before) as u64, Relaxed);
    polled
}
