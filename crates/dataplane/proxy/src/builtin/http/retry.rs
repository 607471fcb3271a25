//! Retry policy for HTTP requests.
//!
//! A request that was not sent at all is retried on the next endpoint. Each endpoint is tried once.
//!
//! A request that was sent and got no response is retried only if its method does not write and it has
//! no body:
//! - If only the connection broke, the request is retried once, since it may have crashed the
//!   instance.
//! - If the endpoint's host stopped responding, all other endpoints are tried, since several hosts
//!   can lose power together. The time for these retries starts at the first such loss, however
//!   long the request had been waiting for its response.
//!
//! A request that is safe to send again may also [wait](ClientWait) for an unresponsive host or for
//! an instance.

use std::{
    borrow::Cow,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use routes::Destination;

use super::{error_responses::ProxyError, head_error::HeadError};
use crate::{
    builtin::{
        balance::{
            CallKind, Outcome, SelectedEndpoint,
            affinity::{Affinity, RequestHeaders, StickySessionConfig},
        },
        client_wait::{ClientWait, RetryDecision, RetryableFailure},
        link::ProxyStream,
        proxy_state::ProxyState,
        served_port::ServedPort,
        socket_options::SocketUse,
        tcp::connection,
        upstream::Upstream,
    },
    lost_host_signs::is_host_unreachable,
};

/// After the loss of one host, a request trusts the pooled connections of another endpoint only if
/// that has shown a sign of life within this time.
const RECENT_SIGN_OF_LIFE: Duration = Duration::from_secs(1);

/// Reason why an attempt produced no response.
#[derive(Debug, derive_more::From)]
pub(super) enum AttemptError {
    /// Nothing was sent: the request can be sent elsewhere.
    Unsent,
    /// Nothing was sent, because the endpoint's host does not respond.
    HostUnreachable,
    /// The connection accepts no more requests and has not processed this one. Another connection
    /// to the same endpoint may work.
    Stale,
    /// Nothing was sent. The request waited this long until the proxy had capacity for another
    /// connection, so the endpoint should be selected again.
    Delayed(Duration),
    /// The connection ended after part of the request may have been sent.
    Lost,
    /// The request may have been sent, but the endpoint's host has stopped acknowledging data.
    HostLost,
    /// A retry would not help, so the request ends with this error.
    #[from]
    Final(ProxyError),
}

impl AttemptError {
    /// Classifies an error of [`Attempt::dial`].
    pub(super) fn from_dial_error(error: &io::Error) -> Self {
        match is_host_unreachable(error) {
            true => Self::HostUnreachable,
            false => Self::Unsent,
        }
    }

    /// Returns what the failure says about an endpoint that could be reached, if anything.
    pub(super) fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::Lost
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
    pub(super) begun: Instant,
    /// Whether the request is safe to retry even if an endpoint may already have received it.
    pub(super) is_repeatable: bool,
    /// Whether the request is retried on another endpoint if this one does not respond to it.
    pub(super) can_fail_over: bool,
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
    pub(super) async fn dial(&self) -> io::Result<ProxyStream> {
        let socket_use = SocketUse::Urgent(self.shared.limits.unheard_max);
        connection::dial_endpoint(&self.selected, self.port, self.shared, socket_use).await
    }

    /// Moves new requests away from the endpoint's host, which does not respond. Requests in flight
    /// continue, since the outage may be short.
    pub(super) fn avoid_host(&self) {
        (self.port.pool).record_host_failure(&self.selected, Instant::now());
        self.upstream().drop_pooled_connections();
        self.shared.request_port_confirmation(self.upstream());
    }

    /// Returns `Stale` in place of `failure` if a pooled HTTP/1.1 connection was closed while idle,
    /// which is no failure of the endpoint. `is_fresh` means that it was opened for this request.
    pub(super) fn detect_stale(&self, failure: AttemptError, is_fresh: bool) -> AttemptError {
        if matches!(failure, AttemptError::Unsent) && !is_fresh {
            self.upstream().h1_pool.close_unauthenticated_connections();
            return AttemptError::Stale;
        }
        failure
    }
}

/// Sticky-session data of one request, if its route has sticky sessions.
#[derive(Debug)]
struct RequestStickySession {
    config: Arc<StickySessionConfig>,
    affinity: Option<Affinity>,
    /// Attributes of the proxy's sticky-session cookie; `None` if the route sets no cookie.
    cookie_attributes: Option<&'static str>,
}

/// Retry state of one request, across all its attempts.
#[derive(Debug)]
pub(super) struct RetryState<'a> {
    pub(super) port: &'a ServedPort,
    shared: &'a ProxyState,
    pub(super) started: Instant,
    pub(super) kind: CallKind,
    /// Whether the request is safe to retry even if an endpoint may already have received it.
    is_repeatable: bool,
    /// Time at which the next attempt starts.
    now: Instant,
    /// Number of attempts so far.
    pub(super) count: u32,
    /// Number of retries that the port's counter has.
    counted_retries: u32,
    /// Endpoints that could not be reached.
    tried: Vec<Destination>,
    /// Endpoints to which the request was sent without getting a response.
    lost: Vec<Destination>,
    /// Whether the request has used up its one retry after a lost connection.
    was_repeated: bool,
    /// Whether the request is being retried on an endpoint that has already failed to respond to
    /// it, because no other endpoint is left.
    is_last_resort: bool,
    has_lost_host: bool,
    wait: ClientWait,
    sticky: Option<RequestStickySession>,
    /// Endpoint to use for the first attempt, because the client has authenticated a connection to
    /// it.
    pub(super) authenticated_upstream: Option<Arc<Upstream>>,
}

