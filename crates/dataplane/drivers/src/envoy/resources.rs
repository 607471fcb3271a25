//! xDS resources: one cluster, one set of endpoints and one listener for each service and
//! service port, all three with the name `<service>:<ServicePort>`. Pure.
//!
//! gRPC needs HTTP/2, but most other instances support only HTTP/1.1, and an Envoy cluster uses one
//! HTTP version for all requests. gRPC requests therefore get a second cluster,
//! `<service>:<ServicePort>:grpc`, with its own endpoints resource. The two clusters cannot share
//! one: Envoy would not request it a second time, and the second cluster would wait 15 s for it.
//!
//! When a port moves from Envoy to the built-in proxy, its listener is removed, but Envoy keeps
//! that listener's connections for minutes. To serve those connections, the clusters of an HTTP
//! port stay and point to the built-in proxy. Every HTTP port of the built-in proxy gets such
//! clusters, because a newly started agent does not know which ports Envoy served before.
//!
//! A resource is encoded only when its inputs change, and all streams share it. Its version is a
//! hash of its bytes, so the same content has the same version on every host and after every
//! restart.
//!
//! Most hosts never run Envoy. To save work there, resources are only counted, not encoded, until
//! an Envoy connects.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use catalog::{ProxyMode, Snapshot};
use prost::Name as _;
use proxy::is_own_listener;
use routes::{Endpoint, PortProxyPlacement, Route, Routes};
use rpds::RedBlackTreeMapSync;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    draining::DrainingEndpoints,
    encode::{self, EndpointLbSettings},
    names::{ClusterKey, grpc_cluster_name},
    service_settings::SettingsByService,
};

/// Number of resource updates whose change lists are kept. An xDS stream that is further behind has
/// to compare all resources.
const KEPT_CHANGE_SETS_MAX: usize = 64;

/// Type of an xDS resource. The variants are in the order in which new resources are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ResourceType {
    /// Envoy's `Cluster`: how to connect to a service's instances.
    #[default]
    Cluster,
    /// `ClusterLoadAssignment`: the endpoints of the service.
    Endpoints,
    /// `Listener`: the port of the service.
    Listener,
}

impl ResourceType {
    /// All types.
    pub const ALL: [Self; 3] = [Self::Cluster, Self::Endpoints, Self::Listener];

    /// Machine-readable name: `cluster`, `endpoints` or `listener`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Endpoints => "endpoints",
            Self::Listener => "listener",
        }
    }

    /// Returns the type URL.
    pub fn type_url(self) -> String {
        use envoy_types::pb::envoy::config::{
            cluster::v3::Cluster, endpoint::v3::ClusterLoadAssignment, listener::v3::Listener,
        };
        match self {
            Self::Cluster => Cluster::type_url(),
            Self::Endpoints => ClusterLoadAssignment::type_url(),
            Self::Listener => Listener::type_url(),
        }
    }

    /// Returns the type with this URL.
    pub fn from_type_url(url: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.type_url() == url)
    }

    pub(super) fn index(self) -> usize {
        self as usize
    }
}

/// An encoded resource.
#[derive(Debug, PartialEq, Eq)]
pub struct Resource {
    /// The resource's name: `<service>:<ServicePort>`, followed by `:grpc` if it is for gRPC
    /// requests only.
    pub name: Arc<str>,
    /// The resource's xDS version: a hash of `encoded`, as 16 hexadecimal digits.
    pub version: String,
    /// The serialised protobuf message, without its type URL.
    pub encoded: Vec<u8>,
}

impl Resource {
    pub(super) fn new(name: &Arc<str>, encoded: Vec<u8>) -> Self {
        Self {
            name: name.clone(),
            version: format!("{:016x}", xxh3_64(&encoded)),
            encoded,
        }
    }
}

/// The resources, by type and name, that changed in one update.
type ChangedResourceNames = Arc<Vec<(ResourceType, Arc<str>)>>;

/// All resources at one time. Cloning is cheap: consecutive versions share unchanged resources.
#[derive(Debug, Clone, Default)]
pub struct Resources {
    /// Version number, incremented with every update of the resources.
    pub version: u64,
    by_kind: [RedBlackTreeMapSync<Arc<str>, Arc<Resource>>; 3],
    /// The change lists of the latest updates, newest last.
    change_sets: VecDeque<ChangedResourceNames>,
}

impl Resources {
    /// Returns the resource with this type and name.
    pub fn get(&self, kind: ResourceType, name: &str) -> Option<&Arc<Resource>> {
        self.by_kind[kind.index()].get(name)
    }

    /// Returns all resources of a type, by name.
    pub fn all(&self, kind: ResourceType) -> impl Iterator<Item = &Arc<Resource>> {
        self.by_kind[kind.index()].values()
    }

