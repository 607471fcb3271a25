//! Gossip rounds, piggybacked broadcasts and immediate broadcasts. Based on `gossip` in `state.go`
//! and `sendMsg` in `net.go` of the memberlist fork.
//!
//! An application broadcast is sent in two ways. [`Node::flush_immediate_queue`] sends it at
//! once to a few members. [`Node::run_gossip_round`] then repeats it in each gossip round. A round
//! sends only the message's ID to members that support lazy push. It sends the full content if any
//! of its receivers does not.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::datagram::{
    COMPOUND_HEADER_BYTES, GossipTarget, PART_OVERHEAD_BYTES, USER_MESSAGE_TYPE_BYTES,
};
use super::queue::{BroadcastPriority, transmit_limit};
use super::table::MemberEntry;
use super::{Node, STREAM_USER_MESSAGE_BYTES_MAX, StreamRequest, UserBroadcastKey, lazy_push};
use crate::wire::limits::COMPOUND_PARTS_MAX;
use crate::wire::message::{Message, MessageRef, NodeState};

/// Number of live members that receive an oversized broadcast by stream. The others receive it by
/// push/pull.
const OVERSIZED_FANOUT: usize = 3;

/// Limit on the total size of queued user broadcasts, in bytes.
const USER_QUEUE_BYTES_MAX: usize = 8 << 20;

/// Maximum number of broadcasts queued for immediate sending. Further broadcasts are sent only with
/// the next gossip round.
pub(super) const IMMEDIATE_BROADCASTS_MAX: usize = 1024;

/// Traffic counts as low while the bytes sent in this gossip interval are below the interval's byte
/// budget divided by this number. Immediate broadcasts then go to twice as many members.
const LOW_TRAFFIC_DIVISOR: usize = 64;

/// A broadcast to send before the next gossip round.
#[derive(Debug)]
pub(super) struct ImmediateBroadcast {
    pub(super) encoded: Bytes,
    /// Whether this is the abbreviated form of a message ([`BroadcastPriority::brief`]), which only
    /// members with lazy push understand.
    pub(super) lazy_push_only: bool,
}

impl Node {
    /// Sends an application message to all members: at once to a few, then by gossip until its
    /// transmit count is sufficient for the size of the cluster. A message with a `key` replaces an
    /// older one of that key that is still queued. The next gossip round is scheduled by the node's
    /// clock; see [`Node::advance_clock`].
    pub fn broadcast(&mut self, key: Option<String>, payload: Bytes) {
        self.broadcast_with_priority(key, payload, &BroadcastPriority::default());
    }

    /// Like [`Node::broadcast`], but `priority` says where the message comes from and whether it is
    /// urgent. When more is queued than can be sent, the sources take turns and urgent messages go
    /// first.
    pub fn broadcast_with_priority(
        &mut self,
        key: Option<String>,
        payload: Bytes,
        priority: &BroadcastPriority,
    ) {
        if payload.is_empty() || self.is_detached {
            return;
        }
        let key = self.user_broadcast_key(key);
        // Use the message's short form (`brief`) only if no earlier full message with this key is
        // still queued. The short form builds on that earlier message, so a receiver that has
        // missed it could not apply the short form.
        let (payload, lazy_push_only) = match &priority.brief {
            Some(brief) if !self.user_queue.has_full_form_queued(&key) => (brief.clone(), true),
            _ => (payload, false),
        };
        let datagram_bytes =
            COMPOUND_HEADER_BYTES + PART_OVERHEAD_BYTES + USER_MESSAGE_TYPE_BYTES + payload.len();
        if datagram_bytes > self.packet_budget {
            // An oversized message bypasses the queue, but still supersedes a queued message with
            // the same key.
            self.user_queue.remove(&key);
            self.broadcast_oversized(&payload, lazy_push_only);
            return;
        }
        let message_id = lazy_push::message_id(&payload);
        // Mark the message as seen, so that copies relayed by other members are not delivered back
        // to the application.
        self.mark_own_message_seen(message_id);
        let encoded = self.encode_for_own_cluster(&Message::User(payload));
        let eager = ImmediateBroadcast {
            encoded: encoded.clone(),
            lazy_push_only,
        };
        if priority.urgent {
            self.eager.insert(self.eager_urgent, eager);
            self.eager_urgent += 1;
        } else {
            self.eager.push_back(eager);
        }
        self.truncate_immediate_queue();
        self.user_queue
            .push_round_robin(key, encoded, message_id, lazy_push_only, priority);
        self.ensure_gossip_timer();
        self.truncate_user_queue();
    }

    /// Returns the queue key for a broadcast. An unnamed broadcast gets a unique number, so that it
    /// replaces no other.
    fn user_broadcast_key(&mut self, name: Option<String>) -> UserBroadcastKey {
        if let Some(name) = name {
            return UserBroadcastKey::Named(name);
        }
        self.user_unnamed += 1;
        UserBroadcastKey::Unnamed(self.user_unnamed)
    }