impl<'a> RetryState<'a> {
    pub(super) fn new(
        port: &'a ServedPort,
        shared: &'a ProxyState,
        started: Instant,
        is_repeatable: bool,
    ) -> Self {
        Self {
            port,
            shared,
            started,
            kind: CallKind::Request,
            is_repeatable,
            now: started,
            count: 0,
            counted_retries: 0,
            tried: Vec::new(),
            lost: Vec::new(),
            was_repeated: false,
            is_last_resort: false,
            has_lost_host: false,
            wait: ClientWait::for_request(),
            sticky: None,
            authenticated_upstream: None,
        }
    }

    /// Reads the sticky-session cookie or header from the request, if the route is sticky.
    pub(super) fn read_sticky_key(&mut self, fields: &(impl RequestHeaders + ?Sized)) {
        self.sticky = self
            .port
            .stickiness()
            .map(|stickiness| RequestStickySession {
                affinity: stickiness.request_affinity(fields),
                cookie_attributes: stickiness.cookie_attributes(fields),
                config: stickiness,
            });
    }

    /// Returns the response headers that set the sticky-session cookie for this attempt's endpoint,
    /// if the client needs that cookie.
    pub(super) fn sticky_cookie_headers(
        &self,
        attempt: &Attempt<'_>,
    ) -> Option<[(&'static str, Cow<'static, str>); 2]> {
        let sticky = self.sticky.as_ref()?;
        let (attributes, token) = (
            sticky.cookie_attributes?,
            attempt.upstream().instance_hash(),
        );
        if sticky.affinity == Some(Affinity::Instance(token)) {
            return None;
        }
        let cookie = sticky.config.format_set_cookie_header(token, attributes);
        Some([
            // Keep shared caches from storing the cookie, which would pin all their users to one
            // instance.
            ("cache-control", r#"private="set-cookie""#.into()),
            ("set-cookie", cookie.into()),
        ])
    }

    /// Selects the endpoint for the next attempt.
    ///
    /// # Errors
    /// The error for the client when no endpoint is left, or the deadline has passed.
    pub(super) fn next_attempt(&mut self) -> Result<Attempt<'a>, ProxyError> {
        let pool = &self.port.pool;
        let excluded = [self.tried.as_slice(), &self.lost].concat();
        let bound = self
            .authenticated_upstream
            .take()
            .and_then(|upstream| SelectedEndpoint::reselect(upstream, self.now));
        // A request with a sticky session may be retried on its endpoint even if that endpoint has
        // already failed to respond to it. A broken connection is no reason to leave the instance
        // that has the client's session.
        let sticky = || pool.pick_sticky(self.sticky.as_ref()?.affinity, &self.tried, self.now);
        let mut selected = bound
            .or_else(sticky)
            .or_else(|| pool.pick(self.kind, &excluded, self.now));
        if selected.is_none() && !self.lost.is_empty() {
            // No untried endpoint is left, so retry those that got the request but did not respond
            // (`lost`). Only a connection to them broke, and the endpoints themselves may be fine.
            self.lost.clear();
            self.was_repeated = true;
            self.is_last_resort = true;
            selected = pool.pick(self.kind, &self.tried, self.now);
        }
        // The connect deadline applies only to retries, never to the first attempt.
        let is_late =
            self.count > 0 && self.now - self.started >= self.shared.limits.connect_deadline;
        let Some(selected) = selected.filter(|_| !is_late) else {
            return Err(self.final_error());
        };
        if self.count > self.counted_retries {
            self.counted_retries = self.count;
            self.port.counts.retries.fetch_add(1, Relaxed);
        }
        self.count += 1;
        // If this host is lost too, a connect finds that out much sooner than a request does.
        let upstream = selected.upstream();
        if self.has_lost_host && upstream.last_sign_of_life() + RECENT_SIGN_OF_LIFE < self.now {
            upstream.drop_pooled_connections();
        }
        Ok(Attempt {
            port: self.port,
            shared: self.shared,
            selected,
            begun: self.now,
            is_repeatable: self.is_repeatable,
            can_fail_over: self.is_repeatable && !self.is_last_resort,
        })
    }

