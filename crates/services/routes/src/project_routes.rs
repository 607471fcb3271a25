//! Routes to the services of multi-host Compose projects. Clients reach such a service by name,
//! through a stand-in: a local container that forwards to it.
//!
//! Each port belongs to one service, so services never compete for a port. There is no choice of
//! proxy either: only the built-in proxy serves these routes.
//!
//! With plain Compose, a failing `healthcheck` does not block traffic. As a result, many broken
//! health checks go unnoticed. Also, the checks of clustered services only pass once the members
//! can reach each other. While no instance is healthy, traffic therefore goes to the unhealthy
//! instances that are marked as [fallbacks](catalog::Tags::is_last_resort). Their
//! status and the service's availability do not change, so anything that waits for health keeps
//! waiting.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use catalog::{InstanceRecord, Protocol, Status};
use serde::{Deserialize, Serialize};

use super::{PortKey, Route};

/// The routes of each project service that has an instance, keyed by names such as `shop/db`.
pub type ProjectRoutesByService = BTreeMap<String, Arc<ProjectServiceRoutes>>;

/// Routes to one service of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectServiceRoutes {
    /// The service's availability. Set even for a service without ports, since others may depend on
    /// it.
    pub availability: ServiceAvailability,
    /// The route for each container port, sorted by port. Routes without an endpoint are included,
    /// whatever their proxy mode.
    pub ports: Vec<(PortKey, Route)>,
    /// The ports on which all endpoints refuse connections.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<PortKey>,
    /// The host whose stateful instances get the traffic: the recorded home, or else the host of
    /// the oldest one. `None` if there is no stateful instance. Not serialised, as proxies get it
    /// from the routes.
    #[serde(skip)]
    pub home: Option<String>,
    /// Hosts with a stateful instance that is routed. Not serialised, as proxies do not need it.
    #[serde(skip)]
    pub data_hosts: BTreeSet<String>,
    /// Hosts with an instance that gets traffic although it is not healthy, because the service has
    /// no healthy one.
    #[serde(skip)]
    pub fallback_hosts: BTreeSet<String>,
    /// Hosts whose instances force a route into tcp mode, although other instances use http.
    #[serde(skip)]
    pub tcp_hosts: BTreeSet<String>,
}

/// Whether this host can reach a healthy instance of a service. With several instances, the best
/// state among them applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceAvailability {
    /// This host reaches no healthy instance.
    #[default]
    Down,
    /// The check of an instance has no result yet.
    Starting,
    /// This host reaches a healthy instance.
    Routed,
}

impl ServiceAvailability {
    pub(super) fn from_instance(instance: &InstanceRecord) -> Self {
        match instance.status {
            Status::Alive => Self::Routed,
            Status::Unknown => Self::Starting,
            Status::Unhealthy | Status::Draining | Status::Tombstone => Self::Down,
        }
    }
}

/// Whether a service's traffic goes to its fallbacks: instances that are late, or whose Docker
/// health check is not passing. That happens when no instance is alive. A service with
/// `SidecarBackup` or `OnUnhealthy=close` never uses fallbacks, because its health check selects
/// the primary instance.
pub(super) fn should_use_fallbacks<'a>(
    mut instances: impl Iterator<Item = &'a InstanceRecord>,
) -> bool {
    !instances.any(|instance| {
        let tags = &instance.tags;
        instance.is_alive() || tags.is_backup() || tags.closes_on_failure()
    })
}

/// Whether an instance that is not healthy may still get traffic on this port: it is marked as a
/// fallback, is not draining, and does not refuse connections on the port.
pub(super) fn can_serve_as_fallback(
    instance: &InstanceRecord,
    (protocol, number): PortKey,
) -> bool {
    instance.tags.is_last_resort()
        && matches!(instance.status, Status::Unknown | Status::Unhealthy)
        && (protocol == Protocol::Udp || !instance.tags.is_non_listening_port(number))
}

impl ProjectServiceRoutes {
    /// Whether the port has an endpoint that is not known to refuse connections.
    pub fn has_accepting_endpoint(&self, port: PortKey) -> bool {
        self.route(port)
            .is_some_and(|route| !route.has_no_endpoints())
            && !self.refused.contains(&port)
    }

    /// Returns the route of a port.
    pub fn route(&self, port: PortKey) -> Option<&Route> {
        let (_, route) = self.ports.iter().find(|(key, _)| *key == port)?;
        Some(route)
    }
}
