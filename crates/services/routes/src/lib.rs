//! Derives the routes from service ports to endpoints. This crate alone decides ports, proxy modes
//! and port conflicts; every data plane applies its result.
//!
//! The decisions, in this order:
//!
//! 1. Each port with a service port is a *claim* on that service port, separately for TCP and UDP.
//!    The instance's health does not matter. Tombstones make no claims. Nor do the instances of a
//!    dead host, unless that host is only [silent](catalog::SilentHost).
//! 2. A claim that cannot receive traffic (no address, no real port, an unknown mode) is left out.
//!    It neither owns a port nor sets a mode: otherwise it would block other services.
//! 3. A service gets the proxy mode of its strongest claim ([`port_ownership`]). Instances with
//!    another mode are left out. UDP ports have no mode.
//! 4. A service port belongs to the service with the strongest claim. If all claims are in the
//!    waiting state, the port has no owner and no route.
//! 5. The endpoints are the alive instances of the owner. Instances of silent hosts are endpoints
//!    only if there are no others. If none is alive, [late](catalog::InstanceRecord::is_late) instances
//!    are the endpoints in http and ws mode, unless the service has a backup or
//!    `OnUnhealthy=close`.
//! 6. A port without endpoints is *vacant*. In http and ws mode it keeps an empty route, for which
//!    data planes respond with 503. In tcp mode it has no route.
//!
//! The real port may differ between instances, and an instance may offer one service port at
//! several addresses.
//!
//! The result depends neither on refresh timestamps nor on the order in which records arrive. Every
//! host thus derives the same routes from the same records, with these exceptions:
//!
//! - A claim at a host-local address (loopback, Docker's bridge, or the bind address of services)
//!   is only routed on its own host.
//! - Services can prefer nearby instances ([`locality`], [`loopback_instances`]), and all services
//!   prefer hosts that this one can reach.
//! - A private port (one whose address is only valid on its own host) on another host is reached
//!   through [`tunnels`]. If either host is configured as private, all ports between the two hosts
//!   are tunnelled.
//! - Each host decides which of its proxies serves a port ([`port_placement`]).
//!
//! Services of multi-host Compose projects also have [routes by name](project_routes). For a
//! stateful service, only the instances on its [home](catalog::Homes), the host with its data, are
//! routed. Labels can change the [load balancing](balancing_labels) of a route.

mod balancing_labels;
mod cow_port_map;
mod data_homes;
mod dns_udp_endpoints;
mod endpoint_preferences;
mod guest_targets;
mod instance_address;
mod locality;
mod loopback_instances;
mod missing_services;
mod offered_ports;
mod port_ownership;
mod port_placement;
mod project_problems;
mod project_routes;
mod router;
mod scrape_targets;
mod tunnels;
mod unrouted_problems;
mod view;
mod wire_format;

pub use balancing_labels::{LoadBalancingSettings, stable_instance_hash};
pub use cow_port_map::{DerivedPortMap, PortMap};
pub use data_homes::{DATA_AT_RISK_COMPONENT, departed_home_remedy};
pub use dns_udp_endpoints::udp_endpoints;
pub use instance_address::{announced_address, is_loopback};
pub use missing_services::{may_be_same_service, other_project_problem};
pub use offered_ports::public_tcp_addresses;
pub use port_ownership::{
    LocalPortClaimState, LocalPortClaimant, LocalPortClaims, PortClaimantHealth, RESERVATION_TTL,
    RenameStableWorkload,
};
pub use port_placement::{InterceptionMode, PortProxyPlacement};
pub use project_problems::{PROXY_MODE_COMPONENT, REDEPLOY_REMEDY};
pub use project_routes::{ProjectRoutesByService, ProjectServiceRoutes, ServiceAvailability};
pub use router::Router;
pub use scrape_targets::{ScrapeTarget, ScrapeTargets, choose_targets_port};
pub use tunnels::{
    Destination, GuestAccessiblePort, NextHop, TunnelProxyConfig, TunnelTarget, TunneledPort,
};
pub use unrouted_problems::{PrivatePortReason, late_instances_problem, only_backups_problem};
pub use view::{RouteDeriver, RoutingView, wait_for_routing};

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use catalog::{AddressOwnership, Port, PortConfirmations, Protocol, ProxyMode, Snapshot};
use serde::{Deserialize, Serialize};

