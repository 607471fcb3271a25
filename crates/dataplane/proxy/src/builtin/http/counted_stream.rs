//! Connection that counts the bytes it transfers.

use std::{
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

/// Maximum total length in bytes of a vectored write that is copied into one buffer instead: enough
/// for a head and a small body.
const COALESCED_BYTES_MAX: usize = 2048;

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
    pub(super) stream: Arc<Mutex<ProxyStream>>,
    pub(super) byte_counter: TrafficCounterOwner,
    /// Bytes that were already read from the socket. Reads return them first.
    pub(super) prefetched: Bytes,
    /// Buffer that collects the first [`H2_FRAME_HEADER_BYTES`] that are read, for protocol
    /// detection.
    pub(super) sniffed: Option<Arc<Mutex<Vec<u8>>>>,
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
    fn count_written_bytes(&self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let count = ready!(polled)?;
        self.byte_counter
            .bytes_written_counter()
            .fetch_add(count as u64, Relaxed);
        Poll::Ready(Ok(count))
    }
}

impl AsyncRead for ByteCountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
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

impl AsyncWrite for ByteCountingStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = lock(&self.stream).socket().poll_write(cx, bytes);
        self.count_written_bytes(polled)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // For small writes, copying the slices into one buffer for a plain write is cheaper than a
        // vectored write system call.
        let length: usize = bytes.iter().map(|slice| slice.len()).sum();
        let polled = match (bytes, &mut *lock(&self.stream)) {
            ([only], link) => link.socket().poll_write(cx, only),
            (_, link) if length <= COALESCED_BYTES_MAX => {
                let mut gathered = [0; COALESCED_BYTES_MAX];
                let mut end = 0;
                for part in bytes {
                    gathered[end..end + part.len()].copy_from_slice(part);
                    end += part.len();
                }
                link.socket().poll_write(cx, &gathered[..end])
            }
            (_, ProxyStream::Tcp(stream)) => Pin::new(stream).poll_write_vectored(cx, bytes),
            (_, link) => {
                let parts: Vec<&[u8]> = bytes.iter().map(|part| &**part).collect();
                ready!(link.socket().poll_flush(cx))?;
                link.socket().poll_write(cx, &parts.concat())
            }
        };
        self.count_written_bytes(polled)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.stream).socket().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.stream).socket().poll_shutdown(cx)
    }
}
