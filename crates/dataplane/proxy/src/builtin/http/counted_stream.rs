//! The socket of an HTTP/2 connection: counts its bytes, and joins its writes.
//!
//! `h2` writes and flushes each DATA frame of more than 256 bytes on its own, as a vectored write.
//! Such writes are held back until `h2` has nothing more to read, so that one system call sends many
//! frames. `h2` tries to read each time it is polled.

use std::{
    cell::Cell,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{
    builtin::{link::ProxyStream, served_port::ServedPort, upstream::Upstream},
    lock,
};

/// Bytes that are held back before they are sent. The last frame may exceed this.
const HELD_BYTES_MAX: usize = 128 * 1024;

thread_local! {
    /// Storage for the held bytes of the next connection. An idle connection has none.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Number of bytes that identify the protocol of an endpoint: the header of an HTTP/2 frame (RFC
/// 9113, 4.1).
pub(super) const H2_FRAME_HEADER_BYTES: usize = 9;

/// The port or endpoint to whose counters a connection's bytes are added.
#[derive(Debug)]
pub(super) enum TrafficCounterOwner {
    /// Counts the traffic of a client of this port.
    Client(Arc<ServedPort>),
    /// Counts the traffic of a connection to this endpoint.
    Endpoint(Arc<Upstream>),
}

/// Connection with byte counters.
#[derive(Debug)]
pub(super) struct ByteCountingStream {
    /// Shared with the requests that [watch](super::host_watch) the socket.
    stream: Arc<Mutex<ProxyStream>>,
    byte_counter: TrafficCounterOwner,
    /// Bytes that were already read from the socket. Reads return them first.
    pub(super) prefetched: Bytes,
    /// Buffer that collects the first [`H2_FRAME_HEADER_BYTES`] that are read, for protocol
    /// detection.
    pub(super) sniffed: Option<Arc<Mutex<Vec<u8>>>>,
    /// Bytes that `h2` has written, of which the first `sent` are in the socket.
    held: Vec<u8>,
    sent: usize,
}

impl TrafficCounterOwner {
    fn bytes_read_counter(&self) -> &AtomicU64 {
        match self {
            Self::Client(port) => &port.counts.to_endpoints_bytes,
            Self::Endpoint(upstream) => &upstream.received_bytes,
        }
    }

    fn bytes_written_counter(&self) -> &AtomicU64 {
        match self {
            Self::Client(port) => &port.counts.to_clients_bytes,
            Self::Endpoint(upstream) => &upstream.sent_bytes,
        }
    }
}

impl ByteCountingStream {
    pub(super) fn new(stream: Arc<Mutex<ProxyStream>>, byte_counter: TrafficCounterOwner) -> Self {
        Self {
            stream,
            byte_counter,
            prefetched: Bytes::new(),
            sniffed: None,
            held: Vec::new(),
            sent: 0,
        }
    }

    fn count_written_bytes(&self, count: usize) {
        (self.byte_counter.bytes_written_counter()).fetch_add(count as u64, Relaxed);
    }

    fn poll_send_held(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.held.is_empty() {
            return Poll::Ready(Ok(()));
        }
        let before = self.sent;
        let polled = lock(&self.stream)
            .socket()
            .poll_write_all(cx, &self.held, &mut self.sent);
        self.count_written_bytes(self.sent - before);
        ready!(polled)?;
        self.held.clear();
        self.sent = 0;
        SPARE_BUFFER.set(std::mem::take(&mut self.held));
        Poll::Ready(Ok(()))
    }

    /// Returns ready when more bytes may be held.
    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.held.len() {
            ..HELD_BYTES_MAX => Poll::Ready(Ok(())),
            _ => self.poll_send_held(cx),
        }
    }

    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.prefetched.is_empty() {
            let count = self.prefetched.len().min(buffer.remaining());
            buffer.put_slice(&self.prefetched.split_to(count));
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        match &mut *lock(&self.stream) {
            // Reading from a TCP stream needs no initialised buffer.
            ProxyStream::Tcp(stream) => ready!(Pin::new(stream).poll_read(cx, buffer))?,
            link @ ProxyStream::Tunnel(_) => {
                let count = ready!(link.socket().poll_read(cx, buffer.initialize_unfilled()))?;
                buffer.advance(count);
            }
        }
        let received = &buffer.filled()[before..];
        let count = received.len() as u64;
        self.byte_counter
            .bytes_read_counter()
            .fetch_add(count, Relaxed);
        if let Some(beginning) = self.sniffed.take() {
            let mut bytes = lock(&beginning);
            let missing = H2_FRAME_HEADER_BYTES - bytes.len();
            bytes.extend(received.iter().take(missing));
            let is_complete = bytes.len() == H2_FRAME_HEADER_BYTES;
            drop(bytes);
            self.sniffed = (!is_complete).then_some(beginning);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ByteCountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Read first: a peer that has closed the connection may have sent its reason.
        let polled = self.poll_receive(cx, buffer);
        if polled.is_pending() {
            ready!(self.poll_send_held(cx))?;
        }
        polled
    }
}

impl AsyncWrite for ByteCountingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_room(cx))?;
        if self.held.is_empty() {
            let count = ready!(lock(&self.stream).socket().poll_write(cx, bytes))?;
            self.count_written_bytes(count);
            return Poll::Ready(Ok(count));
        }
        self.held.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = parts {
            return self.poll_write(cx, only);
        }
        ready!(self.poll_room(cx))?;
        if self.held.is_empty() {
            self.held = SPARE_BUFFER.take();
            cx.waker().wake_by_ref();
        }
        let before = self.held.len();
        for part in parts {
            self.held.extend_from_slice(part);
        }
        Poll::Ready(Ok(self.held.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Leaves the held bytes to the next read.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.stream).socket().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_held(cx))?;
        lock(&self.stream).socket().poll_shutdown(cx)
    }
}
