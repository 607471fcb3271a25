//! The part of a container's inspection that the agent keeps. It contains no secrets.

use std::{net::IpAddr, ops::RangeInclusive, path::PathBuf};

use catalog::Protocol;
use serde_json::Value;

use super::{
    HealthState, HostAddress, PublishedPort,
    description::{ContainerInspect, HealthCheckState, HostPortBinding},
};
use crate::signal::parse_signal;

/// Maximum length of the stored output of a Docker health check, in characters.
const HEALTH_OUTPUT_CHARS_MAX: usize = 512;

/// Details from `GET /containers/ID/json` that the listing lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerDetails {
    /// Start of the current run by the Docker daemon's clock, in nanoseconds since the epoch;
    /// `None` if the container does not run.
    pub running_since: Option<i64>,
    /// The container's stop signal, if it is not the default one.
    pub stop_signal: Option<u8>,
    /// Grace period after the stop signal, in seconds, if it is not the default one; negative means
    /// no limit.
    pub stop_timeout: Option<i64>,
    /// Result of the Docker health check, if the container has one.
    pub health: Option<DockerHealthResult>,
    /// The image reference with which the container was created.
    pub image: Option<String>,
    /// The ports that the container publishes on fixed host ports, even while it is not running.
    pub port_bindings: Vec<PortBinding>,
    /// All ports that the container has when it runs. If Docker chooses a host port at random, the
    /// container port's number is used as a placeholder for that host port.
    pub ports: Vec<PublishedPort>,
    /// End of the last run by the Docker daemon's clock, in nanoseconds since the epoch.
    pub ended_at: Option<i64>,
    /// Whether the last run was OOM-killed.
    pub is_out_of_memory: bool,
    /// Whether Docker has restarted the container under its restart policy.
    pub is_restarted: bool,
    /// Whether Docker removes the container when it exits (`--rm`).
    pub removes_itself: bool,
    /// PID of the main process, in the daemon's PID namespace; `None` if the container is not
    /// running.
    pub process: Option<u32>,
    /// The value of `--network`; empty if it is unknown.
    pub network_mode: String,
    /// The container's own addresses in all networks.
    pub addresses: Vec<IpAddr>,
    /// Path of the container's `/etc/resolv.conf` on the daemon's host.
    pub resolv_conf: PathBuf,
}

/// Result of a container's Docker health check (`HEALTHCHECK`).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DockerHealthResult {
    /// Whether the health check passes; `None` while the container is starting and there is no
    /// result yet.
    pub healthy: Option<bool>,
    /// Beginning of the check's last output; empty if that is unknown.
    pub output: String,
}

/// A host port that a container is configured to publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortBinding {
    pub host: HostAddress,
    pub(super) protocol: Protocol,
    /// The range of host ports, from which Docker picks one.
    pub(super) host_ports: RangeInclusive<u16>,
}

impl PortBinding {
    /// Parses the host binding of a container port such as `80/tcp`. Returns `None` if Docker
    /// chooses the host port at random.
    fn from_host_port(private: &str, binding: &HostPortBinding) -> Option<Self> {
        let (_, protocol) = private.split_once('/').unwrap_or((private, "tcp"));
        let numbers = binding.host_port.as_deref()?;
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        let first = first.parse().ok().filter(|port| *port != 0)?;
        Some(Self {
            host: HostAddress::parse(binding.host_ip.as_deref().unwrap_or_default())?,
            protocol: Protocol::parse(protocol)?,
            host_ports: first..=last.parse().ok()?,
        })
    }

    pub fn candidate_host_ports(&self) -> impl Iterator<Item = (Protocol, u16)> {
        let protocol = self.protocol;
        self.host_ports
            .clone()
            .map(move |number| (protocol, number))
    }
}

impl From<ContainerInspect> for ContainerDetails {
    fn from(container: ContainerInspect) -> Self {
        let ContainerInspect {
            state,
            config,
            host_config,
            ..
        } = container;
        let nanos = |time: String| {
            let time = time.parse::<jiff::Timestamp>().ok()?;
            i64::try_from(time.as_nanosecond()).ok()
        };
        let bindings = || host_config.host_port_bindings();
        let port_bindings = bindings()
            .filter_map(|(private, binding)| PortBinding::from_host_port(private, binding));
        let fixed = bindings().filter_map(|(private, binding)| {
            let public = PortBinding::from_host_port(private, binding)
                .map(|fixed| *fixed.host_ports.start());
            PublishedPort::for_stopped_container(private, binding.host_ip.clone(), public)
        });
        let publishes_all = host_config.publish_all_ports == Some(true);
        let exposed = config.exposed_ports.iter();
        let others = exposed
            .filter(|(private, _)| bindings().all(|(bound, _)| bound != *private))
            .filter_map(|(private, _)| PublishedPort::for_stopped_container(private, None, None))
            .map(|port| PublishedPort {
                public: port.public.filter(|_| publishes_all),
                ..port
            });
        Self {
            addresses: container.network_settings.addresses().collect(),
            resolv_conf: container.resolv_conf_path.unwrap_or_default().into(),
            removes_itself: host_config.auto_remove == Some(true),
            is_restarted: container.restart_count > 0,
            process: state.pid.filter(|process| *process != 0),
            network_mode: host_config.network_mode.clone().unwrap_or_default(),
            port_bindings: port_bindings.collect(),
            ports: fixed.chain(others).collect(),
            ended_at: nanos(state.finished_at),
            is_out_of_memory: state.is_out_of_memory == Some(true),
            running_since: nanos(state.started_at).filter(|_| state.running),
            stop_signal: config.stop_signal.and_then(|signal| match signal {
                Value::String(text) => parse_signal(&text),
                other => parse_signal(&other.to_string()),
            }),
            stop_timeout: config.stop_timeout,
            image: config.image,
            health: DockerHealthResult::from_health(&state.health),
        }
    }
}

impl DockerHealthResult {
    fn from_health(health: &HealthCheckState) -> Option<Self> {
        let healthy = match health.status {
            HealthState::Healthy => Some(true),
            HealthState::Unhealthy => Some(false),
            HealthState::Starting => None,
            HealthState::Unchecked | HealthState::Other => return None,
        };
        let output = health.output().trim().chars().take(HEALTH_OUTPUT_CHARS_MAX);
        Some(Self {
            healthy,
            output: output.collect(),
        })
    }
}
