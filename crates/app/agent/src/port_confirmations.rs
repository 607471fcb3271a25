//! Has hosts that stopped responding confirm their ports for the built-in proxy, and responds to
//! other agents that do the same. See [`catalog::PortConfirmations`].

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{ConfirmationRequests, DepartedHosts, LocalHost, PortConfirmations};
use cluster_state::{
    peer_query::QueryResponder,
    port_confirmation::{PortsQuery, confirm_ports, dead_hosts_to_confirm},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use proxy::plane::{DataPlaneRunner, PlaneReports};
use routes::RoutingView;
use tokio::{sync::watch, time::sleep};

use super::Agent;

/// Interval between queries to one host. Clients wait for the response, so the interval starts
/// short. It grows to a tenth of the time for which the host has not confirmed.
const QUERY_INTERVAL_MIN: Duration = Duration::from_millis(100);
const QUERY_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Maximum number of hosts that are asked at a time. A cut-off host asks all others.
const CONCURRENT_HOSTS_MAX: usize = 256;

impl Agent {
    pub(super) fn start_port_confirmations(
        &self,
        planes: &DataPlaneRunner,
        gossip: &memberlist::Handle,
        responder: &QueryResponder,
    ) {
        let views_rx = planes.views_rx.clone();
        responder.add_handler(move |query: PortsQuery| query.respond(&views_rx.borrow()));
        let confirmer = PortConfirmer {
            gossip: gossip.clone(),
            views_rx: planes.views_rx.clone(),
            reports: planes.reports.clone(),
            host_tx: self.host_tx.clone(),
        };
        self.spawn_until_shutdown(confirmer.run());
    }
}

struct PortConfirmer {
    gossip: memberlist::Handle,
    views_rx: watch::Receiver<Arc<RoutingView>>,
    reports: PlaneReports,
    host_tx: watch::Sender<LocalHost>,
}

impl PortConfirmer {
    async fn run(self) -> Option<()> {
        let (mut views_rx, mut reports_rx) = (self.views_rx.clone(), self.reports.subscribe());
        let (mut departed, mut dead) = (DepartedHosts::default(), BTreeSet::new());
        let (mut asked, mut asking) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let catalog = views_rx.borrow_and_update().catalog.clone();
            if !catalog.departed.ptr_eq(&departed) {
                (departed, dead) = (catalog.departed.clone(), dead_hosts_to_confirm(&catalog));
            }
            let mut requests = self.requests();
            self.publish(
                |PortConfirmations {
                     dead: listed,
                     settled,
                 }| {
                    listed.clone_from(&dead);
                    settled.retain(|host, _| requests.contains_key(host));
                    requests.retain(|host, number| settled.get(host) != Some(number));
                },
            );
            for host in requests.into_keys() {
                if asked.len() < CONCURRENT_HOSTS_MAX && asked.insert(host.clone()) {
                    asking.push(self.settle(host));
                }
            }
            tokio::select! {
                changed = views_rx.changed() => changed.ok()?,
                changed = reports_rx.changed() => changed.ok()?,
                Some(host) = asking.next() => drop(asked.remove(&host)),
            }
        }
    }

    /// Asks `host` until it has confirmed its ports or the proxy no longer asks for that. Returns
    /// the host's name.
    async fn settle(&self, host: String) -> String {
        let began = Instant::now();
        // The number is read before each query, since a response settles only earlier requests.
        while let Some(number) = self.requests().remove(&host) {
            if confirm_ports(&host, &self.gossip, self.views_rx.clone()).await {
                self.publish(|confirmations| {
                    confirmations.settled.insert(host.clone(), number);
                });
                sleep(QUERY_INTERVAL_MIN).await;
                break;
            }
            sleep((began.elapsed() / 10).clamp(QUERY_INTERVAL_MIN, QUERY_INTERVAL_MAX)).await;
        }
        host
    }

    fn requests(&self) -> ConfirmationRequests {
        let status = self.reports.builtin_status();
        status.map_or_default(|status| status.confirmation_requests.clone())
    }

    /// Changes the confirmations. They pass through the catalog's writer, so the proxy gets them
    /// with routes that are at least as new as the catalog that was confirmed.
    fn publish(&self, change: impl FnOnce(&mut PortConfirmations)) {
        self.host_tx.send_if_modified(|host| {
            let before = host.port_confirmations.clone();
            change(Arc::make_mut(
                host.port_confirmations.get_or_insert_default(),
            ));
            host.port_confirmations != before
        });
    }
}
