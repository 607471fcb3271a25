//! The messages between two agents, and their wire format. Pure.
//!
//! Each message starts with the sender's name and its uncorrected wall clock, so that both sides
//! learn the offset of their clocks. The transit time is too short to matter.

use bytes::Bytes;
use catalog::{
    BUCKET_BITMAP_BYTES, BucketSet, Digest, HostDigests, Snapshot, Timestamp, decode_buckets,
    encode_buckets,
};

/// First byte of the messages between agents. Neither JSON nor a Serf message begins with it: Serf
/// numbers its message types from 0.
pub(crate) const MAGIC_BYTE: u8 = 0xd1;
const KIND_ROOT_HASH: u8 = b'R';
const KIND_SAME_RECORDS: u8 = b'S';
const KIND_CATALOG_DIGEST: u8 = b'D';
const KIND_BUCKET_RECORDS: u8 = b'O';
const KIND_RECORDS: u8 = b'A';
const KIND_HOST_DIGESTS: u8 = b'H';
const KIND_WANT_HOST_RECORDS: u8 = b'W';
const KIND_CONFIRM_RECORDS_APPLIED: u8 = b'C';
const KIND_ROUTES_CONFIRMED: u8 = b'K';
const KIND_CONFIRM_ROUTING: u8 = b'V';
const KIND_REACHABILITY_REQUEST: u8 = b'Q';
const KIND_REACHABILITY_REPORT: u8 = b'E';
const KIND_POLL_CHANGE_FEED: u8 = b'F';
const KIND_CHANGE_FEED_UPDATE: u8 = b'N';
const KIND_PEER_QUERY: u8 = b'?';
const KIND_PEER_QUERY_RESPONSE: u8 = b'!';
const KIND_WANT_PAGE: u8 = b'G';
const KIND_PAGE: u8 = b'P';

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

/// Where a page of the catalog starts: at the first record whose host and ID are not below these.
/// The default value is the start of the catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageStart {
    /// Name of the record's host.
    pub host: String,
    /// ID of the record.
    pub id: String,
}

