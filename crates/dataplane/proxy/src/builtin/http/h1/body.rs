//! Relay of message bodies, in either direction. Only the bytes in transit are buffered.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, ready},
};

use tokio::task::coop;

use super::{
    buffer::{DEFAULT_BUFFER_BYTES, ReadBuffer},
    chunks::{
        ChunkError, ChunkedBodyOrigin, ChunkedDecoder, OutgoingBodyEncoding, forwardable_trailers,
    },
    head::Framing,
    socket::{Reader, Writer},
};
use crate::builtin::tcp::copy::{self, CopyError};

/// Body that is read from one connection and written to another.
#[derive(Debug)]
pub(super) struct BodyRelay {
    left: RemainingBody,
    encoding: OutgoingBodyEncoding,
    /// Number of body bytes relayed so far, without the chunk framing.
    pub(super) data_bytes: u64,
    /// Trailers of a chunked body that was relayed without framing: see [`Self::trailers`].
    trailers: Vec<u8>,
}

#[derive(Debug)]
enum RemainingBody {
    Nothing,
    Length(u64),
    Chunks(ChunkedDecoder),
    UntilEnd,
}

impl BodyRelay {
    pub(super) fn new(
        sender: ChunkedBodyOrigin,
        framing: Framing,
        form: OutgoingBodyEncoding,
    ) -> Self {
        let left = match framing {
            Framing::Empty => RemainingBody::Nothing,
            Framing::Length(length) => RemainingBody::Length(length),
            Framing::Chunked => RemainingBody::Chunks(ChunkedDecoder::new(sender)),
            Framing::UntilEof => RemainingBody::UntilEnd,
        };
        Self {
            left,
            encoding: form,
            data_bytes: 0,
            trailers: Vec::new(),
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        matches!(self.left, RemainingBody::Nothing)
    }

    /// Moves the received part of the body to `out`.
    ///
    /// # Errors
    /// When the received bytes are not a valid body.
    pub(super) fn move_buffered_bytes(
        &mut self,
        read_buffer: &mut ReadBuffer,
        out: &mut Vec<u8>,
    ) -> Result<(), ChunkError> {
        let bytes = read_buffer.bytes();
        match &mut self.left {
            RemainingBody::Nothing => {}
            RemainingBody::Length(left) => {
                let count =
                    usize::try_from(*left).map_or(bytes.len(), |left| left.min(bytes.len()));
                out.extend_from_slice(&bytes[..count]);
                read_buffer.consume(count);
                self.record_relayed_bytes(count as u64);
            }
            RemainingBody::Chunks(chunks) => {
                let count = chunks.decode(bytes, self.encoding, out)?;
                self.data_bytes = chunks.data_bytes;
                if chunks.is_finished()
                    && let RemainingBody::Chunks(chunks) =
                        std::mem::replace(&mut self.left, RemainingBody::Nothing)
                {
                    self.trailers = chunks.into_trailers();
                }
                read_buffer.consume(count);
            }
            RemainingBody::UntilEnd => {
                let count = bytes.len();
                self.encoding.write_data(out, bytes);
                read_buffer.consume(count);
                self.data_bytes += count as u64;
            }
        }
        Ok(())
    }

    /// Like [`Self::move_buffered_bytes`], but waits for input if there is none.
    pub(super) fn poll_move_body_bytes(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut Reader<'_>,
        out: &mut Vec<u8>,
    ) -> Poll<io::Result<()>> {
        if from.buffer.is_empty() && ready!(from.poll_fill_buffer(cx, true))? == 0 {
            return Poll::Ready(self.handle_eof(out));
        }
        Poll::Ready(
            self.move_buffered_bytes(from.buffer, out)
                .map_err(io::Error::other),
        )
    }

    /// Sends the bytes in `out`, and then relays the rest of the body, which leaves `out` empty.
    /// Calls `on_sent` with the length of each part that it has sent.
    ///
    /// # Errors
    /// When reading or writing the body fails.
    pub(super) async fn relay(
        &mut self,
        from: &mut Reader<'_>,
        to: &Writer<'_>,
        out: &mut Vec<u8>,
        on_sent: impl Fn(usize),
    ) -> Result<(), CopyError> {
        loop {
            to.write(out).await.map_err(CopyError::To)?;
            on_sent(out.len());
            out.clear();
            if self.is_finished() {
                return Ok(());
            }
            let Some(most) = self
                .bytes_to_copy_unparsed()
                .filter(|_| from.buffer.is_empty())
            else {
                let advancing = poll_fn(|cx| self.poll_move_body_bytes(cx, from, out));
                advancing.await.map_err(CopyError::From)?;
                continue;
            };
            let moved = |count: usize| {
                from.counter.fetch_add(count as u64, Relaxed);
                to.counter.fetch_add(count as u64, Relaxed);
                on_sent(count);
            };
            from.half.send_quick_ack();
            let mut left = most;
            let copied = copy::copy_up_to(from.half, to.half, &mut left, moved).await;
            self.record_relayed_bytes(most - left);
            copied?;
            if left > 0 {
                self.handle_eof(out).map_err(CopyError::From)?;
            }
        }
    }

    /// Reads the body to its end without sending it, after [`Self::relay`] has failed to write.
    ///
    /// # Errors
    /// When reading the body fails.
    pub(super) async fn discard(&mut self, from: &mut Reader<'_>) -> io::Result<()> {
        let mut out = Vec::new();
        while !self.is_finished() {
            poll_fn(|cx| self.poll_move_body_bytes(cx, from, &mut out)).await?;
            out.clear();
            // A fast sender's socket is always ready, so yield explicitly. That lets the timeout
            // fire and the thread's other connections run.
            coop::consume_budget().await;
        }
        Ok(())
    }

    fn record_relayed_bytes(&mut self, count: u64) {
        self.data_bytes += count;
        if let RemainingBody::Length(left) = &mut self.left {
            *left -= count;
            if *left == 0 {
                self.left = RemainingBody::Nothing;
            }
        }
    }

    /// Returns the parsed trailers, for an HTTP/2 client, which gets them in a separate frame.
    pub(super) fn trailers(&self) -> Vec<httparse::Header<'_>> {
        forwardable_trailers(&self.trailers)
    }

    /// Handles EOF from the sender, which is an error unless EOF delimits the body.
    fn handle_eof(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        if !matches!(self.left, RemainingBody::UntilEnd) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if self.encoding != OutgoingBodyEncoding::Plain {
            out.extend_from_slice(b"0\r\n\r\n");
        }
        self.left = RemainingBody::Nothing;
        Ok(())
    }

    /// Returns the number of body bytes that can be copied straight through, without parsing.
    /// Returns `None` if the body needs parsing or re-framing, or if less than one buffer of it is
    /// left.
    fn bytes_to_copy_unparsed(&self) -> Option<u64> {
        match self.left {
            RemainingBody::Length(left) if left >= DEFAULT_BUFFER_BYTES as u64 => Some(left),
            RemainingBody::UntilEnd if self.encoding == OutgoingBodyEncoding::Plain => {
                Some(u64::MAX)
            }
            _ => None,
        }
    }
}
