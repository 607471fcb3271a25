//! A host's record of its last deploy of a project. The deployed version (commit and checksum) is
//! stored here, because putting it in a container label would force every deploy to recreate every
//! container.

use std::collections::{BTreeMap, BTreeSet};

use crate::containers::{DeployedContainer, RunState};
use catalog::{Status, Timestamp};
use serde::{Deserialize, Serialize};

use super::{
    baseline::PreDeployBaseline,
    types::{DeployEvent, DesiredDeployState, DesiredServiceState, ProjectHosts, ProjectRevision},
};
use api_types::{DeployProgress, PreDeployBehaviour};

/// An entry of `deploys.json`. Version 0.6.0 knows only the first four keys, which describe the
/// last finished deploy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeployRecord {
    /// The Compose project name.
    pub project: String,
    commit: Option<String>,
    pub at: Timestamp,
    /// Short IDs of the images that were running when the deploy finished.
    images: Vec<String>,
    #[serde(default)]
    revision: ProjectRevision,
    /// The cluster members that took part in the deploy.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// The hosts that belong to the project now; see [`ProjectHosts::current`].
    #[serde(default)]
    current_hosts: Option<BTreeSet<String>>,
    /// Whether the project has had a container since the deploy began.
    #[serde(default)]
    pub had_containers: bool,
    #[serde(default)]
    pub(super) services: BTreeMap<String, ServiceDeployRecord>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ServiceDeployRecord {
    #[serde(rename = "goal")]
    pub(super) desired: DesiredServiceState,
    pub(super) revision: ProjectRevision,
    /// The revision of the outdated containers.
    previous: ProjectRevision,
    /// The IDs of the containers that existed when the deploy began.
    pub(super) existing: BTreeSet<String>,
    pub(super) progress: DeployProgress,
    pub(super) was_serving: bool,
    pub(super) baseline: PreDeployBaseline,
    /// Whether no deploy of the service has succeeded since its pre-deploy behaviour was recorded
    /// in `baseline`.
    pub(super) is_unproven: bool,
    /// The images with which the service passed its checks. Any other image was started by plain
    /// Compose, and has no known revision.
    images: BTreeSet<String>,
    /// Whether the agent's health check passed when the deploy accepted the service. A deploy
    /// accepts some workers whose default check fails.
    pub(super) passes_check: bool,
    /// Whether the service has exited with code 0 on its own. Unlike an exit after a stop signal,
    /// this means that its work is done.
    pub(super) has_finished: bool,
    pub(super) error_limit: Option<f64>,
}

impl ServiceDeployRecord {
    pub(super) fn is_outdated(&self, container: &DeployedContainer) -> bool {
        let outdated = &self.desired.outdated;
        self.desired.replicas == 0
            || outdated.contains(&container.id)
            || (container.is_restored && !outdated.is_empty())
    }

    fn mark_checks_passed(&mut self, containers: &[&DeployedContainer]) {
        self.desired.outdated.clear();
        self.images = containers.iter().map(|own| own.image.clone()).collect();
        self.passes_check |= containers
            .iter()
            .any(|own| own.instance == Some(Status::Alive));
        // Never clear `has_finished` here: a busy Docker daemon lists a container as running for
        // seconds after it has exited.
        self.has_finished |= !containers.is_empty()
            && containers
                .iter()
                .all(|own| own.state == RunState::Stopped(Some(0)));
    }

    /// Returns the service's baseline for a deploy that is beginning: how the service ran until
    /// now. `desired` and `revision` describe the new deploy.
    fn baseline_for_new_deploy(
        &self,
        desired: &DesiredServiceState,
        revision: &ProjectRevision,
        containers: &[&DeployedContainer],
    ) -> PreDeployBaseline {
        let is_replaced = !desired.outdated.is_empty();
        // If this deploy retries a failed one, keep the record of how the service ran before the
        // first attempt. Otherwise the failure would count as the service's normal behaviour.
        if self.is_unproven && !is_replaced && !revision.differs_from(&self.revision) {
            return self.baseline.clone();
        }
        let mut containers = containers.to_vec();
        containers.sort_by_key(|container| container.is_stopped());
        containers.truncate(desired.replicas);
        let observed = match containers.first() {
            _ if containers.iter().any(|own| self.is_failing_at_start(own)) => {
                PreDeployBehaviour::Failing.into()
            }
            Some(first) => {
                let restarted = containers.iter().find(|own| own.restart.is_some());
                self.baseline
                    .updated_from_container(restarted.unwrap_or(first))
            }
            None => PreDeployBehaviour::Absent.into(),
        };
        PreDeployBaseline {
            is_replaced,
            ..observed
        }
    }
}

pub(super) fn containers_of_service<'a>(
    containers: &'a [DeployedContainer],
    name: &str,
) -> Vec<&'a DeployedContainer> {
    containers
        .iter()
        .filter(|own| own.service == name)
        .collect()
}

impl DeployRecord {
    pub fn new(project: &str) -> Self {
        Self {
            project: project.to_owned(),
            commit: None,
            at: Timestamp::EPOCH,
            images: Vec::new(),
            revision: ProjectRevision::default(),
            hosts: Vec::new(),
            current_hosts: None,
            had_containers: false,
            services: BTreeMap::new(),
        }
    }

