//! Exchange of one HTTP request of any version: its attempts, response and access log entry.
//!
//! [`HttpExchange::run`] selects an endpoint for each attempt. An attempt has three steps:
//! - The [`ClientSide`] opens a connection and starts to send the body ([`RequestBodyUpload`]).
//! - [`HttpExchange::await_response_head`] waits for the response head from the [`EndpointSide`].
//! - The response is relayed to the client while the upload continues.
//!
//! A retry is possible only until the client has the response head. A later failure aborts the
//! transfer.
//!
//! There is no version-independent message type, so nothing is converted or allocated if client and
//! endpoint use the same HTTP version.

use std::{
    borrow::Cow,
    future::poll_fn,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use tokio::time::Sleep;

use super::{
    attempt::{Attempt, AttemptError},
    box_cold_future,
    deadline_timer::DeadlineTimer,
    error_responses::ProxyError,
    head_error::HeadParseResult,
    host_watch::{HostWatch, WatchedConnection},
    upload::{RequestBodyUpload, UploadProgress},
};
use crate::builtin::{
    access_log::PendingAccessLogEntry,
    attempts::{Attempts, Failure},
    balance::{
        Outcome,
        affinity::{Affinity, RequestHeaders, StickySessionConfig},
    },
    metrics::{
        call::{CallTracker, ClientDeadline},
        call_meter::CallMeter,
    },
    proxy_state::ProxyState,
    served_port::ServedPort,
    tcp::connection::ConnectedClient,
};

/// Maximum number of connections to one endpoint that a request tries, if each turns out to be
/// stale (it accepts no more requests). The request then goes to another endpoint.
const CONNECTIONS_TRIED_MAX: usize = 4;

/// The client's side of an exchange: the receiver of the response.
pub(super) trait ClientSide: Send {
    /// The client's request. It is separate from `Self`, because its body is uploaded while `Self`
    /// receives the response.
    type Request: Send;
    /// Head of a response from an HTTP/1.1 endpoint, prepared for this client.
    type Head;

    /// Sends the request on one connection to the endpoint, and relays the response.
    fn forward_once(
        &mut self,
        request: &mut Self::Request,
        exchange: &mut HttpExchange<'_>,
        attempt: &Attempt<'_>,
    ) -> impl Future<Output = Result<(), AttemptError>> + Send;

    /// Returns ready when the client can receive the next response head, and an error when it is
    /// gone.
    fn poll_ready_for_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>>;

    /// Parses a response head from an HTTP/1.1 endpoint. An informational (1xx) head is relayed to
    /// the client and yields `None`. For the final head, this method may overwrite the buffer
    /// `out`, which holds the encoded request until then.
    fn parse_h1_response_head(
        &mut self,
        bytes: &[u8],
        progress: &UploadProgress,
        out: &mut Vec<u8>,
    ) -> HeadParseResult<Option<Self::Head>>;

    /// Responds with an error of the proxy. Returns the length of the body, or `None` if the client
    /// is gone.
    fn send_error_response(
        &mut self,
        request: &mut Self::Request,
        error: ProxyError,
        message: String,
    ) -> impl Future<Output = Option<usize>> + Send;
}

/// The endpoint's side of an attempt: the source of the response for a client `C`.
pub(super) trait EndpointSide<C> {
    /// Head of the final response.
    type Head;

    /// Returns ready once the request head has been written to the endpoint's connection.
    fn poll_request_head_sent(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>>;

    /// Waits for the next response head. An informational (1xx) one is relayed to the client and
    /// yields `None`.
    fn poll_response_head(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut C,
    ) -> Poll<Result<Option<Self::Head>, AttemptError>>;
}

/// State of one HTTP request, shared by all attempts to forward it.
#[derive(Debug)]
pub(super) struct HttpExchange<'a> {
    pub(super) port: &'a ServedPort,
    pub(super) shared: &'a ProxyState,
    pub(super) attempts: Attempts,
    /// Number of attempts that have begun.
    attempt_count: u32,
    /// The settings and attributes of the proxy's sticky-session cookie, if the route sets one.
    pub(super) sticky_cookie: Option<(Arc<StickySessionConfig>, &'static str)>,
    pub(super) caller: ConnectedClient,
    pub(super) call: CallTracker<'a>,
    /// Error to respond with instead of forwarding the request.
    pub(super) rejection: Option<ProxyError>,
    /// Time limit for the endpoint's response. Zero means no limit.
    pub(super) response_timeout: Duration,
    pub(super) timer: DeadlineTimer<&'a mut Sleep>,
    pub(super) log_entry: Option<Box<PendingAccessLogEntry>>,
}

impl<'a> HttpExchange<'a> {
    pub(super) fn new(
        port: &'a ServedPort,
        shared: &'a ProxyState,
        caller: ConnectedClient,
        meter: &'a CallMeter,
        attempts: Attempts,
        timer: DeadlineTimer<&'a mut Sleep>,
    ) -> Self {
        Self {
            port,
            shared,
            call: CallTracker::start_request(meter, attempts.since()),
            attempts,
            attempt_count: 0,
            sticky_cookie: None,
            caller,
            rejection: None,
            response_timeout: shared.limits.response_timeout,
            timer,
            log_entry: None,
        }
    }

    /// Responds to a request, with an endpoint's response or an error.
    pub(super) async fn run<C: ClientSide>(&mut self, client: &mut C, request: &mut C::Request) {
        let (port, shared) = (self.port, self.shared);
        port.counts.requests.fetch_add(1, Relaxed);
        let mut now = self.attempts.since();
        let error = loop {
            if let Some(rejection) = self.rejection.take() {
                break rejection;
            }
            let selecting = (self.attempts).select(port, shared.limits.connect_deadline, now);
            let Some(selected) = selecting.await else {
                break match self.attempts.unreached() {
                    _ if self.attempts.was_sent() => ProxyError::ConnectionTerminated,
                    0 => ProxyError::NoEndpoint,
                    tried => ProxyError::Unreachable { tried },
                };
            };
            self.attempt_count = self.attempts.failures() + 1;
            if self.attempts.is_retry() {
                port.counts.retries.fetch_add(1, Relaxed);
            }
            // If this host is lost too, a connect finds that out much sooner than a request does.
            if self.attempts.was_sent() && selected.upstream().path.is_host_quiet(now) {
                selected.upstream().drop_pooled_connections();
            }
            let attempt = Attempt {
                port,
                shared,
                selected,
                is_repeatable: self.attempts.is_repeatable,
            };
            if !self.caller.may_use_selected_endpoint(port, shared) {
                // A route update has revoked this client's access. It gets a TCP reset and no
                // response, as it would on a new connection.
                return self.call.finish();
            }
            let instance = shared.meters.instance_meter(attempt.upstream());
            self.call.set_target_instance(instance);
            let mut connections_tried = 1;
            let failure = loop {
                let result = tokio::select! {
                    biased;
                    // Connections to the instance must close. Part of the response may have been
                    // sent, so the client gets a reset instead of an error response.
                    () = shared.close_signals.abort_signal_for_request(attempt.upstream()) => {
                        return self.call.fail();
                    }
                    result = client.forward_once(request, self, &attempt) => result,
                };
                match result {
                    Ok(()) => return port.pool.record_end(&attempt.selected),
                    // A stale connection says nothing about the endpoint's health.
                    Err(AttemptError::Stale) if connections_tried < CONNECTIONS_TRIED_MAX => {
                        connections_tried += 1;
                    }
                    Err(failure) => break failure,
                }
            };
            now = Instant::now();
            if let Some(outcome) = failure.outcome() {
                self.record_outcome(&attempt, outcome, now);
            }
            attempt.report(&failure, now);
            let selected = &attempt.selected;
            match failure {
                AttemptError::Failed(failure) => self.attempts.record(selected, failure, now),
                AttemptError::Stale => self.attempts.record(selected, Failure::Unsent, now),
                AttemptError::Final(error) => break error,
            }
            // Only a connect shows without risk whether the awaited host is back.
            if self.attempts.awaits_host() {
                selected.upstream().drop_pooled_connections();
            }
        };
        match error {
            ProxyError::ClientGone => return self.call.fail(),
            // The reset stands for a gRPC status, which is not an error of the instance.
            ProxyError::StreamReset(_) => return self.call.record_response_time(Instant::now()),
            _ => self
                .call
                .record_response(error.status().as_u16(), Instant::now()),
        }
        port.counts.count_generated_response(error.status());
        if let Some(entry) = &mut self.log_entry {
            entry.record_response(error.status().as_u16(), None, self.attempt_count);
        }
        let message = error.body_text(&port.service_name());
        if let Some(bytes) =
            box_cold_future(client.send_error_response(request, error, message)).await
        {
            self.record_body_end(bytes as u64, true);
        }
    }

    /// Reads the sticky-session cookie or header from the request, if the route is sticky.
    pub(super) fn read_sticky_key(&mut self, fields: &(impl RequestHeaders + ?Sized)) {
        if let Some(config) = self.port.stickiness() {
            self.attempts.affinity = config.request_affinity(fields);
            let attributes = config.cookie_attributes(fields);
            self.sticky_cookie = attributes.map(|attributes| (config, attributes));
        }
    }

    /// Returns the response headers that set the sticky-session cookie for this attempt's endpoint,
    /// if the client needs that cookie.
    pub(super) fn sticky_cookie_headers(
        &self,
        attempt: &Attempt<'_>,
    ) -> Option<[(&'static str, Cow<'static, str>); 2]> {
        let (config, attributes) = self.sticky_cookie.as_ref()?;
        let token = attempt.upstream().instance_hash();
        // Keep shared caches from storing the cookie, which would pin all their users to one
        // instance.
        let private = ("cache-control", r#"private="set-cookie""#.into());
        let cookie = || config.format_set_cookie_header(token, attributes).into();
        (self.attempts.affinity != Some(Affinity::Instance(token)))
            .then(|| [private, ("set-cookie", cookie())])
    }

    /// Sends a request, with timeouts counted from `now`, and waits for the head of its final
    /// response.
    ///
    /// # Errors
    /// When the endpoint fails or is late, its host vanishes, or the client leaves.
    pub(super) fn await_response_head<C: ClientSide, E: EndpointSide<C>>(
        &mut self,
        attempt: &Attempt<'_>,
        client: &mut C,
        endpoint: &mut E,
        connection: WatchedConnection<'_>,
        upload: &mut RequestBodyUpload<'_>,
        now: Instant,
    ) -> impl Future<Output = Result<E::Head, AttemptError>> {
        // Start of the response timeout; `None` while the upload continues.
        let mut waiting_since = Some(now);
        let mut watch = HostWatch::new(connection, now);
        poll_fn(move |cx| {
            let mut is_client_ready = client.poll_ready_for_head(cx)?.is_ready();
            if endpoint.poll_request_head_sent(cx)?.is_ready() {
                let head = upload.poll_alongside(cx, |cx| {
                    while is_client_ready {
                        if let Some(head) = ready!(endpoint.poll_response_head(cx, client))? {
                            return Poll::Ready(Ok(head));
                        }
                        is_client_ready = client.poll_ready_for_head(cx)?.is_ready();
                    }
                    Poll::Pending
                });
                // The client seems to have given up, so count the call as failed. Still keep
                // waiting for the response, as the client may only have half-closed its connection.
                if head.is_pending() && upload.progress.has_given_up.load(Relaxed) {
                    self.fail(attempt, Outcome::Abandoned);
                }
                // Do not apply the response timeout while an informational (1xx) response is still
                // being sent to the client.
                if head.is_ready() || !is_client_ready {
                    return head;
                }
                if !upload.progress.has_stopped() {
                    // A client may pause its upload for any length of time.
                    waiting_since = None;
                } else if waiting_since.is_none() {
                    waiting_since = Some(Instant::now());
                }
            }
            let limit = self.response_timeout;
            let deadline = waiting_since
                .filter(|_| !limit.is_zero())
                .map(|since| since + limit);
            // One timer serves three kinds of event: check the endpoint's host, report the request
            // as overdue, and time out. Most responses arrive before the first event, so the timer
            // rarely fires.
            loop {
                let overdue = self.call.response_overdue_at();
                let next = earlier(watch.due, earlier(overdue, deadline));
                ready!(self.timer.poll(cx, next));
                if next == deadline {
                    return Poll::Ready(Err(ProxyError::ResponseTimeout.into()));
                } else if next == overdue {
                    self.call.mark_response_overdue();
                } else {
                    watch.check(attempt)?;
                }
            }
        })
    }

    /// Records the head of an endpoint's response in its standing, the metrics and the access log.
    /// Returns the current time.
    pub(super) fn record_response_head(
        &mut self,
        attempt: &Attempt<'_>,
        status: u16,
        outcome: Outcome,
    ) -> Instant {
        attempt.port.protocol.record_http();
        let now = Instant::now();
        let latency = now.saturating_duration_since(attempt.selected.began());
        attempt.upstream().path.hear(now);
        attempt.upstream().requests.record_response(status, latency);
        self.record_outcome(attempt, outcome, now);
        self.call.record_response(status, now);
        if outcome == Outcome::Failed {
            self.call.fail();
        }
        if let Some(entry) = &mut self.log_entry {
            let destination = attempt.selected.destination();
            entry.record_response(status, Some(destination), self.attempt_count);
        }
        now
    }

    /// Counts the call as failed, in the metrics and against the endpoint.
    pub(super) fn fail(&mut self, attempt: &Attempt<'_>, outcome: Outcome) {
        self.record_outcome(attempt, outcome, Instant::now());
        self.call.fail();
    }

    /// Records an outcome in the endpoint's standing, unless the call has already finished.
    pub(super) fn record_outcome(&self, attempt: &Attempt<'_>, outcome: Outcome, now: Instant) {
        // A subscription ends when its client leaves, whether or not it has had a response.
        let is_unsubscribed =
            outcome == Outcome::Abandoned && self.call.deadline == ClientDeadline::Never;
        if !self.call.is_finished() && !is_unsubscribed {
            attempt.port.pool.record(&attempt.selected, outcome, now);
        }
    }

    /// Records the end of a response body. Only a complete body finishes the call.
    pub(super) fn record_body_end(&mut self, bytes: u64, is_complete: bool) {
        if is_complete {
            self.call.finish();
        }
        if let Some(entry) = &mut self.log_entry {
            entry.bytes = bytes;
            entry.is_complete = is_complete;
        }
    }
}

/// Returns the earlier of two times, where `None` is never.
fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        _ => one.or(other),
    }
}
