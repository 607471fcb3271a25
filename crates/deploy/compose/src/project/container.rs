//! The facts about a project's container that deploy decisions depend on.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use api_types::selection::short_id;
use catalog::Timestamp;
use discovery::{
    docker::{
        compose::{PROJECT_LABEL, SERVICE_LABEL},
        placement::CONFIG_FILES_LABEL,
        project::{
            BYPASSES_STAND_IN_LABEL, SERVICE_LIST_LABEL, SERVICE_NAME_LABEL, STAND_IN_LABEL,
            STATEFUL_LABEL, STATEFUL_LABEL_COPY_VALUE,
        },
    },
    parse_bool,
};
use docker::{ContainerInspect, ContainerMount, ContainerState, HealthState, RestartPolicy};

use super::mount::MountRole;
use crate::project::{
    contents::resolve_symlinks,
    storage::{DataMountRecord, MountSource},
    targets,
};

/// The longest time that Compose takes from creating a container to starting it. If a container's
/// start time is later than that, it was restarted manually or by a reboot, which Docker's restart
/// count does not show.
const FIRST_START_DELAY_MAX: Duration = Duration::from_secs(20);

/// A container of the project on this host, running or not.
#[derive(Debug, Clone, Default)]
pub struct LocalContainer {
    /// The short container ID. The agent also uses it as the ID of the service instance.
    pub id: String,
    pub name: String,
    pub(crate) project: String,
    pub service: String,
    /// Compose's replica number for the container within its service.
    pub(crate) number: String,
    pub is_stand_in: bool,
    /// Whether the container is running, paused, or waiting for a restart.
    pub is_running: bool,
    pub status: ContainerState,
    pub exit_code: i64,
    /// Whether the container was OOM-killed.
    pub(crate) is_out_of_memory: bool,
    /// Whether the container was started only once, right after its creation.
    pub(crate) has_started_once: bool,
    /// Number of restarts by Docker's restart policy.
    pub restarts: u64,
    pub restart_policy: RestartPolicy,
    /// The state of the container's `healthcheck`.
    pub health: HealthState,
    /// Output of the last `healthcheck` run.
    pub health_output: String,
    /// The `healthcheck` interval if Docker has not yet run the first check; `None` afterwards.
    pub(crate) first_check_after: Option<Duration>,
    /// The value of the container's `HealthCheck` label.
    pub check_label: Option<String>,
    /// The PID of the container's main process, as Docker reports it.
    pub(crate) process: Option<u32>,
    pub has_host_network: bool,
    /// The TCP ports that the container's settings or image expose. `published` has those that are
    /// published on the host.
    pub exposed: BTreeSet<u16>,
    pub published: BTreeSet<u16>,
    /// The host ports and ranges that the container requests, such as `8080/tcp`.
    pub(crate) host_ports: Vec<String>,
    pub image_id: String,
    pub has_writable_mount: bool,
    /// The mounts in which the container may store data.
    pub records: Vec<DataMountRecord>,
    /// Variables that point to the data directory, such as `PGDATA`, with their values.
    pub path_variables: Vec<(String, String)>,
    /// A hash of the value of each variable that is not empty.
    pub(crate) variables: BTreeMap<String, u64>,
    /// The source of each bind mount, by its path in the container.
    pub binds: BTreeMap<String, String>,
    /// The paths of all mounts in the container.
    pub(crate) mount_points: Vec<String>,
    /// Whether the container or its image has a label `ServicePort_…`.
    pub(crate) has_service_port_label: bool,
    /// The container's start time if it is running, otherwise its exit time. `None` if it has never
    /// run.
    pub(crate) last_run: Option<Timestamp>,
    /// The ID of an anonymous data volume, such as one that only the image declares.
    pub anonymous_volume: Option<String>,
    /// Whether the container has the labels that sidecar's override file adds to a local service.
    pub has_labels: bool,
    /// The project's service names that the container's labels announce to the cluster.
    pub announced: Vec<String>,
    pub is_accepted_copy: bool,
    /// The creation time, in RFC 3339.
    pub created: String,
    /// The Compose files from which the container was created.
    pub files: Vec<PathBuf>,
    /// Compose's config hash. Compose recreates the container when its service's hash differs.
    pub(crate) hash: String,
    pub image: Option<String>,
    pub(crate) entrypoint: Vec<String>,
    /// The links that the override file gave the container: each hostname with the [network
    /// alias](crate::plan::links) that it points to.
    pub(crate) links: BTreeMap<String, String>,
    /// The container's network aliases that sidecar added for other containers' links to point to.
    pub(crate) targets: BTreeSet<String>,
    /// The container's current IP addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// The static IP addresses in the container's settings.
    pub(crate) fixed_addresses: Vec<IpAddr>,
    /// Whether the container has the label `ProxyMode=http`, which `--http` sets.
    pub(crate) is_http: bool,
    /// Whether the container has the label `SidecarDirect`, which a stand-in copies from its
    /// service.
    pub is_direct: bool,
    /// The container's `stop_grace_period`.
    pub stop_timeout: Option<Duration>,
}

