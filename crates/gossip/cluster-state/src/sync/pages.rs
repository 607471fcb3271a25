//! Serves the catalog to a joining agent, in pages of bounded size. Pure. [`super::catalog_fetch`]
//! is the client.
//!
//! ```text
//! A → B  hello      A's own records, as a state of Go Sidecar       (opens the join)
//! B → A  page       B's first records, and where the next page starts
//! A → C  want page  that start                                      (a new connection)
//! C → A  page       C's records from there on, and where the next page starts
//! ```
//!
//! Pages are ordered by host and ID, so any member can serve the next one, and none keeps state.
//! The joining agent opens all connections, since others may be unable to reach it.
//!
//! The sender of a hello does not know which software the seed runs. Go Sidecar and agents before
//! 0.9.0 ignore the field that asks for pages, and reply with their whole catalog.

use bytes::Bytes;
use catalog::{Snapshot, Timestamp, json};

use super::message::{Message, MessageHeader, PageStart};

/// In a cluster with more members than this, a joining agent gets the catalog from a member other
/// than its seed: all starting agents contact the same few seeds.
pub const SEED_FETCH_MEMBERS_MAX: usize = 64;
/// Size of the first pages, which arrive soon even on a slow link.
pub const PAGE_BYTES_MIN: u64 = 512 * 1024;
/// Size of the pages on a fast link. Each needs a connection, and a firewall may limit their rate.
pub const PAGE_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Size of a seed's first page in a large cluster. It is not empty, because after a start of all
/// hosts no other member may have finished its own join.
const SHORT_PAGE_BYTES: u64 = 16 * 1024;
/// The last field of a hello, and the end of its JSON object.
const HELLO_END: &str = ",\"Pages\":1}";

/// Builds the opening message of a join. It contains only this host's own records, because right
/// after a move to another cluster the published catalog may still have the old cluster's records.
/// The peer receives the other records in the next state exchange.
pub fn hello_message(ours: &Snapshot) -> Bytes {
    let mut own = Snapshot::empty(&ours.hostname, &ours.cluster_name);
    if let Some((name, host)) = ours.hosts.get_key_value(&ours.hostname) {
        own.hosts.insert_mut(name.clone(), host.clone());
    }
    let mut state = json::encode_push_pull_state(&own);
    state.pop();
    state.push_str(HELLO_END);
    state.into()
}

/// Returns the first page, if `theirs` is a hello that asks for pages.
pub fn reply_to_hello(ours: &Snapshot, theirs: &[u8], clock: Timestamp) -> Option<Bytes> {
    theirs.ends_with(HELLO_END.as_bytes()).then(|| {
        let bytes = match ours.members.size() > SEED_FETCH_MEMBERS_MAX {
            true => SHORT_PAGE_BYTES,
            false => PAGE_BYTES_MIN,
        };
        let (records, next) = fill_page(ours, &PageStart::default(), bytes);
        encode_page(ours, true, &records, next, clock)
    })
}

/// Returns the requested page, if `theirs` is a request for one. This host declines unless it
/// `has_joined` and knows of enough instances: its page is then empty, and ends where it starts.
pub fn reply_to_page_request(
    ours: &Snapshot,
    theirs: &Bytes,
    has_joined: bool,
    clock: Timestamp,
) -> Option<Bytes> {
    let (_, Message::WantPage(request)) = Message::decode(theirs).ok()? else {
        return None;
    };
    // Count tombstones too, since instances may have gone after the seed counted them.
    let known: usize = ours.hosts.values().map(|host| host.instances().len()).sum();
    let (records, next) = match has_joined && known as u64 >= request.instances_min {
        true => fill_page(ours, &request.start, request.bytes.min(PAGE_BYTES_MAX)),
        false => (Vec::new(), Some(request.start)),
    };
    Some(encode_page(ours, false, &records, next, clock))
}

/// Encodes records until they take `bytes`, tombstones included. Also returns where the rest starts.
fn fill_page(ours: &Snapshot, start: &PageStart, bytes: u64) -> (Vec<String>, Option<PageStart>) {
    let hosts = ours.hosts.iter().filter(|(name, _)| ***name >= *start.host);
    let mut records = hosts
        .flat_map(|(_, host)| host.records_as_announced())
        .skip_while(|record| record.hostname == start.host && record.id < start.id);
    let (mut page, mut filled) = (Vec::new(), 0);
    while filled < bytes
        && let Some(record) = records.next()
    {
        let encoded = json::encode_record(record);
        filled += encoded.len() as u64;
        page.push(encoded);
    }
    let next = records.next().map(|record| PageStart {
        host: record.hostname.clone(),
        id: record.id.clone(),
    });
    (page, next)
}

fn encode_page(
    ours: &Snapshot,
    is_first: bool,
    records: &[String],
    next: Option<PageStart>,
    clock: Timestamp,
) -> Bytes {
    let live = ours.hosts.values().flat_map(|host| host.live_records());
    let page = Message::Page {
        is_first,
        instances: if is_first { live.count() as u64 } else { 0 },
        next,
        records: format!("[{}]", records.join(",")).into(),
    };
    page.encode(&MessageHeader::from_snapshot(ours, clock))
}
