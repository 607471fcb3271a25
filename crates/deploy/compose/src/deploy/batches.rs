//! Orders one host's steps and groups them into batches. Does no I/O.
//!
//! [`DependencyGraph::indices_of_next_work`] decides the order. Replacements that are ready at the
//! same time share a step, unless one service calls the other or memory is short.
//!
//! Servers of the same application may be *backups* of each other behind a load balancer, as `blue`
//! and `green` are. They are never stopped together, and one that is down comes back before another
//! stops.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    changes::DeployChanges,
    version::{DeployStep, ProjectVersion, ReplacementStrategy, ServiceReplacement},
};
use crate::{
    project::LocalContainer,
    rules::{DependencyGraph, PendingServiceAction, ServiceDeployAction, UndeclaredCallOrder},
};

/// Maximum number of services replaced in parallel, unless `--parallel` is given.
const PARALLEL_REPLACEMENTS_MAX: usize = 16;
/// Estimated memory use of the processes that perform one replacement, in KiB.
const REPLACEMENT_MEMORY_KIB: u64 = 64 << 10;

/// The steps that each service needs.
type StepsByService<'a> = BTreeMap<&'a str, Vec<DeployStep<'a>>>;

/// Puts the steps in order, and adds steps that wait for the started services to become healthy.
pub(super) fn order_steps<'a>(
    version: &ProjectVersion<'a>,
    changes: &DeployChanges,
    mut pending: StepsByService<'a>,
) -> Vec<DeployStep<'a>> {
    pending.retain(|_, steps| !steps.is_empty());
    let project = version.project;
    let graph = &DependencyGraph::new(
        &Vec::from_iter(project.service_names()),
        |name, other| project.services[name].depends_on.contains_key(other),
        |name, other| version.runs_real_service(name) && project.mentions_hostname_of(name, other),
        UndeclaredCallOrder::Advisory,
    );
    let mut urgent = graph.services_to_deploy_first(&next_action_per_service(&pending), |work| {
        version.is_job(work.service)
    });
    // Start stand-ins early: they replace nothing, and jobs need them to resolve the services that
    // they call.
    let is_stand_in_start = |name: &&&str| {
        matches!(pending[*name][..], [DeployStep::Start(_)]) && !version.runs_real_service(name)
    };
    urgent.extend(pending.keys().filter(is_stand_in_start));
    let (mut steps, mut unchecked) = (Vec::new(), Vec::new());
    while let [name, ref equals @ ..] =
        ready_services(version, changes, graph, &pending, &urgent)[..]
    {
        for step in pending.remove(name).unwrap_or_default() {
            match step {
                DeployStep::Check(services) => unchecked.extend(services),
                DeployStep::Start(_) => {
                    add_start_step(version, changes, &mut steps, name);
                    unchecked.extend(Some(name).filter(|name| version.runs_real_service(name)));
                }
                DeployStep::Replace(mut together) => {
                    for other in equals {
                        if let [DeployStep::Replace(more)] = &pending[other][..]
                            && can_run_in_parallel(version, changes, graph, &together, &more[0])
                        {
                            together.extend_from_slice(more);
                            pending.remove(other);
                        }
                    }
                    // Before this step, wait only for those newly started services that the step's
                    // services call. Check the other newly started services at the end, because
                    // their health may depend on a later step.
                    let is_new_callee = |other: &mut &str| {
                        has_start_step(&steps, other)
                            && together
                                .iter()
                                .any(|one| graph.requires_or_mentions(one.services[0], other))
                    };
                    let mut to_check: Vec<_> = unchecked.extract_if(.., is_new_callee).collect();
                    for backup in together
                        .iter()
                        .flat_map(|one| likely_takeover_services(version, changes, one))
                    {
                        // `backup` takes over the traffic during this replacement, so it has to be
                        // healthy first. It may have been started by an earlier step, or already be
                        // running because an earlier part of the same `sidecar up` started it.
                        let is_up = has_start_step(&steps, backup)
                            || version
                                .containers_before_deploy(backup)
                                .any(LocalContainer::is_up);
                        let is_starting = is_up && is_down_or_unfinished(version, changes, backup);
                        if is_starting
                            && !pending.contains_key(backup)
                            && !to_check.contains(&backup)
                        {
                            unchecked.retain(|other| *other != backup);
                            to_check.push(backup);
                        }
                    }
                    steps.extend((!to_check.is_empty()).then_some(DeployStep::Check(to_check)));
                    steps.push(DeployStep::Replace(together));
                }
                DeployStep::Job(_) | DeployStep::Retire(_) | DeployStep::Remove { .. } => {
                    steps.push(step);
                }
            }
        }
    }
    steps.extend((!unchecked.is_empty()).then_some(DeployStep::Check(unchecked)));
    steps
}