/// This host's routing table, derived from one catalog snapshot. Every data plane is configured
/// from it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Routes {
    /// Routes of TCP ports by service port, including the ports in http or ws mode that have no
    /// endpoint. Consecutive `Routes` share unchanged entries.
    pub by_port: PortMap<Route>,
    /// Routes of UDP ports by service port. Their mode is `tcp`, since datagrams pass unchanged.
    pub udp: PortMap<Route>,
    /// Routes to the services of multi-host Compose projects, by service name.
    pub named: Arc<ProjectRoutesByService>,
    /// Prometheus scrape targets: the ports of each individual instance of a project.
    pub scrapes: Arc<ScrapeTargets>,
    /// For services with `OnUnhealthy=close`, the [`stable_instance_hash`] of each instance that
    /// may keep its connections. Stored outside the routes, since connections outlive routes.
    pub retained_instances: Arc<BTreeSet<u64>>,
    /// The addresses that the instances in `retained_instances` no longer have, each paired with
    /// the instance's [`stable_instance_hash`]. Connections to these addresses must be closed.
    pub former_addresses: Arc<BTreeSet<(u64, IpAddr)>>,
    /// One hash for the recorded home of each stateful service, as returned by
    /// [`Route::home_hash_for`]. A home is the host that holds the service's data.
    /// Connections to an instance on a home stay open while the home's hash is in this set, even if
    /// the instance is unhealthy.
    pub homes: Arc<BTreeSet<u64>>,
    /// Service ports that have no route. Either the port is in tcp mode and has no endpoint, or all
    /// services that ask for the port are still waiting to be assigned it. Their clients must be
    /// refused explicitly, since a process on this host may listen on the same port number.
    pub vacant: Arc<BTreeMap<PortKey, PortProxyPlacement>>,
    /// The routes that TCP ports will have once traffic has fully ramped back up to their nearby
    /// instances.
    pub after_ramp_up: PortMap<Route>,
    /// The instances that offer a service port but are left out of its route, each with the reason.
    /// Sorted. An instance that is not alive is only listed if its port or proxy mode conflicts
    /// with other instances.
    pub excluded: Vec<RouteExclusion>,
    /// This host's address in the cluster, if known. When a client on this host connects through
    /// the proxy, instances are given this address as the client's address.
    pub host: Option<IpAddr>,
    /// The tunnel keys, and the ports to which incoming tunnels may connect.
    pub tunnels: Arc<TunnelProxyConfig>,
    /// The agent's response to the built-in proxy's confirmation requests; `None` while there is no agent to ask.
    pub port_confirmations: Option<Arc<PortConfirmations>>,
    /// Version of the routes. It increases with each change, even across agent restarts, so that a
    /// data plane can tell which routes it has.
    pub number: u64,
}

/// A protocol and a port number. TCP and UDP ports with the same number are independent.
pub type PortKey = (Protocol, u16);

/// Where and how the traffic to one service port is sent. [`wire_format`] encodes routes for proxy
/// processes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Route {
    /// The service that owns the port.
    pub service: String,
    /// Proxy mode of the port.
    pub mode: ProxyMode,
    /// Alive instances, or else late ones, ordered by host, ID and address, without duplicates. In
    /// tcp mode never empty.
    pub endpoints: Vec<Endpoint>,
    /// Alive instances that only get requests when the endpoints fail. An instance is in the
    /// reserve if the endpoints are nearer, or if this host cannot connect to its host.
    pub reserve: Vec<Endpoint>,
    /// Instances on hosts that were just declared dead but may still return ([silent
    /// hosts](catalog::SilentHost)). Their clients wait for the host to return. If the route has no
    /// other instances, these are also its endpoints, so all clients wait. Otherwise a client only
    /// waits if it has a sticky session on one of these instances.
    pub silent: Vec<Endpoint>,
    /// Which proxy on this host serves the port, and how clients reach that proxy.
    pub placement: PortProxyPlacement,
    /// Whether any instance, healthy or not, needs a tunnel or has a private port (one that only
    /// its own host can reach). Only the built-in proxy serves such routes.
    pub is_private: bool,
    /// The load-balancing settings; `None` unless an instance has the label `Sticky`,
    /// `SidecarBackup` or `OnUnhealthy`.
    pub balancing: Option<Box<LoadBalancingSettings>>,
    /// For a stateful service, its recorded home: the host that holds its data.
    pub home: Option<String>,
}

impl Route {
    /// Whether the built-in proxy must serve this route, even if HAProxy or Envoy is in use.
    pub fn needs_builtin_proxy(&self) -> bool {
        self.placement.needs_builtin_proxy()
    }

