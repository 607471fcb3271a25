//! Lazy push: gossip rounds carry only the IDs of application messages, and members request the
//! messages that they have not seen. Go memberlist instead sends every message in full, repeatedly.
//! Based on "Epidemic Broadcast Trees" (Leitão, Pereira, Rodrigues 2007), without the trees.
//!
//! A message spreads in three steps:
//!
//! 1. Each member that first receives it relays it at once to six random members, or to three under
//!    load. This misses one member in four hundred, or one in twenty under load.
//! 2. Up to twelve gossip rounds then advertise its ID (*IHAVE*).
//! 3. A member that lacks the message requests it (*IWANT*), up to six times. After that it falls
//!    back to a state exchange.
//!
//! | user message | bytes |
//! | --- | --- |
//! | *IHAVE* | `d2 48`, then the IDs of available messages |
//! | *IWANT* | `d2 57`, then the IDs of missing messages |
//!
//! The ID of a message is the CRC-32 of its content, in four bytes, little-endian. If two IDs
//! collide, a host misses one message and receives it with its next state exchange.
//!
//! Recently seen messages are recognised and not delivered to the application again.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::datagram::{
    COMPOUND_HEADER_BYTES, GossipTarget, PART_OVERHEAD_BYTES, USER_MESSAGE_TYPE_BYTES,
};
use super::table::MemberEntry;
use super::timers::Timer;
use super::{Event, Node, StreamRequest};
use crate::wire::encode_message;
use crate::wire::message::Message;

/// First byte of *IHAVE* and *IWANT* messages. It cannot clash with application messages: JSON
/// never begins with this byte, and Serf numbers its message types from 0.
const LAZY_PUSH_MAGIC: u8 = 0xd2;
const IHAVE: u8 = b'H';
const IWANT: u8 = b'W';
const LAZY_PUSH_HEADER_BYTES: usize = 2;
const MESSAGE_ID_BYTES: usize = size_of::<u32>();

/// Maximum number of gossip rounds that advertise a message's ID. With twelve rounds, each member
/// receives the ID about 36 times. That reaches all of several thousand members even if a third of
/// all datagrams is lost.
///
/// A request within these rounds restarts the count. A later one does not: members that have the
/// content from a state exchange request it too, and each new member would prolong the advertising.
const IHAVE_ROUNDS_MAX: u32 = 12;

/// Limit on message IDs sent in one round.
const IHAVE_IDS_PER_ROUND_MAX: usize = 2048;

/// Minimum time for which a message is remembered after it or its ID last arrived.
const SEEN_MESSAGE_TTL_MIN: Duration = Duration::from_secs(5);
/// Maximum number of messages remembered per `SEEN_MESSAGE_TTL_MIN` period. Beyond it, the oldest
/// are forgotten sooner.
const SEEN_MESSAGES_MAX: usize = 16_384;

/// Number of recent *IHAVE* recipients to remember. *IWANT* requests are answered only if they come
/// from one of them.
const IHAVE_RECIPIENTS_MAX: usize = 32;

/// Maximum number of missing messages that may be requested at once. Further missing messages are
/// requested when their IDs are received again.
const PENDING_IWANTS_MAX: usize = 4096;

/// Number of requests for a missing message before falling back to a state exchange.
const IWANT_ATTEMPTS_MAX: u8 = 6;

/// Minimum interval between the state exchanges that are started because requested messages did not
/// arrive.
const FALLBACK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A missing message that was requested.
#[derive(Debug, Clone, Copy)]
struct MissingMessageRequest {
    /// Time of the latest request.
    sent_at: Instant,
    peer: SocketAddr,
    attempts: u8,
}

/// Lazy push state: messages seen, requested and advertised.
#[derive(Debug, Default)]
pub(super) struct LazyPushState {
    /// Message IDs seen in the current `SEEN_MESSAGE_TTL_MIN` period, and in the previous one.
    seen: [HashSet<u32>; 2],
    /// Start of the period that `seen[0]` covers.
    since: Option<Instant>,
    requested: BTreeMap<u32, MissingMessageRequest>,
    /// Time of the latest state exchange that was started because requested messages did not
    /// arrive.
    last_fallback: Option<Instant>,
    advertised_to: VecDeque<SocketAddr>,
    /// Bytes sent in response to *IWANT* requests since the last gossip round.
    pub(super) bytes_served: usize,
    /// Cached answer to whether all live members support lazy push, as (the `members_version` for
    /// which it was computed, the answer).
    all: Option<(u64, bool)>,
}

