//! The ports that the instances of one service offer, and the decisions that depend on this service
//! alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use catalog::{
    HostDeathGraceStage, InstanceRecord, LocalityPolicy, Port, Protocol, ProxyMode,
    ServicePortOwnership, Status, StickyMode,
};

use super::{
    Destination, Endpoint, ExclusionReason, PortKey, ProjectServiceRoutes, Route, RouteExclusion,
    ServiceAvailability, TunnelTarget,
    balancing_labels::{
        LoadBalancingSettings, is_standby_instance, may_keep_connections, share_a_port,
        stable_instance_hash,
    },
    instance_address::port_target_from_record,
    port_ownership::{self, ClaimRank},
    project_routes::{can_serve_as_fallback, should_use_fallbacks},
};

/// All instances of one service, healthy or not, and the routing decisions that depend on no other
/// service.
#[derive(Debug, Default)]
pub(super) struct ServiceInstances {
    pub(super) offers: Vec<InstanceOfferedPorts>,
    /// The instances that offer each service port. For a TCP port, only the instances that have the
    /// service's proxy mode are included.
    pub(super) claims: BTreeMap<PortKey, Vec<InstanceServicePortOffer>>,
    pub(super) excluded: Vec<RouteExclusion>,
    /// This service's entries in [`Routes::retained_instances`](super::Routes::retained_instances).
    pub(super) retained_instances: Vec<u64>,
    /// This service's entries in [`Routes::former_addresses`](super::Routes::former_addresses).
    pub(super) former_addresses: Vec<(u64, IpAddr)>,
    /// The host that holds the service's data, if the service is stateful
    /// ([`ProjectServiceRoutes::home`]).
    home: Option<String>,
    is_home_recorded: bool,
}

/// The offered ports of one existing instance.
#[derive(Debug)]
pub(super) struct InstanceOfferedPorts {
    pub(super) record: Arc<InstanceRecord>,
    /// Set if the instance's host is silent: it was just declared dead but may return
    /// ([`catalog::SilentHost`]).
    pub(super) grace_stage: Option<HostDeathGraceStage>,
    pub(super) mode: Option<ProxyMode>,
    pub(super) addresses: Vec<(PortKey, OfferedPort)>,
    /// The ports that stand-ins forward to, keyed by their port number in the container.
    named: Vec<(PortKey, OfferedPort)>,
    /// Service ports that none of the instance's ports can serve.
    pub(super) rejected: Vec<RouteExclusion>,
}

/// One existing instance that offers one service port at one address.
#[derive(Debug)]
pub(super) struct InstanceServicePortOffer {
    pub(super) record: Arc<InstanceRecord>,
    pub(super) offered: OfferedPort,
}

/// A port of an instance, as this host reaches it.
#[derive(Debug, Clone, Copy)]
pub(super) struct OfferedPort {
    pub(super) destination: Destination,
    /// Whether the port needs a tunnel or is only reachable from its own host; see
    /// [`Route::is_private`].
    pub(super) is_private: bool,
    pub(super) claim_state: ServicePortOwnership,
}

impl ServiceInstances {
    /// Returns the ports of all instances, except stateful instances on a host other than the one
    /// that holds the service's data.
    pub(super) fn routable_instance_ports(
        &self,
    ) -> impl Iterator<Item = &InstanceOfferedPorts> + Clone {
        let offers = self.offers.iter();
        offers.filter(|offer| self.home_if_on_wrong_host(&offer.record).is_none())
    }

    /// Returns the records behind [`Self::routable_instance_ports`], including instances that this
    /// host cannot reach.
    fn records(&self) -> impl Iterator<Item = &InstanceRecord> + Clone {
        self.routable_instance_ports().map(|offer| &*offer.record)
    }

    /// If the instance is stateful but runs on the wrong host, returns the service's home: the host
    /// that holds its data.
    fn home_if_on_wrong_host(&self, instance: &InstanceRecord) -> Option<&str> {
        let home = self.home.as_deref()?;
        (instance.tags.is_routed_only_at_home() && instance.hostname != home).then_some(home)
    }

    /// Sets the service's home, the host that holds its data. Without a `recorded` one, the host of
    /// the oldest stateful instance is used, as in version 0.4.0. Health is ignored: a failed check
    /// must not send clients to an empty database.
    pub(super) fn select_home(&mut self, recorded: Option<&str>) {
        let instances = self.offers.iter().map(|offer| &*offer.record);
        let copies = instances.filter(|instance| instance.tags.is_routed_only_at_home());
        let oldest =
            copies.min_by_key(|instance| ClaimRank::new(ServicePortOwnership::Holding, instance));
        self.home = oldest.map(|oldest| recorded.unwrap_or(&oldest.hostname).to_owned());
        self.is_home_recorded = recorded.is_some();
    }

