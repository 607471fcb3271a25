//! Broadcast queue, based on `queue.go` of hashicorp/memberlist. Entries with the fewest transmits
//! are sent first, and an entry is removed once it reaches the transmit limit. A newer entry
//! replaces an older one with the same key.
//!
//! Unlike in Go, entries with equal transmit counts are sent round-robin by source: the first entry
//! of every source precedes the second entry of any. So a burst from one host does not delay a
//! single change from another.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;

/// Returns how often an entry is transmitted before it is removed: `mult × ⌈log10(members + 1)⌉`.
pub(super) fn transmit_limit(mult: u32, members: usize) -> u32 {
    let nines = ((members + 1) as f64).log10().ceil() as u32;
    mult.saturating_mul(nines)
}

/// Priority of an application's broadcast when the queue exceeds the available bandwidth.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BroadcastPriority {
    /// Origin of the message. Sources are served round-robin.
    pub source: String,
    /// Whether the message is urgent. Sources take turns, and within one round of turns the urgent
    /// messages are sent first.
    pub urgent: bool,
    /// Optional short form of the message, which is sufficient for receivers that have the previous
    /// message with the same key. It is sent only to members that support lazy push; see
    /// [`Config::lazy_push`](super::Config::lazy_push). The short form is not used while the
    /// previous message is still queued in full, because a receiver that missed that message could
    /// not apply it.
    pub brief: Option<Bytes>,
}

/// Priority class of a broadcast, as (transmit count, turn in the round-robin between sources,
/// `true` if not urgent). The lowest class is sent first.
type BroadcastPriorityClass = (u32, u32, bool);

/// Sort key of a queued broadcast: by priority class, then longest first, then newest first.
type BroadcastSortKey = (BroadcastPriorityClass, Reverse<usize>, Reverse<u64>);

/// Maximum number of priority classes searched for an entry that fits into the rest of a datagram.
const SEARCHED_CLASSES_MAX: usize = 32;

#[derive(Debug)]
struct QueuedBroadcast<K> {
    key: K,
    bytes: Bytes,
    source: Option<Arc<str>>,
    /// The ID by which gossip rounds advertise an application message (lazy push); 0 for membership
    /// messages.
    message_id: u32,
    lazy_push_only: bool,
    /// Number of times it was sent. Unlike the transmit count, this is never reset.
    sends: u32,
}

/// Broadcasts in the order in which they are sent. Keys are unique.
#[derive(Debug)]
pub(super) struct TransmitQueue<K> {
    entries: BTreeMap<BroadcastSortKey, QueuedBroadcast<K>>,
    /// Each entry's position in the send order, by key. Includes the entries in `taken`.
    ranks: BTreeMap<K, BroadcastSortKey>,
    /// Entries that were taken out for sending and have not been put back yet. While there are any,
    /// no entry is pushed or removed.
    taken: Vec<(BroadcastSortKey, QueuedBroadcast<K>)>,
    /// Number of entries per source, as `[urgent, other]`.
    sources: BTreeMap<Arc<str>, [u32; 2]>,
    next_id: u64,
    bytes: usize,
}

