//! Takes an inventory of one Compose project on this Docker daemon. Unlike the catalog, it includes
//! containers started by plain Compose, stopped containers, and volumes left by `down`.

use catalog::Timestamp;
use docker::{Container, ContainerMount, DaemonEndpoint, DaemonError, DockerClient, Filter};
use net::resolver::Resolver;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    compose,
    placement::{self, StatefulService, StoredProjectPlacement},
    project,
};
use crate::parse_bool;

/// Maximum number of containers, and of volumes, in one host's inventory.
const ENTRIES_MAX: usize = 256;

/// The containers and volumes of one Compose project, on all hosts of the cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Inventories")]
pub struct ProjectInventory {
    /// The inventory of each host that responded.
    pub hosts: Vec<HostInventory>,
    /// Hosts without an inventory: the host or its Docker daemon is down or did not respond, or its
    /// agent is older than 0.6.0.
    pub unanswered: Vec<String>,
}

impl ProjectInventory {
    /// Returns the inventory of a host.
    pub fn for_host(&self, host: &str) -> Option<&HostInventory> {
        self.hosts.iter().find(|inventory| inventory.host == host)
    }

    /// Adds a host's inventory, or records the host as unanswered if `response` is `None`. The
    /// hosts stay sorted by name, so that a command's output does not depend on the order of the
    /// responses.
    pub fn add_host_inventory(&mut self, host: String, response: Option<HostInventory>) {
        match response {
            Some(inventory) => {
                let place = self.hosts.partition_point(|other| other.host < host);
                self.hosts
                    .insert(place, HostInventory { host, ..inventory });
            }
            None => self.unanswered.push(host),
        }
    }
}

/// The services and volumes on one host that may hold data of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Inventory")]
pub struct HostInventory {
    /// Name of the host.
    pub host: String,
    /// The services that may have stored data: first those found by their containers, then those
    /// recorded in the host's stored placement.
    pub services: Vec<StatefulService>,
    /// Names of the volumes that Compose created for the project. Only set if the host has no
    /// stored placement.
    pub volumes: Vec<String>,
    /// The services that the stored placement assigns to this host, including those that have
    /// exited.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chosen: Vec<String>,
}

/// Returns a project's inventory on this Docker daemon. The `host` field is left empty.
///
/// # Errors
/// Fails if the Docker daemon does not respond.
pub async fn take_inventory(
    endpoint: &DaemonEndpoint,
    resolver: &Resolver,
    project: &str,
) -> Result<HostInventory, DaemonError> {
    let client = DockerClient::new(endpoint.clone(), resolver.clone());
    let label = format!("{}={project}", compose::PROJECT_LABEL);
    let mut inventory = HostInventory::default();
    let mut containers = client.list_with_label(&label).await?;
    containers.retain(may_hold_persistent_data);
    containers.truncate(ENTRIES_MAX);
    for container in &containers {
        let last_run = match client.inspect_container_details(&container.id).await {
            Err(DaemonError::NotFound { .. }) => None,
            inspected => inspected.map(|state| state.running_since.or(state.ended_at))?,
        };
        inventory
            .services
            .extend(last_run.map(|nanos| to_stateful_service(container, nanos)));
    }
    let choices = client
        .list_volumes(&[Filter::Label(placement::PLACEMENT_LABEL)])
        .await?;
    if let Some(stored) = StoredProjectPlacement::latest_by_project(&choices).remove(project) {
        let body = stored.body.unwrap_or_default();
        inventory.services.extend(body.data);
        inventory.chosen = body.local.into_iter().take(ENTRIES_MAX).collect();
    } else {
        let volumes = client.list_volumes(&[Filter::Label(&label)]).await?;
        let names = volumes.into_iter().map(|volume| volume.name);
        inventory.volumes = names.take(ENTRIES_MAX).collect();
    }
    Ok(inventory)
}

/// Returns the identity of a Docker daemon.
///
/// # Errors
/// Fails if the Docker daemon does not respond.
pub async fn daemon_identity(
    endpoint: &DaemonEndpoint,
    resolver: &Resolver,
) -> Result<Vec<String>, DaemonError> {
    let client = DockerClient::new(endpoint.clone(), resolver.clone());
    Ok(client.daemon_info().await?.into_identity_fields())
}

fn may_hold_persistent_data(container: &Container) -> bool {
    let has_mount = || {
        container.has_data_volume()
            || container
                .mounts()
                .iter()
                .any(ContainerMount::is_writable_bind)
    };
    let labelled = container
        .label(project::STATEFUL_LABEL)
        .and_then(parse_bool);
    compose::compose_project_name(container).is_some()
        && !compose::is_one_off(container)
        && container.label(project::STAND_IN_LABEL).is_none()
        && labelled.unwrap_or_else(has_mount)
}

fn to_stateful_service(container: &Container, last_run: i64) -> StatefulService {
    let paths = |is_wanted: fn(&ContainerMount) -> bool| {
        let mounts = container.mounts().into_iter().filter(is_wanted);
        mounts.map(|mount| mount.destination).collect()
    };
    StatefulService {
        service: container
            .label(compose::SERVICE_LABEL)
            .unwrap_or_default()
            .to_owned(),
        is_running: !container.is_stopped(),
        last_run: Some(Timestamp::from_unix_nanos(last_run.into())),
        volume_paths: paths(ContainerMount::is_writable_non_temp_volume),
        directory_paths: paths(project::is_likely_data_mount),
    }
}
