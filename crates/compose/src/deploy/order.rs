//! The order of the steps. Pure.
//!
//! A service follows its `depends_on`. Jobs come as early as that allows, so that a failed one has replaced little. Among the
//! others, callees come first, as far as the settings of their callers name them.

use std::collections::{BTreeMap, BTreeSet};

use super::release::{Release, Step};

/// The steps that each service needs.
type Actions<'a> = BTreeMap<&'a str, Vec<Step<'a>>>;

/// Puts the steps in order, and adds the checks of the started services.
pub(super) fn arrange<'a>(release: &Release<'a>, mut open: Actions<'a>) -> Vec<Step<'a>> {
    open.retain(|_, steps| !steps.is_empty());
    let urgent = urgent(release, &open);
    let (mut steps, mut unchecked) = (Vec::new(), Vec::new());
    while let Some(name) = next(release, &open, &urgent) {
        for step in open.remove(name).unwrap_or_default() {
            match step {
                Step::Check(services) => unchecked.extend(services),
                Step::Start(_) => {
                    add_start(release, &mut steps, name);
                    unchecked.extend(Some(name).filter(|name| release.is_local(name)));
                }
                Step::StartFirst(_) | Step::StopFirst { .. } => {
                    // Others are checked at the end: the health of one may depend on a later step.
                    let is_new_callee =
                        |other: &mut &str| calls(release, name, other) && is_started(&steps, other);
                    let callees = Vec::from_iter(unchecked.extract_if(.., is_new_callee));
                    steps.extend((!callees.is_empty()).then_some(Step::Check(callees)));
                    steps.push(step);
                }
                Step::Job(_) | Step::Stop(_) | Step::Remove { .. } => steps.push(step),
            }
        }
    }
    steps.extend((!unchecked.is_empty()).then_some(Step::Check(unchecked)));
    steps
}

/// One call of Compose starts several services, unless one waits for the health of another: that wait has no time limit there.
fn add_start<'a>(release: &Release<'a>, steps: &mut Vec<Step<'a>>, name: &'a str) {
    let mut awaited = release.service(name).healthy_dependencies();
    match steps.last_mut() {
        Some(Step::Start(services)) if !awaited.any(|other| services.contains(&other)) => {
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

fn next<'a>(release: &Release<'a>, open: &Actions<'a>, urgent: &BTreeSet<&str>) -> Option<&'a str> {
    let waits = |name: &str, own: &[&str]| {
        let mut dependencies = dependencies(release, name).into_iter();
        dependencies.any(|other| open.contains_key(other) && !own.contains(&other))
    };
    open.keys().copied().min_by_key(|name| {
        let joiners_wait = open[name].iter().any(|step| match step {
            Step::StopFirst { services, .. } => {
                services.iter().any(|joiner| waits(joiner, services))
            }
            _ => false,
        });
        let is_start = matches!(open[name][..], [Step::Start(_)]);
        let has_open_callee = open
            .keys()
            .any(|other| other != name && calls(release, name, other));
        [
            waits(name, &[]),
            joiners_wait,
            // A stand-in that starts replaces nothing, and lets the names of a job's callees resolve.
            !(urgent.contains(name) || (is_start && !release.is_local(name))),
            has_open_callee,
            !is_start,
            // The entrance of a project has its callees in a file that cannot be seen here.
            release.service(name).has_fixed_port(),
        ]
    })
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
