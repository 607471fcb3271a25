//! Member table: entries by name, their probe order, and random selection. The `membership` module
//! has the rules for changing an entry.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_pcg::Pcg64Mcg;

use super::digest;
use super::name_index::NameIndex;
use super::suspicion::Suspicion;
use crate::wire::message::{Alive, NodeState, ProtocolVersions, PushPullEntry, RawIp, socket_addr};

/// A node as seen by other members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's name, unique in the cluster.
    pub name: String,
    /// Address for datagrams and streams.
    pub addr: SocketAddr,
    /// Opaque metadata, at most 512 bytes.
    pub meta: Bytes,
    /// The node's incarnation number, which it raises to refute a suspicion or announce a change.
    pub incarnation: u32,
    /// State in the local table.
    pub state: NodeState,
    /// Protocol versions that the member supports and speaks.
    pub versions: ProtocolVersions,
    /// For a member that is not alive: when it last responded to a probe from this node, directly
    /// or through a relay, or `None` if it never has. For an alive member this is always `None`, so
    /// that the member list does not change with every ack.
    pub silent_since: Option<Instant>,
}

/// The content of a node's latest accepted alive message, without its incarnation. Go memberlist
/// compares these fields byte for byte, so they are stored and forwarded exactly as received.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AliveMessageContent {
    pub(super) name: String,
    pub(super) addr: RawIp,
    pub(super) port: u16,
    pub(super) meta: Bytes,
    pub(super) versions: ProtocolVersions,
    /// Hash of the other fields, used for the member table's digest.
    pub(super) hash: u64,
    /// Result of [`Config::lazy_push`](super::Config::lazy_push) for `meta`. It is cached because
    /// each change of the table needs it for all members.
    pub(super) supports_lazy_push: OnceLock<bool>,
}

/// One row of the member table. Kept small, because a simulated cluster has a row for each pair of
/// hosts.
#[derive(Debug, derive_more::Deref)]
pub(super) struct MemberEntry {
    #[deref]
    pub(super) announcement: Arc<AliveMessageContent>,
    /// Time of the last change of `state`. Changes of metadata and incarnation do not affect it.
    pub(super) state_change: Instant,
    /// Time of the member's last response to this node's probes.
    pub(super) last_ack: Option<Instant>,
    pub(super) suspicion: Option<Box<Suspicion>>,
    pub(super) incarnation: u32,
    pub(super) state: NodeState,
}

/// Timestamps that rate-limit repeated messages and events about one node. Most nodes never need
/// them.
#[derive(Debug, Default)]
pub(super) struct MemberRateLimits {
    /// When the local node last corrected a stale message that involved this member. There are two
    /// such cases. It answers the member's stale alive message with a suspect message. It answers a
    /// stale suspect or dead message about the local node with an alive message.
    pub(super) last_reply: Option<Instant>,
    /// Time of the last report of an address conflict.
    pub(super) last_conflict_event: Option<Instant>,
}

impl MemberEntry {
    /// Creates the entry of a new node.
    pub(super) fn new(alive: Alive, now: Instant) -> Self {
        Self {
            state_change: now,
            last_ack: None,
            suspicion: None,
            incarnation: alive.incarnation,
            state: NodeState::Alive,
            announcement: Arc::new(announcement_from_alive(alive)),
        }
    }

    /// Updates the entry from an alive message.
    pub(super) fn update_from_alive(&mut self, alive: &Alive) {
        self.incarnation = alive.incarnation;
        let same = (self.addr, self.port, &self.meta, self.versions)
            == (alive.addr, alive.port, &alive.meta, alive.versions);
        if !same {
            self.announcement = Arc::new(announcement_from_alive(alive.clone()));
        }
    }

    pub(super) fn addr(&self) -> SocketAddr {
        socket_addr(self.addr, self.port)
    }

    /// Whether the member is alive or suspect.
    pub(super) fn is_live(&self) -> bool {
        matches!(self.state, NodeState::Alive | NodeState::Suspect)
    }

    pub(super) fn to_member(&self) -> Member {
        Member {
            name: self.name.clone(),
            addr: self.addr(),
            meta: self.meta.clone(),
            incarnation: self.incarnation,
            state: self.state,
            versions: self.versions,
            silent_since: self.last_ack.filter(|_| self.state != NodeState::Alive),
        }
    }

    pub(super) fn to_alive_message(&self) -> Alive {
        Alive {
            incarnation: self.incarnation,
            node: self.name.clone(),
            addr: self.addr,
            port: self.port,
            meta: self.meta.clone(),
            versions: self.versions,
        }
    }

    pub(super) fn to_push_pull_entry(&self) -> PushPullEntry {
        PushPullEntry {
            name: self.name.clone(),
            addr: self.addr,
            port: self.port,
            meta: self.meta.clone(),
            incarnation: self.incarnation,
            state: self.state,
            versions: self.versions,
        }
    }
}

fn announcement_from_alive(alive: Alive) -> AliveMessageContent {
    AliveMessageContent {
        hash: digest::announcement_hash(
            &alive.node,
            alive.addr,
            alive.port,
            &alive.meta,
            alive.versions,
        ),
        name: alive.node,
        addr: alive.addr,
        port: alive.port,
        meta: alive.meta,
        versions: alive.versions,
        supports_lazy_push: OnceLock::new(),
    }
}

