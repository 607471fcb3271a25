//! TLS connection between two proxies, which carries one stream after the other.
//!
//! Its plain text consists of frames. Each begins with a big-endian number of four bytes: the
//! length of the data that follows, or a [`TunnelControlFrame`]. A stream is over when both sides
//! have sent [`TunnelControlFrame::End`]. A connection that closes earlier resets its stream.

use std::{
    cell::RefCell,
    future::poll_fn,
    io::{self, BufRead as _, ErrorKind, IoSlice, Write},
    net::{Shutdown, SocketAddr},
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};

use catalog::Fingerprint;
use net::{
    handshake_packets::SmallPackets,
    host_key::{GossipKeyProof, peer_fingerprint},
};
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::{
    builtin::{
        nonblocking::{is_would_block, try_read},
        socket_options::{SocketUse, set_socket_options},
    },
    lock,
};

/// Maximum length of the data in a frame.
const FRAME_DATA_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of bytes that one system call reads from the socket, and maximum payload of one
/// write. The value is large because each call causes extra work in the TCP stacks of both hosts,
/// such as an ACK or a final partial segment.
pub(in crate::builtin) const BYTES_PER_SYSCALL_MAX: usize = 4 * FRAME_DATA_BYTES_MAX;
const FRAMES_PER_SYSCALL: usize = BYTES_PER_SYSCALL_MAX / FRAME_DATA_BYTES_MAX;
/// Minimum size of a read from the socket.
const SOCKET_READ_BYTES_MIN: usize = 4 * 1024;

thread_local! {
    static CIPHERTEXT_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; BYTES_PER_SYSCALL_MAX].into_boxed_slice());
}

/// Frames without data. A receiver ignores those that it does not know.
#[derive(Debug, Clone, Copy)]
#[repr(u32)]
enum TunnelControlFrame {
    /// The sender closes its half of the stream.
    End = 0,
    /// The sender accepts no further stream, so the connection should be closed instead of pooled.
    Last = u32::MAX,
    /// Asks the server to send the instance a TCP ACK at once, since the client is waiting for the
    /// rest of a message: see [`crate::builtin::link::BorrowedProxyStream::send_quick_ack`].
    Acknowledge = u32::MAX - 1,
}

/// Established TLS connection to another proxy.
#[derive(Debug)]
pub(in crate::builtin) struct TlsChannel {
    tcp: TcpStream,
    state: Mutex<TlsChannelIoState>,
    pub(in crate::builtin) peer: Mutex<TunnelPeer>,
    /// The options that the socket has; `None` if a stream may have changed them.
    options: Mutex<Option<SocketUse>>,
}

/// The proxy at the other end of a tunnel connection.
#[derive(Debug, Clone)]
pub(in crate::builtin) struct TunnelPeer {
    /// Address at which the peer's host accepts tunnels. If the peer is the client, the port is 0
    /// until its first stream request names it.
    pub(in crate::builtin) address: SocketAddr,
    /// Whether the peer is the side that accepted the connection.
    pub(super) is_server: bool,
    pub(super) identity: PeerIdentity,
}

/// The key with which a peer has authenticated.
#[derive(Debug, Clone)]
pub(super) enum PeerIdentity {
    /// The peer's host key. The peer has not yet proved that it also has a gossip key.
    Unproven(Fingerprint),
    /// The peer's host key, with the key proofs from that host's latest connection. The proofs show
    /// that it has a gossip key.
    Host(Fingerprint, SharedGossipKeyProofs),
    /// The key of a guest (an invited machine that is not a member). It needs no gossip key.
    Guest(Fingerprint),
}

pub(super) type SharedGossipKeyProofs = Arc<Mutex<Vec<GossipKeyProof>>>;

#[derive(Debug)]
struct TlsChannelIoState {
    tls: rustls::Connection,
    /// Received bytes that are not decrypted yet. `None` means that there are none, and that rustls
    /// has no buffered plaintext either.
    unread: Option<Vec<u8>>,
    frames: FrameReader,
    has_sent_end: bool,
    /// Bytes of data that were sent in this stream.
    sent_bytes: usize,
    /// Whether data was sent after the last [`TunnelControlFrame::Acknowledge`].
    may_request_acknowledgement: bool,
    is_aborted: bool,
}

