//! Decides how long a client waits, in any proxy mode, while no instance can serve it.
//!
//! | where | what the client waits for | at most |
//! |---|---|---|
//! | at a stand-in, before it is accepted | a service that is down to come up | 30 s, `STAND_IN_WAIT_MAX` |
//! | at a stand-in, once, when no endpoint is left | the routes to show that the instance has exited | 1 s, [`ROUTE_UPDATE_WAIT`] |
//! | after that | the next instance, if one is expected | 60 s, [`NEW_INSTANCE_WAIT_MAX`] |
//! | at any port, if no other endpoint is as suitable | an unresponsive host to return | 20 s, [`HOST_WAIT_MAX`] |
//! | within that time, at a port that Docker chose | the host's agent to confirm the port | 10 s, see [`super::unconfirmed_ports`] |
//! | within that time, if the service has a primary | the primary and standby roles to settle after the host's return | 3 s, see [`super::upstream::silence`] |
//!
//! After each wait, the client tries all endpoints of the current routes again. It thus reaches the
//! old endpoint if that is back, or else its replacement. The time limit for an unresponsive host
//! matters only if the routes do not change, for example while the agent is down or a firewall
//! drops the packets for one port.
//!
//! A stand-in is a container that represents a project's service on this host.

use std::time::{Duration, Instant};

use catalog::SILENT_HOST_GRACE_PERIOD;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::balance::SelectedEndpoint;

/// Maximum time that clients wait in a stand-in's accept queue while their service is down, usually
/// because it is being deployed or moved.
#[cfg(target_os = "linux")]
pub(super) const STAND_IN_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a client waits, after an instance has refused its connection, for a route update that
/// shows that the instance has exited.
const ROUTE_UPDATE_WAIT: Duration = Duration::from_secs(1);
/// Maximum time that a client waits for a new instance of its service. A limit is needed because an
/// instance may take arbitrarily long to start.
const NEW_INSTANCE_WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum wait for an unresponsive host: the time gossip needs to declare it dead, plus the time
/// for which the routes keep its instances afterwards.
const HOST_WAIT_MAX: Duration = Duration::from_secs(10).saturating_add(SILENT_HOST_GRACE_PERIOD);
/// Delay between attempts to reach an unresponsive host. Without it the client would spin, because
/// an attempt fails immediately while there is no network route to the host.
const HOST_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Whether an instance is likely to become available for a client that has reached none, so that
/// waiting is worthwhile. Set only for the ports of stand-ins (containers that represent a
/// project's service on this host).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ExpectedAvailability {
    /// No instance is expected, so the client fails immediately.
    #[default]
    None,
    /// The service has a healthy instance, as far as this host knows.
    Routed,
    /// An instance is expected soon.
    Expected,
}

/// A failed attempt that is safe to repeat.
#[derive(Debug, Clone, Copy)]
pub(super) enum RetryableFailure<'a> {
    /// The host of this endpoint has not responded.
    UnresponsiveHost(&'a SelectedEndpoint),
    /// All endpoints have been tried, or the connect deadline has passed.
    NoEndpoint,
}

/// What a client does after a [`RetryableFailure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum RetryDecision {
    /// Try all endpoints again after [`HOST_RETRY_DELAY`].
    RetryAfterDelay,
    /// Try all endpoints again if the port gets an instance in time.
    WaitForInstance,
    /// Do not wait. Endpoints that the client has not tried yet may still serve it.
    GiveUp,
}

/// Tracks how long one connection or request has waited for a host or an instance.
#[derive(Debug)]
pub(super) struct ClientWait {
    /// When the client began to wait for unresponsive hosts.
    host_wait_start: Option<Instant>,
    /// Whether a client that has waited for a new instance may then wait the full
    /// [`HOST_WAIT_MAX`] again for an unresponsive host.
    renews_host_wait: bool,
    has_waited_for_instance: bool,
}

