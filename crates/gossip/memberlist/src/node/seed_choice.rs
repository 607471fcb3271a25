//! Chooses a cluster when a seed belongs to a different cluster than this node.
//!
//! A node moves to the cluster of its seeds. If the seeds are in different clusters, these rules
//! apply in order:
//!
//! 1. Prefer clusters with a *matching* seed: one that has the same seed list as this node. The
//!    address of any other seed may have been reused by an unrelated host.
//! 2. Among those, prefer a cluster in which all seeds match, then the lowest cluster ID. So all
//!    nodes with this seed list make the same choice.
//! 3. Otherwise prefer the cluster with the most seeds, then the current cluster.
//!
//! A seed may move to another cluster after an operator has given that seed a new seed list. A
//! running node does not follow it. So a configuration error on one host moves only that host.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::cluster_id::{ClusterAffiliation, ClusterId};
use super::table::MemberEntry;
use super::timers::Timer;
use super::{Member, Node, StreamRequest};
use crate::wire::message::{Alive, NodeState, PushPullEntry, socket_addr};

/// Delay before choosing a cluster, so that the other seeds can reply.
///
/// Random jitter of up to twice this delay is added. Without the jitter, two nodes that are each
/// other's seeds could move to each other's cluster at the same time.
const CLUSTER_SELECTION_DELAY: Duration = Duration::from_millis(400);
/// Maximum age of a seed's reply that can still cause a move to its cluster.
const SEED_REPLY_TTL: Duration = Duration::from_secs(3);

/// What this node knows about the node at a seed address.
#[derive(Debug, Default)]
pub(super) struct SeedInfo {
    /// Name of the node at the seed address. It identifies the seed in the member table, where the
    /// seed may be listed under a different, advertised address.
    name: Option<String>,
    /// Hash of the seed's own seed list, from its last reply. `seeds_as_member` is the same hash
    /// from when the seed was first seen as a member.
    seeds: Option<u32>,
    seeds_as_member: Option<u32>,
    /// If the seed's last reply came from another cluster: that cluster's ID, and the time of the
    /// reply.
    elsewhere: Option<(ClusterId, Instant)>,
}

/// The number of seeds that belong to one cluster, and whether this node may choose that cluster.
#[derive(Debug, Default)]
struct ClusterSeedCounts {
    /// Number of the cluster's seeds that are configured with the same seed list as this node.
    /// `others` counts its remaining seeds.
    alike: usize,
    others: usize,
    is_eligible: bool,
}

impl Node {
    /// Returns the table entry of the live member at a seed's address.
    fn live_member_for_seed(&self, address: SocketAddr, seed: &SeedInfo) -> Option<&MemberEntry> {
        let name = seed.name.as_ref().filter(|_| seed.elsewhere.is_none());
        let mut live = self.table.iter().filter(|entry| entry.is_live());
        live.find(|entry| entry.addr() == address || Some(&entry.name) == name)
    }

    /// Seeds that are not live members.
    pub(super) fn missing_seeds(&self) -> impl Iterator<Item = SocketAddr> {
        let seeds = self.rejoin.seeds.iter();
        let missing =
            seeds.filter(|(address, seed)| self.live_member_for_seed(**address, seed).is_none());
        missing.map(|(address, _)| *address)
    }

    /// Whether all configured seeds are resolved and are live members.
    pub(super) fn all_seeds_are_live(&self) -> bool {
        let has_none = self.identity.own.is_some_and(|own| own.seeds == 0);
        (has_none || !self.rejoin.seeds.is_empty()) && self.missing_seeds().next().is_none()
    }

    pub(super) fn join_missing_seeds(&mut self) {
        let missing = self.missing_seeds().filter(|_| !self.leaving);
        let requests: Vec<_> = missing.map(StreamRequest::join).collect();
        self.requests.extend(requests);
    }

    /// Records the name, seed list and cluster in a state exchange reply, if `from` is a seed.
    pub(super) fn record_seed_reply(
        &mut self,
        now: Instant,
        from: SocketAddr,
        sender: &PushPullEntry,
        cluster: Option<ClusterId>,
    ) {
        let other = cluster.filter(|_| cluster != self.cluster_id());
        let theirs = self.decode_affiliation(&sender.meta);
        let Some(seed) = self.rejoin.seeds.get_mut(&from) else {
            return;
        };
        seed.name = theirs.map(|_| sender.name.clone());
        seed.seeds = theirs.map(|theirs| theirs.seeds);
        seed.elsewhere = other.map(|cluster| (cluster, now));
        if other.is_some() {
            let delay =
                CLUSTER_SELECTION_DELAY + self.random_duration_below(2 * CLUSTER_SELECTION_DELAY);
            self.timers
                .arm_no_later_than(Timer::ClusterChoice, now + delay);
        } else {
            seed.seeds_as_member = seed.seeds_as_member.or(seed.seeds);
        }
    }

