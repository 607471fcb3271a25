//! Proxies HTTP/1.1 from clients to endpoints. httparse parses the heads; this module does the
//! framing and forwarding.
//!
//! Each client connection is one task, which also drives the endpoint connections for its requests.
//! An idle client holds no buffer. A small request and its response take two reads, two writes and
//! one allocation. Each message is read into one thread-local buffer, and re-encoded into another.
//!
//! Heads and chunks are never forwarded as received. They are re-encoded from their parsed form, so
//! that the next reader cannot interpret them differently.
//!
//! Submodules:
//! - [`request`], [`response`], [`head`], [`folding`], [`chunks`]: parsing and encoding, without
//!   I/O.
//! - [`client`], [`endpoint`]: the two sides of an exchange.
//! - [`bridge`]: translation for HTTP/2 clients.
//! - [`body`]: relay of bodies that need several reads.
//! - [`socket`], [`buffer`]: reading and writing.
//! - [`endpoint_connection`]: connections to endpoints.
//!
//! hyper is not used, since it cannot relay informational responses or report that a client has
//! disconnected. With hyper on both sides, a request also took a third more CPU time, and 9,700
//! idle clients took 73 MB instead of 26 MB.

mod body;
pub(super) mod bridge;
mod buffer;
mod chunks;
mod client;
mod endpoint;
mod endpoint_connection;
mod folding;
#[cfg(any(test, feature = "fuzz"))]
pub(in crate::builtin) mod fuzz;
mod head;
mod request;
mod response;
mod socket;
#[cfg(test)]
pub(super) mod tests;

use std::{
    future::poll_fn,
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use tokio::net::TcpStream;

use self::{
    body::BodyRelay,
    buffer::{ReadBuffer, WriteBuffer},
    chunks::{ChunkedBodyOrigin, OutgoingBodyEncoding},
    request::RequestProperties,
    socket::{Reader, Writer},
};
use super::{
    HTTP2_PREFACE_PREFIX, box_cold_future,
    deadline_timer::{self, DeadlineTimer},
    error_responses::ProxyError,
    head_error::HeadError,
    non_http,
};
use crate::builtin::{
    access_log::PendingAccessLogEntry, link::BorrowedProxyStream, metrics::call_meter::CallMeter,
    proxy_state::ProxyState, served_port::ServedPort, tcp::connection::ConnectedClient,
    upstream::h1_pool::AuthenticatedConnectionGuard,
};

#[cfg(test)]
pub(in crate::builtin) use self::buffer::checked_out_buffers;

/// How the HTTP/1.1 exchange with a client ended, which determines what happens to its connection.
#[derive(Debug)]
pub(super) enum ClientConnectionOutcome {
    /// The connection can be closed normally.
    Closed,
    /// The proxy is done, but the client may still be sending: read on for a while before closing.
    Linger,
    /// An error occurred: close with a TCP reset, so that the transfer does not look complete.
    Reset,
    /// The client uses HTTP/2 and has sent these bytes.
    Http2(Bytes),
    /// The client uses another protocol and has sent these bytes.
    NonHttp(Bytes),
    /// A new client has sent nothing for a while, and may expect the server to speak first: see
    /// [`non_http`].
    Silent,
}

/// What to do with a client's connection after a response.
#[derive(Debug)]
enum NextStepAfterResponse {
    /// Read another request. Holds the time at which the response was complete.
    Request(Instant),
    End(ClientConnectionOutcome),
}

impl NextStepAfterResponse {
    fn after_response(keeps_client: bool, now: Instant) -> Self {
        if keeps_client {
            Self::Request(now)
        } else {
            Self::End(ClientConnectionOutcome::Linger)
        }
    }
}

/// State of one HTTP/1.1 connection from a client.
#[derive(Debug)]
struct ClientConnection<'a> {
    client: &'a mut TcpStream,
    caller: ConnectedClient,
    /// Client address that endpoints receive in X-Forwarded-For.
    forwarded_for: Box<str>,
    port: &'a ServedPort,
    meter: &'a CallMeter,
    shared: &'a ProxyState,
    read_buffer: ReadBuffer,
    timer: DeadlineTimer,
    auth: Option<AuthenticatedConnectionGuard>,
    /// Whether the client may be waiting for the server to speak first.
    may_expect_server_banner: bool,
}

