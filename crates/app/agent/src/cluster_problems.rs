//! Start-up of the handler for other agents' queries about this host's problems and versions.

use std::sync::Arc;

use ::api::cluster_problems::{ClusterProblemCollector, HostReportQuery};
use routes::RoutingView;
use sys::files::state_file::StateDirectory;
use tokio::sync::watch;

use super::{Agent, gossip::RunningGossip};

impl Agent {
    pub(super) async fn start_problem_collector(
        &self,
        directory: StateDirectory,
        gossip: &RunningGossip,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> Arc<ClusterProblemCollector> {
        let reader = ClusterProblemCollector::with_saved_deploy_records(
            gossip.handle.clone(),
            views_rx.clone(),
            self.docker_settings(),
            directory,
        );
        let reader = Arc::new(reader.await);
        let following = reader.clone();
        self.spawn_until_shutdown(async move { following.deploys.watch_container_exits().await });
        let handler_collector = reader.clone();
        let handler = self.blocking_handler(async move |query: HostReportQuery| {
            Some(handler_collector.build_local_host_report(&query).await)
        });
        gossip.responder.add_handler(handler);
        reader
    }
}
