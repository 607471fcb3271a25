//! A release as this host sees it, and the kinds of steps that lead to it. Pure.

use std::time::Duration;

use discovery::docker::project::STAND_IN;
use documents::{Instance, Transport};

use super::settings::GRACE_PERIOD;
use crate::{
    plan::Plan,
    project::{ComposeService, Project, container::LocalContainer},
};

/// The project as it is to run on this host.
#[derive(Debug, Clone, Copy)]
pub struct Release<'a> {
    pub plan: &'a Plan<'a>,
    /// The project with the override file.
    pub project: &'a Project,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<'a> {
    /// Starts containers that replace none that serves.
    Start(Vec<&'a str>),
    /// Waits until services are healthy.
    Check(Vec<&'a str>),
    /// Runs a job to its end.
    Job(&'a str),
    /// Starts the new containers of a service beside the old ones, and then removes those.
    StartFirst(&'a str),
    /// Stops the old containers of a service and of those that join it, and then starts the new ones.
    StopFirst {
        services: Vec<&'a str>,
        reason: &'static str,
    },
    /// Stops the containers of a service that the project no longer has. They stay until the end, to be able to return.
    Stop(&'a str),
    /// Removes the containers of a service, apart from so many current ones.
    Remove { service: &'a str, kept: usize },
}

impl<'a> Release<'a> {
    /// The services that `up` acts on, including those for which it leaves no container.
    pub fn services(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let (plan, all) = (self.plan, self.project.services.iter());
        let is_switched_on = move |name: &str| {
            let own = plan.project.services.get(name);
            plan.is_here(name) && own.is_some_and(|own| own.is_switched_on)
                || plan.choice.kept_tools.contains(name)
        };
        let active =
            all.filter(move |(name, service)| service.profiles.is_empty() || is_switched_on(name));
        active.map(|(name, _)| name.as_str())
    }

    pub fn service(&self, name: &str) -> &'a ComposeService {
        &self.project.services[name]
    }

    pub fn replicas(&self, name: &str) -> usize {
        self.service(name).replicas()
    }

    /// Whether a service runs its own program here, and is no stand-in or lock.
    pub fn is_local(&self, name: &str) -> bool {
        self.service(name).label(STAND_IN).is_none()
    }

    /// Whether a service is a job of the user.
    pub fn is_job(&self, name: &str) -> bool {
        self.plan.project.is_job(name)
    }

    /// The service that waits for the lock of a job.
    pub fn lock_of(&self, job: &str) -> Option<String> {
        self.plan.takes_lock(job).then(|| self.plan.lock_of(job))
    }

    /// Whether the containers of a service become instances.
    pub fn is_announced(&self, name: &str) -> bool {
        !self.service(name).is_hidden()
    }

    /// Whether a service may end with success, as one that fills a bucket does.
    pub fn may_end(&self, name: &str) -> bool {
        !self.service(name).runs_forever() && self.plan.project.ports(name).is_empty()
    }

    /// Whether a new version may have changed data that an earlier one would then read.
    pub fn has_data(&self, name: &str) -> bool {
        let own = &self.plan.project.services[name];
        own.data_label()
            .unwrap_or_else(|| own.shows_data() || self.has_anonymous_volume(name))
    }

    /// The containers of services that the project no longer has.
    pub fn orphans(&self) -> impl Iterator<Item = &'a LocalContainer> + use<'a> {
        let (project, containers) = (self.project, self.plan.containers.iter());
        containers.filter(move |container| !project.services.contains_key(&container.service))
    }

    /// Name of a service in the cluster. The project may no longer have it.
    pub fn qualified(&self, name: &str) -> String {
        self.plan.project.qualified(name)
    }

    /// Time that the open calls of a service may take.
    pub fn grace_period(&self, name: &str) -> Duration {
        let service = self.project.services.get(name);
        service.map_or(GRACE_PERIOD, ComposeService::grace_period)
    }

    /// Whether an old container of a service listens at a port that nothing declares.
    pub fn had_observed_port(&self, name: &str) -> bool {
        let instances = self
            .containers(name)
            .filter_map(|container| self.instance(container));
        instances
            .flat_map(Instance::named_ports)
            .any(|port| port.observed && port.kind == Transport::Tcp)
    }

    /// The containers of a service at the beginning of the run.
    pub(super) fn containers<'name>(
        &self,
        name: &'name str,
    ) -> impl Iterator<Item = &'a LocalContainer> + Clone + use<'a, 'name> {
        let all = self.plan.containers.iter();
        all.filter(move |container| container.service == name)
    }

    /// The instance that a container was at the beginning of the run.
    pub fn instance(&self, container: &LocalContainer) -> Option<&'a Instance> {
        let mut instances = self.plan.cluster.instances.iter();
        instances.find(|instance| instance.id == container.id && !instance.is_gone())
    }

    pub(super) fn has_anonymous_volume(&self, name: &str) -> bool {
        self.containers(name)
            .any(|container| container.anonymous_volume.is_some())
    }
}
