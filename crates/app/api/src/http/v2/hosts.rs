//! `/api/v2/hosts`: all known hosts and their state.
//!
//! Hosts come from three sources. Gossip lists the members that are alive or suspect. The catalog
//! lists the members that have died or left. Finally, instance records may name hosts that are in
//! neither list.
//!
//! A host that is known only from instance records is `alive` while it has a live instance. After
//! that, it is `left` if the removal of each of its instances was announced. It is `dead` if this
//! agent had to infer that an instance is gone.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::SystemTime,
};

use catalog::{DepartureKind, HostRecords, MemberImplementation, Snapshot, Timestamp};
use memberlist::{Member, NodeState};
use sys::version::Version;
use tokio::sync::watch;

use crate::schema::{self, Host, HostCounts, HostKind, HostState, InstanceCounts};
use cluster_state::member_meta::MemberMeta;
use routes::RoutingView;

/// Builds and caches the list of all hosts that this agent knows.
#[derive(Debug)]
pub struct HostListCache {
    views_rx: watch::Receiver<Arc<RoutingView>>,
    pub(super) members_rx: watch::Receiver<Arc<Vec<Member>>>,
    latest: Mutex<Option<Arc<HostListSnapshot>>>,
    /// The list that was last considered for a `hosts` event.
    pub(super) published: Mutex<Option<Arc<HostListSnapshot>>>,
}

/// The list of hosts at one point in time.
#[derive(Debug)]
pub(super) struct HostListSnapshot {
    /// Version of the catalog snapshot from which the list was built. It increases with every
    /// snapshot, unlike `list.version`, which increases only with changes that matter to clients.
    publication: u64,
    /// The gossip members from which the list was built.
    members: Arc<Vec<Member>>,
    pub(super) list: schema::Hosts,
}

/// The attributes of a host whose change triggers a `hosts` event. Clients cannot derive them from
/// the events about instances.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WatchedHostFields<'a> {
    name: &'a str,
    state: &'a HostState,
    address: Option<&'a str>,
    last_heard: Option<&'a str>,
    /// The version of the host's agent. Without this field an upgrade would trigger no event,
    /// because the host stays alive and no other attribute changes.
    version: Version<'a>,
    fingerprint: &'a str,
}

impl HostListSnapshot {
    /// Returns the attributes of each host that the `hosts` event tracks. A new event is sent only
    /// when they change.
    pub(super) fn tracked_attributes(&self) -> impl Iterator<Item = WatchedHostFields<'_>> {
        self.list.hosts.iter().map(|host| WatchedHostFields {
            name: &host.name,
            state: &host.state,
            address: host.address.as_deref(),
            // Track `last_heard` only for a dead host. For a suspect host, the value is
            // recomputed each time and varies slightly, which would trigger needless events.
            last_heard: host
                .last_heard
                .as_deref()
                .filter(|_| host.state == HostState::Dead),
            version: Version {
                number: &host.agent_version,
                commit: &host.agent_commit,
            },
            fingerprint: &host.fingerprint,
        })
    }

    pub(super) fn counts(&self) -> HostCounts {
        let count = |state| {
            self.tracked_attributes()
                .filter(|host| *host.state == state)
                .count()
        };
        HostCounts {
            alive: count(HostState::Alive),
            suspect: count(HostState::Suspect),
            dead: count(HostState::Dead),
        }
    }
}

impl HostListCache {
    /// Creates the cache. Its list combines the gossip members with the hosts in the catalog.
    pub fn new(
        views_rx: watch::Receiver<Arc<RoutingView>>,
        members_rx: watch::Receiver<Arc<Vec<Member>>>,
    ) -> Self {
        Self {
            views_rx,
            members_rx,
            latest: Mutex::default(),
            published: Mutex::default(),
        }
    }

    /// Returns the current hosts. If the catalog or the members have changed since the last call,
    /// rebuilds the list, which iterates over all instances.
    pub(super) fn current(&self) -> Arc<HostListSnapshot> {
        let snapshot = self.views_rx.borrow().catalog.clone();
        let members = self.members_rx.borrow().clone();
        // Hold the lock while rebuilding the list, so that concurrent callers wait for the result
        // instead of repeating the work.
        let mut latest = sys::lock(&self.latest);
        if let Some(document) = &*latest
            && Arc::ptr_eq(&document.members, &members)
            && document.publication >= snapshot.version
        {
            return document.clone();
        }
        let previous = latest.as_ref().map(|document| &*document.list.hosts);
        let list = build_host_list(&snapshot, &members, previous.unwrap_or_default());
        let document = HostListSnapshot {
            publication: snapshot.version,
            members,
            list,
        };
        latest.insert(Arc::new(document)).clone()
    }
}

