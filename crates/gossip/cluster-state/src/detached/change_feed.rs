//! Long-poll feed of catalog changes for hosts that others cannot reach: a member holds each
//! request until something changes, then replies with the changed records. [`super::follower`] is
//! the client.
//!
//! A member keeps no per-follower state. It keeps the last snapshots that it served, which share
//! most of their memory with the catalog, and finds a follower's snapshot by its digest root. The
//! gossip layer adds the member table if that has changed.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use catalog::{Difference, Service, Snapshot, json};
use futures_util::future::BoxFuture;
use memberlist::Handle;
use routes::View;
use sys::lock;
use tokio::sync::{Semaphore, watch};

use crate::{
    sync::anti_entropy::{Message, MessageHeader, Position},
    writer::now,
};

/// Maximum time that a long-poll request is held. A follower notices an unresponsive member soon
/// after this, and an idle request costs about 1 kB including its connection.
pub(crate) const HOLD: Duration = Duration::from_secs(5);
/// Maximum number of held requests. Further requests get an immediate response, and their hosts
/// poll every [`HOLD`].
const HELD_MAX: usize = 128;
/// Number of served snapshots that are kept.
const SERVED_MAX: usize = 32;

/// Serves followers' long-poll requests for catalog changes.
#[derive(Debug)]
pub struct Feed {
    view_rx: watch::Receiver<Arc<View>>,
    /// Set once gossip has started.
    gossip: OnceLock<Handle>,
    held: Semaphore,
    /// Recently served snapshots, newest first.
    served: Mutex<VecDeque<Arc<Snapshot>>>,
}

impl Feed {
    /// Creates the feed of this catalog.
    pub fn new(view_rx: watch::Receiver<Arc<View>>) -> Self {
        Self {
            view_rx,
            gossip: OnceLock::new(),
            held: Semaphore::new(HELD_MAX),
            served: Mutex::default(),
        }
    }

    /// Starts serving requests.
    pub fn start(&self, gossip: Handle) {
        // Cannot fail: gossip is started only once.
        let _ = self.gossip.set(gossip);
    }

    /// See [`memberlist::Delegate::hold`].
    pub(crate) fn hold(&self, request: &Bytes) -> Option<BoxFuture<'_, bool>> {
        let position = Position::of_request(request)?;
        Some(Box::pin(async move {
            // A follower would mistake a starting agent's incomplete catalog for the cluster's.
            let is_routing = self.view_rx.borrow().is_routing;
            let Some(gossip) = self.gossip.get().filter(|_| is_routing) else {
                return false;
            };
            if let Ok(_permit) = self.held.try_acquire() {
                // If nothing changes in time, the reply tells the follower that it is up to date.
                let _ = tokio::time::timeout(HOLD, self.await_news(gossip, position)).await;
            }
            true
        }))
    }

    async fn await_news(&self, gossip: &Handle, position: Position) {
        let mut view_rx = self.view_rx.clone();
        let (mut members_rx, mut keys_rx) = (gossip.members_changed(), gossip.keys_changed());
        loop {
            let catalog = view_rx.borrow_and_update().catalog.clone();
            if position_of(&catalog, gossip.table_digest().await, gossip) != position {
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

    /// Returns the reply to a follower at `position`. If a member table accompanies the reply, the
    /// follower computes that table's digest itself.
    pub(crate) fn reply(&self, position: Position) -> Option<Bytes> {
        let gossip = self.gossip.get()?;
        let catalog = self.view_rx.borrow().catalog.clone();
        let base = base_of(&mut lock(&self.served), &catalog, position);
        let position = position_of(&catalog, position.members, gossip);
        let news = news(base.as_deref(), &catalog, position);
        Some(news.encode(&MessageHeader::of(&catalog, now().wall)))
    }
}

/// Builds the update that takes a follower from `base` to `catalog`, which is at `position`.
pub fn news(base: Option<&Snapshot>, catalog: &Snapshot, position: Position) -> Message {
    let changed = base.and_then(|base| changed_records(base, catalog));
    let is_whole = changed.is_none();
    // Include tombstones, since a follower that is still in gossip keeps records missing from a
    // reply.
    let all = || Vec::from_iter(catalog.hosts.values().flat_map(|host| host.written()));
    let records = changed.unwrap_or_else(all).into_iter();
    let records = Vec::from_iter(records.map(|record| json::encode_service(record)));
    Message::News {
        position,
        is_whole,
        records: format!("[{}]", records.join(",")).into(),
    }
}

fn position_of(catalog: &Snapshot, members: u64, gossip: &Handle) -> Position {
    Position {
        root: catalog.digest.root(),
        version: catalog.version,
        members,
        keys: gossip.key_changes(),
    }
}

/// Adds `current` to the served snapshots, and returns the one that a follower at `position` has.
/// Any snapshot with the same digest root will do, as the follower may have got its records from
/// another member.
fn base_of(
    served: &mut VecDeque<Arc<Snapshot>>,
    current: &Arc<Snapshot>,
    position: Position,
) -> Option<Arc<Snapshot>> {
    if served
        .front()
        .is_none_or(|last| last.version != current.version)
    {
        served.push_front(current.clone());
        served.truncate(SERVED_MAX);
    }
    let mut alike = served
        .iter()
        .filter(|snapshot| snapshot.digest.root() == position.root);
    let same = alike
        .clone()
        .find(|snapshot| snapshot.version == position.version);
    same.or_else(|| alike.next()).cloned()
}

/// Returns the records that differ from `base`, as their origins wrote them; `None` if one has gone without a tombstone.
fn changed_records<'a>(base: &Snapshot, current: &'a Snapshot) -> Option<Vec<&'a Arc<Service>>> {
    let mut records = Vec::new();
    for Difference { before, after } in current.changes_since(base) {
        match after {
            // A follower derives the tombstones of a dead host from the member table.
            Some(after) => records.extend(current.written(&after.hostname, &after.id)),
            None if before.is_some_and(|before| !before.is_tombstone()) => return None,
            None => {}
        }
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use catalog::{Author, State, Upkeep};

    use super::*;

    fn put(state: &mut State, id: &str, status: u8) {
        let now = now();
        let record = format!(
            r#"{{"ID":"{id}","Name":"web","Hostname":"b","Status":{status},"Updated":"{}"}}"#,
            now.wall
        );
        let record = json::decode_service(record.as_bytes()).unwrap();
        state.apply(record, Author::Peer, now).unwrap();
    }

    #[test]
    fn follower_gets_only_the_records_that_have_changed() {
        let mut state = State::new("a", "lab");
        state.member_up("b", Upkeep::Membership, now());
        for id in ["kept", "removed"] {
            put(&mut state, id, 0);
        }
        let (mut served, first) = (VecDeque::new(), Arc::new(state.snapshot().clone()));
        assert!(base_of(&mut served, &first, Position::default()).is_none());

        put(&mut state, "removed", 1);
        put(&mut state, "new", 0);
        let second = Arc::new(state.snapshot().clone());
        let position = Position {
            root: first.digest.root(),
            ..Position::default()
        };
        let base = base_of(&mut served, &second, position).unwrap();
        let changed = changed_records(&base, &second).unwrap();
        let ids = Vec::from_iter(changed.iter().map(|record| record.id.as_str()));
        assert_eq!(ids, ["new", "removed"]);

        state.member_down("b", now());
        assert_eq!(changed_records(&second, state.snapshot()), Some(Vec::new()));
        state.forget_others("a", now());
        assert_eq!(changed_records(&second, state.snapshot()), None);
    }
}
