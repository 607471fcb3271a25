//! Cluster identities: random IDs that keep clusters with the same name apart. Go memberlist has
//! none, so one datagram to a reused address merges two clusters permanently.
//!
//! Each member announces its cluster's identity in its metadata, as a [`ClusterAffiliation`]. A
//! node without a stored identity adopts the first one that it sees. If no member has one, the
//! member with the lowest name generates it, once all its seeds have joined or a timeout has
//! passed. Until then, groups that contact each other merge, so hosts may start in any order.
//!
//! Clusters with different identities never merge, because no setting could separate them again. A
//! single node can still move to the cluster of its seeds; see the `seed_choice` module. The
//! `admission` module rejects all other contact between clusters.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt;

use super::cluster_id::{ClusterAffiliation, ClusterId};
use super::membership::BroadcastTiming;
use super::table::MemberEntry;
use super::timers::Timer;
use super::{Event, LEAVE_RECIPIENTS_MAX, Member, Node};
use crate::wire::message::{Alive, FailureReport, Message, NodeState};

/// A cluster identity is generated only after no new member has joined for this long. The delay is
/// two probe intervals, so that an existing cluster that still lists this node has time to contact
/// it.
const CLUSTER_ID_CREATION_DELAY: Duration = Duration::from_secs(2);
/// How long after startup a node waits for missing seeds before it generates a cluster identity
/// without them.
const MISSING_SEEDS_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for the application to drop the data of the old cluster before this node joins the new one.
const CLUSTER_SWITCH_DELAY: Duration = Duration::from_millis(300);

/// The local node's cluster identity, and the foreign or banned nodes whose messages it rejects.
#[derive(Debug, Default)]
pub(super) struct ClusterIdentityState {
    /// This node's cluster ID and seed hash; `None` if cluster identities are disabled.
    pub(super) own: Option<ClusterAffiliation>,
    /// Time until which this node waits for missing seeds ([`MISSING_SEEDS_TIMEOUT`]); `None`
    /// after a start with a stored identity.
    pub(super) forming_until: Option<Instant>,
    /// Addresses in other clusters, with the time until which their messages are dropped.
    pub(super) outsiders: BTreeMap<SocketAddr, Instant>,
    /// Byte strings that identify banned nodes by their metadata.
    pub(super) banned: Vec<Bytes>,
    /// Time of the last exchange with a member that did not know this node.
    pub(super) last_introduction: Option<Instant>,
}

impl Node {
    /// Identity of the cluster, once it is known.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.own?.cluster
    }

    pub(super) fn decode_affiliation(&self, meta: &[u8]) -> Option<ClusterAffiliation> {
        (self.config.affiliation_codec?.read)(meta)
    }

    pub(super) fn init_cluster_identity(&mut self, now: Instant) {
        self.identity.own = self.decode_affiliation(&self.config.meta);
        self.identity.forming_until = self
            .cluster_id()
            .is_none()
            .then(|| now + MISSING_SEEDS_TIMEOUT);
        self.postpone_cluster_id(now);
    }

    pub(super) fn is_cluster_forming(&self, now: Instant) -> bool {
        self.identity.forming_until.is_some_and(|until| now < until)
    }

    pub(super) fn postpone_cluster_id(&mut self, now: Instant) {
        if self.identity.own.is_some_and(|own| own.cluster.is_none()) {
            self.timers
                .arm(Timer::CreateClusterId, now + CLUSTER_ID_CREATION_DELAY);
        }
    }

    /// Generates the cluster identity if this node is responsible for it. Otherwise tries again
    /// later.
    pub(super) fn try_create_cluster_id(&mut self, now: Instant) {
        let peers = self.live_peer_count();
        let is_complete = if self.is_cluster_forming(now) {
            peers > 0 && self.all_seeds_are_live()
        } else {
            peers > 0 || self.all_seeds_are_live()
        };
        // Require a majority, so that only one side of a partition generates an identity.
        let has_majority = || {
            let lost = self.lost_members(now);
            lost.iter().filter(|member| !member.has_left).count() <= peers
        };
        let precedes = |entry: &MemberEntry| {
            entry.is_live()
                && entry.name < self.config.name
                && self.decode_affiliation(&entry.meta).is_some()
        };
        if is_complete && !self.table.iter().any(precedes) && has_majority() {
            let cluster = ClusterId(self.rng.random());
            self.adopt_cluster_id(cluster);
        }
        self.postpone_cluster_id(now);
    }

    /// Adopts the identity `cluster` and announces it.
    pub(super) fn adopt_cluster_id(&mut self, cluster: ClusterId) {
        let (Some(codec), Some(own)) = (self.config.affiliation_codec, &mut self.identity.own)
        else {
            return;
        };
        let Some(entry) = self.table.find_mut(&self.config.name) else {
            return;
        };
        if self.leaving {
            return;
        }
        own.cluster = Some(cluster);
        self.config.meta = (codec.write)(&self.config.meta, *own);
        entry.update_from_alive(&Alive {
            meta: self.config.meta.clone(),
            ..entry.to_alive_message()
        });
        self.incarnation = self.incarnation.saturating_add(1);
        self.members_version += 1;
        self.timers.cancel(&Timer::CreateClusterId);
        self.queue_own_alive_message(BroadcastTiming::Immediate);
    }

    /// Leaves the current cluster, forgets its members, and joins the seeds as a member of
    /// `cluster`.
    pub(super) fn move_to_cluster(&mut self, now: Instant, cluster: ClusterId) {
        let leave = FailureReport::leave(&self.config.name, self.incarnation);
        let leave = [self.encode_for_own_cluster(&Message::Dead(leave))];
        for target in self.sample_live_members(LEAVE_RECIPIENTS_MAX) {
            self.send_datagram(target.to, &leave, target.crc);
        }
        for entry in std::mem::take(&mut self.table).iter() {
            if entry.name == self.config.name {
                let own = MemberEntry::new(entry.to_alive_message(), now);
                self.table.insert(own, &mut self.rng);
            } else if entry.is_live() {
                self.mark_foreign_addresses(now, [entry.addr()]);
                self.udp_paths.forget_member(&entry.name);
                self.cancel_suspicion(&entry.name);
                self.events.push_back(Event::Left(Member {
                    state: NodeState::Left,
                    ..entry.to_member()
                }));
            }
        }
        self.abandon_probe();
        self.rate_limits.clear();
        self.rejoin.forget_all_but_seeds();
        self.clear_broadcast_queues();
        self.adopt_cluster_id(cluster);
        self.timers
            .arm(Timer::JoinSeeds, now + CLUSTER_SWITCH_DELAY);
    }
}
