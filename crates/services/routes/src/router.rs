//! Incremental route computation. For each new snapshot, only the services with a changed instance
//! are recomputed, along with the ports that they offer now or offered before.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Instant,
};

use catalog::{
    Homes, InstanceRecord, LocalHost, Port, Protocol, ProxyMode, Snapshot, merge_join_by,
};

use super::{
    Destination, ExclusionReason, PortKey, RouteExclusion, Routes, TunnelProxyConfig, TunnelTarget,
    data_homes,
    endpoint_preferences::{RouteKey, RouteLocalityPreferences},
    guest_targets::guest_ports_by_tag,
    instance_address::{is_host_local, is_loopback, port_target_from_record},
    loopback_instances,
    offered_ports::{
        InstanceOfferedPorts, InstanceServicePortOffer, ServiceInstances, new_exclusion,
        route_locality_policy,
    },
    port_ownership,
    port_placement::{ServicePortClaimant, decide_placement, is_route_private},
    scrape_targets,
};

/// Derives routes from consecutive snapshots.
#[derive(Debug, Default)]
pub struct Router {
    /// Whether all hosts share the loopback interface of one machine.
    is_loopback_shared: bool,
    host: LocalHost,
    /// Addresses that became or stopped being host-local, or that are now reached differently.
    changed_addresses: BTreeSet<IpAddr>,
    /// IDs of this host's instances whose containers have changed.
    changed_containers: BTreeSet<String>,
    /// Ports to recompute because this host's state changed.
    due_ports: BTreeSet<PortKey>,
    /// Services of multi-host projects to recompute because this host's state changed.
    due_names: BTreeSet<String>,
    /// Whether the destination of every instance must be recomputed.
    is_all_due: bool,
    /// Whether [`Routes::tunnels`] must be recomputed.
    are_tunnels_due: bool,
    /// Whether [`Routes::retained_instances`] must be recomputed.
    is_retained_due: bool,
    pub(super) routes: Routes,
    seen: Option<Snapshot>,
    /// Services with an instance that offers a service port, or is part of a project.
    services: BTreeMap<String, ServiceInstances>,
    /// Names of the services that claim each service port.
    claimants: BTreeMap<PortKey, BTreeSet<String>>,
    /// Instances that are excluded because another service owns their service port.
    port_conflicts: BTreeMap<PortKey, Vec<RouteExclusion>>,
    preferences: RouteLocalityPreferences,
    /// Names of the services whose instances are all backups.
    pub(super) only_backups: BTreeSet<String>,
    /// Names of the services whose traffic goes to late instances.
    pub(super) only_late: BTreeSet<String>,
}

impl Router {
    /// Creates a router for a host whose advertised address is `advertised`. If that is a loopback
    /// address, the router assumes that all hosts of the cluster run on one machine.
    pub fn with_advertised_ip(advertised: IpAddr) -> Self {
        Self {
            is_loopback_shared: is_loopback(&advertised),
            ..Self::default()
        }
    }

    /// Updates this host's state, which applies to the routes that are derived next.
    pub fn set_host(&mut self, host: &LocalHost) {
        if self.host == *host {
            return;
        }
        let before = std::mem::replace(&mut self.host, host.clone());
        self.is_all_due |= before.is_private != host.is_private
            || before.tunnel_keys.is_empty() != host.tunnel_keys.is_empty();
        self.are_tunnels_due = true;
        let addresses = before.bridge_addresses.iter().chain(&host.bridge_addresses);
        let named = [before.address, before.bind, host.address, host.bind];
        let addresses = addresses.copied().chain(named.into_iter().flatten());
        self.changed_addresses.extend(addresses.filter(|ip| {
            before.is_bind_or_bridge_address(*ip) != host.is_bind_or_bridge_address(*ip)
        }));
        let has_new_local_ports = before.nat_local_addresses != host.nat_local_addresses
            || before.loopback_ports != host.loopback_ports;
        self.changed_addresses
            .extend(host.address.filter(|_| has_new_local_ports));
        let ids = before.containers.keys().chain(host.containers.keys());
        let relocated = ids.filter(|id| before.containers.get(*id) != host.containers.get(*id));
        self.changed_containers.extend(relocated.cloned());
        if before.homes != host.homes {
            self.update_homes(&before.homes);
        }
        if affects_all_routes(&before, host) {
            self.due_ports.extend(self.claimants.keys());
            self.due_names.extend(self.routes.named.keys().cloned());
        } else {
            let published = before
                .published_ports
                .symmetric_difference(&host.published_ports);
            self.due_ports.extend(published);
        }
    }

