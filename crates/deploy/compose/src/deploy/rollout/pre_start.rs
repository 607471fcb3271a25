//! Runs a service's `pre_start` steps beside its old containers. Compose runs them only while no
//! container of the service is running, which is enough for every other start.
//!
//! Each step becomes a service for `docker compose run`. So Compose applies its keys, also those
//! that a later version adds.

use discovery::describe_exit;
use problem::Error;
use serde_json::{Map, Value, json};

use super::task::{CONTAINER_POLL_INTERVAL, RolloutTask};
use crate::{
    deploy::effects::{AgentApi, DaemonApi},
    files::MountedFileUpdatePhase,
    project::{ComposeService, LocalContainer},
};

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Creates the new containers of a service, up to a total of `scale`, and runs the steps with
    /// the volumes of one of them.
    pub(super) async fn run_pre_start(&self, name: &str, scale: usize) -> Result<(), Error> {
        let service = self.version.service(name);
        let step_name = self.version.plan.helper_service_name(name, "pre-start");
        let container_name = format!("{}-{step_name}", self.version.project.name);
        self.begin_progress_action(name, "run pre_start");
        // The step of an interrupted deploy keeps running, like a job.
        if let Ok(earlier) = self.daemon.inspect(&container_name).await {
            self.await_step_exit(&earlier.id).await?;
            self.daemon.remove_step(&earlier.id).await?;
        }
        self.daemon
            .update_mounted_files(&[name], MountedFileUpdatePhase::Start)?;
        self.daemon.create_containers(name, scale).await?;
        let mut new = self.daemon.containers(name).await?;
        new.retain(|container| !self.is_marked_for_replacement(container));
        let image = self.version.project.image_name(name);
        for (number, step) in (1..).zip(&service.pre_start) {
            let settings = step_as_service(step, service, &image, new.first());
            let started = self
                .daemon
                .start_step(&step_name, &settings, &container_name);
            started.await?;
            let exited = self.await_step_exit(&container_name).await?;
            let failure = match exited.has_succeeded() {
                true => None,
                false => {
                    let exit = describe_exit(exited.exit_code, exited.is_out_of_memory);
                    let reason = format!("step {number} of the pre_start of {name} {exit}");
                    Some(self.fail_with_logs(&exited, &reason).await)
                }
            };
            self.warn_if_failed(self.daemon.remove_step(&exited.id).await);
            failure.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    async fn await_step_exit(&self, id: &str) -> Result<LocalContainer, Error> {
        let exited = async || {
            let container = self.daemon.inspect(id).await?;
            Ok((!container.is_running).then_some(container))
        };
        self.poll_until_some(CONTAINER_POLL_INTERVAL, exited).await
    }
}

/// Adds to a step what it inherits: the image, variables, networks and volumes of its service.
fn step_as_service(
    step: &Map<String, Value>,
    service: &ComposeService,
    image: &str,
    container: Option<&LocalContainer>,
) -> Value {
    let networks = service.networks.keys();
    let mut settings = json!({
        "image": image,
        "networks": Vec::from_iter(networks),
        "external_links": service.external_links,
    });
    if service.networks.is_empty() {
        settings = json!({ "image": image, "network_mode": service.network_mode });
    }
    let own = step.iter().filter(|(key, _)| *key != "per_replica");
    for (key, value) in own.filter(|(_, value)| !value.is_null()) {
        settings[key] = value.clone();
    }
    let mut environment = service.environment.clone();
    environment.extend(
        settings["environment"]
            .as_object()
            .cloned()
            .unwrap_or_default(),
    );
    settings["environment"] = environment.into();
    let mut sources = settings["volumes_from"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    sources.extend(container.map(|container| json!(format!("container:{}", container.id))));
    settings["volumes_from"] = sources.into();
    // With the labels of its service, it would get that service's requests.
    settings["labels"] = json!({ "SidecarDiscover": "false", "traefik.enable": "false" });
    settings["pull_policy"] = json!("never");
    settings
}
