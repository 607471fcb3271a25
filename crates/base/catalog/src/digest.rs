//! Constant-size summary of all live records. Two hosts compare digests to find out cheaply whether
//! they hold the same records, and if not, in which buckets they differ.
//!
//! Each record is assigned to one of [`BUCKET_COUNT`] buckets by its host name and ID. The value of
//! a bucket is the XOR of its records' hashes.
//!
//! Tombstones are left out, so hosts can forget them at different times and still have equal
//! digests. Deletions still spread: a host that holds a deleted record as alive differs in that
//! bucket, sends the record, and gets the tombstone in response.
//!
//! The hash is XXH3 (64 bits, no seed) over explicit bytes, because it must be the same in all
//! versions and on all machines.

use std::{collections::BTreeSet, sync::Arc};

use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::{InstanceRecord, Port, Status, Timestamp};

/// Number of buckets in a digest. Hosts exchange all records of a bucket that differs, which is
/// about a hundred in a catalog of 100,000.
pub const BUCKET_COUNT: usize = 1024;
/// Size of an encoded digest, in bytes.
pub const DIGEST_BYTES: usize = BUCKET_COUNT * size_of::<u64>();

/// Hash of the host name and instance ID that identify a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordKeyHash(u64);

impl RecordKeyHash {
    pub(crate) fn new(hostname: &str, id: &str) -> Self {
        // NUL is a safe separator: neither part may contain control characters.
        Self(xxh3_64(
            &[hostname.as_bytes(), &[0], id.as_bytes()].concat(),
        ))
    }

    fn bucket(self) -> usize {
        // The cast is lossless, because the remainder is below 1024.
        (self.0 % BUCKET_COUNT as u64) as usize
    }

    /// Hashes the instance's identity with its status and timestamp. The result is never 0, because
    /// 0 means "not in the digest". Pass `None` as `updated` for records whose timestamp changes
    /// with every refresh.
    pub(crate) fn hash_with_status(self, status: Status, updated: Option<Timestamp>) -> u64 {
        let mut bytes = [0; 25];
        bytes[..8].copy_from_slice(&self.0.to_le_bytes());
        let nanos = updated.map_or(i128::MIN, Timestamp::as_unix_nanos);
        bytes[8..24].copy_from_slice(&nanos.to_le_bytes());
        bytes[24] = status.to_wire_number();
        xxh3_64(&bytes).max(1)
    }
}

/// Number of buckets in one copy-on-write page. A change copies only the affected page, and only if
/// a clone shares it.
const BUCKETS_PER_PAGE: usize = 32;

/// A fixed-size summary of all live records, with which two hosts check whether their catalogs
/// match. The buckets are stored in pages, which clones share until one of them changes.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Digest({:016x})", self.root)]
pub struct Digest {
    pages: [Arc<[u64; BUCKETS_PER_PAGE]>; BUCKET_COUNT / BUCKETS_PER_PAGE],
    root: u64,
}

impl Default for Digest {
    fn default() -> Self {
        let empty = Arc::new([0; BUCKETS_PER_PAGE]);
        Self {
            pages: std::array::from_fn(|_| empty.clone()),
            root: 0,
        }
    }
}

impl Digest {
    /// Returns the XOR of all bucket hashes. Two hosts with the same live records get the same
    /// value.
    pub fn root_hash(&self) -> u64 {
        self.root
    }

    /// Buckets in which the two digests differ, ascending.
    pub fn differing_buckets(&self, other: &Self) -> BucketSet {
        let pairs = self.bucket_hashes().zip(other.bucket_hashes()).enumerate();
        let differing = pairs.filter(|(_, (ours, theirs))| ours != theirs);
        differing.map(|(bucket, _)| bucket).collect()
    }

    fn bucket_hashes(&self) -> impl Iterator<Item = u64> {
        self.pages.iter().flat_map(|page| **page)
    }

