//! State exchanges (push/pull): schedule, choice of partners, local state, version checks and
//! merge.

use std::time::{Duration, Instant};

use super::detachment::alive_from_row;
use super::membership::{BroadcastTiming, FailureReportSource};
use super::timers::Timer;
use super::{Event, MemberlistVariant, Node, StreamRequest};
use crate::wire::message::{
    FailureReport, NodeState, ProtocolVersions, PushPull, PushPullEntry, socket_addr,
};

/// Largest member table for which the configured push/pull interval applies unscaled. For larger
/// tables, the interval grows.
const PUSH_PULL_SCALE_THRESHOLD: usize = 32;

/// For this long after startup or an address change, this node announces itself again with every
/// periodic state exchange. The repetition is needed because a peer that knows this node at another
/// address ignores the announcement until the old address has expired.
///
/// Nothing is repeated if all members support lazy push. Such members also compare their member
/// tables, which makes the repetition unnecessary.
const SELF_REANNOUNCE_WINDOW: Duration = Duration::from_secs(300);

/// A node that joins a cluster of up to this size gossips its members, in case it is the only link
/// between two groups. In a larger one, repeated state exchanges do that at a fraction of the cost.
const GOSSIPED_MEMBERS_PER_JOIN_MAX: usize = 32;
/// A node counts as a newcomer if one merge brings this many times more members than it knew.
const NEWCOMER_GROWTH_FACTOR: usize = 4;

/// Error for a state exchange in which one node speaks a protocol version that another does not
/// support. The peer's state was not merged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{protocol} version {spoken} of node {node:?}: the cluster understands {min} to {max}")]
pub struct IncompatibleVersionError {
    /// Kind of version: protocol or delegate protocol.
    protocol: &'static str,
    /// The incompatible node, from either table.
    node: String,
    /// Version that the incompatible node speaks.
    spoken: u8,
    /// Lowest version that all alive nodes support.
    min: u8,
    /// Highest version that all alive nodes support.
    max: u8,
}

impl Node {
    /// Returns the local member table for a state exchange. Call this before merging the peer's
    /// state. A peer that has restarted must find its stale entry in the returned table, so that it
    /// knows to refute that entry.
    pub fn local_push_pull_state(&self, join: bool) -> PushPull {
        self.build_push_pull(join, self.config.variant)
    }

    /// Like [`Node::local_push_pull_state`], for a detached peer: one that has left gossip because
    /// others cannot reach it, and only copies the table. The state *left* is not converted to
    /// *dead*, since that peer has no other way to tell a leave from a death.
    pub fn push_pull_for_detached(&self) -> PushPull {
        self.build_push_pull(false, MemberlistVariant::HashiCorp)
    }

    fn build_push_pull(&self, join: bool, variant: MemberlistVariant) -> PushPull {
        let nodes = self
            .table
            .iter()
            .filter(|entry| entry.incarnation < u32::MAX || entry.state == NodeState::Alive)
            .map(|entry| {
                let mut node = entry.to_push_pull_entry();
                if self.is_detached && node.name == self.config.name {
                    node.state = NodeState::Left;
                }
                if node.state == NodeState::Left && variant == MemberlistVariant::GoSidecar {
                    node.state = NodeState::Dead;
                }
                node
            })
            .collect();
        PushPull {
            join,
            nodes,
            user_state: Default::default(),
        }
    }

    /// Merges the peer's state. `join` tells whether the exchange is an explicit join, whichever
    /// side started it.
    ///
    /// # Errors
    /// If the protocol versions are incompatible. Nothing was merged.
    pub fn merge_push_pull(
        &mut self,
        now: Instant,
        remote: PushPull,
        join: bool,
    ) -> Result<(), IncompatibleVersionError> {
        self.advance_clock(now);
        if self.is_detached {
            // A detached node (one that has left gossip because others cannot reach it) merges
            // nothing. But remember the sender, so that the application can test whether the sender
            // is reachable. The sender is the first row of the received table.
            if let Some(sender) = remote.nodes.first() {
                self.mark_lost_if_unknown(now, sender, NodeState::Left);
            }
            return Ok(());
        }
        // A peer that omits its table has no versions to check.
        if !remote.nodes.is_empty()
            && let Err(error) = self.check_protocol_versions(&remote.nodes)
        {
            self.counters.merges_refused += 1;
            return Err(error);
        }
        self.counters.merges += 1;
        let known = self.table.len();
        for node in remote.nodes {
            self.merge_peer_table_entry(now, node);
        }
        self.drop_broadcasts_if_newcomer(known);
        self.verify_sampled_rows(now);
        if !remote.user_state.is_empty() {
            self.events.push_back(Event::RemoteState {
                state: remote.user_state,
                join,
            });
        }
        Ok(())
    }

    /// Does not gossip the members of a merged table if this node has just entered their cluster,
    /// since they know each other. `known` is the size of the local table before the merge.
    pub(super) fn drop_broadcasts_if_newcomer(&mut self, known: usize) {
        let learnt = self.table.len().saturating_sub(known);
        if learnt > GOSSIPED_MEMBERS_PER_JOIN_MAX.max(NEWCOMER_GROWTH_FACTOR * known) {
            let us = &self.config.name;
            self.membership_queue.retain(|name| name == us);
        }
    }