/// Whether the replacement `new` can run in parallel with `others`.
fn can_run_in_parallel(
    version: &ProjectVersion<'_>,
    changes: &DeployChanges,
    graph: &DependencyGraph<'_>,
    others: &[ServiceReplacement<'_>],
    new: &ServiceReplacement<'_>,
) -> bool {
    let all = || others.iter().chain([new]);
    let are_related = |one: &str, other: &str| {
        one == other
            || graph.requires_or_mentions(one, other)
            || graph.requires_or_mentions(other, one)
    };
    let mut services = others.iter().flat_map(|other| &other.services);
    let is_related = services.any(|other| new.services.iter().any(|name| are_related(name, other)));
    let backups = likely_takeover_services(version, changes, new);
    let stops_backup = others.iter().any(|other| {
        other.strategy != ReplacementStrategy::StartFirst
            && other.services.iter().any(|name| backups.contains(name))
    });
    // Do not run in parallel if a service has to get its IP address back because other containers
    // have cached it. Docker assigns the lowest free address, so a parallel start could take it.
    let must_keep_address = all().any(|one| {
        one.strategy != ReplacementStrategy::StartFirst
            && changes.has_caching_callers(one.services[0])
    });
    let second_copy = |one: &ServiceReplacement<'_>| match one.strategy {
        ReplacementStrategy::StartFirst | ReplacementStrategy::ViaTemporary => {
            changes.memory.used.get(one.services[0]).copied()
        }
        ReplacementStrategy::StopFirst(_) => Some(0),
    };
    let needed: Option<u64> = all()
        .map(|one| Some(second_copy(one)? + REPLACEMENT_MEMORY_KIB))
        .sum();
    let has_capacity = match changes.options.parallel {
        Some(number) => others.len() < number.get(),
        None => {
            others.len() < PARALLEL_REPLACEMENTS_MAX
                && needed.is_some_and(|needed| needed <= changes.memory.available)
        }
    };
    // If the deploy has to create a network, do not run in parallel. Each Compose run would create
    // the network, and older Docker daemons allow duplicate network names.
    has_capacity && !is_related && !stops_backup && !must_keep_address && !changes.creates_network
}

/// Guesses which services take over the traffic while `replacement` runs, as a service `green` does
/// for `blue` in a blue-green setup. If the user passes `--parallel` with a value above 1, the
/// guess is not used.
fn likely_takeover_services<'a>(
    version: &ProjectVersion<'a>,
    changes: &DeployChanges,
    replacement: &ServiceReplacement<'_>,
) -> Vec<&'a str> {
    let ServiceReplacement { services, strategy } = replacement;
    if *strategy == ReplacementStrategy::StartFirst
        || changes
            .options
            .parallel
            .is_some_and(|number| number.get() > 1)
    {
        return Vec::new();
    }
    // Assume that a service in the host's network is a server, since sidecar cannot see which ports
    // it listens on.
    let is_server = |name: &str| {
        version.runs_real_service(name)
            && !version.is_job(name)
            && (version.service(name).network_mode == "host" || version.has_any_port(name, changes))
    };
    let stopped: Vec<_> = services.iter().filter(|name| is_server(name)).collect();
    let is_backup = |other: &&str| {
        !services.contains(other)
            && stopped
                .iter()
                .any(|name| version.project.have_same_image(name, other))
            && is_server(other)
    };
    version.services().filter(is_backup).collect()
}

