//! A node's deadlines, kept in a small ordered table instead of tasks. The driver only needs the
//! earliest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// What to do when a deadline expires. Timers with equal deadlines fire in the order of these
/// variants, so that one probe round ends before the next starts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// No direct ack yet: ping once more.
    PingRetry,
    /// Still no direct ack: start indirect probes and try TCP.
    ProbeTimeout,
    /// The probe round ends.
    ProbeDeadline,
    /// The next probe round and the next heartbeat are due.
    ProbeTick,
    /// The next probe of the neighbour is due.
    NeighbourProbe,
    /// A relayed ping has no ack yet: send a nack to the requester.
    RelayNack(u32),
    /// A relayed ping expires.
    RelayExpiry(u32),
    /// The suspicion has expired without a refutation: the member of this name is dead.
    Suspicion(String),
    /// Resend the suspect message to the named member.
    Reminder(String),
    /// Two addresses announce this node name: ping them again, or resolve the conflict.
    AddressConflict(String),
    /// The time that a member was given to refute a suspect or dead report about it has run out.
    ConflictChecks,
    /// The next gossip round is due. Armed only while broadcasts are queued.
    Gossip,
    /// Application messages that were requested through lazy push have not arrived: request them
    /// again.
    RetryRequests,
    /// The next state exchange is due.
    PushPull,
    /// A delayed state exchange is due with the named member, which is only reachable by TCP.
    Exchange(String),
    /// Time to contact seeds and failed members again.
    Rejoin,
    /// Try to generate a cluster identity: there is none yet, and no member has joined for a while.
    CreateClusterId,
    /// Choose which cluster to belong to. A seed has replied from another cluster, and the other
    /// seeds have now had time to reply.
    ClusterChoice,
    /// Contact the missing seeds, after this node has changed clusters or a member has left.
    JoinSeeds,
}

/// The set of armed timers. Each timer has at most one deadline.
#[derive(Debug, Default)]
pub(super) struct Timers {
    order: BTreeSet<(Instant, Timer)>,
    at: BTreeMap<Timer, Instant>,
}

impl Timers {
    /// Arms `timer` for the time `at`, replacing its previous deadline if it has one.
    pub(super) fn arm(&mut self, timer: Timer, at: Instant) {
        if let Some(old) = self.at.insert(timer.clone(), at) {
            self.order.remove(&(old, timer.clone()));
        }
        self.order.insert((at, timer));
    }

    /// Arms `timer` for the time `at`. If it is already armed for an earlier time, that deadline is
    /// kept.
    pub(super) fn arm_no_later_than(&mut self, timer: Timer, at: Instant) {
        if self.at.get(&timer).is_none_or(|armed| at < *armed) {
            self.arm(timer, at);
        }
    }

    pub(super) fn cancel(&mut self, timer: &Timer) {
        if let Some(old) = self.at.remove(timer) {
            self.order.remove(&(old, timer.clone()));
        }
    }

    pub(super) fn is_armed(&self, timer: &Timer) -> bool {
        self.at.contains_key(timer)
    }

    /// Returns the earliest deadline of any timer except `excluded`.
    pub(super) fn next_deadline_except(&self, excluded: &Timer) -> Option<Instant> {
        let mut others = self.order.iter().filter(|(_, timer)| timer != excluded);
        others.next().map(|(at, _)| *at)
    }

    /// Returns the earliest deadline.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Removes and returns the earliest timer if its deadline is not after `now`.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(Timer, Instant)> {
        if self.next_deadline()? > now {
            return None;
        }
        let (at, timer) = self.order.pop_first()?;
        self.at.remove(&timer);
        Some((timer, at))
    }

    /// Armed timers, earliest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Instant, &Timer)> {
        self.order.iter().map(|(at, timer)| (*at, timer))
    }

    /// Number of armed timers.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }
}
