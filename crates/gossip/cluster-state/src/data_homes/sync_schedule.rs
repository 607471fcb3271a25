//! The schedule on which an agent compares its homes with those of others. Pure.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use memberlist::Member;
use rand::{RngExt as _, seq::SliceRandom as _};
use rand_pcg::Pcg64Mcg;
use sys::backoff::Backoff;

/// Pauses between comparisons, from the last change on.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(60));
/// Longest pause of a detached host, which no member can tell of a change.
const DETACHED_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Number of members that an agent asks after its start or a change, and at other times.
const URGENT_PARTNERS: usize = 8;
const ROUTINE_PARTNERS: usize = 2;

/// Times and partners of the comparisons.
#[derive(Debug)]
pub(super) struct Rounds {
    /// Time of the next one; `None` while there is nothing to compare.
    pub(super) due: Option<Instant>,
    pauses: Backoff,
    is_urgent: bool,
    /// Names of the members that keep homes.
    known: BTreeSet<String>,
    /// Those of them that have appeared since the last round.
    new: BTreeSet<String>,
}

impl Rounds {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: Some(now),
            pauses: PAUSES,
            is_urgent: true,
            known: BTreeSet::new(),
            new: BTreeSet::new(),
        }
    }

    pub(super) fn hurry(&mut self, now: Instant) {
        self.due = Some(now);
        self.pauses.reset();
        self.is_urgent = true;
    }

    pub(super) fn pause(&mut self, is_detached: bool, now: Instant) {
        let pause = match is_detached {
            true => self.pauses.next_pause_up_to(DETACHED_PAUSE_MAX),
            false => self.pauses.next_pause(),
        };
        self.due = Some(now + pause);
    }

    /// Notes the current members. A new one may come from a partition. In a large cluster only a few agents ask it, but the
    /// host that returns sees all as new.
    pub(super) fn meet(&mut self, partners: Vec<Member>, rng: &mut Pcg64Mcg, now: Instant) {
        let current = BTreeSet::from_iter(partners.into_iter().map(|member| member.name));
        let new = BTreeSet::from_iter(current.difference(&self.known).cloned());
        if !new.is_empty() && rng.random_range(0..current.len()) < new.len() * URGENT_PARTNERS {
            self.new.extend(new);
            self.hurry(now);
        }
        self.new.retain(|name| current.contains(name));
        self.known = current;
    }

    /// Returns the partners of this round: new members first, and otherwise any.
    pub(super) fn choose(&mut self, mut partners: Vec<Member>, rng: &mut Pcg64Mcg) -> Vec<Member> {
        let new = std::mem::take(&mut self.new);
        if self.known.is_empty() {
            self.known = partners.iter().map(|member| member.name.clone()).collect();
        }
        partners.shuffle(rng);
        partners.sort_by_key(|member| !new.contains(&member.name));
        partners.truncate(match std::mem::take(&mut self.is_urgent) {
            true => URGENT_PARTNERS,
            false => ROUTINE_PARTNERS,
        });
        partners
    }
}
