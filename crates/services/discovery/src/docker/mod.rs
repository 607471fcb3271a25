//! Discovery source for the containers of the local Docker daemon.
//!
//! The `watcher` module subscribes to Docker's events, lists the containers, then applies the
//! events. It lists them again every 30 s and after every reconnect, in case an event was lost. An
//! event takes precedence over a listing, which may be older (`watcher::tracked`). If an event does
//! not carry the changed data, the container is fetched again shortly afterwards (`rechecks`).
//!
//! While the daemon is unreachable, its containers stay announced until one of these happens: the
//! kernel shows that they have exited (`watcher::address_ownership`), a new daemon starts
//! (`watcher::restart`), or the configured hold time expires.
//!
//! The other main modules:
//!
//! - `published` tracks the host ports that containers publish, including stopped containers, for
//!   this host's proxy.
//! - `observation` and `watcher::sockets` track the ports on which project containers listen.
//! - `jobs` tracks Compose jobs, for their locks.
//! - `inventory` lists a project's data on this host.
//! - `images` lists the images that project services run.
//! - `stand_in_callers` decides when a stand-in may exit.
//! - `watcher::callers` and `control_groups` identify the containers that call services.
//! - `image_labels` removes the labels that an image may not set.
//! - `labels` interprets a container's labels.
//! - `correction` and `run_command` suggest fixes for wrong labels.
//!
//! The HTTP client and Docker's JSON types are in the crate `docker`.

mod bridges;
mod clients;
pub mod compose;
mod control_groups;
mod correction;
pub mod placement;

mod diagnose;
mod image_labels;
pub mod images;
pub mod inventory;
pub mod jobs;
pub(crate) mod labels;
mod names;
mod observation;
pub mod project;
mod published;
mod rechecks;
mod run_command;
mod shared_network;
pub mod stand_in_callers;
pub mod stop;
mod summary;
mod watcher;

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod released_labels;
#[cfg(test)]
mod tests;

use std::{net::IpAddr, time::Duration};

use catalog::LocalHost;
use docker::DockerClient;
pub use docker::{DaemonEndpoint, DaemonError, Encryption, ping_daemon};
use net::resolver::Resolver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::watcher::DockerWatcher;
pub use self::{
    bridges::{BridgeNetworks, bridge_networks},
    clients::{BridgeOnlyContainer, ProxyAddressReachability, client_containers},
    diagnose::{ContainerDiagnosis, diagnose_containers},
    image_labels::{ImageLabelPolicy, RepositoryPattern, RoutedRepositories},
    labels::LabelValidationRules,
    names::ServiceNaming,
};
use super::{DiscoveryStatus, SourceSender};

/// Settings for the discovery of containers.
#[derive(Debug, Clone)]
pub struct DockerConfig {
    /// Address of the Docker daemon.
    pub endpoint: DaemonEndpoint,
    /// How a container's service name is derived.
    pub naming: ServiceNaming,
    /// Agent settings against which labels are validated.
    pub rules: LabelValidationRules,
    /// Which images' labels count.
    pub images: ImageLabelPolicy,
    /// How long instances stay announced while the daemon is unreachable; `None` means forever.
    pub hold: Option<Duration>,
    /// This host's name in instance records.
    pub hostname: String,
    /// The address to announce for ports that are published on a wildcard address.
    pub advertise_ip: IpAddr,
    /// Whether this host has a gossip key, which lets other hosts tunnel to its private ports
    /// (those whose address is only valid on this host).
    pub has_gossip_key: bool,
    /// Publishes the Docker source's status, and the index that identifies a client container by
    /// its IP address or cgroup.
    pub sources_tx: watch::Sender<DiscoveryStatus>,
    /// Publishes the host ports that containers use, and the containers that have private ports
    /// (ports that only this host can reach).
    pub host_tx: watch::Sender<LocalHost>,
}

impl DockerConfig {
    fn image_label_filter(&self) -> image_labels::ImageLabelFilter {
        image_labels::ImageLabelFilter::new(self.images.clone(), &self.naming)
    }

    fn conversion_context(&self) -> labels::ConversionContext<'_> {
        labels::ConversionContext {
            hostname: &self.hostname,
            advertise_ip: self.advertise_ip,
            naming: &self.naming,
            rules: &self.rules,
            has_gossip_key: self.has_gossip_key,
            private_ip: None,
            unreachable: &[],
            observed: &[],
        }
    }
}

/// Runs Docker discovery until `shutdown`, or until the receiver of `events` is closed.
pub async fn run(
    config: DockerConfig,
    resolver: Resolver,
    events: SourceSender,
    shutdown: CancellationToken,
) {
    let client = DockerClient::new(config.endpoint.clone(), resolver.clone());
    let published =
        published::watch_published_ports(client, config.host_tx.clone(), config.sources_tx.clone());
    let mut watcher = DockerWatcher::new(config, resolver, events);
    tokio::select! {
        // Poll `published` first. It must set `awaits_published_ports` before the watcher reports
        // its first listing, which may let routing start.
        biased;
        () = shutdown.cancelled() => {}
        () = published => {}
        () = watcher.run() => {}
    }
}
