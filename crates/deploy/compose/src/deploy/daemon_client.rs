//! The production implementation of [`DaemonApi`], which uses Docker and Compose.
//!
//! Compose creates and starts each container, since it also copies secrets into it and runs its
//! hooks. Ctrl-C never cuts an action short, so the caller always knows what to undo.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use discovery::docker::compose::SERVICE_LABEL;
use docker::{DockerClient, LastContainerRun};
use problem::Error;
use serde_json::{Value, json};

use super::{
    effects::{DaemonApi, RecreatePolicy},
    logs,
    own_files::{self, KeptFiles},
    record::StateForNextDeploy,
    snapshots::{self, ContainerSnapshot},
};
use crate::{
    compose_cli::process::{CommandLine, run_capturing_stdout, run_without_timeout},
    daemon::{
        self, PlacementStore, forwarder::ForwarderSpec, image, placeholder::AddressPlaceholder,
    },
    errors::{DockerErrorContext as _, command_error},
    files::{MountedFileUpdatePhase, ProjectDirectory},
    project::{ComposeService, LocalContainer, hooks::Hook},
};

/// This host's Docker client, and the Compose command line with all files of one project.
#[derive(Debug)]
pub struct DaemonClient {
    pub(crate) project: String,
    pub(crate) docker: DockerClient,
    pub(crate) compose: CommandLine,
    /// The directory to which `sidecar up` has sent the project.
    pub upload_directory: Option<PathBuf>,
    pub(crate) override_file: PathBuf,
    pub(crate) hashes_dependencies: bool,
}

impl DaemonClient {
    pub(super) fn compose_command(&self, arguments: &[&str]) -> CommandLine {
        self.compose.clone().with_args(arguments)
    }

    pub(super) fn plain_compose_command(&self, arguments: &[&str]) -> CommandLine {
        self.compose_command(&[&["--ansi=never", "--progress=plain"], arguments].concat())
    }

    async fn run_compose_up(
        &self,
        flags: &[&str],
        services: &[&str],
        existing: RecreatePolicy,
    ) -> Result<(), Error> {
        let mut line =
            self.plain_compose_command(&[&["up", "--no-build", "--pull=never"], flags].concat());
        match existing {
            RecreatePolicy::ReplaceOutdated => {}
            RecreatePolicy::ReplaceAll => line.args.push("--force-recreate".to_owned()),
            RecreatePolicy::Keep => line.args.push("--no-recreate".to_owned()),
            RecreatePolicy::ScaleTo(count) => {
                line.args.push("--no-recreate".to_owned());
                line.args.extend(
                    services
                        .iter()
                        .map(|name| format!("--scale={name}={count}")),
                );
            }
        }
        let outcome = run_without_timeout(&line.with_args(services)).await;
        outcome.map_err(|cause| {
            command_error(&format!("cannot start {}", services.join(", ")), &cause)
        })
    }
}

impl DaemonApi for DaemonClient {
    type IpPlaceholder = AddressPlaceholder;

    async fn containers(&self, service: &str) -> Result<Vec<LocalContainer>, Error> {
        daemon::containers_with_label(
            &self.docker,
            &self.project,
            &format!("{SERVICE_LABEL}={service}"),
        )
        .await
    }

    async fn inspect(&self, id: &str) -> Result<LocalContainer, Error> {
        let described = self.docker.inspect_container(id).await;
        let described = described.context("cannot inspect a container")?;
        Ok(LocalContainer::new(&self.project, &described))
    }

    fn listening_sockets(&self, container: &LocalContainer) -> Option<Vec<SocketAddr>> {
        if !container.is_up() || container.is_stand_in || container.has_host_network {
            return None;
        }
        daemon::listening_sockets(container)
    }

    async fn container_last_run(&self, id: &str) -> LastContainerRun {
        self.docker.fetch_last_container_run(id).await
    }

    async fn last_log_lines(&self, id: &str) -> Vec<String> {
        logs::last_lines(&self.docker, id).await
    }

    async fn compose_up(
        &self,
        services: &[&str],
        mut existing: RecreatePolicy,
    ) -> Result<(), Error> {
        if self.hashes_dependencies {
            // This Compose version includes dependencies in the config hash, so containers created
            // with `--no-deps` would later look outdated. So first create them without that flag,
            // using `up --no-start`. This leaves the dependencies unchanged, since they are already
            // deployed.
            self.run_compose_up(&["--no-start"], services, existing)
                .await?;
            if matches!(
                existing,
                RecreatePolicy::ReplaceOutdated | RecreatePolicy::ReplaceAll
            ) {
                existing = RecreatePolicy::Keep;
            }
        }
        self.run_compose_up(&["--detach", "--no-deps"], services, existing)
            .await
    }

    async fn create_containers(&self, service: &str, total: usize) -> Result<(), Error> {
        let flags = ["--no-start", "--no-deps"];
        self.run_compose_up(&flags, &[service], RecreatePolicy::ScaleTo(total))
            .await
    }

