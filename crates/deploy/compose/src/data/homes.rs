//! The effect of a plan on the homes of data. Pure.
//!
//! The agents record a first start. The command moves a home only for a service that the user adds to this host. A repeated
//! placement never does, not even with `--force`: the deploy script of a returning host must not take the callers back.

use catalog::HomeReason;

use super::{local::has_files, remote::remote_data};
use crate::{plan::Plan, project::LocalContainer, rules::Code};

/// Whether this host was the home of a service before another one.
pub(crate) fn was_home(plan: &Plan<'_>, name: &str) -> bool {
    plan.home(name)
        .is_some_and(|home| home.former_hosts.contains(&plan.cluster.hostname))
}

/// Whether the callers on this host use the data of another one by now, or a user has decided that they shall. A home from a
/// first start is no such decision: the cluster did not know the data of plain Compose then.
pub fn has_handed_over(plan: &Plan<'_>, name: &str, container: Option<&LocalContainer>) -> bool {
    let Some(home) = plan
        .home_elsewhere(name)
        .filter(|_| !plan.previous.copies.contains(name))
    else {
        return false;
    };
    let is_decided = home.reason.is_explicit() || was_home(plan, name);
    match container {
        Some(plain) if plain.is_unmanaged() => is_decided && !plain.is_running,
        Some(_) => true,
        None => is_decided || plan.previous.services.contains(name),
    }
}

/// Whether this host was chosen for a service whose home is elsewhere by now.
pub fn has_outdated_copy(plan: &Plan<'_>, name: &str) -> bool {
    plan.previous.services.contains(name)
        && !plan.previous.copies.contains(name)
        && plan.home_elsewhere(name).is_some()
}

/// Whether another host runs a copy that has callers, or is about to get them.
pub(crate) fn has_working_copy(plan: &Plan<'_>, name: &str) -> bool {
    let silent = plan
        .cluster
        .homes
        .as_ref()
        .map_or(&[][..], |homes| &homes.silent);
    plan.other_copies(name)
        .into_iter()
        .any(|copy| !copy.is_gone() && !copy.is_unhealthy() && !silent.contains(&copy.hostname))
}

/// Notes the services that the user has forced beside a working copy. Their callers are balanced over both. Such a copy
/// stops being one when its host becomes the home, or a later move would leave it its callers.
pub fn accept_copies(plan: &mut Plan<'_>) {
    let is_copy = |name: &&str| match plan.home(name) {
        Some(home) if home.host == plan.cluster.hostname => false,
        _ if plan.previous.copies.contains(*name) => true,
        _ => !has_outdated_copy(plan, name) && has_working_copy(plan, name),
    };
    let copies = plan.local.iter().copied().filter(is_copy);
    plan.placement.copies = copies.map(str::to_owned).collect();
}

/// The services whose home becomes this host, each with the reason.
pub fn new_homes<'a>(plan: &Plan<'a>) -> Vec<(&'a str, HomeReason)> {
    let added = plan.local.iter().copied().filter(|name| {
        !plan.previous.services.contains(*name) && !plan.placement.copies.contains(*name)
    });
    added
        .filter_map(|name| Some((name, reason_to_move(plan, name)?)))
        .collect()
}

fn reason_to_move(plan: &Plan<'_>, name: &str) -> Option<HomeReason> {
    let service = &plan.project.services[name];
    // An agent of an earlier version records no home.
    plan.cluster.homes.as_ref()?;
    if !plan.is_announced(name) || service.data_label() == Some(false) {
        return None;
    }
    remote_data(plan, name)?;
    let is_lost = plan.home(name).is_some_and(|home| !home.is_member) || plan.runs_elsewhere(name);
    let is_copied = has_files(plan, name)
        && !plan
            .placement
            .overridden
            .iter()
            .any(|id| id.is(Code::EmptyCopy, name));
    Some(match is_copied && !is_lost {
        true => HomeReason::Move,
        false => HomeReason::Restore,
    })
}
