//! Finds a service's *neighbours*: containers that share a network with it and call it directly,
//! not through a stand-in. They may cache its IP address.
//!
//! Containers outside the project can always be neighbours. Containers inside the project are
//! neighbours only if the service has the label `SidecarDirect`. For a stand-in, all its callers
//! are neighbours.

use std::net::IpAddr;

use discovery::docker::{compose::SERVICE_LABEL, project::STAND_IN_LABEL};
use docker::{Container, DaemonError, DockerClient, Network};
use ipnet::{IpNet, Ipv4Net};

use super::{changes::NeighbourNetwork, record::StateForNextDeploy, version::ProjectVersion};
use crate::daemon::forwarder;

pub(super) async fn find_shared_networks(
    docker: &DockerClient,
    version: &ProjectVersion<'_>,
    record: &StateForNextDeploy,
) -> Result<Vec<NeighbourNetwork>, DaemonError> {
    let mut shared = Vec::new();
    let mut running = docker.clone().list_containers().await?.containers;
    running.retain(Container::is_running);
    for (key, network) in &version.project.networks {
        let described = match docker.inspect_network(&network.name).await {
            Err(DaemonError::NotFound { .. }) => continue,
            described => described?,
        };
        let subnets = described.subnets().filter_map(|subnet| subnet.parse().ok());
        let subnets: Vec<IpNet> = subnets.collect();
        let bridge = (described.driver == "bridge").then_some(&network.name);
        let is_member = |other: &&Container| {
            other
                .addresses_by_network()
                .any(|(name, _)| name == network.name)
        };
        let others = Vec::from_iter(running.iter().filter(is_member));
        for service in version.services() {
            let mut addresses = last_known_ip_addresses(version, record, service);
            addresses.retain(|address| subnets.iter().any(|subnet| subnet.contains(address)));
            let was_down = version.service(service).networks.contains_key(key)
                && may_have_stopped(version, record, service);
            if addresses.is_empty() && !was_down {
                continue;
            }
            let callers = others
                .iter()
                .filter(|other| may_cache_service_ip(version, other, service));
            let neighbours = Vec::from_iter(callers.map(|other| other.display_name().to_owned()));
            if neighbours.is_empty() {
                continue;
            }
            let forwarders = others.iter().filter(|other| {
                forwarder::forwarded_service(other) == Some((&version.project.name, service))
            });
            shared.push(NeighbourNetwork {
                service: service.to_owned(),
                neighbours,
                bridge: bridge
                    .filter(|_| are_last_ips_certain(version, record, service))
                    .cloned(),
                subnets: subnets.clone(),
                addresses,
                was_down,
                forwarders_max: forwarder_capacity(&described, &others)
                    + forwarders.clone().count(),
                forwarders: forwarders.clone().map(|one| one.id.clone()).collect(),
                temporary_addresses: forwarders.flat_map(|one| one.addresses()).collect(),
            });
        }
    }
    Ok(shared)
}

/// Returns how many more forwarders fit in a network. A forwarder is a container that takes over a
/// service's temporary IP address and forwards its connections. Together they may take half of the
/// network's free IP addresses.
fn forwarder_capacity(network: &Network, members: &[&Container]) -> usize {
    let ranges = network
        .ipam_pools()
        .filter_map(|pool| pool.range.as_ref().or(pool.subnet.as_ref())?.parse().ok());
    let addresses = ranges.map(|range: Ipv4Net| range.hosts().size_hint().0);
    // Subtract one address for the gateway. An IPv6-only network counts as having unlimited
    // addresses.
    let addresses = addresses
        .reduce(usize::saturating_add)
        .unwrap_or(usize::MAX)
        - 1;
    let forwarders = members
        .iter()
        .copied()
        .filter_map(forwarder::forwarded_service)
        .count();
    let free = addresses.saturating_sub(members.len() - forwarders);
    (free / 2).saturating_sub(forwarders)
}

pub(crate) fn last_known_ip_addresses(
    version: &ProjectVersion<'_>,
    record: &StateForNextDeploy,
    service: &str,
) -> Vec<IpAddr> {
    if let Some(pending) = record.pending_addresses.get(service) {
        return pending.clone();
    }
    let running = version
        .containers_before_deploy(service)
        .filter(|one| one.is_up());
    let present = Vec::from_iter(running.flat_map(|container| container.addresses.clone()));
    match record.addresses.get(service) {
        Some(recorded) if present.is_empty() && version.should_record_ips(service) => {
            recorded.clone()
        }
        _ => present,
    }
}

/// Whether the service's last IP addresses are known for certain. They can be uncertain if the
/// service is down now, since a restart after the last deploy could have changed them. In that case
/// the recorded addresses are no better a guess than the lowest free addresses of the network.
fn are_last_ips_certain(
    version: &ProjectVersion<'_>,
    record: &StateForNextDeploy,
    service: &str,
) -> bool {
    let mut containers = version.containers_before_deploy(service);
    version.allows_direct_calls(service)
        || record.pending_addresses.contains_key(service)
        || containers.any(|container| container.is_up() || container.has_started_once)
}

/// Whether the service may have stopped since the last deploy. A container releases its IP address
/// whenever it stops.
fn may_have_stopped(
    version: &ProjectVersion<'_>,
    record: &StateForNextDeploy,
    service: &str,
) -> bool {
    let mut containers = version.containers_before_deploy(service).peekable();
    if let Some(pending) = record.pending_addresses.get(service) {
        // An earlier deploy of the service did not finish. Unless the service has all its old IP
        // addresses back, treat it as having stopped. A caller that restarted meanwhile may have
        // cached the address of a temporary container.
        let is_held = |address| {
            containers
                .clone()
                .any(|one| one.addresses.contains(address))
        };
        return !pending.iter().all(is_held);
    }
    match containers.peek() {
        _ if !version.allows_direct_calls(service) => false,
        Some(_) => containers.any(|container| !container.is_up() || container.restarts > 0),
        None => record.addresses.contains_key(service),
    }
}

fn may_cache_service_ip(
    version: &ProjectVersion<'_>,
    container: &Container,
    service: &str,
) -> bool {
    let label = |name| container.label(name);
    if label(STAND_IN_LABEL).is_some() || forwarder::forwarded_service(container).is_some() {
        return false;
    }
    if label("com.docker.compose.project") == Some(&version.project.name) {
        // The project's own containers may cache the address of a stand-in, since they call it.
        // That does not apply to a stand-in that only serves the published ports of a local
        // service, because it is called only on those ports.
        let is_stand_in = version.override_entry_owner(service).is_none()
            && version
                .containers_before_deploy(service)
                .all(|old| old.is_stand_in);
        return (is_stand_in || version.allows_direct_calls(service))
            && label(SERVICE_LABEL) != Some(service);
    }
    // The caller is outside the project. If the service has labels or variables for Traefik, Caddy
    // or nginx-proxy, assume that the caller is that reverse proxy, which notices address changes
    // itself.
    !version.service(service).has_proxy_settings()
}
