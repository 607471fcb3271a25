//! Computes the updates that a member sends to one guest: what has changed since the last update,
//! limited to the services that the guest's invitation allows. Pure.

use std::{collections::BTreeMap, sync::Arc};

use catalog::{
    DepartedHost, Homes, HostDeathGraceStage, InstanceRecord, LocalHost, Snapshot, json,
};

use memberlist::Member;
use serde_json::value::RawValue;

use crate::messages::{ClusterStateDelta, DeadHostInGracePeriod, GuestInvitationInfo, MemberEntry};

/// Tracks the state last sent to a guest. The data is shared with the agent and with other guests'
/// encoders.
#[derive(Debug)]
pub(crate) struct DeltaEncoder {
    invitation: GuestInvitationInfo,
    has_begun: bool,
    catalog: Arc<Snapshot>,
    members: Arc<Vec<Member>>,
    dead: Vec<DepartedHost>,
    expelled_count: usize,
    homes: Arc<Homes>,
}

impl DeltaEncoder {
    pub(crate) fn new(invitation: GuestInvitationInfo) -> Self {
        Self {
            invitation,
            has_begun: false,
            catalog: Arc::new(Snapshot::empty("", "")),
            members: Arc::default(),
            dead: Vec::new(),
            expelled_count: 0,
            homes: Arc::default(),
        }
    }

    /// Returns the update since the last call. Assumes that the set of expelled hosts in `host`
    /// only grows.
    pub(crate) fn next_update(
        &mut self,
        catalog: &Arc<Snapshot>,
        members: &Arc<Vec<Member>>,
        host: &LocalHost,
    ) -> ClusterStateDelta {
        let expelled = &host.tunnel_trust.expelled;
        let mut update = ClusterStateDelta {
            invitation: (!self.has_begun).then(|| self.invitation.clone()),
            expelled: (expelled.len() != self.expelled_count).then(|| expelled.clone()),
            ..ClusterStateDelta::default()
        };
        self.has_begun = true;
        self.expelled_count = expelled.len();
        if self.homes != host.homes {
            // Only services of Compose projects have a data home (a host that holds their data).
            let is_allowed = |service: &str| self.invitation.only.allows_service(service, true);
            update.homes = Some(host.homes.filtered_by_service(is_allowed));
            self.homes = host.homes.clone();
        }
        if !Arc::ptr_eq(&self.members, members) {
            add_member_changes(&mut update, &self.members, members);
            self.members = members.clone();
        }
        if !self.catalog.departed.ptr_eq(&catalog.departed) {
            let dead = self.dead_hosts(catalog);
            update.dead = (dead != self.dead).then(|| dead.clone());
            self.dead = dead;
        }
        if self.catalog.silent != catalog.silent {
            update.silent = Some(self.hosts_in_grace_period(catalog));
        }
        if !Arc::ptr_eq(&self.catalog, catalog) {
            self.add_record_changes(&mut update, catalog);
            self.catalog = catalog.clone();
        }
        update
    }

    fn is_visible_to_guest(&self, record: &InstanceRecord) -> bool {
        self.invitation.only.allows_instance(record)
    }

    /// Returns a record without the names of other services that the guest may not see.
    fn redact_record(&self, record: &InstanceRecord) -> InstanceRecord {
        let mut visible = record.clone();
        if record
            .compose_project_name()
            .is_some_and(|project| !self.invitation.only.includes_name(project))
        {
            visible.tags.clear_compose_services();
        }
        visible
    }

    fn add_record_changes(&self, update: &mut ClusterStateDelta, catalog: &Snapshot) {
        for difference in catalog.changes_since(&self.catalog) {
            // Filter the old and the new record separately, because a static instance may keep its
            // ID while its service name changes.
            let before = difference
                .before
                .filter(|record| self.is_visible_to_guest(record));
            let after = difference
                .after
                .filter(|record| self.is_visible_to_guest(record));
            match (before, after) {
                (Some(before), Some(after)) if !after.differs_ignoring_timestamp(before) => {}
                (_, Some(after)) => update.records.extend(self.encode(after)),
                (Some(before), None) => update
                    .deleted
                    .push((before.hostname.clone(), before.id.clone())),
                (None, None) => {}
            }
        }
    }

    fn encode(&self, record: &InstanceRecord) -> Option<Box<RawValue>> {
        RawValue::from_string(json::encode_record(&self.redact_record(record))).ok()
    }

    fn hosts_in_grace_period(&self, catalog: &Snapshot) -> Vec<DeadHostInGracePeriod> {
        let hosts = catalog.silent.iter().map(|(name, host)| {
            let allowed = host
                .instances
                .iter()
                .filter(|record| self.is_visible_to_guest(record));
            DeadHostInGracePeriod {
                name: name.to_string(),
                address: host.address,
                is_confirmed: host.stage == HostDeathGraceStage::Confirmed,
                records: allowed.filter_map(|record| self.encode(record)).collect(),
            }
        });
        hosts.filter(|host| !host.records.is_empty()).collect()
    }

    fn dead_hosts(&self, catalog: &Snapshot) -> Vec<DepartedHost> {
        let hosts = catalog.departed.values().map(|host| {
            let allowed = host
                .instances
                .iter()
                .filter(|record| self.is_visible_to_guest(record));
            DepartedHost {
                instances: allowed
                    .map(|record| Arc::new(self.redact_record(record)))
                    .collect(),
                ..host.without_instances()
            }
        });
        hosts.filter(|host| !host.instances.is_empty()).collect()
    }
}

fn add_member_changes(update: &mut ClusterStateDelta, before: &[Member], after: &[Member]) {
    let mut former = BTreeMap::from_iter(before.iter().map(|member| (&*member.name, member)));
    for member in after {
        let known = former.remove(&*member.name);
        if known.is_none_or(|known| known.addr != member.addr || known.meta != member.meta) {
            update.members.push(MemberEntry {
                name: member.name.clone(),
                address: member.addr,
                meta: String::from_utf8_lossy(&member.meta).into_owned(),
            });
        }
    }
    update.former_members = former.into_keys().map(str::to_owned).collect();
}