    /// Call this after [`Self::next_attempt`] has failed with `error`. If a new instance is
    /// expected to serve the port soon, waits for that instance. Returns whether to try the
    /// endpoints again.
    pub(super) async fn wait_for_instance(&mut self, error: &ProxyError) -> bool {
        let is_unsent = matches!(
            error,
            ProxyError::NoEndpoint | ProxyError::Unreachable { .. }
        );
        (is_unsent || self.is_repeatable)
            && self.wait_before_retry(RetryableFailure::NoEndpoint).await
    }

    /// Sleeps after a failed attempt if the request should wait for the endpoint's host. Returns
    /// whether it waited.
    pub(super) async fn wait_for_host(
        &mut self,
        attempt: &Attempt<'_>,
        failure: &AttemptError,
    ) -> bool {
        let may_wait = match failure {
            AttemptError::HostUnreachable => true,
            AttemptError::HostLost => self.is_repeatable,
            _ => false,
        };
        may_wait
            && self
                .wait_before_retry(RetryableFailure::UnresponsiveHost(&attempt.selected))
                .await
    }

    /// Waits for an unresponsive host or a new instance, if that may help. Returns whether all
    /// endpoints get another attempt.
    async fn wait_before_retry(&mut self, failure: RetryableFailure<'_>) -> bool {
        let decision = self.wait.decide_retry(failure, Instant::now());
        if let (RetryableFailure::UnresponsiveHost(selected), RetryDecision::RetryAfterDelay) =
            (failure, decision)
        {
            selected.upstream().drop_pooled_connections();
            self.lost.clear();
        }
        if !decision.wait_until_due(&self.port.availability_tx).await {
            return false;
        }
        self.tried.clear();
        self.now = Instant::now();
        // Restart the connect deadline, so that the wait does not count against it.
        self.started = self.now;
        true
    }

    /// Returns the error for the client when no further attempt is possible.
    fn final_error(&self) -> ProxyError {
        if self.was_repeated || !self.lost.is_empty() {
            return ProxyError::ConnectionTerminated;
        }
        match self.tried.len() {
            0 => ProxyError::NoEndpoint,
            tried => ProxyError::Unreachable { tried },
        }
    }

