//! Handles one request from an HTTP/1.1 client, and forwards it to an endpoint over HTTP/1.1.
//!
//! If a request and its response each arrive in one read, they take a fast path. The futures of all
//! other paths are boxed.

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::pin,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use super::{
    super::{
        LINGER_TOTAL_TIMEOUT,
        attempt::{Attempt, AttemptError},
        box_cold_future,
        exchange::{ClientSide, HttpExchange},
        head_error::HeadParseResult,
        host_watch::WatchedConnection,
        stall_watch::StallWatch,
        upload::{RequestBodyUpload, UploadOutcome, UploadProgress, is_success, stall_timeout},
    },
    ClientConnection, ClientConnectionOutcome, NextStepAfterResponse, PendingRequest,
    body::BodyRelay,
    buffer::{DEFAULT_BUFFER_BYTES, WriteBuffer},
    chunks::ChunkedBodyOrigin,
    endpoint::H1EndpointAttempt,
    endpoint_connection::H1Connection,
    head::Framing,
    request::RequestProperties,
    response::{self, ClientConnectionReuse, ResponseMessage, ResponseProperties},
    socket::{self, Reader, Writer},
};
use crate::builtin::{
    attempts::{Attempts, Failure},
    balance::{CallKind, Outcome, SelectedEndpoint},
    http::{deadline_timer::DeadlineTimer, error_responses::ProxyError},
    link::BorrowedProxyStream,
    metrics::call::HARMLESS_HALF_CLOSE_WINDOW,
    proxy_state::ProxyState,
    served_port::ServedPort,
    socket_options::SocketUse,
    tcp::copy::{self, CopyError},
    upstream::{h1_pool::AuthenticatedConnectionGuard, wait_for_host_loss},
};

/// Delay before a client's half-close (EOF) is forwarded to the endpoint. Some endpoints abort a
/// request when they see EOF. The delay gives them time to respond first, in case the client has
/// merely finished sending and still wants the response.
const CLIENT_EOF_FORWARD_DELAY: Duration = Duration::from_millis(500);

impl ClientConnection<'_> {
    /// Responds to a request, with an endpoint's response or an error.
    pub(super) fn handle_request(
        &mut self,
        pending: PendingRequest,
    ) -> impl Future<Output = NextStepAfterResponse> {
        let head = pending.request;
        let body = pending.body;
        let counts = &self.port.counts;
        let is_repeatable = head.has_safe_method && head.framing == Framing::Empty;
        let attempts = Attempts::new(CallKind::Request, is_repeatable, pending.started);
        let timer = DeadlineTimer(self.timer.0.as_mut());
        let mut exchange = HttpExchange::new(
            self.port,
            self.shared,
            self.caller,
            self.meter,
            attempts,
            timer,
        );
        (exchange.rejection, exchange.log_entry) = (pending.rejection, pending.record);
        if head.asks_upgrade {
            exchange.attempts.kind = CallKind::Upgrade;
        }
        exchange.read_sticky_key(&pending.out[..]);
        if let Some(auth) = &self.auth
            && let Some(selected) =
                SelectedEndpoint::reselect(auth.upstream.clone(), pending.started)
        {
            exchange.attempts.continue_with(selected);
        }
        let (received, sent) = (&counts.to_endpoints_bytes, &counts.to_clients_bytes);
        let (from, to) = socket::split_with_byte_counters(
            BorrowedProxyStream::Tcp(self.client),
            &mut self.read_buffer,
            received,
            sent,
        );
        let mut request = H1Request {
            out: pending.out,
            remaining_body: RemainingBodyReader { from, body },
        };
        let mut client = H1Responder {
            to,
            address: &self.caller.address,
            port: self.port,
            shared: self.shared,
            auth: &mut self.auth,
            head,
            interim: Vec::new(),
            next: NextStepAfterResponse::End(ClientConnectionOutcome::Reset),
        };
        async move {
            exchange.run(&mut client, &mut request).await;
            client.next
        }
    }
}

/// The client side of one HTTP/1.1 request, to which the response is written.
struct H1Responder<'a> {
    to: Writer<'a>,
    address: &'a SocketAddr,
    port: &'a ServedPort,
    shared: &'a ProxyState,
    auth: &'a mut Option<AuthenticatedConnectionGuard>,
    head: RequestProperties,
    /// Unsent bytes of an informational (1xx) response.
    interim: Vec<u8>,
    /// What to do with the client's connection after this request. The initial value resets the
    /// connection, and is replaced only when the response is complete.
    next: NextStepAfterResponse,
}

struct H1Request<'a> {
    /// Buffer that holds the start of the request for the endpoint, and is then reused for the
    /// response to the client.
    out: WriteBuffer,
    remaining_body: RemainingBodyReader<'a>,
}