impl LocalContainer {
    pub fn new(project: &str, container: &ContainerInspect) -> Self {
        let (state, config) = (&container.state, &container.config);
        let (networks, mounts) = (&container.network_settings, container.mounts());
        let label = |name| config.label(name).unwrap_or_default();
        let created = parse_docker_time(&container.created).unwrap_or(Timestamp::EPOCH);
        let fixed_addresses: Vec<_> = networks.static_addresses().collect();
        Self {
            id: short_id(&container.id).to_owned(),
            name: container.name().to_owned(),
            project: label(PROJECT_LABEL).to_owned(),
            service: label(SERVICE_LABEL).to_owned(),
            number: label("com.docker.compose.container-number").to_owned(),
            is_stand_in: config.label(STAND_IN_LABEL).is_some(),
            is_running: state.running,
            status: state.status.clone(),
            exit_code: state.exit_code,
            is_out_of_memory: state.exit_code != 0 && state.is_out_of_memory == Some(true),
            has_started_once: container.restart_count == 0
                && parse_docker_time(&state.started_at)
                    .is_some_and(|at| at.since(created) < FIRST_START_DELAY_MAX),
            restarts: container.restart_count,
            restart_policy: container.restart_policy(),
            health: state.health.status,
            health_output: state.health.output().to_owned(),
            first_check_after: (state.health.status == HealthState::Starting
                && !state.health.has_run_at_least_once())
            .then(|| config.healthcheck_interval()),
            check_label: config.label("HealthCheck").map(str::to_owned),
            process: state.pid,
            has_host_network: container.has_host_network(),
            exposed: container
                .exposed_ports()
                .filter_map(parse_tcp_port)
                .collect(),
            published: container
                .published_ports()
                .filter_map(|(port, _)| parse_tcp_port(port))
                .collect(),
            host_ports: container
                .published_ports()
                .filter_map(format_host_port)
                .collect(),
            image_id: container.image.clone(),
            has_writable_mount: mounts
                .iter()
                .any(|mount| mount.is_writable_non_temp_volume() || mount.is_writable_bind()),
            records: mounts
                .iter()
                .filter_map(|mount| mount_record(label(SERVICE_LABEL), mount, created))
                .collect(),
            path_variables: parse_data_path_variables(&config.env),
            variables: env_value_hashes(&config.env),
            binds: mounts
                .iter()
                .filter(|mount| mount.name.is_empty())
                .map(|mount| (mount.destination.clone(), mount.source.clone()))
                .collect(),
            mount_points: mounts
                .iter()
                .map(|mount| mount.destination.clone())
                .collect(),
            has_service_port_label: config
                .label_names()
                .any(|name| name.starts_with("ServicePort_") && !label(name).is_empty()),
            last_run: parse_docker_time(&state.started_at)
                .max(parse_docker_time(&state.finished_at)),
            anonymous_volume: mounts
                .iter()
                .find(|mount| mount.is_writable_non_temp_volume() && mount.is_anonymous())
                .map(|mount| mount.name.clone()),
            has_labels: config.label(SERVICE_NAME_LABEL).is_some(),
            announced: label(SERVICE_LIST_LABEL)
                .split_terminator(',')
                .map(str::to_owned)
                .collect(),
            is_accepted_copy: label(STATEFUL_LABEL) == STATEFUL_LABEL_COPY_VALUE,
            created: container.created.clone(),
            files: label(CONFIG_FILES_LABEL)
                .split(',')
                .map(PathBuf::from)
                .collect(),
            hash: label("com.docker.compose.config-hash").to_owned(),
            image: config.image.clone(),
            entrypoint: config.entrypoint.clone(),
            links: networks
                .links()
                .filter_map(|link| targets::parse_generated_link(link, project))
                .collect(),
            targets: networks
                .aliases()
                .filter_map(|alias| targets::strip_alias_suffix(alias, project))
                .collect(),
            addresses: networks.addresses().collect(),
            fixed_addresses,
            is_http: label("ProxyMode") == "http",
            is_direct: parse_bool(label(BYPASSES_STAND_IN_LABEL)) == Some(true),
            stop_timeout: config
                .stop_timeout
                .and_then(|seconds| seconds.try_into().ok())
                .map(Duration::from_secs),
        }
    }