/// A request for a page of the catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PageRequest {
    /// Where the page starts.
    pub start: PageStart,
    /// Wanted size of the page.
    pub bytes: u64,
    /// The receiver declines if it knows of fewer instances than this.
    pub instances_min: u64,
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
    /// Requests a page of the catalog; see [`super::pages`].
    WantPage(PageRequest),
    /// A page of the catalog.
    Page {
        /// Whether it is the reply to a join, rather than to a [`Message::WantPage`].
        is_first: bool,
        /// Number of instances in the sender's whole catalog, without tombstones. Set only in the
        /// first page.
        instances: u64,
        /// Where the next page starts; `None` in the last one.
        next: Option<PageStart>,
        /// The records, as JSON.
        records: Bytes,
    },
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
                    KIND_ROOT_HASH,
                    [&records.to_le_bytes()[..], members].concat(),
                )
            }
            Self::Same { members } => (KIND_SAME_RECORDS, vec![*members as u8]),
            Self::Digest { members, digest } => (
                KIND_CATALOG_DIGEST,
                [&[*members as u8][..], &digest.to_bytes()].concat(),
            ),
            Self::Offer { buckets, records } => (
                KIND_BUCKET_RECORDS,
                [&encode_buckets(buckets)[..], records].concat(),
            ),
            Self::Records { records } => (KIND_RECORDS, records.to_vec()),
            Self::HostDigests(host_digests) => (KIND_HOST_DIGESTS, host_digests.to_bytes()),
            Self::WantHosts(hosts) => (
                KIND_WANT_HOST_RECORDS,
                hosts.iter().flat_map(|hash| hash.to_le_bytes()).collect(),
            ),
            Self::WantPage(request) => {
                let numbers = [request.bytes, request.instances_min].map(u64::to_le_bytes);
                let body = [numbers.as_flattened(), &request.start.to_bytes()].concat();
                (KIND_WANT_PAGE, body)
            }
            Self::Page {
                is_first,
                instances,
                next,
                records,
            } => {
                let flags = [*is_first, next.is_some()].map(u8::from);
                let next = next.as_ref().map(PageStart::to_bytes).unwrap_or_default();
                (
                    KIND_PAGE,
                    [&flags[..], &instances.to_le_bytes(), &next, records].concat(),
                )
            }
            Self::Confirm {
                number,
                is_routed,
                records,
            } => {
                let kind = is_routed.map_or(KIND_CONFIRM_RECORDS_APPLIED, |_| KIND_CONFIRM_ROUTING);
                let flag = is_routed.map(u8::from);
                (
                    kind,
                    [&number.to_le_bytes(), flag.as_slice(), records].concat(),
                )
            }
            Self::Confirmed { number } => (KIND_ROUTES_CONFIRMED, number.to_le_bytes().to_vec()),
            Self::Reach { address } => (KIND_REACHABILITY_REQUEST, address.to_vec()),
            Self::Follow { position, host_key } => (
                KIND_POLL_CHANGE_FEED,
                [&position.to_bytes()[..], host_key].concat(),
            ),
            Self::FeedUpdate {
                position,
                is_full_catalog: is_whole,
                records,
            } => {
                let flag = [u8::from(*is_whole)];
                (
                    KIND_CHANGE_FEED_UPDATE,
                    [&position.to_bytes()[..], &flag, records].concat(),
                )
            }
            Self::ReachReport { report } => (KIND_REACHABILITY_REPORT, report.to_vec()),
            Self::Query { query: question } => (KIND_PEER_QUERY, question.to_vec()),
            Self::QueryResponse { response: answer } => (KIND_PEER_QUERY_RESPONSE, answer.to_vec()),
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
            KIND_ROOT_HASH => {
                let (records, rest) = read_u64(&body)?;
                let members = match rest {
                    [] => None,
                    rest => Some(read_exact_u64(rest)?),
                };
                Self::Root { records, members }
            }
            KIND_SAME_RECORDS => match read_table_comparison(&body)? {
                (members, []) => Self::Same { members },
                _ => return None,
            },
            KIND_CATALOG_DIGEST => {
                let (members, rest) = read_table_comparison(&body)?;
                let digest = Box::new(Digest::from_bytes(rest)?);
                Self::Digest { members, digest }
            }
            KIND_BUCKET_RECORDS => Self::Offer {
                buckets: decode_buckets(body.get(..BUCKET_BITMAP_BYTES)?)?,
                records: body.slice(BUCKET_BITMAP_BYTES..),
            },
            KIND_RECORDS => Self::Records { records: body },
            KIND_HOST_DIGESTS => Self::HostDigests(HostDigests::from_bytes(&body)?),
            KIND_WANT_HOST_RECORDS => {
                Self::WantHosts(body.chunks(8).map(read_exact_u64).collect::<Option<_>>()?)
            }
            KIND_WANT_PAGE => Self::WantPage(PageRequest::read(&body)?),
            KIND_PAGE => Self::decode_page(&body)?,
            KIND_CONFIRM_RECORDS_APPLIED | KIND_CONFIRM_ROUTING => {
                let (number, rest) = read_u64(&body)?;
                let (is_routed, records) = match rest {
                    records if kind == KIND_CONFIRM_RECORDS_APPLIED => (None, records),
                    [flag @ (0 | 1), records @ ..] => (Some(*flag == 1), records),
                    _ => return None,
                };
                Self::Confirm {
                    number,
                    is_routed,
                    records: body.slice_ref(records),
                }
            }
            KIND_ROUTES_CONFIRMED => Self::Confirmed {
                number: read_exact_u64(&body)?,
            },
            KIND_REACHABILITY_REQUEST => Self::Reach { address: body },
            KIND_POLL_CHANGE_FEED => {
                let (position, host_key) = ChangeFeedPosition::read(&body)?;
                let host_key = body.slice_ref(host_key);
                Self::Follow { position, host_key }
            }
            KIND_CHANGE_FEED_UPDATE => match ChangeFeedPosition::read(&body)? {
                (position, [flag @ (0 | 1), records @ ..]) => Self::FeedUpdate {
                    position,
                    is_full_catalog: *flag == 1,
                    records: body.slice_ref(records),
                },
                _ => return None,
            },
            KIND_REACHABILITY_REPORT => Self::ReachReport { report: body },
            KIND_PEER_QUERY => Self::Query { query: body },
            KIND_PEER_QUERY_RESPONSE => Self::QueryResponse { response: body },
            _ => return None,
        })
    }

    fn decode_page(body: &Bytes) -> Option<Self> {
        let [is_first @ (0 | 1), has_next @ (0 | 1), rest @ ..] = &**body else {
            return None;
        };
        let (instances, rest) = read_u64(rest)?;
        let (next, records) = match has_next {
            0 => (None, rest),
            _ => PageStart::read(rest).map(|(next, rest)| (Some(next), rest))?,
        };
        Some(Self::Page {
            is_first: *is_first == 1,
            instances,
            next,
            records: body.slice_ref(records),
        })
    }
}

