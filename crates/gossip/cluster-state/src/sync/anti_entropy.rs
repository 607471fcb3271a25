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
//! If more than 8 buckets differ, as for a joining agent or after a partition, they contain nearly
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
//! Each message starts with the sender's name and its uncorrected wall clock, so that both sides
//! learn the offset of their clocks. The transit time is too short to matter.
//!
//! An agent that joins by address does not know whether the peer is an agent or a Go Sidecar. It
//! sends a *hello*: a JSON state in Go Sidecar's format with only its own records, plus a root in a
//! field that Go Sidecar ignores. A running agent responds to a hello with its whole catalog, and
//! the joining agent then compares digests in an extra exchange. Only the simulator passes a hello
//! to [`reply_to_opening_message`], which responds with `same` or `digest`.
//!
//! In a cluster of more than 64 members, a joining agent that gets a digest with many differences
//! requests the records from a random member, not from its seed. If one message brings more than 64
//! changes, they are not gossiped on, as other members already have them.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use catalog::{
    BUCKET_BITMAP_BYTES, BucketSet, Digest, HOST_DIGEST_BYTES, HostDigestComparison, HostDigests,
    Service, Snapshot, Timestamp, bucket_of, decode_buckets, encode_buckets, json,
};
use data_encoding::BASE64;
use memberlist::STREAM_USER_MESSAGE_BYTES_MAX;

/// First byte of the messages between agents. Neither JSON nor a Serf message begins with it: Serf
/// numbers its message types from 0.
pub(crate) const MAGIC_BYTE: u8 = 0xd1;
const MESSAGE_KIND_ROOT_HASH: u8 = b'R';
const MESSAGE_KIND_SAME_RECORDS: u8 = b'S';
const MESSAGE_KIND_CATALOG_DIGEST: u8 = b'D';
const MESSAGE_KIND_BUCKET_RECORDS: u8 = b'O';
const MESSAGE_KIND_RECORDS: u8 = b'A';
const MESSAGE_KIND_HOST_DIGESTS: u8 = b'H';
const MESSAGE_KIND_WANT_HOST_RECORDS: u8 = b'W';
const MESSAGE_KIND_CONFIRM_RECORDS_APPLIED: u8 = b'C';
const MESSAGE_KIND_ROUTES_CONFIRMED: u8 = b'K';
const MESSAGE_KIND_CONFIRM_ROUTING: u8 = b'V';
const MESSAGE_KIND_REACHABILITY_REQUEST: u8 = b'Q';
const MESSAGE_KIND_REACHABILITY_REPORT: u8 = b'E';
const MESSAGE_KIND_POLL_CHANGE_FEED: u8 = b'F';
const MESSAGE_KIND_CHANGE_FEED_UPDATE: u8 = b'N';
const MESSAGE_KIND_PEER_QUERY: u8 = b'?';
const MESSAGE_KIND_PEER_QUERY_RESPONSE: u8 = b'!';

/// If more digest buckets than this differ between two catalogs, one of the hosts has probably
/// missed records. A few buckets always differ, because records change all the time.
pub const TOLERATED_DIFFERING_BUCKETS_MAX: usize = 8;

/// Start of the JSON field that holds the Base64-encoded [`Message::Root`] in a hello (the JSON
/// state with which an agent joins).
const HELLO_ROOT_FIELD_PREFIX: &str = ",\"Exchange\":\"";

/// Maximum number of hosts in a per-host digest message, so that it takes half the maximum size of
/// a stream message.
const HOSTS_PER_DIGEST_MESSAGE_MAX: usize = STREAM_USER_MESSAGE_BYTES_MAX / 2 / HOST_DIGEST_BYTES;

/// Size of the encoded records at which a new message is started: half the size limit of a stream
/// message.
const RECORD_BATCH_TARGET_BYTES: usize = 512 * 1024;
/// Maximum size of a message without its records.
const MESSAGE_OVERHEAD_BYTES: usize = 1024;
/// Maximum number of messages sent in response to one message. Records that do not fit are sent in
/// the next state exchange.
const RESPONSE_MESSAGES_MAX: usize = 64;

/// Header of every message: the sender and its clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageHeader {
    /// Name of the sender.
    pub from: String,
    /// Uncorrected wall clock of the sender, in whole microseconds. Any year is valid.
    pub clock: Timestamp,
}

/// Result of comparing two member tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberTableComparison {
    /// The member tables are equal.
    Same = 0,
    /// The member tables differ.
    Differ = 1,
    /// The tables were not compared, because both sides send their full tables and merge them.
    NotCompared = 2,
}

