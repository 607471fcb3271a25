//! Keeps the IP addresses of temporary containers working after those containers are removed.
//!
//! Docker's DNS has returned these addresses, and a caller may cache them for ten minutes, as nginx
//! does with a `resolver`. So a *forwarder* container takes over each address and forwards its
//! connections to the service, whether or not the deploy succeeded. The next deploy's temporary
//! containers reuse the same addresses, so repeated deploys do not use up the subnet.

use std::{collections::BTreeSet, net::IpAddr};

use catalog::Protocol;
use discovery::docker::project::STAND_IN_PORTS_MAX;
use problem::Error;
use sys::text::format_list;

use super::task::RolloutTask;
use crate::{
    daemon::forwarder::ForwarderSpec,
    deploy::{
        changes::NeighbourNetwork,
        effects::{ActionOutcome, AgentApi, DaemonApi},
    },
    project::LocalContainer,
};

/// Whether the temporary addresses in a network still work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddressForwardingOutcome {
    /// Every temporary address reaches the service.
    Kept,
    Lost,
}

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Runs `replacement`, which serves from temporary containers for a while. Then forwards the IP
    /// addresses of those containers to the service.
    ///
    /// Docker gives a new container the lowest free address. So until this returns, the caller must
    /// keep the lower free addresses occupied with placeholder containers.
    pub(super) async fn with_address_forwarding(
        &self,
        name: &str,
        replacement: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        // Create the forwarder image up front: that takes seconds the first time, and no address
        // should be unreachable for that long.
        self.warn_if_failed(self.daemon.ensure_forwarder_image().await);
        for network in self.neighbour_networks(name) {
            for id in &network.forwarders {
                self.warn_if_failed(self.daemon.remove(id).await);
            }
        }
        let outcome = replacement.await;
        self.end_action(ActionOutcome::from_result(&outcome));
        let mut serving = self.daemon.containers(name).await.unwrap_or_default();
        serving.retain(LocalContainer::is_up);
        let mut misled = BTreeSet::new();
        for network in self.neighbour_networks(name) {
            let forwarded = self.start_forwarders(&network, &serving).await;
            if forwarded != Ok(AddressForwardingOutcome::Kept) {
                misled.extend(network.neighbours);
            }
            self.warn_if_failed(forwarded.map(drop));
        }
        if !misled.is_empty() && !serving.is_empty() {
            self.warn(&format!(
                "{name} had a temporary IP address; reload {} if it caches DNS results, as nginx \
                 does",
                format_list(misled)
            ));
        }
        outcome
    }

    /// Records the IP addresses of these temporary containers, so that they can be forwarded to the
    /// service once the containers are removed. An address that the service already had before the
    /// deploy is not recorded.
    pub(super) fn record_temporary_ips(&self, containers: &[LocalContainer]) {
        for network in &mut self.deploy_changes_mut().shared_networks {
            let own = containers
                .iter()
                .filter(|container| container.service == network.service);
            for address in own.flat_map(|container| &container.addresses) {
                if network.contains(address) && !network.addresses.contains(address) {
                    network.temporary_addresses.insert(*address);
                }
            }
        }
    }

    fn neighbour_networks(&self, name: &str) -> Vec<NeighbourNetwork> {
        self.deploy_changes()
            .neighbour_networks_of(name)
            .cloned()
            .collect()
    }

    async fn start_forwarders(
        &self,
        network: &NeighbourNetwork,
        serving: &[LocalContainer],
    ) -> Result<AddressForwardingOutcome, Error> {
        let mut targets = Vec::from_iter(serving.iter().flat_map(|one| one.addresses.clone()));
        targets.retain(|address| network.contains(address));
        let mut vacant = network.temporary_addresses.clone();
        vacant.retain(|address| !targets.contains(address));
        if vacant.is_empty() {
            return Ok(AddressForwardingOutcome::Kept);
        }
        let service = &network.service;
        let ports = self.forwarded_ports(serving);
        let Some(bridge) = &network.bridge else {
            return Ok(AddressForwardingOutcome::Lost);
        };
        let needed = vacant.iter().filter(|address| address.is_ipv4()).count();
        if targets.is_empty() || ports.is_empty() || needed > network.forwarders_max {
            return Ok(AddressForwardingOutcome::Lost);
        }
        for other in &mut self.deploy_changes_mut().shared_networks {
            if other.bridge == network.bridge {
                let added = needed.saturating_sub(network.forwarders.len());
                other.forwarders_max = other.forwarders_max.saturating_sub(added);
            }
        }
        self.begin_progress_action(service, "forward the temporary IP address");
        while let Some(&address) = vacant.first() {
            let forwarder = ForwarderSpec {
                service,
                network: bridge,
                address,
                targets: &targets,
                ports: &ports,
            };
            let started = self.daemon.start_forwarder(&forwarder).await?;
            if !started.addresses.contains(&address) {
                // The forwarder did not get the wanted address, because another container has taken
                // or freed an address meanwhile.
                self.end_action(ActionOutcome::Failed);
                return self
                    .daemon
                    .remove(&started.id)
                    .await
                    .map(|()| AddressForwardingOutcome::Lost);
            }
            vacant.retain(|address: &IpAddr| !started.addresses.contains(address));
        }
        self.end_action(ActionOutcome::Done);
        let mut declared = self
            .version
            .plan
            .project
            .declared_and_implied_ports(service)
            .into_iter();
        let has_udp = declared.any(|(protocol, _)| protocol != Protocol::Tcp);
        Ok(if has_udp {
            AddressForwardingOutcome::Lost
        } else {
            AddressForwardingOutcome::Kept
        })
    }

    /// Returns the ports to forward: the open ones, plus the exposed ones, which a server may open
    /// later.
    fn forwarded_ports(&self, containers: &[LocalContainer]) -> BTreeSet<u16> {
        let (mut open, mut exposed) = (Vec::new(), Vec::new());
        for container in containers {
            let listeners = self.daemon.listening_sockets(container);
            open.extend(self.version.open_ports(container, listeners.as_ref()));
            exposed.extend(&container.exposed);
        }
        let mut ports = BTreeSet::new();
        for port in open.into_iter().chain(exposed) {
            if ports.len() < STAND_IN_PORTS_MAX {
                ports.insert(port);
            }
        }
        ports
    }
}
