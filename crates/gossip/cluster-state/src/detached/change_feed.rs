//! Long-poll feed of catalog changes for hosts that others cannot reach: a member holds each
//! request until something changes, then replies with the changed records. [`super::follower`] is
//! the client.
//!
//! A member keeps no state per client. It keeps the last snapshots that it served, which share most
//! of their memory with the catalog. The root hash in a request tells which of them the client has.
//! The gossip layer adds the member table to the reply if that table has changed.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use catalog::{InstanceDiff, InstanceRecord, Snapshot, json};
use futures_util::future::BoxFuture;
use memberlist::Handle;
use routes::RoutingView;
use sys::lock;
use tokio::sync::{Semaphore, watch};

use crate::{
    sync::message::{ChangeFeedPosition, Message, MessageHeader},
    writer::now,
};

/// Maximum time that a member holds a long-poll request before it replies. The value is a
/// compromise: the polling host notices an unresponsive member only after this time, but each idle
/// request costs about 1 kB including its connection.
pub(crate) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of long-poll requests that wait for a change at one time. Further requests get an
/// immediate response, and their senders poll every [`LONG_POLL_TIMEOUT`].
const PENDING_LONG_POLLS_MAX: usize = 128;
/// Number of recently served catalog snapshots that are kept. A polling host that has one of them
/// is sent only the changes since that snapshot.
const BASE_SNAPSHOTS_MAX: usize = 32;

/// Serves followers' long-poll requests for catalog changes.
#[derive(Debug)]
pub struct ChangeFeed {
    view_rx: watch::Receiver<Arc<RoutingView>>,
    /// The gossip handle; set once gossip has started.
    gossip: OnceLock<Handle>,
    long_poll_permits: Semaphore,
    /// Recently served snapshots, newest first.
    served: Mutex<VecDeque<Arc<Snapshot>>>,
}

impl ChangeFeed {
    /// Creates a feed that serves the catalog published on `view_rx`.
    pub fn new(view_rx: watch::Receiver<Arc<RoutingView>>) -> Self {
        Self {
            view_rx,
            gossip: OnceLock::new(),
            long_poll_permits: Semaphore::new(PENDING_LONG_POLLS_MAX),
            served: Mutex::default(),
        }
    }

    /// Starts serving requests.
    pub fn start(&self, gossip: Handle) {
        // Cannot fail: gossip is started only once.
        let _ = self.gossip.set(gossip);
    }

    /// If `request` is a long poll for catalog changes, returns a future that waits for a change or
    /// a timeout. See [`memberlist::Delegate::long_poll_wait`].
    pub(crate) fn wait_if_long_poll(&self, request: &Bytes) -> Option<BoxFuture<'_, bool>> {
        let position = ChangeFeedPosition::from_request(request)?;
        Some(Box::pin(async move {
            // Do not reply while this agent is still starting: the polling host would mistake the
            // incomplete catalog for the whole cluster's.
            let is_routing = self.view_rx.borrow().is_routing;
            let Some(gossip) = self.gossip.get().filter(|_| is_routing) else {
                return false;
            };
            if let Ok(_permit) = self.long_poll_permits.try_acquire() {
                // If nothing changes before the timeout, the reply tells the polling host that it
                // is up to date.
                let _ =
                    tokio::time::timeout(LONG_POLL_TIMEOUT, self.wait_for_change(gossip, position))
                        .await;
            }
            true
        }))
    }

    async fn wait_for_change(&self, gossip: &Handle, position: ChangeFeedPosition) {
        let mut view_rx = self.view_rx.clone();
        let (mut members_rx, mut keys_rx) = (gossip.watch_members(), gossip.watch_key_changes());
        loop {
            let catalog = view_rx.borrow_and_update().catalog.clone();
            if feed_position(&catalog, gossip.table_digest().await, gossip) != position {
                return;
            }
            tokio::select! {
                Ok(()) = view_rx.changed() => {}
                Ok(()) = members_rx.changed() => {}
                Ok(()) = keys_rx.changed() => {}
                else => return,
            }
        }
    }

    /// Returns the reply to a host that polls for the catalog changes since `position`. The reply
    /// repeats the member table hash from `position`: if a new member table is sent along, the
    /// polling host computes its hash itself.
    pub(crate) fn encode_reply(&self, position: ChangeFeedPosition) -> Option<Bytes> {
        let gossip = self.gossip.get()?;
        let catalog = self.view_rx.borrow().catalog.clone();
        let base = remember_and_find_base(&mut lock(&self.served), &catalog, position);
        let position = feed_position(&catalog, position.members, gossip);
        let update = build_feed_update(base.as_deref(), &catalog, position);
        Some(update.encode(&MessageHeader::from_snapshot(&catalog, now().wall)))
    }
}

