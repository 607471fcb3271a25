//! Description of a network (`GET /networks`).

use std::{collections::BTreeMap, net::IpAddr};

use serde::Deserialize;

/// A network, listed or inspected.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Network {
    #[serde(default)]
    pub name: String,
    pub driver: String,
    options: Option<BTreeMap<String, String>>,
    /// Whether it leads only to other containers.
    #[serde(default, rename = "Internal")]
    pub is_internal: bool,
    #[serde(rename = "IPAM")]
    addresses: Option<NetworkAddresses>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkAddresses {
    config: Option<Vec<Subnet>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Subnet {
    subnet: Option<String>,
}

impl Network {
    /// Whether it has the gateway mode `routed` of Docker 27 and later for the family of this address.
    pub fn is_routed(&self, ip: IpAddr) -> bool {
        let version = if ip.is_ipv4() { 4 } else { 6 };
        let option = format!("com.docker.network.bridge.gateway_mode_ipv{version}");
        let mode = self
            .options
            .as_ref()
            .and_then(|options| options.get(&option));
        mode.is_some_and(|mode| mode == "routed")
    }

    /// Its subnets, such as `172.17.0.0/16`.
    pub fn subnets(&self) -> impl Iterator<Item = &str> {
        let configs = self.addresses.iter().flat_map(|ipam| &ipam.config);
        configs
            .flatten()
            .filter_map(|config| config.subnet.as_deref())
    }
}
