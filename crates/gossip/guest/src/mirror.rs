//! A guest's copy of the cluster state that it has received, and the catalog snapshot built from
//! that copy. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Instant,
};

use catalog::{
    CatalogState, DepartedHost, Fingerprint, Homes, HostDeathGraceStage, InstanceRecord,
    RecordExpiryPolicy, SilentHost, Snapshot, TunnelHost, json,
};
use cluster_state::member_meta;
use memberlist::{Member, NodeState, ProtocolVersions};
use serde_json::value::RawValue;

use crate::messages::{ClusterStateDelta, DeadHostInGracePeriod, GuestInvitationInfo};

/// A guest's copy of the cluster state. It persists across connections.
#[derive(Debug)]
pub(crate) struct ClusterMirror {
    pub(crate) invitation: GuestInvitationInfo,
    pub(crate) members: BTreeMap<String, Member>,
    pub(crate) expelled: BTreeSet<Fingerprint>,
    pub(crate) homes: Arc<Homes>,
    dead: Vec<DepartedHost>,
    silent: Vec<DeadHostInGracePeriod>,
    /// The service records that the guest may see, by host name and instance ID.
    records: BTreeMap<(String, String), Arc<InstanceRecord>>,
}

impl ClusterMirror {
    pub(crate) fn new(invitation: GuestInvitationInfo) -> Self {
        Self {
            invitation,
            members: BTreeMap::new(),
            expelled: BTreeSet::new(),
            homes: Arc::default(),
            dead: Vec::new(),
            silent: Vec::new(),
            records: BTreeMap::new(),
        }
    }

    pub(crate) fn apply(&mut self, update: ClusterStateDelta) {
        let mut earlier = BTreeMap::new();
        if let Some(invitation) = update.invitation {
            self.invitation = invitation;
            self.members.clear();
            self.dead.clear();
            self.silent.clear();
            earlier = std::mem::take(&mut self.records);
        }
        for name in &update.former_members {
            self.members.remove(name);
        }
        for entry in update.members {
            let member = Member {
                name: entry.name.clone(),
                addr: entry.address,
                meta: entry.meta.into(),
                incarnation: 0,
                state: NodeState::Alive,
                versions: ProtocolVersions::SUPPORTED,
                silent_since: None,
            };
            self.members.insert(entry.name, member);
        }
        if let Some(dead) = update.dead {
            self.dead = dead;
        }
        if let Some(silent) = update.silent {
            self.silent = silent;
        }
        // Merge rather than replace: a new member may have missed an expulsion.
        self.expelled.extend(update.expelled.into_iter().flatten());
        // Merge the data homes too: a newly connected member may not know yet that a service's data
        // has moved.
        if let Some(homes) = &update.homes {
            Arc::make_mut(&mut self.homes).merge(homes);
        }
        for key in &update.deleted {
            self.records.remove(key);
        }
        for record in decode_records(&update.records) {
            let key = (record.hostname.clone(), record.id.clone());
            // Reuse an equal previous record: readers detect changes by pointer.
            let same = earlier
                .remove(&key)
                .filter(|known: &Arc<InstanceRecord>| !known.differs_ignoring_timestamp(&record));
            self.records
                .insert(key, same.unwrap_or_else(|| Arc::new(record)));
        }
    }

    /// Returns the members that serve guests.
    pub(crate) fn guest_serving_members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| serves_guests(member))
    }

    /// Returns the member with this name, if it serves guests.
    pub(crate) fn guest_serving_member(&self, name: &str) -> Option<&Member> {
        self.members
            .get(name)
            .filter(|member| serves_guests(member))
    }

    /// Whether `host` runs an instance that the guest may see.
    pub(crate) fn has_instance_on(&self, host: &str) -> bool {
        let records = self.records.range((host.to_owned(), String::new())..);
        let mut own = records.take_while(|((name, _), _)| name == host);
        own.any(|(_, record)| !record.is_tombstone())
    }

    /// Builds a catalog snapshot with this `version`. `tunnel_address_of` returns the address
    /// through which the guest tunnels to a given host's instances.
    pub(crate) fn snapshot(
        &self,
        version: u64,
        tunnel_address_of: impl Fn(&str) -> SocketAddr,
        now: Instant,
    ) -> Snapshot {
        let name = &self.invitation.name;
        // If a cluster host has the same name as the guest, give the guest a different name in the
        // snapshot. Otherwise that host's instances would count as local to the guest.
        let own_name = match self.has_instance_on(name) {
            true => format!("{name} (guest)"),
            false => name.clone(),
        };
        let mut state = CatalogState::new(&own_name, &self.invitation.cluster_name);
        for record in self.records.values() {
            state.add_copied_record(record.clone(), now);
        }
        let mut snapshot = state.snapshot().clone();
        for host in snapshot.hosts.keys() {
            let tunnels = TunnelHost {
                address: tunnel_address_of(host),
                is_private: true,
            };
            snapshot.tunnel_hosts.insert_mut(host.clone(), tunnels);
        }
        snapshot.members = Default::default();
        for name in self.members.keys() {
            snapshot
                .members
                .insert_mut(name.as_str().into(), RecordExpiryPolicy::Membership);
        }
        for host in &self.dead {
            snapshot
                .departed
                .insert_mut(host.name.as_str().into(), Arc::new(host.clone()));
        }
        for entry in &self.silent {
            let host = SilentHost {
                address: entry.address,
                instances: decode_records(&entry.records).map(Arc::new).collect(),
                stage: match entry.is_confirmed {
                    true => HostDeathGraceStage::Confirmed,
                    false => HostDeathGraceStage::Alleged,
                },
                // A placeholder: the guest does not time the grace period, because the member
                // decides when it ends.
                since: now,
            };
            Arc::make_mut(&mut snapshot.silent).insert(entry.name.as_str().into(), Arc::new(host));
        }
        (
            snapshot.version,
            snapshot.changes,
            snapshot.topology_version,
        ) = (version, version, version);
        snapshot
    }
}

/// Decodes the records, skipping any that this version cannot read.
fn decode_records(records: &[Box<RawValue>]) -> impl Iterator<Item = InstanceRecord> {
    let texts = records.iter().map(|text| text.get().as_bytes());
    texts.filter_map(|text| json::decode_record(text).ok())
}

fn serves_guests(member: &Member) -> bool {
    member_meta::host_key(&member.meta).is_some() && member_meta::accepts_tunnels(&member.meta)
}
