//! Sends the TLS handshake between hosts in small packets. A post-quantum key share fills more than
//! one, and some paths drop full-size packets in silence. Small requests still have to pass there.

use std::{
    io::{self, ErrorKind},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// With all headers, this stays below 1280 bytes, which every IPv6 path and common VPN carries.
const PACKET_BYTES_MAX: usize = 1024;

/// Writes at most one small packet in each call, and does not block.
#[derive(Debug)]
pub struct SmallPackets<'a>(pub &'a TcpStream);

impl io::Write for SmallPackets<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(PACKET_BYTES_MAX)];
        cfg_select! {
            target_os = "linux" => {
                use rustix::net::{SendFlags, send};
                // Without `EOR`, Linux joins queued parts, and those that it sends again.
                let flags = SendFlags::EOR | SendFlags::NOSIGNAL;
                self.0.try_io(tokio::io::Interest::WRITABLE, || Ok(send(self.0, part, flags)?))
            }
            _ => self.0.try_write(part),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A TCP connection for `tokio_rustls`, which writes [`SmallPackets`] during the handshake.
#[derive(Debug)]
pub struct HandshakeStream {
    tcp: TcpStream,
    is_handshaking: bool,
}

impl HandshakeStream {
    /// Wraps a connection whose handshake has not begun.
    pub fn new(tcp: TcpStream) -> Self {
        let is_handshaking = true;
        Self {
            tcp,
            is_handshaking,
        }
    }

    /// From now on, packets are as large as the path allows.
    pub fn end_handshake(&mut self) {
        self.is_handshaking = false;
    }
}

impl AsyncRead for HandshakeStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_read(cx, buffer)
    }
}

impl AsyncWrite for HandshakeStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !self.is_handshaking {
            return Pin::new(&mut self.tcp).poll_write(cx, bytes);
        }
        loop {
            ready!(self.tcp.poll_write_ready(cx))?;
            match io::Write::write(&mut SmallPackets(&self.tcp), bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}