impl<K: Ord + Clone + Debug> TransmitQueue<K> {
    pub(super) fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            ranks: BTreeMap::new(),
            taken: Vec::new(),
            sources: BTreeMap::new(),
            next_id: 0,
            bytes: 0,
        }
    }

    /// Queues `bytes` with a transmit count of zero, and removes an older entry of this key.
    pub(super) fn push(&mut self, key: K, bytes: Bytes) {
        self.remove(&key);
        let entry = QueuedBroadcast {
            key,
            bytes,
            source: None,
            message_id: 0,
            lazy_push_only: false,
            sends: 0,
        };
        self.insert(entry, (0, 0, false));
    }

    /// Like [`TransmitQueue::push`], for an application message with the ID `message_id`. Sources
    /// are served round-robin.
    pub(super) fn push_round_robin(
        &mut self,
        key: K,
        bytes: Bytes,
        message_id: u32,
        lazy_push_only: bool,
        priority: &BroadcastPriority,
    ) {
        self.remove(&key);
        let source = match self.sources.get_key_value(priority.source.as_str()) {
            Some((source, _)) => source.clone(),
            None => priority.source.as_str().into(),
        };
        let counts = self.sources.entry(source.clone()).or_default();
        let count = &mut counts[usize::from(!priority.urgent)];
        let slot = *count;
        *count += 1;
        let entry = QueuedBroadcast {
            key,
            bytes,
            source: Some(source),
            message_id,
            lazy_push_only,
            sends: 0,
        };
        self.insert(entry, (0, slot, !priority.urgent));
    }

    fn insert(&mut self, entry: QueuedBroadcast<K>, class: BroadcastPriorityClass) {
        let rank = (class, Reverse(entry.bytes.len()), Reverse(self.next_id));
        self.next_id += 1;
        self.bytes += entry.bytes.len();
        self.ranks.insert(entry.key.clone(), rank);
        self.entries.insert(rank, entry);
    }

    pub(super) fn remove(&mut self, key: &K) {
        if let Some(rank) = self.ranks.remove(key)
            && let Some(entry) = self.entries.remove(&rank)
        {
            self.bytes -= entry.bytes.len();
            self.decrement_source_count(&entry, rank.0);
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&K) -> bool) {
        for key in Vec::from_iter(self.ranks.keys().filter(|key| !keeps(key)).cloned()) {
            self.remove(&key);
        }
    }

    /// Decrements a source's entry count after one of its entries was removed.
    fn decrement_source_count(
        &mut self,
        entry: &QueuedBroadcast<K>,
        (_, _, is_non_urgent): BroadcastPriorityClass,
    ) {
        let Some(source) = &entry.source else { return };
        if let Some(counts) = self.sources.get_mut(source) {
            let count = &mut counts[usize::from(is_non_urgent)];
            *count = count.saturating_sub(1);
            if *counts == [0, 0] {
                self.sources.remove(source);
            }
        }
    }

    pub(super) fn contains(&self, key: &K) -> bool {
        self.ranks.contains_key(key)
    }

    /// Whether a message with this key is queued in its full form, which all members understand, as
    /// opposed to the short form for members with lazy push.
    pub(super) fn has_full_form_queued(&self, key: &K) -> bool {
        let entry = self.ranks.get(key).and_then(|rank| self.entries.get(rank));
        entry.is_some_and(|entry| !entry.lazy_push_only)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Sum of the lengths of all entries.
    pub(super) fn total_bytes(&self) -> usize {
        self.bytes
    }

    /// Drops the matching entry with the most transmits; among equals the shortest, then the
    /// oldest.
    pub(super) fn drop_most_transmitted(&mut self, matches_key: impl Fn(&K) -> bool) {
        let mut keys = self.entries.values().rev().map(|entry| &entry.key);
        if let Some(key) = keys.find(|key| matches_key(key)).cloned() {
            self.remove(&key);
        }
    }

    /// Takes up to `count` entries that fit into `free` bytes, each costing its length plus
    /// `overhead`. Taken entries stay out of the queue until
    /// [`TransmitQueue::requeue_taken_entries`], so that one gossip round does not send a message
    /// to the same members twice. The returned flag marks entries that are only for members with
    /// lazy push.
    pub(super) fn take_entries_that_fit(
        &mut self,
        free: &mut usize,
        overhead: usize,
        count: usize,
    ) -> impl ExactSizeIterator<Item = (&Bytes, bool)> {
        let before = self.taken.len();
        let first = self.entries.first_key_value();
        let mut class = first.map_or((0, 0, false), |(rank, _)| rank.0);
        let mut passed = 0;
        while self.taken.len() - before < count && *free > overhead {
            let longest = (class, Reverse(*free - overhead), Reverse(u64::MAX));
            let Some((&rank, _)) = self.entries.range(longest..).next() else {
                break;
            };
            if rank.0 > class {
                // The search has crossed into a later priority class, where the size limit was not
                // applied. Search again within that class.
                class = rank.0;
                passed += 1;
                if passed > SEARCHED_CLASSES_MAX {
                    break;
                }
                continue;
            }
            passed = 0;
            let Some(entry) = self.entries.remove(&rank) else {
                break;
            };
            self.bytes -= entry.bytes.len();
            *free -= overhead + entry.bytes.len();
            self.taken.push((rank, entry));
        }
        let taken = self.taken[before..].iter();
        taken.map(|(_, entry)| (&entry.bytes, entry.lazy_push_only))
    }

    /// Takes entries out of the queue until `count` are taken, including any that were taken
    /// earlier in this gossip round. Returns the IDs of all taken entries for an *IHAVE* message,
    /// which advertises messages without their contents.
    pub(super) fn take_ihave_ids(&mut self, count: usize) -> impl ExactSizeIterator<Item = u32> {
        while self.taken.len() < count
            && let Some((rank, entry)) = self.entries.pop_first()
        {
            self.bytes -= entry.bytes.len();
            self.taken.push((rank, entry));
        }
        self.taken.iter().map(|(_, entry)| entry.message_id)
    }

    /// Returns the entries with these IDs, and resets the transmit counts of those that were sent
    /// fewer than `sends_max` times.
    pub(super) fn requeue_and_get(
        &mut self,
        message_ids: &HashSet<u32>,
        sends_max: u32,
    ) -> Vec<Bytes> {
        let matching: Vec<BroadcastSortKey> = self
            .entries
            .iter()
            .filter(|(_, entry)| message_ids.contains(&entry.message_id))
            .map(|(rank, _)| *rank)
            .collect();
        matching
            .into_iter()
            .filter_map(|rank| {
                let entry = self.entries.remove(&rank)?;
                let ((transmits, slot, is_non_urgent), length, id) = rank;
                let transmits = if entry.sends < sends_max {
                    0
                } else {
                    transmits
                };
                let bytes = entry.bytes.clone();
                self.bytes -= bytes.len();
                self.requeue(
                    ((transmits, slot, is_non_urgent), length, id),
                    entry,
                    u32::MAX,
                );
                Some(bytes)
            })
            .collect()
    }

    /// Increments the transmit count of a queued entry, because another member has sent the same
    /// message to this node.
    pub(super) fn count_as_transmit<Q: Ord + ?Sized>(&mut self, key: &Q, limit: u32)
    where
        K: Borrow<Q>,
    {
        let Some(&rank) = self.ranks.get(key) else {
            return;
        };
        let Some(entry) = self.entries.remove(&rank) else {
            return;
        };
        let ((transmits, slot, is_non_urgent), length, id) = rank;
        self.bytes -= entry.bytes.len();
        self.requeue(
            ((transmits + 1, slot, is_non_urgent), length, id),
            entry,
            limit,
        );
    }

    /// Puts an entry back with its new transmit count, or removes it at the limit.
    fn requeue(&mut self, rank: BroadcastSortKey, entry: QueuedBroadcast<K>, limit: u32) {
        if rank.0.0 < limit {
            if let Some(stored) = self.ranks.get_mut(&entry.key) {
                *stored = rank;
            }
            self.bytes += entry.bytes.len();
            self.entries.insert(rank, entry);
        } else {
            self.ranks.remove(&entry.key);
            self.decrement_source_count(&entry, rank.0);
        }
    }

    /// Returns each taken entry to the queue, with its transmit count increased by one. Entries
    /// whose count reaches `limit` are dropped instead.
    pub(super) fn requeue_taken_entries(&mut self, limit: u32) {
        for ((class, length, id), mut entry) in std::mem::take(&mut self.taken) {
            entry.sends += 1;
            let (transmits, slot, is_non_urgent) = class;
            self.requeue(
                ((transmits + 1, slot, is_non_urgent), length, id),
                entry,
                limit,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(entries: &[(&'static str, &'static str)]) -> TransmitQueue<&'static str> {
        let mut queue = TransmitQueue::new();
        for (key, content) in entries {
            queue.push(*key, Bytes::from_static(content.as_bytes()));
        }
        queue
    }

    fn take(queue: &mut TransmitQueue<&'static str>, mut free: usize, limit: u32) -> Vec<Bytes> {
        let taken = queue
            .take_entries_that_fit(&mut free, 2, 127)
            .map(|(bytes, _)| bytes.clone())
            .collect();
        queue.requeue_taken_entries(limit);
        taken
    }

    #[test]
    fn transmit_limit_grows_with_the_logarithm() {
        let limits: Vec<u32> = [0, 1, 9, 10, 99, 100, 999, 1000]
            .into_iter()
            .map(|members| transmit_limit(4, members))
            .collect();
        assert_eq!(limits, [0, 4, 4, 8, 8, 12, 12, 16]);
    }

    #[test]
    fn entries_are_sent_by_transmits_then_length_then_age() {
        let mut queue = queue(&[("a", "11"), ("b", "2222"), ("c", "33")]);
        assert_eq!(take(&mut queue, 100, 9), ["2222", "33", "11"]);
        queue.push("d", Bytes::from_static(b"4"));
        assert_eq!(take(&mut queue, 100, 9), ["4", "2222", "33", "11"]);
        assert_eq!(
            take(&mut queue, 3, 9),
            ["4"],
            "only the one that fits, though sent more often"
        );
    }

    #[test]
    fn sources_take_turns_and_urgent_entries_precede_others() {
        let priority = |source: &str, urgent| BroadcastPriority {
            source: source.to_owned(),
            urgent,
            brief: None,
        };
        let mut queue = TransmitQueue::new();
        let mut push = |key: &'static str, source, urgent| {
            queue.push_round_robin(
                key,
                Bytes::from_static(key.as_bytes()),
                0,
                false,
                &priority(source, urgent),
            );
        };
        for key in ["a1", "a2", "a3"] {
            push(key, "a", false);
        }
        push("b1", "b", false);
        push("a!", "a", true);
        push("c!", "c", true);
        let order = |queue: &mut TransmitQueue<&'static str>| -> Vec<Bytes> {
            std::iter::from_fn(|| {
                let mut free = 4;
                let taken = queue.take_entries_that_fit(&mut free, 2, 1).next();
                taken.map(|(bytes, _)| bytes.clone())
            })
            .collect()
        };
        assert_eq!(order(&mut queue), ["c!", "a!", "b1", "a1", "a2", "a3"]);
        queue.requeue_taken_entries(9);
        // A new entry that has not been sent precedes all that have been.
        let is_non_urgent = Bytes::from_static(b"a4");
        queue.push_round_robin("a4", is_non_urgent, 0, false, &priority("a", false));
        assert_eq!(order(&mut queue)[..2], ["a4", "c!"]);
        queue.requeue_taken_entries(2);
        assert_eq!(queue.sources.len(), 1, "only the entry sent once remains");
        queue.remove(&"a4");
        assert!(queue.sources.is_empty());
    }

    #[test]
    fn messages_received_from_others_count_as_transmits() {
        let mut queue = queue(&[("a", "1"), ("b", "2")]);
        queue.count_as_transmit("a", 3);
        assert_eq!(take(&mut queue, 100, 3), ["2", "1"]);
        queue.count_as_transmit("a", 3);
        assert_eq!(take(&mut queue, 100, 3), ["2"]);
        assert_eq!((queue.len(), queue.total_bytes()), (1, 1));
        queue.count_as_transmit("c", 3);
        queue.count_as_transmit("b", 3);
        assert_eq!(
            (queue.len(), queue.total_bytes(), queue.ranks.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn entries_that_do_not_fit_are_skipped() {
        let mut queue = queue(&[("a", "1111111111"), ("b", "22")]);
        assert_eq!(take(&mut queue, 5, 9), ["22"]);
        assert_eq!(take(&mut queue, 12, 9), ["1111111111"]);
    }

    #[test]
    fn long_entry_of_a_later_tier_is_skipped_too() {
        let mut queue = queue(&[("a", "1111111111"), ("b", "22")]);
        assert_eq!(take(&mut queue, 100, 9).len(), 2);
        queue.push("c", Bytes::from_static(b"333"));
        assert_eq!(take(&mut queue, 9, 9), ["333", "22"]);
    }

    #[test]
    fn entry_expires_at_its_limit_or_is_replaced() {
        let mut queue = queue(&[("a", "old"), ("a", "new")]);
        assert_eq!((queue.len(), queue.total_bytes()), (1, 3));
        assert_eq!(take(&mut queue, 100, 2), ["new"]);
        assert!(queue.contains(&"a"));
        assert_eq!(take(&mut queue, 100, 2), ["new"]);
        assert_eq!((queue.len(), queue.total_bytes()), (0, 0));
        queue.push("b", Bytes::from_static(b"x"));
        assert_eq!(take(&mut queue, 100, 0), ["x"], "limit 0 is one transmit");
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn taken_entries_are_skipped_until_put_back() {
        let mut queue = queue(&[("a", "1"), ("b", "2")]);
        let mut free = 3;
        assert!(
            queue
                .take_entries_that_fit(&mut free, 2, 127)
                .map(|(bytes, _)| bytes)
                .eq(["2"].iter())
        );
        let mut free = 100;
        assert!(
            queue
                .take_entries_that_fit(&mut free, 2, 127)
                .map(|(bytes, _)| bytes)
                .eq(["1"].iter())
        );
        assert_eq!(queue.take_entries_that_fit(&mut free, 2, 127).len(), 0);
        queue.requeue_taken_entries(9);
        assert_eq!(queue.len(), 2);
    }

    #[test]
    fn overflow_drops_the_entry_with_the_most_transmits() {
        let mut queue = queue(&[("a", "1")]);
        take(&mut queue, 100, 9);
        queue.push("b", Bytes::from_static(b"2"));
        queue.drop_most_transmitted(|_| true);
        assert!(queue.contains(&"b") && !queue.contains(&"a"));
    }
}
