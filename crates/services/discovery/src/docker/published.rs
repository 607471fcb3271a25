//! Tracks the host ports that containers are configured to publish. Stopped containers count too,
//! as they need their ports to start again.
//!
//! The same configuration shows whether a container uses host networking, before it makes its first
//! connection.
//!
//! A container may publish a port number that is also a service port. Unless the proxy intercepts
//! that port with BPF, it has bound the port, and only releases it shortly after the container is
//! created. The container's first start can therefore fail, and with Podman always does. If the
//! agent lacks `CAP_NET_ADMIN`, all clients on the host reach this container directly, without load
//! balancing or draining.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use catalog::{LocalHost, Protocol};
use docker::{DaemonError, DockerClient, EventAction, PortBinding};

use tokio::{sync::watch, time::timeout};

use super::labels::HOST_NETWORK;
use crate::DiscoveryStatus;

/// If the inspection of a new container takes longer than this, Docker must be starting the
/// container. The inspection continues, but the container's service ports are meanwhile marked as
/// pending, because the container may turn out to publish those port numbers.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(4);
/// Delay before retrying after a Docker API error.
const DOCKER_API_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the set of host ports that containers publish up to date, including those of stopped
/// containers. The set is kept while Docker is unreachable.
///
/// This task is separate from the Docker watcher, because it must react in the milliseconds between
/// a container's creation and its start. The agent's first routes wait until this task has tried
/// once to read the ports.
pub(super) async fn watch_published_ports(
    mut client: DockerClient,
    host_tx: watch::Sender<LocalHost>,
    sources_tx: watch::Sender<DiscoveryStatus>,
) {
    let mut ports = PublishedPortsTracker {
        host_tx,
        sources_tx,
        containers: BTreeMap::new(),
    };
    ports
        .host_tx
        .send_modify(|host| host.awaits_published_ports = true);
    loop {
        let Err(error) = ports.update_ports_from_events(&mut client).await;
        tracing::debug!(%error, "cannot follow the ports of containers");
        ports.stop_waiting();
        tokio::time::sleep(DOCKER_API_RETRY_DELAY).await;
    }
}

struct PublishedPortsTracker {
    host_tx: watch::Sender<LocalHost>,
    sources_tx: watch::Sender<DiscoveryStatus>,
    /// Each container's network settings, by full ID.
    containers: BTreeMap<String, NetworkSettings>,
}

struct NetworkSettings {
    /// The container's port bindings that name a fixed host port.
    bindings: Vec<PortBinding>,
    has_host_network: bool,
}

impl PublishedPortsTracker {
    async fn update_ports_from_events(
        &mut self,
        client: &mut DockerClient,
    ) -> Result<Infallible, DaemonError> {
        client.negotiate_api_version().await?;

        let mut events = client.watch_creations_and_removals().await?;
        let listed = client.list_containers().await?.containers;
        let listed: BTreeSet<String> = listed.into_iter().map(|container| container.id).collect();
        self.containers.retain(|id, _| listed.contains(id));
        for id in listed {
            if !self.containers.contains_key(&id) {
                self.add_container(client, id).await;
            }
        }
        self.publish(client.is_daemon_on_this_host());
        self.stop_waiting();
        loop {
            match events.next().await?.action {
                EventAction::Created { id, service_ports } => {
                    self.record_created(client, id, service_ports).await;
                }
                EventAction::Exited(id) | EventAction::Removed(id) => {
                    drop(self.containers.remove(&id));
                }
                _ => continue,
            }
            self.publish(client.is_daemon_on_this_host());
        }
    }

    async fn add_container(&mut self, client: &DockerClient, id: String) {
        if let Some(container) = client.inspect_container_or_log(&id).await {
            let settings = NetworkSettings {
                bindings: container.port_bindings,
                has_host_network: container.network_mode == HOST_NETWORK,
            };
            self.containers.insert(id, settings);
        }
    }

    /// Records the port bindings of a newly created container. `ports` are the container's
    /// service ports.
    ///
    /// If Docker is already starting the container, the inspection blocks until the start is
    /// complete. During that wait, `ports` are marked as pending, because the container may turn
    /// out to publish them.
    async fn record_created(&mut self, client: &DockerClient, id: String, ports: BTreeSet<u16>) {
        let host_tx = self.host_tx.clone();
        let mut adding = std::pin::pin!(self.add_container(client, id));
        if timeout(INSPECT_TIMEOUT, &mut adding).await.is_err() {
            host_tx.send_modify(|host| host.pending_service_ports = ports);
            adding.await;
            host_tx.send_modify(|host| host.pending_service_ports.clear());
        }
    }

    fn stop_waiting(&self) {
        self.host_tx
            .send_if_modified(|host| std::mem::take(&mut host.awaits_published_ports));
    }

    fn publish(&self, is_local: bool) {
        self.host_tx.send_if_modified(|host| {
            let is_at_bind = |binding: &&PortBinding| {
                host.bind
                    .is_none_or(|ip| binding.host.accepts_connections_to(ip))
            };
            let containers = self.containers.values();
            let bindings = containers
                .flat_map(|settings| &settings.bindings)
                .filter(is_at_bind);
            let published: BTreeSet<(Protocol, u16)> = bindings
                .flat_map(PortBinding::candidate_host_ports)
                .collect();
            let differs = host.published_ports != published;
            host.published_ports = published;
            differs
        });
        let mut containers = self.containers.values();
        let is_shared = is_local && containers.any(|settings| settings.has_host_network);
        self.sources_tx.send_if_modified(|sources| {
            let differs = sources.containers.has_host_network != is_shared;
            if differs {
                Arc::make_mut(&mut sources.containers).has_host_network = is_shared;
            }
            differs
        });
    }
}