    /// Whether the route has no endpoints, because its service has no alive instance. HTTP clients
    /// then get a 503.
    pub fn has_no_endpoints(&self) -> bool {
        self.endpoints.is_empty()
    }

    /// Returns a copy of the route with only the instances that satisfy `is_wanted`. If no endpoint
    /// remains, the instances in [`Self::reserve`], which normally only get traffic when the
    /// endpoints fail, become the endpoints.
    #[must_use]
    pub fn with_matching_endpoints(&self, is_wanted: impl Fn(&Endpoint) -> bool) -> Self {
        let mut route = self.clone();
        route.endpoints.retain(&is_wanted);
        route.reserve.retain(&is_wanted);
        route.silent.retain(&is_wanted);
        if route.has_no_endpoints() {
            route.endpoints.append(&mut route.reserve);
        }
        route
    }

    /// If `endpoint` is on the service's home (the host that holds its data), returns the hash that
    /// identifies that home. Connections to the endpoint are closed when the hash is removed from
    /// [`Routes::homes`].
    pub fn home_hash_for(&self, endpoint: &Endpoint) -> Option<u64> {
        let home = self
            .home
            .as_ref()
            .filter(|home| **home == endpoint.hostname)?;
        Some(data_homes::service_home_hash(&self.service, home))
    }

    /// Returns the draining instances that still serve their sticky sessions
    /// ([`LoadBalancingSettings::draining`]).
    pub fn draining_endpoints(&self) -> &[Endpoint] {
        self.balancing
            .as_ref()
            .map_or(&[], |balancing| &balancing.draining)
    }

    /// All alive instances: the endpoints, then the reserve.
    pub fn instances(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().chain(&self.reserve)
    }
}

/// One instance to which a route sends traffic, and how this host connects to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Endpoint {
    /// Host of the instance.
    pub hostname: String,
    /// ID of the instance.
    pub id: String,
    /// The address to which this host connects: the instance's own address and port, or the tunnel
    /// address of the instance's host.
    pub address: SocketAddr,
    /// The instance's port at the far end of the tunnel; `None` for a direct connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<TunneledPort>,
    /// If the endpoint is an unpublished port of a container on this host, identifies the container
    /// that must still have the address ([`TunnelTarget::address_ownership`]).
    #[serde(rename = "residence")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_ownership: Option<AddressOwnership>,
    /// Share of the traffic relative to the other endpoints of the route, 1 to 255.
    pub weight: u8,
    /// Whether a deploy is judging the instance by its calls, so that it must get its share of them
    /// in spite of errors.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_watched: bool,
}

impl Endpoint {
    /// Returns the instance's identity in cookies and hashes; see [`stable_instance_hash`].
    pub fn stable_instance_hash(&self) -> u64 {
        stable_instance_hash(&self.hostname, &self.id)
    }

    /// Returns where the proxy connects for this endpoint. The result is the key for connection
    /// pools and counters, so instances at the same address of the same container share their pool
    /// and counters.
    pub fn destination(&self) -> Destination {
        Destination {
            address: self.address,
            tunnel: self.tunnel,
            address_ownership: self.address_ownership,
        }
    }

    /// Whether clients outside the cluster can connect to the endpoint's address: the endpoint
    /// needs no tunnel, and the instance's port for the service port `port` is not restricted to
    /// the instance's own host.
    pub fn is_externally_reachable(&self, (protocol, port): PortKey, snapshot: &Snapshot) -> bool {
        let record = snapshot.instance_by_host_and_id(&self.hostname, &self.id);
        let real = record.and_then(|record| record.port_for_service_port(port, protocol));
        self.tunnel.is_none() && real.is_some_and(|real| !real.has_host_only_address())
    }
}

/// An instance that is left out of a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteExclusion {
    /// The service port that the instance asks for. It is 0 if the exclusion concerns the whole
    /// instance, or the ports that stand-ins forward to.
    pub service_port: u16,
    /// Protocol of the port.
    pub protocol: Protocol,
    /// Service of the instance.
    pub service: String,
    /// Host of the instance.
    pub hostname: String,
    /// ID of the instance.
    pub id: String,
    /// Whether the instance comes from a static file.
    pub is_static: bool,
    /// Reason for the exclusion.
    pub reason: ExclusionReason,
}