impl ClientWait {
    pub(super) fn for_request() -> Self {
        Self {
            host_wait_start: None,
            renews_host_wait: false,
            has_waited_for_instance: false,
        }
    }

    pub(super) fn for_connection() -> Self {
        Self {
            renews_host_wait: true,
            ..Self::for_request()
        }
    }

    /// Decides whether this client waits and retries after `failure`. If the failure is an
    /// unresponsive host, this also records an outage for the endpoint. Later clients measure their
    /// wait from the start of that outage, so they wait less.
    pub(super) fn decide_retry(
        &mut self,
        failure: RetryableFailure<'_>,
        now: Instant,
    ) -> RetryDecision {
        match failure {
            RetryableFailure::UnresponsiveHost(selected) => self.decide_host_retry(selected, now),
            RetryableFailure::NoEndpoint if self.has_waited_for_instance => RetryDecision::GiveUp,
            RetryableFailure::NoEndpoint => {
                self.has_waited_for_instance = true;
                if self.renews_host_wait {
                    self.host_wait_start = None;
                }
                RetryDecision::WaitForInstance
            }
        }
    }

    fn decide_host_retry(&mut self, selected: &SelectedEndpoint, now: Instant) -> RetryDecision {
        let upstream = selected.upstream();
        // Do not wait for a container on this host, because a network outage cannot be the cause of
        // its failure. Do not wait either if the client can use another endpoint.
        let is_local = upstream.destination.address_ownership.is_some();
        if is_local || selected.has_alternative() {
            return RetryDecision::GiveUp;
        }
        let outage_start = upstream
            .reachability
            .record_unanswered_connect(upstream.last_sign_of_life(), now);
        let wait_start = *self.host_wait_start.get_or_insert(now);
        // Measure the limit from the start of the outage if that is earlier than this client's
        // wait. During a long outage, new clients then fail at once instead of each waiting in
        // turn.
        if now < outage_start.min(wait_start) + HOST_WAIT_MAX {
            RetryDecision::RetryAfterDelay
        } else {
            RetryDecision::GiveUp
        }
    }
}

impl RetryDecision {
    /// Waits as this decision requires: for a fixed delay, or until `availability_tx` shows that
    /// the port has a new instance or expects none. Returns whether the client should try all
    /// endpoints again.
    pub(super) async fn wait_until_due(
        self,
        availability_tx: &watch::Sender<ExpectedAvailability>,
    ) -> bool {
        match self {
            Self::RetryAfterDelay => {
                sleep(HOST_RETRY_DELAY).await;
                true
            }
            Self::WaitForInstance => {
                wait_for_change(
                    availability_tx,
                    ExpectedAvailability::Routed,
                    ROUTE_UPDATE_WAIT,
                )
                .await;
                wait_for_change(
                    availability_tx,
                    ExpectedAvailability::Expected,
                    NEW_INSTANCE_WAIT_MAX,
                )
                .await;
                *availability_tx.borrow() == ExpectedAvailability::Routed
            }
            Self::GiveUp => false,
        }
    }
}

