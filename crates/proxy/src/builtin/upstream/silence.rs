//! The wait of a client for an endpoint whose host does not answer, if no other endpoint can serve it as well.
//!
//! The client pauses, and then begins its attempts anew. So the routes decide: it reaches the endpoint when that is back, and
//! whatever they offer instead when they have given it up. The limits here apply when the routes do not change, as while the
//! agent is away or a firewall drops the packets for one port.
//!
//! Primary and standby may have changed roles during the outage, and the news needs a moment after it. So the clients of such a
//! service wait for [`ROLE_SYNC_TIME`] more: all that have gathered would otherwise write to the wrong one.
//!
//! With a backup or `OnUnhealthy=close`, clients wait for 3 s more after the return, since the roles may have changed
//! meanwhile.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use catalog::SILENCE_GRACE;

use crate::lock;

/// Pause before the next attempt. One fails at once while the network has no way to the host.
pub(in crate::builtin) const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Longest wait: the time in which gossip declares a death, and that for which the routes keep the instance afterwards.
const WAIT_MAX: Duration = Duration::from_secs(10).saturating_add(SILENCE_GRACE);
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
    fn record(&self, last_contact: Instant, now: Instant) -> Instant {
        let mut outage = lock(&self.outage);
        let lasting = outage
            .filter(|outage| last_contact <= outage.first && now < outage.last + FORGOTTEN_AFTER);
        let first = lasting.map_or(now, |outage| outage.first);
        *outage = Some(Outage { first, last: now });
        first
    }
}

/// The wait of one client.
#[derive(Debug, Default)]
pub(in crate::builtin) struct Wait {
    since: Option<Instant>,
}

impl Wait {
    /// Records an attempt without an answer. Returns whether the client waits: not if it has waited too long, and not if others
    /// have, so that a lasting fault does not delay every client.
    pub(in crate::builtin) fn goes_on(
        &mut self,
        silence: &Silence,
        last_contact: Instant,
        now: Instant,
    ) -> bool {
        let silent_since = silence.record(last_contact, now);
        let waiting_since = *self.since.get_or_insert(now);
        now < silent_since.min(waiting_since) + WAIT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_clients_wait_only_at_the_beginning_of_an_outage() {
        let (silence, start) = (Silence::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let waits = |contact, now| Wait::default().goes_on(&silence, at(contact), at(now));
        assert_eq!(
            [1, 20, 21, 70].map(|now| waits(0, now)),
            [true, true, false, false]
        );
        assert!(waits(71, 72), "it has answered in between");
        assert!(waits(71, 200), "it may have been back in between");
    }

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

    #[test]
    fn wait_ends_although_the_endpoint_answers_others() {
        let (silence, start, mut wait) = (Silence::default(), Instant::now(), Wait::default());
        assert!(wait.goes_on(&silence, start, start));
        assert!(!wait.goes_on(&silence, start + WAIT_MAX, start + WAIT_MAX));
    }
}
