//! One hash per host, summarising that host's records. Two agents that differ in many records
//! compare these hashes to select the hosts whose records they need to exchange.
//!
//! Unlike the cluster-wide digest, the hashes do not depend on which hosts are considered alive.
//! That saves traffic after a network partition: hosts that considered each other dead still hold
//! each other's records, and need not send them again.

use std::collections::HashMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::{HostRecords, InstanceRecord, RecordExpiryPolicy, Snapshot, digest::RecordKeyHash};

/// Size of one host's entry in an encoded [`HostDigests`], in bytes.
pub const HOST_DIGEST_BYTES: usize = 16;

/// Flag bit in a host's root hash: its records are hashed with their timestamps.
const FLAG_TIMESTAMPS: u64 = 1;
/// Flag bit in a host's root hash: the host is considered dead.
const FLAG_HOST_DOWN: u64 = 2;
const ROOT_HASH_FLAGS_MASK: u64 = FLAG_TIMESTAMPS | FLAG_HOST_DOWN;

/// Two hashes of a host's live records, with and without their timestamps. They cover the records
/// as the host wrote them, regardless of its membership state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HostDigest {
    with_timestamps: u64,
    /// Hash of the records without their timestamps. Used for hosts that change the timestamp with
    /// every refresh.
    without_timestamps: u64,
}

impl HostDigest {
    /// Updates both hashes for a changed instance: removes its previous record `before`, and adds
    /// its current record `now`.
    pub(crate) fn replace_record(
        &mut self,
        key_hash: RecordKeyHash,
        before: Option<&InstanceRecord>,
        now: Option<&InstanceRecord>,
    ) {
        for record in before.into_iter().chain(now) {
            if !record.is_tombstone() {
                self.with_timestamps ^=
                    key_hash.hash_with_status(record.status, Some(record.updated));
                self.without_timestamps ^= key_hash.hash_with_status(record.status, None);
            }
        }
    }

    fn root_hash_for_flags(self, flags: u64) -> u64 {
        let root = if flags & FLAG_TIMESTAMPS == 0 {
            self.without_timestamps
        } else {
            self.with_timestamps
        };
        root & !ROOT_HASH_FLAGS_MASK
    }
}

/// Identifies a host in [`HostDigests`]. The hash is the same in all versions and on all machines.
fn host_name_hash(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

/// One hash for each host in a snapshot, which summarises that host's records. Agents compare these
/// hashes to find the hosts whose records they need to exchange.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostDigests {
    /// Maps the hash of each host's name to the hash of that host's records. The two lowest bits of
    /// the latter hold flags; see [`ROOT_HASH_FLAGS_MASK`].
    hosts: HashMap<u64, u64>,
}

impl HostDigests {
    /// Encodes each host as two little-endian numbers: the hash of its name, and the root hash of
    /// its records.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut hosts: Vec<_> = self.hosts.iter().collect();
        hosts.sort_unstable();
        let hosts = hosts.into_iter();
        hosts
            .flat_map(|(host, root)| [host.to_le_bytes(), root.to_le_bytes()])
            .flatten()
            .collect()
    }

    /// Decodes the digests. Returns `None` if the last entry is truncated.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (hosts, rest) = bytes.as_chunks::<HOST_DIGEST_BYTES>();
        let word = |bytes: &[u8]| {
            bytes
                .first_chunk()
                .map_or(0, |word| u64::from_le_bytes(*word))
        };
        let hosts = hosts.iter().map(|host| (word(host), word(&host[8..])));
        rest.is_empty().then(|| Self {
            hosts: hosts.collect(),
        })
    }
}

/// Result of comparing a peer's per-host digests with the local records.
#[derive(Debug, Default)]
pub struct HostDigestComparison {
    /// Live records that the peer lacks or has in another version.
    pub offered: Vec<Arc<InstanceRecord>>,
    /// Name hashes of the hosts for which the peer has different or additional records.
    pub wanted: Vec<u64>,
}

impl Snapshot {
    /// Returns the digest of each host's records.
    pub fn host_digests(&self) -> HostDigests {
        let hosts = self.hosts.values().filter_map(|host| {
            let root = host.digest.root_hash_for_flags(0)
                | host.digest.root_hash_for_flags(FLAG_TIMESTAMPS);
            (root != 0).then(|| {
                let flags = self.host_digest_flags(host);
                (
                    host_name_hash(&host.name),
                    host.digest.root_hash_for_flags(flags) | flags,
                )
            })
        });
        HostDigests {
            hosts: hosts.collect(),
        }
    }

    fn host_digest_flags(&self, host: &HostRecords) -> u64 {
        match self.members.get(&*host.name) {
            Some(RecordExpiryPolicy::Membership) => FLAG_TIMESTAMPS,
            Some(RecordExpiryPolicy::Refresh) => 0,
            // The host is neither a member nor known to be dead. Its records need refreshes, so
            // they are hashed without timestamps.
            None if host.live_records().next().is_some() => 0,
            None => FLAG_HOST_DOWN | FLAG_TIMESTAMPS,
        }
    }

    /// Compares a peer's per-host digests with the local records. Returns the records to send to
    /// the peer, and the hosts whose records to request from it. Hosts that the peer considers dead
    /// are not requested, because it would send no records for them.
    pub fn compare_host_digests(&self, theirs: &HostDigests) -> HostDigestComparison {
        let mut comparison = HostDigestComparison::default();
        let mut unseen = theirs.hosts.clone();
        for host in self.hosts.values() {
            let host_hash = host_name_hash(&host.name);
            let their_root = unseen.remove(&host_hash);
            if let Some(root) = their_root {
                if host.digest.root_hash_for_flags(root) == root & !ROOT_HASH_FLAGS_MASK {
                    continue;
                }
                if root & FLAG_HOST_DOWN == 0 {
                    comparison.wanted.push(host_hash);
                }
            }
            // Offer only live records. If this agent considers the host dead, there are none.
            comparison.offered.extend(host.live_records().cloned());
        }
        let missing = unseen
            .into_iter()
            .filter(|(_, root)| root & FLAG_HOST_DOWN == 0);
        comparison.wanted.extend(missing.map(|(host, _)| host));
        comparison.wanted.sort_unstable();
        comparison
    }

