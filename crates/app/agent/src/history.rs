//! Start-up of the history: the recorder, and the handler for other agents' queries.

use std::sync::Arc;

use catalog::CatalogInstanceChange;
use cluster_state::state_machine::MemberChange;
use history::{
    HistoryRecorder,
    collect::{self, ClusterHistoryReader},
};
use routes::RoutingView;
use sys::{
    files::state_file::StateDirectory,
    journal::{Cursor, SharedJournal},
};
use tokio::sync::watch;

use super::{Agent, gossip::RunningGossip};

impl Agent {
    /// Starts the event history. It records events once this host begins to route, and responds to
    /// other agents' history queries.
    pub(super) async fn start_history(
        &self,
        directory: StateDirectory,
        gossip: &RunningGossip,
        changes: &SharedJournal<CatalogInstanceChange>,
        members: &SharedJournal<MemberChange>,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> ClusterHistoryReader {
        let own = HistoryRecorder::load(directory.clone()).await;
        let recorder = HistoryRecorder {
            views_rx: views_rx.clone(),
            changes: Cursor::new(changes),
            members: Cursor::new(members),
            checks_rx: self.statuses.checks_tx.subscribe(),
        };
        let shutdown = self.shutdown.clone();
        sys::task::spawn_tracked(&self.tasks, recorder.run(own.clone(), directory, shutdown));
        let (handler_history, checks_rx) = (own.clone(), self.statuses.checks_tx.subscribe());
        let sources_rx = self.statuses.sources_tx.subscribe();
        let handler = move |query| {
            let containers = || sources_rx.borrow().container_names();
            Some(collect::respond(
                &handler_history,
                &checks_rx,
                containers,
                query,
            ))
        };
        gossip.responder.add_handler(handler);
        ClusterHistoryReader {
            own,
            gossip: Some(gossip.handle.clone()),
        }
    }
}
