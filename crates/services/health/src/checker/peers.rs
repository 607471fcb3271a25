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

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use catalog::{InstanceDiff, InstanceRecord, Snapshot, Status};

use super::{HealthChecker, MonitoredInstance};
use crate::LocalInstanceUpdate;

/// The monitored instances by service name. A change in the catalog must not cost more because this
/// host checks thousands of instances.
#[derive(Default)]
pub(super) struct LocalServices(HashMap<String, LocalService>);

#[derive(Default)]
struct LocalService {
    ids: BTreeSet<String>,
    /// Those that failed with a flap penalty or in a grace period, as of their last result.
    failing: BTreeSet<String>,
}

impl LocalServices {
    pub(super) fn insert(&mut self, monitored: &MonitoredInstance) {
        let service = self.0.entry(monitored.record.name.clone()).or_default();
        service.ids.insert(monitored.record.id.clone());
        self.note_result(monitored);
    }

    pub(super) fn note_result(&mut self, monitored: &MonitoredInstance) {
        let MonitoredInstance {
            record,
            state,
            grace,
            ..
        } = monitored;
        if let Some(service) = self.0.get_mut(&record.name) {
            if state.is_failing() && (state.has_flap_penalty() || grace.ends_at().is_some()) {
                service.failing.insert(record.id.clone());
            } else {
                service.failing.remove(&record.id);
            }
        }
    }

    pub(super) fn remove(&mut self, monitored: &MonitoredInstance) {
        let InstanceRecord { name, id, .. } = &monitored.record;
        if let Some(service) = self.0.get_mut(name) {
            service.ids.remove(id);
            service.failing.remove(id);
            if service.ids.is_empty() {
                self.0.remove(name);
            }
        }
    }
}

/// The other instances of its service that an instance may replace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Takeover {
    OfLate,
    OfAny,
}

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
        for (name, changes) in by_service {
            let Some(service) = self.services.0.get(name) else {
                continue;
            };
            // Of two instances, at least one is a peer.
            let [of_late, of_any] = [Takeover::OfLate, Takeover::OfAny].map(|kind| {
                let takers = changes
                    .iter()
                    .filter(|change| takeover(change) == Some(kind));
                Vec::from_iter(takers.filter_map(|change| change.after).take(2))
            });
            let all_failed = LazyCell::new(|| have_all_instances_failed(&self.catalog, name));
            for id in if of_any.is_empty() {
                &service.failing
            } else {
                &service.ids
            } {
                let Some(monitored) = self.monitored.get_mut(id) else {
                    continue;
                };
                if monitored.state.is_failing() && monitored.state.has_flap_penalty() && *all_failed
                {
                    monitored.state.clear_flap_penalty();
                }
                let mut takers = of_any
                    .iter()
                    .chain(of_late.iter().filter(|_| monitored.is_late()));
                if takers.any(|other| is_peer(other, &monitored.record)) {
                    updates.extend(monitored.end_grace_period());
                }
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

/// Returns the takeover of which this change of an instance's status is a sign, if any.
fn takeover(change: &InstanceDiff<'_>) -> Option<Takeover> {
    let after = change.after?;
    match change.before {
        // It has had the traffic of the late ones, and shows no sign of a common peak.
        Some(before) if before.is_alive() => (!after.is_late()).then_some(Takeover::OfLate),
        _ if !after.is_alive() => may_be_standby(after).then_some(Takeover::OfLate),
        // It has served all along.
        Some(before) if before.is_late() => None,
        // A standby may be promoted before the first check of the primary has timed out.
        Some(before) if before.status == Status::Unhealthy => Some(Takeover::OfAny),
        // A new instance beside a healthy one only adds capacity.
        _ => Some(Takeover::OfLate),
    }
}
