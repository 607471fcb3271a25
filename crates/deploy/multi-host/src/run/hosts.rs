//! The sessions on all hosts, with their responses and the problems found so far.

use std::{collections::BTreeMap, time::Instant};

use compose::output::{self, StepStatus};
use problem::{Error, Problem, Severity};
use serde::de::DeserializeOwned;

use super::{interruption::DeployInterruptHandle, shared_problems};
use crate::{
    messages::{Request, SessionOptions},
    plan::{Host, membership},
    project::{Checkout, settings::unknown_name_message},
    transport::{Session, ssh::LinePrinter},
};

pub const NOTHING_CHANGED_MESSAGE: &str = "nothing was changed";

/// Callbacks through which the client prints a run's output.
#[derive(Debug, Clone, Copy)]
pub struct Reporter {
    pub line: LinePrinter,
    pub problem: fn(Problem),
    /// Whether the output is live, as on a terminal: each progress line about a running step
    /// replaces the previous line.
    pub is_live: bool,
}

impl Reporter {
    pub(super) fn step_done(self, host: &str, began: Instant, action: &str) {
        (self.line)(
            host,
            &output::format_step(StepStatus::Done, began.elapsed(), action),
        );
    }

    pub(super) fn print_note(self, host: &str, text: &str) {
        (self.line)(host, &output::format_note(text));
    }
}

/// All hosts of one `sidecar up` or similar command, with their sessions. If a request goes to all
/// hosts and one of them fails, that host is dropped from the list, so that the others can still
/// report their errors.
#[derive(Debug)]
pub struct Hosts {
    pub facts: Vec<Host>,
    /// The hosts' sessions, in the same order as `facts`.
    pub(super) sessions: Vec<Session>,
    pub problems: Vec<Problem>,
    /// The problems already printed. The preflight checks run again after hosts join the cluster,
    /// and should not repeat their warnings.
    printed: Vec<Problem>,
    /// The project directory of each host, by SSH destination. Hosts that were dropped after a
    /// failure stay in this map.
    directories: BTreeMap<String, String>,
    pub(super) reporter: Reporter,
    pub interruption: DeployInterruptHandle,
}

pub fn session_options(checkout: &Checkout) -> SessionOptions {
    SessionOptions {
        project: checkout.references.name.clone(),
        base: checkout.references.base.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..SessionOptions::default()
    }
}

/// Returns the SSH destination in `sidecar.yaml` that `name` refers to. `name` may omit the `user@`
/// part.
pub fn find_destination<'a>(checkout: &'a Checkout, name: &str) -> Result<&'a str, Error> {
    let all = ssh_destinations(&checkout.settings.hosts);
    let found = all
        .iter()
        .find(|destination| **destination == name || destination.rsplit('@').next() == Some(name));
    found
        .copied()
        .ok_or_else(|| Error::usage(unknown_name_message("host", name, &all)))
}

fn ssh_destinations(hosts: &[(String, Vec<String>)]) -> Vec<&str> {
    hosts.iter().map(|(host, _)| host.as_str()).collect()
}

impl Hosts {
    pub fn open(
        checkout: &Checkout,
        skip: &[String],
        reporter: Reporter,
        connect: impl FnOnce(&[&str]) -> Vec<Result<Session, Error>>,
    ) -> Result<Self, Error> {
        let mut hosts = Self {
            facts: Vec::new(),
            sessions: Vec::new(),
            problems: checkout.settings.errors.clone(),
            printed: Vec::new(),
            directories: BTreeMap::new(),
            interruption: DeployInterruptHandle::default(),
            reporter,
        };
        if checkout.settings.hosts.is_empty() || checkout.references.name.is_empty() {
            hosts.flush_problems(NOTHING_CHANGED_MESSAGE)?;
        }
        let mut listed = checkout.settings.hosts.clone();
        for name in skip {
            let skipped = find_destination(checkout, name)?;
            listed.retain(|(destination, _)| destination != skipped);
        }
        if listed.is_empty() {
            return Err(Error::usage("--skip excludes every host in sidecar.yaml"));
        }
        let sessions = connect(&ssh_destinations(&listed));
        for (session, (destination, listed)) in sessions.into_iter().zip(listed) {
            match session {
                Ok(session) => {
                    hosts.facts.push(Host {
                        destination,
                        listed,
                        has_banner: session.has_banner,
                        ..Host::default()
                    });
                    hosts
                        .interruption
                        .add_input_to_close(session.connection.input_closer());
                    hosts.sessions.push(session);
                }
                Err(error) => hosts.problems.push(*error.problem),
            }
        }
        let outcomes = hosts.collect_responses(&mut |host, response| host.description = response);
        hosts.drop_failed_hosts(outcomes);
        let supported = hosts.facts.iter().map(Host::require_supported_version);
        hosts.drop_failed_hosts(supported.collect());
        let directory =
            |host: &Host| (host.destination.clone(), host.description.directory.clone());
        hosts.directories = hosts.facts.iter().map(directory).collect();
        Ok(hosts)
    }