    /// Records a failed attempt.
    ///
    /// # Errors
    /// The error for the client when there is no further attempt.
    pub(super) fn record_failure(
        &mut self,
        upstream: &Upstream,
        failure: AttemptError,
    ) -> Result<(), ProxyError> {
        match failure {
            AttemptError::Unsent | AttemptError::HostUnreachable | AttemptError::Stale => {
                self.tried.push(upstream.destination);
            }
            AttemptError::Delayed(waited) => {
                // The request only waited for the proxy to have capacity for another connection,
                // and the endpoint has not failed. So do not count the wait against the connect
                // deadline, or as an attempt.
                self.started += waited;
                self.count -= 1;
            }
            AttemptError::Lost | AttemptError::HostLost => {
                upstream.requests.record_failure();
                // Idle connections to the same endpoint are probably lost, too.
                upstream.h1_pool.close_unauthenticated_connections();
                let is_final = if matches!(failure, AttemptError::HostLost) {
                    if !std::mem::replace(&mut self.has_lost_host, true) {
                        self.started = Instant::now();
                    }
                    // Several hosts can go down together, so keep retrying until every endpoint has
                    // been tried.
                    self.is_last_resort
                } else {
                    // Retry only once, since the request itself may have crashed the instance.
                    let was_repeated = self.was_repeated;
                    self.was_repeated = true;
                    was_repeated
                };
                if is_final || !self.is_repeatable {
                    return Err(ProxyError::ConnectionTerminated);
                }
                self.lost.push(upstream.destination);
            }
            AttemptError::Final(error) => {
                if matches!(
                    error,
                    ProxyError::ConnectionTerminated
                        | ProxyError::MalformedResponse(_)
                        | ProxyError::ResponseTooLarge
                        | ProxyError::ResponseTimeout
                        | ProxyError::StreamReset(_)
                ) {
                    upstream.requests.record_failure();
                }
                let (port, endpoint) = (self.port, upstream.destination);
                match &error {
                    ProxyError::MalformedResponse(fault) => {
                        port.log_rejected_response(
                            endpoint,
                            format_args!("it is malformed: {fault}"),
                        );
                    }
                    ProxyError::ResponseTooLarge => {
                        port.log_rejected_response(endpoint, HeadError::TooLarge);
                    }
                    _ => {}
                }
                return Err(error);
            }
        }
        self.now = Instant::now();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::builtin::limits::BuiltinProxyOptions;

    /// Fails a request that is `age` old at each attempt on a pool of four hosts. Returns the hosts
    /// that were tried, and the error for the client.
    fn failures(age: Duration, failure: impl Fn() -> AttemptError) -> (Vec<u8>, ProxyError) {
        let port = ServedPort::new(([127, 0, 0, 1], 80).into());
        let endpoint = |host| (SocketAddr::from(([10, 0, 0, host], 80)).into(), 100);
        port.pool
            .replace_endpoints(&(1..=4).map(endpoint).collect());
        let shared = ProxyState::new(&BuiltinProxyOptions::default(), 1024);
        let mut attempts = RetryState::new(
            &port,
            &shared,
            Instant::now().checked_sub(age).unwrap(),
            true,
        );
        let mut hosts = Vec::new();
        loop {
            let attempt = match attempts.next_attempt() {
                Ok(attempt) => attempt,
                Err(error) => return (hosts, error),
            };
            let SocketAddr::V4(address) = attempt.selected.destination().address else {
                unreachable!("all are IPv4");
            };
            hosts.push(address.ip().octets()[3]);
            if let Err(error) = attempts.record_failure(attempt.upstream(), failure()) {
                return (hosts, error);
            }
        }
    }

    #[test]
    fn request_moves_to_the_next_host_while_hosts_vanish() {
        let (mut hosts, error) = failures(Duration::ZERO, || AttemptError::HostLost);
        assert_eq!(error, ProxyError::ConnectionTerminated);
        assert_eq!(hosts.len(), 5, "one of them is tried again: {hosts:?}");
        hosts.truncate(4);
        hosts.sort_unstable();
        assert_eq!(hosts, [1, 2, 3, 4]);
    }

    #[test]
    fn retry_that_waits_for_capacity_is_counted_once() {
        let port = ServedPort::new(([127, 0, 0, 1], 80).into());
        let endpoint = |host| (SocketAddr::from(([10, 0, 0, host], 80)).into(), 100);
        port.pool.replace_endpoints(&[1, 2].map(endpoint).into());
        let shared = ProxyState::new(&BuiltinProxyOptions::default(), 1024);
        let mut attempts = RetryState::new(&port, &shared, Instant::now(), true);
        let delayed = || AttemptError::Delayed(Duration::ZERO);
        let retries = [delayed(), AttemptError::Unsent, delayed(), delayed()].map(|failure| {
            let attempt = attempts.next_attempt().unwrap();
            (attempts.record_failure(attempt.upstream(), failure)).unwrap();
            port.counts.retries.load(Relaxed)
        });
        assert_eq!(retries, [0, 0, 1, 1]);
    }

    #[test]
    fn old_request_is_repeated_only_after_a_lost_host() {
        let age = Duration::from_secs(11);
        assert_eq!(failures(age, || AttemptError::HostLost).0.len(), 5);
        assert_eq!(failures(age, || AttemptError::Lost).0.len(), 1);
    }

    #[test]
    fn request_is_repeated_once_after_a_lost_connection() {
        let (hosts, error) = failures(Duration::ZERO, || AttemptError::Lost);
        assert_eq!((hosts.len(), error), (2, ProxyError::ConnectionTerminated));
    }
}