/// State of the frame decoder. No I/O.
#[derive(Debug, Default)]
struct FrameReader {
    header: [u8; 4],
    header_bytes: usize,
    /// Bytes of data left in the current frame.
    data_bytes: usize,
    has_ended: bool,
    is_last: bool,
    is_acknowledgement_due: bool,
}

impl TlsChannel {
    /// Completes the TLS handshake with the proxy at `address`. This identifies the peer, but does
    /// not check that it is trusted.
    ///
    /// # Errors
    /// `PermissionDenied` if TLS fails, mostly for lack of a common key. Any other if the
    /// connection fails.
    pub(in crate::builtin) async fn establish(
        tcp: TcpStream,
        mut tls: rustls::Connection,
        address: SocketAddr,
    ) -> io::Result<Self> {
        // Disable the buffer limit of rustls, since `try_write` has its own.
        tls.set_buffer_limit(None);
        loop {
            poll_fn(|cx| poll_flush(&mut tls, &tcp, cx)).await?;
            if !tls.is_handshaking() {
                break;
            }
            tcp.readable().await?;
            match tls.read_tls(&mut NonblockingSocket(&tcp)) {
                Ok(0) => return Err(ErrorKind::ConnectionReset.into()),
                read if is_would_block(&read) => continue,
                read => read?,
            };
            if let Err(error) = tls.process_new_packets() {
                // Flush the TLS alert, which tells the peer not to retry.
                let _ = poll_fn(|cx| poll_flush(&mut tls, &tcp, cx)).await;
                return Err(io::Error::new(ErrorKind::PermissionDenied, error));
            }
        }
        let key = peer_fingerprint(&tls).ok_or(ErrorKind::PermissionDenied)?;
        let peer = TunnelPeer {
            address,
            is_server: matches!(tls, rustls::Connection::Client(_)),
            identity: PeerIdentity::Unproven(key),
        };
        Ok(Self {
            tcp,
            peer: Mutex::new(peer),
            options: Mutex::new(Some(SocketUse::Passive)),
            state: Mutex::new(TlsChannelIoState {
                tls,
                unread: Some(Vec::new()),
                frames: FrameReader::default(),
                has_sent_end: false,
                sent_bytes: 0,
                may_request_acknowledgement: false,
                is_aborted: false,
            }),
        })
    }

    pub(in crate::builtin) fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Like [`Self::tcp`], but records that the socket options may change, so that the next stream
    /// resets them.
    pub(in crate::builtin) fn tcp_marking_options_changed(&self) -> &TcpStream {
        *lock(&self.options) = None;
        &self.tcp
    }

    /// Sets the options of the socket, unless it has them from its previous stream.
    pub(in crate::builtin) fn set_options(&self, socket_use: SocketUse) {
        if lock(&self.options).replace(socket_use) != Some(socket_use) {
            set_socket_options(&self.tcp, socket_use);
        }
    }

    /// Returns the options that [`Self::set_options`] has set, if the socket still has them.
    pub(super) fn options(&self) -> Option<SocketUse> {
        *lock(&self.options)
    }

