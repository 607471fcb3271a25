//! The recorded events of the last day, oldest first.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use catalog::{Snapshot, Status, Timestamp};

use super::event::{Event, Incident};

/// Maximum number of recorded events, 2 MB; beyond that the oldest is dropped.
pub const EVENTS_MAX: usize = 10_000;
/// Time for which events are kept.
pub const LIFESPAN: Duration = Duration::from_secs(24 * 3600);

/// Journal that the recorder writes and all others read.
#[derive(Debug, Default)]
pub struct History(Mutex<Journal>);

impl History {
    pub(super) fn new(journal: Journal) -> Self {
        Self(Mutex::new(journal))
    }

    pub(super) fn journal(&self) -> MutexGuard<'_, Journal> {
        // Each change of the journal is complete in itself, so it is usable after a panic.
        net::lock(&self.0)
    }

    /// Returns the newest events since `since`, at most `events_max`, oldest first. With a service, only its events and
    /// those of hosts.
    pub fn events(
        &self,
        service: Option<&str>,
        since: Timestamp,
        events_max: usize,
    ) -> Vec<Arc<Event>> {
        let journal = self.journal();
        let is_wanted = |event: &&Arc<Event>| {
            event.at >= since
                && match (&event.incident, service) {
                    (Incident::Instance { service, .. }, Some(wanted)) => service == wanted,
                    _ => true,
                }
        };
        let newest = journal.events.iter().rev().filter(is_wanted);
        let mut found: Vec<_> = newest.take(events_max).cloned().collect();
        found.reverse();
        found
    }

    /// Returns the evidence with which an instance last became unhealthy.
    pub(super) fn last_failure(&self, host: &str, id: &str) -> Option<String> {
        let journal = self.journal();
        let mut changes = journal.changes_of(host, id);
        changes.find_map(|(_, reason)| reason.map(str::to_owned))
    }
}

/// The events.
#[derive(Debug, Default)]
pub(super) struct Journal {
    events: VecDeque<Arc<Event>>,
}

impl Journal {
    /// Creates a journal from stored events.
    pub(super) fn of(events: impl IntoIterator<Item = Event>, now: Timestamp) -> Self {
        let mut journal = Self::default();
        for event in events {
            journal.add(event, now);
        }
        journal
    }

    /// Appends an event, and drops old ones.
    pub(super) fn add(&mut self, event: Event, now: Timestamp) {
        self.events.push_back(Arc::new(event));
        let oldest = now.minus(LIFESPAN);
        while let Some(first) = self.events.front()
            && (self.events.len() > EVENTS_MAX || first.at < oldest)
        {
            self.events.pop_front();
        }
    }

    /// All events, oldest first.
    pub(super) fn events(&self) -> impl DoubleEndedIterator<Item = &Arc<Event>> {
        self.events.iter()
    }

    /// Returns the events of changes that happened while this agent did not run: instances of the snapshot that have
    /// another status than in the journal, and a newer record than the whole journal.
    pub(super) fn missed(&self, snapshot: &Snapshot, now: Timestamp) -> Vec<Event> {
        let Some(newest) = self.events.iter().map(|event| event.at).max() else {
            return Vec::new();
        };
        let services = snapshot.services().filter(|it| it.updated > newest);
        let missed = services.filter_map(|service| {
            let known = self.changes_of(&service.hostname, &service.id).next();
            let known = known.map(|(status, _)| status);
            // Another agent derives the return of an instance from that of its host; this one has a new record.
            let previous = known.filter(|it| *it != Status::Tombstone);
            let previous = previous.unwrap_or(Status::Unknown);
            (known != Some(service.status)).then(|| {
                let event = Event::of_instance(service, previous, None, now);
                // It was not observed.
                let delay_us = None;
                Event { delay_us, ..event }
            })
        });
        let mut missed: Vec<Event> = missed.collect();
        missed.sort_by_key(|event| event.at);
        missed
    }

    /// Returns the statuses of an instance with their evidence, newest first.
    fn changes_of(&self, host: &str, id: &str) -> impl Iterator<Item = (Status, Option<&str>)> {
        let events = self.events.iter().rev();
        let events = events.filter(move |event| event.host == host && event.instance() == Some(id));
        events.filter_map(|event| match &event.incident {
            Incident::Instance { status, reason, .. } => Some((*status, reason.as_deref())),
            Incident::Host { .. } => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::tests::{at, event};

    #[test]
    fn the_journal_is_bounded_in_number_and_age() {
        let mut journal = Journal::default();
        for seconds in 0..EVENTS_MAX as u64 + 5 {
            let new = event("a", "1", seconds, Status::Alive);
            journal.add(new, at(seconds));
        }
        assert_eq!(journal.events.len(), EVENTS_MAX);
        assert_eq!(journal.events[0].at, at(5));
        let day = 24 * 3600;
        journal.add(event("a", "1", day + 100, Status::Alive), at(day + 100));
        assert_eq!(journal.events[0].at, at(100));
    }

    #[test]
    fn events_are_filtered_by_service_and_time() {
        let mut journal = Journal::default();
        let mut other = event("a", "2", 2, Status::Alive);
        if let Incident::Instance { service, .. } = &mut other.incident {
            *service = "db".into();
        }
        journal.add(event("a", "1", 1, Status::Alive), at(1));
        journal.add(other, at(2));
        let lost = Event::of_host("b", crate::HostState::Dead, at(3));
        journal.add(lost, at(3));
        journal.add(event("a", "1", 4, Status::Unhealthy), at(4));
        let history = History::new(journal);
        let times = |service, since, events_max| -> Vec<u64> {
            let events = history.events(service, at(since), events_max);
            let seconds = events.iter().map(|it| it.at.since(at(0)).as_secs());
            seconds.collect()
        };
        assert_eq!(times(None, 0, 9), [1, 2, 3, 4]);
        assert_eq!(times(Some("web"), 0, 9), [1, 3, 4]);
        assert_eq!(times(Some("web"), 2, 9), [3, 4]);
        assert_eq!(times(None, 0, 2), [3, 4]);
    }

    #[test]
    fn changes_during_a_restart_are_found_in_the_catalog() {
        let mut state = catalog::State::new("a", "lab");
        let now = catalog::Now {
            wall: at(100),
            monotonic: std::time::Instant::now(),
        };
        for (id, seconds, status) in [
            ("same", 50, Status::Alive),
            ("fell", 60, Status::Unhealthy),
            ("new", 70, Status::Alive),
            ("back", 80, Status::Alive),
            ("old", 10, Status::Alive),
        ] {
            let record = catalog::Service {
                id: id.into(),
                name: "web".into(),
                image: "web:1.4".into(),
                created: at(1),
                hostname: "b".into(),
                ports: None,
                updated: at(seconds),
                proxy_mode: String::new(),
                status,
                weight: None,
                locality: None,
            };
            state
                .apply(Arc::new(record), catalog::Author::Peer, now)
                .expect("it is newer");
        }
        let known = ["same", "fell"].map(|id| event("b", id, 20, Status::Alive));
        let gone = event("b", "back", 21, Status::Tombstone);
        let journal = Journal::of(known.into_iter().chain([gone]), at(100));
        let missed = journal.missed(state.snapshot(), at(100));
        let found = missed.iter().map(|it| {
            let Incident::Instance { id, previous, .. } = &it.incident else {
                panic!("{it:?}");
            };
            (&**id, *previous)
        });
        let expected = [
            ("fell", Status::Alive),
            ("new", Status::Unknown),
            ("back", Status::Unknown),
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert!(
            Journal::default()
                .missed(state.snapshot(), at(100))
                .is_empty()
        );
    }
}
