//! Start of the gossip member, whose keys and TCP port also serve the tunnels. Only Linux hosts accept tunnels.

use std::sync::Arc;

use memberlist::{Config, Delegate, Event, Handle, StartError};
use proxy::builtin::derive_key;
use routes::View;
use tokio::sync::{mpsc, watch};

use super::Agent;

/// Maximum number of tunnels that wait for the worker.
#[cfg(target_os = "linux")]
const WAITING_MAX: usize = 1024;

impl Agent {
    pub(super) async fn start_member(
        &self,
        config: Config,
        delegate: Arc<dyn Delegate>,
        views_rx: &watch::Receiver<Arc<View>>,
    ) -> Result<(Handle, mpsc::Receiver<Event>), StartError> {
        #[cfg(target_os = "linux")]
        let (gossip, events_rx) = {
            let (port, inherited) = proxy::worker::GossipPort::reclaim(config.bind).await;
            let (tls_tx, tls_rx) = mpsc::channel(WAITING_MAX);
            let tls_tx = config.keyring.is_some().then_some(tls_tx);
            let shared = memberlist::SharedPort { inherited, tls_tx };
            let (gossip, events_rx, listener) =
                memberlist::start_sharing(config, delegate, shared).await?;
            self.gossip_tasks
                .spawn(port.share(listener, tls_rx, views_rx.clone()));
            (gossip, events_rx)
        };
        #[cfg(not(target_os = "linux"))]
        let ((gossip, events_rx), _) = (memberlist::start(config, delegate).await?, views_rx);
        self.publish_tunnel_keys(gossip.clone());
        Ok((gossip, events_rx))
    }

    /// Publishes the keys now, so that the first routes have them, and after each change.
    fn publish_tunnel_keys(&self, gossip: Handle) {
        let (mut changed_rx, host_tx) = (gossip.keys_changed(), self.host_tx.clone());
        let publish = move || {
            let keys = gossip
                .keys()
                .iter()
                .map(|key| derive_key(key.secret_bytes()))
                .collect();
            host_tx.send_modify(|host| host.tunnel_keys = keys);
        };
        publish();
        self.spawn(async move {
            while changed_rx.changed().await.is_ok() {
                publish();
            }
        });
    }
}