    async fn start_step(
        &self,
        service: &str,
        settings: &Value,
        container_name: &str,
    ) -> Result<(), Error> {
        let arguments = [
            "--file=-",
            "run",
            "--detach",
            "--no-deps",
            "--name",
            container_name,
            service,
        ];
        let file = json!({ "services": { service: settings } }).to_string();
        let started =
            run_capturing_stdout(&self.plain_compose_command(&arguments), file.as_bytes()).await;
        started
            .map(drop)
            .map_err(|cause| command_error(&format!("cannot start {service}"), &cause))
    }

    async fn remove_step(&self, id: &str) -> Result<(), Error> {
        let removed = self.docker.remove_with_anonymous_volumes(id).await;
        removed.context("`docker rm` failed")
    }

    async fn keep_own_files(
        &self,
        container: &LocalContainer,
        service: &ComposeService,
    ) -> Result<Option<KeptFiles>, Error> {
        own_files::keep(&self.docker, container, service).await
    }

    async fn start(&self, id: &str, hooks: &[Hook]) -> Result<(), Error> {
        daemon::start_with_hooks(&self.docker, id, hooks)
            .await
            .context("`docker start` failed")
    }

    async fn stop(&self, container: &LocalContainer, hooks: &[Hook]) -> Result<(), Error> {
        daemon::run_stop_hooks(&self.docker, container, hooks).await;
        self.docker
            .stop_container(&container.id)
            .await
            .context("`docker stop` failed")
    }

    async fn remove(&self, id: &str) -> Result<(), Error> {
        self.docker
            .remove_container(id)
            .await
            .context("`docker rm` failed")
    }

    async fn rename(&self, id: &str, name: &str) -> Result<(), Error> {
        let renamed = self.docker.rename_container(id, name).await;
        renamed.context(format!("cannot rename the new container to {name}"))
    }

    async fn has_image_of(&self, container: &LocalContainer) -> bool {
        self.docker.inspect_image(&container.image_id).await.is_ok()
    }

    async fn take_snapshot(&self, container: &LocalContainer) -> Result<ContainerSnapshot, Error> {
        let taken = ContainerSnapshot::take(&self.docker, container).await;
        taken.context(format!("cannot take a snapshot of {}", container.name))
    }

    async fn restore_snapshot(
        &self,
        snapshot: &ContainerSnapshot,
        restored_ids: &mut BTreeMap<String, String>,
    ) -> Result<String, Error> {
        let created = snapshot.create_container(&self.docker, restored_ids).await;
        let id = created.context(format!("cannot restore {}", snapshot.container.name))?;
        // Give the restored container's image a tag of its own before the snapshot's tag is
        // removed. An error is ignored here, since tagging is tried again at the end of the
        // command, and any failure is reported then.
        let _ = snapshots::pin_images(&self.docker, &self.project).await;
        Ok(id)
    }

    async fn delete_snapshot(&self, snapshot: &ContainerSnapshot) -> Result<(), Error> {
        let removed = self.docker.remove_image(&snapshot.image).await;
        removed.context(format!("cannot remove the image {}", snapshot.image))
    }

    async fn start_ip_placeholder(
        &self,
        network: &str,
    ) -> Result<(AddressPlaceholder, Vec<IpAddr>), Error> {
        let started = AddressPlaceholder::start(network).await;
        let what = || format!("cannot reserve an IP address in the network {network}");
        let placeholder = started.map_err(|cause| command_error(&what(), &cause))?;
        let addresses = self.inspect(&placeholder.id).await?.addresses;
        Ok((placeholder, addresses))
    }

    async fn stop_ip_placeholder(&self, placeholder: AddressPlaceholder) {
        placeholder.stop().await;
    }

    async fn ensure_forwarder_image(&self) -> Result<(), Error> {
        image::ensure_sidecar_image(&self.docker, image::FORWARDER_IMAGE).await
    }

    async fn start_forwarder(
        &self,
        forwarder: &ForwarderSpec<'_>,
    ) -> Result<LocalContainer, Error> {
        let started = forwarder.start(&self.docker, &self.project).await;
        let id = started.context(format!(
            "cannot keep the temporary IP address of {}",
            forwarder.service
        ))?;
        self.inspect(&id).await
    }

    fn update_mounted_files(
        &self,
        services: &[&str],
        phase: MountedFileUpdatePhase,
    ) -> Result<(), Error> {
        let Some(root) = &self.upload_directory else {
            return Ok(());
        };
        let changed = ProjectDirectory::open(root)
            .and_then(|mut directory| directory.update_mounted_files(phase, Some(services)));
        changed.map_err(|error| {
            command_error("cannot update the bind-mounted files", &error.to_string())
        })
    }

    async fn store_record(&self, record: &StateForNextDeploy) -> Result<(), Error> {
        let store = PlacementStore::open(&self.docker, &self.project).await?;
        // The record is stored inside the placement (the record of which services run on this
        // host). If no placement is stored, skip this record too. The command has already warned
        // about that.
        let Some(mut body) = store.stored_placement_body().cloned() else {
            return Ok(());
        };
        record.write_to(&mut body);
        store.replace_stored_placement(&self.project, body).await
    }
}
