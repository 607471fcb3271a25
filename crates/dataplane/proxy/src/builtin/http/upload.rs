//! Upload of a request body from the client to the endpoint. It runs concurrently with the
//! response: an endpoint may respond before it has the whole request, and a client may disconnect
//! at any time.
//!
//! An upload may also outlast the response, as when an endpoint responds with 202 and keeps
//! reading. Its connection to the endpoint is then not reused: the endpoint may be far behind, or
//! mistake the body for further requests.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    task::{Context, Poll},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    LINGER_TOTAL_TIMEOUT,
    attempt::{Attempt, AttemptError},
    error_responses::ProxyError,
};
use crate::builtin::{attempts::Failure, limits::ProxyLimits, tcp::copy::CopyError};

/// For this long after a response, a successful write does not prove that the endpoint is reading
/// the request body. The data may only be filling socket buffers.
const SOCKET_BUFFER_FILL_TIME: Duration = Duration::from_millis(250);
/// Threshold for assuming that an endpoint wants the whole request body although it has already
/// responded. Only bytes that it reads after `SOCKET_BUFFER_FILL_TIME` count. If an endpoint reads
/// this many and then closes the connection early, the request counts as failed. Servers that only
/// discard a body read less before they close: Go's up to 256 KiB, the JDK's 64 KiB.
const BODY_WANTED_BYTES_MIN: u64 = 1 << 20;

/// How long an upload may stall after a success response before a warning is logged. The upload is
/// not aborted, since an endpoint that will never read the body looks just like one that is busy.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(8);

/// Returns whether `status` is 2xx. After such a response, the endpoint may still need the whole
/// request body.
pub(super) fn is_success(status: u16) -> bool {
    status / 100 == 2
}

/// Returns how long an upload may stall after the end of a response with this status.
pub(super) fn stall_timeout(status: u16, limits: &ProxyLimits) -> Duration {
    // Use a short timeout after an error status: some clients read the response only after they
    // have sent the whole body, and should learn of the error soon.
    if is_success(status) {
        limits.idle_timeout
    } else {
        LINGER_TOTAL_TIMEOUT
    }
}

/// Outcome of an upload that continued after its response was complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadOutcome {
    /// The whole body was written to the endpoint's connection.
    Whole,
    /// The endpoint has closed its connection, and does not want the rest. The client is still
    /// sending.
    Declined,
    /// The client did not send the rest of the body, or the endpoint stopped reading it after an
    /// error response.
    Abandoned,
    /// The endpoint responded with a success status, but did not receive the whole body. The client
    /// must not see this as a success.
    Lost,
}

/// Future that sends the request body to the endpoint. An error from it ends the attempt.
type SendBodyFuture<'a> = Pin<&'a mut (dyn Future<Output = Result<(), AttemptError>> + Send)>;

/// The sending of a request body to the endpoint during one attempt.
pub(super) struct RequestBodyUpload<'a> {
    /// The future that sends the body; `None` once it has completed.
    sending: Option<SendBodyFuture<'a>>,
    pub(super) progress: &'a UploadProgress,
}

impl<'a> RequestBodyUpload<'a> {
    /// Wraps the future `sending`, which reports its progress to `progress`.
    pub(super) fn new(sending: SendBodyFuture<'a>, progress: &'a UploadProgress) -> Self {
        let sending = Some(sending);
        Self { sending, progress }
    }

    /// Polls the upload and `work` concurrently. While the body is being sent, the upload is polled
    /// first. After that, the upload only watches for a client disconnect, and is polled only if
    /// `work` is pending.
    pub(super) fn poll_alongside<T>(
        &mut self,
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut Context<'_>) -> Poll<Result<T, AttemptError>>,
    ) -> Poll<Result<T, AttemptError>> {
        let had_ended = self.progress.has_stopped();
        if !had_ended {
            self.poll_send_body(cx)?;
        }
        let polled = work(cx);
        if had_ended && polled.is_pending() {
            self.poll_send_body(cx)?;
        }
        polled
    }

    /// Runs `download`, which relays the body of the response, while the upload continues.
    ///
    /// # Errors
    /// When the upload or the download fails.
    pub(super) async fn run_alongside(
        &mut self,
        mut download: Pin<&mut impl Future<Output = Result<(), CopyError>>>,
    ) -> Result<(), CopyError> {
        let both = poll_fn(|cx| self.poll_alongside(cx, |cx| download.as_mut().poll(cx).map(Ok)));
        both.await.map_err(|failure| match failure {
            AttemptError::Failed(Failure::HostLost) => {
                CopyError::From(io::ErrorKind::TimedOut.into())
            }
            _ => CopyError::To(io::ErrorKind::ConnectionAborted.into()),
        })?
    }

