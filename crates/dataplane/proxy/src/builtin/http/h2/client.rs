//! Handles one request from an HTTP/2 client. It is forwarded over HTTP/2 if the endpoint supports
//! that, and over HTTP/1.1 otherwise.

use std::{
    future::poll_fn,
    io::ErrorKind,
    pin::pin,
    sync::atomic::AtomicU64,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::FutureExt as _;
use h2::{Reason, RecvStream, SendStream, server::SendResponse};
use hyper::{
    Method, Request, Response,
    header::{self, HeaderValue},
    http::{request, response},
};
use tokio::{task::coop::unconstrained, time::sleep};

use super::{
    super::{
        attempt::{Attempt, AttemptError},
        box_cold_future,
        exchange::{ClientSide, HttpExchange},
        h1::bridge,
        head_error::HeadParseResult,
        stall_watch::StallWatch,
        upload::{RequestBodyUpload, UploadOutcome, UploadProgress, stall_timeout},
    },
    body::{self, BodyPart, BodySource, H2Body},
    endpoint, endpoint_connection, grpc,
};
use crate::builtin::{
    access_log::PendingAccessLogEntry,
    attempts::{Attempts, Failure},
    balance::{CallKind, Outcome},
    http::{
        deadline_timer::{self, DeadlineTimer},
        error_responses::ProxyError,
        h2_header_rewrite,
        header_fields::is_safe_method,
    },
    metrics::{call_meter::CallMeter, port_counters::GaugeGuard},
    proxy_state::ProxyState,
    served_port::ServedPort,
    tcp::{connection::ConnectedClient, copy::CopyError},
    upstream::h2_pool::{H1ConnectionPermit, H2ClientPoolOwner},
};

/// Time for a client to stop its upload after an error status, if the endpoint no longer reads the
/// body. After that the stream is reset. An immediate reset would not work with curl 7, which
/// discards a response that arrives together with a reset.
pub const FAILED_UPLOAD_GRACE: Duration = Duration::from_millis(500);

/// Common state of the requests on one client connection.
#[derive(Debug)]
pub(super) struct ClientConnection<'a> {
    pub(super) port: &'a ServedPort,
    pub(super) meter: &'a CallMeter,
    pub(super) shared: &'a ProxyState,
    pub(super) caller: ConnectedClient,
    /// Client address that endpoints receive in X-Forwarded-For.
    pub(super) forwarded_for: HeaderValue,
    pub(super) connection_owner: H2ClientPoolOwner,
    /// Number of uploads that continue after their response.
    pub(super) late_uploads: AtomicU64,
}

/// Head and body of a request from an HTTP/2 client.
#[derive(Debug)]
pub(in super::super) struct H2Request {
    pub(in super::super) head: request::Parts,
    pub(in super::super) body: H2Body,
}

/// The client side of one HTTP/2 request: the stream on which the response is sent.
#[derive(Debug)]
pub(in super::super) struct H2Responder<'a> {
    pub(super) respond: SendResponse<Bytes>,
    connection: &'a ClientConnection<'a>,
    permit: Option<H1ConnectionPermit>,
    pub(in super::super) is_head: bool,
    pub(super) is_grpc: bool,
    /// Whether the request is a gRPC call, other than of gRPC-Web.
    needs_http2: bool,
    has_late_upload: bool,
}

impl ClientConnection<'_> {
    /// Responds to a request, with an endpoint's response or an error. Returns whether the upload
    /// continued after the response.
    pub(super) async fn handle_request(
        &self,
        request: Request<RecvStream>,
        respond: SendResponse<Bytes>,
    ) -> bool {
        let started = Instant::now();
        let (head, body) = request.into_parts();
        let body = H2Body::new(body, true);
        let mut request = H2Request { head, body };
        let head = &mut request.head;
        let record = self.shared.access_log.as_ref().map(|log| {
            let path = head.uri.path_and_query().map_or("", |path| path.as_str());
            let request_line = ("HTTP/2.0", head.method.as_str(), path);
            PendingAccessLogEntry::begin(
                log,
                self.port,
                self.caller.address.ip(),
                request_line,
                started,
            )
        });
        let rejection =
            h2_header_rewrite::rewrite_request(head, &self.forwarded_for, self.port.address).err();
        let is_repeatable = request.body.is_empty() && is_safe_method(head.method.as_str());
        let unset = pin!(deadline_timer::sleep_without_deadline());
        let attempts = Attempts::new(CallKind::Request, is_repeatable, started);
        let mut exchange = HttpExchange::new(
            self.port,
            self.shared,
            self.caller,
            self.meter,
            attempts,
            DeadlineTimer(unset),
        );
        (exchange.rejection, exchange.log_entry) = (rejection.map(ProxyError::Refused), record);
        exchange.read_sticky_key(&head.headers);
        let kind = head.headers.get(header::CONTENT_TYPE);
        let grpc_variant = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
        let mut client = H2Responder {
            respond,
            connection: self,
            permit: None,
            is_head: head.method == Method::HEAD,
            is_grpc: grpc_variant.is_some(),
            needs_http2: grpc_variant.is_some_and(|variant| !variant.starts_with(b"-web")),
            has_late_upload: false,
        };
        if client.is_grpc {
            // No response timeout: a gRPC subscription may take any time to begin its response.
            exchange.response_timeout = Duration::ZERO;
            exchange.call.deadline = grpc::parse_client_deadline(&head.headers, started);
        }
        exchange.run(&mut client, &mut request).await;
        client.has_late_upload
    }
}

