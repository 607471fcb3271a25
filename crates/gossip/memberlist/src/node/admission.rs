//! Accepts or rejects member tables, alive messages and datagrams, depending on the sender's
//! cluster identity.
//!
//! | identities | join | other exchange |
//! | --- | --- | --- |
//! | equal | accepted | accepted |
//! | different | refused | refused |
//! | one side has none | accepted | accepted if the receiver recognises the cluster |
//!
//! Only alive messages and member tables carry a cluster identity; pings and other messages do not.
//! So the members listed in a refused table are remembered by address as *outsiders*, and their
//! messages are dropped. Their probes of this node then fail, and they remove it.
//!
//! When an unknown node pings this one, the ack carries this node's cluster identity. That makes
//! the sender exchange member tables at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::cluster_id::{ClusterAffiliation, ClusterId};
use super::membership::FailureReportSource;
use super::{Node, StreamRequest};
use crate::wire::message::{
    Ack, Alive, FailureReport, Message, MessageRef, NodeState, PushPull, PushPullEntry, socket_addr,
};

/// How long messages from a node of another cluster are dropped. This is long enough for that node
/// to declare the local node dead, and then to stop gossiping to it.
const FOREIGN_ADDRESS_TTL: Duration = Duration::from_secs(60);
/// Minimum interval between state exchanges with members that do not know this node. The limit
/// matters behind NAT, where no member recognises this node's source address.
const INTRODUCTION_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// The peer of a state exchange belongs to another cluster. Its state must not be merged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("it belongs to another cluster of the same name")]
pub struct OtherClusterError {
    /// Reply to send to the peer: only this node's row, which carries its cluster identity. If
    /// `None`, the connection is closed without a reply.
    pub reply: Option<PushPull>,
}

fn live_rows(table: &PushPull) -> impl Iterator<Item = &PushPullEntry> {
    let rows = table.nodes.iter();
    rows.filter(|row| matches!(row.state, NodeState::Alive | NodeState::Suspect))
}

fn address_of(row: &PushPullEntry) -> SocketAddr {
    socket_addr(row.addr, row.port)
}

impl Node {
    /// Checks that an incoming state exchange comes from this cluster. Call it before
    /// [`Node::local_push_pull_state`] and [`Node::merge_push_pull`].
    ///
    /// # Errors
    /// The peer belongs to another cluster.
    pub fn check_request_cluster(
        &mut self,
        now: Instant,
        table: &PushPull,
    ) -> Result<(), OtherClusterError> {
        // A node that supports cluster identities lists itself first in its table.
        let (Some(own), Some(sender)) = (self.identity.own, table.nodes.first()) else {
            return Ok(());
        };
        let clusters = self.cluster_ids_by_frequency(table);
        let has_one_side_none = own.cluster.is_none() || clusters.is_empty();
        if has_one_side_none && !table.join && !self.looks_like_own_cluster(now, own, sender, table)
        {
            self.mark_foreign_addresses(now, live_rows(table).map(address_of));
            return Err(OtherClusterError { reply: None });
        }
        if table.join
            && let Some(theirs) = self.decode_affiliation(&sender.meta)
        {
            self.move_to_larger_cluster(now, theirs, live_rows(table).count());
        }
        self.check_table_cluster(now, sender, table, &clusters)
    }

    /// Checks that the reply from `from` to a state exchange comes from this cluster. Call it
    /// before [`Node::merge_push_pull`].
    ///
    /// # Errors
    /// The peer belongs to another cluster. If it is a seed, this node may move there.
    pub fn check_reply_cluster(
        &mut self,
        now: Instant,
        from: SocketAddr,
        table: &PushPull,
    ) -> Result<(), OtherClusterError> {
        let (Some(_), Some(sender)) = (self.identity.own, table.nodes.first()) else {
            return Ok(());
        };
        let clusters = self.cluster_ids_by_frequency(table);
        let admitted = self.check_table_cluster(now, sender, table, &clusters);
        self.record_seed_reply(now, from, sender, clusters.first().copied());
        admitted
    }

    fn check_table_cluster(
        &mut self,
        now: Instant,
        sender: &PushPullEntry,
        table: &PushPull,
        clusters: &[ClusterId],
    ) -> Result<(), OtherClusterError> {
        match (self.cluster_id(), clusters.first()) {
            (None, Some(theirs)) => self.adopt_cluster_id(*theirs),
            (Some(ours), Some(_)) if !clusters.contains(&ours) => {
                self.mark_foreign_addresses(now, live_rows(table).map(address_of));
                // Do not reply to a peer that does not support cluster identities. It would not see
                // that the reply is from another cluster, and would merge it into its table.
                if self.decode_affiliation(&sender.meta).is_none() {
                    return Err(OtherClusterError { reply: None });
                }
                self.evict_member(now, &sender.name, address_of(sender));
                let own = self.table.find(&self.config.name);
                let reply = own.map(|entry| PushPull {
                    join: table.join,
                    nodes: vec![entry.to_push_pull_entry()],
                    ..PushPull::default()
                });
                return Err(OtherClusterError { reply });
            }
            _ => {}
        }
        for row in live_rows(table) {
            self.identity.outsiders.remove(&address_of(row));
        }
        Ok(())
    }