async fn wait_for_change(
    availability_tx: &watch::Sender<ExpectedAvailability>,
    current: ExpectedAvailability,
    limit: Duration,
) {
    let mut availability_rx = availability_tx.subscribe();
    drop(
        timeout(
            limit,
            availability_rx.wait_for(|availability| *availability != current),
        )
        .await,
    );
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::{RetryDecision::*, RetryableFailure::*, *};
    use crate::builtin::balance::{CallKind, EndpointPool};

    /// Selects one of `count` endpoints on other hosts.
    fn one_of(count: u8) -> SelectedEndpoint {
        let pool = EndpointPool::default();
        let endpoint = |host| (SocketAddr::from(([10, 0, 0, host], 80)).into(), 100);
        pool.replace_endpoints(&(1..=count).map(endpoint).collect());
        pool.pick(CallKind::Connection, &[], Instant::now())
            .unwrap()
    }

    #[test]
    fn client_waits_only_for_a_host_without_a_substitute() {
        for (count, expected) in [(1, RetryAfterDelay), (2, GiveUp)] {
            let (selected, mut wait) = (one_of(count), ClientWait::for_request());
            assert_eq!(
                wait.decide_retry(UnresponsiveHost(&selected), Instant::now()),
                expected
            );
        }
    }

    #[test]
    fn new_clients_wait_only_at_the_beginning_of_an_outage() {
        let (selected, start) = (one_of(1), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let decide = |second| {
            ClientWait::for_request().decide_retry(UnresponsiveHost(&selected), at(second))
        };
        assert_eq!(
            [1, 20, 21, 70].map(decide),
            [RetryAfterDelay, RetryAfterDelay, GiveUp, GiveUp]
        );
        selected.upstream().record_sign_of_life(at(71));
        assert_eq!(decide(72), RetryAfterDelay, "it has answered in between");
        assert_eq!(decide(200), RetryAfterDelay, "it may have been back");
    }

    #[test]
    fn wait_ends_although_the_endpoint_answers_others() {
        let (selected, start) = (one_of(1), Instant::now());
        let (mut wait, end) = (ClientWait::for_request(), start + HOST_WAIT_MAX);
        assert_eq!(
            wait.decide_retry(UnresponsiveHost(&selected), start),
            RetryAfterDelay
        );
        selected.upstream().record_sign_of_life(end);
        assert_eq!(wait.decide_retry(UnresponsiveHost(&selected), end), GiveUp);
    }

    #[test]
    fn client_waits_for_an_instance_once() {
        for mut wait in [ClientWait::for_connection(), ClientWait::for_request()] {
            assert_eq!(
                wait.decide_retry(NoEndpoint, Instant::now()),
                WaitForInstance
            );
            assert_eq!(wait.decide_retry(NoEndpoint, Instant::now()), GiveUp);
        }
    }

    #[test]
    fn only_a_connection_waits_anew_for_the_host_of_the_next_instance() {
        for (mut wait, expected) in [
            (ClientWait::for_connection(), RetryAfterDelay),
            (ClientWait::for_request(), GiveUp),
        ] {
            let (old, new, start) = (one_of(1), one_of(1), Instant::now());
            let end = start + HOST_WAIT_MAX;
            assert_eq!(
                wait.decide_retry(UnresponsiveHost(&old), start),
                RetryAfterDelay
            );
            assert_eq!(wait.decide_retry(NoEndpoint, end), WaitForInstance);
            assert_eq!(wait.decide_retry(UnresponsiveHost(&new), end), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_follows_the_outlook_within_its_limits() {
        use ExpectedAvailability::{Expected, None, Routed};
        // The outlook at the start, after 0.5 s and after 5 s; whether the client retries, and
        // after how many milliseconds.
        for (decision, outlooks, expected) in [
            (GiveUp, [Expected; 3], (false, 0)),
            (RetryAfterDelay, [None; 3], (true, 250)),
            (WaitForInstance, [None; 3], (false, 0)),
            (WaitForInstance, [Routed; 3], (true, 1000)),
            (WaitForInstance, [Expected; 3], (false, 60_000)),
            (WaitForInstance, [Routed, Expected, Routed], (true, 5000)),
            (WaitForInstance, [Routed, Expected, None], (false, 5000)),
        ] {
            let availability_tx = watch::Sender::new(outlooks[0]);
            let start = tokio::time::Instant::now();
            let waiting = async {
                let retries = decision.wait_until_due(&availability_tx).await;
                (retries, start.elapsed().as_millis())
            };
            let changing = async {
                for (millis, availability) in [(500, outlooks[1]), (4500, outlooks[2])] {
                    sleep(Duration::from_millis(millis)).await;
                    availability_tx.send_replace(availability);
                }
            };
            let (outcome, ()) = tokio::join!(waiting, changing);
            assert_eq!(outcome, expected, "{decision:?} {outlooks:?}");
        }
    }
}
