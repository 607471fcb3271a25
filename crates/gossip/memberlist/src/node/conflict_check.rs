//! Verifies dead messages, and rows of a peer's member table, that contradict the local table.
//!
//! Go memberlist gossips every such contradiction. When a partition heals, each side lists the
//! other side as dead, so the cluster is flooded with suspect messages and refutations. This
//! implementation does not gossip contradicting rows. It contacts a few of the disputed members
//! directly, and suspects only those that do not respond.
//!
//! Once several long-dead members have responded, a partition has evidently healed. The other
//! long-dead members are then accepted as alive as soon as a table or an alive message lists them.
//! This saves gossiping one refutation per member. A member that really died during the partition
//! may be revived by mistake; normal probing then detects its failure again.
//!
//! Dead messages are verified too. A poorly connected member declares others dead, and its earlier
//! suspect messages may never have arrived here. So a member that has responded to this node's
//! probes gets one probe interval to refute a dead message. The interval counts from the start of
//! the suspicion, if there is one, so a real death is not delayed.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use rand::RngExt;

use super::Node;
use super::membership::FailureReportSource;
use super::table::MemberEntry;
use super::timers::Timer;
use crate::wire::message::{FailureReport, NodeState};

/// Maximum number of members that are contacted after a merge because the peer's table contradicts
/// the local one about them. They are chosen at random. The remaining ones can be chosen after a
/// later merge, if the tables still disagree.
const VERIFIED_ROWS_MAX: usize = 16;

/// Maximum number of members that this node waits for at once after asking them to refute a suspect
/// or dead report.
const PENDING_REFUTATIONS_MAX: usize = 64;

/// Number of long-dead members that must return with a newer incarnation within
/// [`HEAL_WINDOW`] to indicate a healed partition. Other long-dead members are
/// then accepted as alive without a newer incarnation.
const HEAL_REJOINS_MIN: usize = 3;
const HEAL_WINDOW: Duration = Duration::from_secs(10);

/// A row of a peer's member table that contradicts the local table.
#[derive(Debug)]
struct ConflictingMemberRow {
    name: String,
    /// If the peer's row lists the member as suspect or dead, the row's incarnation. `None` for the
    /// opposite contradiction: the row lists the member as alive, but the local table does not.
    accused: Option<u32>,
}

/// A suspect or dead report that takes effect unless the accused member refutes it in time.
#[derive(Debug)]
struct PendingFailureReport {
    incarnation: u32,
    /// The member that sent the dead message. `None` if the report came from a peer's member table,
    /// in which case the accused member only becomes suspect.
    declared_by: Option<String>,
    until: Instant,
}

/// State of the checks on push/pull rows and dead messages that contradict the local table.
#[derive(Debug, Default)]
pub(super) struct ConflictTracker {
    /// Number of contradicting rows seen in the peer's member table that is being merged. `sampled`
    /// holds a random sample of them.
    rows_seen: usize,
    sampled: Vec<ConflictingMemberRow>,
    pending: BTreeMap<String, PendingFailureReport>,
    /// Times of the latest returns of long-dead members with a newer incarnation.
    rejoins: VecDeque<Instant>,
}

impl ConflictTracker {
    /// Whether any accused member's response is pending.
    #[cfg(feature = "sim-checker")]
    pub(super) fn has_pending_refutations(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Records that a long-dead member has returned with a newer incarnation.
    pub(super) fn record_long_dead_return(&mut self, now: Instant) {
        self.rejoins.push_back(now);
        if self.rejoins.len() > HEAL_REJOINS_MIN {
            self.rejoins.pop_front();
        }
    }

    fn can_await_refutation(&self) -> bool {
        self.pending.len() < PENDING_REFUTATIONS_MAX
    }

    fn is_partition_healing(&self, now: Instant) -> bool {
        let first = self.rejoins.front();
        self.rejoins.len() >= HEAL_REJOINS_MIN
            && first.is_some_and(|at| now.saturating_duration_since(*at) < HEAL_WINDOW)
    }
}

impl Node {
    /// Whether a member has been dead for so long that it no longer receives gossip.
    pub(super) fn is_long_dead(&self, entry: &MemberEntry, now: Instant) -> bool {
        let keep = self.config.gossip_to_the_dead;
        entry.state == NodeState::Dead && now.saturating_duration_since(entry.state_change) > keep
    }

    /// Whether to accept a long-dead member's alive message although it has the same incarnation as
    /// the death. It is accepted while many members are rejoining, which shows that a partition has
    /// healed.
    pub(super) fn accepts_alive_in_mass_rejoin(
        &self,
        entry: &MemberEntry,
        incarnation: u32,
        now: Instant,
    ) -> bool {
        incarnation == entry.incarnation
            && self.is_long_dead(entry, now)
            && self.conflict_checks.is_partition_healing(now)
    }

