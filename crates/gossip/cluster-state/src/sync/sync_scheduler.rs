//! Schedules extra state exchanges when this host notices that it lacks records. The signs are a
//! status update for an unknown record, many differing digest buckets, an impossible timestamp, or
//! a long suspend. Pure.
//!
//! Regardless of the messages from peers, this host starts at most one such exchange per second,
//! and one with the same peer in ten seconds. After a slow reply it waits longer, so that overloaded
//! members get fewer requests.
//!
//! An exchange that finds more than 8 differing buckets is followed by another one a second later.
//! After eight members have joined, exchanges are likewise repeated until both sides know the same
//! members. This way, a cluster whose hosts all start at once converges within seconds.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// Minimum time between two exchanges.
const SYNC_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// After a reply, the next exchange waits this many times as long as the reply took, because the
/// records follow in several more steps.
const PAUSE_PER_REPLY_TIME: u32 = 3;
/// Limit on that pause, and on the wait for a reply in a series of exchanges.
const PAUSE_MAX: Duration = Duration::from_secs(6);
/// A reply that comes later than this belongs to another exchange, since connections time out.
const REPLY_TIME_MAX: Duration = Duration::from_secs(10);
/// Minimum time between two exchanges with one specific member. Exchanges with a randomly chosen
/// member are exempt.
const SAME_MEMBER_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Maximum number of random members to try until one responds. After that, this host relies on the
/// periodic state exchange.
const RANDOM_ATTEMPTS_MAX: u8 = 5;
/// Maximum number of members that are queued for an extra state exchange.
const QUEUED_MEMBERS_MAX: usize = 64;

/// Schedules and rate-limits extra state exchanges, with specific or random members.
#[derive(Debug, Default)]
pub struct SyncScheduler {
    /// Queued members, each with the earliest time to ask it: a recently asked member is unlikely
    /// to have newer records.
    queue: BTreeMap<String, Instant>,
    /// Hosts to queue as soon as they are members.
    awaiting_join: BTreeSet<String>,
    /// When each recently queued member was last asked, by name.
    recently_asked: BTreeMap<String, Instant>,
    /// Remaining attempts with random members.
    attempts_left: u8,
    /// Earliest time of the next attempt with a random member; `None` if none is needed.
    next_attempt: Option<Instant>,
    /// Earliest time of any exchange.
    not_before: Option<Instant>,
    /// Start of the last exchange, until a reply arrives.
    unanswered_since: Option<Instant>,
}

impl SyncScheduler {
    /// Queues a state exchange with the member `name`, which has records that this host lacks.
    /// Returns `false` if the member is already queued, or the queue is full.
    pub fn queue_sync_with(&mut self, name: &str, now: Instant) -> bool {
        if self.queue.contains_key(name) || self.queue.len() >= QUEUED_MEMBERS_MAX {
            return false;
        }
        let recently_asked = self.recently_asked.get(name);
        let soonest = recently_asked.map_or(now, |at| now.max(*at + SAME_MEMBER_INTERVAL_MIN));
        self.queue.insert(name.to_owned(), soonest);
        true
    }

    /// Remembers a host that has records this host lacks, and queues an exchange with it once it
    /// becomes a member.
    pub fn queue_sync_once_joined(&mut self, name: &str) {
        if self.awaiting_join.len() < QUEUED_MEMBERS_MAX {
            self.awaiting_join.insert(name.to_owned());
        }
    }

    /// Handles a member that has joined.
    pub fn member_joined(&mut self, name: &str, now: Instant) {
        if self.awaiting_join.remove(name) {
            self.queue_sync_with(name, now);
        }
    }

    /// Requests one exchange with a random member.
    pub fn request_random(&mut self, now: Instant) {
        if self.attempts_left == 0 {
            self.attempts_left = 1;
            self.next_attempt = Some(now);
        }
    }

    /// Requests one exchange with a random member, after the reply to the previous exchange.
    pub fn request_sync_after_reply(&mut self, now: Instant) {
        let at = self.unanswered_since.map_or(now, |since| since + PAUSE_MAX);
        self.request_random(at.max(now));
    }

    /// Requests exchanges with random members until one responds.
    pub fn request_until_answered(&mut self, now: Instant) {
        self.attempts_left = RANDOM_ATTEMPTS_MAX;
        self.next_attempt.get_or_insert(now);
    }

    /// Cancels the remaining attempts with random members, because an exchange has completed.
    pub fn exchange_completed(&mut self, now: Instant) {
        self.attempts_left = 0;
        self.next_attempt = None;
        let since = self.unanswered_since.take();
        let took = since.map(|since| now.saturating_duration_since(since));
        if let Some(took) = took.filter(|took| *took <= REPLY_TIME_MAX) {
            let pause = (took * PAUSE_PER_REPLY_TIME).min(PAUSE_MAX);
            self.not_before = self.not_before.max(Some(now + pause));
        }
    }

    /// Handles a member that has gone.
    pub fn member_left(&mut self, name: &str) {
        self.queue.remove(name);
    }

    /// When [`SyncScheduler::take_due_sync_target`] must next be called.
    pub fn next_deadline(&self) -> Option<Instant> {
        let queued = self.queue.values().min().copied();
        let soonest = [self.next_attempt, queued].into_iter().flatten().min()?;
        self.not_before.max(Some(soonest))
    }

