//! Start-up of the handler for other agents' queries about the data in this host's Docker daemon.

use std::sync::Arc;

use cluster_state::inventories::InventoryReader;
use routes::View;
use tokio::sync::watch;

use super::{Agent, gossip::Gossip};

impl Agent {
    pub(super) fn start_inventory_responder(
        &self,
        gossip: &Gossip,
        views_rx: &watch::Receiver<Arc<View>>,
    ) -> InventoryReader {
        let reader = InventoryReader {
            gossip: gossip.handle.clone(),
            views_rx: views_rx.clone(),
            sources_rx: self.statuses.sources_tx.subscribe(),
            endpoint: self.config.docker.clone(),
            resolver: self.resolver.clone(),
        };
        let handler_reader = reader.clone();
        let handler =
            self.blocking_handler(async move |query| Some(handler_reader.respond(query).await));
        gossip.responder.add_handler(handler);
        reader
    }
}
