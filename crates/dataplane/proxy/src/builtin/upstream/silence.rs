//! Whether the host of an endpoint answers, and since when it does not. Clients may [wait](crate::builtin::client_wait) for it.
//!
//! With a backup or `OnUnhealthy=close`, primary and standby may have changed roles during an outage. So such an endpoint gets
//! no connection for [`ROLE_SYNC_TIME`] after its return: all clients that have gathered would write to the wrong one.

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
/// Time of a connect that has probably met an interruption.
pub(in crate::builtin) const SLOW_CONNECT: Duration = Duration::from_millis(500);
/// Time in which a returning host and its peers exchange their records, and a check runs again.
const ROLE_SYNC_TIME: Duration = Duration::from_secs(3);

/// Silence of one endpoint.
#[derive(Debug, Default)]
pub(in crate::builtin) struct Silence {
    /// Whether its service has a primary.
    has_roles: AtomicBool,
    presence: Mutex<Presence>,
    outage: Mutex<Option<Outage>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    /// No connect has ended yet.
    #[default]
    Untried,
    Answering,
    /// Its host did not answer a connection request at this time.
    Missed(Instant),
    /// It is in [`routes::Route::silent`].
    Declared,
    /// One of the two ended at this time.
    Returned(Instant),
}

/// Attempts in a row without an answer.
#[derive(Debug, Clone, Copy)]
struct Outage {
    first: Instant,
    last: Instant,
}

impl Silence {
    /// Takes the state of the endpoint in its route.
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

    /// Records whether its host has answered a connection request.
    pub(in crate::builtin) fn note_connect(&self, is_answered: bool, now: Instant) {
        let mut presence = lock(&self.presence);
        *presence = match *presence {
            // A request from the time of the outage may time out after it.
            Presence::Returned(at) if now < at + ROLE_SYNC_TIME => return,
            Presence::Declared => return,
            _ if !is_answered => Presence::Missed(now),
            Presence::Missed(at) if now < at + SILENCE_GRACE => Presence::Returned(now),
            _ => Presence::Answering,
        };
    }

    /// Whether clients may have a new connection. The address of a silent host may belong to another machine by now, and only
    /// gossip can tell that the same agent is back.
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
