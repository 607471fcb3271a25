//! The facts and options from which the steps follow, apart from the release itself.

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;

use super::{record::Record, snapshots::Snapshot};
use crate::options::{DeployOptions, Stage};

/// The difference between the containers and the release, and the room for making it up.
#[derive(Debug, Default)]
pub struct Changes {
    /// IDs of the containers that are to be replaced.
    pub outdated: BTreeSet<String>,
    pub options: DeployOptions,
    /// `None` for the whole release.
    pub stage: Option<Stage>,
    pub(crate) creates_network: bool,
    pub(crate) record: Record,
    /// The services that an earlier run has left unfinished, as far as this one has come to them.
    pub(crate) resumed: BTreeSet<String>,
    /// The snapshots that an earlier run has left.
    pub(crate) snapshots: Vec<Snapshot>,
    /// The listening TCP sockets of the containers whose processes are visible, by their IDs.
    pub(crate) listeners: HashMap<String, Vec<SocketAddr>>,
    /// The share of failed calls that was accepted of each watched service.
    pub(crate) error_limits: HashMap<String, f64>,
    /// The restarts that were no crash, each as the ID of the container and its number of restarts.
    pub(crate) tolerated_restarts: BTreeSet<(String, u64)>,
    /// The services whose long `healthcheck` interval has been mentioned.
    pub(crate) slow_checks: BTreeSet<String>,
    pub(crate) memory: Memory,
    pub(crate) shared_networks: Vec<SharedNetwork>,
}

/// In KiB.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    pub(crate) available: u64,
    /// By service; missing if its processes are not visible.
    pub(crate) used: HashMap<String, u64>,
}

/// A network in which a service has neighbours.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedNetwork {
    pub(crate) service: String,
    /// The containers that can call the service without a stand-in. They may resolve its name only once, as nginx does.
    pub(crate) neighbours: Vec<String>,
    /// The network's name, if the addresses can be kept: the engine gives out the lowest free one there, and they are certain.
    pub(crate) bridge: Option<String>,
    pub(crate) subnets: Vec<IpNet>,
    /// Those of the service.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether the service has been down, so that the neighbours may know other addresses.
    pub(crate) was_down: bool,
    /// The IDs of the forwarders that earlier deploys have left for the service.
    pub(crate) forwarders: Vec<String>,
    /// The addresses of these forwarders, and of the temporary containers of this deploy.
    pub(crate) temporary_addresses: BTreeSet<IpAddr>,
    /// The number of forwarders that the service may have. Each takes an address that a container may need.
    pub(crate) forwarders_max: usize,
}

impl SharedNetwork {
    pub(crate) fn contains(&self, address: &IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(address))
    }
}

impl Changes {
    /// Whether an earlier run has left a record or a snapshot that the last stage would clear.
    pub fn has_leftovers(&self) -> bool {
        !(self.record.unfinished.is_empty()
            && self.record.pending_addresses.is_empty()
            && self.snapshots.is_empty())
    }

    pub(crate) fn networks_of(&self, service: &str) -> impl Iterator<Item = &SharedNetwork> {
        self.shared_networks
            .iter()
            .filter(move |network| network.service == service)
    }

    pub(crate) fn has_neighbours(&self, service: &str) -> bool {
        self.networks_of(service).next().is_some()
    }

    /// The addresses of a service that its neighbours may have cached.
    pub(crate) fn cached_addresses(&self, service: &str) -> Vec<IpAddr> {
        self.networks_of(service)
            .flat_map(|network| network.addresses.clone())
            .collect()
    }
}
