//! Sends a request to an endpoint over HTTP/1.1 and reads its response head. Used for both HTTP/1.1
//! and HTTP/2 clients.

use std::{
    io::ErrorKind::{BrokenPipe, ConnectionReset},
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, ready},
};

use super::{
    super::{
        attempt::{Attempt, AttemptError},
        exchange::{ClientSide, EndpointSide},
        upload::UploadProgress,
    },
    endpoint_connection::H1Connection,
    response,
    socket::{self, Reader, Writer},
};
use crate::{
    builtin::{
        attempts::Failure, http::error_responses::ProxyError, socket_options::set_user_timeout,
    },
    lost_host_signs::is_host_unreachable,
};

/// Connection to an endpoint during one attempt.
#[derive(Debug)]
pub(super) struct H1EndpointAttempt<'a> {
    attempt: &'a Attempt<'a>,
    progress: &'a UploadProgress,
    pub(super) from: Reader<'a>,
    /// Buffer with the start of the request. The head of the final response may overwrite it.
    pub(super) out: &'a mut Vec<u8>,
    /// Number of bytes of `out` that were sent.
    sent: usize,
    /// Number of buffered bytes that were already searched for the end of the response head.
    examined: usize,
}

impl<'a> H1EndpointAttempt<'a> {
    /// Prepares a connection for the request that begins with `out`. Also returns the writer on
    /// which to send the rest of the request body.
    pub(super) fn new(
        link: &'a mut H1Connection,
        attempt: &'a Attempt<'a>,
        out: &'a mut Vec<u8>,
        progress: &'a UploadProgress,
    ) -> (Self, Writer<'a>) {
        if progress.has_body {
            // Disable the TCP user timeout, since the endpoint may read the upload slowly.
            set_user_timeout(link.stream.tcp(), None);
        }
        let (from, to) = link.split(attempt.upstream());
        let endpoint = Self {
            attempt,
            progress,
            from,
            out,
            sent: 0,
            examined: 0,
        };
        (endpoint, to)
    }
}

impl<C: ClientSide> EndpointSide<C> for H1EndpointAttempt<'_> {
    type Head = C::Head;

    fn poll_request_head_sent(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        let (to, counter) = (self.from.half, &self.attempt.upstream().sent_bytes);
        let written = ready!(socket::poll_write(
            cx,
            to,
            self.out,
            &mut self.sent,
            counter
        ));
        Poll::Ready(match written {
            Err(_) if self.sent == 0 => Err(Failure::Unsent.into()),
            Err(error) if is_host_unreachable(&error) => Err(Failure::HostLost.into()),
            // Ignore the write error and read the response: the endpoint may have sent an error
            // response before it closed.
            Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => Ok(()),
            written => written.map_err(|_| Failure::Lost.into()),
        })
    }

    fn poll_response_head(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut C,
    ) -> Poll<Result<Option<C::Head>, AttemptError>> {
        let failure = loop {
            let parsed = self.from.buffer.parse_head(&mut self.examined, |bytes| {
                client.parse_h1_response_head(bytes, self.progress, self.out)
            });
            match parsed {
                Ok(None) => {}
                Ok(Some(head)) => return Poll::Ready(Ok(head)),
                Err(error) => {
                    break response::invalid_head_error(self.from.buffer.bytes(), error).into();
                }
            }
            match ready!(self.from.poll_fill_buffer(cx, false)) {
                Ok(1..) => {}
                Err(error) if is_host_unreachable(&error) => break Failure::HostLost.into(),
                // The client half-closed its connection, and the proxy forwarded that EOF. The
                // endpoint has presumably closed in response, so attribute the failure to the
                // client rather than to the endpoint.
                _ if self.progress.is_half_closed.load(Relaxed) => {
                    break ProxyError::ClientGone.into();
                }
                _ => break Failure::Lost.into(),
            }
        };
        Poll::Ready(Err(failure))
    }
}
