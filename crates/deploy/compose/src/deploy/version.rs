//! Describes the version of a project that this host is to run, and the kinds of steps that
//! deploy it. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use api_types::{Instance, Transport};
use catalog::Protocol;
use discovery::docker::project::STAND_IN_LABEL;
use docker::HealthState;
use sys::text::{format_list, pluralize};

use super::{
    changes::DeployChanges,
    ports::{self, Ports},
    record::StateForNextDeploy,
    settings::grace_period,
};
use crate::{
    output::{self, StopFirstNotice},
    plan::Plan,
    project::{
        ComposeService, LocalContainer, Project, hooks::ServiceHooks, mount::DataPersistence,
    },
};

/// The version of a project that this host is to run.
#[derive(Debug, Clone, Copy)]
pub struct ProjectVersion<'a> {
    pub plan: &'a Plan<'a>,
    /// The project as Compose reads it with sidecar's override file applied.
    pub project: &'a Project,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeployStep<'a> {
    /// Starts the containers of services that have no running container to replace.
    Start(Vec<&'a str>),
    /// Waits until services are healthy.
    Check(Vec<&'a str>),
    /// Runs a job to completion.
    Job(&'a str),
    /// Replaces services that do not depend on each other, all at once.
    Replace(Vec<ServiceReplacement<'a>>),
    /// Stops the containers of a service that was removed from the project. A rollback can still
    /// restore them until the deploy ends.
    Retire(&'a str),
    /// Removes a service's containers, except for `kept` up-to-date ones.
    Remove { service: &'a str, kept: usize },
}

impl<'a> DeployStep<'a> {
    pub fn services(&self) -> Vec<&'a str> {
        match self {
            Self::Start(services) | Self::Check(services) => services.clone(),
            Self::Job(service) | Self::Retire(service) | Self::Remove { service, .. } => {
                vec![service]
            }
            Self::Replace(together) => together
                .iter()
                .flat_map(|one| one.services.clone())
                .collect(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceReplacement<'a> {
    /// The service, followed by the services that must be replaced together with it.
    pub services: Vec<&'a str>,
    pub strategy: ReplacementStrategy,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplacementStrategy {
    /// The new containers start beside the old ones.
    StartFirst,
    /// Temporary containers start beside the old ones. They serve until the permanent containers
    /// have taken over the old IP addresses. Callers that resolve the name each time see no outage,
    /// and callers that cached an old address can connect again afterwards.
    ViaTemporary,
    /// The old containers stop before the new ones start. The string gives the reason why this is
    /// necessary.
    StopFirst(&'static str),
}

/// Lists the services of these containers, for use in a message.
pub fn format_service_names(containers: &[LocalContainer]) -> String {
    let services: BTreeSet<_> = containers
        .iter()
        .map(|container| container.service.as_str())
        .collect();
    format_list(services)
}

/// Like [`ProjectVersion::progress_label`], for a step on these containers.
pub(super) fn containers_label(containers: &[LocalContainer]) -> String {
    let services = |are_stand_ins| {
        let own = containers
            .iter()
            .filter(|container| container.is_stand_in == are_stand_ins);
        Vec::from_iter(BTreeSet::from_iter(
            own.map(|container| container.service.as_str()),
        ))
    };
    format_progress_label(&services(false), services(true).len())
}

fn format_progress_label(services: &[&str], stand_ins: usize) -> String {
    let mut names = Vec::from_iter(services.iter().map(ToString::to_string));
    names.extend((stand_ins > 0).then(|| pluralize(stand_ins, output::STAND_IN_NOUN)));
    names.join(", ")
}

pub(super) fn format_container_names(containers: &[LocalContainer]) -> String {
    format_list(containers.iter().map(|container| &container.name))
}

impl<'a> ProjectVersion<'a> {
    /// The services that `docker compose up` acts on, including those that are scaled to zero.
    pub fn services(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let (plan, all) = (self.plan, self.project.services.iter());
        let is_switched_on = move |name: &str| {
            let own = plan.project.services.get(name);
            plan.runs_here(name) && own.is_some_and(|own| own.is_switched_on)
                || plan.placement.kept_tools.contains(name)
        };
        let active =
            all.filter(move |(name, service)| service.profiles.is_empty() || is_switched_on(name));
        active.map(|(name, _)| name.as_str())
    }

    pub fn service(&self, name: &str) -> &'a ComposeService {
        &self.project.services[name]
    }

    pub fn replica_count(&self, name: &str) -> usize {
        self.service(name).replicas()
    }

    /// Whether the service itself runs on this host. Returns `false` for the containers that
    /// sidecar adds: stand-ins, and helpers that acquire a lock for a job.
    pub fn runs_real_service(&self, name: &str) -> bool {
        self.service(name).label(STAND_IN_LABEL).is_none()
    }

    /// Whether a service is a user-defined job.
    pub fn is_job(&self, name: &str) -> bool {
        self.plan.project.is_job(name)
    }

    /// Returns the name of the helper service that acquires a job's lock before the job starts;
    /// `None` if the job needs no lock. A job is a service that runs to completion.
    pub fn job_lock_helper_name(&self, job: &str) -> Option<String> {
        self.plan
            .is_job_needing_lock(job)
            .then(|| self.plan.job_lock_helper_name(job))
    }

    /// Whether the service's containers are announced to the cluster as instances.
    pub fn is_announced_to_cluster(&self, name: &str) -> bool {
        self.project
            .services
            .get(name)
            .is_some_and(|service| !service.is_hidden_from_discovery())
    }

    /// Whether the `SidecarDirect` label lets the project's containers call the service without a
    /// stand-in. Returns `true` if that applies to either the old or the new version.
    pub(super) fn allows_direct_calls(&self, name: &str) -> bool {
        self.plan.is_local_and_direct(name) || self.plan.container_has_direct_label(name)
    }

    /// Whether the deploy records the service's IP addresses, so that the next deploy knows them
    /// even if the service is down then.
    pub(super) fn should_record_ips(&self, name: &str) -> bool {
        self.allows_direct_calls(name) || (self.plan.local.contains(name) && !self.is_job(name))
    }

    /// Whether the service keeps data. This matters for a rollback, since the new version may
    /// already have changed that data.
    pub(super) fn is_stateful(&self, name: &str) -> bool {
        match self.plan.project.services.get(name) {
            Some(own) => {
                own.data_persistence(self.has_anonymous_volume(name)) == DataPersistence::Stateful
            }
            None => self
                .containers_before_deploy(name)
                .any(|container| container.has_writable_mount),
        }
    }

    /// Whether the old containers of these services may be restored after new ones have run.
    pub(super) fn can_roll_back(&self, services: &[&str]) -> bool {
        services.iter().all(|name| {
            !self.is_stateful(name)
                || self
                    .project
                    .services
                    .get(*name)
                    .is_some_and(ComposeService::rolls_back_on_failure)
        })
    }

    /// Lists services for a progress line. Stand-ins are counted rather than named.
    pub fn progress_label(&self, services: &[&str]) -> String {
        let local = Vec::from_iter(
            services
                .iter()
                .copied()
                .filter(|name| self.runs_real_service(name)),
        );
        format_progress_label(&local, services.len() - local.len())
    }

    /// Returns the services whose old containers stop before the new ones start in these steps.
    pub fn stop_first_services(&self, steps: &[DeployStep<'_>]) -> Vec<StopFirstNotice> {
        let replacements = steps.iter().flat_map(|step| match step {
            DeployStep::Replace(together) => &together[..],
            _ => &[],
        });
        replacements
            .filter_map(|replacement| self.stop_first_notice(replacement))
            .collect()
    }

    pub(super) fn stop_first_notice(
        &self,
        replacement: &ServiceReplacement<'_>,
    ) -> Option<StopFirstNotice> {
        let ReplacementStrategy::StopFirst(reason) = replacement.strategy else {
            return None;
        };
        let (name, mut reason) = (replacement.services[0], reason.to_owned());
        if self.service(name).ports_allow_one_replica() && self.plan.can_have_ingress(name) {
            let setting = self.plan.fix_advice_wording().ingress_setting_hint();
            reason += &format!("; {setting} would keep its published ports open");
        }
        Some(StopFirstNotice {
            service: name.to_owned(),
            reason,
        })
    }

    /// The containers of services that the project no longer has.
    pub fn orphan_containers(&self) -> impl Iterator<Item = &'a LocalContainer> + use<'a> {
        let (project, containers) = (self.project, self.plan.containers.iter());
        containers.filter(move |container| !project.services.contains_key(&container.service))
    }

    /// Returns the cluster-wide name of a service, even one that was removed from the project.
    pub fn qualified_name(&self, name: &str) -> String {
        self.plan.project.cluster_wide_name(name)
    }

    /// Returns how long the open calls to a container of this service may take to finish before it
    /// is stopped.
    pub fn drain_grace_period(&self, name: &str) -> Duration {
        grace_period(self.project.services.get(name), self.plan.cluster.daemon)
    }

    /// Returns the hooks for a container of this service. As in Compose, `pre_stop` is that of the
    /// new version. `post_start` is the container's own, if the deploy that created it has recorded that.
    pub(super) fn hooks_of(
        &self,
        name: &str,
        container: Option<&LocalContainer>,
        record: &StateForNextDeploy,
    ) -> ServiceHooks {
        let service = self.plan.project.services.get(name);
        let service = service.filter(|_| !container.is_some_and(|container| container.is_stand_in));
        let mut hooks = service.map_or_default(|service| ServiceHooks {
            post_start: service.post_start.clone(),
            pre_stop: service.pre_stop.clone(),
        });
        if let Some((container, recorded)) = container.zip(record.start_hooks.get(name))
            && container.hash == recorded.config_hash
        {
            hooks.post_start.clone_from(&recorded.hooks);
        }
        hooks
    }

    /// Returns the hooks with which a move stops and starts each service of the project.
    pub fn hooks_by_service(&self, changes: &DeployChanges) -> BTreeMap<String, ServiceHooks> {
        let hooks = |name: &String| {
            let container = self.plan.newest_real_container(name);
            (
                name.clone(),
                self.hooks_of(name, container, &changes.record),
            )
        };
        self.plan.service_names().map(hooks).collect()
    }

    /// Whether a service has `pre_start` steps.
    pub(super) fn has_pre_start(&self, name: &str) -> bool {
        let service = self.project.services.get(name);
        service.is_some_and(|service| !service.pre_start.is_empty())
    }

    /// The TCP ports that the Compose file declares for a service.
    pub(super) fn declared_ports(&self, name: &str) -> Ports {
        let project = self.plan.project;
        let all = project
            .services
            .get(name)
            .map(|_| project.declared_and_implied_ports(name));
        let tcp = all
            .into_iter()
            .flatten()
            .filter(|(protocol, _)| *protocol == Protocol::Tcp);
        tcp.map(|(_, port)| port).collect()
    }

    /// Returns the ports that a container listens on. If its sockets are not visible, returns the
    /// ports of its instance in the catalog.
    pub(super) fn open_ports(
        &self,
        container: &LocalContainer,
        listeners: Option<&Vec<SocketAddr>>,
    ) -> Ports {
        if let Some(listeners) = listeners {
            return ports::reachable_ports(listeners);
        }
        let Some(instance) = self.catalog_instance(container) else {
            return Ports::new();
        };
        let has_default_check =
            container.health == HealthState::Unchecked && container.check_label.is_none();
        let accepts_connections = has_default_check && instance.is_alive();
        let tcp = instance
            .ports_behind_stand_ins()
            .filter(|port| port.kind == Transport::Tcp);
        tcp.filter(|port| port.observed || accepts_connections)
            .map(|port| port.port)
            .collect()
    }

    /// Whether the user or the image defines a health check. A check label that sidecar's override
    /// file added does not count.
    pub(super) fn has_user_health_check(&self, container: &LocalContainer) -> bool {
        let guesses = self.plan.placement.guesses.get(&container.service);
        let is_labelled =
            container.check_label.is_some() && !guesses.is_some_and(|guesses| guesses.is_worker);
        container.health != HealthState::Unchecked || is_labelled
    }

    /// The containers of a service at the beginning of the run.
    pub(super) fn containers_before_deploy<'name>(
        &self,
        name: &'name str,
    ) -> impl Iterator<Item = &'a LocalContainer> + Clone + use<'a, 'name> {
        self.plan.containers_of(name)
    }

    /// Returns the container's entry in the cluster's service catalog, as it was at the start of
    /// the deploy run.
    pub fn catalog_instance(&self, container: &LocalContainer) -> Option<&'a Instance> {
        let mut instances = self.plan.cluster.instances.iter();
        instances.find(|instance| instance.id == container.id && !instance.is_tombstone())
    }

    /// Whether the container was created during this deploy run.
    pub fn is_created_by_this_run(&self, container: &LocalContainer) -> bool {
        self.plan
            .containers
            .iter()
            .all(|old| old.id != container.id)
    }

    pub(super) fn has_anonymous_volume(&self, name: &str) -> bool {
        self.containers_before_deploy(name)
            .any(|container| container.anonymous_volume.is_some())
    }
}
