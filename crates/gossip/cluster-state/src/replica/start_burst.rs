//! Detects that many hosts start at once, as after a power cut. Pure.
//!
//! Gossip delivers each record several times, which is the price of its speed. When all hosts
//! announce all their instances, that would overload them. So during a burst, the instances of the
//! starting hosts spread only by state exchanges, which bring each record about once and slow down
//! with the members. Removals and failures are still gossiped, and so is everything about hosts
//! that were running before.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use catalog::{Moment, Status, Timestamp};
use memberlist::node::MEMBERS_MAX;

use super::CatalogReplica;

/// A host counts as starting if its agent, or its first known record, is at most this old. An agent
/// that joins a running cluster learns of many hosts too, but they are older.
const STARTING_HOST_AGE_MAX: Duration = Duration::from_secs(60);
/// Starts form a backlog that shrinks by one host in this time.
const BACKLOG_PER_HOST: Duration = Duration::from_secs(1);
/// The backlog above which starts are a burst: 32 hosts.
const BURST_BACKLOG_MIN: Duration = BACKLOG_PER_HOST.saturating_mul(32);
/// How long a burst outlasts its last start, at most.
const BURST_LINGER_MAX: Duration = Duration::from_secs(10);
/// Number of state exchanges after a burst. They bring the last records that were not gossiped.
const EXCHANGES_AFTER_BURST: u8 = 4;

/// The recent starts of hosts.
#[derive(Debug, Default)]
pub(crate) struct StartBurst {
    /// The hosts that have started since the backlog was last empty.
    hosts: BTreeSet<String>,
    /// When the backlog will be empty.
    empty_at: Option<Instant>,
    exchanges_left: u8,
}

impl StartBurst {
    /// Handles a host that has joined, or whose first record has arrived. `since` is the start of
    /// its agent, or the timestamp of that record.
    pub(crate) fn add_host(&mut self, name: &str, since: Timestamp, now: Moment) {
        if !is_recent(since, now) {
            return;
        }
        let backlog = self.backlog(now.monotonic);
        if backlog.is_zero() {
            self.hosts.clear();
        }
        let is_new = self.hosts.len() < MEMBERS_MAX && self.hosts.insert(name.to_owned());
        // The records of hosts that were counted at their join prolong a burst, but begin none.
        if !is_new && !self.is_active(now.monotonic) {
            return;
        }
        let backlog = (backlog + BACKLOG_PER_HOST).min(BURST_BACKLOG_MIN + BURST_LINGER_MAX);
        self.empty_at = Some(now.monotonic + backlog);
        if self.is_active(now.monotonic) {
            self.exchanges_left = EXCHANGES_AFTER_BURST;
        }
    }

    fn backlog(&self, now: Instant) -> Duration {
        self.empty_at
            .map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }

    pub(crate) fn is_active(&self, now: Instant) -> bool {
        self.backlog(now) > BURST_BACKLOG_MIN
    }

    /// Whether this host should start another state exchange.
    pub(crate) fn needs_exchange(&self) -> bool {
        self.exchanges_left > 0
    }

    pub(crate) fn exchange_started(&mut self, now: Instant) {
        if !self.is_active(now) {
            self.exchanges_left = self.exchanges_left.saturating_sub(1);
        }
    }
}

fn is_recent(time: Timestamp, now: Moment) -> bool {
    now.wall.since(time) <= STARTING_HOST_AGE_MAX
}

impl CatalogReplica {
    /// Drops the pending broadcasts that a burst leaves to state exchanges. None are dropped beside
    /// a Go Sidecar, whose exchanges are rare.
    pub(crate) fn drop_broadcasts_of_burst(&mut self, now: Moment) {
        if !self.burst.is_active(now.monotonic) || !self.go_members.is_empty() {
            return;
        }
        let own = is_recent(self.sole_owner_since, now).then_some(&self.hostname);
        self.effects.broadcasts.retain(|record| {
            let host = &record.hostname;
            let is_starting = own == Some(host) || self.burst.hosts.contains(host);
            !is_starting || !matches!(record.status, Status::Alive | Status::Unknown)
        });
    }
}

#[cfg(test)]
mod tests;