/// A request whose head has been parsed, and which has not been forwarded yet.
#[derive(Debug)]
struct PendingRequest {
    request: RequestProperties,
    /// Bytes for the endpoint: the head and the received part of the body.
    out: WriteBuffer,
    /// Relay for the part of the body that has not been received yet.
    body: BodyRelay,
    /// Error to respond with instead of forwarding the request.
    rejection: Option<ProxyError>,
    record: Option<Box<PendingAccessLogEntry>>,
    started: Instant,
}

/// Reason why no request was received.
enum RequestReadError {
    End(ClientConnectionOutcome),
    Rejected(ProxyError),
}

/// Serves requests until either side closes the connection. If the connection `is_new`, also
/// returns when the client sends nothing for a while, since it may expect the server to speak
/// first.
pub(super) async fn serve_connection(
    client: &mut TcpStream,
    caller: ConnectedClient,
    port: &ServedPort,
    meter: &CallMeter,
    shared: &ProxyState,
    is_new: bool,
) -> ClientConnectionOutcome {
    let mut connection = ClientConnection {
        client,
        caller,
        forwarded_for: shared
            .forwarded_client_address(caller.address.ip(), port)
            .to_string()
            .into(),
        port,
        meter,
        shared,
        read_buffer: ReadBuffer::default(),
        timer: DeadlineTimer(Box::pin(deadline_timer::sleep_without_deadline())),
        auth: None,
        may_expect_server_banner: is_new,
    };
    let mut since = Instant::now();
    let mut is_first = true;
    loop {
        let mut searched = 0;
        let reading =
            poll_fn(|cx| connection.poll_request(cx, &mut since, is_first, &mut searched));
        // Boxed, so that an idle client does not hold the memory needed to handle a request.
        let next = match reading.await {
            Ok(pending) => box_cold_future(connection.handle_request(pending)),
            Err(read_error) => box_cold_future(connection.close_after_read_error(read_error)),
        };
        is_first = false;
        match next.await {
            NextStepAfterResponse::Request(at) => since = at,
            NextStepAfterResponse::End(end) => return end,
        }
    }
}