/// What the client sends after the first read of a request: the rest of the body, and possibly EOF.
struct RemainingBodyReader<'a> {
    from: Reader<'a>,
    body: BodyRelay,
}

/// Response that has arrived completely.
struct FullyReceivedResponse {
    head: ResponseProperties,
    body_bytes: u64,
    at: Instant,
}

impl<'a> ClientSide for H1Responder<'a> {
    type Request = H1Request<'a>;
    type Head = ResponseProperties;

    async fn forward_once(
        &mut self,
        request: &mut H1Request<'a>,
        exchange: &mut HttpExchange<'_>,
        attempt: &Attempt<'_>,
    ) -> Result<(), AttemptError> {
        let mut link =
            H1Connection::reuse_or_connect(attempt, attempt.selected.began(), self.auth.as_ref())
                .await?;
        if link.auth_id.is_none() {
            // NTLM and Negotiate authenticate a connection, not a request. This endpoint connection
            // is not authenticated, so any earlier login of the client no longer applies. If this
            // request has such credentials, reserve the connection for this client.
            *self.auth = if self.head.authenticates_connection {
                Some(link.reserve_for_client(attempt.upstream()))
            } else {
                None
            };
        }
        let progress = UploadProgress::new(!request.remaining_body.body.is_finished());
        let receiving = self.round_trip(&mut link, request, &progress, exchange, attempt);
        let response = match receiving.await {
            Ok(Some(response)) => response,
            // The response was cut off after its head, so no retry is possible. `next` keeps its
            // initial value, which resets the client's connection.
            Ok(None) => return Ok(()),
            Err(failure) => return Err(attempt.detect_stale(failure, link.is_fresh)),
        };
        if response.head.status == 101 {
            attempt.selected.set_idle(true);
            let tunnel =
                box_cold_future(self.relay_upgraded(&mut link, request, exchange, attempt));
            if let Err(error) = tunnel.await {
                tracing::debug!(port = attempt.port.address.port(), endpoint = %attempt.selected.destination(), %error,
                    "an upgraded connection broke");
                link.stream.reset();
            }
            return Ok(());
        }
        // Return the endpoint connection to the pool now, so that the client's next request can
        // reuse it.
        link.pool_if_reusable(response.head.keep_alive, &progress, response.at, attempt);
        if self.to.write(&request.out).await.is_ok() {
            exchange.record_body_end(response.body_bytes, true);
            // Discard any unread part of the request body before reusing the client's connection.
            // Otherwise it would be parsed as the next request.
            let keeps_client = response.head.keeps_client
                && (request.remaining_body.body.is_finished()
                    || box_cold_future(request.remaining_body.discard_body()).await);
            self.next = NextStepAfterResponse::after_response(keeps_client, response.at);
        }
        Ok(())
    }

    fn poll_ready_for_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        if !self.interim.is_empty() {
            let to = self.to.half;
            let mut sent = 0;
            let written = socket::poll_write(cx, to, &self.interim, &mut sent, self.to.counter);
            self.interim.drain(..sent);
            ready!(written).map_err(|_| ProxyError::ClientGone)?;
        }
        Poll::Ready(Ok(()))
    }

    fn parse_h1_response_head(
        &mut self,
        bytes: &[u8],
        progress: &UploadProgress,
        out: &mut Vec<u8>,
    ) -> HeadParseResult<Option<ResponseProperties>> {
        // A client that has started to send its body no longer waits for `100 Continue`.
        self.head.expects_continue &= progress.sent_bytes() == 0;
        let reuse = if !progress.has_stopped() {
            // The request body is still being uploaded, and closing the client's connection would
            // abort it. So keep the connection open even if the proxy wants its clients to
            // disconnect. It is closed after a later response instead.
            ClientConnectionReuse::AfterUpload
        } else if progress.is_complete() && !self.shared.should_close_after_response(self.port) {
            ClientConnectionReuse::Possible
        } else {
            ClientConnectionReuse::Never
        };
        let parsed = response::parse_and_rewrite_head(bytes, &self.head, reuse, out)?;
        Ok(parsed.map(|(length, message)| match message {
            ResponseMessage::Response(response) => (length, Some(response)),
            ResponseMessage::Interim(interim) => {
                self.head.expects_continue &= !interim.starts_with(b"HTTP/1.1 100 ");
                self.interim = interim;
                (length, None)
            }
        }))
    }

    async fn send_error_response(
        &mut self,
        request: &mut H1Request<'a>,
        error: ProxyError,
        message: String,
    ) -> Option<usize> {
        let keeps_client = self.head.keeps_alive
            && request.remaining_body.body.is_finished()
            && !error.is_client_error()
            && !self.shared.should_close_after_response(self.port);
        let out = &mut request.out;
        out.clear();
        response::write_error_head(out, self.head.is_1_1, &error, message.len(), keeps_client);
        let body = if self.head.is_head { "" } else { &message };
        out.extend_from_slice(body.as_bytes());
        self.to.write(out).await.ok()?;
        self.next = NextStepAfterResponse::after_response(keeps_client, Instant::now());
        Some(body.len())
    }
}

