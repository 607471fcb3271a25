//! Description of a network (`GET /networks`).

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
};

use ipnet::IpNet;
use serde::Deserialize;

use super::container::Labels;

/// A Docker network, as returned by a list or inspect request.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Network {
    #[serde(default)]
    pub name: String,
    pub driver: String,
    options: Option<BTreeMap<String, String>>,
    /// Whether the network is internal, with no route to the outside.
    #[serde(default, rename = "Internal")]
    pub is_internal: bool,
    #[serde(rename = "IPAM")]
    ipam: Option<IpamConfig>,
    containers: Option<HashMap<String, AttachedContainer>>,
    labels: Option<Labels>,
}

#[derive(Debug, Clone, Deserialize)]
struct AttachedContainer {
    #[serde(rename = "IPv4Address")]
    ipv4: Option<String>,
    #[serde(rename = "IPv6Address")]
    ipv6: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct IpamConfig {
    config: Option<Vec<IpamPool>>,
}

/// An IPAM pool: one subnet of a network. The serde aliases are the keys in Compose files.
#[derive(Debug, Clone, Deserialize)]
pub struct IpamPool {
    #[serde(rename = "Subnet", alias = "subnet")]
    pub subnet: Option<String>,
    /// The range within the subnet from which Docker allocates addresses.
    #[serde(rename = "IPRange", alias = "ip_range")]
    pub range: Option<String>,
    #[serde(rename = "Gateway", alias = "gateway")]
    pub gateway: Option<String>,
    /// Reserved addresses that Docker does not allocate, by name.
    #[serde(rename = "AuxiliaryAddresses", alias = "aux_addresses")]
    pub reserved: Option<BTreeMap<String, String>>,
}

impl Network {
    /// Whether any container is attached. Only known for an inspected network, not a listed one.
    pub fn has_containers(&self) -> bool {
        self.containers.as_ref().is_some_and(|all| !all.is_empty())
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.as_ref()?.get(name)?.as_deref()
    }

    /// Whether the network's gateway mode is `routed` (Docker 27 and later) for the IP family of
    /// `ip`.
    pub fn has_routed_gateway_mode(&self, ip: IpAddr) -> bool {
        let version = if ip.is_ipv4() { 4 } else { 6 };
        let option = format!("com.docker.network.bridge.gateway_mode_ipv{version}");
        let mode = self
            .options
            .as_ref()
            .and_then(|options| options.get(&option));
        mode.is_some_and(|mode| mode == "routed")
    }

    /// The network's subnets, such as `172.17.0.0/16`.
    pub fn subnets(&self) -> impl Iterator<Item = &str> {
        self.ipam_pools().filter_map(|pool| pool.subnet.as_deref())
    }

    pub fn ipam_pools(&self) -> impl Iterator<Item = &IpamPool> {
        self.ipam.iter().flat_map(|ipam| &ipam.config).flatten()
    }

    /// The addresses of the containers in an inspected network, in no order.
    pub fn used_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let members = self.containers.iter().flat_map(HashMap::values);
        let addresses = members.flat_map(|member| [&member.ipv4, &member.ipv6]);
        addresses.filter_map(|address| Some(address.as_ref()?.parse::<IpNet>().ok()?.addr()))
    }
}
