//! Trial of the default check: whether the port of an instance without a check of its own keeps the HTTP request.
//!
//! Other servers take a request for an attack: MariaDB locks the host out, and Redis logs a warning. Their ports get the
//! `Tcp` check, which no server notices. Known ports get it at once (`check::port`), others after one response. A trial
//! ends with the first result that decides it, so an HTTP service that breaks later stays unhealthy.

use std::time::Duration;

use net::http_client::HttpError;

use super::{
    check::{Check, Trial},
    probe::{Probe, ProbeFailure, ProbeSuccess},
};

type ProbeResult = Result<ProbeSuccess, ProbeFailure>;

/// The check for a port, as far as a result shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Undecided,
    Request,
    Fallback,
}

impl Trial {
    /// Runs the request once. With [`Verdict::Fallback`], the result is that of the fallback.
    pub(super) async fn run(
        &self,
        probe: &mut impl Probe,
        request: &Check,
        limit: Duration,
    ) -> (Verdict, ProbeResult) {
        // Docker's port proxy closes the connections to a program that is still starting, as PostgreSQL does after a
        // request.
        if self.is_unlabelled
            && let Err(failure) = probe.run(&self.fallback, limit).await
        {
            return (Verdict::Undecided, Err(failure));
        }
        let result = probe.run(request, limit).await;
        match self.verdict(&result) {
            Verdict::Fallback => (Verdict::Fallback, probe.run(&self.fallback, limit).await),
            verdict => (verdict, result),
        }
    }

    /// A service loses the request only on proof, since the fallback would send clients to a broken HTTP server. An
    /// unlabelled container has no clients, and keeps it only if it passes.
    fn verdict(&self, result: &ProbeResult) -> Verdict {
        match result {
            Ok(_) => Verdict::Request,
            Err(failure) if failure.is_shortage() => Verdict::Undecided,
            Err(ProbeFailure::Http(HttpError::OtherProtocol { .. })) => Verdict::Fallback,
            Err(ProbeFailure::Status { .. }) if !self.is_unlabelled => Verdict::Request,
            // It may be starting.
            Err(ProbeFailure::Status { status: 500.., .. }) => Verdict::Undecided,
            Err(_) if self.is_unlabelled => Verdict::Fallback,
            Err(_) => Verdict::Undecided,
        }
    }
}
