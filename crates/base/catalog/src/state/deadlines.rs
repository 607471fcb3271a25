//! The times at which records, and hosts that are down, expire. Usually there are no deadlines,
//! because the live records of a member under
//! [`RecordExpiryPolicy::Membership`](crate::RecordExpiryPolicy::Membership) do not expire.
//!
//! The deadlines are the only part of the catalog state that depends on when records were received.
//! They are kept in persistent collections, so that cloning the state stays cheap.

use std::{sync::Arc, time::Instant};

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

/// What expires at a deadline: one record (host and ID), or, without an ID, a host that is down
/// together with all its records.
type ExpiryDeadlineKey = (Arc<str>, Option<Arc<str>>);

/// The times at which records and down hosts expire, indexed both by time and by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ExpiryDeadlines {
    /// All deadlines, earliest first.
    due: RedBlackTreeSetSync<(Instant, ExpiryDeadlineKey)>,
    by_key: RedBlackTreeMapSync<ExpiryDeadlineKey, Instant>,
}

impl ExpiryDeadlines {
    /// Returns whether this host is down and its entry has not expired yet.
    pub(super) fn is_host_down(&self, host: &str) -> bool {
        self.by_key.contains_key(&(host.into(), None))
    }

    /// Hosts that are down.
    pub(super) fn down_hosts(&self) -> impl Iterator<Item = &Arc<str>> {
        let down = self.by_key.keys().filter(|(_, id)| id.is_none());
        down.map(|(host, _)| host)
    }

    /// Sets when the record `id` expires or, if `id` is `None`, when the down host is forgotten. If
    /// `at` is `None`, clears the deadline.
    pub(super) fn set_deadline(
        &mut self,
        host: &Arc<str>,
        id: Option<&Arc<str>>,
        at: Option<Instant>,
    ) {
        let key = (host.clone(), id.cloned());
        let before = self.by_key.get(&key).copied();
        if before == at {
            return;
        }
        if let Some(before) = before {
            self.by_key.remove_mut(&key);
            self.due.remove_mut(&(before, key.clone()));
        }
        if let Some(at) = at {
            self.by_key.insert_mut(key.clone(), at);
            self.due.insert_mut((at, key));
        }
    }

    /// Returns the earliest deadline.
    pub(super) fn earliest(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Removes and returns the soonest deadline if it has passed.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<(Instant, ExpiryDeadlineKey)> {
        let (at, (host, id)) = self.due.first().filter(|(at, _)| *at <= now)?.clone();
        self.set_deadline(&host, id.as_ref(), None);
        Some((at, (host, id)))
    }
}

#[cfg(test)]
impl ExpiryDeadlines {
    /// Returns the host and ID of each record that has a deadline.
    pub(super) fn records_with_deadline(&self) -> Vec<(Arc<str>, Arc<str>)> {
        let keys = self.by_key.keys().cloned();
        keys.filter_map(|(host, id)| Some((host, id?))).collect()
    }

    /// Returns whether both indexes hold the same deadlines.
    pub(super) fn indexes_match(&self) -> bool {
        self.due.size() == self.by_key.size()
            && self
                .due
                .iter()
                .all(|(at, key)| self.by_key.get(key) == Some(at))
    }
}