    /// Sends the rest of the request body after a response with this `status` has ended. Gives up
    /// if no data is sent for `stall_limit`.
    pub(super) async fn finish_after_response(
        &mut self,
        status: u16,
        stall_limit: Duration,
        attempt: &Attempt<'_>,
    ) -> UploadOutcome {
        let (progress, responded) = (self.progress, Instant::now());
        let mut stall_deadline = pin!(sleep(stall_limit));
        let mut stall = pin!(sleep(STALL_WARNING_DELAY));
        let mut should_warn = is_success(status);
        let (mut sent_bytes, mut read_bytes) = (progress.sent_bytes(), 0);
        let sending = poll_fn(|cx| {
            self.poll_send_body(cx)?;
            if progress.has_stopped() {
                return Poll::Ready(Ok(()));
            }
            let new_bytes = progress.sent_bytes() - sent_bytes;
            if new_bytes > 0 {
                let now = Instant::now();
                sent_bytes += new_bytes;
                if now - responded >= SOCKET_BUFFER_FILL_TIME {
                    read_bytes += new_bytes;
                }
                stall_deadline.as_mut().reset(now + stall_limit);
                stall.as_mut().reset(now + STALL_WARNING_DELAY);
            }
            if should_warn && stall.as_mut().poll(cx).is_ready() {
                should_warn = false;
                attempt
                    .port
                    .log_stalled_upload(attempt.selected.destination());
            }
            stall_deadline.as_mut().poll(cx).map(Ok)
        });
        let has_client_failed = matches!(sending.await, Err(AttemptError::Final(_)));
        if progress.is_complete() {
            return UploadOutcome::Whole;
        }
        if has_client_failed {
            return UploadOutcome::Abandoned;
        }
        let may_be_wanted = is_success(status) && !progress.may_be_declined.load(Relaxed);
        match (may_be_wanted, progress.has_stopped()) {
            (false, false) => UploadOutcome::Abandoned,
            (false, true) => UploadOutcome::Declined,
            (true, false) => UploadOutcome::Lost,
            (true, true) => {
                attempt
                    .port
                    .log_incomplete_upload(attempt.selected.destination());
                match read_bytes < BODY_WANTED_BYTES_MIN {
                    true => UploadOutcome::Declined,
                    false => UploadOutcome::Lost,
                }
            }
        }
    }

    fn poll_send_body(&mut self, cx: &mut Context<'_>) -> Result<(), AttemptError> {
        if let Some(sending) = &mut self.sending
            && let Poll::Ready(outcome) = sending.as_mut().poll(cx)
        {
            self.sending = None;
            return outcome;
        }
        Ok(())
    }
}

/// Progress of an upload. Only one task uses it; the fields are atomic so that the task can move
/// between threads.
#[derive(Debug)]
pub(super) struct UploadProgress {
    /// Whether a body, or the rest of one, follows the head.
    pub(super) has_body: bool,
    has_ended: AtomicBool,
    is_whole: AtomicBool,
    sent_bytes: AtomicU64,
    /// Whether the endpoint has announced that it may not read all of the body.
    may_be_declined: AtomicBool,
    /// Whether the client's half-close (EOF) was forwarded to the endpoint.
    pub(super) is_half_closed: AtomicBool,
    /// Whether the client has closed or half-closed its connection after waiting for a while.
    pub(super) has_given_up: AtomicBool,
}

impl UploadProgress {
    pub(super) fn new(has_body: bool) -> Self {
        Self {
            has_body,
            has_ended: AtomicBool::new(!has_body),
            is_whole: AtomicBool::new(!has_body),
            sent_bytes: AtomicU64::new(0),
            may_be_declined: AtomicBool::new(false),
            is_half_closed: AtomicBool::new(false),
            has_given_up: AtomicBool::new(false),
        }
    }

    /// Records that a part of the body was sent.
    pub(super) fn record_sent_bytes(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns how many body bytes were sent, excluding those that were sent together with the
    /// head.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Relaxed)
    }

    /// Records that the endpoint will close the connection or the stream, and so may not read all
    /// of the body.
    pub(super) fn mark_endpoint_closing(&self) {
        self.may_be_declined.store(true, Relaxed);
    }

    /// Records that sending the body has ended with `outcome`.
    ///
    /// # Errors
    /// When the client aborted the upload. A write error is not reported, since an endpoint that
    /// accepts no more data may still respond with the reason.
    pub(super) fn record_upload_result(
        &self,
        outcome: Result<(), CopyError>,
    ) -> Result<(), AttemptError> {
        self.has_ended.store(true, Relaxed);
        self.is_whole.store(outcome.is_ok(), Relaxed);
        match outcome {
            Err(CopyError::From(_)) => Err(ProxyError::ClientBroken.into()),
            Ok(()) | Err(CopyError::To(_)) => Ok(()),
        }
    }

    /// Returns whether sending has stopped, because the body is complete or the transfer failed.
    pub(super) fn has_stopped(&self) -> bool {
        self.has_ended.load(Relaxed)
    }

    /// Returns whether the client has closed or half-closed its connection. If the endpoint then
    /// aborts its response, that is not counted as the endpoint's failure.
    pub(super) fn has_client_left(&self) -> bool {
        self.has_given_up.load(Relaxed) || self.is_half_closed.load(Relaxed)
    }

    /// Returns whether the endpoint has all of the body.
    pub(super) fn is_complete(&self) -> bool {
        self.is_whole.load(Relaxed)
    }
}