    /// Returns the number of resources of a type.
    pub fn count(&self, kind: ResourceType) -> usize {
        self.by_kind[kind.index()].size()
    }

    /// Returns the resources that changed since version `number`; `None` if the change lists no
    /// longer reach back that far.
    pub(super) fn changed_since_version(
        &self,
        number: u64,
    ) -> Option<impl Iterator<Item = &(ResourceType, Arc<str>)>> {
        let behind = usize::try_from(self.version.checked_sub(number)?).ok()?;
        let first = self.change_sets.len().checked_sub(behind)?;
        Some(self.change_sets.range(first..).flat_map(|step| step.iter()))
    }

    /// Adds, replaces or removes resources. Returns whether anything has changed.
    pub(super) fn apply_changes(
        &mut self,
        changes: impl IntoIterator<Item = (ResourceType, Arc<str>, Option<Resource>)>,
    ) -> bool {
        let mut step = Vec::new();
        for (kind, name, resource) in changes {
            let resources = &mut self.by_kind[kind.index()];
            match resource {
                Some(resource) if resources.get(&name).map(Arc::as_ref) == Some(&resource) => {
                    continue;
                }
                Some(resource) => resources.insert_mut(name.clone(), Arc::new(resource)),
                None if !resources.remove_mut(&name) => continue,
                None => {}
            }
            step.push((kind, name));
        }
        if step.is_empty() {
            return false;
        }
        self.version += 1;
        self.change_sets.push_back(Arc::new(step));
        if self.change_sets.len() > KEPT_CHANGE_SETS_MAX {
            self.change_sets.pop_front();
        }
        true
    }
}

/// Which xDS resources exist for one service at one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ServiceResourcePresence {
    has_cluster: bool,
    has_grpc: bool,
    /// Proxy mode of the Envoy listener; `None` if there is no listener.
    listener: Option<ProxyMode>,
}

impl ServiceResourcePresence {
    fn count(self, kind: ResourceType) -> usize {
        match kind {
            ResourceType::Cluster | ResourceType::Endpoints => {
                usize::from(self.has_cluster) + usize::from(self.has_grpc)
            }
            ResourceType::Listener => usize::from(self.listener.is_some()),
        }
    }
}

/// Builds resources from routes. A change rebuilds only the affected ones.
#[derive(Debug)]
pub struct ResourceBuilder {
    bind: IpAddr,
    /// Whether the built-in proxy runs alongside Envoy and serves the ports that Envoy cannot: see
    /// [`Route::needs_builtin_proxy`].
    has_fallback: bool,
    routes: Arc<Routes>,
    draining: DrainingEndpoints,
    service_settings: Arc<SettingsByService>,
    /// Resolved address of each host name. Empty unless `ENVOY_USE_HOSTNAMES` is set.
    hosts: Arc<HashMap<String, IpAddr>>,
    /// Records which xDS resources exist for each service and port. Those without any resource have
    /// no entry.
    resource_sets: HashMap<ClusterKey, ServiceResourcePresence>,
    /// Total number of resources of each type.
    counts: [usize; 3],
    /// The encoded resources; `None` until [`Self::enable_protobuf_encoding`].
    resources: Option<Resources>,
}

impl ResourceBuilder {
    /// Creates a builder without resources. Its listeners will use the address `bind`.
    pub fn new(bind: IpAddr) -> Self {
        Self {
            bind,
            has_fallback: false,
            routes: Arc::default(),
            draining: DrainingEndpoints::default(),
            service_settings: Arc::default(),
            hosts: Arc::default(),
            resource_sets: HashMap::new(),
            counts: [0; 3],
            resources: None,
        }
    }

    /// Sets whether the built-in proxy runs alongside Envoy and serves the ports that Envoy cannot:
    /// see [`Route::needs_builtin_proxy`].
    #[must_use]
    pub fn with_builtin_fallback(self, has_fallback: bool) -> Self {
        Self {
            has_fallback,
            ..self
        }
    }

    /// Encodes all resources now, and makes later updates encode their changes too. Until this
    /// call, resources are only counted. Calling it again has no effect.
    pub fn enable_protobuf_encoding(&mut self) {
        if self.resources.is_none() {
            self.resources = Some(Resources::default());
            self.rebuild_services(self.all_service_keys());
        }
    }

    /// Returns the current resources; `None` until [`Self::enable_protobuf_encoding`] has been
    /// called.
    pub fn resources(&self) -> Option<&Resources> {
        self.resources.as_ref()
    }

    /// Returns the number of resources of a type, encoded or not.
    pub fn count(&self, kind: ResourceType) -> usize {
        self.counts[kind.index()]
    }