impl ClientSide for H2Responder<'_> {
    type Request = H2Request;
    type Head = bridge::ResponseHeadForH2Client;

    async fn forward_once(
        &mut self,
        request: &mut H2Request,
        exchange: &mut HttpExchange<'_>,
        attempt: &Attempt<'_>,
    ) -> Result<(), AttemptError> {
        let limit = exchange.response_timeout;
        let given_up = poll_fn(|cx| {
            if self.respond.poll_reset(cx).is_ready() {
                return Poll::Ready(ProxyError::ClientGone.into());
            }
            let deadline = (!limit.is_zero()).then(|| attempt.selected.began() + limit);
            (exchange.timer.poll(cx, deadline)).map(|()| ProxyError::ResponseTimeout.into())
        });
        let opening = endpoint_connection::get_or_open_connection(
            &self.connection.connection_owner,
            attempt,
            self.needs_http2,
            given_up,
        );
        let Some(link) = opening.await? else {
            // The endpoint supports only HTTP/1.1, where each request takes a connection of its
            // own.
            if self.permit.is_none() {
                self.acquire_h1_permit(attempt.shared).await?;
            }
            return bridge::forward_over_http1(self, request, exchange, attempt).await;
        };
        self.permit = None;
        let outcome = endpoint::forward_over_http2(link, self, request, exchange, attempt).await;
        if matches!(outcome, Err(AttemptError::Stale)) {
            // Rewind the request body, so that a retry on another connection can send all of it.
            let is_rewound = request.body.rewind();
            if !is_rewound {
                return Err(ProxyError::ConnectionTerminated.into());
            }
        }
        outcome
    }

    fn poll_ready_for_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        Poll::Ready(match self.respond.poll_reset(cx) {
            Poll::Ready(_) => Err(ProxyError::ClientGone.into()),
            Poll::Pending => Ok(()),
        })
    }

    fn parse_h1_response_head(
        &mut self,
        bytes: &[u8],
        _: &UploadProgress,
        _: &mut Vec<u8>,
    ) -> HeadParseResult<Option<Self::Head>> {
        bridge::parse_head_and_relay_if_1xx(bytes, self)
    }

    async fn send_error_response(
        &mut self,
        _: &mut H2Request,
        error: ProxyError,
        message: String,
    ) -> Option<usize> {
        self.permit = None;
        let sent = self
            .respond
            .send_response(error.to_h2_response(), self.is_head);
        let mut to = sent.ok()?;
        let length = message.len();
        if self.is_head {
            return Some(0);
        }
        body::send_with_flow_control(&mut to, message.into(), true)
            .await
            .ok()?;
        Some(length)
    }
}