    /// Drops the broadcasts with the most transmits until the queue is within its limits.
    fn truncate_user_queue(&mut self) {
        while self.user_queue.len() > self.config.broadcasts_max
            || self.user_queue.total_bytes() > USER_QUEUE_BYTES_MAX
        {
            self.counters.broadcasts_overflowed += 1;
            self.user_queue.drop_most_transmitted(|_| true);
        }
    }

    /// Limits the number of broadcasts that wait to be sent immediately. Those that are dropped
    /// here are still sent with the next gossip round.
    pub(super) fn truncate_immediate_queue(&mut self) {
        self.eager.truncate(IMMEDIATE_BROADCASTS_MAX);
        self.eager_urgent = self.eager_urgent.min(self.eager.len());
    }

    fn broadcast_oversized(&mut self, payload: &Bytes, lazy_push_only: bool) {
        if payload.len() > STREAM_USER_MESSAGE_BYTES_MAX {
            self.counters.broadcasts_too_long += 1;
            return;
        }
        self.counters.broadcasts_by_stream += 1;
        for target in self.sample_live_members(OVERSIZED_FANOUT) {
            if target.supports_lazy_push || !lazy_push_only {
                self.requests.push_back(StreamRequest::User {
                    to: target.to,
                    payload: payload.clone(),
                });
            }
        }
    }

    /// Runs a gossip round: sends successive batches of broadcasts to a few random members. Without
    /// any receiver, the queue is left unchanged, so that no transmit is wasted.
    ///
    /// Each broadcast is sent at most once per round. Go Sidecar's memberlist fork may repeat it,
    /// and so can use up all its transmits on the same few members while the others never receive
    /// it.
    ///
    /// Returns `true` if there was both a broadcast and a receiver. If a receiver joins later, its
    /// alive message re-arms the gossip timer.
    pub(super) fn run_gossip_round(&mut self, now: Instant) -> bool {
        self.counters.gossip_rounds += 1;
        // Reset both byte budgets, which apply per gossip interval.
        self.eager_bytes_spent = 0;
        self.lazy_push.bytes_served = 0;
        if !self.has_queued_broadcasts() {
            return false;
        }
        let targets = self.sample_gossip_targets(now);
        if targets.is_empty() {
            return false;
        }
        // Send full messages only if a target lacks lazy push. Targets with lazy push get the IDs
        // below, and request what they lack.
        if targets.iter().any(|target| !target.supports_lazy_push) {
            for _ in 0..self.config.gossip_messages {
                self.add_broadcasts_to_packet(self.packet_budget - COMPOUND_HEADER_BYTES);
                if self.packet.is_empty() {
                    break;
                }
                self.send_packet_to_targets(&targets);
            }
        }
        self.send_ihave_messages(&targets);
        // Requeue only at the end, so that the round sends no broadcast twice.
        self.requeue_sent_broadcasts();
        true
    }

    /// Random receivers for a gossip round.
    fn sample_gossip_targets(&mut self, now: Instant) -> Vec<GossipTarget> {
        let keep = self.config.gossip_to_the_dead;
        let us = &self.config.name;
        let count = self.config.gossip_nodes;
        let sample = self.table.random_sample(&mut self.rng, count, |entry| {
            receives_gossip(entry, now, keep) && entry.name != *us
        });
        sample
            .into_iter()
            .map(|entry| self.gossip_target(entry))
            .collect()
    }

    /// Sends the broadcasts that should not wait for the next gossip round, as far as this
    /// interval's byte budget allows. They stay in the transmit queues, so that gossip rounds
    /// repeat them for reliability.
    pub(super) fn flush_immediate_queue(&mut self) {
        if self.eager.is_empty() {
            return;
        }
        let budget = self.config.eager_bytes_per_interval;
        // Sample enough members for the doubled fanout that is used while traffic is low.
        let sample = self.sample_live_members(2 * self.config.gossip_nodes);
        // The loop below always empties `eager`, so no urgent broadcast remains.
        self.eager_urgent = 0;
        while let Some(first) = self.eager.pop_front() {
            let size = self.pack_immediate(&first);
            // If every member relays to three others, one member in twenty receives nothing before
            // the next round; with six, only one in four hundred. So use the larger fanout while
            // traffic is low.
            let is_low_traffic = self.eager_bytes_spent < budget / LOW_TRAFFIC_DIVISOR;
            let fanout = self.config.gossip_nodes * if is_low_traffic { 2 } else { 1 };
            let fitting = sample
                .iter()
                .filter(|target| target.supports_lazy_push || !first.lazy_push_only);
            let targets: Vec<GossipTarget> = fitting.take(fanout).copied().collect();
            let cost = size * targets.len();
            if sample.is_empty() || self.eager_bytes_spent + cost > budget {
                // Drop the remaining immediate sends. The broadcasts are also in the transmit
                // queues, so the gossip rounds still send them.
                self.packet.clear();
                self.eager.clear();
                return;
            }
            self.eager_bytes_spent += cost;
            self.counters.eager_datagrams += targets.len() as u64;
            self.send_packet_to_targets(&targets);
        }
    }