    /// Encodes the buckets as little-endian numbers.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.bucket_hashes().flat_map(u64::to_le_bytes).collect()
    }

    /// Decodes a digest. Returns `None` unless the input is exactly [`DIGEST_BYTES`] long.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut digest = Self::default();
        let (chunks, rest) = bytes.as_chunks::<8>();
        if chunks.len() != BUCKET_COUNT || !rest.is_empty() {
            return None;
        }
        for (page, chunks) in digest.pages.iter_mut().zip(chunks.chunks(BUCKETS_PER_PAGE)) {
            for (bucket, chunk) in Arc::make_mut(page).iter_mut().zip(chunks) {
                *bucket = u64::from_le_bytes(*chunk);
                digest.root ^= *bucket;
            }
        }
        Some(digest)
    }

    /// Replaces a record's hash in its bucket. A hash of 0 means that the record is absent.
    pub(crate) fn replace_record_hash(&mut self, key_hash: RecordKeyHash, before: u64, now: u64) {
        let bucket = key_hash.bucket();
        Arc::make_mut(&mut self.pages[bucket / BUCKETS_PER_PAGE])[bucket % BUCKETS_PER_PAGE] ^=
            before ^ now;
        self.root ^= before ^ now;
    }
}

/// Bucket of this record, below [`BUCKET_COUNT`].
pub fn bucket_of(record: &InstanceRecord) -> usize {
    RecordKeyHash::new(&record.hostname, &record.id).bucket()
}

/// Hashes all fields of a record except its status and timestamp. The result is the same in all
/// agent versions and on all machines.
pub fn content_hash(record: &InstanceRecord) -> u64 {
    let InstanceRecord {
        id,
        name,
        image,
        created,
        hostname,
        ports,
        updated: _,
        proxy_mode,
        status: _,
        weight,
        locality,
        tags: _,
    } = record;
    let mut hash = Xxh3Default::new();
    let mut add = |field: &str| {
        // NUL is a safe separator: no field may contain control characters.
        hash.update(field.as_bytes());
        hash.update(&[0]);
    };
    for part in [hostname, id, name, image, proxy_mode] {
        add(part);
    }
    let tags_entry = record.tags_port_entry();
    for port in ports
        .iter()
        .flatten()
        .chain(&tags_entry)
        .filter_map(Port::to_gossip_port_entry)
    {
        add(&port.kind);
        add(&port.ip);
        add(&format!("{} {}", port.port, port.service_port));
    }
    hash.update(&[u8::from(ports.is_some())]);
    hash.update(&created.as_unix_nanos().to_le_bytes());
    hash.update(weight.as_slice());
    // An unset locality adds nothing, so agents that do not know this field compute the same hash.
    if let Some(locality) = locality {
        hash.update(locality.as_str().as_bytes());
    }
    hash.digest()
}

/// A set of digest bucket indexes, each below [`BUCKET_COUNT`].
pub type BucketSet = BTreeSet<usize>;

/// Size of an encoded set of buckets, in bytes.
pub const BUCKET_BITMAP_BYTES: usize = BUCKET_COUNT / 8;

/// Encodes a set of buckets as a bitmap, the lowest bit of each byte first.
pub fn encode_buckets(buckets: &BucketSet) -> [u8; BUCKET_BITMAP_BYTES] {
    let mut bitmap = [0; BUCKET_BITMAP_BYTES];
    for bucket in buckets {
        bitmap[bucket / 8] |= 1 << (bucket % 8);
    }
    bitmap
}

