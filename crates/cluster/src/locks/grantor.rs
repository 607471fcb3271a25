//! The granting side: answers questions from the table, stores it, and ends the locks of hosts that have gone.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use catalog::Snapshot;
use futures_util::future::join_all;
use host::{
    lock,
    state_file::{Kind, StateDirectory, StateFile},
    task::blocking,
};
use memberlist::{Handle, NodeState};
use routes::View;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use tracing::warn;

use super::grant_table::{LockAnswer, LockQuestion, Table};

pub(super) const FILE: StateFile = StateFile {
    name: "locks.json",
    version: 1,
    bytes_max: 4 << 20,
    kind: Kind::Current,
    loss: "this host knows the locks of running jobs only once their hosts renew them",
};
/// Step of [`Table::tick`], and the time for a probe.
const SECOND: Duration = Duration::from_secs(1);

/// The locks that this host grants. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Grantor {
    table: Arc<Mutex<Table>>,
    directory: StateDirectory,
    changed: Arc<Notify>,
}

impl Grantor {
    /// Loads the locks that the previous agent has granted. Blocks.
    pub fn load(directory: StateDirectory) -> Self {
        let table = directory.load_json(FILE);
        Self {
            table: Arc::new(Mutex::new(table.unwrap_or_default())),
            directory,
            changed: Arc::default(),
        }
    }

    /// Returns the answer to a question of any agent; `None` if it is beyond the limits. Blocks.
    pub fn answer(&self, question: &LockQuestion) -> Option<LockAnswer> {
        self.change(|table| table.answer(question))
    }

    /// Stores the change before it returns. After a failure, which the directory reports, renewals restore the table. Blocks.
    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = lock(&self.table);
        let earlier = table.len();
        let result = change(&mut table);
        if table.len() != earlier {
            self.directory.save(FILE, FILE.encode(&*table));
            self.changed.notify_one();
        }
        result
    }

    /// Ends the locks that their holders no longer renew, without end.
    pub async fn expire(self, gossip: Handle, views_rx: watch::Receiver<Arc<View>>) {
        let mut without_agent = BTreeSet::new();
        loop {
            let grantor = self.clone();
            let tick = move |table: &mut Table| {
                for (job, holder) in table.tick(&without_agent) {
                    warn!(
                        job,
                        holder, "a lock has ended: its host no longer renews it"
                    );
                }
                (table.len(), table.silent_holders())
            };
            let (count, silent) = blocking(move || grantor.change(tick)).await;
            if count == 0 {
                self.changed.notified().await;
            }
            let snapshot = views_rx.borrow().catalog.clone();
            let probes = silent.into_iter().map(async |(host, address)| {
                let is_up = has_lost_agent(&host, address, &gossip, &snapshot)
                    && is_machine_up(&gossip, address).await;
                is_up.then_some(host)
            });
            let (answering, ()) = tokio::join!(join_all(probes), sleep(SECOND));
            without_agent = answering.into_iter().flatten().collect();
        }
    }
}

/// Whether the agent of a host is away, and its address has not passed to another member. A live agent renews the locks that it
/// needs. A host that has left counts as gone, since `members --forget` has the same effect.
fn has_lost_agent(host: &str, address: SocketAddr, gossip: &Handle, snapshot: &Snapshot) -> bool {
    if let Some(member) = gossip.member(host) {
        return member.state == NodeState::Suspect;
    }
    let has_left = snapshot
        .departed
        .get(host)
        .is_some_and(|host| !host.is_dead());
    let is_reused = gossip.members().iter().any(|member| member.addr == address);
    !has_left && !is_reused
}

/// Gossip cannot tell a dead host from one whose job and proxy go on without the agent. That one accepts or refuses connections.
async fn is_machine_up(gossip: &Handle, address: SocketAddr) -> bool {
    match timeout(SECOND, gossip.connect(address)).await {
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
        use host::released::{assert_messages_survive, assert_state_survives, gossip};
        assert_state_survives(FILE, |directory| {
            FILE.encode(&*lock(&Grantor::load(directory.clone()).table))
        });
        assert_messages_survive::<LockQuestion>(gossip("lock-question"));
        assert_messages_survive::<LockAnswer>(gossip("lock-answer"));
    }
}