    /// Reads data of the stream. Returns 0 after its end.
    fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = lock(&self.state);
        let unread = state.unread.take();
        let mut count = unread.map_or(Ok(0), |unread| state.decrypt(&unread, buffer))?;
        while count == 0 && !state.frames.has_ended {
            count = CIPHERTEXT_BUFFER.with_borrow_mut(|encrypted| {
                let read_limit = buffer
                    .len()
                    .clamp(SOCKET_READ_BYTES_MIN, BYTES_PER_SYSCALL_MAX);
                match try_read(&self.tcp, &mut encrypted[..read_limit])? {
                    0 => Err(ErrorKind::ConnectionReset.into()),
                    received => state.decrypt(&encrypted[..received], buffer),
                }
            })?;
        }
        Ok(count)
    }

    /// Like [`Self::try_read`], but waits for data.
    pub(in crate::builtin) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            // Try to read before waiting: the channel may have buffered data that is no longer in
            // the socket.
            let read = self.try_read(buffer);
            if !is_would_block(&read) {
                return Poll::Ready(read);
            }
            ready!(self.tcp.poll_read_ready(cx))?;
        }
    }

    /// Reads into `buffer`, as [`Self::poll_read`].
    pub(super) fn read(&self, buffer: &mut [u8]) -> impl Future<Output = io::Result<usize>> {
        poll_fn(move |cx| self.poll_read(cx, buffer))
    }

    /// Reads a message of a fixed length. Returns `None` if the stream ends before its first byte.
    pub(in crate::builtin) async fn read_array<const N: usize>(
        &self,
    ) -> io::Result<Option<[u8; N]>> {
        let mut bytes = [0; N];
        let mut filled = 0;
        while filled < N {
            match self.read(&mut bytes[filled..]).await? {
                0 if filled == 0 => return Ok(None),
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => filled += count,
            }
        }
        Ok(Some(bytes))
    }

    /// Sends data on the stream, but only once all earlier data has been flushed. After an error,
    /// none of `bytes` was sent.
    pub(in crate::builtin) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = lock(&self.state);
        if state.has_sent_end {
            return Err(ErrorKind::BrokenPipe.into());
        }
        try_flush(&mut state.tls, &self.tcp)?;
        let data = &bytes[..bytes.len().min(BYTES_PER_SYSCALL_MAX)];
        if !data.is_empty() {
            state.send_data(data, &self.tcp)?;
            state.sent_bytes = state.sent_bytes.saturating_add(data.len());
            state.may_request_acknowledgement = true;
        }
        Ok(data.len())
    }

    /// Writes and flushes all bytes.
    pub(in crate::builtin) fn write(
        &self,
        mut bytes: &[u8],
    ) -> impl Future<Output = io::Result<()>> {
        poll_fn(move |cx| {
            while !bytes.is_empty() {
                ready!(self.tcp.poll_write_ready(cx))?;
                let written = self.try_write(bytes);
                if !is_would_block(&written) {
                    bytes = &bytes[written?..];
                }
            }
            self.poll_flush(cx)
        })
    }

    pub(in crate::builtin) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_flush(&mut lock(&self.state).tls, &self.tcp, cx)
    }

    /// Closes this side's half of the stream, unless it is already closed. The caller must flush
    /// afterwards.
    pub(in crate::builtin) fn end_stream(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.send_control_frame(TunnelControlFrame::End, &self.tcp)?;
        state.has_sent_end = true;
        Ok(())
    }

    /// Marks the stream as aborted, so that it ends with a reset instead of a graceful close.
    pub(in crate::builtin) fn mark_stream_aborted(&self) {
        lock(&self.state).is_aborted = true;
    }

    pub(super) fn is_aborted(&self) -> bool {
        lock(&self.state).is_aborted
    }

    /// Shuts the socket down from another task, so that the task that uses the connection gets an
    /// error.
    pub(super) fn force_close(&self) {
        self.mark_stream_aborted();
        // Errors only mean that the connection has already failed.
        let _ = self.tcp.set_zero_linger();
        let _ = SockRef::from(&self.tcp).shutdown(Shutdown::Both);
    }

    /// Marks the connection as not reusable for further streams.
    pub(super) fn mark_not_reusable(&self) {
        lock(&self.state).frames.is_last = true;
    }

    /// Marks the connection as not reusable, and tells the client not to open further streams on
    /// it. Only the task that uses the connection may call this.
    pub(in crate::builtin) fn announce_no_more_streams(&self) {
        self.mark_not_reusable();
        // Ignore a write error: the next read reports the broken connection.
        let _ = lock(&self.state).send_control_frame(TunnelControlFrame::Last, &self.tcp);
    }

    pub(in crate::builtin) fn is_marked_not_reusable(&self) -> bool {
        lock(&self.state).frames.is_last
    }

    /// Returns whether the connection can carry another stream: it is open, has nothing to read,
    /// and has not been marked as not reusable.
    pub(in crate::builtin) fn is_reusable(&self) -> bool {
        is_would_block(&self.try_read(&mut [0])) && !self.is_marked_not_reusable()
    }

    /// Asks the peer proxy to send the instance a TCP ACK at once. Further calls do nothing until
    /// more data is written, since one ACK per response is enough.
    pub(in crate::builtin) fn request_quick_ack(&self) {
        let mut state = lock(&self.state);
        if std::mem::take(&mut state.may_request_acknowledgement) {
            // Ignore a write error: the next read reports the broken connection.
            let _ = state.send_control_frame(TunnelControlFrame::Acknowledge, &self.tcp);
        }
    }

    /// Returns whether the client has asked for an acknowledgement since the last call.
    pub(in crate::builtin) fn take_quick_ack_request(&self) -> bool {
        std::mem::take(&mut lock(&self.state).frames.is_acknowledgement_due)
    }

    /// Number of bytes that this side has sent in the stream.
    pub(super) fn sent_bytes(&self) -> usize {
        lock(&self.state).sent_bytes
    }

    /// Waits until both sides have ended the current stream, and prepares the connection for the
    /// next one.
    ///
    /// # Errors
    /// Fails if the peer sends more data instead of ending the stream. The connection is then
    /// unusable, just as a closed TCP socket resets its connection when data arrives.
    pub(in crate::builtin) fn poll_finish_stream(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let ended = self.poll_read(cx, &mut [0])?;
        if let Poll::Ready(1..) = ended {
            return Poll::Ready(Err(ErrorKind::ConnectionAborted.into()));
        }
        self.end_stream()?;
        ready!(self.poll_flush(cx))?;
        ready!(ended);
        let mut state = lock(&self.state);
        (state.frames.has_ended, state.has_sent_end) = (false, false);
        state.sent_bytes = 0;
        Poll::Ready(Ok(()))
    }
}

