//! The removal of a project's containers, networks and volumes from this host. It deletes no file
//! or directory.
//!
//! Resources are found by Compose's labels, so the name in a Compose file cannot lead to those of
//! another project.

use std::collections::BTreeSet;

use compose::{
    daemon::{
        self, PlacementStore, forwarder, inspect_containers, list_volumes, project_label,
        run_stop_hooks,
    },
    errors::DockerErrorContext as _,
    project::{DataMountRecord, LocalContainer, MountSource, Project, SavedContainerMetadata},
    rules::teardown::{
        VolumeDeclarations, VolumeFacts, VolumeKeepReason, VolumeTeardownAction,
        decide_volume_deletion,
    },
};
use discovery::{
    docker::{
        compose::{ONE_OFF_LABEL, PROJECT_LABEL},
        project::STATEFUL_LABEL,
    },
    parse_bool,
};
use docker::{ContainerInspect, DockerClient, Filter};
use problem::{Error, Problem, shell_quote};

use super::{containers, report};
use crate::messages::{DataMount, TeardownPlan};

/// The HTTP status with which Docker rejects the removal of a container that it is already
/// removing.
const HTTP_CONFLICT: u16 = 409;
const HOOK_LABEL: &str = "com.docker.compose.hook";

/// What the user wants done with the project's volumes.
#[derive(Debug, Clone, Copy)]
pub(super) enum VolumeRemovalPolicy<'a> {
    Keep,
    /// Delete volumes, as allowed by the declarations in each readable version of the Compose
    /// files.
    Delete(&'a [VolumeDeclarations]),
}

/// The planned removal of a project's containers, networks and volumes.
#[derive(Debug)]
pub(super) struct ProjectRemoval {
    docker: DockerClient,
    name: String,
    /// The deployed project; empty if its Compose file is unreadable.
    project: Project,
    containers: Vec<LocalContainer>,
    /// The names of the containers that are stopped but not removed.
    kept: BTreeSet<String>,
    /// The names of the containers whose data needs no protection, such as those of one-off jobs.
    disposable: BTreeSet<String>,
    pub teardown: TeardownPlan,
}

impl ProjectRemoval {
    /// Finds what to remove, and changes nothing.
    pub(super) async fn plan(
        docker: &DockerClient,
        name: &str,
        project: Project,
        volumes: VolumeRemovalPolicy<'_>,
    ) -> Result<Self, Error> {
        // Do not select containers by the project label alone: an unrelated container may inherit
        // that label from an image that Compose built.
        let described = inspect_containers(
            docker,
            &[
                Filter::Label(&project_label(name)),
                Filter::Label(ONE_OFF_LABEL),
            ],
        )
        .await?;
        let placement = PlacementStore::open(docker, name).await?.placement()?;
        let knows_directory = placement
            .as_ref()
            .is_some_and(|placement| placement.directory.is_some());
        let teardown = TeardownPlan {
            is_managed: placement.is_some(),
            dependencies: project
                .services
                .keys()
                .map(|service| report::service_with_dependencies(&project, service))
                .collect(),
            ..TeardownPlan::default()
        };
        let mut removal = Self {
            docker: docker.clone(),
            name: name.to_owned(),
            project,
            containers: Vec::new(),
            kept: BTreeSet::new(),
            disposable: BTreeSet::new(),
            teardown,
        };
        for description in &described {
            let container = LocalContainer::new(name, description);
            let needs_container = |record: &&DataMountRecord| match record.source {
                MountSource::Volume(_) => false,
                MountSource::Anonymous(_) => matches!(volumes, VolumeRemovalPolicy::Keep),
                MountSource::Path(_) => !knows_directory,
            };
            if has_disposable_data(description) || removal.project.is_job(&container.service) {
                removal.disposable.insert(container.name.clone());
            } else if let Some(record) = container.records.iter().find(needs_container) {
                removal.keep_stopped(&container, record);
            }
            for mount in description.mounts() {
                removal.record_volume_mount(&container.service, &mount.destination, &mount.name);
            }
            removal.plan_container_removal(container);
        }
        // Compose keeps the container of a failed `pre_start` step.
        let filters = [
            Filter::Label(&project_label(name)),
            Filter::Label(HOOK_LABEL),
        ];
        let steps = inspect_containers(docker, &filters).await?;
        let forwarders = forwarder::list_project_forwarders(docker, name).await?;
        for description in forwarders.into_iter().chain(steps) {
            let mut container = LocalContainer::new(name, &description);
            container.is_stand_in = true;
            removal.plan_container_removal(container);
        }
        let removed = placement
            .iter()
            .flat_map(|placement| &placement.saved_containers);
        for record in removed.flat_map(|container| &container.records) {
            removal.record_volume_mount(
                &record.service,
                &record.path,
                record.source.volume().unwrap_or_default(),
            );
        }
        removal.plan_network_removals(name).await?;
        if let VolumeRemovalPolicy::Delete(files) = volumes {
            removal.plan_volume_deletions(files).await?;
        }
        Ok(removal)
    }

