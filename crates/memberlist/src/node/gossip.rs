//! Gossip rounds, broadcasts that are piggybacked on other messages, and broadcasts that are sent
//! at once. After `gossip` in `state.go` and `sendMsg` in `net.go` of the memberlist fork.

use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;

use super::datagram::{COMPOUND_BYTES, GossipTarget, PART_BYTES, USER_TYPE_BYTES};
use super::queue::{Priority, transmit_limit};
use super::table::MemberEntry;
use super::{Node, STREAM_USER_BYTES_MAX, StreamRequest, UserKey, lazy_push};
use crate::wire::limits::COMPOUND_PARTS_MAX;
use crate::wire::message::{Message, MessageRef, NodeState};

/// Live members that receive an oversized broadcast by stream. The others receive it by push/pull.
const STREAM_BROADCAST_TARGETS: usize = 3;

/// Limit on the total size of queued user broadcasts, in bytes.
const USER_QUEUE_BYTES_MAX: usize = 8 << 20;

/// Limit on broadcasts waiting to be sent at once. Those beyond it wait for their gossip round.
pub(super) const EAGER_MAX: usize = 1024;

/// Below this fraction (1/n) of an interval's byte budget, broadcasts are sent at once to twice as
/// many members.
const LOW_TRAFFIC_DIVISOR: usize = 64;

impl Node {
    /// Sends an application message to all members: at once to a few, then by gossip until its
    /// transmit count is sufficient for the size of the cluster. A message with a `key` replaces an
    /// older one of that key that is still queued. It joins the gossip round after the latest time
    /// passed to the node, see [`Node::note_time`].
    pub fn broadcast(&mut self, key: Option<String>, payload: Bytes) {
        self.broadcast_with(key, payload, &Priority::default());
    }

    /// Like [`Node::broadcast`], with a source and an urgency. When the queue exceeds the available
    /// bandwidth, sources take turns and urgent messages go first.
    pub fn broadcast_with(&mut self, key: Option<String>, payload: Bytes, priority: &Priority) {
        if payload.is_empty() {
            return;
        }
        let key = key.map_or_else(
            || {
                self.user_unnamed += 1;
                UserKey::Unnamed(self.user_unnamed)
            },
            UserKey::Named,
        );
        let brief = priority.brief.as_ref();
        let brief = brief.filter(|_| !self.user.is_for_all_members(&key));
        let lazy_push_only = brief.is_some();
        let payload = brief.cloned().unwrap_or(payload);
        let part = USER_TYPE_BYTES + payload.len();
        if COMPOUND_BYTES + PART_BYTES + part > self.packet_budget {
            self.user.remove(&key);
            self.broadcast_by_stream(&payload, lazy_push_only);
            return;
        }
        let message_id = lazy_push::message_id(&payload);
        self.note_seen(message_id);
        let encoded = self.encode(&Message::User(payload));
        let at = if priority.urgent {
            self.eager_urgent
        } else {
            self.eager.len()
        };
        self.eager.insert(at, (encoded.clone(), lazy_push_only));
        self.eager_urgent += usize::from(priority.urgent);
        self.truncate_eager();
        self.user
            .push_fair(key, encoded, message_id, lazy_push_only, priority);
        self.wake_gossip();
        while self.user.len() > self.config.broadcasts_max
            || self.user.bytes() > USER_QUEUE_BYTES_MAX
        {
            self.counters.broadcasts_overflowed += 1;
            self.user.drop_last(|_| true);
        }
    }

    /// Drops the excess, which is sent with its gossip round instead.
    pub(super) fn truncate_eager(&mut self) {
        self.eager.truncate(EAGER_MAX);
        self.eager_urgent = self.eager_urgent.min(self.eager.len());
    }

    fn broadcast_by_stream(&mut self, payload: &Bytes, lazy_push_only: bool) {
        if payload.len() > STREAM_USER_BYTES_MAX {
            self.counters.broadcasts_too_long += 1;
            return;
        }
        self.counters.broadcasts_by_stream += 1;
        for target in self.sample_live(STREAM_BROADCAST_TARGETS) {
            if target.supports_lazy_push || !lazy_push_only {
                self.requests.push_back(StreamRequest::User {
                    to: target.to,
                    payload: payload.clone(),
                });
            }
        }
    }