    /// Rebuilds [`Routes::homes`], and marks the services whose home has moved as due.
    fn update_homes(&mut self, before: &Homes) {
        let current = &self.host.homes;
        let services = before
            .service_host_pairs()
            .chain(current.service_host_pairs())
            .map(|(name, _)| name);
        let moved = services.filter(|name| before.host_of(name) != current.host_of(name));
        self.due_names.extend(moved.map(str::to_owned));
        let hashes = current
            .service_host_pairs()
            .map(|(name, host)| data_homes::service_home_hash(name, host));
        self.routes.homes = Arc::new(hashes.collect());
    }

    /// Updates the routes to match `snapshot`, and returns them. The result equals that of
    /// [`Routes::from_snapshot`], with one exception: a port that is redirected with nftables stays
    /// redirected for as long as it has a route.
    pub fn apply_snapshot(&mut self, snapshot: &Snapshot) -> &Routes {
        self.apply_snapshot_at(snapshot, Instant::now())
    }

    /// Like [`Self::apply_snapshot`], at the time `now`, which determines how far traffic has
    /// shifted back to nearby instances that have returned.
    pub(super) fn apply_snapshot_at(&mut self, snapshot: &Snapshot, now: Instant) -> &Routes {
        let older = self.seen.take().unwrap_or_else(|| Snapshot::empty("", ""));
        // Names of the services whose offered ports have changed.
        let mut names = std::mem::take(&mut self.due_names);
        // Remove instances before adding any. An instance keeps the same record when its host
        // changes between alive and silent (just declared dead). Removing the old entry later would
        // therefore also remove the new one.
        for instance in changed_silent_instances(&older, snapshot) {
            names.extend(self.remove_instance(instance));
        }
        for difference in snapshot.changes_since(&older) {
            let mut records = difference.before.into_iter().chain(difference.after);
            self.are_tunnels_due |= records.any(|record| *record.hostname == *snapshot.hostname);
            if let Some(before) = difference.before {
                names.extend(self.remove_instance(before));
            }
            if let Some(after) = difference.after {
                names.extend(self.add_instance(after, snapshot));
            }
        }
        for instance in changed_silent_instances(snapshot, &older) {
            names.extend(self.add_instance(instance, snapshot));
        }
        let hosts = changed_tunnel_hosts(&older, snapshot);
        self.refresh_destinations(&hosts, snapshot, &mut names);
        for name in &names {
            if let Some(instances) = self.services.get_mut(name) {
                instances.select_home(self.host.homes.host_of(name));
            }
        }
        // Tunnel targets for guests (non-member client machines) include the instances of other
        // hosts, so any changed service affects them.
        self.are_tunnels_due |= !names.is_empty() && !self.host.tunnel_trust.guests.is_empty();
        if self.are_tunnels_due || !hosts.is_empty() {
            self.update_tunnels(snapshot);
        }
        self.are_tunnels_due = false;
        self.seen = Some(snapshot.clone());

        let mut ports = std::mem::take(&mut self.due_ports);
        let mut are_exclusions_due = false;
        for key in self.preferences.stale_routes(snapshot, now) {
            match key {
                RouteKey::ServicePort(port) => ports.insert(port),
                RouteKey::Named(name, _) => names.insert(name),
            };
        }
        // Update all services before any port: which service gets a port depends on all services
        // that ask for it.
        for name in &names {
            are_exclusions_due |= self.update_service(name, &mut ports);
            self.update_project_routes(name, snapshot, now);
            self.update_scrape_targets(name, snapshot);
        }
        if !older.departed.ptr_eq(&snapshot.departed) {
            // The reason for an exclusion may name a dead host.
            ports.extend(self.port_conflicts.keys());
            let lost = scrape_targets::dead_host_instances(&older)
                .chain(scrape_targets::dead_host_instances(snapshot));
            for instance in lost.filter(|instance| instance.tags.is_in_compose_project()) {
                if names.insert(instance.name.clone()) {
                    self.update_scrape_targets(&instance.name, snapshot);
                }
            }
        }
        for &port in &ports {
            are_exclusions_due |= self.update_port(port, snapshot, now);
        }
        if self.is_retained_due {
            let services = self.services.values();
            let retained = services
                .clone()
                .flat_map(|instances| &instances.retained_instances);
            let former = services.flat_map(|instances| &instances.former_addresses);
            self.routes.retained_instances = Arc::new(retained.copied().collect());
            self.routes.former_addresses = Arc::new(former.copied().collect());
            self.is_retained_due = false;
        }
        if are_exclusions_due {
            self.rebuild_exclusions();
        }
        &self.routes
    }

