//! Retries failed members and seeds, so that a cluster heals after a partition of any length. Go
//! memberlist never contacts a member again once it has reaped it.
//!
//! The *candidates* for a retry are the seeds that are not live members, and all members that died
//! within [`FAILED_MEMBER_TTL`], even if reaped. Members that left gracefully are remembered, but
//! not retried.
//!
//! In each interval, about [`ATTEMPTS_PER_CANDIDATE`] members contact each candidate,
//! whatever the cluster size. No member contacts more than [`ATTEMPTS_PER_TICK_MAX`]
//! candidates. The interval has no backoff, because a host that is gone for good must not delay the
//! retries of the others.
//!
//! A failed member's address may belong to another host by now. So the member is first pinged by
//! name over TCP, and states are exchanged only after its ack. That exchange also checks the
//! cluster's name and identity.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::SliceRandom;

use super::seed_choice::SeedInfo;
use super::table::MemberEntry;
use super::timers::Timer;
use super::{Node, StreamRequest};
use crate::wire::message::{NodeState, Ping};

/// Average number of members that contact a failed member or missing seed per rejoin interval.
const ATTEMPTS_PER_CANDIDATE: f64 = 3.0;
/// Maximum number of failed members and missing seeds that one member contacts per rejoin interval.
const ATTEMPTS_PER_TICK_MAX: usize = 3;
/// Initial retry backoff while no other member is known. Doubles up to the rejoin interval.
const ISOLATED_DELAY_MIN: Duration = Duration::from_secs(2);
/// Timeout for the TCP ping to a failed member. It leaves time for Linux to retransmit a lost SYN,
/// which it does after 1 s.
const LOST_MEMBER_PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of seeds.
const SEEDS_MAX: usize = 256;
/// Maximum number of reaped members remembered, each for `FAILED_MEMBER_TTL` after its death.
const REAPED_MEMBERS_MAX: usize = 256;
const FAILED_MEMBER_TTL: Duration = Duration::from_secs(3 * 24 * 60 * 60);
/// How long to keep retrying a member that was alive when the previous run of this process ended.
/// The period starts once this node has found any other member. It is short, because the retried
/// member may have left while this node was down.
const PREVIOUS_RUN_RETRY_PERIOD: Duration = Duration::from_secs(600);

/// A member that has failed, left, or not been seen since a restart, and that may return.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostMember {
    /// The member's name. Only a node with this name is accepted at the address.
    pub name: String,
    /// The member's last known address.
    pub addr: SocketAddr,
    /// Time since the member failed or left; `None` if it was alive when the previous run of this
    /// process ended.
    pub failed: Option<Duration>,
    /// Whether the member left gracefully. If so, it is not contacted.
    pub has_left: bool,
}

/// The address and expiry time of a failed or departed member that is no longer in the member
/// table.
#[derive(Debug, Clone, Copy)]
struct ReapedMember {
    addr: SocketAddr,
    until: Instant,
    /// Whether the member was alive when the previous run of this process ended.
    was_live: bool,
    has_left: bool,
}

/// The seeds and failed members through which lost parts of the cluster may be found again.
#[derive(Debug, Default)]
pub(super) struct RejoinState {
    pub(super) seeds: BTreeMap<SocketAddr, SeedInfo>,
    /// Members that have failed or left and may return, by name. None of them is a live member of
    /// the table.
    failed: BTreeMap<String, ReapedMember>,
    /// Failed members pinged in the latest attempt, by sequence number.
    pinged: BTreeMap<u32, SocketAddr>,
    /// Number of rejoin attempts since this node lost its last live peer.
    attempts_alone: u32,
}

impl RejoinState {
    /// Removes a member from the list of failed and departed members, because it has joined again.
    pub(super) fn forget_lost_member(&mut self, name: &str) {
        self.failed.remove(name);
    }

    /// Last address of a lost member.
    pub(super) fn lost_member_address(&self, name: &str) -> Option<SocketAddr> {
        self.failed.get(name).map(|failed| failed.addr)
    }

    /// Forgets everything but the addresses of the seeds.
    pub(super) fn forget_all_but_seeds(&mut self) {
        let seeds = self
            .seeds
            .keys()
            .map(|address| (*address, SeedInfo::default()));
        *self = Self {
            seeds: seeds.collect(),
            ..Self::default()
        };
    }