/// A member's state as last seen by a host that polls it for changes. A host polls while gossip
/// does not reach it. The default value matches no member's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChangeFeedPosition {
    /// Root hash of the catalog's digest, which covers all live records.
    pub root: u64,
    /// Version of the member's catalog snapshot. Unlike `root`, it also changes when a Go Sidecar
    /// merely refreshes a record.
    pub version: u64,
    /// Digest of the member table.
    pub members: u64,
    /// Number of times the member's gossip keys have changed.
    pub keys: u64,
}

/// A message between two agents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Opens a state exchange, with one hash of the sender's records and one of its member table.
    Root {
        /// Hash of all live records.
        records: u64,
        /// Hash of the member table; `None` if the sender sends the table itself.
        members: Option<u64>,
    },
    /// The responder has the same records.
    Same {
        /// Comparison with the responder's member table.
        members: MemberTableComparison,
    },
    /// The responder's records differ from the requester's.
    Digest {
        /// Comparison with the responder's member table.
        members: MemberTableComparison,
        /// Hashes of the responder's buckets.
        digest: Box<Digest>,
    },
    /// The sender's live records in the digest buckets that differ.
    Offer {
        /// The buckets that this message covers.
        buckets: BucketSet,
        /// The sender's live records in these buckets, as JSON.
        records: Bytes,
    },
    /// Records that the receiver lacks or has in an older version.
    Records {
        /// The records, as JSON.
        records: Bytes,
    },
    /// Hashes of the sender's records for each host.
    HostDigests(HostDigests),
    /// Requests the records of these hosts, identified by their name hashes in the per-host
    /// digests.
    WantHosts(Vec<u64>),
    /// Asks the receiver to confirm once its routes reflect these records; see
    /// [`crate::route_ack`].
    Confirm {
        /// Request ID, chosen by the sender.
        number: u64,
        /// `Some(true)` if the receiver must route to all of the instances before it confirms, and
        /// `Some(false)` if it must route to none of them. With `None`, the request has a single
        /// record, and the receiver only needs to have that version of it.
        is_routed: Option<bool>,
        /// The records, as JSON.
        records: Bytes,
    },
    /// Confirms that the sender's proxy has applied routes that reflect the records.
    Confirmed {
        /// ID of the request.
        number: u64,
    },
    /// Asks the receiver to connect to the sender; see [`crate::reachability`].
    Reach {
        /// The sender's gossip address, as text. Older agents neither send nor read it.
        address: Bytes,
    },
    /// Request for catalog changes, from a host that has to poll because gossip does not reach it;
    /// see [`crate::detached::change_feed`].
    Follow {
        /// The sender's current position in the receiver's change feed.
        position: ChangeFeedPosition,
        /// The sender's host key as written in metadata, which lets gossip reject an expelled host.
        host_key: Bytes,
    },
    /// Reply to a `Follow` request, with the catalog changes since the position given in that
    /// request.
    FeedUpdate {
        /// The feed position after applying these changes.
        position: ChangeFeedPosition,
        /// Whether `records` is the whole catalog rather than only the changes.
        is_full_catalog: bool,
        /// The records, as JSON.
        records: Bytes,
    },
    /// Reply to a `Reach` request, with the result of the connection test.
    ReachReport {
        /// The report, as JSON.
        report: Bytes,
    },
    /// An application-level query; see [`crate::peer_query`].
    Query {
        /// The query, in the application's format.
        query: Bytes,
    },
    /// Response to an application-level query.
    QueryResponse {
        /// The response, in the application's format.
        response: Bytes,
    },
}

/// Reason for dropping a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MessageDecodeError {
    /// The message is truncated within its header, or belongs to another protocol.
    #[error("cannot decode the head of a message of an exchange")]
    Header,
    /// The message kind (given here) is unknown, or the body is malformed for that kind.
    #[error("cannot decode a message of an exchange: kind {0:?} is unknown, or its body malformed")]
    Body(char),
}

impl Message {
    /// Whether `bytes` are a message of this protocol and not JSON.
    pub fn starts_with_magic_byte(bytes: &[u8]) -> bool {
        bytes.first() == Some(&MAGIC_BYTE)
    }