    /// Returns the member for an exchange that is due: its name, or `Some(None)` for a random
    /// member.
    pub fn take_due_sync_target(&mut self, now: Instant) -> Option<Option<String>> {
        self.next_deadline().filter(|at| *at <= now)?;
        let member = if let Some(attempts_left) = self.attempts_left.checked_sub(1) {
            self.attempts_left = attempts_left;
            if attempts_left == 0 {
                self.next_attempt = None;
            }
            None
        } else {
            let (name, _) = self.queue.iter().min_by_key(|(_, soonest)| **soonest)?;
            let name = name.clone();
            self.queue.remove(&name);
            self.recently_asked
                .retain(|_, at| now < *at + SAME_MEMBER_INTERVAL_MIN);
            self.recently_asked.insert(name.clone(), now);
            Some(name)
        };
        self.not_before = Some(now + SYNC_INTERVAL_MIN);
        self.unanswered_since = Some(now);
        Some(member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn exchanges_are_rate_limited_overall_and_per_member() {
        let start = Instant::now();
        let mut sync_scheduler = SyncScheduler::default();
        let mut taken = Vec::new();
        for quarter in 0..120 {
            let now = start + SECOND / 4 * quarter;
            for name in ["a", "b"] {
                sync_scheduler.queue_sync_with(name, now);
            }
            let member = sync_scheduler.take_due_sync_target(now);
            taken.extend(member.map(|member| (now - start, member)));
        }
        let expected = (0..3).flat_map(|round| {
            let first = 10 * SECOND * round;
            [(first, "a"), (first + SECOND, "b")]
        });
        let expected = expected.map(|(at, name)| (at, Some(name.to_owned())));
        assert!(taken.iter().cloned().eq(expected), "{taken:?}");
    }

    #[test]
    fn repeated_exchange_with_a_member_is_deferred() {
        let start = Instant::now();
        let mut sync_scheduler = SyncScheduler::default();
        sync_scheduler.queue_sync_with("a", start);
        assert!(sync_scheduler.take_due_sync_target(start).is_some());
        // The member may have received the missing records since.
        sync_scheduler.queue_sync_with("a", start + SECOND);
        let again = start + SAME_MEMBER_INTERVAL_MIN;
        assert_eq!(sync_scheduler.next_deadline(), Some(again));
        assert_eq!(
            sync_scheduler.take_due_sync_target(again),
            Some(Some("a".to_owned()))
        );
        assert_eq!(sync_scheduler.next_deadline(), None);
    }

    #[test]
    fn exchange_waits_until_the_host_is_a_member() {
        let now = Instant::now();
        let mut sync_scheduler = SyncScheduler::default();
        sync_scheduler.queue_sync_once_joined("a");
        sync_scheduler.member_joined("b", now);
        assert_eq!(sync_scheduler.next_deadline(), None);
        sync_scheduler.member_joined("a", now);
        assert_eq!(
            sync_scheduler.take_due_sync_target(now),
            Some(Some("a".to_owned()))
        );
        sync_scheduler.member_joined("a", now);
        assert_eq!(sync_scheduler.next_deadline(), None, "once");
    }

    #[test]
    fn random_exchanges_repeat_until_a_reply() {
        for answered in [false, true] {
            let mut now = Instant::now();
            let mut sync_scheduler = SyncScheduler::default();
            sync_scheduler.request_until_answered(now);
            assert_eq!(
                sync_scheduler.take_due_sync_target(now),
                Some(None),
                "at once"
            );
            assert_eq!(sync_scheduler.take_due_sync_target(now), None);
            if answered {
                sync_scheduler.exchange_completed(now);
            }
            let mut more = 0;
            while let Some(next) = sync_scheduler.next_deadline() {
                assert_eq!(next, now + SYNC_INTERVAL_MIN);
                now = next;
                assert_eq!(sync_scheduler.take_due_sync_target(now), Some(None));
                more += 1;
            }
            assert_eq!(more, if answered { 0 } else { 4 });
        }
    }

    #[test]
    fn series_of_exchanges_slows_down_with_the_replies() {
        let start = Instant::now();
        for (reply_after, next_after) in [(Some(0), 1), (Some(1), 4), (Some(5), 11), (None, 6)] {
            let mut sync_scheduler = SyncScheduler::default();
            sync_scheduler.request_sync_after_reply(start);
            assert_eq!(sync_scheduler.take_due_sync_target(start), Some(None));
            sync_scheduler.request_sync_after_reply(start);
            if let Some(seconds) = reply_after {
                let now = start + SECOND * seconds;
                sync_scheduler.exchange_completed(now);
                sync_scheduler.request_sync_after_reply(now);
            }
            let next = start + SECOND * next_after;
            assert_eq!(
                sync_scheduler.next_deadline(),
                Some(next),
                "{reply_after:?}"
            );
        }
    }

    #[test]
    fn exchange_with_a_lost_member_is_cancelled() {
        let now = Instant::now();
        let mut sync_scheduler = SyncScheduler::default();
        sync_scheduler.queue_sync_with("a", now);
        sync_scheduler.member_left("a");
        assert_eq!(sync_scheduler.next_deadline(), None);
        assert_eq!(sync_scheduler.take_due_sync_target(now), None);
        sync_scheduler.request_random(now);
        assert_eq!(sync_scheduler.take_due_sync_target(now), Some(None));
        assert_eq!(sync_scheduler.next_deadline(), None);
    }
}
