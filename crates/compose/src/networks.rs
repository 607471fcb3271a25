//! The subnets and fixed addresses of a project's networks, as Compose and the engine describe them. Pure.

use std::{collections::BTreeSet, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use serde_json::{Value, json};

use crate::project::Project;

const IPV4: &str = "ipv4_address";
const IPV6: &str = "ipv6_address";
/// Our key in an external network, with the addresses of its containers.
pub(crate) const USED: &str = "x-used";

/// The networks with a fixed address whose subnets only the engine knows.
pub(crate) fn external_networks(project: &Project) -> Vec<String> {
    networks(project)
        .filter(|(name, settings)| {
            settings["external"] == true && !fixed_in(project, name).is_empty()
        })
        .map(|(name, _)| name.clone())
        .collect()
}

/// Adds the engine's description to the settings of an external network.
pub(crate) fn add_description(settings: &mut Value, described: &Value) {
    let pool = |pool: &Value| {
        json!({
            "subnet": pool["Subnet"],
            "ip_range": pool["IPRange"],
            "gateway": pool["Gateway"],
            "aux_addresses": pool["AuxiliaryAddresses"],
        })
    };
    settings["driver"] = described["Driver"].clone();
    settings["ipam"]["config"] = items(&described["IPAM"]["Config"]).map(pool).collect();
    let used = items(&described["Containers"])
        .flat_map(|container| [&container["IPv4Address"], &container["IPv6Address"]]);
    settings[USED] = used
        .filter_map(parsed::<IpNet>)
        .map(|used| json!(used.addr()))
        .collect();
}

pub(crate) fn parsed<T: FromStr>(value: &Value) -> Option<T> {
    value.as_str()?.parse().ok()
}

/// The fixed addresses of all services, wherever they run.
pub(crate) fn fixed_in(project: &Project, network: &str) -> BTreeSet<IpAddr> {
    let attachments = project
        .services
        .values()
        .filter_map(|service| service.networks.get(network));
    attachments
        .flat_map(|attachment| [&attachment[IPV4], &attachment[IPV6]])
        .filter_map(parsed)
        .collect()
}

/// Whether a service's settings for one network have a fixed address.
pub(crate) fn has_fixed_address(attachment: &Value) -> bool {
    attachment[IPV4].is_string() || attachment[IPV6].is_string()
}

pub(crate) fn key(address: IpAddr) -> &'static str {
    if address.is_ipv4() { IPV4 } else { IPV6 }
}

pub(crate) fn networks(project: &Project) -> impl Iterator<Item = (&String, &Value)> {
    project.networks.as_object().into_iter().flatten()
}

/// The values of a list or a map.
pub(crate) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    let mapped = value.as_object().into_iter().flat_map(|map| map.values());
    value.as_array().into_iter().flatten().chain(mapped)
}
