//! The removal of a project's containers, networks and volumes from this host. It deletes no file or directory.
//!
//! Resources are found by Compose's labels, so the name in a Compose file cannot lead to those of another project.

use std::collections::BTreeSet;

use compose::{
    engine::{Store, describe_all, list_volumes, project_label, run_stop_hooks},
    errors::Context as _,
    project::{LocalContainer, MountSource, Project},
};
use discovery::{
    docker::{compose::PROJECT, project::DATA},
    parse_switch,
};
use docker::{Description, DockerClient, Filter};
use problem::{Error, Problem};

use super::{containers, report};
use crate::messages::Teardown;

/// Compose sets this on each container. The project's label alone may be inherited from an image that Compose has built.
const ONE_OFF: &str = "com.docker.compose.oneoff";
/// An HTTP status.
const CONFLICT: u16 = 409;

/// A planned removal.
#[derive(Debug)]
pub(super) struct Removal {
    docker: DockerClient,
    /// Empty if the deployed Compose file is unreadable.
    project: Project,
    containers: Vec<LocalContainer>,
    /// The names of the containers that are only stopped.
    kept: BTreeSet<String>,
    pub teardown: Teardown,
}

impl Removal {
    /// Finds what to remove, and changes nothing.
    pub(super) async fn plan(
        docker: &DockerClient,
        name: &str,
        project: Project,
        removes_volumes: bool,
    ) -> Result<Self, Error> {
        let described = describe_all(
            docker,
            &[Filter::Label(&project_label(name)), Filter::Label(ONE_OFF)],
        )
        .await?;
        let placement = Store::open(docker, name).await?.placement()?;
        let knows_directory = placement
            .as_ref()
            .is_some_and(|placement| placement.directory.is_some());
        let teardown = Teardown {
            is_managed: placement.is_some(),
            dependencies: project
                .services
                .keys()
                .map(|service| report::dependencies(&project, service))
                .collect(),
            ..Teardown::default()
        };
        let mut removal = Self {
            docker: docker.clone(),
            project,
            containers: Vec::new(),
            kept: BTreeSet::new(),
            teardown,
        };
        for description in &described {
            let container = LocalContainer::new(name, description);
            let is_forgotten = |source: &&MountSource| match source {
                MountSource::Volume(_) => false,
                MountSource::Anonymous(_) => !removes_volumes,
                MountSource::Path(_) => !knows_directory,
            };
            let forgotten = container
                .records
                .iter()
                .map(|record| &record.source)
                .find(is_forgotten);
            if let Some(source) = forgotten.filter(|_| {
                !is_disposable(description) && !removal.project.is_job(&container.service)
            }) {
                removal.keep(&container.name, source);
            }
            removal.add_container(container);
        }
        removal.add_networks(name).await?;
        if removes_volumes {
            removal.add_volumes(name, &described).await?;
        }
        Ok(removal)
    }

    fn keep(&mut self, container: &str, source: &MountSource) {
        let remedy = match source {
            MountSource::Path(_) => "to remove it, deploy the project once with `sidecar up`",
            _ => {
                "if this data is disposable, set `data: false` for the service in sidecar.yaml, \
                 and run `sidecar up` before `sidecar down`"
            }
        };
        let warning = Problem::warning("data", format!("{container} is stopped, but not removed"))
            .because(format!(
                "without that container, a later `sidecar up` would not find the data in \
                 {source}"
            ));
        self.teardown.warnings.push(warning.fix(remedy));
        self.kept.insert(container.to_owned());
    }

    fn add_container(&mut self, container: LocalContainer) {
        if container.is_stand_in {
            self.teardown.stand_ins += 1;
        } else if !self.teardown.services.contains(&container.service) {
            self.teardown.services.push(container.service.clone());
        }
        self.containers.push(container);
    }

    async fn add_networks(&mut self, project: &str) -> Result<(), Error> {
        let listed = self.docker.networks().await;
        for network in listed.context("cannot list the networks")? {
            let name = &network.name;
            let is_external = self
                .project
                .networks
                .values()
                .any(|declared| declared.name == *name && declared.external);
            if network.label(PROJECT) == Some(project)
                && !is_external
                && self
                    .is_free(&format!("the network {name}"), Filter::Network(name))
                    .await?
            {
                self.teardown.networks.push(network.name);
            }
        }
        self.teardown.networks.sort();
        Ok(())
    }

    async fn add_volumes(
        &mut self,
        project: &str,
        containers: &[Description],
    ) -> Result<(), Error> {
        let mounts: Vec<_> = containers.iter().flat_map(Description::mounts).collect();
        for volume in list_volumes(&self.docker, &[]).await? {
            let name = &volume.name;
            let declared = self
                .project
                .volumes
                .values()
                .find(|declared| declared.name.as_ref() == Some(name));
            let is_own = match (volume.label(PROJECT), declared) {
                (_, Some(declared)) if declared.external => false,
                (Some(owner), _) => owner == project,
                // A volume that was copied by hand has no labels. One with a fixed `name` may belong to any project.
                (None, Some(_)) => name.starts_with(&format!("{project}_")),
                (None, None) => mounts
                    .iter()
                    .any(|mount| mount.is_anonymous() && mount.name == *name),
            };
            if is_own
                && self
                    .is_free(&format!("the volume {name}"), Filter::MountAt(name))
                    .await?
            {
                self.teardown.volumes.push(volume.name);
            }
        }
        Ok(())
    }

    /// Whether all containers that use a network or volume are removed. Otherwise it adds a warning.
    async fn is_free(&mut self, title: &str, users: Filter<'_>) -> Result<bool, Error> {
        let users = describe_all(&self.docker, &[users]).await?;
        let stays = |name: &&str| {
            self.kept.contains(*name) || self.containers.iter().all(|own| own.name != *name)
        };
        let Some(user) = users.iter().map(Description::name).find(stays) else {
            return Ok(true);
        };
        self.teardown.warnings.push(Problem::warning(
            "down",
            format!("{title} is not removed, because the container {user} uses it"),
        ));
        Ok(false)
    }

    /// Stops and removes the containers of some services, after their `pre_stop` hooks. Returns warnings.
    pub(super) async fn remove_services(&self, names: &[String]) -> Result<Vec<Problem>, Error> {
        let mut containers = self.containers.clone();
        containers.retain(|container| !container.is_stand_in && names.contains(&container.service));
        for container in &containers {
            let service = self.project.services.get(&container.service);
            run_stop_hooks(&self.docker, container, service).await;
        }
        let warnings = containers::stop(&self.docker, &containers).await?;
        for container in containers
            .iter()
            .filter(|container| !self.kept.contains(&container.name))
        {
            self.remove(container).await?;
        }
        Ok(warnings)
    }

    /// Removes the stand-ins, which have no callers any more, and then the networks and volumes.
    pub(super) async fn finish(&self) -> Result<(), Error> {
        for stand_in in self
            .containers
            .iter()
            .filter(|container| container.is_stand_in)
        {
            self.remove(stand_in).await?;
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

    async fn remove(&self, LocalContainer { id, name, .. }: &LocalContainer) -> Result<(), Error> {
        match self.docker.remove(id).await {
            // The engine is already removing a container of `docker compose run --rm`.
            Err(docker::EngineError::Status { status, .. }) if status.as_u16() == CONFLICT => {
                Ok(())
            }
            removed => removed.context(format!("cannot remove {name}")),
        }
    }
}

fn is_disposable(container: &Description) -> bool {
    let label = |name| container.config.label(name);
    label(ONE_OFF) == Some("True") || label(DATA).and_then(parse_switch) == Some(false)
}
