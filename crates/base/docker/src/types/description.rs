//! The inspection of one container (`GET /containers/ID/json`).

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::{
    container::{Labels, NetworkSettings},
    mount::ContainerMount,
    restart_policy::RestartPolicy,
    state::{ContainerState, HealthState},
};

/// Docker's default for the `interval` of a health check.
const DEFAULT_HEALTHCHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The response to inspecting a container, running or not. Times are in RFC 3339, with the year 1
/// for "never".
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerInspect {
    name: Option<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub id: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub created: String,
    /// ID of the container's image.
    #[serde(default, deserialize_with = "null_as_default")]
    pub image: String,
    /// Number of restarts by the Docker daemon.
    #[serde(default, deserialize_with = "null_as_default")]
    pub restart_count: u64,
    #[serde(default, deserialize_with = "null_as_default")]
    pub state: ContainerRunState,
    #[serde(default, deserialize_with = "null_as_default")]
    pub config: ContainerConfig,
    #[serde(default, deserialize_with = "null_as_default")]
    pub network_settings: NetworkSettings,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) host_config: HostConfig,
    pub(super) resolv_conf_path: Option<String>,
    #[serde(default)]
    mounts: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerRunState {
    #[serde(default, deserialize_with = "null_as_default")]
    pub status: ContainerState,
    /// Whether the container is running. Also true while it is paused or restarting.
    #[serde(default, deserialize_with = "null_as_default")]
    pub running: bool,
    #[serde(default, deserialize_with = "null_as_default")]
    pub exit_code: i64,
    #[serde(default, deserialize_with = "null_as_default")]
    pub started_at: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub finished_at: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub health: HealthCheckState,
    /// PID of the main process, in the daemon's PID namespace.
    pub pid: Option<u32>,
    #[serde(rename = "OOMKilled")]
    pub is_out_of_memory: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HealthCheckState {
    #[serde(default, deserialize_with = "null_as_default")]
    pub status: HealthState,
    log: Option<Vec<HealthCheckLogEntry>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthCheckLogEntry {
    output: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerConfig {
    /// The image reference with which the container was created.
    pub image: Option<String>,
    /// The environment variables, as `NAME=value`. They may be secrets.
    #[serde(default, deserialize_with = "deserialize_strings_lossy")]
    pub env: Vec<String>,
    #[serde(default, deserialize_with = "deserialize_strings_lossy")]
    pub entrypoint: Vec<String>,
    pub(super) labels: Option<Labels>,
    /// The stop signal, as a number or a name.
    pub(super) stop_signal: Option<Value>,
    /// The grace period after the stop signal, in seconds.
    pub stop_timeout: Option<i64>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) exposed_ports: Map<String, Value>,
    #[serde(default)]
    healthcheck: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HostConfig {
    #[serde(default, deserialize_with = "null_as_default")]
    port_bindings: BTreeMap<String, Option<Vec<HostPortBinding>>>,
    pub(super) publish_all_ports: Option<bool>,
    pub(super) network_mode: Option<String>,
    pub(super) auto_remove: Option<bool>,
    #[serde(default)]
    restart_policy: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HostPortBinding {
    pub(super) host_ip: Option<String>,
    pub(super) host_port: Option<String>,
}

impl ContainerInspect {
    /// The container's name, without the leading slash.
    pub fn name(&self) -> &str {
        self.name
            .as_deref()
            .unwrap_or_default()
            .trim_start_matches('/')
    }

    pub fn mounts(&self) -> Vec<ContainerMount> {
        ContainerMount::parse_list(&self.mounts)
    }

    /// The ports that the container's settings or its image expose, such as `80/tcp`.
    pub fn exposed_ports(&self) -> impl Iterator<Item = &str> {
        self.config.exposed_ports.keys().map(String::as_str)
    }

    /// Returns each published container port with its host port or port range. The host port is
    /// empty if Docker chooses it.
    pub fn published_ports(&self) -> impl Iterator<Item = (&str, &str)> {
        let bindings = self.host_config.host_port_bindings();
        bindings.map(|(port, binding)| (port, binding.host_port.as_deref().unwrap_or_default()))
    }

    pub fn restart_policy(&self) -> RestartPolicy {
        RestartPolicy::deserialize(&self.host_config.restart_policy).unwrap_or_default()
    }

    /// Whether Docker removes the container when it exits, as after `docker run --rm`.
    pub fn removes_itself(&self) -> bool {
        self.host_config.auto_remove == Some(true)
    }

    pub fn has_host_network(&self) -> bool {
        self.host_config.network_mode.as_deref() == Some("host")
    }
}

impl HealthCheckState {
    /// Whether the check has run at least once.
    pub fn has_run_at_least_once(&self) -> bool {
        self.log.as_ref().is_some_and(|log| !log.is_empty())
    }

    /// Output of the last run of the check.
    pub fn output(&self) -> &str {
        let last = self.log.as_ref().and_then(|log| log.last());
        last.and_then(|result| result.output.as_deref())
            .unwrap_or_default()
    }
}

impl ContainerConfig {
    /// The interval of the container's health check; Docker's default of 30 s if none is set.
    pub fn healthcheck_interval(&self) -> Duration {
        let nanos = self.healthcheck["Interval"]
            .as_u64()
            .filter(|nanos| *nanos > 0);
        nanos.map_or(DEFAULT_HEALTHCHECK_INTERVAL, Duration::from_nanos)
    }

    pub fn label_names(&self) -> impl Iterator<Item = &str> {
        self.labels.iter().flatten().map(|(name, _)| name.as_str())
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.as_ref()?.get(name)?.as_deref()
    }
}

impl HostConfig {
    /// Returns each container port, such as `80/tcp`, with a host port that it is bound to.
    pub(super) fn host_port_bindings(&self) -> impl Iterator<Item = (&str, &HostPortBinding)> {
        self.port_bindings.iter().flat_map(|(private, bindings)| {
            let bindings = bindings.iter().flatten();
            bindings.map(|binding| (private.as_str(), binding))
        })
    }
}

/// Deserializes `null` as the type's default value, like an absent key.
fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Deserializes a list of strings, and silently skips anything else. A deserialization error could
/// quote a secret, such as an environment variable.
fn deserialize_strings_lossy<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<String>, D::Error> {
    let list = Value::deserialize(deserializer)?;
    let entries = list.as_array().into_iter().flatten();
    Ok(entries
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect())
}