    /// Fills the packet with `first` and the waiting broadcasts that follow it, while they fit and
    /// have the same receivers. Returns the size of the datagram in bytes.
    fn pack_immediate(&mut self, first: &ImmediateBroadcast) -> usize {
        let mut size = COMPOUND_HEADER_BYTES + PART_OVERHEAD_BYTES + first.encoded.len();
        self.packet.push(&first.encoded);
        while let Some(next) = self.eager.front() {
            let size_with_next = size + PART_OVERHEAD_BYTES + next.encoded.len();
            if next.lazy_push_only != first.lazy_push_only || size_with_next > self.packet_budget {
                break;
            }
            let is_added = self.packet.push(&next.encoded);
            if !is_added {
                break;
            }
            size = size_with_next;
            self.eager.pop_front();
        }
        size
    }

    /// Returns up to `count` random live members other than this node.
    pub(super) fn sample_live_members(&mut self, count: usize) -> Vec<GossipTarget> {
        let us = &self.config.name;
        let sample = self.table.random_sample(&mut self.rng, count, |entry| {
            entry.is_live() && entry.name != *us
        });
        sample
            .into_iter()
            .map(|entry| self.gossip_target(entry))
            .collect()
    }

    /// Adds broadcasts of up to `free` bytes to the packet, membership messages first.
    fn add_broadcasts_to_packet(&mut self, free: usize) {
        let mut free = self.pack_membership_messages(free);
        let count = COMPOUND_PARTS_MAX - self.packet.len();
        for (part, lazy_push_only) in
            self.user_queue
                .take_entries_that_fit(&mut free, PART_OVERHEAD_BYTES, count)
        {
            // Skip the abbreviated forms of messages. Only members with lazy push understand them,
            // and some receivers of this packet may lack it.
            if !lazy_push_only {
                self.packet.push(part);
            }
        }
    }

    /// Adds queued membership messages to the packet. Returns how many of the `free` bytes are
    /// left.
    pub(super) fn pack_membership_messages(&mut self, mut free: usize) -> usize {
        let count = COMPOUND_PARTS_MAX - self.packet.len();
        for (part, _) in
            self.membership_queue
                .take_entries_that_fit(&mut free, PART_OVERHEAD_BYTES, count)
        {
            self.packet.push(part);
        }
        free
    }

    /// Puts the broadcasts that were taken out for sending back into their queues, counting one
    /// transmit for each.
    fn requeue_sent_broadcasts(&mut self) {
        let limit = transmit_limit(self.config.retransmit_mult, self.table.len());
        self.membership_queue.requeue_taken_entries(limit);
        // Lazy push needs fewer transmits, but use its lower limit only if all members support it.
        // A member without lazy push is only occasionally among a round's receivers, so reaching
        // that member takes the full number of transmits.
        let user_limit = if self.all_support_lazy_push() {
            self.ihave_round_limit(limit)
        } else {
            limit
        };
        self.user_queue.requeue_taken_entries(user_limit);
    }

    /// Sends a message and fills the rest of its datagram with broadcasts.
    pub(super) fn send_with_piggyback(&mut self, to: SocketAddr, message: &MessageRef<'_>) {
        self.packet.push_message(message, &self.config.cluster_name);
        let used = self.packet.size_bytes() + COMPOUND_HEADER_BYTES;
        let free = self.packet_budget.saturating_sub(used);
        if self.all_support_lazy_push() {
            // Piggyback only membership messages. Gossip rounds advertise the IDs of application
            // broadcasts, and members request those themselves.
            self.pack_membership_messages(free);
        } else {
            self.add_broadcasts_to_packet(free);
        }
        self.requeue_sent_broadcasts();
        // Send without a checksum. Go memberlist never adds one to such a datagram, even if the
        // receiver supports it.
        self.send_packet(to, false);
    }
}

/// Whether a member may be chosen as a gossip target. A dead member remains eligible for
/// `gossip_to_the_dead` after its death.
fn receives_gossip(entry: &MemberEntry, now: Instant, gossip_to_the_dead: Duration) -> bool {
    match entry.state {
        NodeState::Alive | NodeState::Suspect => true,
        // The member may actually be alive, and must learn that it is considered dead.
        NodeState::Dead => now.saturating_duration_since(entry.state_change) <= gossip_to_the_dead,
        NodeState::Left => false,
    }
}
