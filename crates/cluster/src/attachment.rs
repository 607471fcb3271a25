//! Decision whether this host is a member, or detached because others cannot reach it. Pure.
//!
//! Only positive evidence counts: a peer that this host reaches reports that it cannot connect back. A partition or an
//! overloaded host yields no report at all.
//!
//! The fault may be that of the reporting peer, or of one port, and detaching would then withdraw services that work. So a host
//! with instances detaches only if no ping reaches it either, which makes the members declare it dead anyway.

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
    /// It takes part in gossip, but has failed a test. It may miss changes, so it also fetches them.
    Doubtful,
    /// It is no member, and fetches changes; see [`super::follower`].
    Detached,
}

/// Findings of a round of tests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Evidence {
    /// Result of the reports that count.
    pub(crate) result: ReachabilityState,
    /// Whether any member could be asked.
    pub(crate) has_asked: bool,
    /// Whether there are reports, and all of them are successes.
    pub(crate) is_reached_by_all: bool,
    /// Whether [probes](ProbeCounts::show_one_way_path) show a one-way path, and a member would notice its end. Go Sidecars
    /// cannot, and they also send no pings for a while after a change of the address.
    pub(crate) is_one_way: bool,
    pub(crate) has_instances: bool,
}

/// The attachment, and the results that led to it.
#[derive(Debug)]
pub(crate) struct Decision {
    attachment: Attachment,
    /// Whether all asked peers have once reached the present address.
    was_reached: bool,
    /// Whether no ping reached this host while it last took part in gossip.
    is_one_way: bool,
    since: Instant,
    trials: Backoff,
    trial_after: Duration,
}

impl Decision {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            attachment: Attachment::Member,
            was_reached: false,
            is_one_way: false,
            since: now,
            trials: TRIALS,
            trial_after: Duration::ZERO,
        }
    }

    pub(crate) fn attachment(&self) -> Attachment {
        self.attachment
    }

    pub(crate) fn was_reached(&self) -> bool {
        self.was_reached
    }

    /// Forgets the successes at the previous address.
    pub(crate) fn address_changed(&mut self) {
        self.was_reached = false;
    }

    /// Makes this host a member without a test.
    pub(crate) fn attach(&mut self) {
        self.attachment = Attachment::Member;
    }

    /// Applies a round of tests.
    pub(crate) fn tested(&mut self, evidence: Evidence, now: Instant) {
        use {Attachment::*, ReachabilityState::*};
        self.was_reached |= evidence.is_reached_by_all;
        if self.attachment != Detached {
            self.is_one_way = evidence.is_one_way;
        }
        let may_be_detached = !evidence.has_instances || self.is_one_way;
        let is_lasting = !self.was_reached || now >= self.since + OUTAGE_MIN;
        let next = match (self.attachment, evidence.result) {
            // Older agents do not test a host that they list as dead.
            (Doubtful, Unknown) if evidence.has_asked => Doubtful,
            (_, Reachable) | (Member | Doubtful, Unknown) => Member,
            (Doubtful, Unreachable) if may_be_detached && is_lasting => Detached,
            (Detached, _) if may_be_detached => Detached,
            (Member | Doubtful, Unreachable) | (Detached, _) => Doubtful,
        };
        if next == self.attachment {
            return;
        }
        self.attachment = next;
        self.since = now;
        if next == Detached {
            self.trial_after = self.trials.next_pause();
            self.was_reached = false;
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

    const FAILED: Evidence = Evidence {
        result: Unreachable,
        has_asked: false,
        is_reached_by_all: false,
        is_one_way: false,
        has_instances: false,
    };
    const FAILED_WITH_INSTANCES: Evidence = Evidence {
        has_instances: true,
        ..FAILED
    };

    /// Returns the attachments after rounds that are ten seconds apart.
    fn course(rounds: impl IntoIterator<Item = Evidence>) -> Vec<Attachment> {
        let mut now = Instant::now();
        let mut decision = Decision::new(now);
        let attachments = rounds.into_iter().map(|evidence| {
            now += Duration::from_secs(10);
            decision.tested(evidence, now);
            decision.attachment()
        });
        attachments.collect()
    }

    /// Returns the last attachment of a host without instances.
    fn after(was_reached: bool, results: &[ReachabilityState]) -> Attachment {
        let first = Evidence {
            result: Reachable,
            is_reached_by_all: was_reached,
            ..FAILED
        };
        let rounds = results.iter().map(|&result| Evidence { result, ..FAILED });
        *course([first].into_iter().chain(rounds)).last().unwrap()
    }

    #[test]
    fn host_with_instances_detaches_only_without_pings() {
        assert_eq!(course([FAILED_WITH_INSTANCES; 9]), [Doubtful; 9]);
        let one_way = Evidence {
            is_one_way: true,
            ..FAILED_WITH_INSTANCES
        };
        // A detached host sends no pings, so the evidence does not recur.
        let rounds = [
            FAILED_WITH_INSTANCES,
            one_way,
            FAILED,
            FAILED_WITH_INSTANCES,
        ];
        assert_eq!(course(rounds), [Doubtful, Detached, Detached, Detached]);
    }

    #[test]
    fn doubt_outlasts_silent_members_and_ends_with_the_last_one() {
        let [silent, alone] = [true, false].map(|has_asked| Evidence {
            result: Unknown,
            has_asked,
            ..FAILED
        });
        assert_eq!(
            course([silent, FAILED, silent, alone]),
            [Member, Doubtful, Doubtful, Member]
        );
    }

    #[test]
    fn first_instance_of_a_detached_host_gets_a_chance() {
        let rounds = [FAILED, FAILED, FAILED_WITH_INSTANCES];
        assert_eq!(course(rounds), [Doubtful, Detached, Doubtful]);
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
