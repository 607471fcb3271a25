//! Start-up of the traffic statistics: the recorder, and the handler for other agents' queries.

use cluster_state::peer_query::QueryResponder;
use proxy::plane::DataPlaneRunner;
use traffic::{ClusterTrafficCollector, HostTrafficHandle, TrafficRecorder};

use super::Agent;

impl Agent {
    pub(super) fn start_traffic_stats(
        &self,
        planes: &DataPlaneRunner,
        gossip: &memberlist::Handle,
        responder: &QueryResponder,
    ) -> ClusterTrafficCollector {
        let own = HostTrafficHandle::default();
        let recorder = TrafficRecorder {
            views_rx: planes.views_rx.clone(),
            sources_rx: self.statuses.sources_tx.subscribe(),
            planes: planes.reports.clone(),
            member_tx: None,
        };
        self.spawn_until_shutdown(recorder.run(own.clone()));
        let handler_traffic = own.clone();
        let handler = self
            .blocking_handler(async move |query| handler_traffic.answer_peer_query(query).await);
        responder.add_handler(handler);
        let gossip = Some(gossip.clone());
        ClusterTrafficCollector { own, gossip }
    }
}
