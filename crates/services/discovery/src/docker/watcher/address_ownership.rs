//! Records which container has the IP address at which this host reaches an unpublished port
//! ([`ContainerIpOwnershipEvidence`]). The proxy uses this to avoid connecting to a later container
//! that reuses the address.

use std::collections::BTreeMap;

use catalog::ContainerIpOwnershipEvidence;
use docker::{ContainerDetails, EngineError};

use hyper::StatusCode;

use super::{
    DockerSessionEndReason, DockerWatcher,
    isolation::{ContainerReachability, is_process_in_container},
};
use net::{address_ownership::container_has_lost_address, interfaces::bridge_port};

/// Maximum number of `--network container:…` links to follow in order to find the container that
/// owns a network.
const NETWORK_SHARING_DEPTH_MAX: usize = 8;

impl DockerWatcher {
    /// Collects the facts that later show whether a container still owns its IP address. `id` is
    /// the container's full ID, and `process` is its main PID. Call this right after this host has
    /// tried to connect to the container.
    ///
    /// The IP address comes from a listing that may be seconds old, so the bridge port behind that
    /// address may already belong to another container. To rule that out, the container is
    /// inspected last. If the container still has the address at that point, the bridge port was
    /// its own.
    pub(super) async fn collect_ip_ownership_evidence(
        &self,
        id: &str,
        process: Option<u32>,
        reachability: &ContainerReachability,
    ) -> ContainerIpOwnershipEvidence {
        let port = reachability
            .directly_reachable_bridge_ip()
            .and_then(bridge_port);
        let process = process.filter(|process| is_process_in_container(*process, id));
        let owner = match self.inspect_network_owner(id).await {
            Ok(owner) => owner,
            // A Docker socket proxy has denied the inspection, so assume that the address in the
            // container listing is still current.
            Err(EngineError::Status { status, .. }) if status == StatusCode::FORBIDDEN => {
                return ContainerIpOwnershipEvidence::Known { port, process };
            }
            Err(_) => return ContainerIpOwnershipEvidence::Unknown,
        };
        let has_address = reachability
            .directly_reachable_bridge_ip()
            .is_none_or(|ip| owner.addresses.contains(&ip));
        if owner.running_since.is_none() || !has_address {
            return ContainerIpOwnershipEvidence::Unknown;
        }
        ContainerIpOwnershipEvidence::Known { port, process }
    }

    /// Inspects the container that owns the network namespace of container `id`. That may be the
    /// container itself.
    async fn inspect_network_owner(&self, id: &str) -> Result<ContainerDetails, EngineError> {
        let mut inspected = self.client.inspect_container_details(id).await?;
        for _ in 0..NETWORK_SHARING_DEPTH_MAX {
            let Some(owner) = inspected.network_mode.strip_prefix("container:") else {
                break;
            };
            inspected = self.client.inspect_container_details(owner).await?;
        }
        Ok(inspected)
    }

    pub(super) fn publish_container_ip_ownership(&self) {
        let announced = self.announced_private_port_access();
        let containers =
            announced.map(|(id, private)| (id.to_owned(), private.to_private_container_address()));
        let containers: BTreeMap<_, _> = BTreeMap::from_iter(containers);
        self.config.host_tx.send_if_modified(|host| {
            let is_changed = host.containers != containers;
            host.containers = containers;
            is_changed
        });
    }

    /// Withdraws the containers that the kernel shows to have exited. Used while the Docker daemon
    /// is unreachable and so cannot report exits.
    pub(super) async fn withdraw_exited_containers(
        &mut self,
    ) -> Result<(), DockerSessionEndReason> {
        let ended = self
            .announced_private_port_access()
            .filter(|(_, private)| container_has_lost_address(private.address_ownership));
        for id in ended.map(|(id, _)| id.to_owned()).collect::<Vec<_>>() {
            tracing::info!(
                instance = id,
                "the container no longer has its address; withdrawing it"
            );
            self.withdraw_without_exit_event(&id).await?;
        }
        Ok(())
    }
}
