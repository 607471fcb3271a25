//! The order of the steps. Pure.
//!
//! A service follows its `depends_on`. Jobs come as early as that allows, so that a failed one has replaced little. Among the
//! others, callees come first, as far as the settings of their callers name them. Replacements of equal rank share a step, unless
//! one service calls the other or the memory is short.
//!
//! Servers of the same application may be *backups* of each other behind a load balancer, as `blue` and `green` are. They are never
//! stopped together, and one that is down comes back before another stops.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    changes::Changes,
    release::{Release, Replacement, Step, Way},
};
use crate::project::container::LocalContainer;

/// Number of services that are replaced at a time, unless the user names one.
const PARALLEL_MAX: usize = 16;
/// Memory of the programs that carry out one replacement, in KiB.
const TASK_MEMORY: u64 = 64 << 10;

/// The steps that each service needs.
type Actions<'a> = BTreeMap<&'a str, Vec<Step<'a>>>;

/// Puts the steps in order, and adds the checks of the started services.
pub(super) fn arrange<'a>(
    release: &Release<'a>,
    changes: &Changes,
    mut open: Actions<'a>,
) -> Vec<Step<'a>> {
    open.retain(|_, steps| !steps.is_empty());
    let urgent = urgent(release, &open);
    let (mut steps, mut unchecked) = (Vec::new(), Vec::new());
    while let [name, ref equals @ ..] = next(release, changes, &open, &urgent)[..] {
        for step in open.remove(name).unwrap_or_default() {
            match step {
                Step::Check(services) => unchecked.extend(services),
                Step::Start(_) => {
                    add_start(release, changes, &mut steps, name);
                    unchecked.extend(Some(name).filter(|name| release.is_local(name)));
                }
                Step::Replace(mut together) => {
                    for other in equals {
                        if let [Step::Replace(more)] = &open[other][..]
                            && may_join(release, changes, &together, &more[0])
                        {
                            together.extend_from_slice(more);
                            open.remove(other);
                        }
                    }
                    // Others are checked at the end: the health of one may depend on a later step.
                    let is_new_callee = |other: &mut &str| {
                        is_started(&steps, other)
                            && together
                                .iter()
                                .any(|one| calls(release, one.services[0], other))
                    };
                    let mut awaited: Vec<_> = unchecked.extract_if(.., is_new_callee).collect();
                    for backup in together
                        .iter()
                        .flat_map(|one| backups(release, changes, one))
                    {
                        // Under `sidecar up`, an earlier stage may have started it.
                        let is_up = is_started(&steps, backup)
                            || release.containers(backup).any(LocalContainer::is_up);
                        let is_starting = is_up && is_recovering(release, changes, backup);
                        if is_starting && !open.contains_key(backup) && !awaited.contains(&backup) {
                            unchecked.retain(|other| *other != backup);
                            awaited.push(backup);
                        }
                    }
                    steps.extend((!awaited.is_empty()).then_some(Step::Check(awaited)));
                    steps.push(Step::Replace(together));
                }
                Step::Job(_) | Step::Retire(_) | Step::Remove { .. } => steps.push(step),
            }
        }
    }
    steps.extend((!unchecked.is_empty()).then_some(Step::Check(unchecked)));
    steps
}

/// Whether a replacement can run beside others.
fn may_join(
    release: &Release<'_>,
    changes: &Changes,
    others: &[Replacement<'_>],
    new: &Replacement<'_>,
) -> bool {
    let all = || others.iter().chain([new]);
    let are_related = |one: &str, other: &str| {
        one == other || calls(release, one, other) || calls(release, other, one)
    };
    let mut services = others.iter().flat_map(|other| &other.services);
    let is_related = services.any(|other| new.services.iter().any(|name| are_related(name, other)));
    let backups = backups(release, changes, new);
    let stops_backup = others.iter().any(|other| {
        other.way != Way::StartFirst && other.services.iter().any(|name| backups.contains(name))
    });
    // The engine gives out the lowest free address, so another container would take the one that a neighbour knows.
    let must_keep_address =
        all().any(|one| one.way != Way::StartFirst && changes.has_neighbours(one.services[0]));
    let second_copy = |one: &Replacement<'_>| match one.way {
        Way::StartFirst | Way::ViaTemporary => changes.memory.used.get(one.services[0]).copied(),
        Way::StopFirst(_) => Some(0),
    };
    let needed: Option<u64> = all().map(|one| Some(second_copy(one)? + TASK_MEMORY)).sum();
    let has_room = match changes.parallel {
        Some(number) => others.len() < number.get(),
        None => {
            others.len() < PARALLEL_MAX
                && needed.is_some_and(|needed| needed <= changes.memory.available)
        }
    };
    // Each call of Compose would create the network, and older engines accept one name twice.
    has_room && !is_related && !stops_backup && !must_keep_address && !changes.creates_network
}

