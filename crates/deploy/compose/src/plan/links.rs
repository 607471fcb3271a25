//! The container links that make service names resolve to their stand-ins. Does no I/O.
//!
//! Docker's DNS resolves a service's name to its local container, and only a link can override
//! that. A link points to a *target*, which is a network alias of one or more stand-ins. The table
//! omits the project suffix of the aliases.
//!
//! | target | alias of | used for |
//! |---|---|---|
//! | `NAME.by-name` | the stand-ins of all services with this name in a network | all names, so a name can pass to another service |
//! | `SERVICE` | the stand-in of one service | the user's `links`, and stand-ins from version 0.4.0, which have no other alias |

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    plan::Plan,
    project::targets::{hostname_link_target, link_target_alias, split_link},
};

/// What a hostname resolves to for one caller.
#[derive(Debug, Default)]
pub(crate) struct NameResolution<'a> {
    /// The services that are reachable under the hostname.
    pub(crate) services: BTreeSet<&'a str>,
    /// The link target for a new container, or `None` if Docker's DNS resolves the name.
    pub(crate) target: Option<String>,
}

/// Returns the hostnames under which `caller` can reach services other than jobs.
pub(crate) fn hostnames_for_caller<'a>(
    plan: &Plan<'a>,
    caller: &'a str,
) -> BTreeMap<&'a str, NameResolution<'a>> {
    let (project, service) = (plan.project, &plan.project.services[caller]);
    let is_shared = |network: &str| service.networks.contains_key(network);
    let mut resolutions = BTreeMap::<&str, NameResolution<'_>>::new();
    for (callee, other) in &project.services {
        if other.networks.keys().any(|network| is_shared(network)) && !project.is_job(callee) {
            for name in project.dns_names_in_networks(callee, is_shared) {
                resolutions.entry(name).or_default().services.insert(callee);
            }
        }
    }
    let mut callees = BTreeSet::from_iter(project.callees(caller));
    callees.retain(|callee| !plan.is_called_directly(callee));
    for (name, NameResolution { services, target }) in &mut resolutions {
        *target = match services.first() {
            _ if !services.is_subset(&callees) => None,
            _ if services
                .iter()
                .all(|callee| stand_in_has_hostname_aliases(plan, callee)) =>
            {
                Some(hostname_link_target(name))
            }
            Some(only) if services.len() == 1 => Some((*only).to_owned()),
            _ => None,
        };
    }
    for (callee, name) in service.links.iter().map(|link| split_link(link)) {
        if callees.contains(callee) {
            let (services, target) = ([callee].into(), Some(callee.to_owned()));
            resolutions.insert(name, NameResolution { services, target });
        }
    }
    for (_, name) in service.external_links.iter().map(|link| split_link(link)) {
        resolutions.remove(name);
    }
    resolutions
}

/// The `external_links` of a local service or tool.
pub(crate) fn external_links<'a>(plan: &Plan<'a>, caller: &'a str) -> Vec<String> {
    let link = |name: &str, target: &str| format!("{}:{name}", link_target_alias(target));
    if let Some(container) = plan.container_kept_by_plan(caller) {
        return container
            .links
            .iter()
            .map(|(name, target)| link(name, target))
            .collect();
    }
    let resolutions = hostnames_for_caller(plan, caller).into_iter();
    resolutions
        .filter_map(|(name, resolution)| Some(link(name, &resolution.target?)))
        .collect()
}

/// Returns the network aliases in `network` that other containers' links use to reach the service
/// `name`.
pub(crate) fn link_aliases(plan: &Plan<'_>, name: &str, network: &str) -> Vec<String> {
    let mut aliases = vec![link_target_alias(name)];
    if stand_in_has_hostname_aliases(plan, name) {
        let names = plan
            .project
            .dns_names_in_networks(name, |other| other == network);
        aliases.extend(
            names
                .into_iter()
                .map(|name| link_target_alias(&hostname_link_target(name))),
        );
    }
    aliases
}

/// Whether links to a remote service point to the stand-in that replaces the service, rather than
/// to an extra stand-in with a name of its own. That is the case on a guest. It is also the case
/// for a stand-in from version 0.4.0, whose address callers may have cached.
pub(crate) fn links_to_remote_stand_in(plan: &Plan<'_>, name: &str) -> bool {
    let has_target = plan
        .container_kept_by_plan(name)
        .is_some_and(|container| container.targets.contains(name));
    plan.placement.stand_ins.contains_key(name)
        && (plan.cluster.is_guest || (has_target && !plan.previous.doubled.contains(name)))
}

/// Returns the stand-in through which linked callers reach a service, by its name in the override
/// file.
pub(crate) fn stand_in_name_for_links(plan: &Plan<'_>, name: &str) -> Option<String> {
    match plan.adjacent_stand_ins.contains(name) {
        true => Some(plan.extra_stand_in_name(name)),
        false => links_to_remote_stand_in(plan, name).then(|| name.to_owned()),
    }
}

/// Whether a service's stand-in has the network aliases of the form `NAME.by-name`. A stand-in from
/// version 0.4.0 lacks them, and is not recreated just to add them.
fn stand_in_has_hostname_aliases(plan: &Plan<'_>, name: &str) -> bool {
    let container = match plan.adjacent_stand_ins.contains(name) {
        true => plan.container_kept_by_plan(&plan.extra_stand_in_name(name)),
        false => plan.container_kept_by_plan(name),
    };
    container.is_none_or(|container| container.targets.contains(&hostname_link_target(name)))
}
