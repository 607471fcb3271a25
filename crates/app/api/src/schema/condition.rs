//! The rule by which the CLI and the web UI show a service as down. No I/O.
//!
//! The metrics and the API's older `state` field use a simpler rule. This one differs from it in
//! two ways:
//!
//! - It ignores instances that no client can reach. These are containers without Sidecar labels,
//!   and instances of a stateful service that are not on its home (the host that holds its data).
//! - It counts a stopped service as down if the service still has callers.

use std::{collections::BTreeSet, sync::Arc};

use catalog::{Homes, Service, Snapshot};

use super::{InstanceCounts, ServiceCondition, ServiceState, ServiceSummary};

/// The cluster-wide state against which each service's condition is evaluated.
#[derive(Debug)]
pub(crate) struct ServiceConditionInputs<'a> {
    pub(super) snapshot: &'a Snapshot,
    pub(super) homes: &'a Homes,
    /// The services, as (project, service) pairs, that a running container of the same project may
    /// call.
    ///
    /// They are derived from the Compose file, because the traffic statistics miss these callers.
    /// While a service is down, its clients wait at its stand-in container, where no proxy counts
    /// them.
    called: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> ServiceConditionInputs<'a> {
    pub(crate) fn new(snapshot: &'a Snapshot, homes: &'a Homes) -> Self {
        let mut called = BTreeSet::new();
        for record in snapshot.services().filter(|record| !record.is_tombstone()) {
            if let Some(project) = record.compose_project_name() {
                for service in record.tags.compose_service_names() {
                    called.insert((project, service));
                }
            }
        }
        Self {
            snapshot,
            homes,
            called,
        }
    }

    /// Whether a running container of the same project may call this instance's service, even if
    /// the instance itself is removed.
    fn has_potential_callers_in_project(&self, record: &Service) -> bool {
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
    pub(crate) fn from_instances(
        instances: &[&Arc<Service>],
        context: &ServiceConditionInputs<'_>,
        has_failing_calls: bool,
    ) -> Self {
        // Find out whether the service's containers have Sidecar labels. A container without them
        // can be recognised in the catalog: its service is named after its image, and it has no
        // service port.
        let is_labelled = |record: &&Arc<Service>| {
            let mut ports = record.port_list().iter();
            record.name != record.image || ports.any(|port| port.service_port > 0)
        };
        let usable = instances.iter().copied();
        let usable = usable.filter(|record| !context.homes.is_data_instance_away_from_home(record));
        let counts = InstanceCounts::from_instances(context.snapshot, usable);
        let is_called = has_failing_calls
            || instances
                .iter()
                .any(|record| context.has_potential_callers_in_project(record));
        Self::from_counts(counts, instances.iter().any(is_labelled), is_called)
    }

    fn from_counts(counts: InstanceCounts, is_labelled: bool, is_called: bool) -> Self {
        let should_run = is_labelled || counts.unhealthy > 0;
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
    /// Returns the service's condition. Agents before 0.5.0 do not send one, so it is then derived
    /// from the instance counts. That derivation needs to know whether the service has Sidecar
    /// labels, and assumes that it does if it has ports.
    pub fn condition(&self) -> ServiceCondition {
        let has_ports = !(self.service_ports.is_empty() && self.named_ports.is_empty());
        self.condition
            .unwrap_or_else(|| ServiceCondition::from_counts(self.instances, has_ports, false))
    }

    /// Returns whether the service is shown as down.
    pub fn is_down(&self) -> bool {
        self.condition() == ServiceCondition::Down
    }
}
