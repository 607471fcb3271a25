//! Decides whether an instance without a configured check keeps the default HTTP check or falls
//! back to TCP.
//!
//! Non-HTTP servers may treat an HTTP request as an attack: MariaDB locks the host out, and Redis
//! logs a warning. Their ports get the `Tcp` check, which no server notices. Well-known non-HTTP
//! ports get it at once (see the `check::port` module). Other ports get a trial HTTP request. The
//! first conclusive result ends the trial, so an HTTP service that breaks later becomes unhealthy
//! instead of falling back to TCP.

use std::time::Duration;

use net::http_client::HttpError;

use super::{
    check::{Check, HttpProtocolDetection},
    probe::{Probe, ProbeFailure, ProbeSuccess},
};

type ProbeResult = Result<ProbeSuccess, ProbeFailure>;

/// What one trial request shows: keep the HTTP check, fall back to TCP, or try again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpDetectionVerdict {
    Undecided,
    Request,
    Fallback,
}

impl HttpProtocolDetection {
    /// Runs the trial HTTP request once, and returns the verdict and the check result. If the
    /// verdict is [`HttpDetectionVerdict::Fallback`], the result comes from the TCP check.
    pub(super) async fn run(
        &self,
        probe: &mut impl Probe,
        request: &Check,
        limit: Duration,
    ) -> (HttpDetectionVerdict, ProbeResult) {
        // Wait until the TCP check passes before sending HTTP. While the server is still starting,
        // Docker's userland proxy closes connections. That looks just like a non-HTTP server such
        // as PostgreSQL rejecting the request.
        if self.is_unlabelled
            && let Err(failure) = probe.run(&self.fallback, limit).await
        {
            return (HttpDetectionVerdict::Undecided, Err(failure));
        }
        let result = probe.run(request, limit).await;
        match self.classify_result(&result) {
            HttpDetectionVerdict::Fallback => (
                HttpDetectionVerdict::Fallback,
                probe.run(&self.fallback, limit).await,
            ),
            verdict => (verdict, result),
        }
    }

    /// Decides from the trial request's result whether to keep the HTTP check.
    ///
    /// A service only falls back to a TCP check on proof that it does not speak HTTP. Otherwise a
    /// broken HTTP server would pass the TCP check and get clients. A container without a service
    /// name or Sidecar labels has no clients, so it keeps the HTTP check only if the request
    /// passes.
    fn classify_result(&self, result: &ProbeResult) -> HttpDetectionVerdict {
        match result {
            Ok(_) => HttpDetectionVerdict::Request,
            Err(failure) if failure.is_fd_shortage() => HttpDetectionVerdict::Undecided,
            Err(ProbeFailure::Http(HttpError::OtherProtocol { .. })) => {
                HttpDetectionVerdict::Fallback
            }
            Err(ProbeFailure::Status { .. }) if !self.is_unlabelled => {
                HttpDetectionVerdict::Request
            }
            // The server may still be starting.
            Err(ProbeFailure::Status { status: 500.., .. }) => HttpDetectionVerdict::Undecided,
            Err(_) if self.is_unlabelled => HttpDetectionVerdict::Fallback,
            Err(_) => HttpDetectionVerdict::Undecided,
        }
    }
}
