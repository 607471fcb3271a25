//! Lists containers that may act as clients of services, for CLI commands.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf, time::Duration};

use docker::{Container, DaemonEndpoint, DaemonError, DockerClient, with_timeout};
use serde_json::json;

use super::{
    bridges::BRIDGE_DRIVER,
    correction::{ContainerCorrection, is_orchestrated},
    placement::uses_override_file,
    run_command,
};
use net::{container_sockets::find_container_process, resolver::Resolver};

/// Maximum number of containers in a listing. Each needs an inspection.
const LISTED_CLIENTS_MAX: usize = 32;

/// Whether a container has a network route to the address on which this host's proxy listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyAddressReachability {
    Present,
    /// The container has no route to the proxy's address. Either it is only on internal networks
    /// (on newer Docker versions), or all its addresses are in a different IP family than the
    /// proxy's address.
    Absent,
}

/// A running container that is attached only to bridge networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeOnlyContainer {
    /// The container's full ID.
    pub id: String,
    /// The container's display name.
    pub name: String,
    /// Names of the container's networks.
    pub networks: Vec<String>,
    /// The PID of one of the container's processes; `None` if none is visible.
    pub process: Option<u32>,
    /// Host path of the container's `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// Whether an orchestrator such as Compose manages the container and would undo manual changes.
    pub is_orchestrated: bool,
    /// Whether the container is a service or stand-in of a multi-host project. Such containers
    /// reach each other without a route to the host.
    pub is_in_project: bool,
}

/// Lists the newest containers that could be clients of services. `wanted_route` selects either
/// those that have a network route to the proxy's address `bind_ip`, or those that have none. The
/// list is empty if the Docker daemon is remote.
///
/// # Errors Fails if the Docker daemon is unreachable or does not respond within `timeout`.
pub async fn client_containers(
    endpoint: &DaemonEndpoint,
    bind_ip: IpAddr,
    wanted_route: ProxyAddressReachability,
    timeout: Duration,
) -> Result<Vec<BridgeOnlyContainer>, DaemonError> {
    with_timeout(
        timeout,
        list_client_containers(endpoint, bind_ip, wanted_route),
    )
    .await
}

async fn list_client_containers(
    endpoint: &DaemonEndpoint,
    bind_ip: IpAddr,
    wanted_route: ProxyAddressReachability,
) -> Result<Vec<BridgeOnlyContainer>, DaemonError> {
    let mut client = DockerClient::new(endpoint.clone(), Resolver::default());
    client.negotiate_api_version().await?;
    if !client.is_daemon_on_this_host() {
        return Ok(Vec::new());
    }
    let networks = client.list_networks().await?.into_iter();
    let bridges = networks.filter(|network| network.driver == BRIDGE_DRIVER);
    let bridges: BTreeSet<String> = bridges.map(|network| network.name).collect();
    let is_wanted = |container: &&Container| {
        container.is_running()
            && container.addresses().next().is_some()
            && container
                .addresses_by_network()
                .all(|(name, _)| bridges.contains(name))
            && container.has_route_to(bind_ip)
                == (wanted_route == ProxyAddressReachability::Present)
    };
    let listed = client.list_containers().await?.containers;
    let mut clients = Vec::new();
    for container in listed.iter().filter(is_wanted).take(LISTED_CLIENTS_MAX) {
        let inspected = client
            .inspect_container_or_log(&container.id)
            .await
            .unwrap_or_default();
        clients.push(BridgeOnlyContainer {
            id: container.id.clone(),
            name: container.display_name().to_owned(),
            networks: container
                .addresses_by_network()
                .map(|(name, _)| name.to_owned())
                .collect(),
            process: find_container_process("/proc", &container.id, inspected.process),
            resolv_conf: inspected.resolv_conf,
            is_orchestrated: is_orchestrated(container),
            is_in_project: uses_override_file(container),
        });
    }
    Ok(clients)
}

impl BridgeOnlyContainer {
    /// Returns the shell command that recreates the container with these DNS servers, and in
    /// `network` if given. `None` if no such command can be built, or Docker does not respond
    /// within `timeout`.
    pub async fn recreate_with_dns_command(
        &self,
        endpoint: &DaemonEndpoint,
        servers: &[String],
        network: Option<&str>,
        timeout: Duration,
    ) -> Option<String> {
        if self.is_orchestrated {
            return None;
        }
        let client = DockerClient::new(endpoint.clone(), Resolver::default());
        let (mut old, image) = with_timeout(timeout, client.inspect_raw_with_image(&self.id))
            .await
            .ok()?;
        let settings = old.get_mut("HostConfig")?.as_object_mut()?;
        settings.insert("Dns".to_owned(), json!(servers));
        settings.extend(network.map(|network| ("NetworkMode".to_owned(), json!(network))));
        run_command::recreate_command(&old, &image, &ContainerCorrection::default(), None).ok()
    }
}