    /// The live records of the hosts with these name hashes, ordered by host and ID.
    pub fn records_of_hosts(
        &self,
        mut host_hashes: Vec<u64>,
    ) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        host_hashes.sort_unstable();
        let hosts = self.hosts.values();
        let chosen = hosts.filter(move |host| {
            host_hashes
                .binary_search(&host_name_hash(&host.name))
                .is_ok()
        });
        chosen.flat_map(|host| host.live_records())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::{CatalogState, Moment, RecordAuthor, Status, Timestamp, record::tests::service};

    fn now() -> Moment {
        Moment {
            wall: Timestamp::from_unix_nanos(1_000),
            monotonic: Instant::now(),
        }
    }

    /// Members `a`, `b` and `c` with a record each.
    fn state(hostname: &str) -> CatalogState {
        let mut state = CatalogState::new(hostname, "");
        for name in ["a", "b", "c"] {
            state.mark_member_up(name, RecordExpiryPolicy::Membership, now());
            let record = service(name, "1", 500, Status::Alive);
            state
                .merge_record(record, RecordAuthor::Peer, now())
                .unwrap();
        }
        state
    }

    fn offered(comparison: &HostDigestComparison) -> Vec<&str> {
        let offered = comparison.offered.iter();
        offered.map(|record| &*record.hostname).collect()
    }

    #[test]
    fn equal_records_need_no_exchange_despite_dead_hosts() {
        let (mut one, mut other) = (state("a"), state("c"));
        for (state, down) in [(&mut one, "c"), (&mut other, "a")] {
            state.mark_member_down(down, now());
            state.mark_member_down("b", now());
        }
        assert_ne!(one.snapshot().digest, other.snapshot().digest);
        for (one, other) in [(&one, &other), (&other, &one)] {
            let comparison = one
                .snapshot()
                .compare_host_digests(&other.snapshot().host_digests());
            assert!(comparison.offered.is_empty() && comparison.wanted.is_empty());
        }
    }

    #[test]
    fn differing_hosts_are_offered_and_requested() {
        let (mut one, mut other) = (state("a"), state("c"));
        let newer = service("a", "1", 600, Status::Unhealthy);
        one.merge_record(newer, RecordAuthor::Own, now()).unwrap();
        let more = service("c", "2", 600, Status::Alive);
        other.merge_record(more, RecordAuthor::Own, now()).unwrap();
        let comparison = one
            .snapshot()
            .compare_host_digests(&other.snapshot().host_digests());
        assert_eq!(offered(&comparison), ["a", "c"]);
        assert_eq!(comparison.wanted, {
            let mut both = vec![host_name_hash("a"), host_name_hash("c")];
            both.sort_unstable();
            both
        });
        let wanted = other.snapshot().records_of_hosts(comparison.wanted);
        let ids: Vec<&str> = wanted.map(|record| &*record.id).collect();
        assert_eq!(ids, ["1", "1", "2"]);
    }

    #[test]
    fn new_host_requests_no_records_of_dead_hosts() {
        let mut old = state("a");
        old.mark_member_down("c", now());
        let mut new = CatalogState::new("d", "");
        new.mark_member_up("d", RecordExpiryPolicy::Membership, now());
        let record = service("d", "1", 500, Status::Alive);
        new.merge_record(record, RecordAuthor::Own, now()).unwrap();
        let comparison = new
            .snapshot()
            .compare_host_digests(&old.snapshot().host_digests());
        assert_eq!(offered(&comparison), ["d"]);
        assert_eq!(comparison.wanted.len(), 2);
        let comparison = old
            .snapshot()
            .compare_host_digests(&new.snapshot().host_digests());
        assert_eq!(offered(&comparison), ["a", "b"]);
        assert_eq!(comparison.wanted, [host_name_hash("d")]);
    }

    #[test]
    fn outlines_ignore_refreshes_and_tombstones() {
        let (mut one, mut other) = (CatalogState::new("a", ""), CatalogState::new("b", ""));
        for (state, updated) in [(&mut one, 500), (&mut other, 600)] {
            state.mark_member_up("go", RecordExpiryPolicy::Refresh, now());
            let record = service("go", "1", updated, Status::Alive);
            state
                .merge_record(record, RecordAuthor::Peer, now())
                .unwrap();
        }
        let comparison = one
            .snapshot()
            .compare_host_digests(&other.snapshot().host_digests());
        assert!(comparison.offered.is_empty() && comparison.wanted.is_empty());
        let gone = service("go", "1", 700, Status::Tombstone);
        one.merge_record(gone, RecordAuthor::Peer, now()).unwrap();
        assert!(one.snapshot().host_digests().hosts.is_empty());
        let comparison = one
            .snapshot()
            .compare_host_digests(&other.snapshot().host_digests());
        assert!(comparison.offered.is_empty());
        assert_eq!(comparison.wanted, [host_name_hash("go")]);
    }

    #[test]
    fn encoding_round_trips() {
        let outline = state("a").snapshot().host_digests();
        let bytes = outline.to_bytes();
        assert_eq!(bytes.len(), 3 * HOST_DIGEST_BYTES);
        assert_eq!(HostDigests::from_bytes(&bytes), Some(outline));
        assert_eq!(HostDigests::from_bytes(&bytes[1..]), None);
    }
}
