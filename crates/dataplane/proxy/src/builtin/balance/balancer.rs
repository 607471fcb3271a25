//! Selects among the endpoints of one route, and updates their [standings](super::standing). Pure:
//! the caller passes the time.
//!
//! The basis is weighted round robin among the endpoints with the best standing. It has three
//! exceptions:
//! - An endpoint that holds fewer long calls than another, such as WebSockets or pooled connections,
//!   gets extra calls. Nothing tells a long call from a short one at its start, so extra calls that
//!   turn out to be short are rationed.
//! - An endpoint with a far larger [backlog](Entry::backlog) than another is skipped. That
//!   relieves one that is weak or hangs, before any call has failed.
//! - A retry goes to the endpoint that responded most recently. Hosts that lose power together are
//!   often adjacent in round-robin order, and trying each one would cost a second.
//!
//! Two alternatives are not used. "Power of two random choices" respects the weights only on
//! average. Least connections and least latency both prefer an endpoint that fails at once.

use std::{
    cmp::Reverse,
    sync::Arc,
    time::{Duration, Instant},
};

use routes::Destination;

use super::{
    comparison::{compare, gap},
    entry::{CallKind, Entry, Ticket},
    overload::OverloadWatch,
    rate::{Gap, TypicalLatency},
    standing::{Fault, Mark, Outcome, PAUSE_MIN},
};
use crate::builtin::upstream::Upstream;

/// An endpoint is skipped if its backlog is this many times that of another.
const BACKLOG_RATIO: f64 = 2.0;
/// For this long, errors do not count against an endpoint that joins a busy route. It may be warming
/// up, or be part of a deploy on a host whose agent is too old to say so.
const WARM_UP_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Balancer {
    pub(super) entries: Vec<Entry>,
    /// Index in `entries` at which the next search starts: the one after the last turn.
    pub(super) next: usize,
    /// The `progress` of the last turn. New and returning endpoints start at this value.
    pub(super) progress: u64,
    typical: TypicalLatency,
    overload: OverloadWatch,
    /// Whether any endpoint may be suspect. Without one, a good call needs no comparison.
    has_suspects: bool,
    /// Index of the suspect that was last compared with its peers after one of their calls.
    reviewed: usize,
}

/// Order of preference; the lowest is best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Regular,
    /// Slow or failing, but not so that its clients should move to the reserve.
    RegularAvoided,
    Reserve,
    ReserveAvoided,
    Failing,
    ReserveFailing,
    Ejected,
    ReserveEjected,
}

impl Balancer {
    /// Creates the entry of a new endpoint, which then needs its [role](Entry::assign).
    pub(super) fn new_entry(&self, upstream: Arc<Upstream>, now: Instant) -> Entry {
        let is_busy = self.progress > 0;
        let warm_at = if is_busy { now + WARM_UP_TIME } else { now };
        Entry::new(upstream, self.progress, warm_at)
    }

