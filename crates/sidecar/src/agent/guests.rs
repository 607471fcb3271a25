//! Start-up of the calls of guests.

use std::sync::Arc;

use guest::Reception;
use keys::{store::KeyStore, visit::Visitor};
use routes::View;
use tokio::sync::{mpsc, watch};
use traffic::HostTraffic;

use super::Agent;

impl Agent {
    /// Only an agent with a join line knows guests.
    pub(super) fn start_guests(
        &self,
        keys: Option<Arc<KeyStore>>,
        gossip: &memberlist::Handle,
        visitors_rx: mpsc::Receiver<Visitor>,
        (views_rx, is_current_rx): (watch::Receiver<Arc<View>>, watch::Receiver<bool>),
        traffic: &HostTraffic,
    ) {
        let Some(store) = keys else { return };
        let reception = Reception {
            store,
            gossip: gossip.clone(),
            views_rx,
            is_current_rx,
            traffic: traffic.clone(),
        };
        self.spawn(reception.run(visitors_rx));
    }
}
