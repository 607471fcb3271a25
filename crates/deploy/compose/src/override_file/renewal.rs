//! Decides the image and grace period of stand-ins, and when to replace them. Does no I/O.
//!
//! Replacing a stand-in closes its connections and may change its IP address. So one with an older
//! binary or too short a grace period is kept until the user asks, or until it fails.

use std::time::Duration;

use crate::{daemon::image, deploy::settings::grace_period, plan::Plan, project::LocalContainer};

/// Time added to a stand-in's grace period, so that it can still exit cleanly after its last caller
/// has stopped.
const GRACE_PERIOD_MARGIN: Duration = Duration::from_secs(5);
/// How long a container must run before Docker considers its restart successful.
const RESTART_SUCCESS_UPTIME: Duration = Duration::from_secs(10);

/// Marks outdated stand-ins for recreation. If `is_requested` is true, it marks all of them.
/// Otherwise it marks only those that have failed, for example because their image is damaged.
pub fn mark_outdated_stand_ins(plan: &mut Plan<'_>, is_requested: bool) {
    for stand_in in outdated_stand_ins(plan) {
        if is_requested || has_stand_in_failed(plan, stand_in) {
            plan.recreated.insert(&stand_in.service, None);
        }
    }
}

/// Returns the outdated stand-ins and job lock containers that the plan does not recreate. A
/// container is outdated if it has an older binary, or if its grace period is so short that Docker
/// would kill it before its callers on shutdown.
pub fn outdated_stand_ins<'a>(plan: &Plan<'a>) -> Vec<&'a LocalContainer> {
    let needed = new_grace_period(plan);
    let is_outdated = |container: &&LocalContainer| {
        let name = &container.service;
        container.is_stand_in
            && (has_outdated_image(plan, name)
                || stand_in_grace_period(plan, name).is_some_and(|period| period < needed))
    };
    plan.containers.iter().filter(is_outdated).collect()
}

/// Returns the image name for a stand-in. If the plan keeps the stand-in's existing container, this
/// is that container's image, even if it is from an older sidecar version.
pub(crate) fn stand_in_image<'a>(plan: &Plan<'a>, name: &str) -> &'a str {
    let kept = plan
        .container_kept_by_plan(name)
        .and_then(|container| container.image.as_deref());
    kept.unwrap_or(image::STAND_IN_IMAGE)
}

/// Whether any stand-in keeps an image of an older version. If so, no container may be using the
/// current stand-in image, and an image prune could delete it.
pub fn any_keeps_older_image(plan: &Plan<'_>) -> bool {
    let mut containers = plan.containers.iter();
    containers.any(|one| one.is_stand_in && has_outdated_image(plan, &one.service))
}

pub(crate) fn has_outdated_image(plan: &Plan<'_>, name: &str) -> bool {
    stand_in_image(plan, name) != image::STAND_IN_IMAGE
}

/// The `stop_grace_period` of a stand-in.
pub(crate) fn stand_in_grace_period(plan: &Plan<'_>, name: &str) -> Option<Duration> {
    match plan.container_kept_by_plan(name) {
        // A stand-in with an older image has no `stop_grace_period`, so Docker's default applies.
        Some(_) if has_outdated_image(plan, name) => None,
        Some(container) => container.stop_timeout,
        None => Some(new_grace_period(plan)),
    }
}

/// Whether a stand-in container has exited with an error or is in a restart loop. A container in a
/// restart loop may be up at this moment, with no exit code.
fn has_stand_in_failed(plan: &Plan<'_>, container: &LocalContainer) -> bool {
    if !container.is_up() {
        return container.exit_code != 0;
    }
    let times = plan.project.scan.at.zip(container.last_run);
    container.restarts > 0
        && times.is_some_and(|(now, start)| now.since(start) < RESTART_SUCCESS_UPTIME)
}

/// Returns the `stop_grace_period` for new stand-ins: the longest grace period of any service in
/// the project, plus a margin. Remote services count too, since any of them may move to this host.
/// The value is rounded down to whole seconds, as Docker stores it.
fn new_grace_period(plan: &Plan<'_>) -> Duration {
    let periods = plan
        .project
        .services
        .values()
        .map(|service| grace_period(Some(service), plan.cluster.daemon));
    Duration::from_secs(periods.max().unwrap_or_default().as_secs()) + GRACE_PERIOD_MARGIN
}
