//! Assigns IP addresses to stand-ins in networks that use static addresses. Does no I/O.
//!
//! Docker assigns the lowest free address, and stand-ins start before the services. A stand-in
//! could therefore take a service's static address. In networks where that can happen, stand-ins
//! get static addresses too, from the end of the range.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    str::FromStr,
};

use docker::IpamPool;
use ipnet::IpNet;
use problem::{Error, Problem};

use crate::{override_file::override_entry::OverrideEntry, plan::Plan};

/// The fixed addresses of the stand-ins.
#[derive(Debug, Default)]
pub struct StandInAddresses {
    /// Network and address, by the stand-in's name in the override file.
    assigned: HashMap<String, Vec<(String, IpAddr)>>,
    /// The name of a network that has too few free addresses, if there is one.
    exhausted_network: Option<String>,
}

impl StandInAddresses {
    pub fn assign(plan: &Plan<'_>) -> Self {
        let mut addresses = Self::default();
        for (network, settings) in &plan.project.networks {
            // Only assign addresses in bridge networks. In a network that spans hosts, every host
            // would choose the same ones.
            if settings.is_bridge() {
                for pool in settings.pools() {
                    addresses.assign_from_pool(plan, network, pool);
                }
            }
        }
        addresses
    }

    /// Fails if a network had no free address for a stand-in.
    pub fn require_enough(&self) -> Result<(), Error> {
        let Some(network) = &self.exhausted_network else {
            return Ok(());
        };
        let what = format!("the network {network} has too few free addresses");
        let problem = Problem::failed("compose", what)
            .with_cause("sidecar needs up to two IP addresses for each service")
            .with_remedy("give the network a larger subnet in the Compose file");
        Err(problem.into())
    }

    /// Adds the addresses of a stand-in to its settings.
    pub(crate) fn add_addresses_to_entry(
        &self,
        name: &str,
        mut settings: OverrideEntry,
    ) -> OverrideEntry {
        for (network, address) in self.assigned.get(name).into_iter().flatten() {
            settings.set_address(network, *address);
        }
        settings
    }

    fn assign_from_pool(&mut self, plan: &Plan<'_>, network: &str, pool: &IpamPool) {
        let Some(subnet) = parse_optional::<IpNet>(pool.subnet.as_deref()) else {
            return;
        };
        let range = parse_optional(pool.range.as_deref()).unwrap_or(subnet);
        let fixed = plan.project.static_addresses_in(network);
        let is_contested = fixed.iter().any(|address| range.contains(address));
        let taken = &used_addresses(plan, network, pool, subnet) | &fixed;
        let mut free = range
            .hosts()
            .rev()
            .filter(|address| !taken.contains(address));
        let usable = |addresses: &[IpAddr]| {
            let mut addresses = addresses.iter().copied();
            addresses.find(|address| subnet.contains(address) && !fixed.contains(address))
        };
        for name in stand_ins_needing_address(plan, network, subnet) {
            let container = plan
                .newest_container(&name)
                .filter(|container| container.is_stand_in);
            let is_in_place = plan
                .container_kept_by_plan(&name)
                .is_some_and(|container| usable(&container.addresses).is_some());
            let address = match container.and_then(|container| usable(&container.fixed_addresses)) {
                Some(address) => Some(address),
                None if is_in_place || !is_contested => continue,
                None => free.next(),
            };
            match address {
                Some(address) => self
                    .assigned
                    .entry(name)
                    .or_default()
                    .push((network.to_owned(), address)),
                None => self.exhausted_network = Some(network.to_owned()),
            }
        }
    }
}

/// Returns the stand-ins in a network that need an address. A stand-in that inherits the fixed
/// address of the service it replaces is left out.
fn stand_ins_needing_address(plan: &Plan<'_>, network: &str, subnet: IpNet) -> Vec<String> {
    let mut names = Vec::new();
    for (name, service) in &plan.project.services {
        let Some(attachment) = service.networks.get(network) else {
            continue;
        };
        if plan.adjacent_stand_ins.contains(name.as_str()) {
            names.push(plan.extra_stand_in_name(name));
        }
        if plan.has_ingress(name) {
            names.push(plan.ingress_name(name));
        }
        let has_address = plan.project.is_private_network(network)
            && attachment.has_fixed_ip_in_family(subnet.addr());
        if plan.placement.stand_ins.contains_key(name) && !has_address {
            names.push(name.clone());
        }
    }
    names
}

/// Returns the addresses that are not free: the network, broadcast, gateway and reserved addresses,
/// and those of existing containers.
fn used_addresses(
    plan: &Plan<'_>,
    network: &str,
    pool: &IpamPool,
    subnet: IpNet,
) -> BTreeSet<IpAddr> {
    let reserved = pool.reserved.iter().flat_map(BTreeMap::values);
    let mut taken: BTreeSet<IpAddr> = reserved.filter_map(|text| text.parse().ok()).collect();
    taken.extend(&plan.project.networks[network].used);
    taken.extend([subnet.network(), subnet.broadcast()]);
    let first = subnet.hosts().find(|address| *address != subnet.network());
    taken.extend(parse_optional(pool.gateway.as_deref()).or(first));
    for container in plan.containers {
        taken.extend(container.addresses.iter().chain(&container.fixed_addresses));
    }
    taken
}

fn parse_optional<T: FromStr>(text: Option<&str>) -> Option<T> {
    text?.parse().ok()
}
