//! Tracks whether the host of an endpoint responds, and when an outage began. Clients may
//! [wait](crate::builtin::client_wait) for the host.
//!
//! If a service has a backup instance or `OnUnhealthy=close`, its primary and standby may have
//! swapped roles during the outage. Its endpoints therefore get no connection for
//! [`RETURNED_HOST_DELAY`] after their host returns. Otherwise all waiting clients
//! could write to the former primary.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use catalog::SILENT_HOST_GRACE_PERIOD;

use crate::lock;

/// If no connection was attempted for this long, the next failed attempt counts as the start of a
/// new outage.
const GAP_BETWEEN_OUTAGES_MIN: Duration = Duration::from_secs(60);
/// A connect that takes this long has probably hit a network interruption.
pub(in crate::builtin) const SLOW_CONNECT_THRESHOLD: Duration = Duration::from_millis(500);
/// How long clients may not connect to a host that has come back after an outage. This applies only
/// to services with a primary and a standby. The host needs this time to sync its service records
/// with its peers and to run a health check again. Until then, it may not know that its primary has
/// become a standby.
const RETURNED_HOST_DELAY: Duration = Duration::from_secs(3);

/// Reachability of the host of one endpoint.
#[derive(Debug, Default)]
pub(in crate::builtin) struct EndpointHostReachability {
    /// Whether the endpoint's service has primary and standby roles.
    has_roles: AtomicBool,
    responsiveness: Mutex<HostResponsiveness>,
    outage: Mutex<Option<UnansweredConnectPeriod>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum HostResponsiveness {
    /// No connection attempt has completed yet.
    #[default]
    Untried,
    Responding,
    /// The host did not respond to a connection attempt at this time.
    Missed(Instant),
    /// The routes list the endpoint's host as unresponsive: see [`routes::Route::silent`].
    DeclaredUnresponsive,
    /// The host came back at this time, after `Missed` or `DeclaredUnresponsive`.
    Returned(Instant),
}

/// Times of the first and last of a series of unanswered connection attempts.
#[derive(Debug, Clone, Copy)]
struct UnansweredConnectPeriod {
    first: Instant,
    last: Instant,
}

impl EndpointHostReachability {
    /// Applies what the routes say about the endpoint: whether its host is unresponsive, and
    /// whether its service has primary and standby roles.
    pub(in crate::builtin) fn set_host_silence_and_role_flags(
        &self,
        is_silent: bool,
        has_roles: bool,
        now: Instant,
    ) {
        self.has_roles.store(has_roles, Relaxed);
        let mut state = lock(&self.responsiveness);
        if is_silent {
            *state = HostResponsiveness::DeclaredUnresponsive;
        } else if *state == HostResponsiveness::DeclaredUnresponsive {
            *state = HostResponsiveness::Returned(now);
        }
    }

    pub(in crate::builtin) fn has_no_connect_result_yet(&self) -> bool {
        *lock(&self.responsiveness) == HostResponsiveness::Untried
    }

    /// Records whether the host has responded to a connection attempt.
    pub(in crate::builtin) fn record_connect_result(&self, is_answered: bool, now: Instant) {
        let mut state = lock(&self.responsiveness);
        *state = match *state {
            // Ignore results just after the host's return: an attempt that began during the outage
            // may time out only now.
            HostResponsiveness::Returned(at) if now < at + RETURNED_HOST_DELAY => {
                return;
            }
            HostResponsiveness::DeclaredUnresponsive => return,
            _ if !is_answered => HostResponsiveness::Missed(now),
            HostResponsiveness::Missed(at) if now < at + SILENT_HOST_GRACE_PERIOD => {
                HostResponsiveness::Returned(now)
            }
            _ => HostResponsiveness::Responding,
        };
    }

    /// Returns whether clients may open a new connection to the endpoint. They may not while the
    /// routes list its host as unresponsive: the address may belong to another machine by now, and
    /// only gossip can confirm that the same agent is back.
    pub(in crate::builtin) fn allows_new_connections(&self, now: Instant) -> bool {
        match *lock(&self.responsiveness) {
            HostResponsiveness::Untried
            | HostResponsiveness::Responding
            | HostResponsiveness::Missed(_) => true,
            HostResponsiveness::DeclaredUnresponsive => false,
            HostResponsiveness::Returned(at) => {
                now >= at + RETURNED_HOST_DELAY || !self.has_roles.load(Relaxed)
            }
        }
    }

    /// Records a connection attempt that got no response. Returns when the current outage began.
    pub(in crate::builtin) fn record_unanswered_connect(
        &self,
        last_contact: Instant,
        now: Instant,
    ) -> Instant {
        let mut outage = lock(&self.outage);
        let ongoing = outage.filter(|outage| {
            last_contact <= outage.first && now < outage.last + GAP_BETWEEN_OUTAGES_MIN
        });
        let first = ongoing.map_or(now, |outage| outage.first);
        *outage = Some(UnansweredConnectPeriod { first, last: now });
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_of_a_primary_wait_for_the_news_after_its_return() {
        let now = Instant::now();
        for (was_declared, has_roles) in [(true, true), (false, true), (true, false)] {
            let silence = EndpointHostReachability::default();
            silence.record_connect_result(false, now);
            silence.set_host_silence_and_role_flags(was_declared, has_roles, now);
            assert_eq!(silence.allows_new_connections(now), !was_declared);
            silence.set_host_silence_and_role_flags(false, has_roles, now);
            silence.record_connect_result(true, now);
            assert_eq!(silence.allows_new_connections(now), !has_roles);
            assert!(silence.allows_new_connections(now + RETURNED_HOST_DELAY));
        }
    }
}
