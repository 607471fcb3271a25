//! State machine for one exchange of homes tables with some members, optionally recording an
//! operator's decision. Pure.
//!
//! | from | event | to |
//! |---|---|---|
//! | fetching | the members have responded or timed out; their tables are merged | sending, to those that lack a part |
//! | sending | all have responded or timed out, and a decision is pending; it is recorded, and so follows all earlier ones | storing |
//! | sending | all have responded or timed out, and no decision is pending, or the table cannot hold it | finished |
//! | storing | the write has finished | fetching, from all members |
//!
//! Several exchanges may use one [`DataHomesTable`] at a time, since merges commute.

use std::{mem, sync::Arc};

use catalog::{HomeError, Homes};
use memberlist::Member;

use super::{
    observation::DataHomesClusterSnapshot,
    table::{DataHomeChange, DataHomesTable, HomesQuery, HomesResponse},
};

/// The I/O that a [`HomesTableExchange`] needs its driver to perform next.
#[derive(Debug)]
pub enum Action {
    /// Query these members, and pass all results to [`HomesTableExchange::handle_responses`].
    Ask(Vec<Member>, HomesQuery),
    /// Write the table to the disk, and call [`HomesTableExchange::handle_store_result`].
    Store,
    /// The exchange is over. Lists the agents that may lack part of the homes table; this agent
    /// comes first if it failed to store the table.
    Finish(Result<Vec<String>, HomeError>),
}

#[derive(Debug)]
enum ExchangeStage {
    /// Requesting the homes tables of those members whose table differs from the local one.
    Fetching(Vec<Member>, Arc<Homes>),
    Sending(Vec<Member>, Arc<Homes>),
    Storing,
    Finished(Result<Vec<String>, HomeError>),
}

/// One exchange of homes tables with a set of members.
#[derive(Debug)]
pub struct HomesTableExchange {
    stage: ExchangeStage,
    /// The operator's decision, until it has been recorded in the table.
    change: Option<DataHomeChange>,
    unanswered: Vec<String>,
    has_failed_to_store: bool,
}

impl HomesTableExchange {
    pub(super) fn with_members(
        members: Vec<Member>,
        table: &DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) -> Self {
        Self {
            stage: ExchangeStage::Fetching(members, table.table_to_share(context)),
            change: None,
            unanswered: Vec::new(),
            has_failed_to_store: false,
        }
    }

    /// Starts an exchange with all members, during which this host records `decision`.
    pub fn with_change(
        change: DataHomeChange,
        table: &DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) -> Self {
        Self {
            change: Some(change),
            ..Self::with_members(context.peer_agents(), table, context)
        }
    }

    /// Returns the next action. Poll once at the start, and once after every input.
    pub fn poll(&self) -> Action {
        let ask = |members: &[Member], own: &Homes, homes| {
            let homes_digest = own.digest();
            Action::Ask(
                members.to_vec(),
                HomesQuery {
                    homes_digest,
                    homes,
                },
            )
        };
        match &self.stage {
            ExchangeStage::Fetching(members, own) => ask(members, own, None),
            ExchangeStage::Sending(members, own) => ask(members, own, Some(Homes::clone(own))),
            ExchangeStage::Storing => Action::Store,
            ExchangeStage::Finished(result) => Action::Finish(result.clone()),
        }
    }

    /// Handles the results of an [`Action::Ask`]; `None` means that a member did not respond.
    pub fn handle_responses(
        &mut self,
        results: Vec<(Member, Option<HomesResponse>)>,
        table: &mut DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) {
        let mut responses = Vec::new();
        for (member, response) in results {
            match response {
                Some(response) => responses.push((member, response.homes)),
                None => self.unanswered.push(member.name),
            }
        }
        self.stage = match &self.stage {
            ExchangeStage::Fetching(_, offered) => {
                for (_, theirs) in &responses {
                    table.merge_peer_table(theirs.as_ref().unwrap_or(offered), context);
                }
                let merged = table.table_to_share(context);
                responses.retain(|(_, theirs)| *theirs.as_ref().unwrap_or(offered) != *merged);
                let behind = responses.into_iter().map(|(member, _)| member);
                ExchangeStage::Sending(behind.collect(), merged)
            }
            ExchangeStage::Sending(..) => self.record_decision_or_finish(table, context),
            ExchangeStage::Storing | ExchangeStage::Finished(_) => return,
        };
    }

    /// Handles the result of an [`Action::Store`].
    pub fn handle_store_result(
        &mut self,
        is_stored: bool,
        table: &DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) {
        self.has_failed_to_store = !is_stored;
        self.stage = ExchangeStage::Fetching(context.peer_agents(), table.table_to_share(context));
    }

    fn record_decision_or_finish(
        &mut self,
        table: &mut DataHomesTable,
        context: &DataHomesClusterSnapshot,
    ) -> ExchangeStage {
        let mut unconfirmed = mem::take(&mut self.unanswered);
        if let Some(change) = self.change.take() {
            return match table.record_decision(&change, context) {
                Ok(()) => ExchangeStage::Storing,
                Err(error) => ExchangeStage::Finished(Err(error)),
            };
        }
        unconfirmed.sort_unstable();
        if self.has_failed_to_store {
            unconfirmed.insert(0, context.hostname().to_owned());
        }
        ExchangeStage::Finished(Ok(unconfirmed))
    }
}
