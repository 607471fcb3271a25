//! Start-up of the handler for other agents' queries about this host's problems and releases.

use std::sync::Arc;

use ::api::cluster_problems::{ClusterProblemCollector, ProblemsQuery};
use routes::View;
use sys::files::state_file::StateDirectory;
use tokio::sync::watch;

use super::{Agent, gossip::Gossip};

impl Agent {
    pub(super) async fn start_problem_collector(
        &self,
        directory: StateDirectory,
        gossip: &Gossip,
        views_rx: &watch::Receiver<Arc<View>>,
    ) -> Arc<ClusterProblemCollector> {
        let reader = ClusterProblemCollector::load(
            gossip.handle.clone(),
            views_rx.clone(),
            self.docker_settings(),
            directory,
        );
        let reader = Arc::new(reader.await);
        let following = reader.clone();
        self.spawn(async move { following.deploys.follow_exits().await });
        let handler_collector = reader.clone();
        let handler = self.blocking_handler(async move |query: ProblemsQuery| {
            Some(handler_collector.local_report(&query).await)
        });
        gossip.responder.add_handler(handler);
        reader
    }
}