    /// Marks a container to be stopped but not removed, and adds a warning about that. The
    /// container is kept even if its volume is empty, since some servers write their data only when
    /// they exit.
    fn keep_stopped(&mut self, container: &LocalContainer, record: &DataMountRecord) {
        let DataMountRecord {
            service,
            path,
            source,
            ..
        } = record;
        let mut what = format!("{} is stopped, but not removed", container.name);
        if let Some(policy) = container.restart_policy.without_restart_on_boot() {
            what += &format!(", and has `restart: {}` until the next deploy", policy.name);
        }
        let warning = Problem::warning("data", what);
        self.teardown.warnings.push(match source {
            MountSource::Path(_) => warning
                .with_cause(format!("without that container, a later `sidecar up` would not find the data in {source}"))
                .with_remedy("to remove it, deploy the project once with `sidecar up`"),
            _ => warning.with_cause(format!("{service} has an anonymous volume at {path}, which Compose finds only through that \
                 container")),
        });
        self.kept.insert(container.name.clone());
    }

    /// Records where a service mounts a volume. Ignores bind mounts, for which `volume` is empty.
    fn record_volume_mount(&mut self, service: &str, path: &str, volume: &str) {
        let mount = DataMount {
            service: service.to_owned(),
            target: path.to_owned(),
            source: volume.to_owned(),
            labels: Vec::new(),
        };
        if !volume.is_empty() && !self.teardown.mounts.contains(&mount) {
            self.teardown.mounts.push(mount);
        }
    }

    fn plan_container_removal(&mut self, container: LocalContainer) {
        if container.is_stand_in {
            self.teardown.stand_ins += 1;
        } else if !self.teardown.services.contains(&container.service) {
            self.teardown.services.push(container.service.clone());
        }
        self.containers.push(container);
    }

    async fn plan_network_removals(&mut self, project: &str) -> Result<(), Error> {
        let listed = self.docker.list_networks().await;
        for network in listed.context("cannot list the networks")? {
            let name = &network.name;
            let is_external = self
                .project
                .networks
                .values()
                .any(|declared| declared.name == *name && declared.external);
            if network.label(PROJECT_LABEL) != Some(project) || is_external {
                continue;
            }
            let users = inspect_containers(&self.docker, &[Filter::Network(name)]).await?;
            let mut users = users.iter().map(ContainerInspect::name);
            if !users.any(|user| self.container_survives(user)) {
                self.teardown.networks.push(network.name);
            }
        }
        self.teardown.networks.sort();
        Ok(())
    }

    async fn plan_volume_deletions(&mut self, files: &[VolumeDeclarations]) -> Result<(), Error> {
        for volume in list_volumes(&self.docker, &[]).await? {
            let name = &volume.name;
            let mut facts = VolumeFacts {
                name,
                owner: volume.label(PROJECT_LABEL),
                is_own_anonymous: self
                    .teardown
                    .mounts
                    .iter()
                    .any(|mount| mount.source == *name && mount.is_anonymous()),
                other_user: None,
            };
            // Skip unrelated volumes early. A host may have thousands of volumes, and finding the
            // containers that use one takes a Docker request.
            if decide_volume_deletion(&self.name, facts, files) == VolumeTeardownAction::Unrelated {
                continue;
            }
            let users = inspect_containers(&self.docker, &[Filter::MountAt(name)]).await?;
            facts.other_user = users
                .iter()
                .map(ContainerInspect::name)
                .find(|user| self.container_survives(user));
            match decide_volume_deletion(&self.name, facts, files) {
                VolumeTeardownAction::Delete => self.teardown.volumes.push(volume.name),
                VolumeTeardownAction::Keep(reason) => self
                    .teardown
                    .warnings
                    .push(kept_volume_warning(name, reason)),
                VolumeTeardownAction::Unrelated => {}
            }
        }
        Ok(())
    }

    /// Whether the container with this name still exists after the removal.
    fn container_survives(&self, container: &str) -> bool {
        self.kept.contains(container) || self.containers.iter().all(|own| own.name != container)
    }

