//! Start-up of the locks of jobs: the answers to other agents, and the socket for the lock containers of this host.

use std::sync::Arc;

use cluster::{
    locks::{Attempt, Grantor, Holder},
    query::Topic,
};
use host::{state_file::StateDirectory, task::blocking};
use routes::View;
use tokio::sync::{mpsc, watch};

use super::{Agent, gossip::Gossip};

#[cfg(target_os = "linux")]
mod socket;

/// Capacity of the queue of attempts. Lock containers wait while it is full.
const QUEUE_DEPTH: usize = 256;

impl Agent {
    pub(super) async fn start_locks(
        &self,
        directory: StateDirectory,
        gossip: &Gossip,
        views_rx: &watch::Receiver<Arc<View>>,
    ) {
        let stored = directory.clone();
        let own = blocking(move || Grantor::load(stored)).await;
        let answering = own.clone();
        let answer = move |question: &_| answering.answer(question);
        gossip.responder.start(Topic::Locks, Box::new(answer));
        self.spawn(own.clone().expire(gossip.handle.clone(), views_rx.clone()));
        let holder = Holder {
            gossip: gossip.handle.clone(),
            own,
            views_rx: views_rx.clone(),
            jobs_rx: self.jobs_tx.subscribe(),
        };
        #[cfg_attr(
            not(target_os = "linux"),
            expect(unused_variables, reason = "only Linux has lock containers")
        )]
        let (attempts_tx, attempts_rx) = mpsc::channel::<Attempt>(QUEUE_DEPTH);
        self.spawn(holder.run(attempts_rx));
        #[cfg(target_os = "linux")]
        if let Some(path) = directory.path() {
            let stand_ins = path.join(super::data_plane::STAND_INS);
            self.spawn(socket::serve(stand_ins, attempts_tx));
        }
    }
}
