//! State machine for the rounds that keep this host's homes table (which host holds each service's
//! data) in sync with those of the members. Pure.
//!
//! | from | event | to |
//! |---|---|---|
//! | waiting | the backoff ends | comparing, in a [`HomesTableExchange`] with a few members |
//! | waiting, idle | the table changes, or a member, a service without a home or an unrecorded move appears | comparing |
//! | comparing | the exchange ends, and the table has changed | comparing |
//! | comparing | it ends, the host is informed, and there is no home | idle |
//! | comparing | it ends otherwise | waiting, with a longer backoff each time |
//!
//! A host is *informed* if a member has responded, or there is none to ask. Only then does it make
//! automatic decisions, since an unresponsive member may have newer information.

use std::{sync::Arc, time::Instant};

use catalog::Homes;
use memberlist::LostMember;
use problem::Problem;
use rand::SeedableRng as _;
use rand_pcg::Pcg64Mcg;

use super::{
    exchange::HomesTableExchange,
    observation::DataHomesClusterSnapshot,
    problems::{homes_table_full_problem, unconfirmed_homes_problem},
    sync_schedule::SyncSchedule,
    table::{DataHomesTable, services_without_home},
};

/// Schedules this agent's rounds of syncing the homes table with peers.
#[derive(Debug)]
pub struct HomesTableSyncMachine {
    rounds: SyncSchedule,
    rng: Pcg64Mcg,
    /// Number of peers contacted in the current round; `None` between rounds.
    round_peer_count: Option<usize>,
    /// The homes table (which host holds each service's data) as it was when a sync round last
    /// began or ended.
    last_synced_table: Arc<Homes>,
    /// Whether any member has responded since this agent started.
    has_any_response: bool,
    /// Services that had no recorded home at the last change, each with the host it runs on.
    homeless: Vec<(String, String)>,
}

impl HomesTableSyncMachine {
    /// Creates the state machine, with the first round due immediately.
    pub fn new(seed: u64, now: Instant) -> Self {
        Self {
            rounds: SyncSchedule::new(now),
            rng: Pcg64Mcg::seed_from_u64(seed),
            round_peer_count: None,
            last_synced_table: Arc::default(),
            has_any_response: false,
            homeless: Vec::new(),
        }
    }

    /// Time of the next call to [`HomesTableSyncMachine::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.rounds.due.filter(|_| self.round_peer_count.is_none())
    }

    /// Starts a sync round if one is due, and returns the table exchange for the caller to run.
    /// Pass the exchange's result to [`HomesTableSyncMachine::handle_exchange_result`].
    pub fn handle_timeout(
        &mut self,
        table: &DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) -> Option<HomesTableExchange> {
        if context.now.monotonic < self.poll_timeout()? {
            return None;
        }
        let partners = self
            .rounds
            .choose_peers(context.peer_agents(), &mut self.rng);
        self.round_peer_count = Some(partners.len());
        self.last_synced_table = table.homes().clone();
        Some(HomesTableExchange::with_members(partners, table, context))
    }

    /// Ends a round. Call [`HomesTableSyncMachine::start_early_if_needed`] next, to process
    /// changes made during the round.
    pub fn handle_exchange_result(
        &mut self,
        unconfirmed: &[String],
        table: &mut DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) {
        let Some(partners) = self.round_peer_count.take() else {
            return;
        };
        let has_response = unconfirmed.len() < partners;
        self.has_any_response |= has_response;
        let is_informed = has_response || partners == 0;
        if is_informed {
            table.record_inferred_homes(context);
        }
        if *table.homes() != self.last_synced_table {
            self.rounds.schedule_now(context.now.monotonic);
        } else if table.homes().is_empty() && is_informed {
            // No further round is needed: a member that has entries in its homes table will contact
            // this host.
            self.rounds.due = None;
        } else {
            self.rounds
                .schedule_with_backoff(context.is_detached, context.now.monotonic);
        }
        self.last_synced_table = table.homes().clone();
    }

    /// Handles a change to the homes table, the member list or the catalog, starting a round early
    /// if needed.
    pub fn start_early_if_needed(
        &mut self,
        table: &DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) {
        if self.round_peer_count.is_some() {
            return;
        }
        let now = context.now.monotonic;
        // Once it is informed, a host without homes has nothing to tell a new member. If that member
        // has homes, it contacts the others itself, unless they are detached.
        if !table.homes().is_empty() || !self.has_any_response || context.is_detached {
            self.rounds
                .update_members(context.peer_agents(), &mut self.rng, now);
        }
        let homeless = services_without_home(&context.view, table.homes());

        if *table.homes() != self.last_synced_table
            || homeless.iter().any(|one| !self.homeless.contains(one))
        {
            self.rounds.schedule_now(now);
        }
        self.homeless = homeless;
    }

    /// Returns the current problems with data homes. `lost` (the members that died or left) is used
    /// only if the homes table has entries and there are no peers to sync with.
    pub(super) fn problems(
        &self,
        homes: &Homes,
        lost: &[LostMember],
        context: &DataHomesClusterSnapshot,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();

        let own = homes
            .service_host_pairs()
            .filter(|(_, host)| *host == context.hostname());
        let own: Vec<_> = own.map(|(service, _)| service).collect();
        if !own.is_empty() && self.may_have_missed_move(lost, context) {
            problems.push(unconfirmed_homes_problem(&own));
        }
        if !self.homeless.is_empty()
            && homes.service_host_pairs().count() >= catalog::SERVICES_WITH_HOME_MAX
        {
            problems.push(homes_table_full_problem(&self.homeless));
        }
        problems
    }

    /// Whether other hosts could have moved a service's data without this host knowing.
    fn may_have_missed_move(
        &self,
        lost: &[LostMember],
        context: &DataHomesClusterSnapshot,
    ) -> bool {
        if !context.peer_agents().is_empty() {
            return !self.has_any_response;
        }
        let departed = &context.view.catalog.departed;
        // A member known only from the previous agent run is marked dead after a delay. Until then,
        // count it as missing if it has not reappeared.
        let is_missing = |lost: &LostMember| {
            lost.failed.is_none()
                && !departed.contains_key(&*lost.name)
                && context.member(&lost.name).is_none()
        };
        departed.values().any(|host| host.is_dead()) || lost.iter().any(is_missing)
    }
}
