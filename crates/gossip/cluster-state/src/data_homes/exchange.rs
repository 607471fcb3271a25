//! The state machine of one exchange of tables with some members, and of an operator's decision. Pure.
//!
//! | from | event | to |
//! |---|---|---|
//! | fetching | the members have answered or timed out; their tables are merged | sending, to those that lack a part |
//! | sending | the same, and a decision waits; it is recorded, and so follows all earlier ones | storing |
//! | sending | the same, and none waits, or the table cannot hold it | finished |
//! | storing | the write has ended | fetching, from all members |
//!
//! Several exchanges may use one [`Table`] at a time, since merges commute.

use std::{mem, sync::Arc};

use catalog::{HomeError, Homes};
use memberlist::Member;

use super::{
    observation::Observation,
    table::{Decision, PeerAnswer, PeerQuestion, Table},
};

/// The effect for which an exchange waits.
#[derive(Debug)]
pub enum Action {
    /// Ask these members, and pass all results to [`Exchange::handle_answers`].
    Ask(Vec<Member>, PeerQuestion),
    /// Write the table to the disk, and call [`Exchange::handle_stored`].
    Store,
    /// End with the names of the agents that may lack a part of the table. This one is the first if it could not store it.
    Finish(Result<Vec<String>, HomeError>),
}

#[derive(Debug)]
enum Stage {
    /// Asks for the tables that differ from this one.
    Fetching(Vec<Member>, Arc<Homes>),
    Sending(Vec<Member>, Arc<Homes>),
    Storing,
    Finished(Result<Vec<String>, HomeError>),
}

/// An exchange in progress.
#[derive(Debug)]
pub struct Exchange {
    stage: Stage,
    /// The decision, until it is recorded.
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

    /// Begins an exchange with all members, in the course of which this host makes a decision.
    pub fn deciding(decision: Decision, table: &Table, seen: &Observation) -> Self {
        Self {
            decision: Some(decision),
            ..Self::with(seen.partners(), table, seen)
        }
    }

    /// Returns the one effect that is due. Poll once at the start, and once after every input.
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

    /// Takes the results of an [`Action::Ask`]; `None` for a member that has not answered.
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

    /// Takes the result of an [`Action::Store`].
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
