//! Lists this host's Docker bridge networks, for CLI commands.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use docker::{Container, DaemonEndpoint, DaemonError, DockerClient, with_timeout};
use ipnet::Ipv4Net;

use net::resolver::Resolver;

/// Name of Docker's bridge network driver.
pub(super) const BRIDGE_DRIVER: &str = "bridge";

/// The bridge networks of a Docker daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BridgeNetworks {
    /// The networks' IPv4 subnets, sorted. Internal networks are left out, as they have no route to
    /// the outside.
    pub subnets: Vec<Ipv4Net>,
    /// Addresses of running containers.
    pub containers: BTreeSet<IpAddr>,
}

/// Fetches the bridge networks from the Docker daemon.
///
/// # Errors
/// Fails if the Docker daemon is unreachable or does not respond within `timeout`.
pub async fn bridge_networks(
    endpoint: &DaemonEndpoint,
    resolver: &Resolver,
    timeout: Duration,
) -> Result<BridgeNetworks, DaemonError> {
    with_timeout(timeout, list_bridge_networks(endpoint, resolver)).await
}

async fn list_bridge_networks(
    endpoint: &DaemonEndpoint,
    resolver: &Resolver,
) -> Result<BridgeNetworks, DaemonError> {
    let mut client = DockerClient::new(endpoint.clone(), resolver.clone());
    client.negotiate_api_version().await?;
    let networks = client.list_networks().await?;
    let bridges = networks
        .iter()
        .filter(|network| network.driver == BRIDGE_DRIVER && !network.is_internal);
    let subnets = bridges.flat_map(|network| network.subnets());
    let mut subnets: Vec<Ipv4Net> = subnets.filter_map(|subnet| subnet.parse().ok()).collect();
    subnets.sort_unstable();
    let listed = client.list_containers().await?.containers;
    let containers = listed.iter().flat_map(Container::addresses).collect();
    Ok(BridgeNetworks {
        subnets,
        containers,
    })
}