    /// Remembers a member that died or left at the time `at`.
    pub(super) fn remember_lost_member(
        &mut self,
        name: &str,
        addr: SocketAddr,
        state: NodeState,
        at: Instant,
    ) {
        let failed = ReapedMember {
            addr,
            until: at + FAILED_MEMBER_TTL,
            was_live: false,
            has_left: state == NodeState::Left,
        };
        self.insert_lost_member(name.to_owned(), failed);
    }

    /// Forgets the members that were lost too long ago.
    pub(super) fn forget_expired_members(&mut self, now: Instant) {
        self.failed.retain(|_, failed| failed.until > now);
    }

    fn insert_lost_member(&mut self, name: String, failed: ReapedMember) {
        self.failed.insert(name, failed);
        if self.failed.len() > REAPED_MEMBERS_MAX {
            let failed = self.failed.iter();
            // Evict members that left gracefully first. Failed members are worth keeping, because
            // they are still retried.
            let oldest = failed.min_by_key(|(_, member)| (!member.has_left, member.until));
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                self.failed.remove(&oldest);
            }
        }
    }
}

/// A member or seed to contact.
#[derive(Debug)]
enum RejoinCandidate {
    Seed(SocketAddr),
    Failed(String, SocketAddr),
}

impl Node {
    /// Adds seeds: addresses that are retried in order to find the cluster again. This does not
    /// join them; to join now, the caller must also exchange states with each.
    pub fn add_seeds(&mut self, now: Instant, seeds: &[SocketAddr]) {
        self.advance_clock(now);
        for seed in seeds {
            if self.rejoin.seeds.len() < SEEDS_MAX {
                self.rejoin.seeds.entry(*seed).or_default();
            }
        }
        self.arm_rejoin_timer(now);
    }

    /// Addresses of the seeds.
    pub fn seeds(&self) -> Vec<SocketAddr> {
        self.rejoin.seeds.keys().copied().collect()
    }

    /// Replaces the seeds. If this node is itself a seed, the caller must include its advertised
    /// address in `seeds`.
    pub fn set_seeds(&mut self, now: Instant, seeds: &[SocketAddr]) {
        self.rejoin
            .seeds
            .retain(|address, _| seeds.contains(address));
        self.add_seeds(now, seeds);
    }

    /// Adds members remembered from an earlier run of this process. They are retried like members
    /// that fail in this run. If this node has no peers, the retries start at once.
    pub fn add_lost_members(&mut self, now: Instant, lost: Vec<LostMember>) {
        self.advance_clock(now);
        for LostMember {
            name,
            addr,
            failed,
            has_left,
        } in lost
        {
            let is_known = self.table.find(&name).is_some();
            let left = FAILED_MEMBER_TTL.checked_sub(failed.unwrap_or_default());
            if let Some(left) = left.filter(|_| !is_known) {
                let failed = ReapedMember {
                    addr,
                    until: now + left,
                    was_live: failed.is_none(),
                    has_left,
                };
                self.rejoin.insert_lost_member(name, failed);
            }
        }
        if !self.rejoin.failed.is_empty() && !self.config.rejoin_interval.is_zero() {
            if self.live_peer_count() == 0 {
                self.timers.arm_no_later_than(Timer::Rejoin, now);
            } else {
                self.arm_rejoin_timer(now);
            }
        }
    }

    /// Lost members, ordered by name.
    pub fn lost_members(&self, now: Instant) -> Vec<LostMember> {
        let reaped = self.rejoin.failed.iter().map(|(name, member)| {
            let left = member.until.saturating_duration_since(now);
            LostMember {
                name: name.clone(),
                addr: member.addr,
                failed: (!member.was_live).then(|| FAILED_MEMBER_TTL.saturating_sub(left)),
                has_left: member.has_left,
            }
        });
        let us = &self.config.name;
        let gone = self.table.iter();
        let gone = gone.filter(|entry| !entry.is_live() && entry.name != *us);
        let gone = gone.map(|entry| LostMember {
            name: entry.name.clone(),
            addr: entry.addr(),
            failed: Some(now.saturating_duration_since(entry.state_change)),
            has_left: entry.state == NodeState::Left,
        });
        let mut lost: Vec<LostMember> = reaped.chain(gone).collect();
        lost.sort_by(|a, b| a.name.cmp(&b.name));
        lost
    }

    fn dead_entries(&self) -> impl Iterator<Item = &MemberEntry> {
        let entries = self.table.iter();
        entries.filter(|entry| entry.state == NodeState::Dead)
    }