impl LazyPushState {
    /// Whether requested messages are outstanding.
    #[cfg(feature = "sim-checker")]
    pub(super) fn has_pending_iwants(&self) -> bool {
        !self.requested.is_empty()
    }

    fn has_seen(&self, message_id: u32) -> bool {
        self.seen.iter().any(|span| span.contains(&message_id))
    }

    /// Like `has_seen`, and keeps a seen message in memory for another period.
    ///
    /// Overloaded members advertise an ID for much longer than `SEEN_MESSAGE_TTL_MIN`. If this node
    /// forgot the message meanwhile, it would request it again. Each request also prolongs the
    /// advertising.
    fn renew_if_seen(&mut self, message_id: u32) -> bool {
        let [current, previous] = &mut self.seen;
        if current.contains(&message_id) {
            return true;
        }
        let is_seen = previous.contains(&message_id);
        if is_seen && current.len() < SEEN_MESSAGES_MAX {
            current.insert(message_id);
        }
        is_seen
    }

    /// Number of messages remembered as seen.
    #[cfg(test)]
    pub(super) fn seen_message_count(&self) -> usize {
        self.seen.iter().map(HashSet::len).sum()
    }

    fn mark_seen(&mut self, now: Instant, message_id: u32) {
        let since = *self.since.get_or_insert(now);
        let old = now.saturating_duration_since(since) >= SEEN_MESSAGE_TTL_MIN;
        if old || self.seen[0].len() >= SEEN_MESSAGES_MAX {
            self.seen.swap(0, 1);
            self.seen[0].clear();
            self.since = Some(now);
        }
        self.seen[0].insert(message_id);
        self.requested.remove(&message_id);
    }
}

/// Returns a message's ID, the CRC-32 of its content.
pub(super) fn message_id(content: &[u8]) -> u32 {
    crc32fast::hash(content)
}

/// Parses an *IHAVE* or *IWANT* message. Returns `None` for a message of the application.
fn parse_ihave_or_iwant(content: &[u8]) -> Option<(u8, impl Iterator<Item = u32>)> {
    match content {
        [LAZY_PUSH_MAGIC, kind @ (IHAVE | IWANT), ids @ ..] => {
            let (ids, _) = ids.as_chunks::<MESSAGE_ID_BYTES>();
            Some((*kind, ids.iter().copied().map(u32::from_le_bytes)))
        }
        _ => None,
    }
}

impl Node {
    /// Whether lazy push is enabled.
    pub(super) fn lazy_push_enabled(&self) -> bool {
        self.config.lazy_push.is_some()
    }

    /// Whether a member supports lazy push.
    pub(super) fn supports_lazy_push(&self, entry: &MemberEntry) -> bool {
        self.config.lazy_push.is_some_and(|supports_lazy_push| {
            *entry
                .supports_lazy_push
                .get_or_init(|| supports_lazy_push(&entry.meta))
        })
    }

    /// Whether all live members support lazy push.
    pub(super) fn all_support_lazy_push(&mut self) -> bool {
        if !self.lazy_push_enabled() {
            return false;
        }
        match self.lazy_push.all {
            Some((version, all)) if version == self.members_version => all,
            _ => {
                let mut live = self.table.iter().filter(|entry| entry.is_live());
                let all = live.all(|entry| self.supports_lazy_push(entry));
                self.lazy_push.all = Some((self.members_version, all));
                all
            }
        }
    }

    /// Records a message of the local application as seen, so that it is not delivered back.
    pub(super) fn mark_own_message_seen(&mut self, message_id: u32) {
        if self.lazy_push_enabled() {
            self.lazy_push.mark_seen(self.clock, message_id);
        }
    }

    /// Handles a received user message. An *IHAVE* or *IWANT* is processed here, and a recently
    /// seen message is dropped. Any other message is delivered to the application.
    pub(super) fn deliver_user_message(&mut self, now: Instant, from: SocketAddr, content: &[u8]) {
        if self.lazy_push_enabled() {
            match parse_ihave_or_iwant(content) {
                Some((IHAVE, ids)) => return self.handle_ihave(now, from, ids),
                Some((_, requested)) => return self.handle_iwant(from, requested.collect()),
                None => {}
            }
            let message_id = message_id(content);
            if self.lazy_push.has_seen(message_id) {
                self.counters.messages_repeated += 1;
                return;
            }
            self.lazy_push.mark_seen(now, message_id);
        }
        let content = Bytes::copy_from_slice(content);
        self.events.push_back(Event::Message(content));
    }

