//! Compares all hosts with their desired state: between steps, at the end, and after a failure.

use std::{thread, time::Instant};

use compose::rules::verification::{
    self, FailedContainer, StabilityVerification, VerificationScope, add_other_failures,
};
use deploy_state::{ProjectRevision, ServiceStatus};
use problem::Error;
use serde::de::DeserializeOwned;

use super::hosts::{Hosts, prefix_error_with_host};
use crate::{
    messages::Request,
    plan::{Host, UpOptions, readers::LeavingReader},
};

/// Has each host record its desired state.
pub(super) fn record_desired_state(
    hosts: &mut Hosts,
    revision: &ProjectRevision,
) -> Result<(), Error> {
    let names = Vec::from_iter(hosts.facts.iter().map(|host| host.description.name.clone()));
    let request = |_: &Host| Request::Begin {
        revision: revision.clone(),
        hosts: names.clone(),
    };
    call_keeping_hosts(hosts, &request, &mut |_, ()| {})
}

/// Waits until the services in `scope` run as they should on all hosts.
pub(super) fn wait_until_stable(
    hosts: &mut Hosts,
    scope: VerificationScope<'_>,
    options: &UpOptions,
) -> Result<(), Error> {
    let mut verification = StabilityVerification::new(scope, options.deploy.timeout);
    let (began, mut waiting_for) = (Instant::now(), None);
    loop {
        let statuses = fetch_statuses(hosts)?;
        let Some(wait_reason) = verification.evaluate_statuses(&statuses, began.elapsed())? else {
            break;
        };
        let host = hosts
            .facts
            .iter()
            .find(|host| host.description.name == wait_reason.status.host);
        let host = host.map_or(&wait_reason.status.host, |host| &host.destination);
        let subject = (
            host.clone(),
            format!("{}: wait until it is stable", wait_reason.status.service),
        );
        if waiting_for.as_ref() != Some(&subject) {
            (hosts.reporter.line)(host, &format!("… {}: {}", subject.1, wait_reason.reason));
            waiting_for = Some(subject);
        }
        thread::sleep(verification::STABILITY_POLL_INTERVAL);
    }
    if let Some((host, action)) = waiting_for {
        hosts.reporter.step_done(&host, began, &action);
    }
    Ok(())
}

/// Asks the hosts what runs after a failure. Adds the other failed services to the error, and shows
/// their logs.
pub fn diagnose_failure(hosts: &mut Hosts, error: &mut Error) {
    // Ignore errors: the summary covers the hosts that still respond.
    let _ = refresh_service_statuses(hosts);
    for container in add_other_failures(error, &last_reported_statuses(&hosts.facts)) {
        print_failure_log(hosts, &container);
    }
}

/// Prints a warning for each service that a failure has left with an old copy of moved data,
/// according to the hosts' last descriptions.
pub fn show_old_copy_warnings(hosts: &Hosts, readers: &[LeavingReader], project: &str) {
    readers
        .iter()
        .filter_map(|reader| reader.old_copy_warning(&hosts.facts, project))
        .for_each(hosts.reporter.problem);
}

/// Prints a warning for each container that keeps restarting, according to the hosts' last status
/// reports. The container's log comes before its warning.
pub(super) fn show_restart_warnings(hosts: &mut Hosts) {
    for (warning, container) in
        verification::restart_loop_warnings(&last_reported_statuses(&hosts.facts))
    {
        print_failure_log(hosts, &container);
        (hosts.reporter.problem)(warning);
    }
}

fn print_failure_log(hosts: &mut Hosts, container: &FailedContainer<'_>) {
    let mut all = hosts.facts.iter().zip(&mut hosts.sessions);
    if let Some((host, session)) = all.find(|(host, _)| host.description.name == container.host) {
        let lines: Vec<String> = session
            .call(&Request::LastLines(container.id.to_owned()))
            .unwrap_or_default();
        for line in lines {
            (hosts.reporter.line)(&host.destination, &format!("  {} | {line}", container.name));
        }
    }
}

/// Has each host compare its services with the desired state, and returns their statuses.
pub(super) fn fetch_statuses(hosts: &mut Hosts) -> Result<Vec<ServiceStatus>, Error> {
    refresh_service_statuses(hosts)?;
    Ok(last_reported_statuses(&hosts.facts))
}

/// Returns the service statuses that the hosts last reported.
pub(super) fn last_reported_statuses(hosts: &[Host]) -> Vec<ServiceStatus> {
    hosts
        .iter()
        .flat_map(|host| host.statuses.clone())
        .collect()
}

fn refresh_service_statuses(hosts: &mut Hosts) -> Result<(), Error> {
    hosts
        .facts
        .iter_mut()
        .for_each(|host| host.statuses.clear());
    call_keeping_hosts(hosts, &|_| Request::Compare, &mut |host, statuses| {
        host.statuses = statuses;
    })
}

/// Sends a request to all hosts. Unlike [`Hosts::call_all`], this does not drop a
/// failing host from `hosts`, because the deploy's steps refer to hosts by index.
fn call_keeping_hosts<T: DeserializeOwned>(
    hosts: &mut Hosts,
    request: &dyn Fn(&Host) -> Request,
    store_response: &mut dyn FnMut(&mut Host, T),
) -> Result<(), Error> {
    let outcomes = hosts.call_each(request, store_response);
    let outcome: Result<(), Error> = outcomes.into_iter().collect();
    outcome.map_err(prefix_error_with_host)
}
