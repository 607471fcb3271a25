//! Performs the I/O for [`LockGrantorStateMachine`]: stores the lock table, reads the clock, and
//! probes holders' machines.

use std::{
    io::ErrorKind,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Instant,
};

use futures_util::future::join_all;
use memberlist::Handle;
use routes::RoutingView;
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    lock,
    task::run_blocking_work,
};
use tokio::{
    sync::{Notify, watch},
    time::{sleep_until, timeout},
};

use super::{
    grant_table::{GrantorRequest, GrantorResponse},
    granting::{Action, EXPIRY_TICK_INTERVAL, LockGrantorStateMachine},
};

pub(super) const LOCKS_FILE: StateFile = StateFile {
    name: "locks.json",
    version: 1,
    bytes_max: 4 << 20,
    recovery: RecoveryPolicy::MustBeFresh,
    consequence_if_lost: "this host knows the locks of running jobs only once their hosts renew them",
};

/// The locks that this host grants. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LockGrantor {
    /// The grantor's state machine. The mutex is held while the file is written, so use it only
    /// from blocking threads.
    granting: Arc<Mutex<LockGrantorStateMachine>>,
    directory: StateDirectory,
    changed: Arc<Notify>,
}

impl LockGrantor {
    /// Loads the locks that the previous agent has granted. Blocks.
    pub fn load(directory: StateDirectory) -> Self {
        let table = directory.load_json(LOCKS_FILE).unwrap_or_default();
        Self {
            granting: Arc::new(Mutex::new(LockGrantorStateMachine::new(
                table,
                Instant::now(),
            ))),
            directory,
            changed: Arc::default(),
        }
    }

    /// Responds to a lock request from any agent; `None` if the request exceeds the limits. Blocks.
    pub fn respond(&self, request: &GrantorRequest) -> Option<GrantorResponse> {
        let mut granting = lock(&self.granting);
        let response = granting.handle_request(request, Instant::now());
        self.store_and_take_probes(&mut granting);
        response
    }

    /// Expires locks that their holders no longer renew. Never returns.
    pub async fn run_lock_expiry(
        self,
        gossip: Handle,
        views_rx: watch::Receiver<Arc<RoutingView>>,
    ) {
        let mut results = Vec::new();
        loop {
            let grantor = self.clone();
            let members = gossip.watch_members().borrow().clone();
            let catalog = views_rx.borrow().catalog.clone();
            let step = move || {
                let mut granting = lock(&grantor.granting);
                for (host, is_up) in results {
                    granting.handle_probe_result(host, is_up);
                }
                granting.handle_timeout(&members, &catalog, Instant::now());
                let probes = grantor.store_and_take_probes(&mut granting);
                (probes, granting.poll_timeout())
            };
            let (probes, due) = run_blocking_work(step).await;
            let probes = probes
                .into_iter()
                .map(async |(host, address)| (host, is_machine_up(&gossip, address).await));
            results = join_all(probes).await;
            if let Some(due) = due {
                sleep_until(due.into()).await;
            } else if results.is_empty() {
                self.changed.notified().await;
            }
        }
    }

    /// Runs the state machine's pending actions: stores the lock table if it has changed, and
    /// returns the holders to probe. Only [`LockGrantorStateMachine::handle_timeout`] produces
    /// probes. Blocks.
    fn store_and_take_probes(
        &self,
        granting: &mut LockGrantorStateMachine,
    ) -> Vec<(String, SocketAddr)> {
        let mut probes = Vec::new();
        while let Some(action) = granting.poll() {
            match action {
                Action::Store => {
                    // A failed write needs no handling here. The state directory reports it, and
                    // after a restart the holders' renewals rebuild the table.
                    self.directory
                        .save(LOCKS_FILE, LOCKS_FILE.encode(granting.table()));
                    self.changed.notify_one();
                }
                Action::Probe(host, address) => probes.push((host, address)),
            }
        }
        probes
    }
}

/// Whether the machine at `address` accepts or actively refuses a connection. This probe is needed
/// because gossip cannot tell a dead machine from one whose job and proxy keep running without the
/// agent.
async fn is_machine_up(gossip: &Handle, address: SocketAddr) -> bool {
    match timeout(
        EXPIRY_TICK_INTERVAL,
        gossip.open_non_gossip_connection(address),
    )
    .await
    {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_messages_of_released_versions_are_read_and_written() {
        use sys::release_fixtures::{
            assert_messages_round_trip, assert_state_round_trips, recorded_gossip_messages,
        };
        assert_state_round_trips(LOCKS_FILE, |directory| {
            LOCKS_FILE.encode(lock(&LockGrantor::load(directory.clone()).granting).table())
        });
        assert_messages_round_trip::<GrantorRequest>(recorded_gossip_messages("lock-question"));
        assert_messages_round_trip::<GrantorResponse>(recorded_gossip_messages("lock-answer"));
    }
}
