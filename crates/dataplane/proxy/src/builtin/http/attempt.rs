//! One attempt to get an HTTP response from an endpoint, and the ways in which it can fail.

use std::{sync::Arc, time::Instant};

use super::{error_responses::ProxyError, head_error::HeadError};
use crate::builtin::{
    attempts::Failure,
    balance::{Outcome, SelectedEndpoint},
    link::ProxyStream,
    proxy_state::ProxyState,
    served_port::ServedPort,
    socket_options::SocketUse,
    tcp::connection,
    upstream::Upstream,
};

/// Reason why an attempt produced no response.
#[derive(Debug, derive_more::From)]
pub(in crate::builtin) enum AttemptError {
    /// Another attempt may follow.
    #[from]
    Failed(Failure),
    /// The connection accepts no more requests and has not processed this one. Another connection
    /// to the same endpoint may work.
    Stale,
    /// A retry would not help, so the request ends with this error.
    #[from]
    Final(ProxyError),
}

impl AttemptError {
    /// Returns what the failure says about an endpoint that could be reached, if anything.
    pub(in crate::builtin) fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::Failed(Failure::Lost)
            | Self::Final(
                ProxyError::ConnectionTerminated
                | ProxyError::MalformedResponse(_)
                | ProxyError::ResponseTooLarge,
            ) => Some(Outcome::Failed),
            Self::Final(ProxyError::ResponseTimeout | ProxyError::ClientGone) => {
                Some(Outcome::Abandoned)
            }
            Self::Final(ProxyError::StreamReset(_)) => Some(Outcome::Declined),
            _ => None,
        }
    }
}

/// Attempt to get a response from one endpoint.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    pub(super) port: &'a ServedPort,
    pub(super) shared: &'a ProxyState,
    pub(super) selected: SelectedEndpoint,
    /// Whether the request is safe to retry even if an endpoint may already have received it.
    pub(super) is_repeatable: bool,
}

impl Attempt<'_> {
    pub(super) fn upstream(&self) -> &Arc<Upstream> {
        self.selected.upstream()
    }

    pub(super) fn record(&self, outcome: Outcome) {
        (self.port.pool).record(&self.selected, outcome, Instant::now());
    }

    /// Opens a connection to the endpoint.
    ///
    /// # Errors
    /// When the endpoint refuses, or does not accept in time.
    pub(super) async fn dial(&self) -> Result<ProxyStream, Failure> {
        let socket_use = SocketUse::Urgent(self.shared.limits.unheard_max);
        connection::dial_endpoint(&self.selected, self.port, self.shared, socket_use).await
    }

    /// Moves new requests away from the endpoint, which acknowledges nothing, and perhaps from its
    /// host. Requests in flight continue, since the outage may be short.
    pub(super) fn avoid_host(&self, now: Instant) {
        self.record(Outcome::Unreachable);
        self.upstream().drop_pooled_connections();
        self.upstream().path.suspect_host(now);
        self.shared.request_port_confirmation(self.upstream());
    }

    /// Returns `Stale` in place of `failure` if a pooled HTTP/1.1 connection was closed while idle,
    /// which is no failure of the endpoint. `is_fresh` means that it was opened for this request.
    pub(super) fn detect_stale(&self, failure: AttemptError, is_fresh: bool) -> AttemptError {
        if matches!(failure, AttemptError::Failed(Failure::Unsent)) && !is_fresh {
            self.upstream().h1_pool.close_unauthenticated_connections();
            return AttemptError::Stale;
        }
        failure
    }

    /// Applies a failure to the endpoint's counters and connections, and to the log.
    pub(super) fn report(&self, failure: &AttemptError, now: Instant) {
        let (port, upstream) = (self.port, self.upstream());
        match failure {
            AttemptError::Failed(Failure::HostLost) => self.avoid_host(now),
            // Idle connections to the same endpoint are probably lost, too.
            AttemptError::Failed(Failure::Lost) => {
                upstream.h1_pool.close_unauthenticated_connections();
            }
            AttemptError::Final(ProxyError::MalformedResponse(fault)) => {
                let reason = format_args!("it is malformed: {fault}");
                port.log_rejected_response(upstream.destination, reason);
            }
            AttemptError::Final(ProxyError::ResponseTooLarge) => {
                port.log_rejected_response(upstream.destination, HeadError::TooLarge);
            }
            AttemptError::Final(ProxyError::ClientGone) => return,
            _ if failure.outcome().is_none() => return,
            _ => {}
        }
        upstream.requests.record_failure();
    }
}