    /// Encodes the message for the wire.
    pub fn encode(&self, head: &MessageHeader) -> Bytes {
        let (kind, body) = match self {
            Self::Root { records, members } => {
                let members = members.map(u64::to_le_bytes);
                let members = members.as_slice().as_flattened();
                (
                    MESSAGE_KIND_ROOT_HASH,
                    [&records.to_le_bytes()[..], members].concat(),
                )
            }
            Self::Same { members } => (MESSAGE_KIND_SAME_RECORDS, vec![*members as u8]),
            Self::Digest { members, digest } => (
                MESSAGE_KIND_CATALOG_DIGEST,
                [&[*members as u8][..], &digest.to_bytes()].concat(),
            ),
            Self::Offer { buckets, records } => (
                MESSAGE_KIND_BUCKET_RECORDS,
                [&encode_buckets(buckets)[..], records].concat(),
            ),
            Self::Records { records } => (MESSAGE_KIND_RECORDS, records.to_vec()),
            Self::HostDigests(host_digests) => (MESSAGE_KIND_HOST_DIGESTS, host_digests.to_bytes()),
            Self::WantHosts(hosts) => (
                MESSAGE_KIND_WANT_HOST_RECORDS,
                hosts.iter().flat_map(|hash| hash.to_le_bytes()).collect(),
            ),
            Self::Confirm {
                number,
                is_routed,
                records,
            } => {
                let kind = is_routed.map_or(MESSAGE_KIND_CONFIRM_RECORDS_APPLIED, |_| {
                    MESSAGE_KIND_CONFIRM_ROUTING
                });
                let flag = is_routed.map(u8::from);
                (
                    kind,
                    [&number.to_le_bytes(), flag.as_slice(), records].concat(),
                )
            }
            Self::Confirmed { number } => {
                (MESSAGE_KIND_ROUTES_CONFIRMED, number.to_le_bytes().to_vec())
            }
            Self::Reach { address } => (MESSAGE_KIND_REACHABILITY_REQUEST, address.to_vec()),
            Self::Follow { position, host_key } => (
                MESSAGE_KIND_POLL_CHANGE_FEED,
                [&position.to_bytes()[..], host_key].concat(),
            ),
            Self::FeedUpdate {
                position,
                is_full_catalog: is_whole,
                records,
            } => {
                let flag = [u8::from(*is_whole)];
                (
                    MESSAGE_KIND_CHANGE_FEED_UPDATE,
                    [&position.to_bytes()[..], &flag, records].concat(),
                )
            }
            Self::ReachReport { report } => (MESSAGE_KIND_REACHABILITY_REPORT, report.to_vec()),
            Self::Query { query: question } => (MESSAGE_KIND_PEER_QUERY, question.to_vec()),
            Self::QueryResponse { response: answer } => {
                (MESSAGE_KIND_PEER_QUERY_RESPONSE, answer.to_vec())
            }
        };
        let mut out = vec![MAGIC_BYTE, kind];
        head.write(&mut out);
        out.extend(body);
        out.into()
    }

    /// Decodes a message. The records in it are decoded later.
    ///
    /// # Errors
    /// The message is truncated, too long, or of an unknown kind.
    pub fn decode(bytes: &Bytes) -> Result<(MessageHeader, Self), MessageDecodeError> {
        let [MAGIC_BYTE, kind, ..] = **bytes else {
            return Err(MessageDecodeError::Header);
        };
        let (head, body) =
            MessageHeader::read(&bytes.slice(2..)).ok_or(MessageDecodeError::Header)?;
        let message = Self::decode_body(kind, body);
        let message = message.ok_or(MessageDecodeError::Body(kind as char))?;
        Ok((head, message))
    }

