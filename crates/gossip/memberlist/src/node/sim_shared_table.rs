//! Shortcuts for simulating large clusters: nodes share table rows in memory. A cluster starts
//! fully formed, as if every node had long known all others, and state exchanges need no encoding.
//! This is not part of the protocol, and the driver does not use it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::digest::{self, CachedMemberTableDigest};
use super::name_index::NameIndex;
use super::table::{AliveMessageContent, MemberEntry};
use super::{Event, Node};
use crate::wire::message::{NodeState, PushPullEntry};

/// Size of a table row in a state exchange, excluding the node's name and metadata. It covers the
/// field names and the small fields.
const ROW_OVERHEAD_BYTES: usize = 62;

/// How long ago members that start out as dead are taken to have died. It exceeds the time for
/// which dead members still receive gossip.
const PREFILLED_DEATH_AGE: Duration = Duration::from_secs(3600);

/// Row of a node's table, shared between nodes.
#[derive(Debug, Clone)]
pub(crate) struct SharedMemberRow {
    announcement: Arc<AliveMessageContent>,
    incarnation: u32,
    state: NodeState,
}

impl SharedMemberRow {
    /// Approximate size in a state exchange, uncompressed.
    pub(crate) fn estimated_wire_bytes(&self) -> usize {
        ROW_OVERHEAD_BYTES + self.announcement.name.len() + self.announcement.meta.len()
    }

    fn row_hash(&self) -> u64 {
        digest::row_hash(self.announcement.hash, self.incarnation, self.state)
    }

    /// Returns this row with its state set to dead.
    pub(crate) fn into_dead(self) -> Self {
        Self {
            state: NodeState::Dead,
            ..self
        }
    }

    fn to_member_entry(&self, now: Instant) -> MemberEntry {
        let died = now
            .checked_sub(PREFILLED_DEATH_AGE)
            .filter(|_| self.state == NodeState::Dead);
        MemberEntry {
            announcement: self.announcement.clone(),
            state_change: died.unwrap_or(now),
            last_ack: None,
            suspicion: None,
            incarnation: self.incarnation,
            state: self.state,
        }
    }
}

/// A member table that simulated nodes are prefilled from. Its rows have unique names. The name
/// index and the digest are computed once, and reused by all those nodes.
#[derive(Debug)]
pub(crate) struct SharedMemberTable {
    rows: Vec<SharedMemberRow>,
    name_index: NameIndex,
    digest: u64,
}

impl SharedMemberTable {
    /// Builds the index and the digest of these rows.
    pub(crate) fn new(rows: Vec<SharedMemberRow>) -> Self {
        let mut name_index = NameIndex::default();
        name_index.rebuild(rows.len(), |at| rows[at].announcement.name.as_str());
        let live = rows
            .iter()
            .filter(|row| matches!(row.state, NodeState::Alive | NodeState::Suspect));
        let digest = live
            .map(SharedMemberRow::row_hash)
            .fold(0, u64::wrapping_add);
        Self {
            rows,
            name_index,
            digest,
        }
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.name_index
            .find(name, |at| self.rows[at].announcement.name.as_str())
    }

    fn find(&self, name: &str) -> Option<&SharedMemberRow> {
        self.position(name).map(|at| &self.rows[at])
    }
}

impl From<&MemberEntry> for SharedMemberRow {
    fn from(entry: &MemberEntry) -> Self {
        Self {
            announcement: entry.announcement.clone(),
            incarnation: entry.incarnation,
            state: entry.state,
        }
    }
}

impl Node {
    /// Returns the row of the local node.
    pub(crate) fn own_row(&self) -> Option<SharedMemberRow> {
        self.table
            .find(&self.config.name)
            .map(SharedMemberRow::from)
    }

    /// Returns the rows that [`Node::local_push_pull_state`] would send, in a form that simulated
    /// nodes can share in memory. Unlike there, the state *left* is never converted to *dead*.
    pub(crate) fn shared_rows(&self) -> Vec<SharedMemberRow> {
        self.table
            .iter()
            .filter(|entry| entry.incarnation < u32::MAX || entry.state == NodeState::Alive)
            .map(SharedMemberRow::from)
            .collect()
    }

    /// Adds all rows with unknown names. Neither peers nor the application are notified, and
    /// pending announcements of the local node are dropped as if they had been sent.
    pub(crate) fn prefill_table(&mut self, now: Instant, others: &SharedMemberTable) {
        self.advance_clock(now);
        self.members_version += 1;
        match others.find(&self.config.name) {
            Some(ours) if self.table.len() == 1 => {
                let rows = others.rows.iter().map(|other| other.to_member_entry(now));
                let mut entries: Vec<MemberEntry> = rows.collect();
                let same = self
                    .own_row()
                    .is_some_and(|own| own.row_hash() == ours.row_hash());
                if let Some(us) = self.table.find_mut(&self.config.name)
                    && let Some(place) = others.position(&self.config.name)
                {
                    std::mem::swap(us, &mut entries[place]);
                }
                self.table
                    .replace_entries(entries, others.name_index.clone(), &mut self.rng);
                if same {
                    let digest = (self.members_version, others.digest);
                    self.digest = CachedMemberTableDigest(Some(digest));
                }
            }
            _ => {
                for other in &others.rows {
                    if self.table.find(&other.announcement.name).is_none() {
                        self.table.insert(other.to_member_entry(now), &mut self.rng);
                    }
                }
            }
        }
        self.reschedule_push_pull(now);
        self.membership_queue.remove(&self.config.name);
        self.eager.clear();
        self.eager_urgent = 0;
        if self.has_queued_broadcasts() {
            self.ensure_gossip_timer();
        }
    }

    /// Like [`Node::merge_push_pull`], for a state exchange between nodes of the same versions.
    pub(crate) fn merge_shared_rows(
        &mut self,
        now: Instant,
        rows: &[SharedMemberRow],
        state: Bytes,
        join: bool,
    ) {
        self.advance_clock(now);
        self.counters.merges += 1;
        let known = self.table.len();
        for row in rows {
            let name = &row.announcement.name;
            let old = row.state == NodeState::Alive
                && self.table.find(name).is_some_and(|entry| {
                    entry.state == NodeState::Alive
                        && entry.incarnation >= row.incarnation
                        && Arc::ptr_eq(&entry.announcement, &row.announcement)
                        && *name != self.config.name
                });
            if !old {
                let node = PushPullEntry {
                    name: name.clone(),
                    addr: row.announcement.addr,
                    port: row.announcement.port,
                    meta: row.announcement.meta.clone(),
                    incarnation: row.incarnation,
                    state: row.state,
                    versions: row.announcement.versions,
                };
                self.merge_peer_table_entry(now, node);
            }
        }
        self.drop_broadcasts_if_newcomer(known);
        self.verify_sampled_rows(now);
        if !state.is_empty() {
            self.events.push_back(Event::RemoteState { state, join });
        }
    }
}
