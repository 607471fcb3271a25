//! Keeps the maps of the attached BPF programs in sync with the routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use aya::maps::{MapData, MapError};
use catalog::{Protocol, ProxyMode, Snapshot};
use tracing::debug;

use super::{
    KernelEndpoint, KernelPlaneSettings, KernelPort,
    attachment::BpfAttachment,
    calls::CallCounters,
    closing,
    eligibility::{self, KernelRouteIneligibility},
    masquerade::MasqueradeTable,
    removed_endpoints::RemovedEndpoints,
    round_robin::RoundRobinCycle,
    tables::BpfMaps,
};
use net::{
    interfaces::{interfaces, source_address_for},
    linux::{rtnetlink, sock_diag},
};
use proxy::bpf::KernelError;
use routes::{PortKey, Route, Routes, RoutingView};

/// The attached BPF programs, and the routes written to their maps.
#[derive(Debug)]
pub(super) struct KernelBalancer {
    settings: KernelPlaneSettings,
    pub(super) attachment: BpfAttachment,
    pub(super) maps: BpfMaps,
    pub(super) calls: Arc<CallCounters>,
    pub(super) removed_endpoints: RemovedEndpoints,
    masquerade: MasqueradeTable,
    /// Addresses of this host.
    local_addresses: BTreeSet<IpAddr>,
    /// All routes of the last update.
    routes: Arc<Routes>,
    services: BTreeMap<PortKey, KernelBalancedRoute>,
    /// Routes in tcp mode that the kernel does not serve, with the reasons.
    ineligible: BTreeMap<PortKey, KernelRouteIneligibility>,
    /// Ports that the next update re-evaluates and rewrites, even if their routes are unchanged.
    pending: BTreeSet<PortKey>,
}

/// A route that the kernel serves.
#[derive(Debug)]
struct KernelBalancedRoute {
    route: Arc<Route>,
    schedule: RoundRobinCycle,
    /// Whether only clients in the host's network namespace are redirected, and not containers.
    is_host_only: bool,
}

impl KernelBalancer {
    /// Attaches the BPF programs, and takes over existing endpoints and connections. These come
    /// from an earlier agent, or from `sockets`. That argument is the BPF socket map that was left
    /// over when another process detached the programs. Blocks for some milliseconds.
    ///
    /// # Errors
    ///
    /// Returns the first requirement of the kernel data plane that is not met.
    pub(super) fn new(
        settings: KernelPlaneSettings,
        sockets: Option<&MapData>,
        view: &RoutingView,
    ) -> Result<Self, KernelError> {
        let attachment = BpfAttachment::new(&settings, sockets)?;
        let tables = BpfMaps::open(&attachment.directory)?;
        let mut endpoints = closing::connected_endpoints(&attachment.sockets);
        endpoints.extend(tables.active_endpoints());
        // Treat all existing endpoints as removed; the first update restores those that still have
        // a route.
        let mut removed_endpoints = RemovedEndpoints::default();
        removed_endpoints.record_local_addresses(&view.host);
        removed_endpoints.track_inherited(endpoints, &view.catalog, Instant::now());
        Ok(Self {
            calls: Arc::new(CallCounters::open(&attachment.directory)?),
            masquerade: MasqueradeTable::new(settings.bind, settings.gossip_port),
            pending: tables.active_endpoints().map(|(port, _)| port).collect(),
            settings,
            attachment,
            maps: tables,
            removed_endpoints,
            local_addresses: host_ip_addresses().unwrap_or_default(),
            routes: Arc::default(),
            services: BTreeMap::new(),
            ineligible: BTreeMap::new(),
        })
    }

