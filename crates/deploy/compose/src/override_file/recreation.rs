//! Decides which containers `docker compose up` recreates. Does no I/O.
//!
//! Some settings of a container depend on the whole project: its links, the announced services,
//! inferred settings, and a stand-in's ports. A *retained* container keeps its existing values for
//! these, so adding or removing a service does not recreate it. It has no link for a new service,
//! and resolves that name through Docker's DNS. It cannot resolve the name of a removed service. It
//! gets the current settings when Compose recreates it anyway, or when its calls would otherwise go
//! wrong, as listed below.
//!
//! A container without data is recreated if:
//! - a new local service has data, or is in the container's `depends_on`;
//! - a new service moves to or from this host;
//! - another service refers to one of the container's ports that the cluster does not know; or
//! - a service is removed, and the container refers to it or is in an external network.
//!
//! A container with data is recreated only if:
//! - it depends on a moving service;
//! - it refers to a removed service and is also in an external network; or
//! - a hostname would resolve to the wrong service.
//!
//! When a service gets the label `SidecarDirect`, existing links to it still work. So a container
//! with data keeps its link, unless it refers to that service. When the service loses the label or
//! leaves the host, every caller without a link is recreated.

use std::collections::{BTreeMap, BTreeSet};

use api_types::Instance;

use crate::{
    plan::{
        Drawback, Plan,
        links::{NameResolution, name_resolutions},
    },
    project::{LocalContainer, Project, mount::Persistence, targets::by_name_target},
};

/// Which containers are recreated to fix a [`Drawback`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecreateScope {
    All,
    WithoutData,
    None,
}

/// Decides which containers are recreated with the current settings. `hashes` are Compose's config
/// hashes for an override file in which every container keeps its settings.
pub fn plan_recreations(plan: &mut Plan<'_>, hashes: &BTreeMap<String, String>) {
    plan.hashes.clone_from(hashes);
    let services = &plan.project.services;
    for name in plan.containers.iter().map(|container| &container.service) {
        // If a service joins another container's namespaces or volumes, `up` puts that container's
        // ID into the settings. The hashes then always differ, so do not compare them.
        let is_joined = plan.runs_here(name) && services[name].joined_services().next().is_some();
        let is_same = |container: &LocalContainer| {
            is_joined || hashes.get(name).is_none_or(|hash| *hash == container.hash)
        };
        if !plan.retained_container(name).is_some_and(is_same) {
            plan.recreated.insert(name, None);
        }
    }
    plan.choose_adjacent_stand_ins();
    for name in &plan.local | &plan.tools {
        let mut drawbacks = drawbacks_of(plan, name);
        drawbacks.sort_by_key(|(recreate, _)| *recreate);
        drawbacks.dedup();
        // Count disposable data too: a cache is also worth keeping.
        let has_data = with_joining_services(plan, name)
            .any(|name| plan.persistence(name) != Persistence::Stateless);
        match drawbacks.first() {
            Some((recreate, drawback))
                if *recreate == RecreateScope::All
                    || (*recreate == RecreateScope::WithoutData && !has_data) =>
            {
                plan.recreated.insert(name, Some(drawback.clone()));
            }
            _ => plan
                .drawbacks
                .extend(drawbacks.into_iter().map(|(_, drawback)| (name, drawback))),
        }
    }
    let joiners = plan
        .recreated
        .keys()
        .flat_map(|name| with_joining_services(plan, name));
    for name in Vec::from_iter(joiners) {
        plan.recreated.entry(name).or_default();
    }
    plan.infer_settings();
}

