//! State machine for the rounds that keep this host's homes table (which host holds each service's
//! data) in sync with those of the members. Pure.
//!
//! | from | event | to |
//! |---|---|---|
//! | waiting | the backoff ends | comparing, in a [`TableExchange`] with a few members |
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
    exchange::TableExchange,
    observation::HomesContext,
    problems::{full_table_problem, older_agents_problem, unconfirmed_problem},
    sync_schedule::SyncSchedule,
    table::{HomesTable, services_without_home},
};

/// Schedules this agent's rounds of syncing the homes table with peers.
#[derive(Debug)]
pub struct HomeSync {
    rounds: SyncSchedule,
    rng: Pcg64Mcg,
    /// Number of peers contacted in the current round; `None` between rounds.
    comparing_with: Option<usize>,
    /// The homes table as it was when a round last began or ended.
    compared: Arc<Homes>,
    /// Whether any member has responded since this agent started.
    has_answer: bool,
    /// Services that had no recorded home at the last change, each with the host it runs on.
    homeless: Vec<(String, String)>,
    moves: Vec<(String, String)>,
}

impl HomeSync {
    /// Creates the state machine, with the first round due immediately.
    pub fn new(seed: u64, now: Instant) -> Self {
        Self {
            rounds: SyncSchedule::new(now),
            rng: Pcg64Mcg::seed_from_u64(seed),
            comparing_with: None,
            compared: Arc::default(),
            has_answer: false,
            homeless: Vec::new(),
            moves: Vec::new(),
        }
    }

    /// Time of the next call to [`HomeSync::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.rounds.due.filter(|_| self.comparing_with.is_none())
    }

    /// Starts a sync round if one is due, and returns the table exchange for the caller to run.
    /// Pass the exchange's result to [`HomeSync::handle_exchanged`].
    pub fn handle_timeout(
        &mut self,
        table: &HomesTable,
        seen: &HomesContext,
    ) -> Option<TableExchange> {
        if seen.now.monotonic < self.poll_timeout()? {
            return None;
        }
        let partners = self.rounds.choose_peers(seen.sync_peers(), &mut self.rng);
        self.comparing_with = Some(partners.len());
        self.compared = table.homes().clone();
        Some(TableExchange::with_members(partners, table, seen))
    }

    /// Ends a round. Call [`HomeSync::handle_change`] next, to process changes made during the
    /// round.
    pub fn handle_exchanged(
        &mut self,
        unconfirmed: &[String],
        table: &mut HomesTable,
        seen: &HomesContext,
    ) {
        let Some(partners) = self.comparing_with.take() else {
            return;
        };
        let has_answer = unconfirmed.len() < partners;
        self.has_answer |= has_answer;
        let is_informed = has_answer || partners == 0;
        if is_informed {
            table.make_automatic_decisions(seen);
        }
        if *table.homes() != self.compared {
            self.rounds.schedule_now(seen.now.monotonic);
        } else if table.homes().is_empty() && is_informed {
            // No further round is needed: a member that has entries in its homes table will contact
            // this host.
            self.rounds.due = None;
        } else {
            self.rounds.back_off(seen.is_detached, seen.now.monotonic);
        }
        self.compared = table.homes().clone();
    }

    /// Handles a change to the homes table, the member list or the catalog, starting a round early
    /// if needed.
    pub fn handle_change(&mut self, table: &HomesTable, seen: &HomesContext) {
        if self.comparing_with.is_some() {
            return;
        }
        let now = seen.now.monotonic;
        self.rounds
            .update_members(seen.sync_peers(), &mut self.rng, now);
        let homeless = services_without_home(&seen.view, table.homes());
        let moves = table.unrecorded_moves(seen);
        if *table.homes() != self.compared
            || moves != self.moves
            || homeless.iter().any(|one| !self.homeless.contains(one))
        {
            self.rounds.schedule_now(now);
        }
        self.homeless = homeless;
        self.moves = moves;
    }

    /// Returns the current problems with data homes. `lost` (the members that died or left) is used
    /// only if the homes table has entries and there are no peers to sync with.
    pub(super) fn problems(
        &self,
        homes: &Homes,
        lost: &[LostMember],
        seen: &HomesContext,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        let older = seen.older_agents();
        let has_data = homes.hosts().next().is_some() || !self.homeless.is_empty();
        if has_data && !older.is_empty() {
            problems.push(older_agents_problem(&older));
        }
        let own = homes.hosts().filter(|(_, host)| *host == seen.hostname());
        let own: Vec<_> = own.map(|(service, _)| service).collect();
        if !own.is_empty() && self.is_unconfirmed(lost, seen) {
            problems.push(unconfirmed_problem(&own));
        }
        if !self.homeless.is_empty() && homes.hosts().count() >= catalog::HOMES_MAX {
            problems.push(full_table_problem(&self.homeless));
        }
        problems
    }

    /// Whether other hosts could have moved a service's data without this host knowing.
    fn is_unconfirmed(&self, lost: &[LostMember], seen: &HomesContext) -> bool {
        if !seen.sync_peers().is_empty() {
            return !self.has_answer;
        }
        let departed = &seen.view.catalog.departed;
        // A member known only from the previous agent run is marked dead after a delay. Until then,
        // count it as missing if it has not reappeared.
        let is_missing = |lost: &LostMember| {
            lost.failed.is_none()
                && !departed.contains_key(&*lost.name)
                && seen.member(&lost.name).is_none()
        };
        departed.values().any(|host| host.is_dead()) || lost.iter().any(is_missing)
    }
}
