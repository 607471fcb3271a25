//! The services that have a stand-in on this host, with the state of their ports. Stand-ins of one
//! service share that state.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Instant,
};

use catalog::ProxyMode;
use routes::{PortKey, ProjectRoutesByService, ProjectServiceRoutes, Route, ScrapeTargets};
use tokio::sync::{Notify, watch};

use crate::{
    builtin::{
        ListenState, PortStatus, StandInStatus, balance::PoolContext, served_port::ServedPort,
    },
    lock,
};

#[derive(Debug, Default)]
pub(super) struct StandInServices {
    /// The current routes of all services of Compose projects. They are changed only while
    /// `by_name` is locked, so that a port created at the same moment cannot get an outdated route.
    routes_tx: watch::Sender<Arc<ProjectRoutesByService>>,
    scrapes_tx: watch::Sender<Arc<ScrapeTargets>>,
    by_name: Mutex<BTreeMap<String, StandInService>>,
    pools: Arc<PoolContext>,
}

#[derive(Debug, Default)]
struct StandInService {
    stand_ins: usize,
    /// Other services that clients reach under the same network name as this one: see
    /// `Message::Hello`.
    partners: Vec<String>,
    interruption: Arc<Notify>,
    ports: Vec<(PortKey, Arc<ServedPort>)>,
}

/// Guard that keeps one stand-in registered for its service until it is dropped.
#[derive(Debug)]
pub(super) struct StandInRegistration {
    services: Arc<StandInServices>,
    pub(super) name: String,
    /// When notified, closes the connections through all stand-ins of the service.
    pub(super) interruption: Arc<Notify>,
    pub(super) routes_rx: watch::Receiver<Arc<ProjectRoutesByService>>,
    pub(super) scrapes_rx: watch::Receiver<Arc<ScrapeTargets>>,
}

impl StandInServices {
    pub(super) fn new(pools: Arc<PoolContext>) -> Self {
        Self {
            pools,
            ..Self::default()
        }
    }

    pub(super) fn apply_routes(&self, routes: &Arc<ProjectRoutesByService>) {
        let by_name = lock(&self.by_name);
        let before = self.routes_tx.borrow().clone();
        if before == *routes {
            return;
        }
        for (name, service) in by_name.iter() {
            if before.get(name) != routes.get(name) {
                for (key, port) in &service.ports {
                    apply_service_route(routes, name, *key, port);
                }
            }
        }
        self.routes_tx.send_replace(routes.clone());
    }

    pub(super) fn apply_scrape_targets(&self, scrapes: &Arc<ScrapeTargets>) {
        if *self.scrapes_tx.borrow() != *scrapes {
            self.scrapes_tx.send_replace(scrapes.clone());
        }
    }

    /// Returns whether the routes contain any service that belongs to a Compose project.
    pub(super) fn has_project_routes(&self) -> bool {
        !self.routes_tx.borrow().is_empty()
    }

    pub(super) fn register_stand_in(
        self: Arc<Self>,
        name: String,
        partners: Vec<String>,
    ) -> StandInRegistration {
        let interruption = {
            let mut by_name = lock(&self.by_name);
            let service = by_name.entry(name.clone()).or_default();
            service.stand_ins += 1;
            // `partners` lists the other services that have this service's name in a Docker
            // network. A stand-in that was created earlier may not list them, so do not replace the
            // known list with an empty one.
            if !partners.is_empty() {
                service.partners = partners;
            }
            service.interruption.clone()
        };
        StandInRegistration {
            interruption,
            routes_rx: self.routes_tx.subscribe(),
            scrapes_rx: self.scrapes_tx.subscribe(),
            services: self,
            name,
        }
    }

    pub(super) fn ports(&self) -> Vec<Arc<ServedPort>> {
        let by_name = lock(&self.by_name);
        let ports = by_name.values().flat_map(|service| &service.ports);
        ports.map(|(_, port)| port.clone()).collect()
    }