    /// Whether there are instances, and all are backups.
    pub(super) fn has_only_backups(&self) -> bool {
        self.records().next().is_some() && self.records().all(|instance| instance.tags.is_backup())
    }

    /// Whether the service's [late](InstanceRecord::is_late) instances get its HTTP traffic.
    pub(super) fn uses_late_instances(&self) -> bool {
        self.records().any(InstanceRecord::is_late) && should_use_fallbacks(self.records())
    }

    /// Builds the route of one of the service's ports. `claims` are the instances that offer that
    /// port.
    pub(super) fn build_route(
        &self,
        name: &str,
        protocol: Protocol,
        claims: &[InstanceServicePortOffer],
    ) -> Route {
        let mut modes = claims
            .iter()
            .filter_map(|claim| claim.record.parsed_proxy_mode());
        let first = modes.next().filter(|_| protocol == Protocol::Tcp);
        // Instances can only differ in mode on a port that stand-ins forward to. In that case use
        // tcp mode, which carries every protocol, so that no instance is left out.
        let mode = first
            .filter(|first| modes.all(|mode| mode == *first))
            .unwrap_or(ProxyMode::Tcp);
        let is_standby = |instance: &InstanceRecord| is_standby_instance(instance, self.records());
        let mut balancing = LoadBalancingSettings::from_instances(self.records());
        if let Some(balancing) = &mut balancing {
            balancing
                .sticky
                .take_if(|sticky| sticky.needs_http() && mode == ProxyMode::Tcp);
            balancing.standby = sorted_endpoints(claims, |instance| {
                instance.is_alive() && is_standby(instance)
            });
            if balancing.sticky == Some(StickyMode::OwnCookie) {
                balancing.draining = sorted_endpoints(claims, |instance| {
                    instance.status == Status::Draining && !is_standby(instance)
                });
            }
        }
        let uses_late = mode != ProxyMode::Tcp && self.uses_late_instances();
        let mut route = Route {
            service: name.to_owned(),
            mode,
            endpoints: sorted_endpoints(claims, |instance| {
                (instance.is_alive() && !is_standby(instance)) || (uses_late && instance.is_late())
            }),
            balancing: balancing.map(Box::new),
            home: self.home.clone().filter(|_| self.is_home_recorded),
            ..Route::default()
        };
        self.exclude_silent_hosts(&mut route);
        route
    }

    /// Removes the instances of silent hosts from a route, provided that the route has other
    /// endpoints. A silent host was just declared dead, but may still return. The instances whose
    /// clients should wait for that return are listed in [`Route::silent`].
    fn exclude_silent_hosts(&self, route: &mut Route) {
        let mut hosts = BTreeSet::new();
        for offer in self
            .offers
            .iter()
            .filter(|offer| offer.grace_stage.is_some())
        {
            hosts.insert(offer.record.hostname.as_str());
        }
        let is_silent = |endpoint: &Endpoint| hosts.contains(endpoint.hostname.as_str());
        let has_others = !route.endpoints.iter().all(is_silent);
        let is_sticky = route
            .balancing
            .iter()
            .any(|balancing| balancing.sticky.is_some());
        if is_sticky || !has_others {
            let used = route.endpoints.iter().chain(route.draining_endpoints());
            route.silent = used
                .filter(|endpoint| is_silent(endpoint))
                .cloned()
                .collect();
        }
        if has_others {
            route.endpoints.retain(|endpoint| !is_silent(endpoint));
        }
    }

    /// Whether the host of the instance `offer` is confirmed to be unreachable, and another
    /// instance can take over that instance's clients. Always false for a service with sticky
    /// sessions.
    fn can_fail_over(&self, offer: &InstanceOfferedPorts) -> bool {
        let replaces = |other: &InstanceOfferedPorts| {
            other.grace_stage.is_none()
                && other.record.is_alive()
                && share_a_port(&offer.record, &other.record)
                && !is_standby_instance(&other.record, self.records())
        };
        let is_sticky = || {
            let sticky = LoadBalancingSettings::from_instances(self.records())
                .and_then(|balancing| balancing.sticky);
            sticky.is_some_and(|sticky| !sticky.needs_http() || offer.mode != Some(ProxyMode::Tcp))
        };
        offer.grace_stage == Some(HostDeathGraceStage::Confirmed)
            && self.routable_instance_ports().any(replaces)
            && !is_sticky()
    }

