//! Start-up of the gossip node. Tunnels between proxies share its TCP port and its keys. Only Linux
//! hosts accept tunnels.
//!
//! The keys of tunnels are derived here. Only these reach the proxy process, never a gossip key.

use std::sync::Arc;

use catalog::LocalHost;
use memberlist::{
    Config, Delegate, Event, Handle, NonGossipConnection, NonGossipConnectionSenders,
    PortSharingOptions, StartError,
};
use net::host_key::derive_gossip_proof_key;
use routes::RoutingView;
use tokio::sync::{mpsc, watch};

use super::Agent;

/// Capacity of the queue of incoming tunnel connections for the proxy worker.
const PENDING_TUNNELS_MAX: usize = 1024;

impl Agent {
    pub(super) async fn start_gossip_node(
        &self,
        config: Config,
        delegate: Arc<dyn Delegate>,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
        connections_tx: mpsc::Sender<NonGossipConnection>,
    ) -> Result<(Handle, mpsc::Receiver<Event>), StartError> {
        // The proxy worker process of an earlier agent may still hold the gossip port, so take the
        // port back from it.
        #[cfg(target_os = "linux")]
        let (port, inherited) =
            drivers::worker::WorkerGossipPortSharing::reclaim_from_worker(config.bind).await;
        #[cfg(not(target_os = "linux"))]
        let inherited = None;
        let (tls_tx, tls_rx) = mpsc::channel(PENDING_TUNNELS_MAX);
        // Tunnels and agent-to-agent connections authenticate with a gossip key, so they need a
        // keyring.
        let entrances = config
            .keyring
            .is_some()
            .then_some(NonGossipConnectionSenders {
                tls_tx,
                connections_tx,
            });
        let shared = PortSharingOptions {
            inherited,
            app_channels: entrances,
        };
        let (gossip, events_rx, listener) =
            memberlist::start_on_shared_port(config, delegate, shared).await?;
        #[cfg(target_os = "linux")]
        sys::task::spawn_tracked(
            &self.gossip_tasks,
            port.share_with_worker(listener, tls_rx, views_rx.clone()),
        );
        #[cfg(not(target_os = "linux"))]
        drop((listener, tls_rx, views_rx));
        self.publish_tunnel_keys(gossip.clone());
        Ok((gossip, events_rx))
    }

    /// Publishes the tunnel keys now and again after each change of the gossip keys. The first
    /// publication is synchronous, so that the first routes already have the keys.
    fn publish_tunnel_keys(&self, gossip: Handle) {
        // Subscribe before the keys are read, so that no change is missed.
        let mut changed_rx = gossip.watch_key_changes();
        let host_tx = self.host_tx.clone();
        publish_derived_tunnel_keys(&gossip, &host_tx);
        self.spawn_until_shutdown(async move {
            while changed_rx.changed().await.is_ok() {
                publish_derived_tunnel_keys(&gossip, &host_tx);
            }
        });
    }
}

fn publish_derived_tunnel_keys(gossip: &Handle, host_tx: &watch::Sender<LocalHost>) {
    let keys = gossip
        .keys_in_use()
        .iter()
        .map(|key| derive_gossip_proof_key(key.secret_bytes()))
        .collect();
    host_tx.send_modify(|host| host.tunnel_keys = keys);
}