/// Reason for leaving an instance out of a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExclusionReason {
    /// Another service owns the service port.
    PortOwnedBy(String),
    /// The service port is still reserved for the service that last used it, although that service
    /// has no instance now.
    PortReserved,
    /// The service port is kept for a service whose host is dead.
    PortOfDeadHost {
        /// The service that had the port.
        service: String,
        /// The dead host.
        host: String,
    },
    /// The ProxyMode is unknown.
    UnknownMode(String),
    /// The instance's proxy mode (given here) differs from that of its service.
    ModeDiffers(ProxyMode),
    /// The port's IP (given as text) is empty, not an address, or not the address of a single host.
    NoAddress(String),
    /// The port is on another host, at a host-local address such as loopback.
    OnLoopback(String),
    /// The instance's own port number, to which the service port maps, is 0.
    NoPort,
    /// The instance needs a tunnel, but one of the two hosts has no gossip key.
    NoKey,
    /// The instance needs a tunnel, but its host accepts none.
    NoTunnel,
    /// The instance is stateful, but its service's data is on another host. Holds that host's name.
    SecondCopy(String),
}

impl ExclusionReason {
    /// Whether the reason holds on every host, so that no client reaches the port. A second copy of
    /// data is left out here, since the home of the service decides about it.
    pub fn is_cluster_wide(&self) -> bool {
        !matches!(
            self,
            Self::OnLoopback(_) | Self::NoKey | Self::NoTunnel | Self::SecondCopy(_)
        )
    }
}

impl fmt::Display for ExclusionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PortOwnedBy(owner) => write!(
                f,
                "the ServicePort belongs to {owner}, which keeps it through failed checks and deploys"
            ),
            Self::PortReserved => f.write_str(
                "the ServicePort is kept for its previous owner, until that service has had no instance for a minute",
            ),
            Self::PortOfDeadHost { service, host } => write!(
                f,
                "the ServicePort is kept for {service} on the dead host {host}, until it returns or you run `sidecar members --forget {}`",
                problem::shell_quote(host)
            ),
            Self::UnknownMode(mode) => {
                write!(f, "its ProxyMode {mode:?} is not one of http, tcp, ws")
            }
            Self::ModeDiffers(mode) => {
                let mode = mode.as_str();
                write!(
                    f,
                    "its ProxyMode is {mode}, but other instances of the service use a different one"
                )
            }
            Self::NoAddress(name) if Port::is_dns_name(name) => {
                write!(f, "the DNS name of its port, {name:?}, has not been resolved")
            }
            Self::NoAddress(ip) => write!(f, "the IP of its port, {ip:?}, is not an address"),
            Self::OnLoopback(ip) => write!(
                f,
                "its port is open at {ip}, which only its own host can reach"
            ),
            Self::SecondCopy(host) => {
                write!(f, "it has a separate volume, and the service's data is on {host}")
            }
            Self::NoPort => f.write_str("its real port is 0"),
            Self::NoKey => f.write_str(
                "its port is not published, and without a gossip key there is no tunnel to its host",
            ),
            Self::NoTunnel => f.write_str("it needs a tunnel, and its host accepts none"),
        }
    }
}

/// Returns the position, counted in circles, at which the host with this name or address begins each
/// round robin. Jobs that all hosts start together then do not all reach the same instance.
pub fn first_turn(host: &str) -> usize {
    xxhash_rust::xxh3::xxh3_64(host.as_bytes()) as usize
}

impl Routes {
    /// Returns the TCP routes that have an endpoint, by service port.
    pub fn tcp_routes_with_endpoints(&self) -> impl Iterator<Item = (u16, &Arc<Route>)> {
        let by_port = self.by_port.iter().map(|(port, route)| (*port, route));
        by_port.filter(|(_, route)| !route.has_no_endpoints())
    }

