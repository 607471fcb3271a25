//! The recorded events of the last day, oldest first.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use catalog::{Snapshot, Status, Timestamp};
use sys::journal::Journal;

use crate::{Event, EventKind};

/// Time for which events are kept.
pub const EVENT_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of events kept, about 2 MB.
pub const STORED_EVENTS_MAX: usize = 10_000;

/// The events that this agent has recorded. Only the recorder task writes them.
#[derive(Debug)]
pub struct History(Mutex<Journal<Arc<Event>>>);

impl Default for History {
    fn default() -> Self {
        Self(Mutex::new(Journal::new(STORED_EVENTS_MAX)))
    }
}

impl History {
    /// Creates a history from stored events.
    pub(super) fn from_events(events: impl IntoIterator<Item = Event>, now: Timestamp) -> Self {
        let history = Self::default();
        events.into_iter().for_each(|event| history.add(event, now));
        history
    }

    pub(super) fn journal(&self) -> MutexGuard<'_, Journal<Arc<Event>>> {
        sys::lock(&self.0)
    }

    /// Appends an event, and drops old ones.
    pub(super) fn add(&self, event: Event, now: Timestamp) {
        let mut journal = self.journal();
        journal.push(Arc::new(event));
        journal.drop_expired_entries(|event| event.at < now.minus(EVENT_RETENTION));
    }

    /// Returns at most `events_max` of the newest events since `since`, oldest first. If `service`
    /// is given, instance events of other services are left out.
    pub(super) fn events(
        &self,
        service: Option<&str>,
        since: Timestamp,
        events_max: usize,
    ) -> Vec<Arc<Event>> {
        let is_wanted = |event: &&Arc<Event>| match (&event.kind, service) {
            (EventKind::Instance { service, .. }, Some(wanted)) if service != wanted => false,
            _ => event.at >= since,
        };
        let journal = self.journal();
        let newest = journal.entries().rev().filter(is_wanted);
        let mut events: Vec<_> = newest.take(events_max).cloned().collect();
        events.reverse();
        events
    }

    /// Returns the details of the failed check with which an instance last became unhealthy.
    pub(super) fn last_check_failure(&self, host: &str, id: &str) -> Option<String> {
        self.find_latest(host, id, |_, reason| reason.clone())
    }

    /// Returns events for the changes that happened while this agent was not running. An instance
    /// in `snapshot` gets one if its record is newer than every recorded event, and its status
    /// differs from the last recorded one.
    pub(super) fn events_missed_while_down(
        &self,
        snapshot: &Snapshot,
        now: Timestamp,
    ) -> Vec<Event> {
        let Some(newest) = self.journal().entries().map(|event| event.at).max() else {
            return Vec::new();
        };
        let mut missed = Vec::new();
        for instance in snapshot
            .instances()
            .filter(|record| record.updated > newest)
        {
            let recorded =
                self.find_latest(&instance.hostname, &instance.id, |status, _| Some(status));
            if recorded != Some(instance.status) {
                // If the instance was last recorded as a tombstone, report it as new. Agents that
                // kept running attribute its return to the return of its host, but this agent only
                // sees a new record.
                let previous = recorded.filter(|status| *status != Status::Tombstone);
                let event = Event::for_instance(
                    instance,
                    previous.unwrap_or(Status::Unknown),
                    None,
                    Vec::new(),
                    now,
                );
                // This agent did not observe the change, so there is no delay to report.
                let delay_us = None;
                missed.push(Event { delay_us, ..event });
            }
        }
        missed.sort_by_key(|event| event.at);
        missed
    }

    /// Searches an instance's events, newest first, and returns the first value that `pick`
    /// extracts from a status and its failure details.
    fn find_latest<T>(
        &self,
        host: &str,
        id: &str,
        pick: fn(Status, &Option<String>) -> Option<T>,
    ) -> Option<T> {
        let journal = self.journal();
        let events = journal.entries().rev();
        let mut events =
            events.filter(|event| event.host == host && event.instance_id() == Some(id));
        events.find_map(|event| match &event.kind {
            EventKind::Instance { status, reason, .. } => pick(*status, reason),
            EventKind::Host { .. } | EventKind::Roster { .. } | EventKind::Home { .. } => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::tests::{apply, at, event, record};

    fn times(history: &History, service: Option<&str>, since: u64, events_max: usize) -> Vec<u64> {
        let events = history.events(service, at(since), events_max);
        Vec::from_iter(events.iter().map(|event| event.at.since(at(0)).as_secs()))
    }

    #[test]
    fn history_is_bounded_in_number_and_age() {
        let alive = |seconds| event("a", "1", seconds, Status::Alive);
        let history = History::from_events((0..10_005).map(alive), at(10_005));
        assert!(
            times(&history, None, 0, usize::MAX)
                .into_iter()
                .eq(5..10_005)
        );
        let day = 24 * 3600;
        history.add(alive(day + 100), at(day + 100));
        assert_eq!(times(&history, None, 0, usize::MAX)[0], 100);
    }

    #[test]
    fn events_are_filtered_by_service_and_time() {
        let web = |seconds| event("a", "1", seconds, Status::Alive);
        let mut db = record("2", at(2), Status::Alive);
        db.name = "db".into();
        let db = Event::for_instance(&db, Status::Unknown, None, Vec::new(), at(2));
        let lost = Event::for_host("b", crate::HostState::Dead, at(3));
        let history = History::from_events([web(1), db, lost, web(4)], at(4));
        assert_eq!(times(&history, None, 0, 9), [1, 2, 3, 4]);
        assert_eq!(times(&history, Some("web"), 0, 9), [1, 3, 4]);
        assert_eq!(times(&history, Some("web"), 2, 9), [3, 4]);
        assert_eq!(times(&history, None, 0, 2), [3, 4]);
    }

    #[test]
    fn changes_during_a_restart_are_found_in_the_catalog() {
        use Status::{Alive, Tombstone, Unhealthy, Unknown};
        let mut state = catalog::CatalogState::new("a", "lab");
        for (id, seconds, status) in [
            ("same", 50, Alive),
            ("fell", 60, Unhealthy),
            ("new", 70, Alive),
            ("back", 80, Alive),
            ("old", 10, Alive),
        ] {
            apply(&mut state, record(id, at(seconds), status));
        }
        let stored = [("same", Alive), ("fell", Alive), ("back", Tombstone)];
        let stored = stored.map(|(id, status)| event("b", id, 20, status));
        let missed = History::from_events(stored, at(100))
            .events_missed_while_down(state.snapshot(), at(100));
        let missed = missed.iter().map(|event| match &event.kind {
            EventKind::Instance { id, previous, .. } => (&**id, *previous),
            EventKind::Host { .. } | EventKind::Roster { .. } | EventKind::Home { .. } => {
                panic!("{event:?}")
            }
        });
        let expected = [("fell", Alive), ("new", Unknown), ("back", Unknown)];
        assert_eq!(Vec::from_iter(missed), expected);
        assert_eq!(
            History::default().events_missed_while_down(state.snapshot(), at(100)),
            []
        );
    }
}