impl PageRequest {
    fn read(body: &[u8]) -> Option<Self> {
        let (bytes, rest) = read_u64(body)?;
        let (instances_min, rest) = read_u64(rest)?;
        let (start, rest) = PageStart::read(rest)?;
        rest.is_empty().then_some(Self {
            start,
            bytes,
            instances_min,
        })
    }
}

impl PageStart {
    /// Writes the lengths of both texts, and then the texts.
    fn to_bytes(&self) -> Vec<u8> {
        let texts = [&self.host, &self.id].map(String::as_bytes);
        let lengths = texts.map(|text| (text.len() as u64).to_le_bytes());
        [lengths.as_flattened(), texts[0], texts[1]].concat()
    }

    fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (host_bytes, rest) = read_u64(bytes)?;
        let (id_bytes, rest) = read_u64(rest)?;
        let (host, rest) = rest.split_at_checked(host_bytes.try_into().ok()?)?;
        let (id, rest) = rest.split_at_checked(id_bytes.try_into().ok()?)?;
        let start = Self {
            host: str::from_utf8(host).ok()?.to_owned(),
            id: str::from_utf8(id).ok()?.to_owned(),
        };
        Some((start, rest))
    }
}

impl ChangeFeedPosition {
    /// Returns the position in `request`, if it is a [`Message::Follow`].
    pub(crate) fn from_request(request: &Bytes) -> Option<Self> {
        if request.get(1) != Some(&KIND_POLL_CHANGE_FEED) {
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
        write_name(out, &self.from);
        let micros = self.clock.as_unix_nanos().div_euclid(1000);
        // Ten thousand years in microseconds take less than half of the `i64` range.
        let micros = i64::try_from(micros).unwrap_or(i64::MAX);
        out.extend(micros.to_le_bytes());
    }

    fn read(bytes: &Bytes) -> Option<(Self, Bytes)> {
        let (from, rest) = read_name(bytes)?;
        let (micros, _) = rest.split_first_chunk::<8>()?;
        let clock = Timestamp::from_unix_nanos(i128::from(i64::from_le_bytes(*micros)) * 1000);
        // Round down to whole microseconds again. An out-of-range clock was clamped to the maximum
        // timestamp, which is not a whole microsecond.
        let micros = clock.as_unix_nanos().div_euclid(1000);
        let clock = Timestamp::from_unix_nanos(micros * 1000);
        Some((Self { from, clock }, rest.slice(8..)))
    }
}

fn write_name(out: &mut Vec<u8>, name: &str) {
    // Names in gossip have at most 255 bytes.
    let name = &name.as_bytes()[..name.len().min(255)];
    out.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
    out.extend_from_slice(name);
}

fn read_name(bytes: &Bytes) -> Option<(String, Bytes)> {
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

#[cfg(test)]
mod tests;