    /// Sends a request to all hosts in parallel, and passes each response to `store_response`.
    /// Drops the hosts that fail.
    pub fn call_all<T: DeserializeOwned>(
        &mut self,
        request: &dyn Fn(&Host) -> Request,
        store_response: &mut dyn FnMut(&mut Host, T),
    ) {
        let outcomes = self.call_each(request, store_response);
        self.drop_failed_hosts(outcomes);
    }

    /// Like [`Self::call_all`], but keeps all hosts, and returns the outcome of each.
    pub(super) fn call_each<T: DeserializeOwned>(
        &mut self,
        request: &dyn Fn(&Host) -> Request,
        store_response: &mut dyn FnMut(&mut Host, T),
    ) -> Vec<Result<(), Error>> {
        for (host, session) in self.facts.iter().zip(&self.sessions) {
            session.send_request(&request(host));
        }
        self.collect_responses(store_response)
    }

    fn collect_responses<T: DeserializeOwned>(
        &mut self,
        store_response: &mut dyn FnMut(&mut Host, T),
    ) -> Vec<Result<(), Error>> {
        let all = self.facts.iter_mut().zip(&mut self.sessions);
        all.map(|(host, session)| session.read_response().map(|one| store_response(host, one)))
            .collect()
    }

    /// Acquires the project's lock on each host. All runs lock in the order of host names, which
    /// prevents deadlocks.
    pub(super) fn acquire_project_locks(&mut self) -> Result<(), Error> {
        let name_conflicts = membership::duplicate_name_errors(&self.facts);
        if !name_conflicts.is_empty() {
            // Stop before locking: if one machine is listed twice, its second session would wait
            // forever for the lock that its first session holds.
            self.problems.extend(name_conflicts);
            return self.flush_problems(NOTHING_CHANGED_MESSAGE);
        }
        let mut order: Vec<_> = self.facts.iter().zip(&mut self.sessions).collect();
        order.sort_by_key(|(host, _)| &host.description.name);
        for (_, session) in order {
            session
                .call::<bool>(&Request::Lock)
                .map_err(prefix_error_with_host)?;
        }
        // Describe the hosts again. Another run may have changed them since the login, even if this
        // run did not have to wait for a lock.
        self.refresh_descriptions();
        Ok(())
    }

    pub(super) fn drop_failed_hosts(&mut self, outcomes: Vec<Result<(), Error>>) {
        let mut position = 0;
        for outcome in outcomes {
            if let Err(error) = outcome {
                self.problems.push(*error.problem);
                self.facts.remove(position);
                self.sessions.remove(position);
            } else {
                position += 1;
            }
        }
    }

    pub fn refresh_descriptions(&mut self) {
        self.call_all(&|_| Request::Describe, &mut |host, description| {
            host.description = description;
        });
    }

    /// Closes all sessions. No host prints anything afterwards.
    pub fn close(&mut self) {
        self.sessions.iter().for_each(Session::close);
        self.sessions.clear();
    }

    pub(super) fn has_errors(&self) -> bool {
        let mut problems = self.problems.iter();
        problems.any(|problem| problem.severity == Severity::Failed)
    }

    /// Prints and clears the collected problems. If any of them is an error rather than a warning,
    /// returns an error with the message `text`.
    pub fn flush_problems(&mut self, text: &str) -> Result<(), Error> {
        let has_errors = self.has_errors();
        let mut problems = std::mem::take(&mut self.problems);
        problems.retain(|problem| {
            problem.severity == Severity::Failed || !self.printed.contains(problem)
        });
        self.printed.extend_from_slice(&problems);
        self.print_problems(problems);
        if has_errors {
            return Err(Error::msg(text));
        }
        Ok(())
    }

    /// Prints problems, warnings first. A problem that several hosts share is printed once.
    pub(super) fn print_problems(&self, problems: Vec<Problem>) {
        for problem in shared_problems::merge_equal_problems(problems, &self.directories) {
            (self.reporter.problem)(problem);
        }
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.close();
    }
}

/// Prefixes a request's error with the name of its host.
pub(super) fn prefix_error_with_host(mut error: Error) -> Error {
    error.problem.what = format!("{}: {}", error.problem.part, error.problem.what);
    error
}
