//! Detached mode, for a node that others cannot reach, for example behind NAT. As a normal member,
//! it would receive no gossip, and would endlessly be declared dead and refute that.
//!
//! To the other members, a detached node has left. It does not probe, gossip or merge states.
//! Instead, the application fetches a member's table, and the node keeps a copy of it. The
//! application also decides when the node detaches and attaches.
//!
//! A detached node remembers the members that disappear from the copied table. They may have
//! detached too, and may be its only way back into a cluster.

use std::collections::BTreeMap;
use std::time::Instant;

use super::digest::row_hash;
use super::membership::BroadcastTiming;
use super::queue::TransmitQueue;
use super::table::MemberEntry;
use super::timers::Timers;
use super::{Event, Member, Node, StreamRequest};
use crate::wire::message::{Alive, FailureReport, Message, NodeState, PushPullEntry, socket_addr};

/// Maximum number of members that receive the leave message directly. The others receive it by
/// gossip.
const DETACH_RECIPIENTS_MAX: usize = 1024;

impl Node {
    /// Whether this node is detached.
    pub fn is_detached(&self) -> bool {
        self.is_detached
    }

    /// Leaves the cluster until [`Node::exit_detached_mode`].
    pub fn enter_detached_mode(&mut self, now: Instant) {
        self.advance_clock(now);
        if self.is_detached || self.leaving {
            return;
        }
        self.is_detached = true;
        self.abandon_probe();
        self.timers = Timers::default();
        self.requests.clear();
        self.relays.clear();
        self.address_conflicts.clear();
        self.conflict_checks = Default::default();
        self.clear_broadcast_queues();
        for entry in self.table.iter() {
            self.udp_paths.forget_member(&entry.name);
        }
        self.send_leave_on_detach(self.incarnation);
    }

    /// Makes a detached node a member again.
    pub fn exit_detached_mode(&mut self, now: Instant) {
        self.advance_clock(now);
        if self.leaving || !std::mem::take(&mut self.is_detached) {
            return;
        }
        self.clear_broadcast_queues();
        self.incarnation = self.incarnation.saturating_add(1);
        self.members_version += 1;
        self.queue_own_alive_message(BroadcastTiming::Immediate);
        self.arm_periodic_timers(now);
        self.postpone_cluster_id(now);
        // Exchange states with one member, since the cluster lacks this node's application state.
        let partner = self.sample_live_members(1).into_iter();
        self.requests
            .extend(partner.map(|target| StreamRequest::join(target.to)));
    }

    /// Applies the member table fetched from a peer. Returns the digest of that table as the peer
    /// computes it.
    pub fn apply_fetched_table(&mut self, now: Instant, rows: Vec<PushPullEntry>) -> u64 {
        self.advance_clock(now);
        let live = rows
            .iter()
            .filter(|row| matches!(row.state, NodeState::Alive | NodeState::Suspect));
        let hashes = live.map(|row| {
            let entry = MemberEntry::new(alive_from_row(row.clone()), now);
            row_hash(entry.hash, entry.incarnation, row.state)
        });
        let digest = hashes.fold(0, u64::wrapping_add);
        if self.is_detached {
            self.replace_table(now, rows);
            return digest;
        }
        // Skip suspect and dead rows, and leave failure detection to probes and state exchanges.
        // The peer may merely be unable to reach those nodes. They would refute the report at once,
        // so merging it would only make their state flap faster.
        for row in rows {
            if matches!(row.state, NodeState::Alive | NodeState::Left) {
                self.merge_peer_table_entry(now, row);
            }
        }
        digest
    }