    /// Recomputes the offered ports of instances whose records are unchanged, but which this host
    /// may now reach differently. `tunnel_hosts` are the [`changed_tunnel_hosts`].
    /// Adds the affected services to `names`.
    fn refresh_destinations(
        &mut self,
        tunnel_hosts: &[&str],
        snapshot: &Snapshot,
        names: &mut BTreeSet<String>,
    ) {
        let moved = std::mem::take(&mut self.changed_addresses);
        let is_all_due = std::mem::take(&mut self.is_all_due);
        if is_all_due || !moved.is_empty() {
            for record in snapshot
                .instances()
                .chain(snapshot.instances_of_silent_hosts())
            {
                if is_all_due || has_address_in(record, &moved) {
                    self.refresh_instance(record, snapshot, names);
                }
            }
        }
        for name in tunnel_hosts {
            let Some(host) = snapshot.hosts.get(*name) else {
                continue;
            };
            for record in host.instances() {
                self.refresh_instance(record, snapshot, names);
            }
        }
        let relocated = std::mem::take(&mut self.changed_containers);
        for id in &relocated {
            if let Some(record) = snapshot.instance_by_host_and_id(&snapshot.hostname, id) {
                self.refresh_instance(record, snapshot, names);
            }
        }
    }

    fn refresh_instance(
        &mut self,
        record: &Arc<InstanceRecord>,
        snapshot: &Snapshot,
        names: &mut BTreeSet<String>,
    ) {
        names.extend(self.remove_instance(record));
        names.extend(self.add_instance(record, snapshot));
    }

    /// Removes an instance. Returns the name of its service if that may change routes.
    fn remove_instance(&mut self, record: &Arc<InstanceRecord>) -> Option<String> {
        let instances = self.services.get_mut(&record.name)?;
        let before = instances.offers.len();
        instances
            .offers
            .retain(|offer| !Arc::ptr_eq(&offer.record, record));
        (instances.offers.len() < before).then(|| record.name.clone())
    }

    /// Adds an instance. Returns the name of its service if that may change routes.
    fn add_instance(
        &mut self,
        record: &Arc<InstanceRecord>,
        snapshot: &Snapshot,
    ) -> Option<String> {
        if record.is_tombstone() {
            return None;
        }
        let mut offer = InstanceOfferedPorts::from_record(record, |port, target| {
            self.destination_for(record, port, target, snapshot)
        });
        let silent = snapshot.silent.get(&*record.hostname);
        offer.grace_stage = silent.map(|host| host.stage);
        if offer.addresses.is_empty()
            && offer.rejected.is_empty()
            && !record.tags.is_in_compose_project()
        {
            return None;
        }
        let instances = self.services.entry(record.name.clone()).or_default();
        instances.offers.push(offer);
        Some(record.name.clone())
    }

    /// Returns where this host connects to reach an instance's port, or why it cannot.
    fn destination_for(
        &self,
        record: &InstanceRecord,
        port: &Port,
        target: TunnelTarget,
        snapshot: &Snapshot,
    ) -> Result<Destination, ExclusionReason> {
        if *record.hostname == *snapshot.hostname {
            Ok(self.resolve_local_target(target, record, port).into())
        } else if self.is_host_local(port, target) {
            Err(ExclusionReason::OnLoopback(port.ip.clone()))
        } else {
            target.remote_destination(port.reachability, record, snapshot, &self.host)
        }
    }

