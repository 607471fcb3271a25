//! The wait of a client for an endpoint whose host does not answer, if no other endpoint can serve it as well.
//!
//! The client pauses, and then begins its attempts anew. So the routes decide: it reaches the endpoint when that is back, and
//! whatever they offer instead when they have given it up. The limits here apply when the routes do not change, as while the
//! agent is away or a firewall drops the packets for one port.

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
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Longest wait: the time in which gossip declares a death, and that for which the routes keep the instance afterwards.
const WAIT_MAX: Duration = Duration::from_secs(10).saturating_add(SILENCE_GRACE);
/// Time without an attempt after which the next failure counts as a new outage.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// Silence of one endpoint.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// Whether it is in [`routes::Route::silent`].
    is_declared: AtomicBool,
    outage: Mutex<Option<Outage>>,
}

/// Attempts in a row without an answer.
#[derive(Debug, Clone, Copy)]
struct Outage {
    first: Instant,
    last: Instant,
}

impl Silence {
    pub(super) fn declare(&self, is_silent: bool) {
        self.is_declared.store(is_silent, Relaxed);
    }

    pub(super) fn is_declared(&self) -> bool {
        self.is_declared.load(Relaxed)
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
pub(super) struct Wait {
    since: Option<Instant>,
}

impl Wait {
    /// Records an attempt without an answer. Returns whether the client waits: not if it has waited too long, and not if others
    /// have, so that a lasting fault does not delay every client.
    pub(super) fn goes_on(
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
    fn wait_ends_although_the_endpoint_answers_others() {
        let (silence, start, mut wait) = (Silence::default(), Instant::now(), Wait::default());
        assert!(wait.goes_on(&silence, start, start));
        assert!(!wait.goes_on(&silence, start + WAIT_MAX, start + WAIT_MAX));
    }
}