/// Decodes a set of buckets. Returns `None` unless the input is exactly [`BUCKET_BITMAP_BYTES`]
/// long.
pub fn decode_buckets(bitmap: &[u8]) -> Option<BucketSet> {
    let is_set = |bucket: &usize| bitmap[bucket / 8] & (1 << (bucket % 8)) != 0;
    (bitmap.len() == BUCKET_BITMAP_BYTES).then(|| (0..BUCKET_COUNT).filter(is_set).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::service;

    fn insert(digest: &mut Digest, id: &str, updated: i128) -> (RecordKeyHash, u64) {
        let key_hash = RecordKeyHash::new("h", id);
        let hash =
            key_hash.hash_with_status(Status::Alive, Some(Timestamp::from_unix_nanos(updated)));
        digest.replace_record_hash(key_hash, 0, hash);
        (key_hash, hash)
    }

    #[test]
    fn content_hash_excludes_status_and_stamp() {
        let one = service("a", "1", 1, Status::Alive);
        let later = service("a", "1", 2, Status::Unhealthy);
        assert_eq!(content_hash(&one), content_hash(&later));
        // The value is fixed because other versions compute it, too.
        assert_eq!(content_hash(&one), 9_822_851_878_595_836_109);
        let changed = |change: fn(&mut InstanceRecord)| {
            let mut record = one.clone();
            change(&mut record);
            record
        };
        let others = [
            changed(|record| record.ports = None),
            changed(|record| record.ports = Some(Vec::new())),
            changed(|record| (record.name, record.image) = ("we".into(), "bweb:1.0".into())),
            changed(|record| record.weight = Some(1)),
            changed(|record| record.created = Timestamp::EPOCH.next_nanosecond()),
            service("a", "2", 1, Status::Alive),
            service("b", "1", 1, Status::Alive),
        ];
        let mut hashes: Vec<u64> = others.iter().chain([&one]).map(content_hash).collect();
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), 8);
    }

    #[test]
    fn digest_depends_only_on_its_records() {
        let (mut one, mut other) = (Digest::default(), Digest::default());
        for id in ["a", "b", "c"] {
            insert(&mut one, id, 5);
        }
        for id in ["c", "a", "x", "b"] {
            insert(&mut other, id, 5);
        }
        assert_ne!(one.root_hash(), other.root_hash());
        let differing = one.differing_buckets(&other);
        assert_eq!(differing.len(), 1);
        assert!(differing.contains(&bucket_of(&service("h", "x", 5, Status::Alive))));
        let (key_hash, hash) = insert(&mut Digest::default(), "x", 5);
        other.replace_record_hash(key_hash, hash, 0);
        assert_eq!(one, other);
        assert!(one.differing_buckets(&other).is_empty());
    }

    #[test]
    fn stamp_and_status_change_the_hash() {
        let key_hash = RecordKeyHash::new("h", "a");
        let at = |nanos| Some(Timestamp::from_unix_nanos(nanos));
        let hashes = [
            key_hash.hash_with_status(Status::Alive, at(5)),
            key_hash.hash_with_status(Status::Alive, at(6)),
            key_hash.hash_with_status(Status::Unhealthy, at(5)),
            key_hash.hash_with_status(Status::Alive, None),
            RecordKeyHash::new("ha", "").hash_with_status(Status::Alive, at(5)),
        ];
        for (index, hash) in hashes.iter().enumerate() {
            assert!(!hashes[..index].contains(hash));
        }
    }

    #[test]
    fn hashes_are_the_same_in_every_version() {
        // Peers of other versions compute the same values; a change here is a change of the
        // protocol.
        let key_hash = RecordKeyHash::new("host-1", "c0ffee");
        let hash =
            key_hash.hash_with_status(Status::Alive, Some(Timestamp::from_unix_nanos(1_700)));
        // Computed with another implementation of XXH3.
        assert_eq!(key_hash.0, 0xf0e420a64a7a72b5);
        assert_eq!(hash, 0x45f5256c16b62010);
    }

    #[test]
    fn encoding_round_trips() {
        let mut digest = Digest::default();
        insert(&mut digest, "a", 5);
        let bytes = digest.to_bytes();
        assert_eq!(bytes.len(), DIGEST_BYTES);
        assert_eq!(Digest::from_bytes(&bytes), Some(digest.clone()));
        assert_eq!(Digest::from_bytes(&bytes[1..]), None);
        assert_eq!(Digest::from_bytes(&[&bytes[..], &[0]].concat()), None);
        let buckets = digest.differing_buckets(&Digest::default());
        let bytes = encode_buckets(&buckets);
        assert_eq!(decode_buckets(&bytes), Some(buckets));
        assert_eq!(decode_buckets(&bytes[1..]), None);
        assert_eq!(decode_buckets(&[&bytes[..], &[0]].concat()), None);
        // The value is fixed because other versions read it, too.
        let bytes = encode_buckets(&BucketSet::from([0, 9, 1023]));
        assert_eq!((bytes[0], bytes[1], bytes[127]), (1, 2, 128));
    }
}
