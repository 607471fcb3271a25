//! Instances that are published only at a loopback address, such as a cache on each host.
//!
//! Such an instance is meant for clients on its own host. While a host has one in its route, the
//! loopback instances of other hosts only get traffic if no other instance responds. A host without
//! such an instance reaches those of other hosts through tunnels. Instances with other addresses
//! keep their share of the traffic.

use catalog::{LocalityPolicy, Port, ServicePortOwnership};

use super::{
    Endpoint, LoadBalancingSettings, Route, offered_ports::InstanceServicePortOffer,
    port_ownership::ClaimRank,
};

/// If the host `hostname` has an instance in the route that is published only on loopback, prefers
/// it to the loopback instances of other hosts. Does nothing if the service's labels ask for
/// traffic to be spread across hosts.
pub(super) fn prefer_own_loopback(
    route: &mut Route,
    claims: &[InstanceServicePortOffer],
    hostname: &str,
) {
    let is_on_loopback = |endpoint: &Endpoint| {
        let address = endpoint.destination().instance_address();
        let is_endpoint = |port: &Port| port.port == address.port() && port.is_tunnel_to_loopback();
        let instances = claims.iter().map(|claim| &claim.record);
        let mut same = instances
            .filter(|other| other.id == endpoint.id && other.hostname == endpoint.hostname);
        address.ip().is_loopback()
            && same.any(|instance| instance.port_list().iter().any(is_endpoint))
    };
    let is_own = |endpoint: &Endpoint| endpoint.hostname == hostname;
    let mut endpoints = route.endpoints.iter();
    let has_own = endpoints.any(|endpoint| is_own(endpoint) && is_on_loopback(endpoint));
    if !has_own || is_balanced_across_hosts(route, claims) {
        return;
    }
    let is_foreign = |endpoint: &mut Endpoint| !is_own(endpoint) && is_on_loopback(endpoint);
    let foreign = route.endpoints.extract_if(.., is_foreign);
    route.reserve.extend(foreign);
}

/// Whether the service asks for traffic to be spread across hosts: it picks instances by hashing,
/// or its oldest instance has `Locality` set to `any` or `zone`.
fn is_balanced_across_hosts(route: &Route, claims: &[InstanceServicePortOffer]) -> bool {
    let instances = claims.iter().map(|claim| &*claim.record);
    let oldest =
        instances.min_by_key(|instance| ClaimRank::new(ServicePortOwnership::Holding, instance));
    route
        .balancing
        .as_deref()
        .is_some_and(LoadBalancingSettings::selects_instance_by_hash)
        || oldest.is_some_and(|oldest| {
            oldest.tags.has_any_locality_tag() || oldest.locality == Some(LocalityPolicy::Zone)
        })
}
