//! `/api/v2/hosts`: all known hosts and their state, from gossip and from records.
//!
//! Gossip lists only members that are alive or suspected. The state of other hosts is derived from their records: a
//! host that left has written tombstones for its own instances, a host that died has not.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use catalog::{HostRecords, Snapshot, Timestamp};
use memberlist::{Member, NodeState};
use serde::{Serialize, Serializer};
use tokio::sync::watch;

use super::models::{ByStatus, text};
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
    /// Version of the snapshot: `publication` counts all publications, `version` only changes that matter to readers.
    publication: u64,
    pub(super) version: u64,
    /// The list as JSON.
    pub(super) list: Bytes,
    /// Names, states and addresses. A new event is sent only when these differ.
    pub(super) liveness: Vec<(Arc<str>, HostState, Option<SocketAddr>)>,
    pub(super) counts: StateCounts,
}

/// State of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum HostState {
    /// The host answers probes, or other hosts announce its instances.
    Alive,
    /// The host did not answer a probe and has not refuted the suspicion yet.
    Suspect,
    /// The host has vanished without leaving.
    Dead,
    /// The host has left the cluster.
    Left,
}

/// Number of hosts by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct StateCounts {
    alive: usize,
    suspect: usize,
    dead: usize,
    #[serde(skip)]
    left: usize,
}

#[derive(Debug, Serialize)]
struct HostForm<'a> {
    name: &'a str,
    /// IP address and port for gossip; `None` if the host was never a member.
    address: Option<SocketAddr>,
    own: bool,
    state: HostState,
    kind: &'static str,
    /// Missing if unknown.
    #[serde(skip_serializing_if = "str::is_empty")]
    zone: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    region: &'a str,
    #[serde(serialize_with = "known_time")]
    last_updated: Option<Timestamp>,
    #[serde(serialize_with = "known_time")]
    last_changed: Option<Timestamp>,
    instances: ByStatus,
}

/// Serialises a time; `null` for a host without records, or if its records have not changed yet.
fn known_time<S: Serializer>(time: &Option<Timestamp>, serializer: S) -> Result<S::Ok, S::Error> {
    match time.filter(|time| *time > Timestamp::EPOCH) {
        Some(time) => serializer.collect_str(&time),
        None => serializer.serialize_none(),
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
        let document = Arc::new(cache.encode(&snapshot, &members));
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

    fn encode(&self, snapshot: &Snapshot, members: &[Member]) -> HostsDocument {
        let members: BTreeMap<&str, &Member> =
            members.iter().map(|it| (it.name.as_str(), it)).collect();
        let names: BTreeSet<&str> = snapshot
            .hosts
            .keys()
            .map(|name| &**name)
            .chain(members.keys().copied())
            .collect();
        let mut counts = StateCounts::default();
        let mut liveness = Vec::with_capacity(names.len());
        let mut forms = Vec::with_capacity(names.len());
        for name in names {
            let records = snapshot.hosts.get(name);
            let known = self.known.get(name);
            let state = match members.get(name).map(|it| it.state) {
                Some(NodeState::Suspect) => HostState::Suspect,
                Some(_) => HostState::Alive,
                None => state_of_records(records.map(|it| &**it), known.is_some()),
            };
            *match state {
                HostState::Alive => &mut counts.alive,
                HostState::Suspect => &mut counts.suspect,
                HostState::Dead => &mut counts.dead,
                HostState::Left => &mut counts.left,
            } += 1;
            let address = known.map(|it| it.address);
            let place = snapshot.localities.get(name).map(|it| &**it);
            liveness.push((name.into(), state, address));
            forms.push(HostForm {
                name,
                address,
                own: *name == *snapshot.hostname,
                state,
                kind: match known.map(|it| it.kind) {
                    Some(Kind::Ours) => "sidecar",
                    Some(Kind::Go) => "go-sidecar",
                    Some(Kind::Foreign) | None => "foreign",
                },
                zone: place.map_or("", |it| &it.zone),
                region: place.map_or("", |it| &it.region),
                last_updated: records.map(|it| it.last_updated),
                last_changed: records.map(|it| it.last_changed),
                instances: records.map_or_else(ByStatus::default, |it| ByStatus::of(it.services())),
            });
        }
        HostsDocument {
            publication: snapshot.version,
            version: snapshot.changes,
            list: text(&forms).into(),
            liveness,
            counts,
        }
    }
}

/// Derives the state of a host that is not a member.
fn state_of_records(records: Option<&HostRecords>, was_member: bool) -> HostState {
    let Some(records) = records else {
        return HostState::Dead;
    };
    let has_only_tombstones = || records.services().all(|it| it.is_tombstone());
    let wrote_all_records = || records.written().count() == records.services().len();
    if has_only_tombstones() && wrote_all_records() {
        HostState::Left
    } else if was_member || has_only_tombstones() {
        HostState::Dead
    } else {
        // Other hosts announce its instances.
        HostState::Alive
    }
}