    /// Stops and removes the containers of some services, after their `pre_stop` hooks. Returns
    /// warnings.
    pub(super) async fn remove_services(&self, names: &[String]) -> Result<Vec<Problem>, Error> {
        let mut containers = self.containers.clone();
        containers.retain(|container| !container.is_stand_in && names.contains(&container.service));
        for container in &containers {
            let service = self.project.services.get(&container.service);
            let hooks = service.map_or(&[][..], |service| &service.pre_stop);
            run_stop_hooks(&self.docker, container, hooks).await;
        }
        let mut warnings = containers::stop_containers(&self.docker, &containers, None).await?;
        // Defer any error from saving: a full disk must not keep the user from taking a project
        // down.
        let mut errors = Vec::from_iter(self.save_stopped_containers(names).await.err());
        for container in &containers {
            if self.kept.contains(&container.name) {
                errors.extend(self.disable_restart_on_boot(container).await.err());
            } else {
                self.remove_container(container).await?;
            }
        }
        warnings.extend(errors.into_iter().map(|error| *error.problem));
        Ok(warnings)
    }

    /// Saves the metadata of these services' stopped containers before they are removed. Later
    /// deploys need it to check that no data is lost.
    async fn save_stopped_containers(&self, services: &[String]) -> Result<(), Error> {
        let mut stopped = daemon::list_project_containers(&self.docker, &self.name).await?;
        stopped.retain(|container| {
            !container.is_stand_in
                && services.contains(&container.service)
                && !self.disposable.contains(&container.name)
        });
        let store = PlacementStore::open(&self.docker, &self.name).await?;
        store
            .save_container_metadata(
                stopped
                    .into_iter()
                    .map(SavedContainerMetadata::from_container)
                    .collect(),
            )
            .await
    }

    /// Changes a stopped container's restart policy so that it stays stopped when the Docker daemon
    /// restarts. The next deploy restores the original policy.
    async fn disable_restart_on_boot(&self, container: &LocalContainer) -> Result<(), Error> {
        let Some(policy) = container.restart_policy.without_restart_on_boot() else {
            return Ok(());
        };
        let updated = self.docker.set_restart_policy(&container.id, &policy).await;
        updated.context(format!(
            "{} may run again when Docker restarts",
            container.name
        ))
    }

    /// Removes the stand-ins, which have no callers any more, and then the networks and volumes.
    pub(super) async fn remove_remaining(&self) -> Result<(), Error> {
        for stand_in in self
            .containers
            .iter()
            .filter(|container| container.is_stand_in)
        {
            self.remove_container(stand_in).await?;
        }
        for name in &self.teardown.networks {
            let removed = self.docker.remove_network(name).await;
            removed.context(format!("cannot remove the network {name}"))?;
        }
        for name in &self.teardown.volumes {
            let removed = self.docker.remove_volume(name).await;
            removed.context(format!("cannot remove the volume {name}"))?;
        }
        Ok(())
    }

    async fn remove_container(
        &self,
        LocalContainer { id, name, .. }: &LocalContainer,
    ) -> Result<(), Error> {
        match self.docker.remove_container(id).await {
            // Docker is already removing a container of `docker compose run --rm`.
            Err(docker::DaemonError::Status { status, .. }) if status.as_u16() == HTTP_CONFLICT => {
                Ok(())
            }
            removed => removed.context(format!("cannot remove {name}")),
        }
    }
}

/// Warns that a volume of the project is kept, since the user may expect it to be deleted.
fn kept_volume_warning(name: &str, reason: VolumeKeepReason<'_>) -> Problem {
    let warning = |cause: &str| {
        Problem::warning(
            "down",
            format!("the volume {name} is not removed, because {cause}"),
        )
    };
    match reason {
        VolumeKeepReason::External => {
            warning("your Compose file or the deployed one calls it external")
        }
        VolumeKeepReason::MaybeExternal => {
            warning("a Compose file with invalid YAML or an unset variable may call it external")
        }
        VolumeKeepReason::UsedBy(user) => warning(&format!("the container {user} uses it")),
        VolumeKeepReason::Undeclared => warning("no readable Compose file declares it")
            .with_remedy("if you no longer need it, run this on the host")
            .with_command(format!("docker volume rm {}", shell_quote(name))),
    }
}

fn has_disposable_data(container: &ContainerInspect) -> bool {
    let label = |name| container.config.label(name);
    label(ONE_OFF_LABEL) == Some("True")
        || label(STATEFUL_LABEL).and_then(parse_bool) == Some(false)
}
