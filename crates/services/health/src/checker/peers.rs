//! Reacts to the other instances of a service, on this host and on others.
//!
//! Instances that fail together have a common cause, such as their database. They lose their flap
//! penalty: damping would keep all but one away after that cause has gone, and overload the last.
//!
//! An instance that another one has replaced loses its [grace period](crate::timeout_grace). It may
//! be a former primary, whose writes would be lost. So does one that is cut off from a possible
//! standby, since it would not learn of a promotion.

use std::{collections::BTreeMap, sync::Arc};

use catalog::{InstanceDiff, InstanceRecord, Snapshot, Status};

use super::HealthChecker;
use crate::LocalInstanceUpdate;

impl<P> HealthChecker<P> {
    /// Applies the changes of status since the previous snapshot of the catalog.
    pub(super) fn handle_catalog_change(
        &mut self,
        catalog: Arc<Snapshot>,
    ) -> Vec<LocalInstanceUpdate> {
        let older = std::mem::replace(&mut self.catalog, catalog);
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
        let mut updates = Vec::new();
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
            if changes.iter().any(|change| {
                is_takeover(change, &monitored.record, was_late)
                    || is_standby_cut_off(change, &self.catalog)
            }) {
                monitored.grace.end();
                updates.extend(was_late.then(|| monitored.to_local_instance_update()));
            }
        }
        updates
    }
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

/// Whether this change of another instance's status shows that it may have replaced `own`.
fn is_takeover(change: &InstanceDiff<'_>, own: &InstanceRecord, is_own_late: bool) -> bool {
    let is_other =
        |after: &&Arc<InstanceRecord>| (&after.hostname, &after.id) != (&own.hostname, &own.id);
    let Some(after) = change.after.filter(is_other) else {
        return false;
    };
    match change.before {
        // It has had the traffic of `own`, and shows no sign of a common peak.
        Some(before) if before.is_alive() => is_own_late && !after.is_late(),
        _ if !after.is_alive() => false,
        // It has served all along.
        Some(before) if before.is_late() => false,
        // A standby may be promoted before the first check of the primary has timed out.
        Some(before) if before.status == Status::Unhealthy => true,
        // A new instance beside a healthy one only adds capacity.
        _ => is_own_late,
    }
}

/// Whether the change is the loss of a host whose instance was failing its check, as a standby does.
fn is_standby_cut_off(change: &InstanceDiff<'_>, catalog: &Snapshot) -> bool {
    change
        .before
        .zip(change.after)
        .is_some_and(|(before, after)| {
            before.status == Status::Unhealthy
                && !before.is_late()
                && catalog.is_tombstoned_by_host_death(after)
        })
}
