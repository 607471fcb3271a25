//! Anti-entropy protocol between two agents: a few bytes when their catalogs agree, otherwise only
//! the differing records. Pure: bytes and snapshots go in, bytes come out.
//!
//! ```text
//! A → B  root      one hash of all live records, and one of the member table
//!                  (opens a state exchange)
//! B → A  same                                              (reply: the exchange ends here)
//!    or  digest    a hash for each of 1,024 buckets
//! A → B  offer     the differing buckets, and A's live records in them
//! B → A  records   B's records in those buckets that A lacks or has in an older version
//! A → B  records   A's newer versions of those records, if it has any
//! ```
//!
//! If more than 8 buckets differ, as when many hosts start or after a partition, they contain nearly
//! all records. Then A responds to the digest with per-host hashes instead of an offer:
//!
//! ```text
//! A → B  host digests  for each host, dead or alive, a hash of A's records of it
//! B → A  want hosts    the hosts for which A has other or more records
//!        records       B's live records of hosts for which B has other or more records
//! A → B  records       the records that B wants and, as above, A's newer versions of B's records
//! ```
//!
//! `offer` and `records` messages travel by stream, in batches. A receiver that holds a newer
//! version of a record sends it back, tombstones included, so a host that was suspended cannot
//! revive deleted records. Each step is an ordinary merge: lost, duplicated or late messages do no
//! harm, and the next exchange starts afresh.
//!
//! If the member tables are equal, neither side sends its table. If they differ, B's reply says so.
//! A then starts one full exchange, which carries both tables and does not compare them.
//!
//! A joining agent instead fetches the catalog in [`pages`]. If one message brings more than 64
//! changes, they are not gossiped on, as other members already have them.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use catalog::{
    BucketSet, Digest, HOST_DIGEST_BYTES, HostDigestComparison, HostDigests, InstanceRecord,
    Snapshot, Timestamp, bucket_of, json,
};
use memberlist::{Member, STREAM_USER_MESSAGE_BYTES_MAX};

use super::{
    message::{MemberTableComparison, Message, MessageHeader},
    pages,
};
use crate::member_meta;

/// If more digest buckets than this differ between two catalogs, one of the hosts has probably
/// missed records. A few buckets always differ, because records change all the time.
pub const DIFFERING_BUCKETS_MAX: usize = 8;

/// Maximum number of hosts in a per-host digest message, so that it takes half the maximum size of
/// a stream message.
const HOSTS_PER_DIGEST_MAX: usize = STREAM_USER_MESSAGE_BYTES_MAX / 2 / HOST_DIGEST_BYTES;

/// Size of the encoded records at which a new message is started: half the size limit of a stream
/// message.
const BATCH_TARGET_BYTES: usize = 512 * 1024;
/// Maximum size of a message without its records.
const MESSAGE_OVERHEAD_BYTES: usize = 1024;
/// Maximum number of messages sent in response to one message. Records that do not fit are sent in
/// the next state exchange.
const RESPONSE_MESSAGES_MAX: usize = 64;

/// Opening message to another agent. `clock` is this host's wall clock. `members` is the digest of
/// its member table, if the table itself is not sent.
pub fn encode_root_hash_message(ours: &Snapshot, clock: Timestamp, members: Option<u64>) -> Bytes {
    let records = ours.digest.root_hash();
    Message::Root { records, members }.encode(&MessageHeader::from_snapshot(ours, clock))
}

/// Builds the message that opens an exchange in which both sides send their whole member tables.
/// `peer` is `None` before the first contact. Returns `None` if the peer needs the whole catalog,
/// because it is no agent.
///
/// An agent that `is_starting` asks for [`pages`] even if it has already heard of the peer.
pub fn opening_message(
    ours: &Snapshot,
    peer: Option<&Member>,
    is_starting: bool,
    clock: Timestamp,
) -> Option<Bytes> {
    match peer.map(|peer| member_meta::is_agent(&peer.meta)) {
        Some(false) => None,
        Some(true) if !is_starting => Some(encode_root_hash_message(ours, clock, None)),
        Some(true) | None => Some(pages::hello_message(ours)),
    }
}

/// Builds the reply to `theirs`, the message with which another member opens a state exchange. This
/// function is for exchanges in which both sides send their whole member tables.
pub fn reply_to_opening_message(ours: &Snapshot, theirs: &Bytes, clock: Timestamp) -> Bytes {
    if !Message::starts_with_magic_byte(theirs) {
        return pages::reply_to_hello(ours, theirs, clock)
            .unwrap_or_else(|| json::encode_push_pull_state(ours).into());
    }
    let same = match Message::decode(theirs) {
        Ok((_, Message::Root { records, .. })) => records == ours.digest.root_hash(),
        _ => false,
    };
    respond_to_root_hash(ours, same, MemberTableComparison::NotCompared, clock)
}

/// Builds the reply to an opening message that carries only a hash of the sender's member table.
/// Returns `None` if `theirs` is any other message. `members` is the hash of this host's member
/// table.
pub fn reply_to_member_hash(
    ours: &Snapshot,
    theirs: &Bytes,
    clock: Timestamp,
    members: u64,
) -> Option<Bytes> {
    let (_, theirs) = Message::decode(theirs).ok()?;
    let Message::Root {
        records,
        members: Some(their_members),
    } = theirs
    else {
        return None;
    };
    let same = records == ours.digest.root_hash();
    let members = if their_members == members {
        MemberTableComparison::Same
    } else {
        MemberTableComparison::Differ
    };
    Some(respond_to_root_hash(ours, same, members, clock))
}