impl H1Responder<'_> {
    /// Sends the request and receives the response. A response that arrives in one piece is left in
    /// the request's buffer; any other is relayed here. Returns `None` if the response was cut
    /// short.
    async fn round_trip(
        &mut self,
        link: &mut H1Connection,
        request: &mut H1Request<'_>,
        progress: &UploadProgress,
        exchange: &mut HttpExchange<'_>,
        attempt: &Attempt<'_>,
    ) -> Result<Option<FullyReceivedResponse>, AttemptError> {
        // A client that has started to send its body no longer waits for `100 Continue`.
        self.head.expects_continue &= request.remaining_body.body.data_bytes == 0;
        let (mut endpoint, to) = H1EndpointAttempt::new(link, attempt, &mut request.out, progress);
        let started = exchange.attempts.since();
        let sending = pin!(async {
            if progress.has_body {
                return box_cold_future(
                    request
                        .remaining_body
                        .send_and_watch_client(&to, progress, attempt),
                )
                .await;
            }
            request
                .remaining_body
                .forward_half_close(&to, progress, started)
                .await
        });
        let mut upload = RequestBodyUpload::new(sending, progress);
        let connection = WatchedConnection::Own(to.half);
        let waiting = exchange.await_response_head(
            attempt,
            self,
            &mut endpoint,
            connection,
            &mut upload,
            attempt.selected.began(),
        );
        let mut head = waiting.await?;
        let mut at =
            exchange.record_response_head(attempt, head.status, Outcome::of_status(head.status));
        // Accept a protocol upgrade (status 101) only if the client asked for one and its request
        // has been sent completely.
        if head.status == 101 && !(self.head.asks_upgrade && progress.is_complete()) {
            return Err(ProxyError::unrequested_upgrade().into());
        }
        for (name, value) in exchange.sticky_cookie_headers(attempt).iter().flatten() {
            response::append_field(endpoint.out, name, value);
        }
        let mut body = BodyRelay::new(ChunkedBodyOrigin::Endpoint, head.framing, head.encoding);
        if let Err(error) = body.move_buffered_bytes(endpoint.from.buffer, endpoint.out) {
            return Err(ProxyError::MalformedResponse(error.to_string().into()).into());
        }
        if !body.is_finished() || !progress.is_complete() {
            // A body of unknown length may be a stream of events.
            let has_length = matches!(head.framing, Framing::Length(_));
            attempt.selected.set_idle(!has_length);
            let relaying = async {
                let stall = StallWatch::new(has_length, at);
                let on_sent = |_| stall.record_part();
                let download =
                    pin!(body.relay(&mut endpoint.from, &self.to, endpoint.out, on_sent));
                let mut both = pin!(upload.run_alongside(download));
                poll_fn(|cx| {
                    let polled = both.as_mut().poll(cx);
                    // A client that closes with unread data sends a reset instead.
                    if polled.is_pending() && progress.has_given_up.load(Relaxed) {
                        stall.record_client_left(exchange, attempt);
                    }
                    polled
                })
                .await
            };
            let relayed = Box::pin(relaying).await;
            if let Err(error) = relayed {
                tracing::debug!(port = attempt.port.address.port(), client = %self.address,
                    endpoint = %attempt.selected.destination(), %error, "incomplete response body");
                if matches!(error, CopyError::From(_)) && !progress.has_client_left() {
                    exchange.fail(attempt, Outcome::Failed);
                }
                exchange.record_body_end(body.data_bytes, false);
                return Ok(None);
            }
            if !progress.is_complete()
                && box_cold_future(self.send_remaining_body(&mut upload, &mut head, attempt)).await
                    == UploadOutcome::Lost
            {
                exchange.fail(attempt, Outcome::Failed);
                exchange.record_body_end(body.data_bytes, false);
                return Ok(None);
            }
            at = Instant::now();
        }
        Ok(Some(FullyReceivedResponse {
            head,
            body_bytes: body.data_bytes,
            at,
        }))
    }

    /// Sends the rest of the request body after the response has ended. Updates `head` to say
    /// whether the client connection and the endpoint connection can be reused.
    async fn send_remaining_body(
        &self,
        upload: &mut RequestBodyUpload<'_>,
        head: &mut ResponseProperties,
        attempt: &Attempt<'_>,
    ) -> UploadOutcome {
        // A client that waits for `100 Continue` and gets an error status instead never sends its
        // body.
        if self.head.expects_continue && !is_success(head.status) {
            return UploadOutcome::Abandoned;
        }
        // The response may be delimited by EOF, so shut down the write half now.
        if !head.keeps_client && self.to.half.shutdown().await.is_err() {
            return UploadOutcome::Abandoned;
        }
        if head.keep_alive.is_none() {
            upload.progress.mark_endpoint_closing();
        }
        let stall_limit = stall_timeout(head.status, &self.shared.limits);
        let end = upload
            .finish_after_response(head.status, stall_limit, attempt)
            .await;
        head.keeps_client &= matches!(end, UploadOutcome::Whole | UploadOutcome::Declined);
        // After an upload that outlasted its response, reuse the endpoint connection only if the
        // client has authenticated it (NTLM, Negotiate).
        head.keep_alive.take_if(|_| self.auth.is_none());
        end
    }

    /// Relays bytes in both directions after an endpoint has accepted a protocol upgrade.
    async fn relay_upgraded(
        &mut self,
        link: &mut H1Connection,
        request: &mut H1Request<'_>,
        exchange: &mut HttpExchange<'_>,
        attempt: &Attempt<'_>,
    ) -> io::Result<()> {
        // From here on, use the socket options of tcp mode: an upgraded connection may be idle for
        // hours.
        link.stream.set_options(SocketUse::Relayed);
        self.to.write(&request.out).await?;
        exchange.record_body_end(0, true);
        // Drop the access log record, so that its line is written now rather than when the upgraded
        // connection ends.
        exchange.log_entry = None;
        let (from, to) = link.split(attempt.upstream());
        // Either side may have sent bytes of the new protocol together with its head.
        for (early, to) in [
            (from.buffer, &self.to),
            (request.remaining_body.from.buffer, &to),
        ] {
            to.write(early.bytes()).await?;
            early.consume(early.bytes().len());
        }
        let client = self.to.half;
        copy::copy_bidirectional(
            client,
            link.stream.socket(),
            &attempt.port.counts,
            attempt.upstream(),
            None,
        )
        .await?;
        self.next = NextStepAfterResponse::End(ClientConnectionOutcome::Closed);
        Ok(())
    }
}