    /// Returns the ports whose route differs from that in the older routes, each with its new
    /// route, or `None` if the port was removed.
    pub fn changes_since<'a>(
        &'a self,
        older: &'a Self,
    ) -> impl Iterator<Item = (PortKey, Option<&'a Arc<Route>>)> {
        let tcp = self.by_port.changes_since(&older.by_port).into_iter();
        let udp = self.udp.changes_since(&older.udp).into_iter();
        let tcp = tcp.map(|(port, route)| ((Protocol::Tcp, port), route));
        tcp.chain(udp.map(|(port, route)| ((Protocol::Udp, port), route)))
    }

    /// Returns the [`stable_instance_hash`] of every instance in a route, including those that only
    /// get traffic when the others fail ([`Route::reserve`]).
    pub fn routed_instance_hashes(&self) -> BTreeSet<u64> {
        let numbered = self
            .by_port
            .values()
            .chain(self.udp.values())
            .map(AsRef::as_ref);
        let named = self
            .named
            .values()
            .flat_map(|service| &service.ports)
            .map(|(_, route)| route);
        numbered
            .chain(named)
            .flat_map(Route::instances)
            .map(Endpoint::stable_instance_hash)
            .collect()
    }

    /// Routes of one protocol.
    pub fn for_protocol(&self, protocol: Protocol) -> &PortMap<Route> {
        match protocol {
            Protocol::Tcp => &self.by_port,
            Protocol::Udp => &self.udp,
        }
    }

    fn for_protocol_mut(&mut self, protocol: Protocol) -> &mut PortMap<Route> {
        match protocol {
            Protocol::Tcp => &mut self.by_port,
            Protocol::Udp => &mut self.udp,
        }
    }

    /// Adds a port to [`Self::vacant`], or removes it. Successive versions of the routes share that
    /// map until it changes.
    fn set_vacant(&mut self, port: PortKey, placement: Option<PortProxyPlacement>) {
        if self.vacant.get(&port) == placement.as_ref() {
            return;
        }
        let vacant = Arc::make_mut(&mut self.vacant);
        match placement {
            Some(placement) => vacant.insert(port, placement),
            None => vacant.remove(&port),
        };
    }

    /// Returns the routes that the built-in proxy serves alongside HAProxy or Envoy: all UDP ports,
    /// and the TCP ports that the external proxy cannot serve or must not listen on
    /// ([`Route::needs_builtin_proxy`]).
    #[must_use]
    pub fn builtin_subset(&self) -> Self {
        let mut vacant = BTreeMap::clone(&self.vacant);
        vacant.retain(|(protocol, _), placement| {
            *protocol == Protocol::Udp || placement.needs_builtin_proxy()
        });
        Self {
            vacant: Arc::new(vacant),
            by_port: self.tcp_routes(Route::needs_builtin_proxy),
            tunnels: self.tunnels.clone(),
            udp: self.udp.clone(),
            named: self.named.clone(),
            scrapes: self.scrapes.clone(),
            retained_instances: self.retained_instances.clone(),
            former_addresses: self.former_addresses.clone(),
            homes: self.homes.clone(),
            host: self.host,
            port_confirmations: self.port_confirmations.clone(),
            number: self.number,
            ..Self::default()
        }
    }

    /// Returns the routes without the endpoints behind tunnels, for a proxy that does not support
    /// tunnels. Such a proxy would send its clients' data straight to the other host's gossip port.
    ///
    /// The argument keeps the results for the TCP and UDP ports from one call to the next.
    #[must_use]
    pub fn without_tunnels(&self, [tcp, udp]: &mut [DerivedPortMap<Route>; 2]) -> Self {
        let derive = |route: &Arc<Route>| {
            if !route.is_private {
                return Some(route.clone());
            }
            let route = route.with_matching_endpoints(|endpoint| endpoint.tunnel.is_none());
            (!route.has_no_endpoints() || route.mode != ProxyMode::Tcp).then(|| Arc::new(route))
        };
        Self {
            by_port: tcp.update(&self.by_port, derive).clone(),
            udp: udp.update(&self.udp, derive).clone(),
            ..self.clone()
        }
    }

    /// Returns the routes with the final weights of any ramp-up to nearby instances, skipping the
    /// intermediate steps.
    #[must_use]
    pub fn with_ramp_up_completed(&self) -> Self {
        let mut routes = self.clone();
        for (port, route) in &self.after_ramp_up {
            routes.by_port.insert(*port, route.clone());
        }
        routes
    }

    fn tcp_routes(&self, is_wanted: impl Fn(&Route) -> bool) -> PortMap<Route> {
        let by_port = self.by_port.iter();
        let wanted = by_port.filter(|(_, route)| is_wanted(route));
        wanted.map(|(port, route)| (*port, route.clone())).collect()
    }

    /// Returns whether a proxy has nothing to serve: no service port, no project service, and no
    /// incoming tunnels.
    pub fn is_empty(&self) -> bool {
        let has_ports = !(self.by_port.is_empty() && self.udp.is_empty() && self.vacant.is_empty());
        !has_ports && self.named.is_empty() && !self.tunnels.is_expected
    }

    /// Derives the routes of a snapshot. Pure: the same snapshot gives the same routes on every
    /// host.
    pub fn from_snapshot(snapshot: &Snapshot) -> Self {
        let mut router = Router::default();
        router.apply_snapshot(snapshot);
        router.routes
    }
}

#[cfg(test)]
mod tests;