    fn replace_table(&mut self, now: Instant, rows: Vec<PushPullEntry>) {
        let Some(own) = self.table.find(&self.config.name) else {
            return;
        };
        let own = MemberEntry::new(own.to_alive_message(), now);
        let own_address = own.addr();
        let old = std::mem::take(&mut self.table);
        self.table.insert(own, &mut self.rng);
        let (mut listed_at, mut departures) = (None, BTreeMap::new());
        for row in rows {
            let state = row.state;
            if !matches!(state, NodeState::Alive | NodeState::Suspect) {
                if self.rejoin.lost_member_address(&row.name).is_none() {
                    self.mark_lost_if_unknown(now, &row, state);
                }
                departures.insert(row.name, state);
                continue;
            }
            // Treat suspects as alive. The member that sent the table runs the failure detection,
            // and reports any death in a later table.
            let entry = MemberEntry::new(alive_from_row(row), now);
            if entry.name == self.config.name && entry.addr() == own_address {
                listed_at = Some(entry.incarnation);
            }
            let has_capacity = self.table.len() < self.config.members_max;
            if !has_capacity
                || self.table.find(&entry.name).is_some()
                || self.metadata_has_ban_marker(&entry.meta)
            {
                continue;
            }
            match old.find(&entry.name).filter(|known| known.is_live()) {
                None => self.events.push_back(Event::Joined(entry.to_member())),
                Some(known) if known.hash == entry.hash => {}
                Some(_) => self.events.push_back(Event::Updated(entry.to_member())),
            }
            self.rejoin.forget_lost_member(&entry.name);
            self.table.insert(entry, &mut self.rng);
        }
        for entry in old.iter() {
            if self.table.find(&entry.name).is_some() {
                continue;
            }
            if !entry.is_live() {
                self.handle_reaped_member(entry);
                continue;
            }
            // If the peer has already reaped the member, it is unknown how the member departed.
            // Report it as left rather than dead, to avoid a false alarm.
            let state = *departures.get(&entry.name).unwrap_or(&NodeState::Left);
            self.rejoin
                .remember_lost_member(&entry.name, entry.addr(), state, now);
            let member = entry.to_member();
            self.events
                .push_back(Event::Left(Member { state, ..member }));
        }
        // Expire old lost members here. The rejoin timer normally does that, but it does not run
        // while this node is detached from gossip.
        self.rejoin.forget_expired_members(now);
        self.members_version += 1;
        if let Some(incarnation) = listed_at {
            self.send_leave_on_detach(incarnation);
        }
    }

    /// Adds the node in `row` to the lost members (former members that may return), unless it is in
    /// the member table or is banned.
    pub(super) fn mark_lost_if_unknown(
        &mut self,
        now: Instant,
        row: &PushPullEntry,
        state: NodeState,
    ) {
        if self.table.find(&row.name).is_none() && !self.metadata_has_ban_marker(&row.meta) {
            let address = socket_addr(row.addr, row.port);
            self.rejoin
                .remember_lost_member(&row.name, address, state, now);
        }
    }

    /// Tells the members that this node is leaving gossip, with a leave message whose incarnation
    /// is higher than `listed_incarnation`. The datagram carries an alive message first. Without
    /// the alive message, a member that has declared this node dead would ignore the leave, and
    /// keep trying to contact this node for days.
    fn send_leave_on_detach(&mut self, listed_incarnation: u32) {
        // Stay below the maximum incarnation, because a leave message at the maximum could never be
        // refuted.
        self.incarnation = self.incarnation.max(listed_incarnation).min(u32::MAX - 2) + 1;
        let Some(own) = self.table.find_mut(&self.config.name) else {
            return;
        };
        own.incarnation = self.incarnation;
        self.members_version += 1;
        let alive = Message::Alive(own.to_alive_message());
        let leave = Message::Dead(FailureReport::leave(&self.config.name, self.incarnation));
        let parts = [
            self.encode_for_own_cluster(&alive),
            self.encode_for_own_cluster(&leave),
        ];
        for target in self.sample_live_members(DETACH_RECIPIENTS_MAX) {
            self.send_datagram(target.to, &parts, target.crc);
        }
    }

    pub(super) fn clear_broadcast_queues(&mut self) {
        (self.membership_queue, self.user_queue) = (TransmitQueue::new(), TransmitQueue::new());
        self.eager.clear();
        self.eager_urgent = 0;
    }
}

pub(super) fn alive_from_row(row: PushPullEntry) -> Alive {
    Alive {
        incarnation: row.incarnation,
        node: row.name,
        addr: row.addr,
        port: row.port,
        meta: row.meta,
        versions: row.versions,
    }
}
