//! The two halves of a connection, each with the counter of its bytes.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use tokio::net::{
    TcpStream,
    tcp::{ReadHalf, WriteHalf},
};

use super::buffer::ReadBuffer;
use crate::builtin::connection;

/// Receiving half of a connection.
#[derive(Debug)]
pub(super) struct Reader<'a> {
    pub(super) half: ReadHalf<'a>,
    pub(super) buffer: &'a mut ReadBuffer,
    pub(super) counter: &'a AtomicU64,
}

/// Sending half of a connection.
#[derive(Debug)]
pub(super) struct Writer<'a> {
    pub(super) half: WriteHalf<'a>,
    pub(super) counter: &'a AtomicU64,
}

/// Splits a connection that counts its bytes in `received` and `sent`.
pub(super) fn split<'a>(
    stream: &'a mut TcpStream,
    buffer: &'a mut ReadBuffer,
    received: &'a AtomicU64,
    sent: &'a AtomicU64,
) -> (Reader<'a>, Writer<'a>) {
    let (from, to) = stream.split();
    (
        Reader {
            half: from,
            buffer,
            counter: received,
        },
        Writer {
            half: to,
            counter: sent,
        },
    )
}

impl Reader<'_> {
    /// Reads more bytes into the buffer and returns their number, 0 at the end of the stream. The sender of the rest of
    /// a message, which `is_in_body` or has its beginning in the buffer, need not wait for an acknowledgement.
    pub(super) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        is_in_body: bool,
    ) -> Poll<io::Result<usize>> {
        let polled = self.buffer.poll_read(cx, &mut self.half);
        if let Poll::Ready(Ok(count)) = polled {
            self.counter.fetch_add(count as u64, Relaxed);
        } else if polled.is_pending() && (is_in_body || !self.buffer.is_empty()) {
            connection::acknowledge(self.half.as_ref());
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
        poll_fn(move |cx| poll_write(cx, self.half.as_ref(), bytes, &mut sent, self.counter))
    }
}

/// Writes the bytes after the first `sent` ones, and adds their number to `sent` and `counter`.
pub(super) fn poll_write(
    cx: &mut Context<'_>,
    to: &TcpStream,
    bytes: &[u8],
    sent: &mut usize,
    counter: &AtomicU64,
) -> Poll<io::Result<()>> {
    while *sent < bytes.len() {
        ready!(to.poll_write_ready(cx))?;
        match to.try_write(&bytes[*sent..]) {
            Ok(0) => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
            Ok(count) => {
                *sent += count;
                counter.fetch_add(count as u64, Relaxed);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Poll::Ready(Err(error)),
        }
    }
    Poll::Ready(Ok(()))
}