    /// Does the work that depends on time alone. Call it about once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        self.entries.iter_mut().for_each(|entry| entry.tick(now));
        self.has_suspects = self.entries.iter().any(|entry| entry.standing.is_suspect());
    }

    /// Selects an endpoint for the first attempt of a call; `None` if there is none.
    pub(super) fn pick(&mut self, kind: CallKind, now: Instant) -> Option<Ticket> {
        let key = |entry: &Entry| Some((self.rank(entry, now), entry.progress));
        let ((rank, _), mut at) = self.first_in_turn(key)?;
        if rank >= Rank::Ejected {
            (_, at) = self.first_in_turn(|entry| Some(self.last_resort_key(entry, now)))?;
        } else {
            if let Some(emptier) = self.emptier_than(at, kind, now) {
                let full = &self.entries[at];
                let load = full.per_weight(full.open());
                return Some(self.entries[emptier].begin_extra_call(emptier, kind, load, now));
            }
            let round = self.entries.len();
            match self.less_backed_up_than(at, now) {
                Some(next) if self.entries[at].skip(round) => at = next,
                Some(_) => {}
                None => self.entries[at].stop_skipping(),
            }
        }
        Some(self.take_turn(at, kind, self.entries.len() == 1, now))
    }

    /// Selects an endpoint that a call has not `tried` yet; `None` if there is none.
    pub(super) fn pick_again(
        &mut self,
        kind: CallKind,
        tried: &[Destination],
        now: Instant,
    ) -> Option<Ticket> {
        let is_untried = |entry: &&Entry| !tried.contains(&entry.upstream.destination);
        let (_, at) = self.first_in_turn(|entry| {
            let contact = Reverse(entry.upstream.path.last_heard());
            let key = (self.last_resort_key(entry, now), contact, entry.progress);
            is_untried(&entry).then_some(key)
        })?;
        let untried = self.entries.iter().filter(is_untried);
        Some(self.take_turn(at, kind, untried.count() == 1, now))
    }

    /// Applies the outcome of a call to the endpoint at index `at`.
    pub(super) fn record(&mut self, at: usize, ticket: &Ticket, outcome: Outcome, now: Instant) {
        let entry = &mut self.entries[at];
        let latency = match outcome {
            Outcome::Reached | Outcome::Unreachable => Duration::ZERO,
            Outcome::Stalled(waited) => waited,
            _ => now.saturating_duration_since(ticket.call.began),
        };
        let pace = self.typical.pace(latency);
        let mark = entry
            .standing
            .observe(ticket.call, outcome, latency, pace, now);
        let is_suspect = entry.standing.is_suspect();
        // An endpoint that catches up gets all calls, so its queue would become the norm.
        let is_typical = ticket.extra.is_none() && entry.standing.fault() != Some(Fault::Slowness);
        if outcome == Outcome::Answered && is_typical {
            self.typical.add(latency);
        }
        let Some(mark) = mark else {
            return;
        };
        let declining_since = entry.standing.record().declining_since();
        let is_bad = mark == Mark::Bad(Fault::Errors)
            || declining_since.is_some_and(|since| now > since + PAUSE_MIN);
        if is_bad && !is_suspect && !entry.is_spared(now) {
            // Half a turn is lost. Otherwise a client whose every other request is bad would always
            // send those to the same one of two endpoints.
            let limit = entry.progress.max(self.progress + 2 * entry.stride());
            entry.progress = limit.min(entry.progress + entry.stride() / 2);
        }
        if let Mark::Bad(fault) = mark
            && gap(&self.entries, at, fault) == Gap::Clear
        {
            let peers = compare(&self.entries, at);
            (self.entries[at].standing).suspect(ticket.call, fault, peers, now);
            if !std::mem::replace(&mut self.has_suspects, true) {
                self.overload.begin(self.typical.high(), now);
            }
        } else if let Some(fault) = self.entries[at].standing.fault() {
            let gap = gap(&self.entries, at, fault);
            self.entries[at].standing.reconsider(gap, Some(ticket.call));
        }
        if self.has_suspects {
            self.review_next_suspect(at, mark, outcome, now);
        }
    }

    /// Whether a regular endpoint takes calls, so that the reserve gets none.
    pub(super) fn has_regular_endpoint(&self, now: Instant) -> bool {
        let mut entries = self.entries.iter();
        entries.any(|entry| self.rank(entry, now) < Rank::Reserve)
    }

    /// The fault for which `entry` is selected only after the others now.
    pub(super) fn avoided_for(&self, entry: &Entry, now: Instant) -> Option<Fault> {
        let is_needed = || self.overload.yielded_share(&entry.standing, now).is_some();
        entry.avoided_for(now).filter(|_| !is_needed())
    }

    /// Returns the lowest `key` and the index of its entry. On a tie the one after the last turn
    /// wins, so that equal endpoints take turns.
    fn first_in_turn<K: Ord>(&self, key: impl Fn(&Entry) -> Option<K>) -> Option<(K, usize)> {
        let mut first: Option<(K, usize)> = None;
        for (at, entry) in self.entries.iter().enumerate() {
            let Some(key) = key(entry) else { continue };
            let wins = first.as_ref().is_none_or(|(best, best_at)| {
                key < *best || (key == *best && *best_at < self.next && self.next <= at)
            });
            if wins {
                first = Some((key, at));
            }
        }
        first
    }

    /// Among ejected endpoints, the one whose pause ends soonest comes first.
    fn last_resort_key(&self, entry: &Entry, now: Instant) -> (Rank, Option<Instant>) {
        (self.rank(entry, now), entry.standing.ejected_until(now))
    }

    /// Returns the next endpoint with a far smaller backlog than the one at `at`, if any.
    fn less_backed_up_than(&self, at: usize, now: Instant) -> Option<usize> {
        let full = &self.entries[at];
        if full.backlog() < 2 {
            return None;
        }
        let (backlog, rank) = (full.per_weight(full.backlog()), self.rank(full, now));
        let next = self.first_in_turn(|entry| {
            let is_candidate = backlog >= BACKLOG_RATIO * entry.per_weight(entry.backlog() + 1)
                && full.per_weight(full.open()) > entry.per_weight(entry.open())
                && self.rank(entry, now) == rank
                && entry.can_relieve(full);
            is_candidate.then_some(entry.progress)
        });
        next.map(|(_, at)| at)
    }

    #[inline]
    fn rank(&self, entry: &Entry, now: Instant) -> Rank {
        let [regular, reserve] = match self.avoided_for(entry, now) {
            _ if entry.standing.ejected_until(now).is_some() => {
                [Rank::Ejected, Rank::ReserveEjected]
            }
            None => [Rank::Regular, Rank::Reserve],
            Some(Fault::Errors) if !entry.role.is_loopback => [Rank::Failing, Rank::ReserveFailing],
            Some(_) => [Rank::RegularAvoided, Rank::ReserveAvoided],
        };
        if entry.is_reserve() { reserve } else { regular }
    }

    /// Tells one suspect of the latest call of its peer at `at`. They take turns, so that a call's
    /// cost does not grow with their number.
    fn review_next_suspect(&mut self, at: usize, mark: Mark, outcome: Outcome, now: Instant) {
        let count = self.entries.len();
        let others = (1..=count).map(|step| (self.reviewed + step) % count);
        let Some((other, fault)) = (others.filter(|other| *other != at))
            .find_map(|other| Some((other, self.entries[other].standing.fault()?)))
        else {
            return;
        };
        self.reviewed = other;
        if mark != Mark::Good || outcome == Outcome::Declined {
            let gap = gap(&self.entries, other, fault);
            self.entries[other].standing.reconsider(gap, None);
        }
        if let Some(typical) = self.typical.get() {
            let was_abandoned = outcome == Outcome::Abandoned;
            let suspect = &self.entries[other].standing;
            self.overload.observe(suspect, typical, was_abandoned, now);
        }
    }

    /// Returns the endpoint that should get an extra call in place of the one at `at`, if any.
    fn emptier_than(&self, at: usize, kind: CallKind, now: Instant) -> Option<usize> {
        let full = &self.entries[at];
        let held = match kind {
            CallKind::Upgrade => full.open(),
            CallKind::Request | CallKind::Connection => full.held(),
        };
        // A suspect has its turn as a trial, or because its peers are overloaded.
        if held == 0 || full.standing.is_suspect() {
            return None;
        }
        let (held, rank) = (full.per_weight(held), self.rank(full, now));
        let loads = self.entries.iter().enumerate().filter_map(|(at, entry)| {
            let load = entry.per_weight(entry.open() + 1);
            let is_candidate = load <= held
                && entry.may_take_extra_call(kind)
                && !entry.is_later_than(full)
                && self.rank(entry, now) == rank
                && entry.can_relieve(full);
            is_candidate.then_some((at, load))
        });
        let emptiest = loads.min_by(|(_, one), (_, other)| one.total_cmp(other));
        emptiest.map(|(at, _)| at)
    }

    /// Gives a call to the endpoint at `at`, and advances the round robin past it.
    fn take_turn(&mut self, at: usize, kind: CallKind, is_last: bool, now: Instant) -> Ticket {
        let entry = &mut self.entries[at];
        let mut stride = entry.stride();
        if entry.avoided_for(now).is_some()
            && let Some(share) = self.overload.yielded_share(&entry.standing, now)
        {
            stride = (stride as f64 / share) as u64;
        }
        self.next = at + 1;
        self.progress = self.progress.max(entry.progress);
        entry.progress = self.progress + stride;
        entry.repay_turn(kind);
        entry.begin_call(at, kind, is_last, now)
    }
}
