//! Enforces the per-host limits on instances and ports. [`crate::host_limits`] describes the rules.

use std::sync::Arc;

use super::{CatalogInstanceChange, CatalogState, Moment, host_update::HostRecordsUpdate};
use crate::{
    HostLoad, HostRecords, INSTANCES_PER_HOST_MAX, InstanceRecord,
    entry::{HostMembership, RecordEntry},
    host_limits::{find_port_limit_cutoff, port_retention_sort_key},
};

impl CatalogState {
    /// Brings every host within its limits on instances and ports. Ports that were hidden because
    /// of the limit are shown again if they now fit. The task that owns the state calls this before
    /// it publishes a snapshot. Only hosts that have reached a limit are visited.
    pub fn enforce_per_host_limits(&mut self, now: Moment) -> Vec<CatalogInstanceChange> {
        let mut changes = Vec::new();
        for name in std::mem::take(&mut self.hosts_at_limit) {
            let Some(host) = self.view.hosts.get(&name) else {
                continue;
            };
            let membership = self.host_membership(&name);
            // Drop surplus instances only from other hosts, never from the local one. Skip a host
            // that is down, so that its return does not change which of its ports the port limit
            // hides.
            let has_surplus =
                host.load.instances > INSTANCES_PER_HOST_MAX && name != self.view.hostname;
            if membership == HostMembership::Down || !(has_surplus || host.needs_port_limit_check) {
                self.hosts_at_limit
                    .extend(host.is_at_limit().then_some(name));
                continue;
            }
            changes.extend(self.update_host_records(
                &name,
                (membership, membership),
                now.wall,
                |update| {
                    if has_surplus {
                        update.drop_excess_instances();
                    }
                    update.recompute_hidden_ports();
                },
            ));
        }
        changes
    }

    /// Hosts that have too many ports, or have reached the instance limit.
    pub fn hosts_at_limit(&self) -> impl Iterator<Item = (&str, HostLoad)> {
        let hosts = self.hosts_at_limit.iter();
        let hosts = hosts.filter_map(|name| self.view.hosts.get(name));
        let loads = hosts.map(|host| (&*host.name, host.load));
        loads.filter(|(_, load)| load.is_at_instance_limit() || !load.has_capacity_for_ports(0))
    }
}

impl HostRecords {
    /// Whether the host has reached its instance or port limit, or snapshots still hide some of its
    /// ports because of the port limit.
    pub(super) fn is_at_limit(&self) -> bool {
        self.load.is_at_instance_limit()
            || !self.load.has_capacity_for_ports(0)
            || self.first_over_port_limit.is_some()
    }

    /// Whether this record's ports must be hidden because the host exceeds its port limit.
    pub(super) fn is_over_port_limit(&self, record: &InstanceRecord) -> bool {
        let cut = self.first_over_port_limit.as_deref();
        cut.is_some_and(|cut| port_retention_sort_key(record) >= port_retention_sort_key(cut))
    }

    /// Whether the host is at its instance limit, and `record` has a higher ID than all its live
    /// records. The highest IDs are dropped first, so storing `record` would be pointless.
    pub(super) fn would_drop_at_instance_limit(&self, record: &InstanceRecord) -> bool {
        let is_beyond = |last: &Arc<str>| **last < *record.id;
        self.load.is_at_instance_limit()
            && !record.is_tombstone()
            && self.highest_live_instance_id().is_some_and(is_beyond)
    }

    fn highest_live_instance_id(&self) -> Option<&Arc<str>> {
        let mut entries = self.entries.iter().rev();
        let (id, _) = entries.find(|(_, entry)| entry.live_record().is_some())?;
        Some(id)
    }

    /// Updates the host's instance and port counts for a changed entry. Snapshots hide the ports of
    /// some instances if a host exceeds its port limit, so this also notes whether those instances
    /// must be chosen again.
    pub(super) fn update_load(&mut self, old: Option<&RecordEntry>, new: Option<&RecordEntry>) {
        let [old, new] = [old, new].map(|entry| entry?.live_record().map(AsRef::as_ref));
        if old.map(port_retention_sort_key) == new.map(port_retention_sort_key) {
            return;
        }
        if let Some(old) = old {
            self.load.remove_instance(old.port_list().len());
        }
        if let Some(new) = new {
            self.load.add_instance(new.port_list().len());
        }
        let mut ranks = old.into_iter().chain(new).map(port_retention_sort_key);
        self.needs_port_limit_check |= match &self.first_over_port_limit {
            Some(cut) => ranks.any(|changed| changed <= port_retention_sort_key(cut)),
            None => !self.load.has_capacity_for_ports(0),
        };
    }
}

impl HostRecordsUpdate<'_> {
    fn drop_excess_instances(&mut self) {
        while self.host.load.instances > INSTANCES_PER_HOST_MAX
            && let Some(id) = self.host.highest_live_instance_id().cloned()
        {
            self.forget_record(&id);
        }
    }

    /// Recomputes which instances appear without ports because the host exceeds its port limit.
    /// Visits all records.
    fn recompute_hidden_ports(&mut self) {
        let entries = self.host.entries.clone();
        let live = entries.values().filter_map(RecordEntry::live_record);
        self.host.first_over_port_limit = find_port_limit_cutoff(live.collect()).cloned();
        self.host.needs_port_limit_check = false;
        for (id, old) in &entries {
            let hides_ports = self.host.is_over_port_limit(&old.record);
            if old.live_record().is_some() && old.has_hidden_ports() != hides_ports {
                self.store_entry(id, Some(old), old.with_ports_hidden(hides_ports));
            }
        }
    }
}