impl TlsChannelIoState {
    /// Decrypts data until `buffer` is full or the stream ends, and keeps the rest of `encrypted`.
    fn decrypt(&mut self, mut encrypted: &[u8], buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() && !self.frames.has_ended {
            let mut reader = self.tls.reader();
            match reader.fill_buf() {
                Ok([]) => return Err(ErrorKind::ConnectionReset.into()),
                Ok(plain) => {
                    let (consumed, count) = self.frames.read(plain, &mut buffer[filled..]);
                    reader.consume(consumed);
                    filled += count;
                }
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) if encrypted.is_empty() => return Ok(filled),
                Err(_) => {
                    self.tls.read_tls(&mut encrypted)?;
                    self.tls.process_new_packets().map_err(io::Error::other)?;
                }
            }
        }
        self.unread = Some(encrypted.to_vec());
        Ok(filled)
    }

    /// Sends a control frame. Sends nothing if this side has already ended the stream, since the
    /// peer may have closed its socket by then.
    fn send_control_frame(
        &mut self,
        signal: TunnelControlFrame,
        tcp: &TcpStream,
    ) -> io::Result<()> {
        match self.has_sent_end {
            true => Ok(()),
            false => self.send(&[IoSlice::new(&(signal as u32).to_be_bytes())], tcp),
        }
    }

    /// Splits `data` into frames and sends them. `data` must be at most [`BYTES_PER_SYSCALL_MAX`]
    /// long.
    fn send_data(&mut self, data: &[u8], tcp: &TcpStream) -> io::Result<()> {
        let mut headers = [[0; 4]; FRAMES_PER_SYSCALL];
        let mut frames = [[IoSlice::new(&[]); 2]; FRAMES_PER_SYSCALL];
        let parts = data.chunks(FRAME_DATA_BYTES_MAX);
        let count = parts.len();
        for ((part, header), frame) in parts.zip(&mut headers).zip(&mut frames) {
            *header = (part.len() as u32).to_be_bytes();
            *frame = [IoSlice::new(header), IoSlice::new(part)];
        }
        self.send(frames[..count].as_flattened(), tcp)
    }

    /// Encrypts frames, and sends as much as one system call takes.
    fn send(&mut self, frames: &[IoSlice<'_>], tcp: &TcpStream) -> io::Result<()> {
        let length = frames.iter().map(|part| part.len()).sum();
        if self.tls.writer().write_vectored(frames)? < length {
            return Err(ErrorKind::WriteZero.into());
        }
        match self.tls.write_tls(&mut NonblockingSocket(tcp)) {
            written if is_would_block(&written) => Ok(()),
            written => written.map(drop),
        }
    }
}