    /// Returns `target`, a port on this host, with two details filled in: which container owns its
    /// IP address, and the address at which this host reaches it.
    fn resolve_local_target(
        &self,
        target: TunnelTarget,
        record: &InstanceRecord,
        port: &Port,
    ) -> TunnelTarget {
        TunnelTarget {
            address_ownership: self.host.address_ownership(record, port),
            address: self.host.local_address_for(target.protocol, target.address),
            ..target
        }
    }

    fn is_host_local(&self, port: &Port, target: TunnelTarget) -> bool {
        is_host_local(port, target, &self.host, self.is_loopback_shared)
    }

    /// Rebuilds [`Routes::tunnels`]: the tunnel keys, and the ports to which incoming tunnels may
    /// connect.
    fn update_tunnels(&mut self, snapshot: &Snapshot) {
        let guest_targets = guest_ports_by_tag(&self.services, &self.host, &snapshot.hostname);
        let mut tunnels = TunnelProxyConfig {
            is_expected: !guest_targets.is_empty(),
            guest_targets,
            keys: self.host.tunnel_keys.clone(),
            trust: self.host.tunnel_trust.clone(),
            namespaces: self.host.isolated_namespaces().collect(),
            ..TunnelProxyConfig::default()
        };
        let own = snapshot.hosts.get(&snapshot.hostname);
        // A host without a tunnel key accepts no tunnels, so it offers none of its instances as
        // targets.
        let own = own.filter(|_| !tunnels.keys.is_empty()).into_iter();
        let mut peers = snapshot.tunnel_hosts.values();
        let is_any_private = self.host.is_private || peers.any(|peer| peer.is_private);
        // Leave out stateful instances unless this host is their service's home. This way, even a
        // remote agent that does not know which host is the home cannot tunnel to the wrong copy of
        // the data.
        let served = own.flat_map(|host| host.live_records());
        for record in served.filter(|record| !self.host.homes.is_away_from_home(record)) {
            for port in record.port_list() {
                let protocol = port.protocol().filter(|_| port.is_routable());
                let target = protocol
                    .and_then(|protocol| port_target_from_record(record, port, protocol).ok());
                if let Some(target) = target.filter(|target| !self.is_host_local(port, *target)) {
                    let tag = target.identity_hash(record);
                    let target = self.resolve_local_target(target, record, port);
                    let entry = tunnels.targets.entry(tag).or_insert(target);
                    // Two records map to the same tunnel target if a new container reuses the
                    // address of an old one whose record is not withdrawn yet. Keep the stronger
                    // evidence of which container has the address. Evidence that Docker has
                    // confirmed sorts highest.
                    entry.address_ownership = entry.address_ownership.max(target.address_ownership);
                    tunnels.is_expected |= is_any_private || port.has_host_only_address();
                }
            }
        }
        if *self.routes.tunnels != tunnels {
            self.routes.tunnels = Arc::new(tunnels);
        }
    }

    /// Recomputes a service's proxy mode and the service ports that it asks for, and adds the
    /// affected ports to `ports`. Returns whether the service had excluded instances before, or has
    /// any now.
    fn update_service(&mut self, name: &str, ports: &mut BTreeSet<PortKey>) -> bool {
        let Some(instances) = self.services.get_mut(name) else {
            return false;
        };
        let old_claims = std::mem::take(&mut instances.claims);
        let had_exclusions = !instances.excluded.is_empty();
        instances.select_proxy_mode();
        self.is_retained_due |= instances.update_kept_connections();
        let has_exclusions = !instances.excluded.is_empty();
        match instances.has_only_backups() {
            true => self.only_backups.insert(name.to_owned()),
            false => self.only_backups.remove(name),
        };
        match instances.uses_late_instances() {
            true => self.only_late.insert(name.to_owned()),
            false => self.only_late.remove(name),
        };
        for port in old_claims.keys() {
            if let Some(names) = self.claimants.get_mut(port) {
                names.remove(name);
            }
        }
        for port in instances.claims.keys() {
            let names = self.claimants.entry(*port).or_default();
            names.insert(name.to_owned());
        }
        ports.extend(old_claims.keys().chain(instances.claims.keys()));
        if instances.offers.is_empty() {
            self.services.remove(name);
        }
        had_exclusions || has_exclusions
    }

