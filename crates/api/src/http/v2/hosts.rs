//! `/api/v2/hosts`: all known hosts and their state, from gossip and from records.
//!
//! Gossip lists only members that are alive or suspected. The state of other hosts is derived from their records: a
//! host that left has written tombstones for its own instances, a host that died has not.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use catalog::{HostRecords, Snapshot, Timestamp};
use memberlist::{Member, NodeState};
use tokio::sync::watch;

use crate::schema::{self, Counts, Host, HostCounts};
use cluster::metadata::{self, Kind};
use routes::View;

/// All hosts known to this agent.
#[derive(Debug)]
pub struct Hosts {
    views_rx: watch::Receiver<Arc<View>>,
    pub(super) members_rx: watch::Receiver<Arc<Vec<Member>>>,
    cache: Mutex<HostsCache>,
}

#[derive(Debug, Default)]
struct HostsCache {
    /// Last known address and kind of each member. Kept after the member is gone, as long as it has records.
    identities: BTreeMap<String, (SocketAddr, Kind)>,
    document: Option<Arc<HostsDocument>>,
}

/// The hosts at one point in time.
#[derive(Debug)]
pub(super) struct HostsDocument {
    /// Number of the snapshot among all publications; the version of `list` counts only changes that matter to readers.
    publication: u64,
    /// The members from which it was made.
    members: Arc<Vec<Member>>,
    pub(super) list: schema::Hosts,
}

impl HostsDocument {
    /// Returns names, states and addresses. A new event is sent only when these differ.
    pub(super) fn liveness(&self) -> impl Iterator<Item = (&str, &str, Option<&str>)> {
        let hosts = self.list.hosts.iter();
        hosts.map(|host| (&*host.name, &*host.state, host.address.as_deref()))
    }

    pub(super) fn counts(&self) -> HostCounts {
        let count = |state| self.liveness().filter(|host| host.1 == state).count();
        HostCounts {
            alive: count("alive"),
            suspect: count("suspect"),
            dead: count("dead"),
        }
    }
}

impl Hosts {
    /// Combines the members of gossip with the hosts of the catalog.
    pub fn new(
        views_rx: watch::Receiver<Arc<View>>,
        members_rx: watch::Receiver<Arc<Vec<Member>>>,
    ) -> Self {
        Self {
            views_rx,
            members_rx,
            cache: Mutex::default(),
        }
    }

    /// Returns the current hosts. Iterates over all instances if anything was published since the last call.
    pub(super) fn document(&self) -> Arc<HostsDocument> {
        let snapshot = self.views_rx.borrow().catalog.clone();
        let members = self.members_rx.borrow().clone();
        // Held during the iteration: concurrent callers wait for its result instead of repeating it.
        let mut cache = net::lock(&self.cache);
        if let Some(document) = &cache.document
            && Arc::ptr_eq(&document.members, &members)
            && document.publication >= snapshot.version
        {
            return document.clone();
        }
        let document = Arc::new(cache.update(&snapshot, &members));
        cache.document.insert(document).clone()
    }
}

impl HostsCache {
    /// Updates the identities, removes those of hosts that are gone and have no records, and makes the document.
    fn update(&mut self, snapshot: &Snapshot, members: &Arc<Vec<Member>>) -> HostsDocument {
        let mut states = BTreeMap::new();
        for member in members.iter() {
            states.insert(member.name.as_str(), member.state);
            let identity = (member.addr, metadata::kind(&member.meta));
            self.identities.insert(member.name.clone(), identity);
        }
        let with_records = snapshot.hosts.keys().map(|name| &**name);
        let names: BTreeSet<&str> = with_records.chain(states.keys().copied()).collect();
        self.identities.retain(|name, _| names.contains(&**name));
        let hosts = names.into_iter().map(|name| {
            let records = snapshot.hosts.get(name).map(Arc::as_ref);
            let (address, kind) = self.identities.get(name).copied().unzip();
            let state = match states.get(name) {
                Some(NodeState::Suspect) => "suspect",
                Some(_) => "alive",
                None => state_of_records(records, address.is_some()),
            };
            let kind = match kind {
                Some(Kind::Ours) => "sidecar",
                Some(Kind::Go) => "go-sidecar",
                Some(Kind::Foreign) | None => "foreign",
            };
            let place = snapshot.localities.get(name);
            let if_set = |time: Timestamp| (time > Timestamp::EPOCH).then_some(time);
            let last_updated = records.and_then(|records| if_set(records.last_updated));
            Host {
                name: name.to_owned(),
                address: address.map(|address| address.to_string()),
                own: *name == *snapshot.hostname,
                state: state.to_owned(),
                kind: kind.to_owned(),
                zone: place.map_or("", |place| &place.zone).to_owned(),
                region: place.map_or("", |place| &place.region).to_owned(),
                last_updated: last_updated.map(|time| time.to_string()),
                last_changed: records.and_then(|records| if_set(records.last_changed)),
                instances: Counts::of(records.into_iter().flat_map(HostRecords::services)),
            }
        });
        HostsDocument {
            publication: snapshot.version,
            members: members.clone(),
            list: schema::Hosts {
                version: snapshot.changes,
                hosts: hosts.collect(),
            },
        }
    }
}

/// Derives the state of a host that is not a member.
fn state_of_records(records: Option<&HostRecords>, was_member: bool) -> &'static str {
    let Some(records) = records else {
        return "dead";
    };
    let has_only_tombstones = || records.services().all(|record| record.is_tombstone());
    let wrote_all_records = || records.written().count() == records.services().len();
    if has_only_tombstones() && wrote_all_records() {
        "left"
    } else if was_member || has_only_tombstones() {
        "dead"
    } else {
        // Other hosts announce its instances.
        "alive"
    }
}