    /// Handles an *IHAVE* message: requests the listed messages that this node has not seen.
    /// Messages that were requested within the last quarter of a gossip interval are skipped, or
    /// within a longer time while members lag.
    fn handle_ihave(&mut self, now: Instant, from: SocketAddr, ids: impl Iterator<Item = u32>) {
        let retry_after = self.config.gossip_interval / 4 + self.lag.allowance();
        let lazy_push = &mut self.lazy_push;
        let mut missing = Vec::new();
        for message_id in ids {
            let request = lazy_push.requested.get(&message_id);
            let waiting = request.is_some_and(|request| {
                now.saturating_duration_since(request.sent_at) < retry_after
            });
            if !waiting && !lazy_push.renew_if_seen(message_id) {
                missing.push(message_id);
            }
        }
        if lazy_push.requested.len() + missing.len() > PENDING_IWANTS_MAX {
            let capacity = PENDING_IWANTS_MAX.saturating_sub(lazy_push.requested.len());
            let is_requested = |message_id: &u32| lazy_push.requested.contains_key(message_id);
            let (mut repeated, mut new): (Vec<u32>, Vec<u32>) =
                missing.into_iter().partition(is_requested);
            new.truncate(capacity);
            repeated.extend(new);
            missing = repeated;
        }
        self.send_iwant_and_arm_retry(now, from, &missing);
    }

    /// Requests messages from `peer`, and arms the timer that repeats the request.
    fn send_iwant_and_arm_retry(&mut self, now: Instant, peer: SocketAddr, missing: &[u32]) {
        if missing.is_empty() {
            return;
        }
        for &message_id in missing {
            let attempts = self
                .lazy_push
                .requested
                .get(&message_id)
                .map_or(0, |request| request.attempts);
            let attempts = attempts.saturating_add(1);
            self.lazy_push.requested.insert(
                message_id,
                MissingMessageRequest {
                    sent_at: now,
                    peer,
                    attempts,
                },
            );
        }
        if !self.timers.is_armed(&Timer::RetryRequests) {
            let at = now + self.config.gossip_interval;
            self.timers.arm(Timer::RetryRequests, at);
        }
        self.counters.messages_wanted += missing.len() as u64;
        for list in missing.chunks(self.ids_per_datagram_max()) {
            let want = self.encode_ihave_or_iwant(IWANT, list);
            self.send_datagram(peer, &[want.into()], false);
        }
    }

    /// Repeats the *IWANT* requests for messages that have not arrived. This is needed because the
    /// request or its response may be lost after gossip has stopped advertising the ID. After the
    /// last attempt, a state exchange fetches the message.
    ///
    /// Requests are repeated only to members, so that one forged datagram cannot trigger many
    /// datagrams to a foreign address.
    pub(super) fn retry_iwants(&mut self, now: Instant) {
        let retry_after = self.config.gossip_interval + self.lag.allowance();
        let mut late: BTreeMap<SocketAddr, Vec<u32>> = BTreeMap::new();
        let mut failed_peer = None;
        self.lazy_push.requested.retain(|&message_id, request| {
            if now.saturating_duration_since(request.sent_at) < retry_after {
                return true;
            }
            if request.attempts >= IWANT_ATTEMPTS_MAX {
                failed_peer = Some(request.peer);
                return false;
            }
            late.entry(request.peer).or_default().push(message_id);
            true
        });
        for (peer, ids) in late {
            if self.table.has_entry_with_addr(peer) {
                self.counters.messages_wanted_again += ids.len() as u64;
                self.send_iwant_and_arm_retry(now, peer, &ids);
            } else {
                for message_id in ids {
                    self.lazy_push.requested.remove(&message_id);
                }
            }
        }
        if let Some(peer) = failed_peer {
            self.fall_back_to_push_pull(now, peer);
        }
        if !self.lazy_push.requested.is_empty() {
            self.timers.arm(Timer::RetryRequests, now + retry_after);
        }
    }

