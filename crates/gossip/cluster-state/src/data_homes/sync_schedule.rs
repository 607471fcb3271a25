//! Schedules when an agent compares its homes table (which host holds each service's data) with its
//! peers' tables. Pure.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use memberlist::Member;
use rand::{RngExt as _, seq::SliceRandom as _};
use rand_pcg::Pcg64Mcg;
use sys::backoff::Backoff;

/// Backoff between sync rounds; reset on every change.
const SYNC_ROUND_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(250), Duration::from_secs(60));
/// Maximum delay between sync rounds on a detached host (one that has left gossip because peers
/// cannot connect to it). Such a host must poll often, because no member can notify it of a change.
const DETACHED_SYNC_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Number of peers to sync with in a round after startup or a change. Other rounds use
/// [`PEERS_PER_ROUTINE_ROUND`].
const PEERS_PER_URGENT_ROUND: usize = 8;
const PEERS_PER_ROUTINE_ROUND: usize = 2;

/// Decides when the next sync round runs, and with which peers.
#[derive(Debug)]
pub(super) struct SyncSchedule {
    /// When the next round is due; `None` while there is nothing to sync.
    pub(super) due: Option<Instant>,
    backoff: Backoff,
    is_urgent: bool,
    /// Names of the members that support homes.
    known: BTreeSet<String>,
    /// The members in `known` that have appeared since the last round.
    new: BTreeSet<String>,
}

impl SyncSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: Some(now),
            backoff: SYNC_ROUND_BACKOFF,
            is_urgent: true,
            known: BTreeSet::new(),
            new: BTreeSet::new(),
        }
    }

    pub(super) fn schedule_now(&mut self, now: Instant) {
        self.due = Some(now);
        self.backoff.reset();
        self.is_urgent = true;
    }

    pub(super) fn schedule_with_backoff(&mut self, is_detached: bool, now: Instant) {
        let delay = match is_detached {
            true => self.backoff.next_delay_up_to(DETACHED_SYNC_INTERVAL_MAX),
            false => self.backoff.next_delay(),
        };
        self.due = Some(now + delay);
    }

    /// Records the current members. A new member triggers a sync round, because it may be returning
    /// from a partition. In a large cluster, only a few agents query the new member. That is
    /// enough, because the returning host sees all members as new and so starts a round itself.
    pub(super) fn update_members(&mut self, peers: Vec<Member>, rng: &mut Pcg64Mcg, now: Instant) {
        let current = BTreeSet::from_iter(peers.into_iter().map(|member| member.name));
        let new = BTreeSet::from_iter(current.difference(&self.known).cloned());
        if !new.is_empty()
            && rng.random_range(0..current.len()) < new.len() * PEERS_PER_URGENT_ROUND
        {
            self.new.extend(new);
            self.schedule_now(now);
        }
        self.new.retain(|name| current.contains(name));
        self.known = current;
    }

    /// Returns the peers for this round: new members first, then random ones.
    pub(super) fn choose_peers(
        &mut self,
        mut peers: Vec<Member>,
        rng: &mut Pcg64Mcg,
    ) -> Vec<Member> {
        let new = std::mem::take(&mut self.new);
        if self.known.is_empty() {
            self.known = peers.iter().map(|member| member.name.clone()).collect();
        }
        peers.shuffle(rng);
        peers.sort_by_key(|member| !new.contains(&member.name));
        peers.truncate(match std::mem::take(&mut self.is_urgent) {
            true => PEERS_PER_URGENT_ROUND,
            false => PEERS_PER_ROUTINE_ROUND,
        });
        peers
    }
}
