//! Plans the steps that bring this host's containers to a new version. Does no I/O.
//!
//! If no service changes, a successful job runs again only if it has bind mounts, or if some
//! service's data has moved to another host. A container that exits on its own and is not a job is
//! started again in each run, as with `up`.

use std::collections::BTreeMap;

use api_types::Instance;
use catalog::{HomeReason, Timestamp};
use docker::ContainerState;

use super::{
    batches,
    changes::DeployChanges,
    version::{DeployStep, ProjectVersion, ReplacementStrategy, ServiceReplacement},
};
use crate::{
    options::DeployStageKind,
    project::{
        FILES_CHECKSUM_LABEL, LocalContainer, mount::DataPersistence, sections::UpdateOrder,
    },
};

impl<'a> ProjectVersion<'a> {
    /// Plans this host's steps. Also marks as outdated, in `changes`, the containers that must
    /// restart with a dependency.
    pub fn plan_steps(&self, changes: &mut DeployChanges) -> Vec<DeployStep<'a>> {
        self.mark_dependents_outdated(changes);
        let mut actions = BTreeMap::new();
        // The override file defines each lock container as a job. It starts together with the
        // user's job that it guards.
        let is_job = |name: &str| {
            (self.is_job(name) || self.project.is_job(name)) && self.replica_count(name) > 0
        };
        for name in self.services().filter(|name| !is_job(name)) {
            actions.insert(name, self.plan_service_steps(name, changes));
        }
        for name in self.services() {
            if let Some([DeployStep::Replace(replacements)]) = actions.get(name).cloned().as_deref()
            {
                for companion in &replacements[0].services[1..] {
                    actions.remove(companion);
                }
            }
        }
        let has_changes = actions
            .values()
            .flatten()
            .any(|step| !matches!(step, DeployStep::Check(_)));
        let jobs = Vec::from_iter(
            self.services()
                .filter(|name| self.is_job(name) && self.replica_count(name) > 0),
        );
        // A stage comes from `sidecar up`, which names only the jobs that have to run. So every job
        // of a stage is due.
        let are_due = has_changes
            || changes.stage.is_some()
            || jobs.iter().any(|job| self.must_run_job(job, changes));
        if are_due && !changes.options.no_jobs {
            actions.extend(
                jobs.into_iter()
                    .map(|job| (job, vec![DeployStep::Job(job)])),
            );
        }
        let (mut first, mut last) = self.orphan_steps(changes);
        let Some(stage) = &changes.stage else {
            return [first, batches::order_steps(self, changes, actions), last].concat();
        };
        for (name, steps) in &mut actions {
            self.restrict_to_stage(stage, name, steps);
        }
        let mut steps = batches::order_steps(self, changes, actions);
        steps.retain(|step| {
            stage.kind != DeployStageKind::Start || !matches!(step, DeployStep::Check(_))
        });
        self.restrict_orphan_steps(stage, &steps, &mut first, &mut last);
        [first, steps, last].concat()
    }

    /// Marks more containers as outdated. These are dependents with `restart: true`, which Compose
    /// restarts with their dependency, and services that must be replaced together with an outdated
    /// one (see `services_replaced_with`).
    fn mark_dependents_outdated(&self, changes: &mut DeployChanges) {
        let is_changed = |name: &'a str, changes: &DeployChanges| {
            self.containers_before_deploy(name)
                .any(|container| changes.outdated.contains(&container.id))
        };
        loop {
            let before = changes.outdated.len();
            for name in self
                .services()
                .filter(|name| self.runs_real_service(name) && !self.is_job(name))
            {
                let mut dependencies = self.service(name).depends_on.iter();
                let restarts = dependencies
                    .any(|(other, dependency)| dependency.restart && is_changed(other, changes));
                if restarts
                    || is_changed(name, changes)
                    || self.changed_ingress(name, changes).is_some()
                {
                    let services = self.services_replaced_with(name, changes);
                    // Mark the containers as outdated only if a dependency restarts the service, or
                    // if other services must be replaced together with it.
                    if restarts || services.len() > 1 {
                        let containers = services
                            .into_iter()
                            .flat_map(|name| self.containers_before_deploy(name));
                        changes
                            .outdated
                            .extend(containers.map(|container| container.id.clone()));
                    }
                }
            }
            if changes.outdated.len() == before {
                return;
            }
        }
    }

    /// Whether a job has to run even if no other service changes. It has to in either of these
    /// cases:
    ///
    /// - No up-to-date container of the job has succeeded since data last moved between hosts.
    /// - The job has bind mounts, whose files may have changed, and no label with a checksum of
    ///   those files that would reveal a change.
    fn must_run_job(&self, job: &'a str, changes: &DeployChanges) -> bool {
        let has_succeeded = |container: &LocalContainer| {
            container.has_succeeded()
                && !changes.outdated.contains(&container.id)
                && container.last_run >= self.last_data_move_time()
        };
        let mounts_files = self.runs_real_service(job)
            && self.service(job).label(FILES_CHECKSUM_LABEL).is_none()
            && self
                .service(job)
                .volumes
                .iter()
                .any(|mount| mount.is_bind());
        mounts_files || !self.containers_before_deploy(job).any(has_succeeded)
    }

    /// Returns the last time at which any of the project's data moved to another host. Jobs that
    /// ran before that time must run again, because the data may have come from an older backup.
    fn last_data_move_time(&self) -> Option<Timestamp> {
        let homes = self
            .plan
            .service_names()
            .filter_map(|name| self.plan.home_if_stateful(name));
        let changed = homes
            .filter(|home| !matches!(home.reason, HomeReason::FirstStart | HomeReason::Oldest));
        changed.filter_map(|home| home.since.parse().ok()).max()
    }

    fn plan_service_steps(&self, name: &'a str, changes: &DeployChanges) -> Vec<DeployStep<'a>> {
        let (containers, wanted) = (
            self.containers_before_deploy(name),
            self.replica_count(name),
        );
        let is_outdated = |container: &LocalContainer| changes.outdated.contains(&container.id);
        // Detect a service that has never worked, such as a failed migration that keeps restarting.
        // Its new container is allowed to exit, unlike one that replaces a working container.
        let never_worked = self.plan.project.may_run_to_completion(name)
            && changes
                .record
                .unfinished
                .get(name)
                .is_some_and(Vec::is_empty);
        // An unchanged worker that is between two batches needs no start: Docker restarts it.
        let is_active = |container: &LocalContainer| {
            container.is_up()
                || (container.is_running && !container.is_stand_in && !is_outdated(container))
        };
        let serving = containers
            .clone()
            .filter(|container| is_active(container) && !(never_worked && container.restarts > 0));
        let (old, current): (Vec<_>, Vec<_>) =
            serving.partition(|container| is_outdated(container));
        // An old stand-in container does not count: it has no calls to finish, and must not keep
        // running beside the real service.
        let has_old = old.iter().any(|container| !container.is_stand_in);
        let is_replaced = has_old
            || !changes.record.rollback_container_ids(name).is_empty()
            || changes.record.pending_addresses.contains_key(name);
        if wanted > 0 && self.runs_real_service(name) && is_replaced {
            return vec![DeployStep::Replace(vec![
                self.plan_replacement(name, changes),
            ])];
        }
        let mut steps = Vec::new();
        if has_old || containers.count() > wanted {
            let kept = if has_old { 0 } else { wanted };
            steps.push(DeployStep::Remove {
                service: name,
                kept,
            });
        }
        if current.len() < wanted {
            steps.push(DeployStep::Start(vec![name]));
        } else if wanted > 0
            && self.runs_real_service(name)
            && !current
                .iter()
                .all(|container| self.is_verified_and_healthy(container, changes))
        {
            steps.push(DeployStep::Check(vec![name]));
        }
        steps
    }

    /// Whether a container passed the checks of the deploy that created it, and was healthy or
    /// drained when this run began.
    fn is_verified_and_healthy(&self, container: &LocalContainer, changes: &DeployChanges) -> bool {
        let name = &container.service;
        let is_unchecked =
            changes.record.is_known_portless(name) && !self.has_user_health_check(container);
        let is_acceptable =
            |instance: &Instance| instance.is_alive() || instance.is_draining() || is_unchecked;
        let is_instance = self.is_announced_to_cluster(name) && container.has_labels;
        container.health.is_passing()
            && container.status == ContainerState::Running
            && !changes.record.unfinished.contains_key(name)
            && (!is_instance || self.catalog_instance(container).is_some_and(is_acceptable))
    }

    fn plan_replacement(&self, name: &'a str, changes: &DeployChanges) -> ServiceReplacement<'a> {
        let services = self.services_replaced_with(name, changes);
        let strategy = if self.changed_ingress(name, changes).is_some() {
            ReplacementStrategy::StopFirst("its published ports move to another container")
        } else if services.len() > 1 {
            ReplacementStrategy::StopFirst("other containers share its namespaces or volumes")
        } else {
            self.choose_strategy(name, changes)
        };
        ServiceReplacement { services, strategy }
    }

    fn choose_strategy(&self, name: &str, changes: &DeployChanges) -> ReplacementStrategy {
        let service = self.service(name);
        let old = self
            .containers_before_deploy(name)
            .filter(|container| container.is_up() && changes.outdated.contains(&container.id));
        let reason = match (
            service.update_order(),
            service.start_first_blocker(old.count()),
        ) {
            // Only Compose's own recreation passes an anonymous volume on to the new container.
            _ if self.is_stateful(name) && self.has_anonymous_volume(name) => "it is stateful",
            (UpdateOrder::StopFirst, _) => "its update_config has `order: stop-first`",
            (UpdateOrder::Unstated, _) if service.is_stateful() => "it is stateful",
            // Even with `SidecarData=false`, two servers must not write to one mount source.
            (UpdateOrder::Unstated, _)
                if self.plan.container_persistence(name) != DataPersistence::Stateless =>
            {
                "it has a writable mount"
            }
            (UpdateOrder::Unstated, _) if self.has_changed_mount(name) => {
                "a mounted file has changed while it ran; if that is not data, use :ro or `data: false`"
            }
            (_, Some(blocker)) => blocker,
            (UpdateOrder::StartFirst, None) => return ReplacementStrategy::StartFirst,
            _ if self.allows_direct_calls(name) => {
                "clients connect to it directly, so it must keep its IP address"
            }
            _ if !self.has_any_port(name, changes) => {
                "it has no port, and may be a scheduler that must not run twice"
            }
            // The ingress label implies `order: start-first`.
            _ if self.ingress_of(name).is_some() => return ReplacementStrategy::StartFirst,
            _ if changes.has_caching_callers(name) => {
                return ReplacementStrategy::ViaTemporary;
            }
            _ => return ReplacementStrategy::StartFirst,
        };
        ReplacementStrategy::StopFirst(reason)
    }

    fn has_changed_mount(&self, name: &str) -> bool {
        let mut mounts = self.service(name).volumes.iter();
        mounts.any(|mount| self.plan.project.has_changed_mount(name, mount))
    }

    /// Whether the Compose file declares a port for the service, or its process listens on one.
    /// `EXPOSE` is ignored, as it may be meant for another service with the same image.
    pub(super) fn has_any_port(&self, name: &str, changes: &DeployChanges) -> bool {
        let listens = |container: &LocalContainer| {
            !self
                .open_ports(container, changes.listeners.get(&container.id))
                .is_empty()
        };
        !self
            .plan
            .project
            .declared_and_implied_ports(name)
            .is_empty()
            || self.containers_before_deploy(name).any(listens)
    }

    /// Returns the service's ingress: the stand-in container that publishes its ports, or did so
    /// before this deploy.
    fn ingress_of(&self, name: &str) -> Option<&'a str> {
        let (ingress, _) = self
            .project
            .services
            .get_key_value(&self.plan.ingress_name(name))?;
        Some(ingress)
    }

    /// Returns the service's ingress (the stand-in that publishes its ports) if this deploy changes
    /// it. That is the case if the ingress takes over the published ports, hands them back, or is
    /// outdated. The service and its ingress are then rolled back together.
    fn changed_ingress(&self, name: &str, changes: &DeployChanges) -> Option<&'a str> {
        let ingress = self.ingress_of(name)?;
        let is_wanted = self.replica_count(ingress) > 0;
        let takes_ports = is_wanted
            && self
                .containers_before_deploy(name)
                .any(|container| !container.host_ports.is_empty());
        let goes = self
            .containers_before_deploy(ingress)
            .any(|container| !is_wanted || changes.outdated.contains(&container.id));
        (takes_ports || goes || changes.record.unfinished.contains_key(ingress)).then_some(ingress)
    }

    /// Returns the service, followed by its *companions*, which are replaced with it. These are the
    /// stand-in that publishes its ports, if that changes, and the services that share its
    /// namespaces or volumes, directly or indirectly.
    fn services_replaced_with(&self, name: &'a str, changes: &DeployChanges) -> Vec<&'a str> {
        let mut services = vec![name];
        services.extend(self.changed_ingress(name, changes));
        let is_running = |other: &&str| !self.is_job(other) && self.replica_count(other) > 0;
        while let Some(joiner) = self.services().filter(is_running).find(|other| {
            !services.contains(other)
                && services
                    .iter()
                    .any(|owner| self.project.joins_namespaces_of(other, owner))
        }) {
            services.push(joiner);
        }
        services
    }

    /// Returns two lists of steps for orphans (services no longer in the Compose file). The first
    /// list runs before all other steps, and stops the orphans whose port, name or data a renamed
    /// service may need. The second list runs after all other steps, and removes the orphans.
    fn orphan_steps(&self, changes: &DeployChanges) -> (Vec<DeployStep<'a>>, Vec<DeployStep<'a>>) {
        let (mut first, mut last) = (Vec::new(), Vec::new());
        for orphan in self
            .orphan_containers()
            .filter(|_| changes.options.remove_orphans)
        {
            let service = orphan.service.as_str();
            let removal = DeployStep::Remove { service, kept: 0 };
            if last.contains(&removal) {
                continue;
            }
            if self.is_orphan_name_needed(orphan)
                || orphan.has_fixed_port_or_address()
                || orphan.has_writable_mount
            {
                first.push(DeployStep::Retire(service));
            }
            last.push(removal);
        }
        (first, last)
    }

    pub(super) fn is_orphan_name_needed(&self, orphan: &LocalContainer) -> bool {
        let mut services = self.project.services.values();
        services.any(|service| service.container_name.as_ref() == Some(&orphan.name))
    }

    /// Returns the services that would run nowhere after this deploy: they now run only on this
    /// host, and the deploy removes them from it.
    pub fn services_losing_last_host(&self) -> Vec<&'a str> {
        let (plan, names) = (self.plan, self.plan.service_names());
        let is_abandoned = |name: &&'a str| {
            plan.previous.services.contains(*name)
                && !plan.local.contains(name)
                && self
                    .containers_before_deploy(name)
                    .any(|container| container.is_up() && !container.is_stand_in)
                && !plan.remote_instances(name).any(Instance::is_alive)
        };
        names.map(String::as_str).filter(is_abandoned).collect()
    }
}
