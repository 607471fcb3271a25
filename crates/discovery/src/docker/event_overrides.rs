//! States of containers that are known from events and may be missing from listings. Pure.
//!
//! An engine reports the end of a container before its listing shows it, and a stop signal that no listing
//! ever shows. So the state from the event takes precedence for a while, and then the listing's. A
//! container that was withheld in vain returns by itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

/// Time after which a listing reflects an event.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// State of a container, as an event reported it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventOverride {
    /// It has ended.
    Ended,
    /// It is paused.
    Paused,
    /// It is no longer paused.
    Resumed,
    /// It has received a signal to end, and finishes its work.
    Stopping,
}

/// States in effect, by short ID.
#[derive(Debug, Default)]
pub(super) struct EventOverrides(BTreeMap<String, (EventOverride, Instant)>);

impl EventOverrides {
    /// Records the state that an event has reported now.
    pub(super) fn set(&mut self, id: &str, event_override: EventOverride, now: Instant) {
        // A container that is to end stays in that state, paused or not, until it has ended or its time is
        // over.
        let is_stopping = self.get(id, now) == Some(EventOverride::Stopping);
        if !(is_stopping
            && matches!(
                event_override,
                EventOverride::Paused | EventOverride::Resumed
            ))
        {
            let stands = (event_override, now + SETTLED_AFTER);
            self.0.insert(id.to_owned(), stands);
        }
    }

    /// Records that a container has received a signal to end, and has time until then.
    pub(super) fn set_stopping(&mut self, id: &str, until: Instant) {
        self.0
            .insert(id.to_owned(), (EventOverride::Stopping, until));
    }

    /// Clears the state of a container that is started again.
    pub(super) fn remove(&mut self, id: &str) {
        self.0.remove(id);
    }

    /// State in effect for a container.
    pub(super) fn get(&self, id: &str, now: Instant) -> Option<EventOverride> {
        let (event_override, until) = self.0.get(id)?;
        (*until > now).then_some(*event_override)
    }

    /// Time at which the state of a container expires.
    pub(super) fn expires_at(&self, id: &str) -> Option<Instant> {
        self.0.get(id).map(|(_, until)| *until)
    }

    /// Time at which the next state expires, so that a listing is needed.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().map(|(_, until)| *until).min()
    }

    /// Whether a listing made now, with these containers, contradicts the end of one: the engine may only
    /// be slow.
    pub(super) fn is_contradicted(&self, listed: &BTreeSet<&str>, now: Instant) -> bool {
        let mut ended = self
            .0
            .iter()
            .filter(|(_, (event_override, _))| *event_override == EventOverride::Ended);
        ended.any(|(id, (_, until))| *until <= now && listed.contains(id.as_str()))
    }

    /// Applies a listing made now, with these containers. Returns those that received a signal to end and
    /// did not.
    pub(super) fn apply_listing(&mut self, listed: &BTreeSet<&str>, now: Instant) -> Vec<String> {
        let mut survivors = Vec::new();
        self.0.retain(|id, (event_override, until)| {
            let is_listed = listed.contains(id.as_str());
            if is_listed && *until <= now && *event_override == EventOverride::Stopping {
                survivors.push(id.clone());
            }
            is_listed && *until > now
        });
        survivors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn override_lasts_until_a_listing_settles_it() {
        let now = Instant::now();
        let mut overrides = EventOverrides::default();
        overrides.set("a", EventOverride::Ended, now);
        overrides.set("b", EventOverride::Ended, now);
        assert_eq!(overrides.get("a", now), Some(EventOverride::Ended));
        assert_eq!(overrides.next_deadline(), Some(now + SETTLED_AFTER));
        // A listing that does not reflect the end of `a` yet.
        assert!(overrides.apply_listing(&["a"].into(), now).is_empty());
        assert_eq!(overrides.get("a", now), Some(EventOverride::Ended));
        assert_eq!(overrides.get("b", now), None);
        assert!(!overrides.is_contradicted(&["a"].into(), now));
        // A listing that must reflect it.
        let later = now + SETTLED_AFTER;
        assert!(overrides.is_contradicted(&["a"].into(), later));
        assert!(!overrides.is_contradicted(&["b"].into(), later));
        assert_eq!(overrides.get("a", later), None);
        assert!(overrides.apply_listing(&["a"].into(), later).is_empty());
        assert_eq!(overrides.next_deadline(), None);
        overrides.set("a", EventOverride::Ended, later);
        overrides.remove("a");
        assert_eq!(overrides.get("a", later), None);
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_override_lasts_for_the_grace_period() {
        let now = Instant::now();
        let until = now + Duration::from_secs(15);
        let mut overrides = EventOverrides::default();
        overrides.set_stopping("a", until);
        overrides.set("a", EventOverride::Paused, now);
        overrides.set("a", EventOverride::Resumed, now);
        let late = now + Duration::from_secs(14);
        assert!(overrides.apply_listing(&["a"].into(), late).is_empty());
        assert_eq!(overrides.get("a", late), Some(EventOverride::Stopping));
        assert_eq!(overrides.apply_listing(&["a"].into(), until), ["a"]);
        assert_eq!(overrides.get("a", until), None);
        // A container that ended is no survivor.
        overrides.set_stopping("a", until);
        overrides.set("a", EventOverride::Ended, late);
        assert_eq!(overrides.get("a", late), Some(EventOverride::Ended));
        assert!(overrides.apply_listing(&BTreeSet::new(), until).is_empty());
    }
}