fn respond_to_root_hash(
    ours: &Snapshot,
    same: bool,
    members: MemberTableComparison,
    clock: Timestamp,
) -> Bytes {
    let message = if same {
        Message::Same { members }
    } else {
        Message::Digest {
            members,
            digest: Box::new(Digest::clone(&ours.digest)),
        }
    };
    message.encode(&MessageHeader::from_snapshot(ours, clock))
}

/// Returns the messages for a peer whose digest differs from this host's in `buckets`.
pub fn respond_to_digest(ours: &Snapshot, buckets: &BucketSet, clock: Timestamp) -> Vec<Bytes> {
    if buckets.len() <= DIFFERING_BUCKETS_MAX || ours.hosts.size() > HOSTS_PER_DIGEST_MAX {
        return encode_offers(ours, buckets, clock);
    }
    vec![
        Message::HostDigests(ours.host_digests())
            .encode(&MessageHeader::from_snapshot(ours, clock)),
    ]
}

/// Returns the messages for a peer that has sent the per-host digests `theirs`.
pub fn respond_to_host_digests(
    ours: &Snapshot,
    theirs: &HostDigests,
    clock: Timestamp,
) -> Vec<Bytes> {
    let HostDigestComparison {
        offered,
        mut wanted,
    } = ours.compare_host_digests(theirs);
    wanted.truncate(STREAM_USER_MESSAGE_BYTES_MAX / 2 / size_of::<u64>());
    let head = MessageHeader::from_snapshot(ours, clock);
    let want = (!wanted.is_empty()).then(|| Message::WantHosts(wanted).encode(&head));
    want.into_iter()
        .chain(encode_record_batches(&head, &offered))
        .collect()
}

/// Returns the messages for a peer that has requested the records of these hosts.
pub fn reply_with_host_records(ours: &Snapshot, hosts: Vec<u64>, clock: Timestamp) -> Vec<Bytes> {
    encode_record_batches(
        &MessageHeader::from_snapshot(ours, clock),
        ours.records_of_hosts(hosts),
    )
}

/// Encodes this host's records in the `differing` buckets as [`Message::Offer`] messages.
fn encode_offers(ours: &Snapshot, differing: &BucketSet, clock: Timestamp) -> Vec<Bytes> {
    let mut by_bucket: BTreeMap<usize, Vec<&Arc<InstanceRecord>>> = differing
        .iter()
        .map(|bucket| (*bucket, Vec::new()))
        .collect();
    let records = ours.records_in_buckets(differing);
    for record in records.filter(|record| !record.is_tombstone()) {
        by_bucket.entry(bucket_of(record)).or_default().push(record);
    }
    let mut offers = Vec::new();
    let mut batch = RecordBatch::default();
    let mut buckets = BucketSet::default();
    let head = MessageHeader::from_snapshot(ours, clock);
    let mut close = |buckets: &mut BucketSet, batch: &mut RecordBatch| {
        let message = Message::Offer {
            buckets: std::mem::take(buckets),
            records: batch.take_json_array(),
        };
        offers.push(message.encode(&head));
    };
    for (bucket, records) in by_bucket {
        buckets.insert(bucket);
        for record in records {
            // If a bucket is too large for one message, the records that do not fit are left out. A
            // peer that lacks them receives them in the next exchange that the peer itself opens.
            batch.push(record);
        }
        if batch.is_full() {
            close(&mut buckets, &mut batch);
        }
    }
    if !buckets.is_empty() {
        close(&mut buckets, &mut batch);
    }
    offers.truncate(RESPONSE_MESSAGES_MAX);
    offers
}

/// Splits records into [`Message::Records`] messages of bounded size.
pub fn encode_record_batches<'a>(
    head: &MessageHeader,
    records: impl IntoIterator<Item = &'a Arc<InstanceRecord>>,
) -> Vec<Bytes> {
    let mut messages = Vec::new();
    let mut batch = RecordBatch::default();
    let close = |batch: &mut RecordBatch| {
        let records = batch.take_json_array();
        Message::Records { records }.encode(head)
    };
    for record in records {
        if !batch.push(record) && !batch.is_empty() {
            messages.push(close(&mut batch));
            batch.push(record);
        }
        if batch.is_full() {
            messages.push(close(&mut batch));
        }
    }
    if !batch.is_empty() {
        messages.push(close(&mut batch));
    }
    messages.truncate(RESPONSE_MESSAGES_MAX);
    messages
}

/// Builds the [`Message::Confirm`] that asks a peer to confirm these records.
pub fn build_route_ack_request(
    number: u64,
    is_routed: Option<bool>,
    records: &[Arc<InstanceRecord>],
) -> Message {
    let mut batch = RecordBatch::default();
    for record in records {
        // All records fit, because their number is limited.
        batch.push(record);
    }
    Message::Confirm {
        number,
        is_routed,
        records: batch.take_json_array(),
    }
}

/// A JSON list of records under construction.
#[derive(Debug, Default)]
struct RecordBatch {
    text: String,
}

impl RecordBatch {
    /// Appends a record. Returns `false` if it does not fit into the message.
    fn push(&mut self, record: &InstanceRecord) -> bool {
        let record = json::encode_record(record);
        let fits = self.text.len() + record.len() + MESSAGE_OVERHEAD_BYTES
            <= STREAM_USER_MESSAGE_BYTES_MAX;
        if fits {
            self.text.push(if self.text.is_empty() { '[' } else { ',' });
            self.text.push_str(&record);
        }
        fits
    }

    fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Whether the next record should go into a new message.
    fn is_full(&self) -> bool {
        self.text.len() >= BATCH_TARGET_BYTES
    }

    fn take_json_array(&mut self) -> Bytes {
        let mut text = std::mem::take(&mut self.text);
        text.push_str(if text.is_empty() { "[]" } else { "]" });
        text.into()
    }
}

#[cfg(test)]
mod tests;