    /// Recomputes the routes by which stand-ins reach the service `name`.
    fn update_project_routes(&mut self, name: &str, snapshot: &Snapshot, now: Instant) {
        let key = |port| RouteKey::Named(name.to_owned(), port);
        let new = self.services.get(name).and_then(|instances| {
            instances.build_project_routes(name, |port, route, claims| {
                self.preferences.weight_endpoints(
                    key(port),
                    route_locality_policy(claims),
                    route,
                    &self.host,
                    snapshot,
                    now,
                );
            })
        });
        let old = self.routes.named.get(name).map(Arc::as_ref);
        if old == new.as_ref() {
            return;
        }
        for (port, _) in old.iter().flat_map(|old| &old.ports) {
            if new.as_ref().is_none_or(|new| new.route(*port).is_none()) {
                self.preferences.forget_route_locality(&key(*port));
            }
        }
        let named = Arc::make_mut(&mut self.routes.named);
        match new {
            Some(new) => named.insert(name.to_owned(), Arc::new(new)),
            None => named.remove(name),
        };
    }

    fn update_scrape_targets(&mut self, name: &str, snapshot: &Snapshot) {
        let new = scrape_targets::service_scrape_targets(
            name,
            self.services.get(name),
            snapshot,
            &self.host.homes,
        );
        if self.routes.scrapes.get(name).map_or(&[][..], |old| old) == new {
            return;
        }
        let scrapes = Arc::make_mut(&mut self.routes.scrapes);
        match new.is_empty() {
            true => scrapes.remove(name),
            false => scrapes.insert(name.to_owned(), Arc::new(new)),
        };
    }

    /// Recomputes which service gets a service port, and the port's route. Returns whether the port
    /// had excluded instances before, or has any now.
    fn update_port(&mut self, port: PortKey, snapshot: &Snapshot, now: Instant) -> bool {
        let (protocol, number) = port;
        let had_exclusions = self.port_conflicts.remove(&port).is_some();
        if protocol == Protocol::Tcp {
            self.routes.after_ramp_up.remove(&number);
        }
        let claimants = self.claimants.get(&port).into_iter().flatten();
        let claims: Vec<(&str, &Vec<InstanceServicePortOffer>)> = claimants
            .filter_map(|name| Some((name.as_str(), self.services.get(name)?.claims.get(&port)?)))
            .collect();
        let owner = port_ownership::owning_service(
            all_claims(&claims).map(|claim| (claim.offered.claim_state, &*claim.record)),
        );
        let port_conflicts: Vec<RouteExclusion> = all_claims(&claims)
            .filter_map(|claim| {
                let reason =
                    port_ownership::exclusion_reason(&claim.record, port, owner, snapshot)?;
                Some(new_exclusion(&claim.record, port, reason))
            })
            .collect();
        let has_exclusions = !port_conflicts.is_empty();
        if has_exclusions {
            self.port_conflicts.insert(port, port_conflicts);
        }
        let instances = port_claimants(&claims, owner, snapshot);
        let previous = self.routes.for_protocol(protocol).get(&number);
        let previous = previous.map(|route| route.placement);
        let placement = decide_placement(port, &instances, &self.host, previous);
        let Some(&(owner, owned)) = claims.iter().find(|(name, _)| Some(*name) == owner) else {
            // The port is not assigned to any service. If some service is waiting for it, record it
            // as a port without a route, so that its clients are refused instead of reaching a
            // container that publishes the same port number.
            let vacancy = (!claims.is_empty()).then_some(placement);
            self.routes.set_vacant(port, vacancy);
            if vacancy.is_none() {
                self.claimants.remove(&port);
            }
            self.preferences
                .forget_route_locality(&RouteKey::ServicePort(port));
            self.routes.for_protocol_mut(protocol).remove(&number);
            return had_exclusions || has_exclusions;
        };
        let mut route = self.services[owner].build_route(owner, protocol, owned);
        route.placement = placement;
        route.is_private = is_route_private(&instances, &self.host);
        loopback_instances::prefer_own_loopback(&mut route, owned, &snapshot.hostname);
        let key = RouteKey::ServicePort(port);
        let after_ramp_up = self.preferences.weight_endpoints(
            key,
            route_locality_policy(owned),
            &mut route,
            &self.host,
            snapshot,
            now,
        );
        if let Some(after_ramp_up) = after_ramp_up.filter(|_| protocol == Protocol::Tcp) {
            self.routes
                .after_ramp_up
                .insert(number, Arc::new(after_ramp_up));
        }
        // Without a healthy instance, a port in mode `tcp` has no route and refuses its clients. In
        // other modes the route stays, so that the proxy responds with an error.
        let is_refused = route.has_no_endpoints() && route.mode == ProxyMode::Tcp;
        self.routes
            .set_vacant(port, is_refused.then_some(placement));
        let routes = self.routes.for_protocol_mut(protocol);
        if is_refused {
            routes.remove(&number);
        } else if routes.get(&number).is_none_or(|current| **current != route) {
            routes.insert(number, Arc::new(route));
        }
        had_exclusions || has_exclusions
    }