    /// Writes the changed routes to the BPF maps. Returns the number of changed services, and the
    /// last map error, if any. A service that the kernel rejects is left out of the maps, and the
    /// next call retries it.
    pub(super) fn update(
        &mut self,
        routes: &Arc<Routes>,
        snapshot: &Snapshot,
    ) -> (u64, Result<(), MapError>) {
        let before = std::mem::replace(&mut self.routes, routes.clone());
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let current = routes.for_protocol(protocol);
            for (port, _) in current.changes_since(before.for_protocol(protocol)) {
                self.pending.insert((protocol, port));
            }
            let ports = self.pending.iter().filter(|port| port.0 == protocol);
            let ports: Vec<PortKey> = ports.copied().collect();
            let without_acceptor = self.local_endpoints_not_accepting(protocol, &ports);
            for port in ports {
                let service = self.build_if_eligible(port, &without_acceptor, &snapshot.hostname);
                self.replace_port_route(port, service);
            }
        }
        if !self.pending.is_empty() {
            self.update_masquerade_rules();
        }
        let (mut changes, mut outcome) = (0, self.maps.remove_expired_slots(Instant::now()));
        for port in std::mem::take(&mut self.pending) {
            let service = self.services.get(&port);
            let order = service.map_or(&[][..], |service| &service.schedule.order);
            let is_host_only = service.is_some_and(|service| service.is_host_only);
            match self.maps.set_service(port, order, is_host_only) {
                Ok(changed) => changes += u64::from(changed),
                Err(error) => {
                    self.pending.insert(port);
                    outcome = Err(error);
                }
            }
        }
        (changes, outcome)
    }

    /// Rechecks the host's state: its addresses, its listening processes and nf_tables.
    pub(super) fn refresh_host_state(&mut self) {
        if let Some(own) = host_ip_addresses() {
            self.local_addresses = own;
        }
        let ineligible = self.ineligible.iter();
        let without_acceptor =
            ineligible.filter(|(_, reason)| **reason == KernelRouteIneligibility::NoAcceptor);
        self.pending.extend(without_acceptor.map(|(port, _)| *port));
        self.removed_endpoints.prune_dead(Instant::now());
        self.update_masquerade_rules();
    }

    /// Returns the TCP ports that the kernel leaves to the built-in proxy, each with the reason.
    pub(super) fn ineligible_ports(&self) -> BTreeMap<u16, String> {
        let ineligible = self.ineligible.iter();
        let tcp = ineligible.filter(|((protocol, _), _)| *protocol == Protocol::Tcp);
        tcp.map(|((_, port), reason)| (*port, reason.to_string()))
            .collect()
    }

    /// Returns the status of each service port, with connection counts per endpoint.
    pub(super) fn port_statuses(&self, protocol: Protocol) -> BTreeMap<u16, KernelPort> {
        let services = self.services.iter().filter(|(port, _)| port.0 == protocol);
        let ports = services.map(|(port, service)| {
            let weights = service.schedule.weights.iter();
            let endpoints = weights.map(|(&address, &turns)| KernelEndpoint {
                address,
                turns,
                connections: self.maps.connection_count(*port, address),
                packets: None,
                bytes: None,
            });
            let status = KernelPort {
                service: service.route.service.clone(),
                host_only: service.is_host_only,
                endpoints: endpoints.collect(),
            };
            (port.1, status)
        });
        ports.collect()
    }

    /// Route of a port, if it is in tcp mode.
    fn tcp_mode_route(&self, (protocol, port): PortKey) -> Option<&Arc<Route>> {
        let route = self.routes.for_protocol(protocol).get(&port);
        route.filter(|route| route.mode == ProxyMode::Tcp)
    }

    /// Returns the endpoints of `ports` that are on this host but at which no process accepts
    /// connections. Endpoints that the kernel already serves are not checked again.
    fn local_endpoints_not_accepting(
        &self,
        protocol: Protocol,
        ports: &[PortKey],
    ) -> BTreeSet<SocketAddr> {
        let mut new = BTreeSet::new();
        for port in ports {
            let schedule = self.services.get(port).map(|service| &service.schedule);
            let route = self.tcp_mode_route(*port).into_iter();
            let endpoints = route.flat_map(|route| &route.endpoints);
            let addresses = endpoints.map(|endpoint| endpoint.address);
            let local = addresses.filter(|address| self.local_addresses.contains(&address.ip()));
            new.extend(
                local.filter(|address| {
                    !schedule.is_some_and(|schedule| schedule.contains(*address))
                }),
            );
        }
        sock_diag::unserved_addresses(protocol, new).unwrap_or_else(|error| {
            debug!(%error, "cannot list sockets; assuming that all endpoints accept connections");
            BTreeSet::new()
        })
    }

    /// Builds the round-robin schedule for a port if the kernel can serve it. Otherwise returns
    /// `None`, and records why a `tcp`-mode route is ineligible.
    fn build_if_eligible(
        &mut self,
        port: PortKey,
        without_acceptor: &BTreeSet<SocketAddr>,
        hostname: &str,
    ) -> Option<KernelBalancedRoute> {
        self.ineligible.remove(&port);
        let route = self.tcp_mode_route(port)?.clone();
        let (bind, reserved) = (self.settings.bind, &self.settings.reserved_ports);
        let weights =
            eligibility::eligible_weights(bind, port.1, reserved, without_acceptor, &route);
        let weights = weights.map_err(|reason| self.ineligible.insert(port, reason));
        let schedule =
            RoundRobinCycle::new(&weights.ok()?).starting_at(routes::first_turn(hostname));
        let is_host_only = route.endpoints.iter().any(|endpoint| {
            let ip = endpoint.address.ip();
            if self.local_addresses.contains(&ip) {
                // The endpoint's IP address belongs to this host, but inside a container the same
                // address may refer to the container itself. The BPF programs can detect that case
                // only for TCP. So redirect UDP only for clients in the host's network namespace.
                port.0 == Protocol::Udp
            } else {
                endpoint.hostname == hostname && is_reached_via_bridge(ip)
            }
        });
        Some(KernelBalancedRoute {
            route,
            schedule,
            is_host_only,
        })
    }

    /// Replaces or removes the route that the kernel serves at a port. Tracks the endpoints that
    /// the port loses, so that their connections can be closed once their instances are gone.
    fn replace_port_route(&mut self, port: PortKey, service: Option<KernelBalancedRoute>) {
        if let Some(before) = self.services.remove(&port) {
            let endpoints = before.route.endpoints.iter();
            for endpoint in endpoints.filter(|endpoint| before.schedule.contains(endpoint.address))
            {
                let instance = (endpoint.hostname.clone(), endpoint.id.clone());
                self.removed_endpoints
                    .track_removed_endpoint((port, endpoint.address), instance);
            }
        }
        if let Some(service) = service {
            for address in service.schedule.addresses() {
                self.removed_endpoints.remove(&(port, address));
            }
            self.services.insert(port, service);
        }
    }

    /// Updates the masquerade table with the endpoints on other hosts. This includes endpoints that
    /// have left their route but may still have connections, because the kernel stops translating
    /// open connections once no NAT table is left.
    fn update_masquerade_rules(&mut self) {
        let services = self.services.values();
        let serving = services.flat_map(|service| service.schedule.addresses());
        let endpoints = serving.chain(self.removed_endpoints.kept_open_addresses());
        let remote = endpoints.filter(|address| !self.local_addresses.contains(&address.ip()));
        self.masquerade.update(remote);
    }
}

fn host_ip_addresses() -> Option<BTreeSet<IpAddr>> {
    let addresses = rtnetlink::addresses();
    let addresses = addresses.inspect_err(|error| debug!(%error, "cannot list addresses"));
    addresses.map(BTreeSet::from_iter).ok()
}

/// Whether this host reaches `ip` through a bridge interface. Containers on other bridges cannot
/// reach such an address, because Docker drops packets between its bridges.
fn is_reached_via_bridge(ip: IpAddr) -> bool {
    source_address_for(ip).is_some_and(|source| {
        let mut all = interfaces().into_iter();
        all.any(|interface| interface.kind == "bridge" && interface.addresses.contains(&source))
    })
}
