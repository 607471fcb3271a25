//! The sessions on all hosts, with their answers and the problems so far.

use fleet::{
    messages::{Fault, Opening, Request},
    plan::Host,
    project::{checkout::Checkout, settings::unknown},
    transport::ssh::{self, Printer, Session},
};
use problem::{Problem, Severity};
use serde::de::DeserializeOwned;

use super::{options::Target, report};
use crate::terminal::Failure;

/// A host that fails a question to all is dropped, so that the others can still report their faults.
#[derive(Default)]
pub(super) struct Hosts {
    pub(super) facts: Vec<Host>,
    /// In the same order.
    pub(super) sessions: Vec<Session>,
    pub(super) problems: Vec<Problem>,
}

pub(super) fn opening(checkout: &Checkout) -> Opening {
    Opening {
        project: checkout.references.name.clone(),
        base: checkout.references.base.clone(),
        ..Opening::default()
    }
}

/// Returns the destination that a word names, with or without its user.
pub(super) fn named<'a>(checkout: &'a Checkout, word: &str) -> Result<&'a str, Failure> {
    let all: Vec<_> = checkout
        .settings
        .hosts
        .iter()
        .map(|(destination, _)| destination.as_str())
        .collect();
    let found = all
        .iter()
        .find(|destination| **destination == word || destination.rsplit('@').next() == Some(word));
    found
        .copied()
        .ok_or_else(|| Failure::usage(unknown("host", word, &all)))
}

impl Hosts {
    pub(super) fn open(
        checkout: &Checkout,
        target: &Target,
        opening: &Opening,
        print: Printer,
    ) -> Result<Self, Failure> {
        let mut hosts = Self::default();
        hosts.problems.clone_from(&checkout.settings.faults);
        if checkout.settings.hosts.is_empty() || opening.project.is_empty() {
            hosts.conclude("nothing was changed")?;
        }
        let mut listed = checkout.settings.hosts.clone();
        for word in &target.skip {
            let skipped = named(checkout, word)?;
            listed.retain(|(destination, _)| destination != skipped);
        }
        if listed.is_empty() {
            return Err(Failure::usage("--skip leaves no host"));
        }
        let destinations: Vec<_> = listed
            .iter()
            .map(|(destination, _)| destination.as_str())
            .collect();
        for (session, (destination, listed)) in ssh::open_all(&destinations, opening, print)
            .into_iter()
            .zip(listed)
        {
            match session {
                Ok(session) => {
                    hosts.sessions.push(session);
                    hosts.facts.push(Host {
                        destination,
                        listed,
                        ..Host::default()
                    });
                }
                Err(fault) => hosts.problems.push(*fault.problem),
            }
        }
        hosts.collect(&mut |host, description| host.description = description);
        Ok(hosts)
    }

    /// The hosts work at the same time.
    pub(super) fn ask_all<T: DeserializeOwned>(
        &mut self,
        request: &dyn Fn(&Host) -> Request,
        keep: &mut dyn FnMut(&mut Host, T),
    ) {
        for (host, session) in self.facts.iter().zip(&self.sessions) {
            session.request(&request(host));
        }
        self.collect(keep);
    }

    fn collect<T: DeserializeOwned>(&mut self, keep: &mut dyn FnMut(&mut Host, T)) {
        let all = self.facts.iter_mut().zip(&mut self.sessions);
        let outcomes = all
            .map(|(host, session)| session.answer().map(|answer| keep(host, answer)))
            .collect();
        self.drop_failed(outcomes);
    }

    pub(super) fn drop_failed(&mut self, outcomes: Vec<Result<(), Fault>>) {
        let mut position = 0;
        for outcome in outcomes {
            if let Err(fault) = outcome {
                self.problems.push(*fault.problem);
                self.facts.remove(position);
                self.sessions.remove(position);
            } else {
                position += 1;
            }
        }
    }

    pub(super) fn describe(&mut self) {
        self.ask_all(&|_| Request::Describe, &mut |host, description| {
            host.description = description;
        });
    }

    /// Afterwards no host prints anything.
    pub(super) fn describe_and_close(&mut self) {
        self.describe();
        self.close();
    }

    pub(super) fn close(&mut self) {
        self.sessions.iter().for_each(Session::close);
        self.sessions.clear();
    }

    pub(super) fn add_warnings_of_work(&mut self) {
        for host in &self.facts {
            self.problems
                .extend(host.work.warnings.iter().map(|warning| host.own(warning)));
        }
    }

    /// Prints the problems, and fails with this text unless all are warnings.
    pub(super) fn conclude(&mut self, text: &str) -> Result<(), Failure> {
        let problems = std::mem::take(&mut self.problems);
        report::print_problems(&problems);
        if problems
            .iter()
            .any(|problem| problem.severity == Severity::Failed)
        {
            return Err(Failure::no(text));
        }
        Ok(())
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.close();
    }
}