    fn fall_back_to_push_pull(&mut self, now: Instant, peer: SocketAddr) {
        let lazy_push = &mut self.lazy_push;
        let is_too_soon = lazy_push
            .last_fallback
            .is_some_and(|at| now.saturating_duration_since(at) < FALLBACK_INTERVAL_MIN);
        if is_too_soon || !self.table.has_entry_with_addr(peer) {
            return;
        }
        lazy_push.last_fallback = Some(now);
        self.counters.messages_given_up += 1;
        self.requests
            .push_back(StreamRequest::push_pull_table_optional(peer));
    }

    /// Handles an *IWANT* request, if it comes from a member that was recently sent an *IHAVE*.
    /// Sends the requested messages that are still queued, within the byte budget for immediate
    /// sends. Also resets their transmit counts so that their IDs are gossiped for longer, because
    /// other members may lack those messages too.
    fn handle_iwant(&mut self, from: SocketAddr, requested: HashSet<u32>) {
        if !self.lazy_push.advertised_to.contains(&from) {
            return;
        }
        let budget = self.config.eager_bytes_per_interval;
        let contents = self
            .user_queue
            .requeue_and_get(&requested, IHAVE_ROUNDS_MAX);
        for content in contents {
            let size = COMPOUND_HEADER_BYTES + PART_OVERHEAD_BYTES + content.len();
            if self.lazy_push.bytes_served + size > budget {
                break;
            }
            self.lazy_push.bytes_served += size;
            self.counters.messages_fetched += 1;
            if self.packet.size_bytes() + size > self.packet_budget || !self.packet.push(&content) {
                self.send_packet(from, false);
                self.packet.push(&content);
            }
        }
        if !self.packet.is_empty() {
            self.send_packet(from, false);
        }
    }

    /// Sends the IDs of queued messages to those `targets` that support lazy push. Protocol
    /// broadcasts not yet sent in this round fill the same datagrams.
    pub(super) fn send_ihave_messages(&mut self, targets: &[GossipTarget]) {
        let targets: Vec<GossipTarget> = targets
            .iter()
            .filter(|entry| entry.supports_lazy_push)
            .copied()
            .collect();
        if targets.is_empty() {
            return;
        }
        let ids: Vec<u32> = self
            .user_queue
            .take_ihave_ids(IHAVE_IDS_PER_ROUND_MAX)
            .collect();
        if !ids.is_empty() {
            let addresses = targets.iter().map(|target| target.to);
            self.lazy_push.advertised_to.extend(addresses);
        }
        let excess = self
            .lazy_push
            .advertised_to
            .len()
            .saturating_sub(IHAVE_RECIPIENTS_MAX);
        self.lazy_push.advertised_to.drain(..excess);
        let mut lists = ids.chunks(self.ids_per_datagram_max());
        for _ in 0..self.config.gossip_messages {
            let mut free = self.packet_budget - COMPOUND_HEADER_BYTES;
            if let Some(list) = lists.next() {
                let have = self.encode_ihave_or_iwant(IHAVE, list);
                free -= PART_OVERHEAD_BYTES + have.len();
                self.packet.push(&have);
            }
            self.pack_membership_messages(free);
            if self.packet.is_empty() {
                break;
            }
            self.send_packet_to_targets(&targets);
        }
    }

    /// Returns the number of gossip rounds that advertise a message's ID, given the transmit
    /// `limit`.
    pub(super) fn ihave_round_limit(&self, limit: u32) -> u32 {
        limit.min(IHAVE_ROUNDS_MAX)
    }

    /// Number of IDs that fit into one datagram.
    fn ids_per_datagram_max(&self) -> usize {
        let free_bytes = self.packet_budget
            - COMPOUND_HEADER_BYTES
            - PART_OVERHEAD_BYTES
            - USER_MESSAGE_TYPE_BYTES
            - LAZY_PUSH_HEADER_BYTES;
        free_bytes / MESSAGE_ID_BYTES
    }

    fn encode_ihave_or_iwant(&self, kind: u8, ids: &[u32]) -> Vec<u8> {
        let mut content = Vec::with_capacity(LAZY_PUSH_HEADER_BYTES + ids.len() * MESSAGE_ID_BYTES);
        content.extend([LAZY_PUSH_MAGIC, kind]);
        content.extend(ids.iter().flat_map(|message_id| message_id.to_le_bytes()));
        encode_message(&Message::User(content.into()), &self.config.cluster_name)
    }
}
