//! Decides how a plan changes the *home* of a stateful service: the host recorded as holding its
//! data. Does no I/O.
//!
//! The agents record the home when a service first starts. A command moves a home only when the
//! user adds the service to this host. Deploying the same services again never moves it, even with
//! `--force`. Otherwise the deploy script of a host that returns from an outage would take the
//! traffic back.

use catalog::HomeReason;

use super::{local::has_files_in_data_mounts, remote::find_data_on_other_hosts};
use crate::{plan::Plan, project::LocalContainer, rules::PreflightCheckCode};

/// Whether this host is a former home of the service.
pub(crate) fn is_former_home(plan: &Plan<'_>, name: &str) -> bool {
    plan.home_if_stateful(name)
        .is_some_and(|home| home.former_hosts.contains(&plan.cluster.hostname))
}

/// Whether this host has given up the service's data. That is the case if the service's clients
/// already use another host's data, or if a user has decided that they should.
///
/// The cluster also records a home automatically, at the service's first start. That does not count
/// as a user's decision, because the cluster did not know at that time about any data that plain
/// Compose had created.
pub fn has_handed_over_data(
    plan: &Plan<'_>,
    name: &str,
    container: Option<&LocalContainer>,
) -> bool {
    let Some(home) = plan
        .home_elsewhere(name)
        .filter(|_| !plan.previous.copies.contains(name) && !has_home_without_data(plan, name))
    else {
        return false;
    };
    let is_decided = home.reason.is_operator_decision() || is_former_home(plan, name);
    match container {
        Some(plain) if plain.is_unmanaged() => is_decided && !plain.is_running,
        Some(_) => true,
        None => is_decided || plan.previous.services.contains(name),
    }
}

/// Whether an operator has moved the home of a service that runs here to a host without its data,
/// and no other host has a copy either.
pub(crate) fn has_home_without_data(plan: &Plan<'_>, name: &str) -> bool {
    let mut others = plan.cluster.remote_inventories();
    plan.previous.services.contains(name)
        && plan.home_elsewhere(name).is_some_and(|home| {
            home.reason == HomeReason::Command
                && plan.cluster.inventories.for_host(&home.host).is_some()
        })
        && !others.any(|inventory| plan.inventory_claims_service(name, inventory))
}

/// Whether this host has an outdated copy of the service's data: the previous run placed the
/// service here, but another host has since become its home.
pub fn has_outdated_data_copy(plan: &Plan<'_>, name: &str) -> bool {
    plan.previous.services.contains(name)
        && !plan.previous.copies.contains(name)
        && plan.home_elsewhere(name).is_some()
}

/// Whether another host runs an instance of the service that gets traffic or soon will.
pub(crate) fn has_healthy_remote_instance(plan: &Plan<'_>, name: &str) -> bool {
    let silent = &plan.cluster.homes.silent;
    plan.remote_data_copies(name).into_iter().any(|copy| {
        !copy.is_tombstone() && !copy.is_unhealthy() && !silent.contains(&copy.hostname)
    })
}

/// Records *forced copies*: stateful services that the user forced to run here while another host
/// also runs them. Traffic is balanced over both hosts.
///
/// Once this host becomes the service's home, the service is no longer recorded as a forced copy.
/// Otherwise this host would keep getting traffic if the data later moved to another host.
pub fn record_forced_copies(plan: &mut Plan<'_>) {
    let is_copy = |name: &&str| match plan.home_if_stateful(name) {
        Some(home) if home.host == plan.cluster.hostname => false,
        _ if plan.previous.copies.contains(*name) => true,
        _ => !has_outdated_data_copy(plan, name) && has_healthy_remote_instance(plan, name),
    };
    let copies = plan.local.iter().copied().filter(is_copy);
    plan.placement.copies = copies.map(str::to_owned).collect();
}

/// The services whose home becomes this host, each with the reason.
pub fn services_gaining_home<'a>(plan: &Plan<'a>) -> Vec<(&'a str, HomeReason)> {
    let added = plan.local.iter().copied().filter(|name| {
        !plan.previous.services.contains(*name) && !plan.placement.copies.contains(*name)
    });
    added
        .filter_map(|name| Some((name, reason_to_become_home(plan, name)?)))
        .collect()
}

fn reason_to_become_home(plan: &Plan<'_>, name: &str) -> Option<HomeReason> {
    let service = &plan.project.services[name];

    if !plan.is_announced_to_cluster(name) || service.stores_data_label_value() == Some(false) {
        return None;
    }
    find_data_on_other_hosts(plan, name)?;
    let is_lost = plan
        .home_if_stateful(name)
        .is_some_and(|home| !home.is_member)
        || plan.runs_elsewhere(name);
    let is_copied = has_files_in_data_mounts(plan, name)
        && !plan
            .placement
            .overridden
            .iter()
            .any(|id| id.has_code_and_subject(PreflightCheckCode::EmptyCopy, name));
    Some(match is_copied && !is_lost {
        true => HomeReason::Move,
        false => HomeReason::Restore,
    })
}