/// Adds the recreations that Compose before 2.29.3 causes: it recreates a service whenever it
/// recreates one of its dependencies. In `with_file` (the project with the override file) the
/// dependencies include stand-ins, which the user does not expect.
pub fn plan_dependent_recreations(plan: &mut Plan<'_>, with_file: &Project) {
    for name in plan.local.clone() {
        let is_cause = |other: &&str| {
            let is_added = !plan.project.services[name].depends_on.contains_key(*other);
            let is_dependency = with_file.services[name].depends_on.contains_key(*other);
            let was_dependency =
                plan.is_moving(other) && plan.project.callees(name).any(|callee| callee == *other);
            (is_added && is_dependency) || was_dependency
        };
        if plan
            .newest_container(name)
            .is_some_and(LocalContainer::is_up)
            && let Some(other) = plan.recreated.keys().copied().find(is_cause)
        {
            plan.recreated
                .entry(name)
                .or_default()
                .get_or_insert_with(|| Drawback::Dependency(other.to_owned()));
        }
    }
}

/// Whether a container's config hash matches its service's current settings.
pub(crate) fn has_current_settings(plan: &Plan<'_>, container: &LocalContainer) -> bool {
    plan.retained_container(&container.service).is_some()
        && plan.hashes.get(&container.service) == Some(&container.hash)
}

/// Whether `up` recreates a service because it moves between hosts or has a [`Drawback`]. Neither
/// would happen with plain Compose on one host.
pub(crate) fn is_recreated_by_plan(plan: &Plan<'_>, name: &str) -> bool {
    plan.is_moving(name) || plan.recreated.get(name).is_some_and(Option::is_some)
}

/// Returns a service, plus the local services that join its namespaces or volumes. Compose
/// recreates them all together.
fn with_joining_services<'a>(plan: &Plan<'a>, name: &'a str) -> impl Iterator<Item = &'a str> {
    let local = plan.local.iter().copied();
    let joiners = local.filter(move |local| plan.project.joins_namespaces_of(local, name));
    joiners.chain([name])
}

fn drawbacks_of<'a>(plan: &Plan<'a>, name: &'a str) -> Vec<(RecreateScope, Drawback)> {
    let Some(container) = plan.retained_container(name) else {
        return Vec::new();
    };
    let (meanings, mut drawbacks) = (name_resolutions(plan, name), Vec::new());
    for (host, target) in &container.links {
        let meaning = meanings.get(host.as_str());
        drawbacks.extend(match direct_callee(plan, host, target, meaning) {
            Some(callee) => detour_drawback(plan, name, host, callee),
            None => wrong_link_scope(plan, name, host, target, meaning)
                .map(|recreate| (recreate, Drawback::WrongLink(host.clone()))),
        });
    }
    for (host, meaning) in &meanings {
        for callee in meaning.services.iter().filter(|callee| **callee != name) {
            drawbacks.extend(drawback_of_call(plan, container, host, meaning, callee));
        }
    }
    let mut unknown = plan.implied_ports(name);
    let known = known_ports(plan, name);
    unknown
        .retain(|port| !known.contains(port) && !plan.placement.guesses[name].ports.contains(port));
    drawbacks.extend(
        unknown
            .into_iter()
            .map(|port| (RecreateScope::WithoutData, Drawback::UnknownPort(port))),
    );
    drawbacks
}

/// Returns the `SidecarDirect` service whose stand-in a link points to.
fn direct_callee<'a>(
    plan: &Plan<'a>,
    host: &str,
    target: &str,
    meaning: Option<&NameResolution<'a>>,
) -> Option<&'a str> {
    let mut services = meaning?.services.iter().copied();
    services.find(|callee| {
        plan.is_direct(callee)
            && plan.adjacent_stand_ins.contains(callee)
            && (target == by_name_target(host) || target == *callee)
    })
}

fn detour_drawback(
    plan: &Plan<'_>,
    caller: &str,
    host: &str,
    callee: &str,
) -> Option<(RecreateScope, Drawback)> {
    let service = &plan.project.services[caller];
    let drawback = Drawback::Detour(callee.to_owned());
    if service.depends_on.contains_key(callee) || service.mentions_host(host) {
        return Some((RecreateScope::All, drawback));
    }
    // For a caller with data, report this only in the run in which the callee gets the label. Such
    // a caller is usually a database, which calls few services.
    let is_news = plan.persistence(caller) == Persistence::Stateless || !plan.was_direct(callee);
    is_news.then_some((RecreateScope::WithoutData, drawback))
}

