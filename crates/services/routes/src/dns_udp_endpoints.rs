//! The UDP endpoints of services, for DNS answers. DNS clients contact an instance directly, so it
//! does not matter which service a service port is assigned to.

use std::{collections::BTreeMap, net::IpAddr};

use catalog::{InstanceRecord, Protocol, Snapshot};

use super::{
    Endpoint, ExclusionReason, RouteExclusion,
    balancing_labels::is_standby_instance,
    instance_address::{is_loopback, is_unicast_address},
};

/// Returns the sorted UDP ports of alive instances by service, each with its service port or 0.
/// `is_loopback_shared` means that all hosts share one loopback interface. Instances that
/// `excluded` lists as second copies of a stateful service's data are left out.
pub fn udp_endpoints(
    snapshot: &Snapshot,
    excluded: &[RouteExclusion],
    is_loopback_shared: bool,
) -> BTreeMap<String, Vec<(u16, Endpoint)>> {
    let mut by_service: BTreeMap<String, Vec<(u16, Endpoint)>> = BTreeMap::new();
    let instances = snapshot
        .instances()
        .chain(snapshot.instances_of_silent_hosts());
    for record in instances.filter(|record| record.is_alive()) {
        let others = snapshot
            .instances()
            .chain(snapshot.instances_of_silent_hosts());
        if is_standby_instance(record, others.map(AsRef::as_ref)) {
            continue;
        }
        if is_excluded_duplicate(record, excluded) {
            continue;
        }
        let shares_loopback = is_loopback_shared || *record.hostname == *snapshot.hostname;
        let is_reachable =
            |ip: &IpAddr| is_unicast_address(ip) && (shares_loopback || !is_loopback(ip));
        for port in record.public_ports() {
            if port.protocol() != Some(Protocol::Udp) || port.port == 0 {
                continue;
            }
            let Some(ip) = InstanceRecord::port_ip_address(port).filter(is_reachable) else {
                continue;
            };
            let endpoint = Endpoint {
                hostname: record.hostname.clone(),
                id: record.id.clone(),
                address: (ip, port.port).into(),
                weight: record.weight(),
                is_watched: false,
                tunnel: None,
                address_ownership: None,
            };
            let endpoints = by_service.entry(record.name.clone()).or_default();
            endpoints.push((port.service_port, endpoint));
        }
    }
    let is_on_live_host =
        |(_, endpoint): &(u16, Endpoint)| !snapshot.silent.contains_key(&*endpoint.hostname);
    for endpoints in by_service.values_mut() {
        // As in routes, instances on silent hosts (just declared dead, but may still return) only
        // count if there are no others.
        if endpoints.iter().any(is_on_live_host) {
            endpoints.retain(is_on_live_host);
        }
        endpoints.sort();
    }
    by_service
}

fn is_excluded_duplicate(instance: &InstanceRecord, excluded: &[RouteExclusion]) -> bool {
    instance.tags.is_routed_only_at_home()
        && excluded.iter().any(|exclusion| {
            matches!(exclusion.reason, ExclusionReason::SecondCopy(_))
                && (&exclusion.hostname, &exclusion.id) == (&instance.hostname, &instance.id)
        })
}
