//! The program and the grace period of stand-ins. Pure.
//!
//! A new stand-in ends the connections of the old one, and may get another address. So one with an earlier program or too short
//! a grace period stays until the user asks, or until it has failed.

use std::time::Duration;

use crate::{
    engine::image,
    plan::Plan,
    project::{ComposeService, container::LocalContainer},
};

/// Time for a stand-in to end after its last caller.
const GRACE_MARGIN: Duration = Duration::from_secs(5);
/// Time for which a container has to run before Docker takes its restart for a success.
const RESTART_TRIAL: Duration = Duration::from_secs(10);

impl<'a> Plan<'a> {
    /// Has `up` replace the outdated stand-ins: all if that `is_asked`, or else those that have failed, as with a damaged image.
    pub fn renew_stand_ins(&mut self, is_asked: bool) {
        for stand_in in self.outdated_stand_ins() {
            if is_asked || self.has_failed(stand_in) {
                self.recreated.insert(&stand_in.service, None);
            }
        }
    }

    /// The lasting stand-ins and lock containers that have an earlier program, or that the engine would kill before a caller.
    pub fn outdated_stand_ins(&self) -> Vec<&'a LocalContainer> {
        let needed = self.new_grace_period();
        let is_outdated = |container: &&LocalContainer| {
            let name = &container.service;
            container.is_stand_in
                && (self.has_earlier_program(name)
                    || self
                        .grace_period_of(name)
                        .is_some_and(|period| period < needed))
        };
        self.containers.iter().filter(is_outdated).collect()
    }

    /// The image of a stand-in. A lasting one keeps that of an earlier version.
    pub(crate) fn image_of(&self, name: &str) -> &'a str {
        let kept = self
            .lasting(name)
            .and_then(|container| container.image.as_deref());
        kept.unwrap_or(image::NAME)
    }

    /// Whether a stand-in keeps the image of an earlier version. Then no container may protect the present one from a prune.
    pub fn keeps_earlier_image(&self) -> bool {
        let mut containers = self.containers.iter();
        containers.any(|one| one.is_stand_in && self.has_earlier_program(&one.service))
    }

    pub(crate) fn has_earlier_program(&self, name: &str) -> bool {
        self.image_of(name) != image::NAME
    }

    /// The `stop_grace_period` of a stand-in.
    pub(crate) fn grace_period_of(&self, name: &str) -> Option<Duration> {
        match self.lasting(name) {
            // Its value could only be a default of the engine.
            Some(_) if self.has_earlier_program(name) => None,
            Some(container) => container.stop_timeout,
            None => Some(self.new_grace_period()),
        }
    }

    /// A container in a restart loop is up for moments, in which it has no exit code.
    fn has_failed(&self, container: &LocalContainer) -> bool {
        if !container.is_up() {
            return container.exit_code != 0;
        }
        let times = self.project.scan.at.zip(container.last_run);
        container.restarts > 0 && times.is_some_and(|(now, start)| now.since(start) < RESTART_TRIAL)
    }

    /// It covers all services, since any may move to this host. The engine stores whole seconds.
    fn new_grace_period(&self) -> Duration {
        let periods = self
            .project
            .services
            .values()
            .map(ComposeService::grace_period);
        Duration::from_secs(periods.max().unwrap_or_default().as_secs()) + GRACE_MARGIN
    }
}