    /// Adds a row of a peer's table that contradicts the local table to the candidates for
    /// verification. Only a random sample of the candidates is kept. If the row lists a locally
    /// alive member as suspect or dead, `accused` is the row's incarnation. If the row lists a
    /// member as alive that is not alive here, `accused` is `None`.
    pub(super) fn sample_conflicting_row(&mut self, name: String, accused: Option<u32>) {
        let row = ConflictingMemberRow { name, accused };
        let conflict_checks = &mut self.conflict_checks;
        conflict_checks.rows_seen += 1;
        if conflict_checks.sampled.len() < VERIFIED_ROWS_MAX {
            conflict_checks.sampled.push(row);
            return;
        }
        // Reservoir sampling: each row has the same chance, however many there are.
        let place = self.rng.random_range(0..conflict_checks.rows_seen);
        if let Some(sampled) = conflict_checks.sampled.get_mut(place) {
            *sampled = row;
        }
    }

    /// Contacts a sample of the members about which a peer's table contradicted the local one
    /// during a merge. Does nothing while many members are rejoining, because the peer's table is
    /// then probably just outdated. Skipping is safe, since a real contradiction shows up again in
    /// the next merge.
    pub(super) fn verify_sampled_rows(&mut self, now: Instant) {
        self.conflict_checks.rows_seen = 0;
        if self.conflict_checks.is_partition_healing(now) {
            self.conflict_checks.sampled.clear();
        }
        for ConflictingMemberRow { name, accused } in
            std::mem::take(&mut self.conflict_checks.sampled)
        {
            match accused {
                None => self.resend_suspect(now, &name),
                Some(_) if self.conflict_checks.pending.contains_key(&name) => {}
                Some(incarnation) => {
                    let check = PendingFailureReport {
                        incarnation,
                        declared_by: None,
                        until: now + self.config.probe_interval,
                    };
                    self.request_refutation(name, check);
                }
            }
        }
    }

    /// Handles a `dead` message of a peer.
    pub(super) fn verify_or_apply_dead(&mut self, now: Instant, dead: FailureReport) {
        let pending = self.conflict_checks.pending.get(&dead.node);
        let is_pending = pending.is_some_and(|check| {
            check.declared_by.is_some() && check.incarnation == dead.incarnation
        });
        match self.refutation_deadline(now, &dead) {
            Some(_) if is_pending => {}
            Some(until) if self.conflict_checks.can_await_refutation() => {
                let check = PendingFailureReport {
                    incarnation: dead.incarnation,
                    declared_by: Some(dead.from),
                    until,
                };
                self.request_refutation(dead.node, check);
            }
            _ => self.handle_dead(now, dead, FailureReportSource::Peer),
        }
    }

    /// Returns the time until which a member may refute its reported death; `None` if the report
    /// applies at once.
    fn refutation_deadline(&self, now: Instant, dead: &FailureReport) -> Option<Instant> {
        let entry = self.table.find(&dead.node)?;
        let is_leave = dead.from == dead.node;
        let is_refutable = (entry.incarnation..u32::MAX).contains(&dead.incarnation);
        if is_leave || !is_refutable || entry.last_ack.is_none() {
            return None;
        }
        let accused_at = match entry.state {
            NodeState::Alive => now,
            NodeState::Suspect => entry.state_change,
            NodeState::Dead | NodeState::Left => return None,
        };
        Some(accused_at + self.config.probe_interval).filter(|until| now < *until)
    }

    /// Sends the accused member a suspect message, and starts waiting for its refutation.
    fn request_refutation(&mut self, name: String, check: PendingFailureReport) {
        let entry = self.table.find(&name);
        let Some(entry) = entry.filter(|_| self.conflict_checks.can_await_refutation()) else {
            return;
        };
        let to = entry.addr();
        let suspect = self.encode_suspect(&name, check.incarnation);
        self.send_datagram(to, &[suspect], false);
        self.counters.accused_asked += 1;
        self.timers
            .arm_no_later_than(Timer::ConflictChecks, check.until);
        self.conflict_checks.pending.insert(name, check);
    }

    /// Applies the suspect and dead reports about members that have not refuted them in time.
    pub(super) fn apply_unrefuted_reports(&mut self, now: Instant) {
        let pending = std::mem::take(&mut self.conflict_checks.pending);
        let (unanswered, pending): (BTreeMap<_, _>, _) = pending
            .into_iter()
            .partition(|(_, check)| check.until <= now);
        self.conflict_checks.pending = pending;
        let next = self
            .conflict_checks
            .pending
            .values()
            .map(|check| check.until)
            .min();
        for (node, check) in unanswered {
            let incarnation = check.incarnation;
            let entry = self.table.find(&node);
            if entry.is_some_and(|entry| entry.incarnation > incarnation) {
                self.counters.accused_answered += 1;
                continue;
            }
            let report_from = |from| FailureReport {
                incarnation,
                node,
                from,
            };
            let source = FailureReportSource::Peer;
            match check.declared_by {
                Some(accuser) => self.handle_dead(now, report_from(accuser), source),
                None => self.handle_suspect(now, report_from(self.config.name.clone()), source),
            }
        }
        if let Some(next) = next {
            self.timers.arm(Timer::ConflictChecks, next);
        }
    }
}