    fn decode_body(kind: u8, body: Bytes) -> Option<Self> {
        Some(match kind {
            MESSAGE_KIND_ROOT_HASH => {
                let (records, rest) = read_u64(&body)?;
                let members = match rest {
                    [] => None,
                    rest => Some(read_exact_u64(rest)?),
                };
                Self::Root { records, members }
            }
            MESSAGE_KIND_SAME_RECORDS => match read_table_comparison(&body)? {
                (members, []) => Self::Same { members },
                _ => return None,
            },
            MESSAGE_KIND_CATALOG_DIGEST => {
                let (members, rest) = read_table_comparison(&body)?;
                let digest = Box::new(Digest::from_bytes(rest)?);
                Self::Digest { members, digest }
            }
            MESSAGE_KIND_BUCKET_RECORDS => Self::Offer {
                buckets: decode_buckets(body.get(..BUCKET_BITMAP_BYTES)?)?,
                records: body.slice(BUCKET_BITMAP_BYTES..),
            },
            MESSAGE_KIND_RECORDS => Self::Records { records: body },
            MESSAGE_KIND_HOST_DIGESTS => Self::HostDigests(HostDigests::from_bytes(&body)?),
            MESSAGE_KIND_WANT_HOST_RECORDS => {
                Self::WantHosts(body.chunks(8).map(read_exact_u64).collect::<Option<_>>()?)
            }
            MESSAGE_KIND_CONFIRM_RECORDS_APPLIED | MESSAGE_KIND_CONFIRM_ROUTING => {
                let (number, rest) = read_u64(&body)?;
                let (is_routed, records) = match rest {
                    records if kind == MESSAGE_KIND_CONFIRM_RECORDS_APPLIED => (None, records),
                    [flag @ (0 | 1), records @ ..] => (Some(*flag == 1), records),
                    _ => return None,
                };
                Self::Confirm {
                    number,
                    is_routed,
                    records: body.slice_ref(records),
                }
            }
            MESSAGE_KIND_ROUTES_CONFIRMED => Self::Confirmed {
                number: read_exact_u64(&body)?,
            },
            MESSAGE_KIND_REACHABILITY_REQUEST => Self::Reach { address: body },
            MESSAGE_KIND_POLL_CHANGE_FEED => {
                let (position, host_key) = ChangeFeedPosition::read(&body)?;
                let host_key = body.slice_ref(host_key);
                Self::Follow { position, host_key }
            }
            MESSAGE_KIND_CHANGE_FEED_UPDATE => match ChangeFeedPosition::read(&body)? {
                (position, [flag @ (0 | 1), records @ ..]) => Self::FeedUpdate {
                    position,
                    is_full_catalog: *flag == 1,
                    records: body.slice_ref(records),
                },
                _ => return None,
            },
            MESSAGE_KIND_REACHABILITY_REPORT => Self::ReachReport { report: body },
            MESSAGE_KIND_PEER_QUERY => Self::Query { query: body },
            MESSAGE_KIND_PEER_QUERY_RESPONSE => Self::QueryResponse { response: body },
            _ => return None,
        })
    }
}

impl ChangeFeedPosition {
    /// Returns the position in `request`, if it is a [`Message::Follow`].
    pub(crate) fn from_request(request: &Bytes) -> Option<Self> {
        if request.get(1) != Some(&MESSAGE_KIND_POLL_CHANGE_FEED) {
            return None;
        }
        match Message::decode(request).ok()? {
            (_, Message::Follow { position, .. }) => Some(position),
            _ => None,
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let numbers = [self.root, self.version, self.members, self.keys];
        numbers.map(u64::to_le_bytes).concat()
    }

    fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (root, rest) = read_u64(bytes)?;
        let (version, rest) = read_u64(rest)?;
        let (members, rest) = read_u64(rest)?;
        let (keys, rest) = read_u64(rest)?;
        Some((
            Self {
                root,
                version,
                members,
                keys,
            },
            rest,
        ))
    }
}

impl MessageHeader {
    /// Builds the header for a message that this host sends. `ours` supplies the host's name.
    pub fn from_snapshot(ours: &Snapshot, clock: Timestamp) -> Self {
        let from = ours.hostname.to_string();
        Self { from, clock }
    }

    fn write(&self, out: &mut Vec<u8>) {
        write_length_prefixed_name(out, &self.from);
        let micros = self.clock.as_unix_nanos().div_euclid(1000);
        // Ten thousand years in microseconds take less than half of the `i64` range.
        let micros = i64::try_from(micros).unwrap_or(i64::MAX);
        out.extend(micros.to_le_bytes());
    }

    fn read(bytes: &Bytes) -> Option<(Self, Bytes)> {
        let (from, rest) = read_length_prefixed_name(bytes)?;
        let (micros, _) = rest.split_first_chunk::<8>()?;
        let clock = Timestamp::from_unix_nanos(i128::from(i64::from_le_bytes(*micros)) * 1000);
        // Round down to whole microseconds again. An out-of-range clock was clamped to the maximum
        // timestamp, which is not a whole microsecond.
        let micros = clock.as_unix_nanos().div_euclid(1000);
        let clock = Timestamp::from_unix_nanos(micros * 1000);
        Some((Self { from, clock }, rest.slice(8..)))
    }
}

fn write_length_prefixed_name(out: &mut Vec<u8>, name: &str) {
    // Names in gossip have at most 255 bytes.
    let name = &name.as_bytes()[..name.len().min(255)];
    out.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
    out.extend_from_slice(name);
}

fn read_length_prefixed_name(bytes: &Bytes) -> Option<(String, Bytes)> {
    let length = usize::from(*bytes.first()?);
    let name = bytes.get(1..1 + length)?;
    let name = std::str::from_utf8(name).ok()?.to_owned();
    Some((name, bytes.slice(1 + length..)))
}

