//! Responses about the hosts' Docker daemons and their containers. `sidecar connect` serves these
//! responses too, but empty.

use cluster_state::inventories::InventoryReader;

use super::Api;
use crate::schema::{DockerDaemonIdentity, ProjectInventory};

fn data_inventory_reader(api: &Api) -> Option<&InventoryReader> {
    api.agent_command_channels().ok()?.inventories.as_ref()
}

pub(super) async fn collect_inventories(api: &Api, project: &str) -> ProjectInventory {
    match data_inventory_reader(api) {
        Some(reader) => Box::pin(reader.collect_from_all_hosts(project)).await,
        None => ProjectInventory::default(),
    }
}

pub(super) async fn docker_identity(api: &Api) -> DockerDaemonIdentity {
    let identity = match data_inventory_reader(api) {
        Some(reader) => Box::pin(reader.docker_daemon_identity()).await,
        None => Vec::new(),
    };
    DockerDaemonIdentity { identity }
}