fn wrong_link_scope(
    plan: &Plan<'_>,
    caller: &str,
    host: &str,
    target: &str,
    meaning: Option<&NameResolution<'_>>,
) -> Option<RecreateScope> {
    let (project, service) = (plan.project, &plan.project.services[caller]);
    let Some(meaning) = meaning else {
        // No service of the project has this hostname any more. The stale link still hides any
        // container of another project that has it.
        return match (
            project.has_external_network(service),
            service.mentions_host(host),
        ) {
            (true, true) => Some(RecreateScope::All),
            (false, false) if !plan.adjacent_stand_ins.contains(target) => None,
            _ => Some(RecreateScope::WithoutData),
        };
    };
    match &meaning.target {
        Some(right) if right == target => None,
        Some(_) if meaning.services.iter().eq([&target]) => None,
        // The link reaches only some of the services with this name.
        _ if meaning.services.len() > 1 && meaning.services.contains(target) => {
            Some(RecreateScope::WithoutData)
        }
        _ => Some(RecreateScope::All),
    }
}

fn drawback_of_call(
    plan: &Plan<'_>,
    caller: &LocalContainer,
    host: &str,
    meaning: &NameResolution<'_>,
    callee: &str,
) -> Option<(RecreateScope, Drawback)> {
    let (project, link) = (plan.project, caller.links.get(host));
    let is_dependent = project.services[&caller.service]
        .depends_on
        .contains_key(callee);
    let has_better_link = meaning.target.is_some() && meaning.target.as_ref() != link;
    if link.is_none() && has_better_link && plan.placement.direct.contains(callee) {
        return Some((RecreateScope::All, Drawback::NoLink(callee.to_owned())));
    }
    if caller.is_running && loses_address(plan, callee, link) {
        let recreate = match has_better_link {
            true if is_dependent && plan.is_moving(callee) => RecreateScope::All,
            true => RecreateScope::WithoutData,
            false => RecreateScope::None,
        };
        return Some((recreate, Drawback::NewAddress(callee.to_owned())));
    }
    if link.is_some() || !has_better_link || !plan.local.contains(callee) {
        return None;
    }
    // The caller needs a link to a stand-in, because only a stand-in follows a service's data to
    // another host and balances calls over hosts.
    let recreate = if is_dependent || project.services[callee].is_stateful() {
        RecreateScope::WithoutData
    } else {
        plan.remote_instances(callee)
            .next()
            .map(|_| RecreateScope::None)?
    };
    let is_worth_a_note =
        is_dependent || plan.persistence(&caller.service) == Persistence::Stateless;
    is_worth_a_note.then(|| (recreate, Drawback::NoLink(callee.to_owned())))
}

/// Whether `up` replaces the container to which `link` resolves for `callee`, so that the caller's
/// cached address becomes invalid. A new version of a local service does not count, because plain
/// Compose has the same effect.
fn loses_address(plan: &Plan<'_>, callee: &str, link: Option<&String>) -> bool {
    let double = link.and_then(|_| plan.newest_container(&plan.adjacent_stand_in_name(callee)));
    double
        .or_else(|| plan.newest_container(callee))
        .is_some_and(|container| {
            container.is_running
                && plan.recreated.contains_key(container.service.as_str())
                && (container.is_stand_in || plan.is_moving(callee))
                && (plan.project.is_called(callee) || !known_ports(plan, callee).is_empty())
        })
}

/// The ports that a service's instances announce to the cluster.
fn known_ports(plan: &Plan<'_>, name: &str) -> BTreeSet<String> {
    plan.cluster
        .instances_of(plan.project.qualified_name(name))
        .flat_map(Instance::named_ports)
        .map(|port| format!("{}/{}", port.port, port.kind))
        .collect()
}
