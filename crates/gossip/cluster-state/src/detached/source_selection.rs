//! Selects the member that a host polls for catalog changes while gossip cannot reach that host.
//! Pure.

use std::net::SocketAddr;

use catalog::MemberImplementation;
use memberlist::Member;
use rand::{Rng, seq::IndexedRandom as _};

use crate::member_meta;

/// How changes can be fetched from a member, best method first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FetchProtocol {
    /// An agent with a [`crate::detached::change_feed`].
    Feed,

    /// A Go Sidecar, or a seed of unknown kind.
    WholeState,
}

/// A host that can be polled for catalog changes: its gossip address and the protocol that it
/// supports.
pub type SourceCandidate = (SocketAddr, FetchProtocol);

/// The members that can be polled for catalog changes.
#[derive(Debug)]
pub struct SourceCandidates {
    all: Vec<SourceCandidate>,
    suitable: Vec<SourceCandidate>,
}

impl SourceCandidates {
    /// Collects the members other than this host (`us`). If any of them are in `preferred`, only
    /// those count as suitable sources.
    pub fn new(us: &str, members: &[Member], preferred: &[SocketAddr]) -> Self {
        let others = members.iter().filter(|member| member.name != us);
        let all = Vec::from_iter(others.filter_map(|member| {
            let protocol = match member_meta::software_kind(&member.meta) {
                MemberImplementation::Ours => FetchProtocol::Feed,
                MemberImplementation::Go => FetchProtocol::WholeState,
                MemberImplementation::Foreign => return None,
            };
            Some((member.addr, protocol))
        }));
        let is_preferred = |(address, _): &SourceCandidate| preferred.contains(address);
        let mut suitable = all.clone();
        if all.iter().any(is_preferred) {
            suitable.retain(is_preferred);
        }
        Self { all, suitable }
    }
}

/// Selects the *source*, the member that this host polls for catalog changes, based on the sources
/// used so far.
#[derive(Debug, Default)]
pub struct SourceSelector {
    last: Option<SocketAddr>,
    /// Number of sources selected since the last reply.
    attempts: u32,
    /// The largest member list that the current source has reported.
    known: Vec<SourceCandidate>,
    /// The member to poll next. It is set when the previously polled member has lost contact with
    /// much of the cluster, and is one of the members that it lost.
    next_source: Option<SourceCandidate>,
}

impl SourceSelector {
    /// Chooses a random member with the best fetch protocol, other than the last one used. After
    /// several failures in a row, all members and the seeds are candidates, since the member table
    /// may be outdated.
    pub fn choose(
        &mut self,
        members: SourceCandidates,
        seeds: &[SocketAddr],
        rng: &mut impl Rng,
    ) -> Option<SourceCandidate> {
        self.attempts = self.attempts.saturating_add(1);
        // Try a member that has vanished from the member list of the previously polled host. Clear
        // `known`, so that the new host's member list is not compared with the old one. Otherwise
        // this host would alternate between the halves of a split cluster.
        if let Some(witness) = self.next_source.take() {
            self.known.clear();
            self.last = Some(witness.0);
            return Some(witness);
        }
        self.known.clone_from(&members.all);
        let mut candidates = members.all;
        if self.attempts > 2 || candidates.is_empty() {
            for address in seeds.iter().copied().chain(self.last) {
                if candidates.iter().all(|(known, _)| *known != address) {
                    candidates.push((address, FetchProtocol::WholeState));
                }
            }
        } else {
            candidates = members.suitable;
            let best = candidates.iter().map(|(_, protocol)| *protocol).min();
            candidates.retain(|(_, protocol)| Some(*protocol) == best);
        }
        if candidates.len() > 1 {
            candidates.retain(|(address, _)| Some(*address) != self.last);
        }
        let chosen = *candidates.choose(rng)?;
        self.last = Some(chosen.0);
        Some(chosen)
    }

    /// Returns whether to keep polling the member `source`, judging by the member list after its
    /// latest reply.
    pub fn should_keep_source(
        &mut self,
        source: SourceCandidate,
        members: SourceCandidates,
        rng: &mut impl Rng,
    ) -> bool {
        self.attempts = 1;
        if has_better_source(source, &members.suitable) {
            return false;
        }
        if 2 * members.all.len() <= self.known.len() {
            // The polled member has lost at least half of the members that it knew, so it may
            // itself be cut off or expelled. Switch to one of the members that it lost.
            self.known.retain(|member| !members.all.contains(member));
            self.next_source = self.known.choose(rng).copied();
        } else if members.all.len() >= self.known.len() {
            self.known = members.all;
        }
        self.next_source.is_none()
    }
}

/// Whether this host should switch from the member that it polls to one of `members`. It should if
/// one of them supports a better fetch protocol, or if the polled member is not among them.
fn has_better_source((address, protocol): SourceCandidate, members: &[SourceCandidate]) -> bool {
    let is_missing = members.iter().all(|(other, _)| *other != address);
    let mut protocols = members.iter().map(|(_, protocol)| *protocol);
    protocols.any(|other| is_missing || other < protocol)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn member(number: u8, protocol: FetchProtocol) -> SourceCandidate {
        (([10, 0, 0, number], 7946).into(), protocol)
    }

    fn members(count: u8) -> SourceCandidates {
        let all = Vec::from_iter((0..count).map(|number| member(number, FetchProtocol::Feed)));
        let suitable = all.clone();
        SourceCandidates { all, suitable }
    }

    #[test]
    fn source_that_loses_half_of_the_members_is_doubted() {
        let rng = &mut rand_pcg::Pcg64Mcg::seed_from_u64(1);
        let mut choice = SourceSelector::default();
        let source = choice.choose(members(1), &[], rng).unwrap();
        let kept = [1, 4, 3, 2].map(|count| choice.should_keep_source(source, members(count), rng));
        assert_eq!(kept, [true, true, true, false]);
        let witness = choice.choose(members(2), &[], rng).unwrap();
        assert!(members(4).all[2..].contains(&witness));
    }

    #[test]
    fn source_yields_to_a_better_protocol_and_after_it_has_left() {
        assert!(!has_better_source(
            member(0, FetchProtocol::Feed),
            &members(2).all
        ));
        assert!(has_better_source(
            member(0, FetchProtocol::WholeState),
            &members(2).all
        ));
        assert!(has_better_source(
            member(9, FetchProtocol::Feed),
            &members(2).all
        ));
        assert!(!has_better_source(member(9, FetchProtocol::Feed), &[]));
    }
}
