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
    pub(super) views_rx: watch::Receiver<Arc<View>>,
    pub(super) members_rx: watch::Receiver<Arc<Vec<Member>>>,
    cache: Mutex<HostsCache>,
}

#[derive(Debug, Default)]
struct HostsCache {
    /// Last known address and kind of each member. Kept after the member is gone, as long as it has records.
    known: BTreeMap<String, KnownMember>,
    /// The members from which `document` was made.
    members: Option<Arc<Vec<Member>>>,
    document: Option<Arc<HostsDocument>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KnownMember {
    address: SocketAddr,
    kind: Kind,
}

/// The hosts at one point in time.
#[derive(Debug)]
pub(super) struct HostsDocument {
    /// Number of the snapshot among all publications; the version of `list` counts only changes that matter to readers.
    publication: u64,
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
        let has_same_members = cache
            .members
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(it, &members));
        if let Some(document) = &cache.document
            && has_same_members
            && document.publication >= snapshot.version
        {
            return document.clone();
        }
        cache.update_members(&snapshot, &members);
        let document = Arc::new(cache.document(&snapshot, &members));
        cache.members = Some(members);
        cache.document = Some(document.clone());
        document
    }
}

impl HostsCache {
    /// Updates the known members, and removes those that are gone and have no records.
    fn update_members(&mut self, snapshot: &Snapshot, members: &[Member]) {
        let there: BTreeSet<&str> = members.iter().map(|it| it.name.as_str()).collect();
        self.known.retain(|name, _| {
            there.contains(name.as_str()) || snapshot.hosts.contains_key(name.as_str())
        });
        for member in members {
            let known = KnownMember {
                address: member.addr,
                kind: metadata::kind(&member.meta),
            };
            self.known.insert(member.name.clone(), known);
        }
    }

    fn document(&self, snapshot: &Snapshot, members: &[Member]) -> HostsDocument {
        let members: BTreeMap<&str, &Member> =
            members.iter().map(|it| (it.name.as_str(), it)).collect();
        let names: BTreeSet<&str> = snapshot
            .hosts
            .keys()
            .map(|name| &**name)
            .chain(members.keys().copied())
            .collect();
        let hosts = names.into_iter().map(|name| {
            let records = snapshot.hosts.get(name).map(Arc::as_ref);
            let known = self.known.get(name);
            let state = match members.get(name).map(|member| member.state) {
                Some(NodeState::Suspect) => "suspect",
                Some(_) => "alive",
                None => state_of_records(records, known.is_some()),
            };
            let kind = match known.map(|member| member.kind) {
                Some(Kind::Ours) => "sidecar",
                Some(Kind::Go) => "go-sidecar",
                Some(Kind::Foreign) | None => "foreign",
            };
            let place = snapshot.localities.get(name);
            let if_set = |time: Timestamp| (time > Timestamp::EPOCH).then_some(time);
            let last_updated = records.and_then(|records| if_set(records.last_updated));
            Host {
                name: name.to_owned(),
                address: known.map(|member| member.address.to_string()),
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
    let has_only_tombstones = || records.services().all(|it| it.is_tombstone());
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