impl FrameReader {
    /// Decodes a frame header or frame data from `plain`. Returns how many bytes it has consumed,
    /// and how many it has copied to `buffer`.
    fn read(&mut self, plain: &[u8], buffer: &mut [u8]) -> (usize, usize) {
        if self.data_bytes > 0 {
            let count = self.data_bytes.min(plain.len()).min(buffer.len());
            buffer[..count].copy_from_slice(&plain[..count]);
            self.data_bytes -= count;
            return (count, count);
        }
        let missing = &mut self.header[self.header_bytes..];
        let count = missing.len().min(plain.len());
        missing[..count].copy_from_slice(&plain[..count]);
        self.header_bytes = (self.header_bytes + count) % self.header.len();
        if self.header_bytes == 0 {
            match u32::from_be_bytes(self.header) {
                header if header == TunnelControlFrame::End as u32 => self.has_ended = true,
                header if header == TunnelControlFrame::Last as u32 => self.is_last = true,
                header if header == TunnelControlFrame::Acknowledge as u32 => {
                    self.is_acknowledgement_due = true;
                }
                length if length as usize <= FRAME_DATA_BYTES_MAX => {
                    self.data_bytes = length as usize;
                }
                _ => {}
            }
        }
        (count, 0)
    }
}

fn try_flush(tls: &mut rustls::Connection, tcp: &TcpStream) -> io::Result<()> {
    while tls.wants_write() {
        let written = match tls.is_handshaking() {
            true => tls.write_tls(&mut SmallPackets(tcp))?,
            false => tls.write_tls(&mut NonblockingSocket(tcp))?,
        };
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
    }
    Ok(())
}

fn poll_flush(
    tls: &mut rustls::Connection,
    tcp: &TcpStream,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    loop {
        match try_flush(tls, tcp) {
            flushed if is_would_block(&flushed) => ready!(tcp.poll_write_ready(cx))?,
            flushed => return Poll::Ready(flushed),
        }
    }
}

/// Adapts a tokio socket to the `Read` and `Write` traits that rustls expects, without blocking.
struct NonblockingSocket<'a>(&'a TcpStream);

impl io::Read for NonblockingSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        try_read(self.0, buffer)
    }
}

impl Write for NonblockingSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            // For a single buffer, a plain write is cheaper in the kernel than a vectored one.
            [only] => self.write(only),
            _ => self.0.try_write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_decode_alike_in_pieces_of_any_size(
            parts in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..40), 0..6),
            piece_bytes in 1..20_usize,
            read_limit in 1..20_usize,
        ) {
            let mut plain = Vec::new();
            for part in &parts {
                plain.extend((part.len() as u32).to_be_bytes());
                plain.extend(part);
                plain.extend((u32::MAX - 9).to_be_bytes());
            }
            plain.extend([TunnelControlFrame::Last, TunnelControlFrame::End].map(|signal| (signal as u32).to_be_bytes()).concat());
            let (mut frames, mut data) = (FrameReader::default(), Vec::<u8>::new());
            for mut piece in plain.chunks(piece_bytes) {
                while !piece.is_empty() {
                    prop_assert!(!frames.has_ended);
                    let mut buffer = vec![0; read_limit];
                    let (consumed, count) = frames.read(piece, &mut buffer);
                    data.extend(&buffer[..count]);
                    piece = &piece[consumed..];
                }
            }
            prop_assert!(frames.has_ended && frames.is_last && !frames.is_acknowledgement_due);
            prop_assert_eq!(data, parts.concat());
        }
    }
}