/// The services that may have to take over during a replacement. `--parallel` above 1 overrides this guess.
fn backups<'a>(
    release: &Release<'a>,
    changes: &Changes,
    replacement: &Replacement<'_>,
) -> Vec<&'a str> {
    let Replacement { services, way } = replacement;
    if *way == Way::StartFirst || changes.parallel.is_some_and(|number| number.get() > 1) {
        return Vec::new();
    }
    // The ports of a container in the host's network cannot be seen.
    let is_server = |name: &str| {
        release.is_local(name)
            && !release.is_job(name)
            && (release.service(name).network_mode == "host" || release.has_port(name, changes))
    };
    let stopped: Vec<_> = services.iter().filter(|name| is_server(name)).collect();
    let is_backup = |other: &&str| {
        !services.contains(other)
            && stopped
                .iter()
                .any(|name| release.project.run_same_application(name, other))
            && is_server(other)
    };
    release.services().filter(is_backup).collect()
}

/// Whether a service has served before, but is down now or has not passed its last deploy.
fn is_recovering(release: &Release<'_>, changes: &Changes, name: &str) -> bool {
    changes.record.ports.contains_key(name)
        && (changes.record.unfinished.contains_key(name)
            || !release.containers(name).any(LocalContainer::is_up))
}

/// One call of Compose starts several services, unless one waits for the health of another: that wait has no time limit there.
fn add_start<'a>(
    release: &Release<'a>,
    changes: &Changes,
    steps: &mut Vec<Step<'a>>,
    name: &'a str,
) {
    let mut awaited = release.service(name).healthy_dependencies();
    // Containers that start together may exchange their addresses.
    let has_known_address = |name: &str| {
        release.containers(name).any(LocalContainer::is_up) || changes.has_neighbours(name)
    };
    match steps.last_mut() {
        Some(Step::Start(services))
            if !has_known_address(name)
                && !has_known_address(services[0])
                && !awaited.any(|other| services.contains(&other)) =>
        {
            services.push(name);
        }
        _ => steps.push(Step::Start(vec![name])),
    }
}

fn is_started(steps: &[Step<'_>], name: &str) -> bool {
    steps
        .iter()
        .any(|step| matches!(step, Step::Start(services) if services.contains(&name)))
}

/// The jobs, and the services that they need: their dependencies, and the callees that do not run yet.
fn urgent<'a>(release: &Release<'a>, open: &Actions<'a>) -> BTreeSet<&'a str> {
    let mut urgent = BTreeSet::new();
    for job in open.keys().filter(|name| release.is_job(name)) {
        let is_missing = |other: &&str| {
            matches!(open[other][..], [Step::Start(_)]) && calls(release, job, other)
        };
        for name in open.keys().copied().filter(is_missing).chain([*job]) {
            urgent.insert(name);
            urgent.extend(dependencies(release, name));
        }
    }
    urgent
}

/// The services of the highest rank.
fn next<'a>(
    release: &Release<'a>,
    changes: &Changes,
    open: &Actions<'a>,
    urgent: &BTreeSet<&str>,
) -> Vec<&'a str> {
    let waits = |name: &str, own: &[&str]| {
        let mut dependencies = dependencies(release, name).into_iter();
        dependencies.any(|other| open.contains_key(other) && !own.contains(&other))
    };
    let mut recovering: Vec<_> = open.keys().copied().collect();
    recovering.retain(|name| is_recovering(release, changes, name));
    let rank = |name: &&str| {
        let joiners_wait = open[*name].iter().any(|step| match step {
            Step::Replace(replacements) => {
                let services = &replacements[0].services;
                services.iter().any(|joiner| waits(joiner, services))
            }
            _ => false,
        });
        let awaits_backup = recovering.iter().any(|other| match &open[*name][..] {
            [Step::Replace(own)] => backups(release, changes, &own[0]).contains(other),
            _ => false,
        });
        let is_start = matches!(open[*name][..], [Step::Start(_)]);
        let has_open_callee = open
            .keys()
            .any(|other| other != name && calls(release, name, other));
        [
            waits(name, &[]),
            joiners_wait,
            // A stand-in that starts replaces nothing, and lets the names of a job's callees resolve.
            !(urgent.contains(name) || (is_start && !release.is_local(name))),
            has_open_callee,
            awaits_backup,
            !is_start,
            // The entrance of a project has its callees in a file that cannot be seen here.
            release.service(name).has_fixed_port(),
        ]
    };
    let highest = open.keys().map(rank).min();
    open.keys()
        .copied()
        .filter(|name| Some(rank(name)) == highest)
        .collect()
}

/// The services in the `depends_on` of one, directly or not.
fn dependencies<'a>(release: &Release<'a>, name: &str) -> BTreeSet<&'a str> {
    let (mut all, mut open) = (BTreeSet::new(), vec![release.service(name)]);
    while let Some(service) = open.pop() {
        for other in service.depends_on.keys() {
            if let Some(dependency) = release.project.services.get(other)
                && all.insert(other.as_str())
            {
                open.push(dependency);
            }
        }
    }
    all
}

/// Whether the settings of a service show that it calls another.
fn calls(release: &Release<'_>, caller: &str, callee: &str) -> bool {
    let service = release.service(caller);
    let mut names = release.project.host_names(callee).into_iter();
    let is_dependency = dependencies(release, caller).contains(callee);
    release.is_local(caller) && (is_dependency || names.any(|name| service.mentions(name)))
}