    /// Whether plain Compose created the container, without sidecar's override file.
    pub fn is_unmanaged(&self) -> bool {
        !self.has_labels && !self.is_stand_in
    }

    /// Whether the container's process exists at this moment. Unlike `is_running`, this is false
    /// while the container waits for a restart.
    pub fn is_up(&self) -> bool {
        self.is_running && self.status != ContainerState::Restarting
    }

    pub fn has_succeeded(&self) -> bool {
        self.status == ContainerState::Exited && self.exit_code == 0
    }

    /// Whether the container has a fixed host port or a static IP address.
    pub(crate) fn has_fixed_port_or_address(&self) -> bool {
        !self.host_ports.is_empty() || !self.fixed_addresses.is_empty()
    }

    /// Whether both containers need the same name, host port or static address.
    pub(crate) fn shares_name_port_or_static_ip(&self, other: &Self) -> bool {
        self.name == other.name
            || self
                .host_ports
                .iter()
                .any(|port| other.host_ports.contains(port))
            || self
                .fixed_addresses
                .iter()
                .any(|address| other.fixed_addresses.contains(address))
    }

    /// The tag of the container's image; empty if it has none.
    pub(crate) fn image_tag(&self) -> &str {
        let last_part = self
            .image
            .as_deref()
            .and_then(|image| image.rsplit('/').next());
        let tag = last_part.and_then(|part| part.rsplit_once(':'));
        tag.map_or("", |(_, tag)| tag)
    }
}

/// Parses a TCP port such as `80/tcp`. Compose may omit the protocol, so `80` is accepted too.
fn parse_tcp_port(text: &str) -> Option<u16> {
    text.trim_end_matches("/tcp").parse().ok()
}

fn format_host_port((port, published): (&str, &str)) -> Option<String> {
    let protocol = port.split_once('/').map_or("tcp", |(_, protocol)| protocol);
    (!["", "0"].contains(&published)).then(|| format!("{published}/{protocol}"))
}

/// Builds the record of a container's data mount. Returns `None` for a mount that holds no data.
fn mount_record(
    service: &str,
    mount: &ContainerMount,
    since: Timestamp,
) -> Option<DataMountRecord> {
    let source = Path::new(&mount.source);
    let source =
        if mount.is_writable_bind() && MountRole::from_bind_source(source) == MountRole::Data {
            MountSource::Path(resolve_symlinks(source))
        } else if !mount.is_writable_non_temp_volume() {
            return None;
        } else if mount.is_anonymous() {
            MountSource::Anonymous(mount.name.clone())
        } else {
            MountSource::Volume(mount.name.clone())
        };
    Some(DataMountRecord {
        service: service.to_owned(),
        path: mount.destination.clone(),
        source,
        since,
        is_former: false,
    })
}

pub(crate) fn parse_data_path_variables(environment: &[String]) -> Vec<(String, String)> {
    let variables = environment.iter().filter_map(|entry| entry.split_once('='));
    let paths = variables.filter(|(name, value)| name.contains("DATA") && value.starts_with('/'));
    paths
        .map(|(name, path)| (name.to_owned(), path.to_owned()))
        .collect()
}

fn env_value_hashes(environment: &[String]) -> BTreeMap<String, u64> {
    let variables = environment.iter().filter_map(|entry| entry.split_once('='));
    variables
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| (name.to_owned(), sys::fnv1a(value.bytes())))
        .collect()
}

/// Parses a Docker timestamp. Returns `None` for the year 1, which means "never".
fn parse_docker_time(text: &str) -> Option<Timestamp> {
    text.parse().ok().filter(|time| *time > Timestamp::EPOCH)
}