    pub(super) fn descriptor_count(&self) -> usize {
        let by_name = lock(&self.by_name);
        // Each stand-in takes two more descriptors: its control connection and its Prometheus
        // scrape port.
        by_name
            .values()
            .map(|service| service.stand_ins * (2 + service.ports.len()))
            .sum()
    }

    pub(super) fn status(&self, now: Instant) -> Vec<StandInStatus> {
        let port_status = |(key, port): &(PortKey, Arc<ServedPort>)| {
            (
                *key,
                PortStatus {
                    listen: ListenState::Listening,
                    ..port.status(now)
                },
            )
        };
        let by_name = lock(&self.by_name);
        let services = by_name.iter().map(|(name, service)| StandInStatus {
            service: name.clone(),
            ports: service.ports.iter().map(port_status).collect(),
        });
        services.collect()
    }
}

impl StandInRegistration {
    /// Returns whether `serves` is true for any other service that has the same name as this one in
    /// a Docker network. Each service lists such services in its `partners`. The lists of both
    /// services are checked, since a stand-in may not list a service that was added after it.
    pub(super) fn any_same_name_service(
        &self,
        routes: &ProjectRoutesByService,
        serves: &dyn Fn(&ProjectServiceRoutes) -> bool,
    ) -> bool {
        let by_name = lock(&self.services.by_name);
        let own = by_name.get(&self.name);
        by_name.iter().any(|(name, other)| {
            let is_partner = other.partners.contains(&self.name)
                || own.is_some_and(|own| own.partners.contains(name));
            is_partner && routes.get(name).is_some_and(|other| serves(other))
        })
    }

    /// Removes the service's ports that have neither a socket nor a connection. Such ports would
    /// otherwise accumulate, since a service may listen on a different port after each start.
    pub(super) fn remove_unused_ports(&self) {
        let mut by_name = lock(&self.services.by_name);
        let Some(service) = by_name.get_mut(&self.name) else {
            return;
        };
        for (_, port) in service
            .ports
            .extract_if(.., |(_, port)| Arc::strong_count(port) == 1)
        {
            port.close_permanently();
        }
    }

    /// Returns the state of a port of the service, and creates it if needed. Route updates are
    /// applied to it from now on.
    pub(super) fn get_or_create_port(&self, key: PortKey) -> Arc<ServedPort> {
        let mut by_name = lock(&self.services.by_name);
        let ports = &mut by_name.entry(self.name.clone()).or_default().ports;
        if let Some((_, port)) = ports.iter().find(|(other, _)| *other == key) {
            return port.clone();
        }
        // Use the loopback address as a placeholder, since the real socket is in another network
        // namespace. With the unspecified address, loop detection would reject connections to
        // endpoints on this host.
        let address = (Ipv4Addr::LOCALHOST, key.1).into();
        let port = Arc::new(ServedPort::new(address, self.services.pools.clone()));
        apply_service_route(&self.routes_rx.borrow(), &self.name, key, &port);
        ports.push((key, port.clone()));
        port
    }
}

impl Drop for StandInRegistration {
    fn drop(&mut self) {
        let mut by_name = lock(&self.services.by_name);
        let Some(service) = by_name.get_mut(&self.name) else {
            return;
        };
        service.stand_ins -= 1;
        if service.stand_ins == 0 {
            for (_, port) in &service.ports {
                port.close_permanently();
            }
            by_name.remove(&self.name);
        }
    }
}

/// Applies the route of the service `name` to a port. If the service has no route for that port,
/// applies a route without endpoints.
fn apply_service_route(
    routes: &ProjectRoutesByService,
    name: &str,
    key: PortKey,
    port: &ServedPort,
) {
    let route = match routes.get(name).and_then(|service| service.route(key)) {
        Some(route) => route,
        None => &Route {
            service: name.to_owned(),
            mode: ProxyMode::Tcp,
            ..Route::default()
        },
    };
    port.apply_route(route);
}
