//! Schedules delayed refreshes of containers, because some Docker events arrive before the API
//! reflects the change. Pure.
//!
//! Podman 4 sends `health_status` before it stores the result. Docker sends `connect` and
//! `disconnect` before it lists the new ports.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// The times after a container's event at which the container is fetched from Docker again.
const RECHECK_DELAYS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(2)];

/// Pending refreshes, by full container ID.
#[derive(Debug, Default)]
pub(super) struct Rechecks(BTreeMap<String, Recheck>);

#[derive(Debug)]
struct Recheck {
    event_at: Instant,
    /// Index of the next refresh's delay in [`RECHECK_DELAYS`].
    next: usize,
}

impl Recheck {
    fn due_at(&self) -> Instant {
        self.event_at + RECHECK_DELAYS[self.next]
    }
}

impl Rechecks {
    /// Schedules a container's refreshes after an event, replacing any that are still pending.
    pub(super) fn schedule(&mut self, id: &str, event_at: Instant) {
        let recheck = Recheck { event_at, next: 0 };
        self.0.insert(id.to_owned(), recheck);
    }

    /// Time of the next refresh.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().map(Recheck::due_at).min()
    }

    /// Takes the containers to refresh now.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<String> {
        let mut due = Vec::new();
        self.0.retain(|id, recheck| {
            if recheck.due_at() > now {
                return true;
            }
            due.push(id.clone());
            recheck.next += 1;
            recheck.next < RECHECK_DELAYS.len()
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn later_event_restarts_the_rechecks() {
        let now = Instant::now();
        let mut rechecks = Rechecks::default();
        assert_eq!(rechecks.next_deadline(), None);
        rechecks.schedule("a", now);
        assert_eq!(rechecks.next_deadline(), Some(now + RECHECK_DELAYS[0]));
        assert!(rechecks.take_due(now).is_empty());
        assert_eq!(rechecks.take_due(now + RECHECK_DELAYS[0]), ["a"]);
        assert_eq!(rechecks.next_deadline(), Some(now + RECHECK_DELAYS[1]));
        let later = now + Duration::from_secs(1);
        rechecks.schedule("a", later);
        rechecks.schedule("b", now);
        assert_eq!(rechecks.take_due(later + RECHECK_DELAYS[0]), ["a", "b"]);
        assert_eq!(rechecks.take_due(later + RECHECK_DELAYS[1]), ["a", "b"]);
        assert_eq!(rechecks.next_deadline(), None);
    }
}
