//! Queries all members for a project's data inventory. It is not gossiped, because only commands
//! that move data need it.

use std::{sync::Arc, time::Duration};

use discovery::docker::{
    DaemonEndpoint,
    inventory::{self, HostInventory, ProjectInventory},
};
use memberlist::Handle;
use net::resolver::Resolver;
use routes::RoutingView;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::timeout};

use crate::{
    member_meta,
    peer_query::{self, QueryTopic},
};

const INVENTORY_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks another agent for its inventory of a project.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProjectDataInventoryQuery {
    /// Name of the project.
    inventory: String,
}

impl peer_query::PeerQuery for ProjectDataInventoryQuery {
    const TOPIC: QueryTopic = QueryTopic::Inventory;
    const TIMEOUT: Duration = INVENTORY_QUERY_TIMEOUT;
    type Response = Option<HostInventory>;
}

/// Reads project inventories from the Docker daemons of this host and its peers.
#[derive(Debug, Clone)]
pub struct InventoryReader {
    /// Gossip handle, used to query peers.
    pub gossip: Handle,
    /// Provides this host's name and the list of dead hosts.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// This host's discovery sources. If Docker is not among them, its inventory is empty.
    pub sources_rx: watch::Receiver<discovery::DiscoveryStatus>,
    /// Endpoint of the local Docker daemon.
    pub endpoint: DaemonEndpoint,
    /// Resolves the host name in `endpoint`.
    pub resolver: Resolver,
}

impl InventoryReader {
    /// Responds to another agent's query with the local inventory.
    pub async fn respond(&self, query: ProjectDataInventoryQuery) -> Option<HostInventory> {
        self.local_inventory(&query.inventory).await
    }

    /// Collects the inventory of `project` from all agents, including this one.
    pub async fn collect_from_all_hosts(&self, project: &str) -> ProjectInventory {
        let catalog = self.views_rx.borrow().catalog.clone();
        let mut members = self.gossip.members();
        members.retain(|member| {
            *member.name != *catalog.hostname && member_meta::is_agent(&member.meta)
        });
        let query = ProjectDataInventoryQuery {
            inventory: project.to_owned(),
        };
        let mut inventories = ProjectInventory::default();
        inventories.add_host_inventory(
            catalog.hostname.to_string(),
            self.local_inventory(project).await,
        );
        for (member, response) in
            peer_query::query_members(&self.gossip, &catalog.hostname, members, &query).await
        {
            inventories.add_host_inventory(member.name, response.ok().flatten());
        }
        for (name, _) in catalog.departed.iter().filter(|(_, host)| host.is_dead()) {
            inventories.add_host_inventory(name.to_string(), None);
        }
        inventories
    }

    /// Returns the [identity](inventory::daemon_identity) of this host's Docker daemon; empty if it
    /// is unknown.
    pub async fn docker_daemon_identity(&self) -> Vec<String> {
        if !self.has_docker_source() {
            return Vec::new();
        }
        let identity = inventory::daemon_identity(&self.endpoint, &self.resolver).await;
        identity.unwrap_or_default()
    }

    fn has_docker_source(&self) -> bool {
        self.sources_rx
            .borrow()
            .sources
            .contains_key(&discovery::SourceName::Docker)
    }

    async fn local_inventory(&self, project: &str) -> Option<HostInventory> {
        if !self.has_docker_source() {
            return Some(HostInventory::default());
        }
        let taking = Box::pin(inventory::take_inventory(
            &self.endpoint,
            &self.resolver,
            project,
        ));
        timeout(INVENTORY_QUERY_TIMEOUT, taking).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use sys::release_fixtures::{assert_messages_round_trip, recorded_gossip_messages};

    use super::*;

    #[test]
    fn messages_of_releases_are_read_and_written_whole() {
        assert_messages_round_trip::<ProjectDataInventoryQuery>(recorded_gossip_messages(
            "inventory-question",
        ));
        assert_messages_round_trip::<Option<HostInventory>>(recorded_gossip_messages(
            "inventory-answer",
        ));
    }
}
