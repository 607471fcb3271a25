//! Tracks whether the host of an endpoint responds, and when an outage began. Clients may
//! [wait](crate::builtin::client_wait) for the host.
//!
//! With a backup or `OnUnhealthy=close`, primary and standby may have swapped roles during an
//! outage. So such an endpoint gets no connection for [`ROLE_SYNC_TIME`] after its return;
//! otherwise all waiting clients could write to the wrong one.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use catalog::SILENCE_GRACE;

use crate::lock;

/// Time without an attempt after which the next failure counts as a new outage.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
/// A connect that takes this long has probably hit a network interruption.
pub(in crate::builtin) const SLOW_CONNECT: Duration = Duration::from_millis(500);
/// Time in which a returning host and its peers exchange their records, and a check runs again.
const ROLE_SYNC_TIME: Duration = Duration::from_secs(3);

/// Reachability of the host of one endpoint.
#[derive(Debug, Default)]
pub(in crate::builtin) struct Silence {
    /// Whether the endpoint's service has primary and standby roles.
    has_roles: AtomicBool,
    presence: Mutex<Presence>,
    outage: Mutex<Option<Outage>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    /// No connection attempt has completed yet.
    #[default]
    Untried,
    Answering,
    /// The host did not respond to a connection attempt at this time.
    Missed(Instant),
    /// The routes list the endpoint as silent: see [`routes::Route::silent`].
    Declared,
    /// The host came back at this time, after `Missed` or `Declared`.
    Returned(Instant),
}

/// Times of the first and last of a series of unanswered connection attempts.
#[derive(Debug, Clone, Copy)]
struct Outage {
    first: Instant,
    last: Instant,
}

impl Silence {
    /// Applies the state that the routes declare for the endpoint.
    pub(in crate::builtin) fn declare(&self, is_silent: bool, has_roles: bool, now: Instant) {
        self.has_roles.store(has_roles, Relaxed);
        let mut presence = lock(&self.presence);
        if is_silent {
            *presence = Presence::Declared;
        } else if *presence == Presence::Declared {
            *presence = Presence::Returned(now);
        }
    }

    pub(in crate::builtin) fn is_untried(&self) -> bool {
        *lock(&self.presence) == Presence::Untried
    }

    /// Records whether the host has responded to a connection attempt.
    pub(in crate::builtin) fn note_connect(&self, is_answered: bool, now: Instant) {
        let mut presence = lock(&self.presence);
        *presence = match *presence {
            // An attempt from during the outage may time out only after it, so ignore results for
            // now.
            Presence::Returned(at) if now < at + ROLE_SYNC_TIME => return,
            Presence::Declared => return,
            _ if !is_answered => Presence::Missed(now),
            Presence::Missed(at) if now < at + SILENCE_GRACE => Presence::Returned(now),
            _ => Presence::Answering,
        };
    }

    /// Returns whether clients may open a new connection. The address of a silent host may belong
    /// to another machine by now, and only gossip can confirm that the same agent is back.
    pub(in crate::builtin) fn admits(&self, now: Instant) -> bool {
        match *lock(&self.presence) {
            Presence::Untried | Presence::Answering | Presence::Missed(_) => true,
            Presence::Declared => false,
            Presence::Returned(at) => now >= at + ROLE_SYNC_TIME || !self.has_roles.load(Relaxed),
        }
    }

    /// Records an attempt without an answer. Returns the beginning of the outage.
    pub(in crate::builtin) fn record_outage(&self, last_contact: Instant, now: Instant) -> Instant {
        let mut outage = lock(&self.outage);
        let lasting = outage
            .filter(|outage| last_contact <= outage.first && now < outage.last + FORGOTTEN_AFTER);
        let first = lasting.map_or(now, |outage| outage.first);
        *outage = Some(Outage { first, last: now });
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
            let silence = Silence::default();
            silence.note_connect(false, now);
            silence.declare(was_declared, has_roles, now);
            assert_eq!(silence.admits(now), !was_declared);
            silence.declare(false, has_roles, now);
            silence.note_connect(true, now);
            assert_eq!(silence.admits(now), !has_roles);
            assert!(silence.admits(now + ROLE_SYNC_TIME));
        }
    }
}