impl H2Responder<'_> {
    /// Relays an informational response.
    pub(in super::super) fn send_1xx_response(&mut self, head: response::Parts) {
        // Errors are ignored: sending the final response detects a client that is gone.
        let _ = self.respond.send_informational(to_client_response(head));
    }

    /// Relays the final response to the client. Returns whether the connection to the endpoint can
    /// be reused. That requires that the upload was complete before the response, and that neither
    /// the upload nor the response failed.
    pub(in super::super) async fn send_response(
        &mut self,
        mut head: response::Parts,
        body: &mut impl BodySource,
        upload: &mut RequestBodyUpload<'_>,
        exchange: &mut HttpExchange<'_>,
        attempt: &Attempt<'_>,
    ) -> bool {
        let status = head.status.as_u16();
        // A gRPC response without a message (Trailers-Only) has its status in the head.
        let of_grpc = self.is_grpc.then(|| grpc::bad_outcome(&head.headers));
        let outcome = of_grpc
            .flatten()
            .unwrap_or_else(|| Outcome::of_status(status));
        let arrived = exchange.record_response_head(attempt, status, outcome);
        for (name, value) in exchange.sticky_cookie_headers(attempt).iter().flatten() {
            if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                head.headers.append(*name, value);
            }
        }
        // A body of unknown length may be a stream of messages.
        let has_length = head.headers.contains_key(header::CONTENT_LENGTH);
        attempt.selected.set_idle(!has_length);
        let stall = StallWatch::new(has_length, arrived);
        // A gRPC call is over once its response has ended, so its upload is not continued.
        let keeps_uploading = !upload.progress.is_complete() && !self.is_grpc;
        if keeps_uploading && !self.is_head {
            // Remove Content-Length from the response. Once curl has received a body of known
            // length, it reads no more frames, and would miss the window updates that its upload
            // needs.
            head.headers.remove(header::CONTENT_LENGTH);
        }
        let Ok(mut to) = self
            .respond
            .send_response(to_client_response(head), body.is_empty())
        else {
            return false;
        };
        let sending = body::send_body(body, &mut to, |part| {
            stall.record_part();
            if let (true, BodyPart::Trailers(trailers)) = (self.is_grpc, part) {
                match grpc::bad_outcome(trailers) {
                    Some(Outcome::Failed) => exchange.fail(attempt, Outcome::Failed),
                    Some(outcome) => exchange.record_outcome(attempt, outcome, Instant::now()),
                    None => {}
                }
            }
        });
        let mut outcome = upload.run_alongside(pin!(sending)).await;
        let is_uploaded = upload.progress.is_complete();
        if keeps_uploading && !is_uploaded && outcome.is_ok() {
            outcome = box_cold_future(self.finish_upload(upload, &mut to, status, attempt)).await;
        }
        exchange.record_body_end(body.received_bytes(), outcome.is_ok());
        if let Err(CopyError::From(error)) = &outcome {
            // Reset the client's stream, so that the truncated response does not look complete.
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            let reason = cause.and_then(h2::Error::reason);
            let reason = reason.unwrap_or(Reason::INTERNAL_ERROR);
            let is_status = self.is_grpc && grpc::RESET_CODES_WITH_GRPC_STATUS.contains(&reason);
            if !is_status {
                exchange.fail(attempt, Outcome::Failed);
            }
            to.send_reset(reason);
        } else if outcome.is_err()
            && body.received_bytes() == 0
            && exchange.call.deadline.has_passed()
        {
            // Some gRPC servers send the head before they begin to work.
            exchange.fail(attempt, Outcome::Abandoned);
        } else if let Err(CopyError::To(error)) = &outcome
            && error.kind() == ErrorKind::ConnectionReset
        {
            stall.record_client_left(exchange, attempt);
        }
        outcome.is_ok() && is_uploaded
    }

    /// Sends the rest of the request body after the response has ended.
    ///
    /// # Errors
    /// When the endpoint reported success but did not get the whole body: see
    /// [`UploadOutcome::Lost`].
    async fn finish_upload(
        &mut self,
        upload: &mut RequestBodyUpload<'_>,
        to: &mut SendStream<Bytes>,
        status: u16,
        attempt: &Attempt<'_>,
    ) -> Result<(), CopyError> {
        self.has_late_upload = true;
        let _late = GaugeGuard::new(&self.connection.late_uploads);
        let finishing = async {
            if status < 400 {
                let stall_limit = stall_timeout(status, &self.connection.shared.limits);
                return upload
                    .finish_after_response(status, stall_limit, attempt)
                    .await;
            }
            let stopping = sleep(FAILED_UPLOAD_GRACE);
            let end = upload
                .finish_after_response(status, FAILED_UPLOAD_GRACE, attempt)
                .await;
            if end != UploadOutcome::Whole {
                stopping.await;
            }
            end
        };
        let end = tokio::select! {
            biased;
            end = finishing => end,
            // Watch for the client resetting the stream. The upload itself would not notice a reset
            // while it waits for the endpoint.
            _ = poll_fn(|cx| to.poll_reset(cx)) => UploadOutcome::Abandoned,
        };
        match end {
            UploadOutcome::Whole | UploadOutcome::Declined | UploadOutcome::Abandoned => Ok(()),
            UploadOutcome::Lost => Err(CopyError::From(ErrorKind::BrokenPipe.into())),
        }
    }

    /// Waits until the proxy's connection limit allows this request an HTTP/1.1 connection to an
    /// endpoint, and takes the permit for it.
    ///
    /// # Errors
    ///
    /// [`Failure::Delayed`] if the request had to wait, so that the endpoint is selected
    /// again; the permit is kept. `ClientGone` if the client has cancelled the request.
    async fn acquire_h1_permit(&mut self, shared: &ProxyState) -> Result<(), AttemptError> {
        let mut acquiring = pin!(
            self.connection
                .connection_owner
                .acquire_h1_connection_permit(&shared.capacity)
        );
        // The other streams of the connection may have used up the budget of its task.
        self.permit = unconstrained(acquiring.as_mut()).now_or_never();
        if self.permit.is_some() {
            return Ok(());
        }
        let is_full = shared.capacity.permits.available_permits() == 0;
        // Count this request as waiting for a permit, just like a client that waits at a listener.
        // The proxy then closes idle client connections to free permits.
        let _waiting = is_full.then(|| GaugeGuard::new(&shared.permit_waiters));
        self.permit = tokio::select! {
            biased;
            _ = poll_fn(|cx| self.respond.poll_reset(cx)) => return Err(ProxyError::ClientGone.into()),
            acquired = acquiring => Some(acquired),
        };
        Err(Failure::Delayed.into())
    }
}

/// Rewrites an endpoint's response head for the client.
fn to_client_response(mut head: response::Parts) -> Response<()> {
    h2_header_rewrite::rewrite_response(&mut head);
    Response::from_parts(head, ())
}
