//! Networks as the engine describes them, and those behind bridges of this host for an operator's query.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use ipnet::Ipv4Net;
use serde::Deserialize;

use super::{
    client::{DockerClient, EngineError, within},
    endpoint::Endpoint,
    types::Container,
};
use net::resolver::Resolver;

/// Driver of networks behind a bridge.
pub(super) const BRIDGE: &str = "bridge";

/// The bridge networks of an engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BridgeNetworks {
    /// Their IPv4 subnets in order, except for those of internal networks, which lead nowhere else.
    pub subnets: Vec<Ipv4Net>,
    /// Addresses of running containers.
    pub containers: BTreeSet<IpAddr>,
}

/// The bridge networks of the engine.
///
/// # Errors
/// When the engine cannot be reached, or does not answer within `timeout`.
pub async fn bridge_networks(
    endpoint: &Endpoint,
    resolver: &Resolver,
    timeout: Duration,
) -> Result<BridgeNetworks, EngineError> {
    within(timeout, list(endpoint, resolver)).await
}

async fn list(endpoint: &Endpoint, resolver: &Resolver) -> Result<BridgeNetworks, EngineError> {
    let mut client = DockerClient::new(endpoint.clone(), resolver.clone());
    client.negotiate().await?;
    let networks = client.networks().await?;
    let bridges = networks
        .iter()
        .filter(|network| network.driver == BRIDGE && !network.is_internal);
    let subnets = bridges.flat_map(|network| network.subnets());
    let mut subnets: Vec<Ipv4Net> = subnets.filter_map(|subnet| subnet.parse().ok()).collect();
    subnets.sort_unstable();
    let listed = client.list().await?.containers;
    let containers = listed.iter().flat_map(Container::addresses).collect();
    Ok(BridgeNetworks {
        subnets,
        containers,
    })
}

/// A network, listed or inspected.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Network {
    #[serde(default)]
    pub(super) name: String,
    pub(super) driver: String,
    options: Option<BTreeMap<String, String>>,
    /// Whether it leads only to other containers.
    #[serde(default, rename = "Internal")]
    is_internal: bool,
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
    pub(super) fn is_routed(&self, ip: IpAddr) -> bool {
        let version = if ip.is_ipv4() { 4 } else { 6 };
        let option = format!("com.docker.network.bridge.gateway_mode_ipv{version}");
        let mode = self
            .options
            .as_ref()
            .and_then(|options| options.get(&option));
        mode.is_some_and(|mode| mode == "routed")
    }

    /// Its subnets, such as `172.17.0.0/16`.
    fn subnets(&self) -> impl Iterator<Item = &str> {
        let configs = self.addresses.iter().flat_map(|ipam| &ipam.config);
        configs
            .flatten()
            .filter_map(|config| config.subnet.as_deref())
    }
}
