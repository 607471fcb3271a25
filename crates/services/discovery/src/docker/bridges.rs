//! Networks behind bridges of this host, for an operator's query.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use docker::{Container, DockerClient, EngineEndpoint, EngineError, within};
use ipnet::Ipv4Net;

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
    endpoint: &EngineEndpoint,
    resolver: &Resolver,
    timeout: Duration,
) -> Result<BridgeNetworks, EngineError> {
    within(timeout, list(endpoint, resolver)).await
}

async fn list(
    endpoint: &EngineEndpoint,
    resolver: &Resolver,
) -> Result<BridgeNetworks, EngineError> {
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
