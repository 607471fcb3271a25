//! Drives the homes state machines, and simulates operators who move a home.

use catalog::{HomeReason, Homes};
use cluster_state::{
    data_homes::{
        Action, DataHomeChange, DataHomesClusterSnapshot, DataHomesTable, HomesQuery,
        HomesTableExchange, HomesTableSyncMachine,
        homes_file::{self, StoredHomes},
    },
    peer_query::PeerQuery as _,
};
use memberlist::{Member, sim::HostId};
use rand::RngExt as _;
use sys::files::state_file::StateDirectory;

use super::{DATABASE, FILES, LockSimulation, STEP};
use crate::simulated_cluster::host_name;

pub(super) struct HostHomes {
    file: StoredHomes,
    pub(super) table: DataHomesTable,
    /// `None` until the agent has joined.
    agreement: Option<HomesTableSyncMachine>,
    /// Whether the first sync round, which routing waits for, has finished.
    pub(super) has_compared: bool,
    /// The table as of the last decision that the host reported as stored.
    promised: Homes,
}

impl HostHomes {
    pub(super) fn new(id: HostId) -> Self {
        let file = homes_file::load(&StateDirectory::default(), &host_name(id), [0; 4].into());
        Self {
            table: DataHomesTable::new(file.clone()),
            file,
            agreement: None,
            has_compared: false,
            promised: Homes::default(),
        }
    }

    fn store(&mut self) {
        if let Some(current) = self.table.contents_if_changed(&self.file, None) {
            self.file = current;
        }
    }
}

/// Why an exchange was started.
enum Purpose {
    Round,
    /// A decision that is not stored yet.
    Decision,
    /// A decision that has led to this table.
    Stored(Homes),
}

/// Whether a table has each decision of another, or has dropped it for later ones.
fn includes(table: &Homes, part: &Homes) -> bool {
    let mut merged = table.clone();
    merged.merge(part);
    merged.digest() == table.digest()
}

impl LockSimulation {
    pub(super) fn start_homes(&mut self, id: HostId) {
        let own = &mut self.homes[id];
        own.table = DataHomesTable::new(own.file.clone());
        own.agreement = None;
        own.has_compared = false;
    }

    fn observe_homes(&self, id: HostId) -> DataHomesClusterSnapshot {
        DataHomesClusterSnapshot {
            view: self.agent(id).view.clone(),
            members: self.agent(id).members.clone(),
            address: Some(self.machines.network.host_addr(id).ip()),
            is_detached: false,
            now: self.machines.clock.now(self.now()),
        }
    }

    pub(super) fn step_homes(&mut self, id: HostId, has_changed: bool) {
        if has_changed {
            self.agent_after(id, STEP, move |world| world.homes[id].store());
        }
        if !self.machines.network.application(id).unwrap().has_joined() {
            return;
        }
        let (seen, own) = (self.observe_homes(id), &mut self.homes[id]);
        let first = || HomesTableSyncMachine::new(self.rng.random(), seen.now.monotonic);
        let agreement = own.agreement.get_or_insert_with(first);
        if let Some(exchange) = agreement.handle_timeout(&own.table, &seen) {
            self.count("rounds");
            self.exchange(id, exchange, Purpose::Round);
        } else if has_changed {
            agreement.start_early_if_needed(&own.table, &seen);
        }
    }

    pub(super) fn decide_home(&mut self, id: HostId) {
        let host = host_name(self.rng.random_range(self.hosts()));
        let change = DataHomeChange {
            service: FILES.to_owned(),
            host: self.rng.random_bool(0.9).then_some(host),
            reason: HomeReason::Command,
            client: None,
        };
        let exchange =
            HomesTableExchange::with_change(change, &self.homes[id].table, &self.observe_homes(id));
        self.exchange(id, exchange, Purpose::Decision);
    }

    fn exchange(&mut self, id: HostId, mut exchange: HomesTableExchange, purpose: Purpose) {
        let latency = self.latency();
        match exchange.poll() {
            Action::Ask(members, question) => self.agent_after(id, latency, move |world| {
                world.ask_members(id, members, &question, exchange, purpose);
            }),
            Action::Store => self.agent_after(id, latency, move |world| {
                let (seen, own) = (world.observe_homes(id), &mut world.homes[id]);
                own.store();
                exchange.handle_store_result(true, &own.table, &seen);
                let stored = Purpose::Stored(Homes::clone(own.table.homes()));
                world.exchange(id, exchange, stored);
            }),
            Action::Finish(result) => self.finish(id, &result.unwrap(), purpose),
        }
    }

    fn ask_members(
        &mut self,
        id: HostId,
        members: Vec<Member>,
        question: &HomesQuery,
        mut exchange: HomesTableExchange,
        purpose: Purpose,
    ) {
        let (mut results, mut delay) = (Vec::new(), self.latency());
        for member in members {
            let peer = self.machines.network.host_at(member.addr).unwrap();
            let answer = self.arrives(id, peer).then(|| {
                let seen = self.observe_homes(peer);
                self.homes[peer].table.handle_query(question, &seen)
            });
            let answer = answer.filter(|_| self.arrives(peer, id));
            if answer.is_none() {
                delay = HomesQuery::TIMEOUT;
            }
            results.push((member, answer));
        }
        self.agent_after(id, delay, move |world| {
            let seen = world.observe_homes(id);
            exchange.handle_responses(results, &mut world.homes[id].table, &seen);
            world.exchange(id, exchange, purpose);
        });
    }

    fn finish(&mut self, id: HostId, unconfirmed: &[String], purpose: Purpose) {
        let (seen, own) = (self.observe_homes(id), &mut self.homes[id]);
        match purpose {
            Purpose::Round => {
                let agreement = own.agreement.as_mut().unwrap();
                agreement.handle_exchange_result(unconfirmed, &mut own.table, &seen);
                agreement.start_early_if_needed(&own.table, &seen);
                own.has_compared = true;
            }
            Purpose::Decision => self.fail("a decision was reported before it was stored"),
            Purpose::Stored(homes) => {
                own.promised.merge(&homes);
                self.record("decisions", (id, homes.host_of(FILES), unconfirmed));
            }
        }
    }

    /// Whether all hosts use and store one table, which has both homes and has lost no decision.
    pub(super) fn homes_agree(&self) -> bool {
        let first = self.homes[0].table.homes();
        let agrees = |own: &HostHomes| {
            own.table.homes().digest() == first.digest()
                && own.file.homes == **own.table.homes()
                && includes(first, &own.promised)
        };
        first.host_of(DATABASE) == Some(&host_name(self.database_host))
            && first.host_of(FILES).is_some()
            && self.homes.iter().all(agrees)
    }
}