fn build_host_list(snapshot: &Snapshot, members: &[Member], previous: &[Host]) -> schema::Hosts {
    let members: HashMap<_, _> = members
        .iter()
        .map(|member| (&*member.name, member))
        .collect();
    let dead = snapshot.departed.values().filter(|host| host.is_dead());
    let mut names = BTreeSet::from_iter(members.keys().copied());
    names.extend(snapshot.hosts.keys().map(|name| &**name));
    names.extend(snapshot.members.keys().map(|name| &**name));
    names.extend(dead.map(|host| &*host.name));
    let hosts = names.into_iter().map(|name| {
        let member = members.get(name).copied();
        let mut host = build_host(name, member, snapshot);
        // Gossip no longer lists this member, but the catalog does not know yet whether it died or
        // left. Until the catalog catches up, which takes only a moment, keep the host's previous
        // state.
        if member.is_none()
            && snapshot.members.contains_key(name)
            && let Some(before) = previous.iter().find(|host| host.name == name)
        {
            host.state.clone_from(&before.state);
            host.address.clone_from(&before.address);
            host.kind.clone_from(&before.kind);
            host.agent_version.clone_from(&before.agent_version);
            host.agent_commit.clone_from(&before.agent_commit);
            host.fingerprint.clone_from(&before.fingerprint);
        }
        host
    });
    schema::Hosts {
        version: snapshot.changes,
        hosts: hosts.collect(),
    }
}

fn build_host(name: &str, member: Option<&Member>, snapshot: &Snapshot) -> Host {
    let records = snapshot.hosts.get(name).map(Arc::as_ref);
    let departed = snapshot.departed.get(name).filter(|_| member.is_none());
    let meta = member.map(|member| MemberMeta::parse(&member.meta));
    let (state, address, kind, last_heard) = match (member, departed) {
        (Some(member), _) => {
            let state = match member.state {
                NodeState::Suspect => HostState::Suspect,
                _ => HostState::Alive,
            };
            let now = Timestamp::from(SystemTime::now());
            let last_heard = member.silent_since.map(|at| now.minus(at.elapsed()));
            (
                state,
                Some(member.addr),
                meta.as_ref().map(|meta| meta.kind),
                last_heard,
            )
        }
        (None, Some(host)) => {
            let state = match host.departure {
                DepartureKind::Dead => HostState::Dead,
                DepartureKind::Left => HostState::Left,
            };
            (state, Some(host.address), host.kind, host.last_heard)
        }
        (None, None) if snapshot.members.contains_key(name) => (HostState::Alive, None, None, None),
        (None, None) => (
            host_state_from_records(records),
            None,
            Some(MemberImplementation::Foreign),
            None,
        ),
    };
    let kind = match kind {
        Some(MemberImplementation::Ours) => HostKind::Sidecar,
        Some(MemberImplementation::Go) => HostKind::GoSidecar,
        Some(MemberImplementation::Foreign) => HostKind::Foreign,
        None => HostKind::Unknown,
    };
    let version = meta.as_ref().and_then(|meta| meta.version);
    let version = version.unwrap_or_default();
    let fingerprint = meta.and_then(|meta| meta.host_key);
    let down = departed.map(|host| &*host.instances).unwrap_or_default();
    let unrecorded = down.iter();
    let unrecorded = unrecorded.filter(|instance| {
        snapshot
            .instance_by_host_and_id(name, &instance.id)
            .is_none()
    });
    let instances = records.into_iter().flat_map(HostRecords::instances);
    let place = snapshot.localities.get(name);
    let if_set = |time: Timestamp| (time > Timestamp::EPOCH).then_some(time);
    let last_updated = records.and_then(|records| if_set(records.last_updated));
    Host {
        name: name.to_owned(),
        address: address.map(|address| address.to_string()),
        own: *name == *snapshot.hostname,
        state,
        kind,
        agent_version: version.number.to_owned(),
        agent_commit: version.commit.to_owned(),
        fingerprint: fingerprint.map(|key| key.to_string()).unwrap_or_default(),
        zone: place.map_or("", |place| &place.zone).to_owned(),
        region: place.map_or("", |place| &place.region).to_owned(),
        last_heard: last_heard.map(|time| time.to_string()),
        last_updated: last_updated.map(|time| time.to_string()),
        last_changed: records.and_then(|records| if_set(records.last_changed)),
        instances: InstanceCounts::from_instances(snapshot, instances.chain(unrecorded)),
        down_instances: down.iter().map(|instance| instance.id.clone()).collect(),
    }
}

/// Derives the state of a host that is not a gossip member and appears only in instance records.
fn host_state_from_records(records: Option<&HostRecords>) -> HostState {
    match records {
        // The host runs no agent, but other hosts announce live instances on it.
        Some(records) if records.live_records().next().is_some() => HostState::Alive,
        // The host counts as having left if it announced the removal of each of its instances
        // itself. If this agent had to infer a removal, the host counts as dead.
        Some(records) if records.records_as_announced().count() == records.instances().len() => {
            HostState::Left
        }
        _ => HostState::Dead,
    }
}
