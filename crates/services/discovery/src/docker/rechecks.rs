//! Schedules delayed refreshes of containers, because some Docker events arrive before the API
//! reflects the change. Pure.
//!
//! Podman 4 sends `health_status` before it stores the result. Docker sends `connect` and
//! `disconnect` before it lists the new ports.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// The times after a container's event at which the container is fetched from Docker again.
const REFRESH_DELAYS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(2)];

/// Pending refreshes, by full container ID.
#[derive(Debug, Default)]
pub(super) struct RefreshSchedule(BTreeMap<String, ScheduledRefresh>);

#[derive(Debug)]
struct ScheduledRefresh {
    event_at: Instant,
    /// Index of the next refresh's delay in [`REFRESH_DELAYS`].
    next: usize,
}

impl ScheduledRefresh {
    fn due_at(&self) -> Instant {
        self.event_at + REFRESH_DELAYS[self.next]
    }
}

impl RefreshSchedule {
    /// Schedules a container's refreshes after an event, replacing any that are still pending.
    pub(super) fn schedule(&mut self, id: &str, event_at: Instant) {
        let recheck = ScheduledRefresh { event_at, next: 0 };
        self.0.insert(id.to_owned(), recheck);
    }

    /// Time of the next refresh.
    pub(super) fn next_refresh_at(&self) -> Option<Instant> {
        self.0.values().map(ScheduledRefresh::due_at).min()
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
            recheck.next < REFRESH_DELAYS.len()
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
        let mut rechecks = RefreshSchedule::default();
        assert_eq!(rechecks.next_refresh_at(), None);
        rechecks.schedule("a", now);
        assert_eq!(rechecks.next_refresh_at(), Some(now + REFRESH_DELAYS[0]));
        assert!(rechecks.take_due(now).is_empty());
        assert_eq!(rechecks.take_due(now + REFRESH_DELAYS[0]), ["a"]);
        assert_eq!(rechecks.next_refresh_at(), Some(now + REFRESH_DELAYS[1]));
        let later = now + Duration::from_secs(1);
        rechecks.schedule("a", later);
        rechecks.schedule("b", now);
        assert_eq!(rechecks.take_due(later + REFRESH_DELAYS[0]), ["a", "b"]);
        assert_eq!(rechecks.take_due(later + REFRESH_DELAYS[1]), ["a", "b"]);
        assert_eq!(rechecks.next_refresh_at(), None);
    }
}
