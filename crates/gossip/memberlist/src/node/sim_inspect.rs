//! Read access to a node for the simulator's checkers. This is not part of the protocol, and the
//! driver does not use it.

use std::net::SocketAddr;
use std::time::Instant;

use super::Node;
#[cfg(feature = "sim-checker")]
use super::timers::Timer;
use crate::wire::message::NodeState;

/// One row of the table. Dead nodes and those that left are included.
#[derive(Debug, Clone, Copy)]
pub struct TableRow<'a> {
    /// Name of the node.
    pub name: &'a str,
    /// Its gossip address.
    pub addr: SocketAddr,
    /// Its incarnation number.
    pub incarnation: u32,
    /// The node's state in this member table.
    pub state: NodeState,
    /// When it entered that state.
    pub state_change: Instant,
    /// Deadline of a running suspicion.
    pub suspected_until: Option<Instant>,
}

impl Node {
    /// Returns the rows of the member table, in no particular order.
    pub fn rows(&self) -> impl Iterator<Item = TableRow<'_>> {
        self.table.iter().map(|entry| TableRow {
            name: &entry.name,
            addr: entry.addr(),
            incarnation: entry.incarnation,
            state: entry.state,
            state_change: entry.state_change,
            suspected_until: entry
                .suspicion
                .as_ref()
                .map(|suspicion| suspicion.deadline()),
        })
    }

    /// Whether [`Node::leave`] was called.
    pub fn is_leaving(&self) -> bool {
        self.leaving
    }

    /// Number of outstanding pings relayed for other members.
    pub fn relayed_ping_count(&self) -> usize {
        self.relays.len()
    }
}

#[cfg(feature = "sim-checker")]
impl Node {
    /// Number of rows in the table.
    pub(crate) fn member_table_len(&self) -> usize {
        self.table.len()
    }

    /// Armed timers that end a suspicion, with the names of the suspects.
    pub(crate) fn suspicion_timers(&self) -> impl Iterator<Item = (&str, Instant)> {
        self.timers.iter().filter_map(|(at, timer)| match timer {
            Timer::Suspicion(name) => Some((name.as_str(), at)),
            _ => None,
        })
    }

    /// Number of armed expiry timers for relayed pings.
    pub(crate) fn relay_expiry_timer_count(&self) -> usize {
        let timers = self.timers.iter();
        timers
            .filter(|(_, timer)| matches!(timer, Timer::RelayExpiry(_)))
            .count()
    }

    /// Time of the next gossip round, if one is armed.
    pub(crate) fn next_gossip_round_at(&self) -> Option<Instant> {
        let mut timers = self.timers.iter();
        let gossip = timers.find(|(_, timer)| matches!(timer, Timer::Gossip));
        gossip.map(|(at, _)| at)
    }

    /// Whether another live member is known.
    pub(crate) fn has_live_peer(&self) -> bool {
        let us = &self.config.name;
        let mut others = self.table.iter().filter(|entry| entry.name != *us);
        others.any(|entry| entry.is_live())
    }

    /// Returns a timer that is armed but should not be, or should be armed but is not.
    pub(crate) fn find_inconsistent_timer(&self) -> Option<impl std::fmt::Debug> {
        let probing = self.probe.is_some();
        // Two timers are checked in one direction only. `PingRetry` is not armed after a round's
        // last ping, and `RetryRequests` stays armed after the requested messages arrive.
        let timers = [
            (
                Timer::PingRetry,
                probing || !self.timers.is_armed(&Timer::PingRetry),
            ),
            (
                Timer::ProbeDeadline,
                probing == self.timers.is_armed(&Timer::ProbeDeadline),
            ),
            (
                Timer::RetryRequests,
                !self.lazy_push.has_pending_iwants() || self.timers.is_armed(&Timer::RetryRequests),
            ),
            (
                Timer::ConflictChecks,
                self.conflict_checks.has_pending_refutations()
                    == self.timers.is_armed(&Timer::ConflictChecks),
            ),
        ];
        let amiss = timers.into_iter().find(|(_, right)| !right);
        amiss.map(|(timer, _)| timer)
    }

    /// Number of armed timers.
    pub(crate) fn armed_timer_count(&self) -> usize {
        self.timers.iter().count()
    }
}