    /// Returns the cluster identities in a table, the most frequent first. Only peers that do not
    /// support identities list more than one.
    fn cluster_ids_by_frequency(&self, table: &PushPull) -> Vec<ClusterId> {
        let mut counts = BTreeMap::<ClusterId, usize>::new();
        for cluster in
            live_rows(table).filter_map(|row| self.decode_affiliation(&row.meta)?.cluster)
        {
            *counts.entry(cluster).or_default() += 1;
        }
        let mut clusters: Vec<ClusterId> = counts.keys().copied().collect();
        clusters.sort_by_key(|cluster| Reverse(counts[cluster]));
        clusters
    }

    /// Guesses whether a peer's member table comes from this node's cluster. Used when this node or
    /// the peer has no cluster ID to compare.
    fn looks_like_own_cluster(
        &self,
        now: Instant,
        own: ClusterAffiliation,
        sender: &PushPullEntry,
        table: &PushPull,
    ) -> bool {
        let seeds_of = |meta: &[u8]| self.decode_affiliation(meta).map(|theirs| theirs.seeds);
        let is_common_member = |row: &PushPullEntry| match self.table.find(&row.name) {
            _ if row.name == self.config.name => false,
            Some(entry) => match (seeds_of(&entry.meta), seeds_of(&row.meta)) {
                (Some(ours), Some(listed)) => ours == listed,
                _ => entry.addr() == address_of(row),
            },
            None => self
                .rejoin
                .lost_member_address(&row.name)
                .is_some_and(|address| {
                    address == address_of(row) || seeds_of(&row.meta) == Some(own.seeds)
                }),
        };
        // After a restart without stored state, this node knows no members. It can then recognise
        // its cluster only by comparing the hashes of the seed lists.
        let has_own_settings = |row: &PushPullEntry| match seeds_of(&row.meta) {
            seeds if row.name == self.config.name => seeds.is_none_or(|seeds| seeds == own.seeds),
            seeds => own.seeds != 0 && seeds == Some(own.seeds),
        };
        live_rows(table).any(is_common_member)
            || !self.is_other_cluster_address(now, address_of(sender))
                && (seeds_of(&sender.meta).is_none()
                    || own.cluster.is_none() && table.nodes.iter().any(has_own_settings))
    }

    /// Returns whether another node's alive message may be applied to the member table. This has
    /// side effects: the local node may adopt the sender's cluster identity, or evict the sender if
    /// it has moved to another cluster.
    pub(super) fn admit_or_evict(&mut self, now: Instant, alive: &Alive) -> bool {
        if self.metadata_has_ban_marker(&alive.meta) {
            return false;
        }
        let address = socket_addr(alive.addr, alive.port);
        let theirs = self
            .identity
            .own
            .and_then(|_| self.decode_affiliation(&alive.meta));
        let Some(ClusterAffiliation {
            cluster: Some(cluster),
            seeds,
        }) = theirs
        else {
            return true;
        };
        if self.cluster_id() == Some(cluster) {
            self.identity.outsiders.remove(&address);
            return true;
        }
        let existing = self.table.find(&alive.node);
        let existing = existing
            .filter(|entry| entry.addr() == address && entry.incarnation < alive.incarnation);
        if self.cluster_id().is_some() {
            if existing.is_some() {
                self.evict_member(now, &alive.node, address);
            }
            return false;
        }
        // This node has no cluster identity yet. Adopt the identity in the alive message only if
        // the sender's seed list is unchanged. A member whose seeds have changed may have moved to
        // another cluster.
        let before = existing.and_then(|entry| self.decode_affiliation(&entry.meta));
        let has_stayed = before.is_some_and(|before| before.seeds == seeds);
        if has_stayed {
            self.adopt_cluster_id(cluster);
        }
        self.postpone_cluster_id(now);
        has_stayed
    }

    /// Removes the members whose metadata contains one of the byte strings in `meta_patterns`, and
    /// rejects them from now on. Replaces the previous ban list.
    pub fn set_banned_meta_patterns(&mut self, now: Instant, meta_patterns: Vec<Bytes>) {
        self.identity.banned = meta_patterns;
        let banned = self
            .table
            .iter()
            .filter(|entry| self.metadata_has_ban_marker(&entry.meta));
        let banned = Vec::from_iter(banned.map(|entry| (entry.name.clone(), entry.addr())));
        for (name, address) in banned {
            self.evict_member(now, &name, address);
        }
    }

