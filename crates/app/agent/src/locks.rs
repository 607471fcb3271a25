//! Start-up of the cluster-wide locks for one-off Compose jobs and deploys. It starts the handler
//! for other agents' queries, and the socket through which containers on this host request a job's
//! lock.

use std::sync::Arc;

use cluster_state::locks::{HolderRequest, LockGrantor, LockHolder};
#[cfg(target_os = "linux")]
use discovery::docker::stand_in_callers::StandInCallerTracker;
use routes::RoutingView;
use sys::{files::state_file::StateDirectory, task::run_blocking_work};
use tokio::sync::{mpsc, watch};

use super::{Agent, gossip::RunningGossip};

#[cfg(target_os = "linux")]
mod socket;

/// Capacity of the queue of lock requests. The containers that request locks wait while it is full.
const LOCK_REQUEST_QUEUE_DEPTH: usize = 256;

impl Agent {
    /// Starts the tasks that acquire and grant cluster-wide locks for jobs and deploys. Returns the
    /// channel on which to request a lock.
    pub(super) async fn start_cluster_lock_tasks(
        &self,
        directory: StateDirectory,
        gossip: &RunningGossip,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> mpsc::Sender<HolderRequest> {
        let stored = directory.clone();
        let own = run_blocking_work(move || LockGrantor::load(stored)).await;
        let handler_locks = own.clone();
        let handler = move |query| handler_locks.respond(&query);
        gossip.responder.add_handler(handler);
        self.spawn_until_shutdown(
            own.clone()
                .run_lock_expiry(gossip.handle.clone(), views_rx.clone()),
        );
        let holder = LockHolder {
            gossip: gossip.handle.clone(),
            own,
            views_rx: views_rx.clone(),
            jobs_rx: self.jobs_tx.subscribe(),
        };
        let (requests_tx, requests_rx) = mpsc::channel(LOCK_REQUEST_QUEUE_DEPTH);
        self.spawn_until_shutdown(holder.run(requests_rx));
        #[cfg(target_os = "linux")]
        if let Some(path) = directory.path() {
            let stand_ins = path.join(super::data_plane::STAND_INS_DIR);
            let callers =
                StandInCallerTracker::new(self.config.docker.clone(), self.resolver.clone());
            self.spawn_until_shutdown(
                callers
                    .clone()
                    .track_running_containers(self.host_tx.subscribe()),
            );
            self.spawn_until_shutdown(socket::serve_job_lock_socket(
                stand_ins,
                requests_tx.clone(),
                callers,
            ));
        }
        requests_tx
    }
}