    pub(super) fn merge_peer_table_entry(&mut self, now: Instant, mut node: PushPullEntry) {
        if node.port == 0 {
            node.port = self.config.advertised_port();
        }
        let existing = self.table.find(&node.name);
        let other = existing.filter(|entry| entry.name != self.config.name);
        match (node.state, other) {
            (NodeState::Alive, Some(entry))
                if node.incarnation <= entry.incarnation
                    && entry.addr() == socket_addr(node.addr, node.port)
                    && !self.accepts_alive_in_mass_rejoin(entry, node.incarnation, now) =>
            {
                if entry.state != NodeState::Alive {
                    self.sample_conflicting_row(node.name, None);
                }
                return;
            }
            // Do not accept a peer's claim that a live member is suspect or dead. Sample the row
            // for verification instead, so that the accused member gets the chance to refute.
            (NodeState::Suspect | NodeState::Dead, Some(entry))
                if entry.state == NodeState::Alive
                    && (entry.incarnation..u32::MAX).contains(&node.incarnation) =>
            {
                self.sample_conflicting_row(node.name, Some(node.incarnation));
                return;
            }
            _ => {}
        }
        match node.state {
            NodeState::Alive => self.handle_alive(now, alive_from_row(node)),
            NodeState::Suspect | NodeState::Dead => self.handle_suspect(
                now,
                FailureReport {
                    incarnation: node.incarnation,
                    node: node.name,
                    from: self.config.name.clone(),
                },
                FailureReportSource::Peer,
            ),
            NodeState::Left => self.handle_dead(
                now,
                FailureReport::leave(&node.name, node.incarnation),
                FailureReportSource::Peer,
            ),
        }
    }

    /// Checks protocol compatibility across the local and the remote member table. Every node must
    /// speak a version that all alive nodes support.
    fn check_protocol_versions(
        &self,
        remote: &[PushPullEntry],
    ) -> Result<(), IncompatibleVersionError> {
        let local = self
            .table
            .iter()
            .map(|entry| (entry.name.as_str(), entry.state, entry.versions));
        let all = remote
            .iter()
            .map(|node| (node.name.as_str(), node.state, node.versions))
            .chain(local);
        for (protocol, at) in [("protocol", 0), ("delegate protocol", 3)] {
            let (mut min, mut max) = (0, u8::MAX);
            let alive = all
                .clone()
                .filter(|(_, state, _)| *state == NodeState::Alive);
            for (_, _, ProtocolVersions(versions)) in alive {
                min = min.max(versions[at]);
                max = max.min(versions[at + 1]);
            }
            for (node, _, ProtocolVersions(versions)) in all.clone() {
                let spoken = versions[at + 2];
                if !(min..=max).contains(&spoken) {
                    return Err(IncompatibleVersionError {
                        protocol,
                        node: node.to_owned(),
                        spoken,
                        min,
                        max,
                    });
                }
            }
        }
        Ok(())
    }

    /// Time between state exchanges of this node at the current size of the cluster.
    pub(super) fn scaled_push_pull_interval(&self) -> Duration {
        self.config.push_pull_interval * interval_factor(self.table.len())
    }

    /// Reschedules the next state exchange after the member table has grown. If that makes the
    /// interval longer, the next exchange is moved to a random time within the new interval. The
    /// randomness keeps members that learn of many others at the same time from all exchanging
    /// states at once.
    pub(super) fn reschedule_push_pull(&mut self, now: Instant) {
        let scale = interval_factor(self.table.len());
        if scale > self.push_pull_scale && !self.config.push_pull_interval.is_zero() {
            let phase = self.random_duration_below(self.scaled_push_pull_interval());
            self.timers.arm(Timer::PushPull, now + phase);
        }
        self.push_pull_scale = self.push_pull_scale.max(scale);
    }

    pub(super) fn run_periodic_exchange(&mut self, now: Instant) {
        if now.saturating_duration_since(self.addr_changed_at) < SELF_REANNOUNCE_WINDOW
            && !self.leaving
            && !self.all_support_lazy_push()
        {
            self.queue_own_alive_message(BroadcastTiming::NextRound);
        }
        self.exchange_with_random_member();
    }

    /// Requests a state exchange with a random member that is not suspect.
    pub fn exchange_with_random_member(&mut self) {
        let us = &self.config.name;
        let partner = self.table.random_sample(&mut self.rng, 1, |entry| {
            entry.state == NodeState::Alive && entry.name != *us
        });
        if let Some(partner) = partner.first() {
            self.push_pull_partner = Some(partner.name.clone());
            let request = StreamRequest::push_pull_table_optional(partner.addr());
            self.requests.push_back(request);
        }
    }
}

/// Returns the factor by which the push/pull interval grows for a table of `members` entries.
pub(super) fn interval_factor(members: usize) -> u32 {
    if members <= PUSH_PULL_SCALE_THRESHOLD {
        return 1;
    }
    let doublings = (members as f64).log2() - (PUSH_PULL_SCALE_THRESHOLD as f64).log2();
    doublings.ceil() as u32 + 1
}