/// Builds the update for a polling host that has the snapshot `base` and needs `catalog`.
/// `position` is the feed position of `catalog`.
pub fn build_feed_update(
    base: Option<&Snapshot>,
    catalog: &Snapshot,
    position: ChangeFeedPosition,
) -> Message {
    let changed = base.and_then(|base| changed_records(base, catalog));
    let is_whole = changed.is_none();
    // A full reply includes tombstones, because a polling host that still takes part in gossip does
    // not delete a record just because the reply lacks it.
    let all = || {
        Vec::from_iter(
            catalog
                .hosts
                .values()
                .flat_map(|host| host.records_as_announced()),
        )
    };
    let records = changed.unwrap_or_else(all).into_iter();
    let records = Vec::from_iter(records.map(|record| json::encode_record(record)));
    Message::FeedUpdate {
        position,
        is_full_catalog: is_whole,
        records: format!("[{}]", records.join(",")).into(),
    }
}

fn feed_position(catalog: &Snapshot, members: u64, gossip: &Handle) -> ChangeFeedPosition {
    ChangeFeedPosition {
        root: catalog.digest.root_hash(),
        version: catalog.version,
        members,
        keys: gossip.key_change_count(),
    }
}

/// Adds `current` to the recently served snapshots, and returns the snapshot that the polling host
/// already has according to its `position`. Any snapshot with the same root hash will do, since
/// that host may have got its records from another member.
fn remember_and_find_base(
    served: &mut VecDeque<Arc<Snapshot>>,
    current: &Arc<Snapshot>,
    position: ChangeFeedPosition,
) -> Option<Arc<Snapshot>> {
    if served
        .front()
        .is_none_or(|last| last.version != current.version)
    {
        served.push_front(current.clone());
        served.truncate(BASE_SNAPSHOTS_MAX);
    }
    let mut alike = served
        .iter()
        .filter(|snapshot| snapshot.digest.root_hash() == position.root);
    let same = alike
        .clone()
        .find(|snapshot| snapshot.version == position.version);
    same.or_else(|| alike.next()).cloned()
}

/// Returns the records that have changed since `base`, as their own hosts announced them. Returns
/// `None` if a live record has disappeared without a tombstone, which a list of changes cannot
/// express.
fn changed_records<'a>(
    base: &Snapshot,
    current: &'a Snapshot,
) -> Option<Vec<&'a Arc<InstanceRecord>>> {
    let mut records = Vec::new();
    for InstanceDiff { before, after } in current.changes_since(base) {
        match after {
            // Send the record as its host announced it. If that host is dead, the polling host
            // learns so from the member table, and derives the tombstones itself.
            Some(after) => records.extend(current.record_as_announced(&after.hostname, &after.id)),
            None if before.is_some_and(|before| !before.is_tombstone()) => return None,
            None => {}
        }
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use catalog::{CatalogState, RecordAuthor, RecordExpiryPolicy};

    use super::*;

    fn put(state: &mut CatalogState, id: &str, status: u8) {
        let now = now();
        let record = format!(
            r#"{{"ID":"{id}","Name":"web","Hostname":"b","Status":{status},"Updated":"{}"}}"#,
            now.wall
        );
        let record = json::decode_record(record.as_bytes()).unwrap();
        state.merge_record(record, RecordAuthor::Peer, now).unwrap();
    }

    #[test]
    fn follower_gets_only_the_records_that_have_changed() {
        let mut state = CatalogState::new("a", "lab");
        state.mark_member_up("b", RecordExpiryPolicy::Membership, now());
        for id in ["kept", "removed"] {
            put(&mut state, id, 0);
        }
        let (mut served, first) = (VecDeque::new(), Arc::new(state.snapshot().clone()));
        assert!(
            remember_and_find_base(&mut served, &first, ChangeFeedPosition::default()).is_none()
        );

        put(&mut state, "removed", 1);
        put(&mut state, "new", 0);
        let second = Arc::new(state.snapshot().clone());
        let position = ChangeFeedPosition {
            root: first.digest.root_hash(),
            ..ChangeFeedPosition::default()
        };
        let base = remember_and_find_base(&mut served, &second, position).unwrap();
        let changed = changed_records(&base, &second).unwrap();
        let ids = Vec::from_iter(changed.iter().map(|record| record.id.as_str()));
        assert_eq!(ids, ["new", "removed"]);

        state.mark_member_down("b", now());
        assert_eq!(changed_records(&second, state.snapshot()), Some(Vec::new()));
        state.forget_other_hosts("a", now());
        assert_eq!(changed_records(&second, state.snapshot()), None);
    }
}