/// Whether a service has worked before, but is now down or has an unfinished deploy.
fn is_down_or_unfinished(
    version: &ProjectVersion<'_>,
    changes: &DeployChanges,
    name: &str,
) -> bool {
    changes.record.ports.contains_key(name)
        && (changes.record.unfinished.contains_key(name)
            || !version
                .containers_before_deploy(name)
                .any(LocalContainer::is_up))
}

/// Adds a service to the last `Start` step if possible, so that one Compose run starts several
/// services. A service that depends on another service being healthy gets its own step, because
/// within one run Compose would wait for that without a timeout.
fn add_start_step<'a>(
    version: &ProjectVersion<'a>,
    changes: &DeployChanges,
    steps: &mut Vec<DeployStep<'a>>,
    name: &'a str,
) {
    let mut health_dependencies = version.service(name).healthy_prerequisites();
    // Start a service on its own if its IP address matters. Containers that start together may get
    // each other's addresses.
    let has_known_address = |name: &str| {
        version
            .containers_before_deploy(name)
            .any(LocalContainer::is_up)
            || changes.has_caching_callers(name)
    };
    match steps.last_mut() {
        Some(DeployStep::Start(services))
            if !has_known_address(name)
                && !has_known_address(services[0])
                && !health_dependencies.any(|other| services.contains(&other)) =>
        {
            services.push(name);
        }
        _ => steps.push(DeployStep::Start(vec![name])),
    }
}

fn has_start_step(steps: &[DeployStep<'_>], name: &str) -> bool {
    steps
        .iter()
        .any(|step| matches!(step, DeployStep::Start(services) if services.contains(&name)))
}

fn next_action_per_service<'a>(pending: &'a StepsByService<'_>) -> Vec<PendingServiceAction<'a>> {
    let work = pending.iter().map(|(service, steps)| {
        let (action, companions) = match &steps[..] {
            [DeployStep::Start(_)] => (ServiceDeployAction::Start, &[][..]),
            [DeployStep::Job(_)] => (ServiceDeployAction::Run, &[][..]),
            [DeployStep::Replace(own)] => (ServiceDeployAction::Replace, &own[0].services[..]),
            _ => (ServiceDeployAction::Check, &[][..]),
        };
        PendingServiceAction {
            service,
            action,
            companions,
        }
    });
    work.collect()
}

/// Returns the services whose steps can run next.
fn ready_services<'a>(
    version: &ProjectVersion<'a>,
    changes: &DeployChanges,
    graph: &DependencyGraph<'_>,
    pending: &StepsByService<'a>,
    urgent: &BTreeSet<&str>,
) -> Vec<&'a str> {
    let names = Vec::from_iter(pending.keys().copied());
    let mut recovering = names.clone();
    recovering.retain(|name| is_down_or_unfinished(version, changes, name));
    let preference = |work: &PendingServiceAction<'_>| {
        let name = work.service;
        let awaits_backup = recovering.iter().any(|other| match &pending[name][..] {
            [DeployStep::Replace(own)] => {
                likely_takeover_services(version, changes, &own[0]).contains(other)
            }
            _ => false,
        });
        let is_callee = |other: &&str| *other != name && graph.requires_or_mentions(name, other);
        [
            names.iter().any(is_callee),
            awaits_backup,
            work.action != ServiceDeployAction::Start,
            // Replace the project's entry point (a service with a fixed host port) last. Assume
            // that it calls all other services, since sidecar cannot read its config file to see
            // which ones it really calls.
            version.service(name).ports_allow_one_replica(),
        ]
    };
    let next = graph.indices_of_next_work(&next_action_per_service(pending), urgent, preference);
    next.into_iter().map(|position| names[position]).collect()
}