    /// Updates the resources from newer routes. `snapshot` is the catalog, and must be at least as
    /// new as the routes. Returns whether any resource has changed.
    pub fn update_routes(&mut self, routes: &Arc<Routes>, snapshot: &Arc<Snapshot>) -> bool {
        let mut touched = self.draining.update_from_snapshot(snapshot);
        for (port, _) in routes.by_port.changes_since(&self.routes.by_port) {
            for routes in [&self.routes, routes] {
                let route = routes.by_port.get(&port);
                touched.extend(route.map(|route| (port, route.service.clone())));
            }
        }
        self.routes = routes.clone();
        self.rebuild_services(touched)
    }

    /// Applies new per-service Envoy settings. Returns whether any resource has changed.
    pub fn update_service_settings(&mut self, service_settings: &Arc<SettingsByService>) -> bool {
        if self.service_settings == *service_settings {
            return false;
        }
        self.service_settings = service_settings.clone();
        self.rebuild_services(self.all_service_keys())
    }

    /// Sets the resolved IP address of each host name. Returns whether any resource has changed.
    pub fn set_host_addresses(&mut self, hosts: Arc<HashMap<String, IpAddr>>) -> bool {
        let differs = |endpoint: &Endpoint| {
            self.hosts.get(&endpoint.hostname) != hosts.get(&endpoint.hostname)
        };
        let routed = self.routes.by_port.iter();
        let routed = routed.filter(|(_, route)| route.instances().any(differs));
        let mut touched: BTreeSet<ClusterKey> = routed
            .map(|(port, route)| (*port, route.service.clone()))
            .collect();
        touched.extend(self.draining.keys().cloned());
        self.hosts = hosts;
        self.rebuild_services(touched)
    }

    /// Returns the host names of all instances.
    pub(super) fn instance_hostnames(&self) -> BTreeSet<&str> {
        let routed = self.routes.by_port.values();
        let routed = routed.filter(|route| !self.is_served_by_builtin(route));
        let routed = routed.flat_map(|route| route.instances());
        let all = routed.chain(self.draining.endpoints());
        all.map(|endpoint| endpoint.hostname.as_str()).collect()
    }

    fn is_served_by_builtin(&self, route: &Route) -> bool {
        self.has_fallback && route.needs_builtin_proxy()
    }

    fn all_service_keys(&self) -> BTreeSet<ClusterKey> {
        let routed = self.routes.by_port.iter();
        let routed = routed.map(|(port, route)| (*port, route.service.clone()));
        routed.chain(self.draining.keys().cloned()).collect()
    }

    fn rebuild_services(&mut self, keys: BTreeSet<ClusterKey>) -> bool {
        let mut changes = Vec::new();
        for key in keys {
            let (resource_set, endpoints) = self.decide_resources(&key);
            if self.resources.is_some() {
                changes.extend(self.encode_service_resources(&key, resource_set, &endpoints));
            }
            self.record_existing(key, resource_set);
        }
        let resources = self.resources.as_mut();
        resources.is_some_and(|resources| resources.apply_changes(changes))
    }

    /// Stores which resources a service has at a port, and updates the totals.
    fn record_existing(&mut self, key: ClusterKey, resource_set: ServiceResourcePresence) {
        let before = self.resource_sets.remove(&key).unwrap_or_default();
        for kind in ResourceType::ALL {
            self.counts[kind.index()] += resource_set.count(kind);
            self.counts[kind.index()] -= before.count(kind);
        }
        if resource_set.has_cluster {
            self.resource_sets.insert(key, resource_set);
        }
    }

    /// Decides which xDS resources should exist for one service at one port. Also returns the
    /// service's endpoints at that port.
    fn decide_resources(
        &self,
        key: &ClusterKey,
    ) -> (
        ServiceResourcePresence,
        BTreeMap<SocketAddr, EndpointLbSettings>,
    ) {
        let (port, service) = key;
        let route = self.routes.by_port.get(port);
        let route = route.filter(|route| route.service == *service);
        let builtin_route = route.filter(|route| self.is_served_by_builtin(route));
        let own_route = route.filter(|_| builtin_route.is_none());
        let endpoints = match builtin_route {
            Some(route) => self.fallback_endpoints(*port, route),
            None => self.endpoint_lb_settings(*port, route, self.draining.get(key)),
        };
        let has_cluster =
            !endpoints.is_empty() || own_route.is_some_and(|route| route.has_no_endpoints());
        // If the route is gone, keep an existing gRPC cluster: open connections of the removed
        // listener still use it.
        let has_grpc = has_cluster
            && route.map_or_else(
                || {
                    self.resource_sets
                        .get(key)
                        .is_some_and(|before| before.has_grpc)
                },
                |route| route.mode != ProxyMode::Tcp,
            );
        // If no endpoint is available, keep an HTTP listener, so that Envoy responds with 503.
        // Remove a TCP listener, so that connections are refused.
        let has_listener = |mode: &ProxyMode| {
            has_cluster
                && (*mode != ProxyMode::Tcp || endpoints.values().any(|share| !share.is_draining))
        };
        let resource_set = ServiceResourcePresence {
            has_cluster,
            has_grpc,
            listener: own_route.map(|route| route.mode).filter(has_listener),
        };
        (resource_set, endpoints)
    }