    /// Runs a gossip round: sends one batch after the other to the same few members. Without a
    /// receiver nothing is taken from the queue, so that no transmit is wasted. Unlike in the Go
    /// fork, nothing is sent twice in a round. There a short queue uses up all of its transmits on
    /// the same few members at once, and the others may never receive the message.
    ///
    /// Returns `true` if there was a broadcast and a receiver. A member that joins later is
    /// announced, which re-arms the timer.
    pub(super) fn gossip(&mut self, now: Instant) -> bool {
        self.counters.gossip_rounds += 1;
        self.eager_bytes_spent = 0;
        self.lazy_push.bytes_served = 0;
        if !self.has_broadcasts() {
            return false;
        }
        let keep = self.config.gossip_to_the_dead;
        let us = &self.config.name;
        let chosen: Vec<&MemberEntry> =
            self.table
                .sample(&mut self.rng, self.config.gossip_nodes, |entry| {
                    let reachable = match entry.state {
                        NodeState::Alive | NodeState::Suspect => true,
                        // It may be alive and must learn that it is considered dead.
                        NodeState::Dead => {
                            now.saturating_duration_since(entry.state_change) <= keep
                        }
                        NodeState::Left => false,
                    };
                    reachable && entry.name != *us
                });
        let all: Vec<GossipTarget> = chosen.into_iter().map(|entry| self.target(entry)).collect();
        if all.is_empty() {
            return false;
        }
        if all.iter().any(|target| !target.supports_lazy_push) {
            for _ in 0..self.config.gossip_messages {
                self.add_broadcasts(self.packet_budget - COMPOUND_BYTES);
                if self.packet.is_empty() {
                    break;
                }
                self.send_to_all(&all);
            }
        }
        self.advertise_ids(&all);
        self.put_broadcasts_back();
        true
    }

    /// Sends broadcasts that should not wait for the gossip round, within the byte budget of this
    /// interval. The queues remain as they are: the rounds repeat the broadcasts for reliability.
    pub(super) fn send_eager(&mut self) {
        if self.eager.is_empty() {
            return;
        }
        let budget = self.config.eager_bytes_per_interval;
        let sample = self.sample_live(2 * self.config.gossip_nodes);
        self.eager_urgent = 0;
        while let Some((first, lazy_push_only)) = self.eager.pop_front() {
            let mut size = COMPOUND_BYTES + PART_BYTES + first.len();
            self.packet.push(&first);
            while let Some((next, next_lazy_push_only)) = self.eager.front()
                && *next_lazy_push_only == lazy_push_only
                && size + PART_BYTES + next.len() <= self.packet_budget
                && self.packet.push(next)
            {
                size += PART_BYTES + next.len();
                self.eager.pop_front();
            }
            // If all members relay to three others, one in twenty receives nothing before the next
            // round. With six it is one in four hundred. At low traffic the additional cost is
            // small.
            let is_low_traffic = self.eager_bytes_spent < budget / LOW_TRAFFIC_DIVISOR;
            let fanout = self.config.gossip_nodes * if is_low_traffic { 2 } else { 1 };
            let fitting = sample
                .iter()
                .filter(|target| target.supports_lazy_push || !lazy_push_only);
            let targets: Vec<GossipTarget> = fitting.take(fanout).copied().collect();
            let cost = size * targets.len();
            if sample.is_empty() || self.eager_bytes_spent + cost > budget {
                self.packet.clear();
                self.eager.clear();
                return;
            }
            self.eager_bytes_spent += cost;
            self.counters.eager_datagrams += targets.len() as u64;
            self.send_to_all(&targets);
        }
    }

    /// Random live members.
    pub(super) fn sample_live(&mut self, count: usize) -> Vec<GossipTarget> {
        let us = &self.config.name;
        let sample = self.table.sample(&mut self.rng, count, |entry| {
            entry.is_live() && entry.name != *us
        });
        sample.into_iter().map(|entry| self.target(entry)).collect()
    }

    /// Adds broadcasts of up to `free` bytes to the packet, those of the protocol first.
    fn add_broadcasts(&mut self, free: usize) {
        let mut free = self.add_protocol_broadcasts(free);
        let count = COMPOUND_PARTS_MAX - self.packet.len();
        for (part, lazy_push_only) in self.user.take(&mut free, PART_BYTES, count) {
            // Some receivers of this packet do not support lazy push.
            if !lazy_push_only {
                self.packet.push(part);
            }
        }
    }

    /// Adds only broadcasts of the protocol. Returns how many of the `free` bytes are left.
    pub(super) fn add_protocol_broadcasts(&mut self, mut free: usize) -> usize {
        let count = COMPOUND_PARTS_MAX - self.packet.len();
        for (part, _) in self.membership.take(&mut free, PART_BYTES, count) {
            self.packet.push(part);
        }
        free
    }

    /// Counts a transmit for each broadcast taken.
    fn put_broadcasts_back(&mut self) {
        let limit = transmit_limit(self.config.retransmit_mult, self.table.len());
        self.membership.put_back(limit);
        // A member without lazy push is only occasionally among the receivers of a round.
        let all = self.all_support_lazy_push();
        let limit = if all {
            self.advertise_limit(limit)
        } else {
            limit
        };
        self.user.put_back(limit);
    }

    /// Sends a message and fills the rest of its datagram with broadcasts.
    pub(super) fn send_with_gossip(&mut self, to: SocketAddr, message: &MessageRef<'_>) {
        self.packet.encode(message, &self.config.cluster_name);
        let used = self.packet.bytes() + COMPOUND_BYTES;
        let free = self.packet_budget.saturating_sub(used);
        if self.all_support_lazy_push() {
            self.add_protocol_broadcasts(free);
        } else {
            self.add_broadcasts(free);
        }
        self.put_broadcasts_back();
        // Go never adds a checksum here, even if the receiver supports it.
        self.send_packet(to, false);
    }
}