impl RemainingBodyReader<'_> {
    /// Sends the rest of the request body, and then watches for the client to disconnect. Completes
    /// only with an error.
    ///
    /// It also fails if the endpoint has left the routes and its host is gone. That has to be
    /// detected here, because the endpoint connection has no timeout during an upload.
    async fn send_and_watch_client(
        &mut self,
        to: &Writer<'_>,
        progress: &UploadProgress,
        attempt: &Attempt<'_>,
    ) -> Result<(), AttemptError> {
        let sending = async {
            let mut out = WriteBuffer::new();
            let on_sent = |bytes| progress.record_sent_bytes(bytes);
            progress.record_upload_result(
                self.body.relay(&mut self.from, to, &mut out, on_sent).await,
            )?;
            drop(out);
            if progress.is_complete() {
                self.forward_half_close(to, progress, Instant::now())
                    .await?;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            Err(failure) = sending => Err(failure),
            () = wait_for_host_loss(to.half.tcp(), attempt.upstream()) => Err(Failure::HostLost.into()),
        }
    }

    /// Reads and drops the part of the request body that the endpoint did not want. This is needed
    /// because the response told the client that its connection stays open. Returns whether the
    /// next request can now be read.
    async fn discard_body(&mut self) -> bool {
        let discarding =
            tokio::time::timeout(LINGER_TOTAL_TIMEOUT, self.body.discard(&mut self.from));
        matches!(discarding.await, Ok(Ok(())))
    }

    /// Waits for the client to half-close its connection, and forwards that to the endpoint, as if
    /// there were no proxy. Pipelined requests that arrive meanwhile stay in the read buffer.
    /// Returns early if that buffer fills up.
    ///
    /// # Errors
    /// When the client has reset the connection.
    async fn forward_half_close(
        &mut self,
        to: &Writer<'_>,
        progress: &UploadProgress,
        waiting_since: Instant,
    ) -> Result<(), AttemptError> {
        while self.from.buffer.bytes().len() < DEFAULT_BUFFER_BYTES {
            let reading = poll_fn(|cx| self.from.poll_fill_buffer(cx, false));
            let count = reading.await.map_err(|_| ProxyError::ClientGone)?;
            if count == 0 {
                let has_given_up = waiting_since.elapsed() > HARMLESS_HALF_CLOSE_WINDOW;
                progress.has_given_up.store(has_given_up, Relaxed);
                box_cold_future(tokio::time::sleep(CLIENT_EOF_FORWARD_DELAY)).await;
                progress.is_half_closed.store(true, Relaxed);
                to.half
                    .shutdown()
                    .await
                    .map_err(|_| ProxyError::ClientGone)?;
                break;
            }
        }
        Ok(())
    }
}
