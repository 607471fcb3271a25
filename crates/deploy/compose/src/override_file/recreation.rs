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
        Plan, StaleSettingsProblem,
        links::{NameResolution, hostnames_for_caller},
    },
    project::{LocalContainer, Project, mount::DataPersistence, targets::hostname_link_target},
};

/// Which containers are recreated to fix a [`StaleSettingsProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecreateScope {
    All,
    WithoutData,
    None,
}

/// Decides which containers are recreated so that they get the current settings. `hashes` are the
/// config hashes that Compose computes if every container keeps its existing links and inferred
/// settings.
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
        if !plan.container_kept_by_plan(name).is_some_and(is_same) {
            plan.recreated.insert(name, None);
        }
    }
    plan.plan_adjacent_stand_ins();
    for name in &plan.local | &plan.tools {
        let mut issues = stale_settings_issues(plan, name);
        issues.sort_by_key(|(recreate, _)| *recreate);
        issues.dedup();
        // Data that is marked as disposable counts too, because even a cache should not be lost
        // needlessly.
        let has_data = recreation_group(plan, name)
            .any(|name| plan.container_persistence(name) != DataPersistence::Stateless);
        match issues.first() {
            Some((recreate, issue))
                if *recreate == RecreateScope::All
                    || (*recreate == RecreateScope::WithoutData && !has_data) =>
            {
                plan.recreated.insert(name, Some(issue.clone()));
            }
            _ => plan
                .stale_settings_issues
                .extend(issues.into_iter().map(|(_, issue)| (name, issue))),
        }
    }
    let joiners = plan
        .recreated
        .keys()
        .flat_map(|name| recreation_group(plan, name));
    for name in Vec::from_iter(joiners) {
        plan.recreated.entry(name).or_default();
    }
    plan.infer_ports_and_workers();
}

/// Adds to the plan the recreations that Compose before 2.29.3 causes: those versions recreate a
/// service whenever they recreate one of its dependencies. `overridden_project` is the project with
/// the override file applied. Its dependencies include stand-ins, which the user does not expect.
pub fn plan_dependent_recreations(plan: &mut Plan<'_>, overridden_project: &Project) {
    for name in plan.local.clone() {
        let is_cause = |other: &&str| {
            let is_added = !plan.project.services[name].depends_on.contains_key(*other);
            let is_dependency = overridden_project.services[name]
                .depends_on
                .contains_key(*other);
            let was_dependency = plan.is_moving_between_hosts(other)
                && plan.project.callees(name).any(|callee| callee == *other);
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
                .get_or_insert_with(|| StaleSettingsProblem::Dependency(other.to_owned()));
        }
    }
}

/// Whether a container's config hash matches its service's current settings.
pub(crate) fn has_current_settings(plan: &Plan<'_>, container: &LocalContainer) -> bool {
    plan.container_kept_by_plan(&container.service).is_some()
        && plan.hashes.get(&container.service) == Some(&container.hash)
}

/// Whether `docker compose up` recreates a service for a reason that sidecar introduces: the
/// service moves between hosts, or it has a [`StaleSettingsProblem`].
pub(crate) fn is_recreated_by_sidecar(plan: &Plan<'_>, name: &str) -> bool {
    plan.is_moving_between_hosts(name) || plan.recreated.get(name).is_some_and(Option::is_some)
}

/// Returns a service, plus the local services that join its namespaces or volumes. Compose
/// recreates them all together.
fn recreation_group<'a>(plan: &Plan<'a>, name: &'a str) -> impl Iterator<Item = &'a str> {
    let local = plan.local.iter().copied();
    let joiners = local.filter(move |local| plan.project.joins_namespaces_of(local, name));
    joiners.chain([name])
}

fn stale_settings_issues<'a>(
    plan: &Plan<'a>,
    name: &'a str,
) -> Vec<(RecreateScope, StaleSettingsProblem)> {
    let Some(container) = plan.container_kept_by_plan(name) else {
        return Vec::new();
    };
    let (resolutions, mut issues) = (hostnames_for_caller(plan, name), Vec::new());
    for (host, target) in &container.links {
        let resolution = resolutions.get(host.as_str());
        issues.extend(
            match direct_service_behind_link(plan, host, target, resolution) {
                Some(callee) => direct_call_issue(plan, name, host, callee),
                None => stale_link_scope(plan, name, host, target, resolution)
                    .map(|recreate| (recreate, StaleSettingsProblem::WrongLink(host.clone()))),
            },
        );
    }
    for (host, resolution) in &resolutions {
        for callee in resolution.services.iter().filter(|callee| **callee != name) {
            issues.extend(call_routing_issue(
                plan, container, host, resolution, callee,
            ));
        }
    }
    let mut unknown = plan.formatted_undeclared_ports(name);
    let known = announced_ports(plan, name);
    unknown
        .retain(|port| !known.contains(port) && !plan.placement.guesses[name].ports.contains(port));
    issues.extend(unknown.into_iter().map(|port| {
        (
            RecreateScope::WithoutData,
            StaleSettingsProblem::UnknownPort(port),
        )
    }));
    issues
}