    /// Recomputes which instances of an `OnUnhealthy=close` service may keep their open
    /// connections. Returns whether the result has changed.
    pub(super) fn update_kept_connections(&mut self) -> bool {
        let closes = self
            .records()
            .any(|instance| instance.tags.closes_on_failure());
        let instances = self
            .routable_instance_ports()
            .filter(|offer| closes && !self.can_fail_over(offer));
        let instances = instances.map(|offer| &*offer.record).filter(|instance| {
            may_keep_connections(instance) && !is_standby_instance(instance, self.records())
        });
        let (mut retained, mut former) = (Vec::new(), Vec::new());
        for instance in instances {
            let token = stable_instance_hash(&instance.hostname, &instance.id);
            retained.push(token);
            former.extend(instance.tags.former_dns_addresses().map(|ip| (token, ip)));
        }
        let is_changed = self.retained_instances != retained || self.former_addresses != former;
        (self.retained_instances, self.former_addresses) = (retained, former);
        is_changed
    }

    /// Builds the routes by which stand-ins reach the service; `None` unless an instance is part of
    /// a multi-host project. `arrange` applies this host's endpoint preferences to each route.
    pub(super) fn build_project_routes(
        &self,
        name: &str,
        mut arrange: impl FnMut(PortKey, &mut Route, &[InstanceServicePortOffer]),
    ) -> Option<ProjectServiceRoutes> {
        let is_in_project =
            |offer: &&InstanceOfferedPorts| offer.record.tags.is_in_compose_project();
        self.offers.iter().find(is_in_project)?;
        let mut named = ProjectServiceRoutes {
            home: self.home.clone(),
            ..ProjectServiceRoutes::default()
        };
        let mut ports = BTreeMap::<PortKey, Vec<InstanceServicePortOffer>>::new();
        let uses_fallbacks = should_use_fallbacks(self.records());
        for offer in self.routable_instance_ports().filter(is_in_project) {
            let record = &offer.record;
            if record.tags.stores_local_data() {
                named.data_hosts.insert(record.hostname.clone());
            }
            let has_ports = record.port_list().iter().any(Port::is_routed_by_name);
            if !has_ports || !offer.named.is_empty() {
                named.availability = named
                    .availability
                    .max(ServiceAvailability::from_instance(record));
            }
            for &(port, offered) in &offer.named {
                let mut record = record.clone();
                if uses_fallbacks && can_serve_as_fallback(&record, port) {
                    named.fallback_hosts.insert(record.hostname.clone());
                    // No instance is healthy, so this unhealthy one gets the port's traffic. Treat
                    // it as alive, but change only a copy of its record.
                    Arc::make_mut(&mut record).status = Status::Alive;
                }
                ports
                    .entry(port)
                    .or_default()
                    .push(InstanceServicePortOffer { record, offered });
            }
        }
        for (port, claims) in ports {
            let mut route = self.build_route(name, port.0, &claims);
            arrange(port, &mut route, &claims);
            let with_mode = |mode| {
                claims
                    .iter()
                    .filter(move |claim| claim.record.parsed_proxy_mode() == Some(mode))
            };
            if port.0 == Protocol::Tcp && with_mode(ProxyMode::Http).next().is_some() {
                let hosts = with_mode(ProxyMode::Tcp).map(|claim| claim.record.hostname.clone());
                named.tcp_hosts.extend(hosts);
            }
            let mut serving = claims.iter().filter(|claim| {
                claim.record.is_alive() || (uses_fallbacks && claim.record.is_late())
            });
            if port.0 == Protocol::Tcp
                && !route.has_no_endpoints()
                && serving.all(|claim| claim.record.tags.is_non_listening_port(port.1))
            {
                named.refused.push(port);
            }
            named.ports.push((port, route));
        }
        Some(named)
    }

    /// Decides the mode of the service. Instances with another mode are left out. UDP ports have no
    /// mode.
    pub(super) fn select_proxy_mode(&mut self) {
        let tcp_claims = self.routable_instance_ports().flat_map(|offer| {
            let addresses = offer.addresses.iter();
            let tcp = addresses.filter(|(port, _)| port.0 == Protocol::Tcp);
            tcp.map(|(_, offered)| (offered.claim_state, &*offer.record))
        });
        let mode = port_ownership::winning_proxy_mode(tcp_claims);
        let mut excluded = Vec::new();
        let mut claims = BTreeMap::<_, Vec<_>>::new();
        for offer in &self.offers {
            excluded.extend_from_slice(&offer.rejected);
            if let Some(home) = self.home_if_on_wrong_host(&offer.record) {
                let reason = ExclusionReason::SecondCopy(home.to_owned());
                excluded.push(new_exclusion(&offer.record, (Protocol::Tcp, 0), reason));
                continue;
            }
            for &(port, offered) in &offer.addresses {
                if port.0 == Protocol::Udp || offer.mode == mode {
                    let record = offer.record.clone();
                    let claims = claims.entry(port).or_default();
                    claims.push(InstanceServicePortOffer { record, offered });
                } else if let Some(mode) = offer.mode {
                    let reason = ExclusionReason::ModeDiffers(mode);
                    excluded.push(new_exclusion(&offer.record, port, reason));
                }
            }
        }
        self.excluded = excluded;
        self.claims = claims;
    }
}

