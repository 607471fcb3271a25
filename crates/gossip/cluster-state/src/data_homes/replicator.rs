//! Performs the I/O for the homes state machines: observes the cluster, queries peers, writes the
//! file, and publishes the table for routing.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
};

use catalog::{HomeError, HomeReason, Homes, LocalHost};
use memberlist::Handle;
use problem::{Problem, ProblemReporter};
use routes::RoutingView;
use sys::{files::state_file::StateDirectory, lock, task::sleep_until_or_forever};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    exchange::{Action, HomesTableExchange},
    home_sync::HomesTableSyncMachine,
    homes_file::{HOMES_FILE, StoredHomes},
    observation::DataHomesClusterSnapshot,
    table::{DataHomeChange, DataHomesTable, HomesQuery, HomesResponse},
};
use crate::{peer_query, readiness, writer::now};

/// Keeps this agent's homes table in sync with its peers, and records decisions in it.
#[derive(Debug, Clone)]
pub struct HomesReplicator {
    gossip: Handle,
    views_rx: watch::Receiver<Arc<RoutingView>>,
    host_tx: watch::Sender<LocalHost>,
    directory: StateDirectory,
    table: Arc<Mutex<DataHomesTable>>,
    /// The file's contents. Locked during a write, so that an older table never overwrites a newer
    /// one.
    stored: Arc<tokio::sync::Mutex<StoredHomes>>,
}

impl HomesReplicator {
    /// Publishes the homes table loaded from disk. Routing does not start until [`Self::run_sync`]
    /// has synced the table with peers.
    pub fn new(
        gossip: Handle,
        views_rx: watch::Receiver<Arc<RoutingView>>,
        host_tx: watch::Sender<LocalHost>,
        directory: StateDirectory,
        stored: StoredHomes,
    ) -> Self {
        let table = DataHomesTable::new(stored.clone());
        host_tx.send_modify(|host| {
            host.homes = table.homes().clone();
            host.awaits_homes = true;
        });
        Self {
            gossip,
            views_rx,
            host_tx,
            directory,
            table: Arc::new(Mutex::new(table)),
            stored: Arc::new(tokio::sync::Mutex::new(stored)),
        }
    }

    /// Returns the current table, which may be newer than the one in the latest view.
    pub fn homes(&self) -> Arc<Homes> {
        self.host_tx.borrow().homes.clone()
    }

    /// Responds to another agent's query for the homes table.
    pub fn respond(&self, query: &HomesQuery) -> HomesResponse {
        self.update_and_publish_table(|table, context| table.handle_query(query, context))
    }

    /// Records that `host` holds the data of `service` (is its home); `None` clears the service's
    /// home. Returns the agents that have not confirmed it, including this one if it could not
    /// store the decision. `client` is the address of the requesting machine, or `None` for a local
    /// request.
    ///
    /// # Errors
    /// If the table cannot hold the decision.
    pub async fn set_home(
        &self,
        service: &str,
        host: Option<&str>,
        reason: HomeReason,
        client: Option<IpAddr>,
    ) -> Result<Vec<String>, HomeError> {
        let change = DataHomeChange {
            service: service.to_owned(),
            host: host.map(str::to_owned),
            reason,
            client,
        };
        let exchange = self.update_and_publish_table(|table, context| {
            HomesTableExchange::with_change(change, table, context)
        });
        self.run_homes_table_exchange(exchange).await
    }

    /// Syncs the homes table with the hosts that hold service data. Returns those hosts that are
    /// still members but do not respond, as in the seconds before a failure is detected.
    pub async fn sync_with_homes(&self) -> Vec<String> {
        let (homes, mut members) = (self.homes(), self.current_context().peer_agents());
        members.retain(|member| {
            homes
                .service_host_pairs()
                .any(|(_, host)| host == member.name)
        });
        let exchange = self.update_and_publish_table(|table, context| {
            HomesTableExchange::with_members(members, table, context)
        });
        self.run_homes_table_exchange(exchange)
            .await
            .unwrap_or_default()
    }

    /// Keeps the table in sync with peers, and stores it after each change and at `shutdown`.
    pub async fn run_sync(self, seed: u64, shutdown: CancellationToken) {
        let compare = self.run_sync_rounds(seed);
        let store = async {
            let mut host_rx = self.host_tx.subscribe();
            while host_rx.changed().await.is_ok() {
                self.store_table().await;
            }
        };
        let both = async { tokio::join!(compare, store) };
        shutdown.run_until_cancelled(both).await;

        self.store_table().await;
    }

    /// Stores whether this host has turned out to be a [clone](super::cloned_machine).
    pub async fn store_clone_check_result(&self, is_clone: bool) {
        {
            let scope = &mut lock(&self.table).scope;
            scope.is_clone = is_clone;
            scope.former_address = None;
        }
        self.store_table().await;
    }