/// Checks whether a link, which points the hostname `host` at the network alias `target`, leads to
/// the stand-in of a local service with the label `SidecarDirect`. If so, returns that service.
fn direct_service_behind_link<'a>(
    plan: &Plan<'a>,
    host: &str,
    target: &str,
    resolution: Option<&NameResolution<'a>>,
) -> Option<&'a str> {
    let mut services = resolution?.services.iter().copied();
    services.find(|callee| {
        plan.is_local_and_direct(callee)
            && plan.adjacent_stand_ins.contains(callee)
            && (target == hostname_link_target(host) || target == *callee)
    })
}

fn direct_call_issue(
    plan: &Plan<'_>,
    caller: &str,
    host: &str,
    callee: &str,
) -> Option<(RecreateScope, StaleSettingsProblem)> {
    let service = &plan.project.services[caller];
    let issue = StaleSettingsProblem::NeedlessStandIn(callee.to_owned());
    if service.depends_on.contains_key(callee) || service.mentions_host(host) {
        return Some((RecreateScope::All, issue));
    }
    // If the caller has data, report this issue only in the deploy in which the callee gets the
    // label `SidecarDirect`. Such a caller is usually a database, which calls few services.
    let should_report = plan.container_persistence(caller) == DataPersistence::Stateless
        || !plan.container_has_direct_label(callee);
    should_report.then_some((RecreateScope::WithoutData, issue))
}

fn stale_link_scope(
    plan: &Plan<'_>,
    caller: &str,
    host: &str,
    target: &str,
    resolution: Option<&NameResolution<'_>>,
) -> Option<RecreateScope> {
    let (project, service) = (plan.project, &plan.project.services[caller]);
    let Some(resolution) = resolution else {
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
    match &resolution.target {
        Some(right) if right == target => None,
        Some(_) if resolution.services.iter().eq([&target]) => None,
        // Several services share this hostname, but the link reaches only one of them.
        _ if resolution.services.len() > 1 && resolution.services.contains(target) => {
            Some(RecreateScope::WithoutData)
        }
        _ => Some(RecreateScope::All),
    }
}

fn call_routing_issue(
    plan: &Plan<'_>,
    caller: &LocalContainer,
    host: &str,
    resolution: &NameResolution<'_>,
    callee: &str,
) -> Option<(RecreateScope, StaleSettingsProblem)> {
    let (project, link) = (plan.project, caller.links.get(host));
    let is_dependent = project.services[&caller.service]
        .depends_on
        .contains_key(callee);
    let has_better_link = resolution.target.is_some() && resolution.target.as_ref() != link;
    if link.is_none() && has_better_link && plan.placement.direct.contains(callee) {
        return Some((
            RecreateScope::All,
            StaleSettingsProblem::NoLink(callee.to_owned()),
        ));
    }
    if caller.is_running && invalidates_cached_ip(plan, callee, link) {
        let recreate = match has_better_link {
            true if is_dependent && plan.is_moving_between_hosts(callee) => RecreateScope::All,
            true => RecreateScope::WithoutData,
            false => RecreateScope::None,
        };
        return Some((
            recreate,
            StaleSettingsProblem::NewAddress(callee.to_owned()),
        ));
    }
    if link.is_some() || !has_better_link || !plan.local.contains(callee) {
        return None;
    }
    // The caller needs a link to the callee's stand-in. Only a stand-in keeps reaching a service
    // that moves to another host with its data, and only a stand-in balances calls over hosts.
    let recreate = if is_dependent || project.services[callee].is_stateful() {
        RecreateScope::WithoutData
    } else {
        plan.remote_instances(callee)
            .next()
            .map(|_| RecreateScope::None)?
    };
    let is_worth_a_note =
        is_dependent || plan.container_persistence(&caller.service) == DataPersistence::Stateless;
    is_worth_a_note.then(|| (recreate, StaleSettingsProblem::NoLink(callee.to_owned())))
}

/// Whether `up` invalidates the IP address that a caller may have cached for `callee`, by replacing
/// the container behind that address. `link` is the caller's link for `callee`, if it has one. A
/// new version of a local service does not count, because plain Compose has the same effect.
fn invalidates_cached_ip(plan: &Plan<'_>, callee: &str, link: Option<&String>) -> bool {
    let adjacent_stand_in =
        link.and_then(|_| plan.newest_container(&plan.extra_stand_in_name(callee)));
    adjacent_stand_in
        .or_else(|| plan.newest_container(callee))
        .is_some_and(|container| {
            container.is_running
                && plan.recreated.contains_key(container.service.as_str())
                && (container.is_stand_in || plan.is_moving_between_hosts(callee))
                && (plan.project.has_ports_or_dependents(callee)
                    || !announced_ports(plan, callee).is_empty())
        })
}

/// The ports that a service's instances announce to the cluster.
fn announced_ports(plan: &Plan<'_>, name: &str) -> BTreeSet<String> {
    plan.cluster
        .instances_of(plan.project.cluster_wide_name(name))
        .flat_map(Instance::ports_behind_stand_ins)
        .map(|port| format!("{}/{}", port.port, port.kind))
        .collect()
}