    /// If a new member is a seed, records the hash of its seed list.
    pub(super) fn record_seed_hash(&mut self, alive: &Alive) {
        let seeds = self
            .decode_affiliation(&alive.meta)
            .map(|theirs| theirs.seeds);
        if let Some(seed) = self
            .rejoin
            .seeds
            .get_mut(&socket_addr(alive.addr, alive.port))
        {
            seed.seeds_as_member = seed.seeds_as_member.or(seeds);
        }
    }

    /// Schedules contact with the missing seeds after a member has left. That member may be a seed
    /// that moved to another cluster, or may have followed one there.
    pub(super) fn retry_seeds_after_leave(&mut self, now: Instant, member: &Member) {
        if member.state == NodeState::Left && self.decode_affiliation(&member.meta).is_some() {
            self.timers
                .arm_no_later_than(Timer::JoinSeeds, now + CLUSTER_SELECTION_DELAY);
        }
    }

    /// Moves this node to the cluster that its seeds belong to. If they disagree, the rules in the
    /// module documentation decide.
    pub(super) fn move_to_cluster_of_seeds(&mut self, now: Instant) {
        let (Some(own), Some(present)) = (self.identity.own, self.cluster_id()) else {
            return;
        };
        let mut clusters = BTreeMap::<ClusterId, ClusterSeedCounts>::new();
        for (address, seed) in &self.rejoin.seeds {
            let entry = self.live_member_for_seed(*address, seed);
            let (cluster, seeds, is_eligible) = match (
                entry.map(|entry| self.decode_affiliation(&entry.meta)),
                seed.elsewhere,
            ) {
                (Some(Some(theirs)), _) => (present, Some(theirs.seeds), true),
                (_, Some((cluster, at))) => {
                    let was_moved = seed.seeds_as_member.zip(seed.seeds);
                    let was_moved =
                        was_moved.is_some_and(|(old, new)| ![old, own.seeds, 0].contains(&new));
                    (cluster, seed.seeds, !was_moved && now < at + SEED_REPLY_TTL)
                }
                (Some(None), None) => (present, None, true),
                (None, None) => continue,
            };
            let votes = clusters.entry(cluster).or_default();
            votes.is_eligible |= is_eligible;
            if seeds == Some(own.seeds) {
                votes.alike += 1;
            } else {
                votes.others += 1;
            }
        }
        let eligible = clusters.into_iter().filter(|(_, votes)| votes.is_eligible);
        let elected = eligible.max_by_key(|(cluster, votes)| {
            let by_alike = (votes.alike > 0).then_some((votes.others == 0, Reverse(*cluster)));
            (by_alike, votes.others, *cluster == present)
        });
        if let Some((cluster, _)) =
            elected.filter(|(cluster, _)| *cluster != present && !self.leaving)
        {
            self.move_to_cluster(now, cluster);
        }
    }

    /// Moves this node into the cluster of a joining node, if that cluster is larger and has this
    /// node as its only seed. `members` is the size of the joiner's cluster.
    ///
    /// This case arises when this node has lost its state and created a new cluster before its old
    /// cluster found it. If this node did not move back, all members of the old cluster would have
    /// to follow their seed into the new one.
    pub(super) fn move_to_larger_cluster(
        &mut self,
        now: Instant,
        joiner: ClusterAffiliation,
        members: usize,
    ) {
        let own_address = SocketAddr::new(self.config.advertise, self.config.advertised_port());
        if let (Some(own), Some(theirs)) = (self.identity.own, joiner.cluster)
            && own.cluster.is_some_and(|ours| ours != theirs)
            && own.seeds == joiner.seeds
            && self.rejoin.seeds.keys().eq([&own_address])
            && self.is_cluster_forming(now)
            && members > self.live_peer_count() + 1
        {
            self.move_to_cluster(now, theirs);
        }
    }
}