    /// Encodes the xDS resources of a service at a port. A resource that should not exist is
    /// returned as `None`, which removes it.
    fn encode_service_resources(
        &self,
        (port, service): &ClusterKey,
        resource_set: ServiceResourcePresence,
        endpoints: &BTreeMap<SocketAddr, EndpointLbSettings>,
    ) -> [(ResourceType, Arc<str>, Option<Resource>); 5] {
        let name: Arc<str> = format!("{service}:{port}").into();
        let grpc_name = grpc_cluster_name(&name);
        let service_settings = self.service_settings.for_service(service);
        let listener = resource_set.listener.map(|mode| {
            let address = SocketAddr::new(self.bind, *port);
            Resource::new(
                &name,
                encode::listener(&name, service, address, mode, &service_settings),
            )
        });
        let resource = |kind, name: &Arc<str>, encoded: Option<Vec<u8>>| {
            let resource = encoded.map(|encoded| Resource::new(name, encoded));
            (kind, name.clone(), resource)
        };
        let upstream = |name: &Arc<str>, exists: bool, is_grpc| {
            let cluster = exists.then(|| encode::cluster(name, is_grpc, &service_settings));
            let assignment = exists.then(|| encode::load_assignment(name, endpoints));
            [
                resource(ResourceType::Cluster, name, cluster),
                resource(ResourceType::Endpoints, name, assignment),
            ]
        };
        let [cluster, assignment] = upstream(&name, resource_set.has_cluster, false);
        let [grpc_cluster, grpc_assignment] = upstream(&grpc_name, resource_set.has_grpc, true);
        let listener = (ResourceType::Listener, name, listener);
        [cluster, assignment, grpc_cluster, grpc_assignment, listener]
    }

    /// Returns the Envoy endpoints for a port that the built-in proxy has taken over from Envoy.
    /// The only endpoint is the built-in proxy itself, so requests that arrive on Envoy's remaining
    /// client connections are forwarded to it.
    ///
    /// In `tcp` mode the result is empty, since an established TCP connection never selects an
    /// endpoint again.
    fn fallback_endpoints(
        &self,
        port: u16,
        route: &Route,
    ) -> BTreeMap<SocketAddr, EndpointLbSettings> {
        if route.mode == ProxyMode::Tcp || route.placement == PortProxyPlacement::Unserved {
            return BTreeMap::new();
        }
        let ip = match self.bind {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        let share = EndpointLbSettings {
            weight: 1,
            is_draining: false,
            is_reserve: false,
        };
        BTreeMap::from([(SocketAddr::new(ip, port), share)])
    }

    /// Returns a port's endpoints keyed by address, because Envoy identifies endpoints only by
    /// address. Instances that share an address become one endpoint with their largest weight. As
    /// in all data planes, an endpoint with the listener's own address is left out.
    fn endpoint_lb_settings(
        &self,
        port: u16,
        route: Option<&Arc<Route>>,
        draining: &BTreeSet<Endpoint>,
    ) -> BTreeMap<SocketAddr, EndpointLbSettings> {
        let listener = SocketAddr::new(self.bind, port);
        let mut shares = BTreeMap::<SocketAddr, EndpointLbSettings>::new();
        let alive = route.into_iter().flat_map(|route| {
            let endpoints = route.endpoints.iter().map(|endpoint| (endpoint, false));
            endpoints.chain(route.reserve.iter().map(|endpoint| (endpoint, true)))
        });
        let alive = alive.filter(|(endpoint, _)| !draining.contains(endpoint));
        // If the route has failover endpoints, give draining endpoints the same low priority as
        // those. At the top priority, Envoy would count the draining endpoints as failed.
        let has_reserve = route.is_some_and(|route| !route.reserve.is_empty());
        let alive = alive.map(|(endpoint, is_reserve)| (endpoint, false, is_reserve));
        let leaving = draining
            .iter()
            .map(|endpoint| (endpoint, true, has_reserve));
        for (endpoint, drains, is_reserve) in alive.chain(leaving) {
            let mut address = endpoint.address;
            if is_own_listener(listener, address) {
                continue;
            }
            if let Some(ip) = self.hosts.get(&endpoint.hostname)
                && !net::api_alias::is_api_alias(address.ip())
            {
                address.set_ip(*ip);
            }
            let weight = u32::from(endpoint.weight);
            let share = shares.entry(address).or_insert(EndpointLbSettings {
                weight: 0,
                is_draining: drains,
                is_reserve,
            });
            if share.is_draining == drains {
                share.weight = share.weight.max(weight);
            }
        }
        shares
    }
}

#[cfg(test)]
mod tests;