    /// Cleans up after a member has been reaped from the table: drops its queued broadcast and its
    /// rate limits, and remembers it as a former member that may return.
    pub(super) fn handle_reaped_member(&mut self, entry: &MemberEntry) {
        self.membership_queue.remove(&entry.name);
        self.rate_limits.remove(&entry.name);
        self.rejoin.remember_lost_member(
            &entry.name,
            entry.addr(),
            entry.state,
            entry.state_change,
        );
    }

    pub(super) fn live_peer_count(&self) -> usize {
        let us = &self.config.name;
        let others = self.table.iter().filter(|entry| entry.name != *us);
        others.filter(|entry| entry.is_live()).count()
    }

    /// Schedules the next rejoin attempt. An attempt that is already scheduled for an earlier time
    /// is kept, so that an application that sets its seeds frequently cannot postpone the attempts
    /// forever.
    pub(super) fn arm_rejoin_timer(&mut self, now: Instant) {
        let interval = self.config.rejoin_interval;
        if interval.is_zero() {
            return;
        }
        let delay = if self.live_peer_count() > 0 {
            self.rejoin.attempts_alone = 0;
            interval
        } else {
            let doublings = self.rejoin.attempts_alone.min(16);
            ISOLATED_DELAY_MIN
                .saturating_mul(1 << doublings)
                .min(interval)
        };
        let jitter = self.rng.random_range(0.8..=1.2);
        self.timers
            .arm_no_later_than(Timer::Rejoin, now + delay.mul_f64(jitter));
    }

    pub(super) fn retry_lost_and_seeds(&mut self, now: Instant) {
        if self.leaving || self.is_detached {
            return;
        }
        self.rejoin.attempts_alone += 1;
        self.rejoin.pinged.clear();
        if self.live_peer_count() > 0 {
            for failed in self
                .rejoin
                .failed
                .values_mut()
                .filter(|member| member.was_live)
            {
                failed.until = failed.until.min(now + PREVIOUS_RUN_RETRY_PERIOD);
            }
        }
        self.rejoin.forget_expired_members(now);
        self.identity.outsiders.retain(|_, until| *until > now);
        let mut candidates = self.rejoin_candidates();
        // Spread the retries evenly over the live members: `share` is the number of candidates that
        // this node contacts. It is rounded up or down at random, so that the average is right.
        let share =
            ATTEMPTS_PER_CANDIDATE * candidates.len() as f64 / (self.live_peer_count() + 1) as f64;
        let targets = (share + self.rng.random::<f64>()) as usize;
        candidates.shuffle(&mut self.rng);
        for candidate in candidates
            .into_iter()
            .take(targets.min(ATTEMPTS_PER_TICK_MAX))
        {
            self.counters.rejoin_attempts += 1;
            self.contact_rejoin_candidate(now, candidate);
        }
        self.arm_rejoin_timer(now);
    }

    fn rejoin_candidates(&self) -> Vec<RejoinCandidate> {
        let reaped = self.rejoin.failed.iter();
        let reaped = reaped.filter(|(_, failed)| !failed.has_left);
        let reaped =
            reaped.map(|(name, failed)| RejoinCandidate::Failed(name.clone(), failed.addr));
        let dead = self.dead_entries();
        let dead = dead.map(|entry| RejoinCandidate::Failed(entry.name.clone(), entry.addr()));
        let seeds = self.missing_seeds().map(RejoinCandidate::Seed);
        seeds.chain(reaped).chain(dead).collect()
    }

    fn contact_rejoin_candidate(&mut self, now: Instant, candidate: RejoinCandidate) {
        match candidate {
            RejoinCandidate::Seed(to) => self.requests.push_back(StreamRequest::join(to)),
            RejoinCandidate::Failed(node, to) => {
                let seq_no = self.next_seq_no();
                self.rejoin.pinged.insert(seq_no, to);
                self.requests.push_back(StreamRequest::Ping {
                    to,
                    ping: Ping::new(seq_no, node),
                    deadline: now + LOST_MEMBER_PING_TIMEOUT,
                });
            }
        }
    }

    /// Exchanges states with a failed member that has acknowledged a ping. Returns whether the ack
    /// was expected.
    pub(super) fn handle_rejoin_ack(&mut self, seq_no: u32) -> bool {
        let Some(to) = self.rejoin.pinged.remove(&seq_no) else {
            return false;
        };
        self.requests.push_back(StreamRequest::PushPull {
            to,
            join: false,
            full: true,
        });
        true
    }
}
