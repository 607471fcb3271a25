//! Reacts to the other instances of a service, on this host and on others.
//!
//! Instances that fail together have a common cause, such as their database. They lose their flap
//! penalty: damping would keep all but one away after that cause has gone, and overload the last.
//!
//! An instance that another one has replaced loses its [grace period](crate::timeout_grace). It may
//! be a former primary, whose writes would be lost. A promotion comes before the standby's next
//! check, so an instance beside a standby has no grace period at all. Nor has any instance between
//! the loss of a member and its next passed check: this host may be the one that is cut off, and a
//! standby may start where it cannot see it.

use std::{collections::BTreeMap, sync::Arc};

use catalog::{InstanceDiff, InstanceRecord, Snapshot, Status};

use super::{HealthChecker, MonitoredInstance};
use crate::LocalInstanceUpdate;

impl<P> HealthChecker<P> {
    /// Applies the changes of status since the previous snapshot of the catalog.
    pub(super) fn handle_catalog_change(
        &mut self,
        catalog: Arc<Snapshot>,
    ) -> Vec<LocalInstanceUpdate> {
        let older = std::mem::replace(&mut self.catalog, catalog);
        let mut updates = Vec::new();
        if has_lost_member(&older, &self.catalog) {
            let all = self.monitored.values_mut();
            updates.extend(all.filter_map(MonitoredInstance::end_grace_period));
        }
        let mut by_service = BTreeMap::<&str, Vec<InstanceDiff<'_>>>::new();
        for change in self.catalog.changes_since(&older) {
            if let Some(after) = change.after
                && change
                    .before
                    .is_none_or(|before| before.status != after.status)
            {
                by_service.entry(&after.name).or_default().push(change);
            }
        }
        if by_service.is_empty() {
            return updates;
        }
        let mut all_failed = BTreeMap::new();
        for monitored in self.monitored.values_mut() {
            let Some((&name, changes)) = by_service.get_key_value(&*monitored.record.name) else {
                continue;
            };
            if monitored.state.is_failing()
                && monitored.state.has_flap_penalty()
                && *all_failed
                    .entry(name)
                    .or_insert_with(|| have_all_instances_failed(&self.catalog, name))
            {
                monitored.state.clear_flap_penalty();
            }
            let was_late = monitored.is_late();
            if changes
                .iter()
                .any(|change| is_takeover(change, &monitored.record, was_late))
            {
                updates.extend(monitored.end_grace_period());
            }
        }
        updates
    }
}

impl MonitoredInstance {
    /// Returns an update if the instance was late.
    fn end_grace_period(&mut self) -> Option<LocalInstanceUpdate> {
        let was_late = self.is_late();
        self.grace.end();
        was_late.then(|| self.to_local_instance_update())
    }
}

/// Whether a member of the `older` catalog has died since.
fn has_lost_member(older: &Snapshot, catalog: &Snapshot) -> bool {
    let mut departed = catalog.departed.iter();
    !catalog.departed.ptr_eq(&older.departed)
        && departed.any(|(name, host)| host.is_dead() && older.members.contains_key(name))
}

/// Whether the service of `own` has an instance that may be its standby.
pub(super) fn has_standby(catalog: &Snapshot, own: &InstanceRecord) -> bool {
    catalog
        .instances()
        .any(|other| is_peer(other, own) && may_be_standby(other))
}

/// Whether the instance fails its check as a standby does, rather than by the timeouts of a peak.
fn may_be_standby(instance: &InstanceRecord) -> bool {
    instance.status == Status::Unhealthy && !instance.is_late()
}

fn is_peer(other: &InstanceRecord, own: &InstanceRecord) -> bool {
    other.name == own.name && (&other.hostname, &other.id) != (&own.hostname, &own.id)
}

/// Whether several instances of the service `name` are unhealthy, and none is alive.
fn have_all_instances_failed(catalog: &Snapshot, name: &str) -> bool {
    let mut unhealthy = 0;
    for instance in catalog.instances().filter(|instance| instance.name == name) {
        match instance.status {
            Status::Alive => return false,
            Status::Unhealthy => unhealthy += 1,
            Status::Unknown | Status::Draining | Status::Tombstone => {}
        }
    }
    unhealthy > 1
}

/// Whether this change of another instance's status shows that it may replace `own`.
fn is_takeover(change: &InstanceDiff<'_>, own: &InstanceRecord, is_own_late: bool) -> bool {
    let Some(after) = change.after.filter(|after| is_peer(after, own)) else {
        return false;
    };
    match change.before {
        // It has had the traffic of `own`, and shows no sign of a common peak.
        Some(before) if before.is_alive() => is_own_late && !after.is_late(),
        _ if !after.is_alive() => is_own_late && may_be_standby(after),
        // It has served all along.
        Some(before) if before.is_late() => false,
        // A standby may be promoted before the first check of the primary has timed out.
        Some(before) if before.status == Status::Unhealthy => true,
        // A new instance beside a healthy one only adds capacity.
        _ => is_own_late,
    }
}