impl InstanceOfferedPorts {
    /// Returns the instance's ports that have a service port, followed by those that stand-ins
    /// forward to.
    pub(super) fn ports(&self) -> impl Iterator<Item = &(PortKey, OfferedPort)> {
        self.addresses.iter().chain(&self.named)
    }

    /// Returns where this host connects to reach one of the instance's ports that stand-ins forward
    /// to; `None` if it cannot reach the port.
    pub(super) fn stand_in_destination(&self, port: PortKey) -> Option<Destination> {
        let (_, offered) = self.named.iter().find(|(key, _)| *key == port)?;
        Some(offered.destination)
    }

    /// Collects the ports of an instance record that can receive traffic. `destination` returns
    /// where this host connects to reach a port.
    ///
    /// The instance is reported as excluded from a service port only if it is alive and none of its
    /// ports can serve that service port.
    pub(super) fn from_record(
        record: &Arc<InstanceRecord>,
        destination: impl Fn(&Port, TunnelTarget) -> Result<Destination, ExclusionReason>,
    ) -> Self {
        let mut addresses = Vec::new();
        let mut named = Vec::new();
        let mut rejected = Vec::new();
        for port in record.port_list() {
            let Some(protocol) = port.protocol().filter(|_| port.is_routable()) else {
                continue;
            };
            let key = (protocol, port.service_port);
            match port_target_from_record(record, port, protocol)
                .and_then(|target| destination(port, target))
            {
                Ok(destination) => {
                    let is_private = port.has_host_only_address() || destination.tunnel.is_some();
                    let offered = OfferedPort {
                        destination,
                        is_private,
                        claim_state: port.claim_state,
                    };
                    match port.is_routed_by_name() {
                        true => named.push(((protocol, port.port), offered)),
                        false => addresses.push((key, offered)),
                    }
                }
                Err(reason) => rejected.push(new_exclusion(record, key, reason)),
            }
        }
        rejected.retain(|exclusion| {
            let port = (exclusion.protocol, exclusion.service_port);
            record.is_alive() && !addresses.iter().any(|(served, _)| *served == port)
        });
        Self {
            record: record.clone(),
            grace_stage: None,
            mode: record.parsed_proxy_mode(),
            addresses,
            named,
            rejected,
        }
    }
}

/// Returns an instance's TCP addresses that other hosts can connect to directly, by service port.
/// Ignores the instance's health, and whether another service uses the same service port.
pub fn public_tcp_addresses(record: &Arc<InstanceRecord>) -> Vec<(u16, SocketAddr)> {
    let addresses =
        InstanceOfferedPorts::from_record(record, |_, target| Ok(target.address.into()))
            .addresses
            .into_iter();
    let addresses = addresses
        .filter(|((protocol, _), offered)| *protocol == Protocol::Tcp && !offered.is_private);
    addresses
        .map(|((_, port), offered)| (port, offered.destination.address))
        .collect()
}

/// Returns the sorted endpoints of those instances in `claims` that satisfy `is_wanted`.
fn sorted_endpoints(
    claims: &[InstanceServicePortOffer],
    is_wanted: impl Fn(&InstanceRecord) -> bool,
) -> Vec<Endpoint> {
    let wanted = claims.iter().filter(|claim| is_wanted(&claim.record));
    let mut endpoints = Vec::from_iter(wanted.map(|claim| Endpoint {
        hostname: claim.record.hostname.clone(),
        id: claim.record.id.clone(),
        address: claim.offered.destination.address,
        tunnel: claim.offered.destination.tunnel,
        address_ownership: claim.offered.destination.address_ownership,
        weight: claim.record.weight(),
        is_watched: claim.record.tags.is_watched_by_deploy(),
    }));
    endpoints.sort();
    endpoints.dedup();
    endpoints
}

/// Returns a route's locality policy. If the instances disagree, the oldest instance's policy
/// applies.
pub(super) fn route_locality_policy(claims: &[InstanceServicePortOffer]) -> Option<LocalityPolicy> {
    let oldest = claims
        .iter()
        .min_by_key(|claim| ClaimRank::new(ServicePortOwnership::Holding, &claim.record));
    oldest?.record.locality
}

pub(super) fn new_exclusion(
    record: &InstanceRecord,
    port: PortKey,
    reason: ExclusionReason,
) -> RouteExclusion {
    let (protocol, service_port) = port;
    RouteExclusion {
        service_port,
        protocol,
        service: record.name.clone(),
        hostname: record.hostname.clone(),
        id: record.id.clone(),
        is_static: record.is_static(),
        reason,
    }
}
