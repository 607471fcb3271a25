//! The steps that bring the containers of this host to a release. Pure.
//!
//! If no service changes, a job that has succeeded runs again only if it mounts files of the host. A container that ends by
//! itself and is no job starts again in each run, as with `up`.

use std::collections::{BTreeMap, BTreeSet};

use documents::Instance;

use super::{
    order,
    release::{Release, Step},
};
use crate::project::{container::LocalContainer, sections::Order};

/// The difference between the containers and the release.
#[derive(Debug, Default)]
pub struct Changes {
    /// IDs of the containers that are to be replaced.
    pub outdated: BTreeSet<String>,
    /// Services with a snapshot: a killed run was replacing them.
    pub unfinished: BTreeSet<String>,
    /// Whether the containers of services that the project no longer has are removed.
    pub removes_orphans: bool,
}

impl<'a> Release<'a> {
    /// Decides the steps. Adds the containers to `changes` that have to restart with a dependency.
    pub fn steps(&self, changes: &mut Changes) -> Vec<Step<'a>> {
        self.add_dependents(changes);
        let mut actions = BTreeMap::new();
        // A lock container is a job of the override file, and starts with the user's.
        let is_job = |name: &str| {
            (self.is_job(name) || self.project.is_job(name)) && self.replicas(name) > 0
        };
        for name in self.services().filter(|name| !is_job(name)) {
            actions.insert(name, self.steps_of(name, changes));
        }
        // The step of a service covers those that join it.
        for step in Vec::from_iter(actions.values().flatten().cloned()) {
            if let Step::StopFirst { services, .. } = step {
                for joiner in &services[1..] {
                    actions.insert(joiner, Vec::new());
                }
            }
        }
        let has_changes = actions
            .values()
            .flatten()
            .any(|step| !matches!(step, Step::Check(_)));
        let jobs = Vec::from_iter(
            self.services()
                .filter(|name| self.is_job(name) && self.replicas(name) > 0),
        );
        if has_changes || jobs.iter().any(|job| self.is_due(job, changes)) {
            actions.extend(jobs.into_iter().map(|job| (job, vec![Step::Job(job)])));
        }
        let (first, last) = self.orphan_removals(changes);
        [first, order::arrange(self, actions), last].concat()
    }

    /// Compose restarts a service with a dependency that has `restart: true`.
    fn add_dependents(&self, changes: &mut Changes) {
        let is_changed = |name: &'a str, changes: &Changes| {
            self.containers(name)
                .any(|container| changes.outdated.contains(&container.id))
        };
        loop {
            let before = changes.outdated.len();
            for name in self
                .services()
                .filter(|name| self.is_local(name) && !self.is_job(name))
            {
                let mut dependencies = self.service(name).depends_on.iter();
                if dependencies
                    .any(|(other, dependency)| dependency.restart && is_changed(other, changes))
                {
                    changes
                        .outdated
                        .extend(self.containers(name).map(|container| container.id.clone()));
                }
            }
            if changes.outdated.len() == before {
                return;
            }
        }
    }

    /// Whether a job has to run although no other service changes. The files that it mounts may have changed unseen.
    fn is_due(&self, job: &'a str, changes: &Changes) -> bool {
        let has_succeeded = |container: &LocalContainer| {
            container.has_succeeded() && !changes.outdated.contains(&container.id)
        };
        let mounts_files = self.is_local(job)
            && self
                .service(job)
                .volumes
                .iter()
                .any(|mount| mount.is_bind());
        mounts_files || !self.containers(job).any(has_succeeded)
    }

    fn steps_of(&self, name: &'a str, changes: &Changes) -> Vec<Step<'a>> {
        let (containers, wanted) = (self.containers(name), self.replicas(name));
        let is_outdated = |container: &LocalContainer| changes.outdated.contains(&container.id);
        let serving = containers.clone().filter(|container| container.is_up());
        let (old, current): (Vec<_>, Vec<_>) =
            serving.partition(|container| is_outdated(container));
        // A stand-in has no calls to finish, and must not stay beside its service.
        let has_old = old.iter().any(|container| !container.is_stand_in);
        let is_replaced = has_old || changes.unfinished.contains(name);
        if wanted > 0 && self.is_local(name) && is_replaced {
            return vec![self.replacement(name, changes)];
        }
        let mut steps = Vec::new();
        if has_old || containers.count() > wanted {
            let kept = if has_old { 0 } else { wanted };
            steps.push(Step::Remove {
                service: name,
                kept,
            });
        }
        if current.len() < wanted {
            steps.push(Step::Start(vec![name]));
        } else if wanted > 0
            && self.is_local(name)
            && !current
                .iter()
                .all(|container| self.is_well(name, container))
        {
            steps.push(Step::Check(vec![name]));
        }
        steps
    }

    /// Whether a container was healthy or drained at the beginning of the run.
    pub fn is_well(&self, name: &str, container: &LocalContainer) -> bool {
        let is_in_order = |instance: &Instance| instance.is_alive() || instance.is_draining();
        let is_instance = self.is_announced(name) && container.has_labels;
        container.is_up()
            && container.health.is_good()
            && (!is_instance || self.instance(container).is_some_and(is_in_order))
    }

    fn replacement(&self, name: &'a str, changes: &Changes) -> Step<'a> {
        let (service, services) = (self.service(name), self.with_joiners(name));
        let reason = match service.order() {
            _ if services.len() > 1 => Some("other containers join it"),
            _ if changes.unfinished.contains(name) => Some("an earlier run has begun that"),
            // Only Compose's own replacement passes such a volume on.
            _ if self.has_data(name) && self.has_anonymous_volume(name) => Some("it has data"),
            Order::StartFirst => service.obstacle(),
            Order::StopFirst => Some("its update_config says so"),
            Order::Unstated if self.plan.has_data_here(name) => Some("it has data"),
            Order::Unstated => service.obstacle().or_else(|| {
                (!self.has_port(name)).then_some("it has no port, and may be a scheduler")
            }),
        };
        match reason {
            Some(reason) => Step::StopFirst { services, reason },
            None => Step::StartFirst(name),
        }
    }

    /// A worker has the ports that the image of its sibling exposes, and listens at none.
    pub fn has_port(&self, name: &str) -> bool {
        let project = self.plan.project;
        let exposes_ports = self
            .containers(name)
            .any(|container| container.exposes_ports);
        !project.ports(name).is_empty()
            || self.had_observed_port(name)
            || (exposes_ports && !project.is_other_command(name))
    }

    /// A service, and after it the others that join it, directly or not.
    fn with_joiners(&self, name: &'a str) -> Vec<&'a str> {
        let mut services = vec![name];
        let is_running = |other: &&str| !self.is_job(other) && self.replicas(other) > 0;
        while let Some(joiner) = self.services().filter(is_running).find(|other| {
            !services.contains(other)
                && services
                    .iter()
                    .any(|owner| self.project.joins(other, owner))
        }) {
            services.push(joiner);
        }
        services
    }

    /// The steps before all others, and those after them. A renamed service needs the port or the data of its orphan.
    fn orphan_removals(&self, changes: &Changes) -> (Vec<Step<'a>>, Vec<Step<'a>>) {
        let (mut first, mut last) = (Vec::new(), Vec::new());
        for orphan in self.orphans().filter(|_| changes.removes_orphans) {
            let service = orphan.service.as_str();
            let removal = Step::Remove { service, kept: 0 };
            if last.contains(&removal) {
                continue;
            }
            let mut names = self
                .project
                .services
                .values()
                .map(|service| &service.container_name);
            if names.any(|name| name.as_ref() == Some(&orphan.name)) {
                first.push(removal);
                continue;
            }
            if orphan.has_fixed_place || orphan.has_writable_mount {
                first.push(Step::Stop(service));
            }
            last.push(removal);
        }
        (first, last)
    }

    /// The services that run here and on no other host, and that the new choice leaves out.
    pub fn abandoned(&self) -> Vec<&'a str> {
        let (plan, names) = (self.plan, self.plan.project.services.keys());
        let is_abandoned = |name: &&'a str| {
            plan.previous.services.contains(*name)
                && !plan.local.contains(name)
                && self
                    .containers(name)
                    .any(|container| container.is_up() && !container.is_stand_in)
                && !plan.elsewhere(name).any(Instance::is_alive)
        };
        names.map(String::as_str).filter(is_abandoned).collect()
    }
}