    /// Returns when the routes next change without a new snapshot, which happens at each step of
    /// the gradual shift of traffic back to nearby instances.
    pub(super) fn next_ramp_up_step_at(&self, now: Instant) -> Option<Instant> {
        self.preferences.next_locality_ramp_up_at(now)
    }

    fn rebuild_exclusions(&mut self) {
        let alone = self
            .services
            .values()
            .flat_map(|instances| &instances.excluded);
        let port_conflicts = self.port_conflicts.values().flatten();
        let mut excluded: Vec<_> = alone.chain(port_conflicts).cloned().collect();
        excluded.sort();
        excluded.dedup();
        self.routes.excluded = excluded;
    }
}

/// Whether this host's state has changed in a way that affects the route of every port.
fn affects_all_routes(before: &LocalHost, after: &LocalHost) -> bool {
    before.address != after.address
        || before.bind != after.bind
        || before.can_redirect_ports != after.can_redirect_ports
        || before.can_steer_connections != after.can_steer_connections
        || before.has_other_proxy != after.has_other_proxy
        || before.unreachable_members != after.unreachable_members
}

/// Whether a port of an instance has one of these addresses.
fn has_address_in(record: &InstanceRecord, addresses: &BTreeSet<IpAddr>) -> bool {
    let mut ports = record.port_list().iter();
    ports
        .any(|port| InstanceRecord::port_ip_address(port).is_some_and(|ip| addresses.contains(&ip)))
}

/// Returns all instances that ask for a service port. `claims` holds them grouped by service.
fn port_claimants<'a>(
    claims: &[(&str, &'a Vec<InstanceServicePortOffer>)],
    owner: Option<&str>,
    snapshot: &Snapshot,
) -> Vec<ServicePortClaimant<'a>> {
    let mut claimants = Vec::new();
    for &(name, claims) in claims {
        claimants.extend(claims.iter().map(|claim| ServicePortClaimant {
            record: &claim.record,
            destination: claim.offered.destination,
            is_here: *claim.record.hostname == *snapshot.hostname,
            makes_private: claim.offered.is_private && Some(name) == owner,
        }));
    }
    claimants
}

fn all_claims<'a>(
    claims: &'a [(&str, &Vec<InstanceServicePortOffer>)],
) -> impl Iterator<Item = &'a InstanceServicePortOffer> {
    claims.iter().flat_map(|(_, claims)| claims.iter())
}

/// Returns the instances of the silent hosts in `one` whose entry differs or is missing in `other`.
fn changed_silent_instances<'a>(
    one: &'a Snapshot,
    other: &'a Snapshot,
) -> impl Iterator<Item = &'a Arc<InstanceRecord>> {
    let changed = one.silent.iter().filter(|(name, host)| {
        let known = other.silent.get(*name);
        known.is_none_or(|known| !Arc::ptr_eq(known, host))
    });
    changed.flat_map(|(_, host)| &host.instances)
}

/// Returns the members that started or stopped accepting tunnels, or whose tunnel settings changed.
fn changed_tunnel_hosts<'a>(older: &'a Snapshot, newer: &'a Snapshot) -> Vec<&'a str> {
    if older.topology_version == newer.topology_version {
        return Vec::new();
    }
    let (before, after) = (older.tunnel_hosts.iter(), newer.tunnel_hosts.iter());
    let pairs = merge_join_by(before, after, |one, other| one.0.cmp(other.0));
    let changed = pairs.filter(|(before, after)| before != after);
    changed
        .filter_map(|(before, after)| Some(&**before.or(after)?.0))
        .collect()
}