    pub fn has_services(&self) -> bool {
        !self.services.is_empty()
    }

    pub fn project_hosts(&self) -> ProjectHosts {
        ProjectHosts {
            project: self.project.clone(),
            of_last_deploy: self.hosts.clone(),
            current: self.current_hosts.clone(),
        }
    }

    /// Updates the record with a deploy event. `containers` are the project's current containers.
    pub fn apply_deploy_event(
        &mut self,
        event: DeployEvent,
        containers: &[DeployedContainer],
        now: Timestamp,
    ) {
        match event {
            DeployEvent::Began(desired) => {
                self.begin_deploy(desired, containers);
                self.at = now;
            }
            DeployEvent::Passed {
                services,
                error_limit,
            } => {
                for (name, service) in &mut self.services {
                    if services.contains(name) && service.desired.replicas > 0 {
                        service.mark_checks_passed(&containers_of_service(containers, name));
                        service.progress = DeployProgress::Passed;
                        service.error_limit = error_limit.or(service.error_limit);
                    }
                }
            }
            DeployEvent::Finished => {
                self.services
                    .retain(|_, service| service.desired.replicas > 0);
                // Mark the services that are still pending as passed. A service that was only
                // scaled down gets no `Passed` event, because it has no checks to pass.
                for service in self
                    .services
                    .values_mut()
                    .filter(|service| service.progress == DeployProgress::Pending)
                {
                    service.progress = DeployProgress::Passed;
                }
                self.commit.clone_from(&self.revision.commit);
                let running = containers
                    .iter()
                    .filter(|own| !own.is_stopped() && !own.service.is_empty());
                self.images = running.map(|own| own.image.clone()).collect();
            }
            DeployEvent::Succeeded { covers_all_hosts } => {
                for service in self.services.values_mut() {
                    service.is_unproven &= service.progress == DeployProgress::Excluded;
                }
                if covers_all_hosts {
                    self.current_hosts = Some(self.hosts.iter().cloned().collect());
                }
            }
            DeployEvent::Failed => {}
            DeployEvent::Withdrawn => {
                self.services.clear();
                self.hosts.clear();
            }
        }
        self.had_containers |= !containers.is_empty();
    }

    /// Records that a service has exited with code 0 on its own. Returns whether the record
    /// changed.
    pub fn mark_service_finished(&mut self, qualified: &str) -> bool {
        let mut services = self.services.values_mut();
        let service = services
            .find(|service| service.desired.qualified == qualified && service.desired.may_finish);
        service.is_some_and(|service| !std::mem::replace(&mut service.has_finished, true))
    }

    fn begin_deploy(&mut self, desired: DesiredDeployState, containers: &[DeployedContainer]) {
        if let Some(revision) = desired.revision {
            self.revision = revision;
        }
        if let Some(current) = &mut self.current_hosts {
            current.extend(desired.hosts.iter().cloned());
        }
        self.hosts = desired.hosts;
        self.had_containers = false;
        self.services
            .retain(|name, _| desired.is_partial || desired.services.contains_key(name));
        for service in self.services.values_mut() {
            service.progress = DeployProgress::Excluded;
        }
        let unknown = ServiceDeployRecord::default();
        for (name, desired) in desired.services {
            let earlier = self.services.get(&name).unwrap_or(&unknown);
            let own = containers_of_service(containers, &name);
            let outdated = own.iter().filter(|own| desired.outdated.contains(&own.id));
            let old = outdated.min_by_key(|old| old.is_stopped());
            let mut service = ServiceDeployRecord {
                revision: self.revision.clone(),
                previous: old.map(|old| self.revision_of(old)).unwrap_or_default(),
                existing: own.iter().map(|own| own.id.clone()).collect(),
                progress: DeployProgress::Pending,
                was_serving: own.iter().any(|own| {
                    own.state == RunState::Running && own.instance != Some(Status::Unhealthy)
                }),
                baseline: earlier.baseline_for_new_deploy(&desired, &self.revision, &own),
                is_unproven: true,
                desired,
                ..ServiceDeployRecord::default()
            };
            if !service.desired.has_work {
                service.mark_checks_passed(&own);
                service.progress = DeployProgress::Unchanged;
            }
            self.services.insert(name, service);
        }
    }

    pub(super) fn revision_of(&self, container: &DeployedContainer) -> ProjectRevision {
        match self.services.get(&container.service) {
            Some(service) if service.is_outdated(container) => service.previous.clone(),
            Some(service)
                if service.images.is_empty() || service.images.contains(&container.image) =>
            {
                service.revision.clone()
            }
            _ => self.revision_of_image(&container.image),
        }
    }

    /// Returns the project revision that an image was deployed with. This is used for a service
    /// without a recorded desired state, as after a deploy by version 0.6.0.
    pub fn revision_of_image(&self, image: &str) -> ProjectRevision {
        let commit = self
            .commit
            .clone()
            .filter(|_| self.images.iter().any(|known| known == image));
        ProjectRevision {
            commit,
            checksum: None,
        }
    }
}
