//! Decision whether this host is a member, or detached because others cannot reach it. Pure.
//!
//! A host with instances stays a member. Only positive evidence detaches another one: a peer that it reaches reports that it
//! cannot connect back. A partition or an overloaded host yields no report at all.

use std::time::{Duration, Instant};

use host::backoff::Backoff;

use crate::status::ReachabilityState;

/// Time for which all tests must fail before a host detaches that was reachable at its address. A new host needs two tests.
const OUTAGE_MIN: Duration = Duration::from_secs(30);
/// Acks without a ping in between that show a one-way path. A member receives about as many pings as acks.
const ACKS_WITHOUT_PING: u64 = 20;
/// Pauses before a host attaches on trial, while no member can test it. The members log each failed trial.
const TRIALS: Backoff = Backoff::new(Duration::from_secs(300), Duration::from_secs(24 * 3600));

/// Relation of this host to its cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Attachment {
    /// It takes part in gossip.
    #[default]
    Member,
    /// It has failed a test, so it may miss changes.
    Doubtful,
    /// It is no member, and fetches changes; see [`super::follower`].
    Detached,
}

/// The attachment, and the results that led to it.
#[derive(Debug)]
pub(crate) struct Decision {
    pub(crate) attachment: Attachment,
    /// Whether all asked peers have once reached the present address.
    pub(crate) was_reached: bool,
    since: Instant,
    trials: Backoff,
    trial_after: Duration,
}

impl Decision {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            attachment: Attachment::Member,
            was_reached: false,
            since: now,
            trials: TRIALS,
            trial_after: Duration::ZERO,
        }
    }

    /// Applies the result of a round of tests.
    pub(crate) fn tested(&mut self, result: ReachabilityState, now: Instant) {
        use {Attachment::*, ReachabilityState::*};
        match (self.attachment, result) {
            (_, Reachable) | (Doubtful, Unknown) => self.attachment = Member,
            (Member, Unreachable) => (self.attachment, self.since) = (Doubtful, now),
            (Doubtful, Unreachable) if !self.was_reached || now >= self.since + OUTAGE_MIN => {
                (self.attachment, self.since) = (Detached, now);
                self.trial_after = self.trials.next_pause();
                self.was_reached = false;
            }
            (Doubtful | Detached, Unreachable) | (Member | Detached, Unknown) => {}
        }
    }

    /// Whether a detached host that no member can test should try to be a member.
    pub(crate) fn is_trial_due(&self, now: Instant) -> bool {
        now >= self.since + self.trial_after
    }
}

/// Counts of gossip since the start. They stand in for tests among Go Sidecars, and among older agents, which test only members.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ProbeCounts {
    pub(crate) acks: u64,
    pub(crate) pings: u64,
    pub(crate) refutations: u64,
}

impl ProbeCounts {
    /// Whether members have answered and accused this host since `earlier`, while none of their pings has arrived.
    pub(crate) fn show_one_way_path(&self, earlier: &Self) -> bool {
        self.pings == earlier.pings
            && self.acks >= earlier.acks + ACKS_WITHOUT_PING
            && self.refutations > earlier.refutations
    }
}

#[cfg(test)]
mod tests {
    use super::{Attachment::*, ReachabilityState::*, *};

    /// Returns the attachment after results that are ten seconds apart.
    fn after(was_reached: bool, results: &[ReachabilityState]) -> Attachment {
        let mut now = Instant::now();
        let mut decision = Decision::new(now);
        decision.was_reached = was_reached;
        for result in results {
            now += Duration::from_secs(10);
            decision.tested(*result, now);
        }
        decision.attachment
    }

    #[test]
    fn new_host_detaches_after_two_failures_in_a_row() {
        assert_eq!(after(false, &[Unreachable]), Doubtful);
        assert_eq!(after(false, &[Unreachable; 2]), Detached);
        assert_eq!(after(false, &[Unreachable, Unknown, Unreachable]), Doubtful);
        assert_eq!(after(false, &[Unknown; 9]), Member);
    }

    #[test]
    fn host_that_was_reached_outlasts_a_short_outage() {
        assert_eq!(after(true, &[Unreachable; 3]), Doubtful);
        assert_eq!(after(true, &[Unreachable; 4]), Detached);
    }

    #[test]
    fn only_a_passed_test_attaches() {
        assert_eq!(after(false, &[Unreachable, Unreachable, Unknown]), Detached);
        assert_eq!(after(false, &[Unreachable, Unreachable, Reachable]), Member);
    }

    #[test]
    fn one_way_path_needs_acks_and_an_accusation_without_pings() {
        let shows = |acks, pings, refutations| {
            let counts = ProbeCounts {
                acks,
                pings,
                refutations,
            };
            counts.show_one_way_path(&ProbeCounts::default())
        };
        assert!(shows(20, 0, 1));
        assert!(!shows(20, 1, 1) && !shows(20, 0, 0) && !shows(3, 0, 5));
    }
}
