//! HTTP/2 bodies in transit. The beginning of a request body is kept, so that it can be sent again
//! if an endpoint has not processed it.

use std::{
    future::poll_fn,
    io,
    pin::pin,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use h2::{RecvStream, SendStream};
use hyper::HeaderMap;

use crate::builtin::tcp::copy::CopyError;

/// Maximum number of bytes of a request body that are kept, so that a retry can send them again.
const RETRYABLE_BODY_BYTES_MAX: usize = 64 * 1024;
/// The end of a body is queued without a wait for the receiver if it has at most this size.
const QUEUED_END_BYTES_MAX: usize = 16 * 1024;

/// One piece of an HTTP/2 message body: a block of data, or the trailers.
#[derive(Debug, Clone)]
pub(in super::super) enum BodyPart {
    /// Data, which ends the body if `is_last`.
    Data { bytes: Bytes, is_last: bool },
    /// Trailers, which end the body.
    Trailers(HeaderMap),
}

/// Source of a message body that is relayed from or to an HTTP/2 peer.
pub(in super::super) trait BodySource {
    /// Returns whether the message has no body. Only valid before the first part is read.
    fn is_empty(&self) -> bool;

    /// Returns the number of body bytes received so far.
    fn received_bytes(&self) -> u64;

    /// Waits for the next part of the body. Must not be called after the last part.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<BodyPart>>;

    /// Merges the DATA frames that have already arrived into one buffer, to save memory. Does
    /// nothing for a source that is not HTTP/2.
    fn coalesce_received_frames(&mut self, _: &mut Context<'_>) {}
}

/// Body of a request or response that is received over HTTP/2.
#[derive(Debug)]
pub(in super::super) struct H2Body {
    from: RecvStream,
    is_empty: bool,
    /// Data that arrived while the latest part was being relayed. The stream's flow-control window
    /// limits its size.
    coalesced: BytesMut,
    /// Size in bytes of the last part returned. Its flow-control capacity is released once the part
    /// has been relayed.
    unreleased_bytes: usize,
    received_bytes: u64,
    /// Parts of a request received so far; `None` if they exceed [`RETRYABLE_BODY_BYTES_MAX`].
    replay_parts: Option<Vec<BodyPart>>,
    /// Number of `replay_parts` that were sent to the current endpoint.
    replay_position: usize,
}

impl H2Body {
    pub(super) fn new(from: RecvStream, is_request: bool) -> Self {
        Self {
            is_empty: from.is_end_stream(),
            from,
            coalesced: BytesMut::new(),
            unreleased_bytes: 0,
            received_bytes: 0,
            replay_parts: is_request.then(Vec::new),
            replay_position: 0,
        }
    }

    /// Restarts the body for another endpoint. Returns whether that is possible.
    pub(super) fn rewind(&mut self) -> bool {
        self.replay_position = 0;
        self.replay_parts.is_some()
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<BodyPart, h2::Error>> {
        let taken = std::mem::take(&mut self.unreleased_bytes);
        if taken > 0 {
            self.from.flow_control().release_capacity(taken)?;
        }
        let (bytes, is_last) = if !self.coalesced.is_empty() {
            let joined = std::mem::take(&mut self.coalesced);
            (joined.freeze(), self.from.is_end_stream())
        } else if let Some(data) = ready!(self.from.poll_data(cx)) {
            (data?, self.from.is_end_stream())
        } else if let Some(trailers) = ready!(self.from.poll_trailers(cx))? {
            return Poll::Ready(Ok(BodyPart::Trailers(trailers)));
        } else {
            (Bytes::new(), true)
        };
        self.unreleased_bytes = bytes.len();
        self.received_bytes += bytes.len() as u64;
        Poll::Ready(Ok(BodyPart::Data { bytes, is_last }))
    }
}

impl BodySource for H2Body {
    fn is_empty(&self) -> bool {
        self.is_empty
    }

    fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<BodyPart>> {
        if let Some(part) = self
            .replay_parts
            .as_ref()
            .and_then(|kept| kept.get(self.replay_position))
        {
            self.replay_position += 1;
            return Poll::Ready(Ok(part.clone()));
        }
        let part = ready!(self.poll_receive(cx)).map_err(io::Error::other)?;
        if self.received_bytes > RETRYABLE_BODY_BYTES_MAX as u64 {
            self.replay_parts = None;
        }
        if let Some(kept) = &mut self.replay_parts {
            kept.push(part.clone());
            self.replay_position += 1;
        }
        Poll::Ready(Ok(part))
    }

    fn coalesce_received_frames(&mut self, cx: &mut Context<'_>) {
        // An error ends this loop; the next `poll_part` reports it.
        while let Poll::Ready(Some(Ok(bytes))) = self.from.poll_data(cx) {
            self.coalesced.extend_from_slice(&bytes);
        }
    }
}

/// Runs `work`, which relays a part of the body from `source`, to completion, and coalesces data
/// that arrives meanwhile. The crate `h2` stores every frame separately, which takes many times the
/// memory of a small message, and closes the connection when that exceeds its budget.
pub(in super::super) async fn run_while_coalescing_frames<T>(
    source: &mut impl BodySource,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    poll_fn(|cx| {
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() {
            source.coalesce_received_frames(cx);
        }
        polled
    })
    .await
}

/// Sends the whole body from `source`, and calls `inspect` with each part.
///
/// # Errors
/// When reading from `source` or writing to `to` fails. The kind is `ConnectionReset` if the
/// receiver leaves while `source` is awaited.
pub(super) async fn send_body(
    source: &mut impl BodySource,
    to: &mut SendStream<Bytes>,
    mut inspect: impl FnMut(&BodyPart),
) -> Result<(), CopyError> {
    let mut is_over = source.is_empty();
    while !is_over {
        let part = poll_fn(|cx| {
            if to.poll_reset(cx).is_ready() {
                return Poll::Ready(Err(CopyError::To(io::ErrorKind::ConnectionReset.into())));
            }
            source.poll_part(cx).map_err(CopyError::From)
        });
        let part = part.await?;
        inspect(&part);
        let sent;
        (sent, is_over) = match part {
            BodyPart::Data { bytes, is_last } => (
                run_while_coalescing_frames(source, send_with_flow_control(to, bytes, is_last))
                    .await,
                is_last,
            ),
            BodyPart::Trailers(trailers) => (to.send_trailers(trailers), true),
        };
        sent.map_err(|error| CopyError::To(io::Error::other(error)))?;
    }
    Ok(())
}

/// Sends bytes as soon as the receiver accepts them.
///
/// # Errors
/// When the receiver is gone.
pub(super) async fn send_with_flow_control(
    to: &mut SendStream<Bytes>,
    mut bytes: Bytes,
    is_last: bool,
) -> Result<(), h2::Error> {
    // A new stream has no capacity until its head is sent, so a small body would need a second write.
    if is_last && bytes.len() <= QUEUED_END_BYTES_MAX {
        return to.send_data(bytes, true);
    }
    loop {
        to.reserve_capacity(bytes.len());
        let mut capacity = to.capacity();
        if capacity == 0 && !bytes.is_empty() {
            let granted = poll_fn(|cx| to.poll_capacity(cx)).await;
            capacity = granted.ok_or(h2::Reason::CANCEL)??;
        }
        let piece = bytes.split_to(capacity.min(bytes.len()));
        let is_over = bytes.is_empty();
        let is_end = is_last && is_over;
        // Skip empty frames, which receivers count as a flooding attack.
        if !piece.is_empty() || is_end {
            to.send_data(piece, is_end)?;
        }
        if is_over {
            return Ok(());
        }
    }
}
