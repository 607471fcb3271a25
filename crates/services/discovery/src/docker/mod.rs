//! Containers of the local Docker engine as a source.
//!
//! Subscribes to the engine's events, then lists, then applies the events; lists again every half minute
//! and after every reconnect, in case an event was lost (`watcher`). While an engine is unreachable its
//! containers stay as they were, until the kernel shows their end (`watcher::residence`), a new engine starts
//! (`watcher::restart`) or the hold expires. The state from an event takes precedence over a listing that may be older
//! (`watcher::tracked`). Where an event does not include the changed data, the container is refreshed shortly after it
//! (`looks`).
//!
//! `published` follows the ports that containers publish, stopped ones included, for the proxy of this host.
//! `observation` and `watcher::sockets` follow the ports at which the containers of projects listen.
//! `jobs` follows the jobs of Compose projects, for their locks. `inventory` lists the traces of their data.
//! `images` lists the images that their services run.
//! `stand_in_callers` tells a stand-in when it may end.
//! `watcher::callers` and `control_groups` identify the containers that call services.
//!
//! Not here: the meaning of a container's labels (`labels`) and their correction (`correction`, `run_line`),
//! HTTP and the engine's JSON (the crate `docker`).

mod bridges;
pub mod choice;
mod clients;
pub mod compose;
mod control_groups;
mod correction;

mod diagnose;
pub mod images;
pub mod inventory;
pub mod jobs;
mod labels;
mod looks;
mod names;
mod observation;
pub mod project;
mod published;
mod run_line;
mod shared_network;
pub mod stand_in_callers;
pub mod stop;
mod summary;
mod watcher;

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod released;
#[cfg(test)]
mod tests;

use std::{net::IpAddr, time::Duration};

use catalog::LocalHost;
use docker::DockerClient;
pub use docker::{Encryption, EngineEndpoint, EngineError, ping_engine};
use net::resolver::Resolver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::watcher::DockerWatcher;
pub use self::{
    bridges::{BridgeNetworks, bridge_networks},
    clients::{ClientContainer, Gateway, client_containers},
    diagnose::{ContainerDiagnosis, diagnose_containers},
    labels::LabelRules,
    names::Naming,
};
use super::{SourceSender, Sources};

/// Settings for the discovery of containers.
#[derive(Debug, Clone)]
pub struct DockerConfig {
    /// The engine.
    pub endpoint: EngineEndpoint,
    /// Rule for the names of services.
    pub naming: Naming,
    /// Rules for labels.
    pub rules: LabelRules,
    /// Time for which instances stay while the engine is unreachable; `None` is without end.
    pub hold: Option<Duration>,
    /// Name of this host, as records carry it.
    pub hostname: String,
    /// Address of ports that are published on all addresses.
    pub advertise_ip: IpAddr,
    /// Whether this host has a gossip key, so that tunnels lead to its private ports.
    pub has_gossip_key: bool,
    /// Receives the status of the source, and its containers.
    pub sources_tx: watch::Sender<Sources>,
    /// Receives the ports that containers publish, and the containers with private ports.
    pub host_tx: watch::Sender<LocalHost>,
}

impl DockerConfig {
    fn context(&self) -> labels::MappingContext<'_> {
        labels::MappingContext {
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

/// Follows the engine until `shutdown`, or until the receiver of `events` is closed.
pub async fn run(
    config: DockerConfig,
    resolver: Resolver,
    events: SourceSender,
    shutdown: CancellationToken,
) {
    let client = DockerClient::new(config.endpoint.clone(), resolver.clone());
    let published = published::follow(client, config.host_tx.clone(), config.sources_tx.clone());
    let mut watcher = DockerWatcher::new(config, resolver, events);
    tokio::select! {
        // The wait for the ports has to begin before the watcher ends that for the source.
        biased;
        () = shutdown.cancelled() => {}
        () = published => {}
        () = watcher.run() => {}
    }
}