    /// Whether `meta` contains one of the byte strings that identify banned nodes. `meta` may be a
    /// member's metadata, or a request that repeats part of it.
    pub fn metadata_has_ban_marker(&self, meta: &[u8]) -> bool {
        let has_mark = |mark: &Bytes| meta.windows(mark.len().max(1)).any(|part| part == mark);
        self.identity.banned.iter().any(has_mark)
    }

    /// Removes a member that is banned or has moved to another cluster, by announcing a leave
    /// message on its behalf.
    fn evict_member(&mut self, now: Instant, name: &str, address: SocketAddr) {
        let entry = self
            .table
            .find(name)
            .filter(|entry| entry.addr() == address);
        if let Some(entry) = entry.filter(|_| name != self.config.name) {
            let leave = FailureReport::leave(name, entry.incarnation);
            self.mark_foreign_addresses(now, [address]);
            self.handle_dead(now, leave, FailureReportSource::Local);
        }
    }

    /// Marks these addresses as belonging to another cluster. Their messages are dropped for a
    /// minute, unless a member has or gets the same address.
    pub(super) fn mark_foreign_addresses(
        &mut self,
        now: Instant,
        addresses: impl IntoIterator<Item = SocketAddr>,
    ) {
        let outsiders = &mut self.identity.outsiders;
        let capacity = self.config.members_max.saturating_sub(outsiders.len());
        let addresses = addresses.into_iter().take(capacity);
        outsiders.extend(addresses.map(|address| (address, now + FOREIGN_ADDRESS_TTL)));
    }

    pub(super) fn is_other_cluster_address(&self, now: Instant, address: SocketAddr) -> bool {
        let until = self.identity.outsiders.get(&address);
        until.is_some_and(|until| now < *until) && self.member_at(address).is_none()
    }

    /// Whether a ping or a user message on a connection from this address must be dropped.
    pub fn drops_streams_from(&self, now: Instant, from: IpAddr) -> bool {
        let ports = SocketAddr::new(from, 0)..=SocketAddr::new(from, u16::MAX);
        let mut outsiders = self.identity.outsiders.range(ports);
        let mut members = self.table.iter().filter(|entry| entry.is_live());
        outsiders.any(|(_, until)| now < *until) && members.all(|entry| entry.addr.ip() != from)
    }

    /// Responds to a node of another cluster in a way that makes it remove this node from its
    /// table.
    pub(super) fn reject_foreign_node(&mut self, from: SocketAddr, message: &MessageRef<'_>) {
        let us = self.config.name.as_str();
        match message {
            // Reply with a wrong sequence number, so that the foreign node's probe of this node
            // fails.
            Message::Ping(ping) if ping.node == us => {
                self.send_ack_with_cluster_id(from, !ping.seq_no);
            }
            Message::Suspect(suspect) if suspect.node == us && self.cluster_id().is_some() => {
                let leave = Message::Dead(FailureReport::leave(us, suspect.incarnation));
                self.send_datagram(from, &[self.encode_for_own_cluster(&leave)], false);
            }
            _ => {}
        }
    }

    /// Sends an ack whose payload is this node's cluster identity, without piggybacked broadcasts.
    pub(super) fn send_ack_with_cluster_id(&mut self, to: SocketAddr, seq_no: u32) {
        let cluster = self.cluster_id().map_or(0, |cluster| cluster.0.get());
        let payload = cluster.to_be_bytes().to_vec().into();
        self.send_datagram(
            to,
            &[self.encode_for_own_cluster(&Message::Ack(Ack { seq_no, payload }))],
            false,
        );
    }

    /// Exchanges tables with the probed member at `to` if the payload of its ack shows that it does
    /// not know this node.
    pub(super) fn exchange_if_unrecognised(
        &mut self,
        now: Instant,
        to: SocketAddr,
        payload: &[u8],
    ) {
        let (Some(own), Ok(theirs)) = (self.identity.own, payload.try_into()) else {
            return;
        };
        let is_ours = own
            .cluster
            .is_some_and(|ours| ours.0.get() == u64::from_be_bytes(theirs));
        let last = &mut self.identity.last_introduction;
        if !is_ours && last.is_none_or(|at| now >= at + INTRODUCTION_INTERVAL_MIN) {
            *last = Some(now);
            let join = self.rejoin.seeds.contains_key(&to);
            self.requests.push_back(StreamRequest::PushPull {
                to,
                join,
                full: true,
            });
        }
    }
}
