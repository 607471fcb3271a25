//! Start-up of the traffic statistics: the recorder, and the handler for other agents' queries.

use cluster_state::peer_query::QueryResponder;
use proxy::plane::PlaneRunner;
use traffic::{ClusterTraffic, HostTraffic, Recorder};

use super::Agent;

impl Agent {
    pub(super) fn start_traffic_stats(
        &self,
        planes: &PlaneRunner,
        gossip: &memberlist::Handle,
        responder: &QueryResponder,
    ) -> ClusterTraffic {
        let own = HostTraffic::default();
        let recorder = Recorder {
            views_rx: planes.views_rx.clone(),
            sources_rx: self.statuses.sources_tx.subscribe(),
            planes: planes.reports.clone(),
            member_tx: None,
        };
        self.spawn(recorder.run(own.clone()));
        let handler_traffic = own.clone();
        let handler =
            self.blocking_handler(async move |query| handler_traffic.respond(query).await);
        responder.add_handler(handler);
        let gossip = Some(gossip.clone());
        ClusterTraffic { own, gossip }
    }
}