    fn current_context(&self) -> DataHomesClusterSnapshot {
        let view = self.views_rx.borrow().clone();
        let members = self.gossip.watch_members().borrow().clone();
        let address = self.host_tx.borrow().address;
        DataHomesClusterSnapshot {
            view,
            members,
            address,
            is_detached: self.gossip.is_detached(),
            now: now(),
        }
    }

    /// Runs `step` on the homes table, and publishes the resulting table. The mutex is held while
    /// publishing, so that an older table is never published after a newer one.
    fn update_and_publish_table<T>(
        &self,
        step: impl FnOnce(&mut DataHomesTable, &DataHomesClusterSnapshot) -> T,
    ) -> T {
        let mut table = lock(&self.table);
        let result = step(&mut table, &self.current_context());
        self.publish_homes_table(table.homes());
        result
    }

    fn publish_homes_table(&self, homes: &Arc<Homes>) {
        if !Arc::ptr_eq(homes, &self.homes()) {
            self.host_tx.send_modify(|host| host.homes = homes.clone());
        }
    }

    /// Writes the homes table to disk if it has changed. Returns `false` only if the write failed.
    /// Without a state directory, nothing is written.
    async fn store_table(&self) -> bool {
        if self.directory.path().is_none() {
            return true;
        }
        let mut stored = self.stored.lock().await;
        let address = self.host_tx.borrow().address;
        let Some(current) = lock(&self.table).contents_if_changed(&stored, address) else {
            return true;
        };
        let is_written = self.directory.save_json(HOMES_FILE, &current).await;
        if is_written {
            *stored = current;
        }
        is_written
    }

    /// Drives `exchange` to completion and returns the result of its [`Action::Finish`]. Only an
    /// exchange with a decision can fail.
    async fn run_homes_table_exchange(
        &self,
        mut exchange: HomesTableExchange,
    ) -> Result<Vec<String>, HomeError> {
        let from = self.views_rx.borrow().catalog.hostname.clone();
        loop {
            match exchange.poll() {
                Action::Ask(members, query) => {
                    let results =
                        peer_query::query_members(&self.gossip, &from, members, &query).await;
                    let results = results
                        .into_iter()
                        .map(|(member, response)| (member, response.ok()));
                    self.update_and_publish_table(|table, context| {
                        exchange.handle_responses(results.collect(), table, context);
                    });
                }
                Action::Store => {
                    let is_stored = self.store_table().await;
                    self.update_and_publish_table(|table, context| {
                        exchange.handle_store_result(is_stored, table, context);
                    });
                }
                Action::Finish(result) => return result,
            }
        }
    }

    async fn run_sync_rounds(&self, seed: u64) {
        let mut views_rx = self.views_rx.clone();
        let mut members_rx = self.gossip.watch_members();
        // Wait for the first join. Until then, the only known members may be hosts that have just
        // started too.
        if !readiness::wait_for_first_join(&mut views_rx).await {
            return;
        }
        let mut home_sync = HomesTableSyncMachine::new(seed, now().monotonic);
        let mut reporter = ProblemReporter::default();
        loop {
            if let Some(exchange) = self
                .update_and_publish_table(|table, context| home_sync.handle_timeout(table, context))
            {
                let unconfirmed = self
                    .run_homes_table_exchange(exchange)
                    .await
                    .unwrap_or_default();
                self.update_and_publish_table(|table, context| {
                    home_sync.handle_exchange_result(&unconfirmed, table, context);
                });
                self.host_tx
                    .send_if_modified(|host| std::mem::take(&mut host.awaits_homes));
            }
            members_rx.mark_unchanged();
            let view = views_rx.borrow().clone();
            reporter.replace_problems(self.problems(&home_sync).await);
            self.update_and_publish_table(|table, context| {
                home_sync.start_early_if_needed(table, context);
            });
            let is_changed = |next: &Arc<RoutingView>| {
                !Arc::ptr_eq(&next.host.homes, &view.host.homes)
                    || !Arc::ptr_eq(&next.routes.named, &view.routes.named)
                    || !next.catalog.departed.ptr_eq(&view.catalog.departed)
            };
            let due = home_sync.poll_timeout().map(Into::into);
            tokio::select! {
                () = sleep_until_or_forever(due), if due.is_some() => {}
                Ok(()) = members_rx.changed() => {}
                true = async { views_rx.wait_for(is_changed).await.is_ok() } => {}
                else => return,
            }
        }
    }

    async fn problems(&self, home_sync: &HomesTableSyncMachine) -> Vec<Problem> {
        let (homes, context) = (self.homes(), self.current_context());
        let needs_lost = !homes.is_empty() && context.peer_agents().is_empty();
        let lost = if needs_lost {
            self.gossip.lost_members().await
        } else {
            Vec::new()
        };
        home_sync.problems(&homes, &lost, &context)
    }
}
