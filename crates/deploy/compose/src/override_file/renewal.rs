//! The program and the grace period of stand-ins. Pure.
//!
//! A new stand-in ends the connections of the old one, and may get another address. So one with an earlier program or too short
//! a grace period stays until the user asks, or until it has failed.

use std::time::Duration;

use crate::{
    engine::image,
    plan::Plan,
    project::{ComposeService, LocalContainer},
};

/// Time for a stand-in to end after its last caller.
const GRACE_MARGIN: Duration = Duration::from_secs(5);
/// Time for which a container has to run before Docker takes its restart for a success.
const RESTART_TRIAL: Duration = Duration::from_secs(10);

/// Has `up` replace the outdated stand-ins: all if that `is_asked`, or else those that have failed, as with a damaged image.
pub fn renew_stand_ins(plan: &mut Plan<'_>, is_asked: bool) {
    for stand_in in outdated_stand_ins(plan) {
        if is_asked || has_failed(plan, stand_in) {
            plan.recreated.insert(&stand_in.service, None);
        }
    }
}

/// The lasting stand-ins and lock containers that have an earlier program, or that the engine would kill before a caller.
pub fn outdated_stand_ins<'a>(plan: &Plan<'a>) -> Vec<&'a LocalContainer> {
    let needed = new_grace_period(plan);
    let is_outdated = |container: &&LocalContainer| {
        let name = &container.service;
        container.is_stand_in
            && (has_earlier_program(plan, name)
                || grace_period_of(plan, name).is_some_and(|period| period < needed))
    };
    plan.containers.iter().filter(is_outdated).collect()
}

/// The image of a stand-in. A lasting one keeps that of an earlier version.
pub(crate) fn image_of<'a>(plan: &Plan<'a>, name: &str) -> &'a str {
    let kept = plan
        .lasting(name)
        .and_then(|container| container.image.as_deref());
    kept.unwrap_or(image::NAME)
}

/// Whether a stand-in keeps the image of an earlier version. Then no container may protect the present one from a prune.
pub fn keeps_earlier_image(plan: &Plan<'_>) -> bool {
    let mut containers = plan.containers.iter();
    containers.any(|one| one.is_stand_in && has_earlier_program(plan, &one.service))
}

pub(crate) fn has_earlier_program(plan: &Plan<'_>, name: &str) -> bool {
    image_of(plan, name) != image::NAME
}

/// The `stop_grace_period` of a stand-in.
pub(crate) fn grace_period_of(plan: &Plan<'_>, name: &str) -> Option<Duration> {
    match plan.lasting(name) {
        // Its value could only be a default of the engine.
        Some(_) if has_earlier_program(plan, name) => None,
        Some(container) => container.stop_timeout,
        None => Some(new_grace_period(plan)),
    }
}

/// A container in a restart loop is up for moments, in which it has no exit code.
fn has_failed(plan: &Plan<'_>, container: &LocalContainer) -> bool {
    if !container.is_up() {
        return container.exit_code != 0;
    }
    let times = plan.project.scan.at.zip(container.last_run);
    container.restarts > 0 && times.is_some_and(|(now, start)| now.since(start) < RESTART_TRIAL)
}

/// It covers all services, since any may move to this host. The engine stores whole seconds.
fn new_grace_period(plan: &Plan<'_>) -> Duration {
    let periods = plan
        .project
        .services
        .values()
        .map(ComposeService::grace_period);
    Duration::from_secs(periods.max().unwrap_or_default().as_secs()) + GRACE_MARGIN
}
