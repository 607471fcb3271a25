//! Queries all members for a project's [`Inventory`]. It is not gossiped, because only commands
//! that move data need it.

use std::{sync::Arc, time::Duration};

use discovery::docker::{
    EngineEndpoint,
    inventory::{self, Inventories, Inventory},
};
use memberlist::Handle;
use net::resolver::Resolver;
use routes::View;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::timeout};

use crate::{
    member_meta,
    peer_query::{self, Topic},
};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks another agent for its inventory of a project.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerQuestion {
    /// Name of the project.
    inventory: String,
}

impl peer_query::Question for PeerQuestion {
    const TOPIC: Topic = Topic::Inventory;
    const TIMEOUT: Duration = ANSWER_TIMEOUT;
    type Answer = Option<Inventory>;
}

/// Reads project inventories from the Docker daemons of this host and its peers.
#[derive(Debug, Clone)]
pub struct InventoryReader {
    /// Gossip handle, used to query peers.
    pub gossip: Handle,
    /// Provides this host's name and the list of dead hosts.
    pub views_rx: watch::Receiver<Arc<View>>,
    /// This host's discovery sources. If Docker is not among them, its inventory is empty.
    pub sources_rx: watch::Receiver<discovery::Sources>,
    /// Endpoint of the local Docker daemon.
    pub endpoint: EngineEndpoint,
    /// Resolves the host name in `endpoint`.
    pub resolver: Resolver,
}

impl InventoryReader {
    /// Responds to another agent's query with the local inventory.
    pub async fn answer(&self, question: PeerQuestion) -> Option<Inventory> {
        self.own(&question.inventory).await
    }

    /// Asks all agents, this one included.
    pub async fn collect(&self, project: &str) -> Inventories {
        let catalog = self.views_rx.borrow().catalog.clone();
        let mut members = self.gossip.members();
        members.retain(|member| {
            *member.name != *catalog.hostname && member_meta::is_ours(&member.meta)
        });
        let question = PeerQuestion {
            inventory: project.to_owned(),
        };
        let mut inventories = Inventories::default();
        inventories.add(catalog.hostname.to_string(), self.own(project).await);
        for (member, answer) in
            peer_query::ask(&self.gossip, &catalog.hostname, members, &question).await
        {
            inventories.add(member.name, answer.ok().flatten());
        }
        for (name, _) in catalog.departed.iter().filter(|(_, host)| host.is_dead()) {
            inventories.add(name.to_string(), None);
        }
        inventories
    }

    /// Returns the [identity](inventory::identity) of this host's Docker daemon; empty if it is
    /// unknown.
    pub async fn engine(&self) -> Vec<String> {
        if !self.watches_docker() {
            return Vec::new();
        }
        let identity = inventory::identity(&self.endpoint, &self.resolver).await;
        identity.unwrap_or_default()
    }

    fn watches_docker(&self) -> bool {
        self.sources_rx
            .borrow()
            .sources
            .contains_key(&discovery::SourceName::Docker)
    }

    async fn own(&self, project: &str) -> Option<Inventory> {
        if !self.watches_docker() {
            return Some(Inventory::default());
        }
        let taking = Box::pin(inventory::take(&self.endpoint, &self.resolver, project));
        timeout(ANSWER_TIMEOUT, taking).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use sys::released::{assert_messages_survive, gossip};

    use super::*;

    #[test]
    fn messages_of_releases_are_read_and_written_whole() {
        assert_messages_survive::<PeerQuestion>(gossip("inventory-question"));
        assert_messages_survive::<Option<Inventory>>(gossip("inventory-answer"));
    }
}
