//! Records which container has the IP address at which this host reaches an unpublished port
//! ([`AddressOwnership`]). The proxy uses this to avoid connecting to a later container
//! that reuses the address.

use std::collections::BTreeMap;

use catalog::AddressOwnership;
use docker::{ContainerDetails, DaemonError};

use hyper::StatusCode;

use super::{
    DockerWatcher, SessionEnd,
    isolation::{ContainerReachability, is_process_in_container},
};
use net::{address_ownership::has_lost_address, interfaces::bridge_port};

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
    pub(super) async fn ownership_evidence(
        &self,
        id: &str,
        process: Option<u32>,
        reachability: &ContainerReachability,
    ) -> AddressOwnership {
        let port = reachability
            .directly_reachable_bridge_ip()
            .and_then(bridge_port);
        let process = process.filter(|process| is_process_in_container(*process, id));
        let owner = match self.inspect_network_owner(id).await {
            Ok(owner) => owner,
            // A Docker socket proxy has denied the inspection, so assume that the address in the
            // container listing is still current.
            Err(DaemonError::Status { status, .. }) if status == StatusCode::FORBIDDEN => {
                return AddressOwnership::Known { port, process };
            }
            Err(_) => return AddressOwnership::Unknown,
        };
        let has_address = reachability
            .directly_reachable_bridge_ip()
            .is_none_or(|ip| owner.addresses.contains(&ip));
        if owner.running_since.is_none() || !has_address {
            return AddressOwnership::Unknown;
        }
        AddressOwnership::Known { port, process }
    }

    /// Inspects the container that owns the network namespace of container `id`. That may be the
    /// container itself.
    async fn inspect_network_owner(&self, id: &str) -> Result<ContainerDetails, DaemonError> {
        let mut inspected = self.client.inspect_container_details(id).await?;
        for _ in 0..NETWORK_SHARING_DEPTH_MAX {
            let Some(owner) = inspected.network_mode.strip_prefix("container:") else {
                break;
            };
            inspected = self.client.inspect_container_details(owner).await?;
        }
        Ok(inspected)
    }

    pub(super) fn publish_ip_ownership(&self) {
        let announced = self.announced_private_access();
        let containers =
            announced.map(|(id, private)| (id.to_owned(), private.to_private_address()));
        let containers: BTreeMap<_, _> = BTreeMap::from_iter(containers);
        self.config.host_tx.send_if_modified(|host| {
            let is_changed = host.containers != containers;
            host.containers = containers;
            is_changed
        });
    }

    /// Withdraws the containers that the kernel shows to have exited. Used while the Docker daemon
    /// is unreachable and so cannot report exits.
    pub(super) async fn withdraw_exited(&mut self) -> Result<(), SessionEnd> {
        let ended = self
            .announced_private_access()
            .filter(|(_, private)| has_lost_address(private.address_ownership));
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
