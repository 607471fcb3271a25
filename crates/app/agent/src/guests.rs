//! Start-up of the server for guests: machines that use the cluster's services through tunnels
//! without being members.

use std::sync::Arc;

use guest::GuestServer;
use keys::{guest_connection::IncomingGuest, store::KeyStore};
use routes::RoutingView;
use tokio::sync::{mpsc, watch};
use traffic::HostTrafficHandle;

use super::Agent;

impl Agent {
    /// Starts the server for guests (machines that use services without being members). The server
    /// needs the key store, which exists only if the agent was started with a join line.
    pub(super) fn start_guest_server(
        &self,
        keys: Option<Arc<KeyStore>>,
        gossip: &memberlist::Handle,
        guests_rx: mpsc::Receiver<IncomingGuest>,
        (views_rx, is_current_rx): (watch::Receiver<Arc<RoutingView>>, watch::Receiver<bool>),
        traffic: &HostTrafficHandle,
    ) {
        let Some(store) = keys else { return };
        let server = GuestServer {
            store,
            gossip: gossip.clone(),
            views_rx,
            is_current_rx,
            traffic: traffic.clone(),
        };
        self.spawn_until_shutdown(server.run(guests_rx));
    }
}
