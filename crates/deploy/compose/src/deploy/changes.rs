//! The host state and options from which the steps of a deploy are derived.

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;

use super::{record::StateForNextDeploy, snapshots::ContainerSnapshot};
use crate::options::{DeployOptions, DeployStage};

/// How the existing containers differ from the new version, and the resources available for
/// replacing them.
#[derive(Debug, Default)]
pub struct DeployChanges {
    /// IDs of the containers that are to be replaced.
    pub outdated: BTreeSet<String>,
    pub options: DeployOptions,
    /// The part of the deploy that `sidecar up` asked this host to run, or `None` to deploy the
    /// whole project.
    pub stage: Option<DeployStage>,
    pub(crate) creates_network: bool,
    pub(crate) record: StateForNextDeploy,
    /// The services that an earlier run left unfinished and that this run has resumed so far.
    pub(crate) resumed: BTreeSet<String>,
    /// The snapshots of old containers that an earlier run left for a rollback.
    pub(crate) snapshots: Vec<ContainerSnapshot>,
    /// The listening TCP sockets of the containers whose processes are visible, by their IDs.
    pub(crate) listeners: HashMap<String, Vec<SocketAddr>>,
    /// The highest acceptable error rate for each service whose traffic is monitored after its
    /// replacement.
    pub(crate) error_limits: HashMap<String, f64>,
    /// Container restarts that the deploy does not count as crashes, as pairs of container ID and
    /// restart count.
    pub(crate) tolerated_restarts: BTreeSet<(String, u64)>,
    /// The services for which the note about a long `healthcheck` interval was already printed.
    pub(crate) slow_checks: BTreeSet<String>,
    pub(crate) memory: MemoryUsage,
    pub(crate) shared_networks: Vec<NeighbourNetwork>,
}

/// Available and used memory on the host, in KiB.
#[derive(Debug, Default)]
pub(crate) struct MemoryUsage {
    pub(crate) available: u64,
    /// Memory used by each service. Services whose processes are not visible have no entry.
    pub(crate) used: HashMap<String, u64>,
}

/// A Docker network that a service shares with *neighbours*: containers that connect to it directly
/// and may cache its IP address.
#[derive(Debug, Clone, Default)]
pub(crate) struct NeighbourNetwork {
    pub(crate) service: String,
    /// The containers that can call the service without a stand-in. They may resolve its name only
    /// once, as nginx does.
    pub(crate) neighbours: Vec<String>,
    /// The network's name if a new container can get the service's old IP addresses back, and
    /// `None` otherwise. Two things are required: a bridge network, where Docker assigns the lowest
    /// free address, and certainty about what the old addresses were.
    pub(crate) bridge: Option<String>,
    pub(crate) subnets: Vec<IpNet>,
    /// The service's IP addresses in this network.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether the service has been down, in which case its callers may have cached addresses other
    /// than `addresses`.
    pub(crate) was_down: bool,
    /// The IDs of the forwarder containers from earlier deploys. Each forwards a temporary IP
    /// address to the service.
    pub(crate) forwarders: Vec<String>,
    /// The IP addresses of the `forwarders`, and of the temporary containers of this deploy.
    pub(crate) temporary_addresses: BTreeSet<IpAddr>,
    /// Maximum number of `forwarders` for the service. The number is limited because each of them
    /// takes an IP address that another container may need.
    pub(crate) forwarders_max: usize,
}

impl NeighbourNetwork {
    pub(crate) fn contains(&self, address: &IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(address))
    }
}

impl DeployChanges {
    /// Whether an earlier deploy was interrupted. It has then left services recorded as unfinished,
    /// IP addresses that are still to be taken back, or snapshots of old containers. The last part
    /// of a deploy clears all of these.
    pub fn was_interrupted(&self) -> bool {
        !(self.record.unfinished.is_empty()
            && self.record.pending_addresses.is_empty()
            && self.snapshots.is_empty())
    }

    pub(crate) fn neighbour_networks_of(
        &self,
        service: &str,
    ) -> impl Iterator<Item = &NeighbourNetwork> {
        self.shared_networks
            .iter()
            .filter(move |network| network.service == service)
    }

    pub(crate) fn has_caching_callers(&self, service: &str) -> bool {
        self.neighbour_networks_of(service).next().is_some()
    }

    /// Returns the IP addresses of a service that containers calling it directly may have cached.
    pub(crate) fn ips_cached_by_callers(&self, service: &str) -> Vec<IpAddr> {
        self.neighbour_networks_of(service)
            .flat_map(|network| network.addresses.clone())
            .collect()
    }
}
