//! Connection to an endpoint or a client: a TCP connection, or a stream in a tunnel.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    net::Shutdown,
    task::{Context, Poll, ready},
};

use socket2::SockRef;
use tokio::net::TcpStream;

use super::{
    nonblocking::{is_would_block, try_read},
    socket_options::{SocketUse, set_socket_options},
    tunnel::{TlsChannel, TunnelStream},
};

/// Owned connection. Dropping it closes the connection gracefully.
#[derive(Debug)]
pub(super) enum ProxyStream {
    Tcp(TcpStream),
    Tunnel(TunnelStream),
}

/// Borrowed connection. One task may read and write at the same time.
#[derive(Debug, Clone, Copy)]
pub(super) enum BorrowedProxyStream<'a> {
    Tcp(&'a TcpStream),
    Tunnel(&'a TlsChannel),
}

impl ProxyStream {
    pub(super) fn socket(&self) -> BorrowedProxyStream<'_> {
        match self {
            Self::Tcp(stream) => BorrowedProxyStream::Tcp(stream),
            Self::Tunnel(stream) => BorrowedProxyStream::Tunnel(stream.channel()),
        }
    }

    /// See [`BorrowedProxyStream::tcp`].
    pub(super) fn tcp(&self) -> &TcpStream {
        self.socket().tcp()
    }

    /// See [`set_socket_options`].
    pub(super) fn set_options(&self, socket_use: SocketUse) {
        match self {
            Self::Tcp(stream) => set_socket_options(stream, socket_use),
            Self::Tunnel(stream) => stream.channel().set_options(socket_use),
        }
    }

    /// Closes with a reset, which no peer can mistake for the end of a complete transfer.
    pub(super) fn reset(self) {
        self.socket().reset_on_close();
    }

    /// Returns whether an idle connection is fit for another request: open, and without unread
    /// data. Costs a system call only if the socket seems to be readable.
    pub(super) fn is_reusable(&self) -> bool {
        match self {
            Self::Tcp(stream) => is_would_block(&stream.try_read(&mut [0])),
            Self::Tunnel(stream) => stream.channel().is_reusable(),
        }
    }
}

impl<'a> BorrowedProxyStream<'a> {
    /// Returns the underlying TCP connection, for socket options and addresses.
    pub(super) fn tcp(self) -> &'a TcpStream {
        match self {
            Self::Tcp(stream) => stream,
            Self::Tunnel(channel) => channel.tcp_marking_options_changed(),
        }
    }

    /// Like [`Self::tcp`], but does not mark a tunnel's socket options as changed.
    fn raw_tcp(self) -> &'a TcpStream {
        match self {
            Self::Tcp(stream) => stream,
            Self::Tunnel(channel) => channel.tcp(),
        }
    }

    /// Reads into `buffer`, which must not be empty. Returns the number of bytes, or 0 at EOF.
    /// A socket asks for the buffer only when it is readable.
    pub(super) fn poll_read(
        self,
        cx: &mut Context<'_>,
        mut buffer: impl AsMut<[u8]>,
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(stream) => loop {
                ready!(stream.poll_read_ready(cx))?;
                let read = try_read(stream, buffer.as_mut());
                if !is_would_block(&read) {
                    return Poll::Ready(read);
                }
            },
            Self::Tunnel(channel) => channel.poll_read(cx, buffer.as_mut()),
        }
    }

    /// Writes as many bytes as possible without waiting. Only [`Self::poll_flush`] ensures that
    /// they are sent.
    pub(super) fn try_write(self, bytes: &[u8]) -> io::Result<usize> {
        let written = match self {
            Self::Tcp(stream) => stream.try_write(bytes),
            Self::Tunnel(channel) => channel.try_write(bytes),
        };
        match written {
            Ok(0) if !bytes.is_empty() => Err(ErrorKind::WriteZero.into()),
            written => written,
        }
    }

    /// Like [`Self::try_write`], but waits until the socket is writable.
    pub(super) fn poll_write(self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.raw_tcp().poll_write_ready(cx))?;
            let written = self.try_write(bytes);
            if !is_would_block(&written) {
                return Poll::Ready(written);
            }
        }
    }

    /// Passes all written bytes to the kernel.
    pub(super) fn poll_flush(self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Tcp(_) => Poll::Ready(Ok(())),
            Self::Tunnel(channel) => channel.poll_flush(cx),
        }
    }

    /// Writes and flushes `bytes[*sent..]`, advancing `sent` as bytes are written.
    pub(super) fn poll_write_all(
        self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        sent: &mut usize,
    ) -> Poll<io::Result<()>> {
        while *sent < bytes.len() {
            *sent += ready!(self.poll_write(cx, &bytes[*sent..]))?;
        }
        self.poll_flush(cx)
    }

    /// Closes the write half; the read half stays open.
    pub(super) fn poll_shutdown(self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Tcp(stream) => {
                Poll::Ready(match SockRef::from(stream).shutdown(Shutdown::Write) {
                    // The peer has already closed the connection. If that is an error, the read
                    // side reports it.
                    Err(error) if error.kind() == ErrorKind::NotConnected => Ok(()),
                    result => result,
                })
            }
            Self::Tunnel(channel) => {
                channel.end_stream()?;
                channel.poll_flush(cx)
            }
        }
    }

    /// Reads into `buffer`, as [`Self::poll_read`].
    pub(super) fn read(self, buffer: &mut [u8]) -> impl Future<Output = io::Result<usize>> {
        poll_fn(move |cx| self.poll_read(cx, &mut *buffer))
    }

    /// Writes and flushes all bytes.
    pub(super) fn write(self, bytes: &[u8]) -> impl Future<Output = io::Result<()>> {
        let mut sent = 0;
        poll_fn(move |cx| self.poll_write_all(cx, bytes, &mut sent))
    }

    /// Closes the write half, as [`Self::poll_shutdown`].
    pub(super) fn shutdown(self) -> impl Future<Output = io::Result<()>> {
        poll_fn(move |cx| self.poll_shutdown(cx))
    }

    /// Makes the connection send a reset when it is closed.
    pub(super) fn reset_on_close(self) {
        if let Self::Tunnel(channel) = self {
            channel.mark_stream_aborted();
        }
        if let Err(error) = self.tcp().set_zero_linger() {
            tracing::debug!(%error, "cannot reset a connection; closing it");
        }
    }

    /// Sends a TCP ACK immediately. With Nagle's algorithm, the peer may hold back the rest of a
    /// message until it gets the ACK, and the kernel delays ACKs by 40 ms on a connection that has
    /// had earlier requests.
    pub(super) fn send_quick_ack(self) {
        match self {
            #[cfg(target_os = "linux")]
            Self::Tcp(stream) => {
                if let Err(error) = SockRef::from(stream).set_tcp_quickack(true) {
                    tracing::debug!(%error, "cannot acknowledge data at once");
                }
            }
            #[cfg(not(target_os = "linux"))]
            Self::Tcp(_) => {}
            Self::Tunnel(channel) => channel.request_quick_ack(),
        }
    }
}