fn read_u64(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u64::from_le_bytes(*number), rest))
}

fn read_exact_u64(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}

fn read_table_comparison(bytes: &[u8]) -> Option<(MemberTableComparison, &[u8])> {
    let all = [
        MemberTableComparison::Same,
        MemberTableComparison::Differ,
        MemberTableComparison::NotCompared,
    ];
    let members = all.get(usize::from(*bytes.first()?))?;
    Some((*members, &bytes[1..]))
}

/// Opening message to another agent. `clock` is this host's wall clock. `members` is the digest of
/// its member table, if the table itself is not sent.
pub fn encode_root_hash_message(ours: &Snapshot, clock: Timestamp, members: Option<u64>) -> Bytes {
    let records = ours.digest.root_hash();
    Message::Root { records, members }.encode(&MessageHeader::from_snapshot(ours, clock))
}

/// Builds the opening message to a peer that may be an agent or a Go Sidecar. It contains only this
/// host's own records, because right after a move to another cluster the published catalog may
/// still have the old cluster's records. An agent receives the other records when digests are
/// compared. A Go Sidecar gets them in the first state exchange after it has become a member.
pub fn hello_message(ours: &Snapshot, clock: Timestamp) -> Bytes {
    let mut own = Snapshot::empty(&ours.hostname, &ours.cluster_name);
    if let Some((name, host)) = ours.hosts.get_key_value(&ours.hostname) {
        own.hosts.insert_mut(name.clone(), host.clone());
    }
    let mut state = json::encode_push_pull_state(&own);
    if state.pop() == Some('}') {
        state.push_str(HELLO_ROOT_FIELD_PREFIX);
        BASE64.encode_append(&encode_root_hash_message(ours, clock, None), &mut state);
        state.push('"');
    }
    state.push('}');
    state.into()
}

/// Extracts the [`Message::Root`] from a hello (the JSON state with which an agent joins). The
/// message is in the hello's last field, so the rest need not be parsed.
fn extract_root_message_from_hello(state: &[u8]) -> Option<Bytes> {
    let state = state.strip_suffix(b"\"}")?;
    let length = state.iter().rev().position(|byte| *byte == b'"')?;
    let (before, root) = state.split_at(state.len() - length);
    let root = before
        .ends_with(HELLO_ROOT_FIELD_PREFIX.as_bytes())
        .then_some(root)?;
    Some(BASE64.decode(root).ok()?.into())
}

/// Builds the reply to `theirs`, the message with which another member opens a state exchange. This
/// function is for exchanges in which both sides send their whole member tables.
pub fn reply_to_opening_message(ours: &Snapshot, theirs: &Bytes, clock: Timestamp) -> Bytes {
    let root = extract_root_message_from_hello(theirs);
    let theirs = root.as_ref().unwrap_or(theirs);
    if !Message::starts_with_magic_byte(theirs) {
        return json::encode_push_pull_state(ours).into();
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
pub fn reply_to_member_hash_opening(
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
    if buckets.len() <= TOLERATED_DIFFERING_BUCKETS_MAX
        || ours.hosts.size() > HOSTS_PER_DIGEST_MESSAGE_MAX
    {
        return encode_records_of_differing_buckets(ours, buckets, clock);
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
pub fn respond_to_host_records_request(
    ours: &Snapshot,
    hosts: Vec<u64>,
    clock: Timestamp,
) -> Vec<Bytes> {
    encode_record_batches(
        &MessageHeader::from_snapshot(ours, clock),
        ours.records_of_hosts(hosts),
    )
}

/// Encodes this host's records in the `differing` buckets as [`Message::Offer`] messages.
fn encode_records_of_differing_buckets(
    ours: &Snapshot,
    differing: &BucketSet,
    clock: Timestamp,
) -> Vec<Bytes> {
    let mut by_bucket: BTreeMap<usize, Vec<&Arc<Service>>> = differing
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
    records: impl IntoIterator<Item = &'a Arc<Service>>,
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
    records: &[Arc<Service>],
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
    fn push(&mut self, record: &Service) -> bool {
        let record = json::encode_service(record);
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
        self.text.len() >= RECORD_BATCH_TARGET_BYTES
    }

    fn take_json_array(&mut self) -> Bytes {
        let mut text = std::mem::take(&mut self.text);
        text.push_str(if text.is_empty() { "[]" } else { "]" });
        text.into()
    }
}

#[cfg(test)]
mod tests;