impl ClientConnection<'_> {
    /// Ends a connection on which no valid request was received. Sends an error response first if
    /// the request was malformed or too slow.
    async fn close_after_read_error(
        &mut self,
        read_error: RequestReadError,
    ) -> NextStepAfterResponse {
        let error = match read_error {
            RequestReadError::End(end) => return NextStepAfterResponse::End(end),
            RequestReadError::Rejected(error) => error,
        };
        if let ProxyError::Malformed(error) = &error {
            tracing::debug!(port = self.port.address.port(), client = %self.caller.address, %error,
                "malformed request");
        }
        self.port.counts.count_generated_response(error.status());
        let text = error.body_text("");
        let mut out = WriteBuffer::new();
        response::write_error_head(&mut out, true, &error, text.len(), false);
        out.extend_from_slice(text.as_bytes());
        let (_, to) = self.split();
        NextStepAfterResponse::End(match to.write(&out).await {
            Ok(()) => ClientConnectionOutcome::Linger,
            Err(_) => ClientConnectionOutcome::Reset,
        })
    }

    fn split(&mut self) -> (Reader<'_>, Writer<'_>) {
        let counts = &self.port.counts;
        let (received, sent) = (&counts.to_endpoints_bytes, &counts.to_clients_bytes);
        socket::split_with_byte_counters(
            BorrowedProxyStream::Tcp(self.client),
            &mut self.read_buffer,
            received,
            sent,
        )
    }

    /// Polls for the next request head. `searched` is the number of buffered bytes that earlier
    /// calls have already scanned. `since` is the time at which the client became idle or began the
    /// request.
    fn poll_request(
        &mut self,
        cx: &mut Context<'_>,
        since: &mut Instant,
        is_first: bool,
        searched: &mut usize,
    ) -> Poll<Result<PendingRequest, RequestReadError>> {
        let mut is_begun = false;
        loop {
            let bytes = self.read_buffer.bytes();
            if bytes.len() > *searched {
                if is_first && bytes.starts_with(HTTP2_PREFACE_PREFIX) {
                    let end = ClientConnectionOutcome::Http2(Bytes::copy_from_slice(bytes));
                    return Poll::Ready(Err(RequestReadError::End(end)));
                }
                if is_first && non_http::is_non_http(bytes) {
                    let end = ClientConnectionOutcome::NonHttp(Bytes::copy_from_slice(bytes));
                    return Poll::Ready(Err(RequestReadError::End(end)));
                }
                match self.parse_buffered_request(searched) {
                    Ok(Some(pending)) => return Poll::Ready(Ok(pending)),
                    Ok(None) => {}
                    Err(error) => {
                        let error = ProxyError::Malformed(error);
                        return Poll::Ready(Err(RequestReadError::Rejected(error)));
                    }
                }
            }
            let is_idle = self.read_buffer.is_empty() && !is_first;
            let (mut from, _) = self.split();
            let end = match from.poll_fill_buffer(cx, false) {
                Poll::Ready(Ok(1..)) => {
                    is_begun |= is_idle;
                    continue;
                }
                Poll::Ready(Ok(_)) if self.read_buffer.is_empty() => {
                    RequestReadError::End(ClientConnectionOutcome::Closed)
                }
                Poll::Ready(_) => RequestReadError::End(ClientConnectionOutcome::Reset),
                // Shutdown does not wait for further requests.
                Poll::Pending if self.shared.closing.is_cancelled() => {
                    RequestReadError::End(ClientConnectionOutcome::Closed)
                }
                Poll::Pending
                    if is_first && self.poll_first_byte_timeout(cx, *since).is_ready() =>
                {
                    RequestReadError::End(ClientConnectionOutcome::Silent)
                }
                Poll::Pending => {
                    // Restart the timer when a request begins, so that the idle time before it does
                    // not count against its timeout.
                    if std::mem::take(&mut is_begun) {
                        *since = Instant::now();
                    }
                    let limits = &self.shared.limits;
                    let limit = if is_idle {
                        limits.idle_timeout
                    } else {
                        limits.client_timeout
                    };
                    let deadline = *since + limit;
                    // Close an idle connection early if other clients are waiting for capacity.
                    let interval = if is_idle {
                        limits.idle_timeout_when_full()
                    } else {
                        limit
                    };
                    let mut due = *since + interval;
                    while due < deadline && self.timer.poll(cx, Some(due)).is_ready() {
                        if self.shared.has_waiting_clients() {
                            return Poll::Ready(Err(RequestReadError::End(
                                ClientConnectionOutcome::Closed,
                            )));
                        }
                        due += interval;
                    }
                    if self.timer.poll(cx, Some(due.min(deadline))).is_pending() {
                        return Poll::Pending;
                    }
                    if self.read_buffer.is_empty() {
                        RequestReadError::End(ClientConnectionOutcome::Closed)
                    } else {
                        RequestReadError::Rejected(ProxyError::HeadTimeout)
                    }
                }
            };
            return Poll::Ready(Err(end));
        }
    }

    /// Returns ready when a new client has been silent for so long that it may be waiting for the
    /// server to speak first.
    fn poll_first_byte_timeout(&mut self, cx: &mut Context<'_>, since: Instant) -> Poll<()> {
        if !self.may_expect_server_banner || !self.read_buffer.is_empty() {
            return Poll::Pending;
        }
        let silence_max = self.port.protocol.client_first_byte_timeout();
        self.timer.poll(cx, silence_max.map(|limit| since + limit))
    }

    /// Returns the request in the read buffer once its head is complete.
    fn parse_buffered_request(
        &mut self,
        searched: &mut usize,
    ) -> Result<Option<PendingRequest>, HeadError> {
        let read = self.read_buffer.parse_head(searched, |bytes| {
            let started = Instant::now();
            let mut out = WriteBuffer::new();
            let mut record = None;
            let note = |line: request::RequestLine<'_>| {
                record = self.shared.access_log.as_ref().map(|log| {
                    let protocol = if line.is_1_1 { "HTTP/1.1" } else { "HTTP/1.0" };
                    let request_line = (protocol, line.method, line.target);
                    PendingAccessLogEntry::begin(
                        log,
                        self.port,
                        self.caller.address.ip(),
                        request_line,
                        started,
                    )
                });
            };
            let name = self.forwarded_for.as_bytes();
            let read =
                request::parse_and_rewrite_head(bytes, name, self.port.address, &mut out, note)?;
            Ok(read.map(|(length, request)| (length, (request, out, record, started))))
        })?;
        let Some((request, mut out, record, started)) = read else {
            return Ok(None);
        };
        let mut body = BodyRelay::new(
            ChunkedBodyOrigin::Client,
            request.framing,
            OutgoingBodyEncoding::Chunks,
        );
        let advanced = body.move_buffered_bytes(&mut self.read_buffer, &mut out);
        let body_error = advanced.err().map(|_| ProxyError::ClientBroken);
        Ok(Some(PendingRequest {
            request,
            out,
            body,
            rejection: request.rejection.map(ProxyError::Refused).or(body_error),
            record,
            started,
        }))
    }
}
