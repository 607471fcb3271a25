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
//! Several exchanges may use one [`Table`] at a time, since merges commute.

use std::{mem, sync::Arc};

use catalog::{HomeError, Homes};
use memberlist::Member;

use super::{
    observation::Observation,
    table::{Decision, PeerAnswer, PeerQuestion, Table},
};

/// The I/O that an [`Exchange`] needs its driver to perform next.
#[derive(Debug)]
pub enum Action {
    /// Query these members, and pass all results to [`Exchange::handle_answers`].
    Ask(Vec<Member>, PeerQuestion),
    /// Write the table to the disk, and call [`Exchange::handle_stored`].
    Store,
    /// The exchange is over. Lists the agents that may lack part of the table; this agent comes
    /// first if it failed to store the table.
    Finish(Result<Vec<String>, HomeError>),
}

#[derive(Debug)]
enum Stage {
    /// Requests the members' tables if they differ from the local one.
    Fetching(Vec<Member>, Arc<Homes>),
    Sending(Vec<Member>, Arc<Homes>),
    Storing,
    Finished(Result<Vec<String>, HomeError>),
}

/// One exchange of homes tables with a set of members.
#[derive(Debug)]
pub struct Exchange {
    stage: Stage,
    /// The operator's decision, until it has been recorded in the table.
    decision: Option<Decision>,
    unanswered: Vec<String>,
    has_failed_to_store: bool,
}

impl Exchange {
    pub(super) fn with(members: Vec<Member>, table: &Table, seen: &Observation) -> Self {
        Self {
            stage: Stage::Fetching(members, table.offered(seen)),
            decision: None,
            unanswered: Vec::new(),
            has_failed_to_store: false,
        }
    }

    /// Starts an exchange with all members, during which this host records `decision`.
    pub fn deciding(decision: Decision, table: &Table, seen: &Observation) -> Self {
        Self {
            decision: Some(decision),
            ..Self::with(seen.partners(), table, seen)
        }
    }

    /// Returns the next action. Poll once at the start, and once after every input.
    pub fn poll(&self) -> Action {
        let ask = |members: &[Member], own: &Homes, homes| {
            let homes_digest = own.digest();
            Action::Ask(
                members.to_vec(),
                PeerQuestion {
                    homes_digest,
                    homes,
                },
            )
        };
        match &self.stage {
            Stage::Fetching(members, own) => ask(members, own, None),
            Stage::Sending(members, own) => ask(members, own, Some(Homes::clone(own))),
            Stage::Storing => Action::Store,
            Stage::Finished(result) => Action::Finish(result.clone()),
        }
    }

    /// Handles the results of an [`Action::Ask`]; `None` means that a member did not respond.
    pub fn handle_answers(
        &mut self,
        results: Vec<(Member, Option<PeerAnswer>)>,
        table: &mut Table,
        seen: &Observation,
    ) {
        let mut answers = Vec::new();
        for (member, answer) in results {
            match answer {
                Some(answer) => answers.push((member, answer.homes)),
                None => self.unanswered.push(member.name),
            }
        }
        self.stage = match &self.stage {
            Stage::Fetching(_, offered) => {
                for (_, theirs) in &answers {
                    table.receive(theirs.as_ref().unwrap_or(offered), seen);
                }
                let merged = table.offered(seen);
                answers.retain(|(_, theirs)| *theirs.as_ref().unwrap_or(offered) != *merged);
                let behind = answers.into_iter().map(|(member, _)| member);
                Stage::Sending(behind.collect(), merged)
            }
            Stage::Sending(..) => self.decide_or_finish(table, seen),
            Stage::Storing | Stage::Finished(_) => return,
        };
    }

    /// Handles the result of an [`Action::Store`].
    pub fn handle_stored(&mut self, is_stored: bool, table: &Table, seen: &Observation) {
        self.has_failed_to_store = !is_stored;
        self.stage = Stage::Fetching(seen.partners(), table.offered(seen));
    }

    fn decide_or_finish(&mut self, table: &mut Table, seen: &Observation) -> Stage {
        let mut unconfirmed = mem::take(&mut self.unanswered);
        if let Some(decision) = self.decision.take() {
            return match table.record(&decision, seen) {
                Ok(()) => Stage::Storing,
                Err(error) => Stage::Finished(Err(error)),
            };
        }
        unconfirmed.sort_unstable();
        if self.has_failed_to_store {
            unconfirmed.insert(0, seen.hostname().to_owned());
        }
        Stage::Finished(Ok(unconfirmed))
    }
}