/// The table of all known nodes, including the local one. Dead nodes remain until they are reaped.
#[derive(Debug, Default)]
pub(super) struct MemberTable {
    /// The entries, in order of insertion.
    entries: Vec<MemberEntry>,
    /// Index from a name to its position in `entries`.
    name_index: NameIndex,
    /// Indices into `entries`, in probe order.
    order: Vec<u32>,
    /// Index into `order` of the next member to probe.
    cursor: usize,
}

impl MemberTable {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, MemberEntry> {
        self.entries.iter()
    }

    pub(super) fn iter_mut(&mut self) -> std::slice::IterMut<'_, MemberEntry> {
        self.entries.iter_mut()
    }

    pub(super) fn find(&self, name: &str) -> Option<&MemberEntry> {
        self.position(name).map(|at| &self.entries[at])
    }

    pub(super) fn find_mut(&mut self, name: &str) -> Option<&mut MemberEntry> {
        self.position(name).map(|at| &mut self.entries[at])
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.name_index.find(name, |at| &self.entries[at].name)
    }

    /// Whether any entry, in any state, has this address.
    pub(super) fn has_entry_with_addr(&self, addr: SocketAddr) -> bool {
        self.entries.iter().any(|entry| entry.addr() == addr)
    }

    /// Adds an entry at a random position in the probe order, so that new members do not all wait
    /// for the end of the cycle.
    pub(super) fn insert(&mut self, entry: MemberEntry, rng: &mut Pcg64Mcg) {
        debug_assert!(self.find(&entry.name).is_none());
        let last = self.entries.len();
        self.entries.push(entry);
        self.name_index
            .push(last, |at| self.entries[at].name.as_str());
        // The cast is safe: `Config::members_max` bounds the table's length.
        self.order.push(last as u32);
        let place = rng.random_range(0..=last);
        self.order.swap(place, last);
    }

    /// Replaces all entries. Their names must be unique, and `name_index` must be their index.
    #[cfg(feature = "sim")]
    pub(super) fn replace_entries(
        &mut self,
        entries: Vec<MemberEntry>,
        name_index: NameIndex,
        rng: &mut Pcg64Mcg,
    ) {
        self.entries = entries;
        self.name_index = name_index;
        self.start_probe_cycle(rng);
    }

    /// The entries in probe order.
    #[cfg(test)]
    pub(super) fn in_probe_order(&self) -> impl Iterator<Item = &MemberEntry> {
        self.order
            .iter()
            .map(|place| &self.entries[*place as usize])
    }

    fn start_probe_cycle(&mut self, rng: &mut Pcg64Mcg) {
        self.order.clear();
        self.order.extend(0..self.entries.len() as u32);
        self.order.shuffle(rng);
        self.cursor = 0;
    }

    /// Returns the name of the next live member to probe, skipping the local node `local_name`. At
    /// the end of a probe cycle, this also shuffles the probe order and removes the entries for
    /// which `expired` is true. The removed entries are the second return value.
    pub(super) fn advance_probe_target(
        &mut self,
        local_name: &str,
        rng: &mut Pcg64Mcg,
        expired: impl Fn(&MemberEntry) -> bool,
    ) -> (Option<String>, Vec<MemberEntry>) {
        let mut reaped = Vec::new();
        let mut checks = 0;
        while checks < self.entries.len() {
            let Some(&place) = self.order.get(self.cursor) else {
                let before = self.entries.len();
                reaped.extend(self.entries.extract_if(.., |entry| expired(entry)));
                if self.entries.len() < before {
                    self.name_index
                        .rebuild(self.entries.len(), |at| self.entries[at].name.as_str());
                }
                self.start_probe_cycle(rng);
                checks += 1;
                continue;
            };
            self.cursor += 1;
            let entry = &self.entries[place as usize];
            if entry.is_live() && entry.name != local_name {
                return (Some(entry.name.clone()), reaped);
            }
            checks += 1;
        }
        (None, reaped)
    }

    /// Returns up to `count` distinct random entries for which `wanted` returns `true`. Every such
    /// selection is equally likely.
    pub(super) fn random_sample(
        &self,
        rng: &mut Pcg64Mcg,
        count: usize,
        wanted: impl Fn(&MemberEntry) -> bool,
    ) -> Vec<&MemberEntry> {
        let total = self.entries.len();
        let mut chosen: Vec<usize> = Vec::with_capacity(count.min(total));
        // In a large table a few random draws suffice, without a pass over every entry.
        if total > 16 * count {
            for _ in 0..4 * count {
                if chosen.len() == count {
                    break;
                }
                let at = rng.random_range(0..total);
                if !chosen.contains(&at) && wanted(&self.entries[at]) {
                    chosen.push(at);
                }
            }
        }
        if chosen.len() < count {
            let mut rest: Vec<usize> = (0..total)
                .filter(|at| !chosen.contains(at) && wanted(&self.entries[*at]))
                .collect();
            let missing = count - chosen.len();
            let (picked, _) = rest.partial_shuffle(rng, missing);
            chosen.extend_from_slice(picked);
        }
        chosen.into_iter().map(|at| &self.entries[at]).collect()
    }
}
