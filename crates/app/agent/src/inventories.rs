//! Start-up of the handler for other agents' queries about the data in this host's Docker daemon.

use std::sync::Arc;

use cluster_state::inventories::InventoryReader;
use routes::RoutingView;
use tokio::sync::watch;

use super::{Agent, gossip::RunningGossip};

impl Agent {
    pub(super) fn start_inventory_responder(
        &self,
        gossip: &RunningGossip,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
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
