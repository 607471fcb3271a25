//! The verdict on a service, which the CLI, the web UI and `sidecar_service_cause` show. No I/O.
//!
//! The instance gauges and the API's older `state` field only count healthy instances. This rule
//! asks whether clients are served:
//!
//! - It ignores instances that no client can reach. These are containers without Sidecar labels,
//!   and instances of a stateful service that are not on its home (the host that holds its data).
//! - A healthy instance that is left out of its routes does not serve, and a late one that is in
//!   them does.
//! - It counts a stopped service as down if the service still has callers.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use catalog::{Homes, InstanceRecord, Port, Snapshot};
use routes::{RouteExclusion, Routes, stable_instance_hash};

use super::{InstanceCounts, ServiceCondition, ServiceState, ServiceSummary};

/// The cluster-wide state against which each service's condition is evaluated.
#[derive(Debug)]
pub(crate) struct ServiceConditionInputs<'a> {
    pub(super) snapshot: &'a Snapshot,
    pub(super) homes: &'a Homes,
    pub(super) routes: &'a Routes,
    /// The exclusions that hold on every host, by host and ID of the instance.
    excluded: BTreeMap<(&'a str, &'a str), Vec<&'a RouteExclusion>>,
    /// The hashes of all routed instances. Only late instances need them.
    routed: OnceCell<BTreeSet<u64>>,
    /// The services, as (project, service) pairs, that a running container of the same project may
    /// call.
    ///
    /// They are derived from the Compose file, because the traffic statistics miss these callers.
    /// While a service is down, its clients wait at its stand-in container, where no proxy counts
    /// them.
    called: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> ServiceConditionInputs<'a> {
    pub(crate) fn new(snapshot: &'a Snapshot, routes: &'a Routes, homes: &'a Homes) -> Self {
        let mut called = BTreeSet::new();
        for record in snapshot.instances().filter(|record| !record.is_tombstone()) {
            if let Some(project) = record.compose_project_name() {
                for service in record.tags.compose_services() {
                    called.insert((project, service));
                }
            }
        }
        let mut excluded = BTreeMap::<_, Vec<_>>::new();
        for exclusion in routes
            .excluded
            .iter()
            .filter(|one| one.reason.is_cluster_wide())
        {
            let instance = (&*exclusion.hostname, &*exclusion.id);
            excluded.entry(instance).or_default().push(exclusion);
        }
        Self {
            snapshot,
            homes,
            routes,
            excluded,
            routed: OnceCell::new(),
            called,
        }
    }

    /// Returns why a healthy instance gets no traffic at some of its ports, on any host.
    pub(super) fn exclusions_of(&self, record: &'a InstanceRecord) -> &[&'a RouteExclusion] {
        let found = self.excluded.get(&(&*record.hostname, &*record.id));
        found
            .filter(|_| record.is_alive())
            .map_or(&[], Vec::as_slice)
    }

    /// Whether clients get an answer from the instance, at any of its ports.
    fn serves(&self, record: &'a InstanceRecord) -> bool {
        if record.is_late() {
            let routed = self
                .routed
                .get_or_init(|| self.routes.routed_instance_hashes());
            return routed.contains(&stable_instance_hash(&record.hostname, &record.id));
        }
        let exclusions = self.exclusions_of(record);
        let is_routed = |port: &Port| {
            let key = (port.protocol(), port.service_port);
            let is_lost = |lost: &&RouteExclusion| (Some(lost.protocol), lost.service_port) == key;
            port.is_routed_by_name() || (port.service_port > 0 && !exclusions.iter().any(is_lost))
        };
        let has_route = exclusions.is_empty()
            || (exclusions.iter().all(|lost| lost.service_port > 0)
                && record.port_list().iter().any(is_routed));
        record.is_alive() && has_route
    }

    /// Whether a running container of the same project may call this instance's service, even if
    /// the instance itself is removed.
    pub(crate) fn has_potential_callers(&self, record: &InstanceRecord) -> bool {
        let mut ports = record.port_list().iter();
        // A port that refuses connections does not indicate callers. For example, a background
        // worker inherits the exposed ports of its image without listening on them.
        ports.any(|port| port.is_routed_by_name() && !record.tags.is_non_listening_port(port.port))
            && (record.name.rsplit_once('/')).is_some_and(|name| self.called.contains(&name))
    }
}

impl ServiceCondition {
    /// Evaluates a service's condition from its `instances`. `has_failing_calls` says whether the
    /// cluster's traffic statistics show failing calls to the service.
    pub(crate) fn from_instances<'a>(
        instances: &[&'a Arc<InstanceRecord>],
        context: &ServiceConditionInputs<'a>,
        has_failing_calls: bool,
    ) -> Self {
        // Find out whether the service's containers have Sidecar labels. A container without them
        // can be recognised in the catalog: its service is named after its image, and it has no
        // service port.
        let is_labelled = |record: &&Arc<InstanceRecord>| {
            let mut ports = record.port_list().iter();
            record.name != record.image || ports.any(|port| port.service_port > 0)
        };
        let usable = instances.iter().copied();
        let usable = usable.filter(|record| !context.homes.is_away_from_home(record));
        let mut counts = InstanceCounts::from_instances(context.snapshot, usable.clone());
        // For clients, a port without a route is the same as a failed check.
        let excluded = usable
            .clone()
            .filter(|record| !context.exclusions_of(record).is_empty());
        counts.unhealthy += excluded.count() as u64;
        counts.alive = usable.filter(|record| context.serves(record)).count() as u64;
        let is_called = has_failing_calls
            || instances
                .iter()
                .any(|record| context.has_potential_callers(record));
        let should_run = instances.iter().any(is_labelled) || counts.unhealthy > 0;
        match counts.service_state() {
            ServiceState::Up if should_run && counts.unhealthy + counts.down > 0 => Self::Degraded,
            ServiceState::Up => Self::Up,
            ServiceState::Down if should_run => Self::Down,
            _ if is_called => Self::Down,
            _ => Self::Idle,
        }
    }
}

impl ServiceSummary {
    /// Returns whether the service is shown as down.
    pub fn is_down(&self) -> bool {
        self.condition == ServiceCondition::Down
    }
}
