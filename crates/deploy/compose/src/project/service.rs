//! One service of a Compose project, and what follows from its own keys. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use catalog::Protocol;
use discovery::{
    docker::project::{BYPASSES_STAND_IN_LABEL, STATEFUL_LABEL},
    parse_bool,
};
use docker::RestartPolicy;
use routes::PortKey;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{
    hooks::Hook,
    mount::{DataPersistence, ServiceMount},
    sections::{
        Build, Dependency, DeploySection, Healthcheck, NetworkAttachment, Port, WithRawJson,
    },
    storage::MountSource,
};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ComposeService {
    pub image: Option<String>,
    pub build: Option<WithRawJson<Build>>,
    pub platform: Value,
    pub command: Value,
    pub(crate) entrypoint: Value,
    pub(crate) healthcheck: Healthcheck,
    pub container_name: Option<String>,
    pub hostname: Option<String>,
    pub labels: Map<String, Value>,
    /// Labels added by `sidecar up`, which appear only in the override file.
    #[serde(skip)]
    pub added_labels: Map<String, Value>,
    pub environment: Map<String, Value>,
    pub(super) secrets: Vec<Value>,
    pub(super) configs: Vec<Value>,
    pub networks: BTreeMap<String, WithRawJson<NetworkAttachment>>,
    pub depends_on: BTreeMap<String, WithRawJson<Dependency>>,
    pub profiles: Vec<String>,
    /// Whether `up` starts the service although it is in a profile.
    #[serde(skip)]
    pub is_switched_on: bool,
    pub links: Vec<String>,
    pub external_links: Vec<String>,
    pub network_mode: String,
    restart: String,
    pub(crate) scale: Option<i64>,
    pub(crate) deploy: DeploySection,
    pub(crate) stop_grace_period: Option<String>,
    /// The steps, as Compose prints them.
    pub(crate) pre_start: Vec<Map<String, Value>>,
    pub(crate) post_start: Vec<Hook>,
    pub pre_stop: Vec<Hook>,
    pub(crate) pull_policy: String,
    pub(crate) mac_address: Option<String>,
    pid: String,
    ipc: String,
    pub(crate) volumes_from: Vec<String>,
    pub volumes: Vec<ServiceMount>,
    pub(crate) expose: Vec<String>,
    pub(crate) ports: Vec<WithRawJson<Port>>,
}

impl ComposeService {
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.get(name)?.as_str()
    }

    /// The value of the label `SidecarProject`, which overrides the project name.
    pub fn project_name_override(&self) -> Option<&str> {
        self.label("SidecarProject").filter(|name| !name.is_empty())
    }

    pub fn is_hidden_from_discovery(&self) -> bool {
        self.label("SidecarDiscover").and_then(parse_bool) == Some(false)
    }

    pub fn build_context(&self) -> Option<&str> {
        self.build.as_ref()?.context.as_deref()
    }

    /// Whether plain Compose would start the service: it has no profile, or an active one.
    pub fn is_enabled_by_profiles(&self) -> bool {
        self.profiles.is_empty() || self.is_switched_on
    }

    pub(crate) fn has_sidecar_direct_label(&self) -> bool {
        self.label(BYPASSES_STAND_IN_LABEL).and_then(parse_bool) == Some(true)
    }

    pub(crate) fn has_health_check(&self) -> bool {
        self.healthcheck.test.is_some() || self.label("HealthCheck").is_some()
    }

    /// Whether Docker restarts the service even after a successful exit. Such a service cannot be a
    /// one-off command.
    pub(crate) fn always_restarts(&self) -> bool {
        ["always", "unless-stopped"].contains(&&*self.restart)
    }

    pub(crate) fn restart_policy(&self) -> RestartPolicy {
        match &self.deploy.restart_policy {
            Some(policy) => policy.into(),
            None => RestartPolicy::parse(&self.restart),
        }
    }

    /// The number of containers that Compose runs for the service.
    pub fn replicas(&self) -> usize {
        let mut numbers = self.scale.into_iter().chain(self.deploy.replicas);
        numbers
            .find_map(|number| number.try_into().ok())
            .unwrap_or(1)
    }

    /// Whether the service is scaled to zero, for example because it only builds a base image.
    pub(crate) fn has_no_replicas(&self) -> bool {
        self.replicas() == 0
    }

    /// The value of the label `SidecarData`, by which the user says whether the service stores
    /// data.
    pub fn stores_data_label_value(&self) -> Option<bool> {
        self.label(STATEFUL_LABEL).and_then(parse_bool)
    }

    /// Classifies the service's data. The caller supplies `has_anonymous_volume`, since only a
    /// container reveals the volumes that its image declares.
    pub(crate) fn data_persistence(&self, has_anonymous_volume: bool) -> DataPersistence {
        match self.stores_data_label_value() {
            Some(true) => DataPersistence::Stateful,
            _ if self.first_data_mount().is_none() && !has_anonymous_volume => {
                DataPersistence::Stateless
            }
            Some(false) => DataPersistence::Disposable,
            None => DataPersistence::Stateful,
        }
    }

    /// Whether the Compose file alone shows that the service is stateful.
    pub fn is_stateful(&self) -> bool {
        self.data_persistence(false) == DataPersistence::Stateful
    }

    /// The first mount in which the service may store data.
    pub fn first_data_mount(&self) -> Option<&ServiceMount> {
        self.data_mounts().next()
    }

    pub fn data_mounts(&self) -> impl Iterator<Item = &ServiceMount> {
        self.volumes
            .iter()
            .filter(|mount| mount.may_store_service_files())
    }

    /// Whether the service has a data mount at this container path.
    pub(crate) fn has_data_mount_at(&self, path: &str) -> bool {
        self.data_mounts().any(|mount| mount.has_target(path))
    }

    /// Returns the service's data mount that has this source, whatever its path in the container.
    pub(crate) fn data_mount_with_source(&self, source: &MountSource) -> Option<&ServiceMount> {
        self.data_mounts()
            .find(|mount| mount.real_source.as_ref() == Some(source))
    }

    /// Returns this service's first data mount that lies inside a directory which `other` mounts as
    /// source code.
    pub fn data_mount_in_code_of(&self, other: &Self) -> Option<&ServiceMount> {
        self.volumes.iter().find(|inner| {
            let mut outer = other.volumes.iter();
            !inner.is_source && outer.any(|outer| outer.is_source && outer.contains(inner))
        })
    }

    /// The `VIRTUAL_*` variables, which configure nginx-proxy.
    pub fn nginx_proxy_variables(&self) -> Map<String, Value> {
        let mut variables = self.environment.clone();
        variables.retain(|name, _| name.starts_with("VIRTUAL_"));
        variables
    }

    /// Whether the service has labels or variables for Traefik, Caddy or nginx-proxy.
    pub fn has_proxy_settings(&self) -> bool {
        let mut labels = self.labels.keys();
        labels.any(|label| label.starts_with("traefik.") || label.starts_with("caddy"))
            || !self.nginx_proxy_variables().is_empty()
    }

    /// The required services in `depends_on`.
    pub fn required_dependencies(&self) -> impl Iterator<Item = &str> {
        let required = self
            .depends_on
            .iter()
            .filter(|(_, dependency)| dependency.is_required());
        required.map(|(name, _)| name.as_str())
    }

    /// Returns the services whose namespaces or volumes this service joins, each with the Compose
    /// key that does so.
    pub fn joined_services(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let modes = [
            ("network_mode", &self.network_mode),
            ("pid", &self.pid),
            ("ipc", &self.ipc),
        ];
        let modes = modes
            .into_iter()
            .filter_map(|(key, mode)| Some((key, mode.split_once(':')?.1)));
        let volumes = self
            .volumes_from
            .iter()
            .filter_map(|from| from.trim_start_matches("container:").split(':').next());
        modes.chain(volumes.map(|name| ("volumes_from", name)))
    }

    /// Whether the service's variables or command contain this hostname.
    pub fn mentions_host(&self, host: &str) -> bool {
        let mut words = self
            .env_values_and_command_words()
            .flat_map(|text| text.split(|char| !is_hostname_char(char)));
        words.any(|word| word == host)
    }

    /// Whether the service uses `host` as an address: in a URL, or in a variable such as
    /// `SMTP_HOST`. A bare word such as `test` does not count.
    pub(crate) fn uses_hostname_as_address(&self, host: &str) -> bool {
        let is_for_hosts = |name: &str| {
            let name = name.to_ascii_uppercase();
            let mut endings = ["HOST", "HOSTNAME", "SERVER", "ADDR", "ADDRESS"].iter();
            endings.any(|ending| name.ends_with(ending))
        };
        let mut variables = self.environment.iter();
        variables.any(|(name, value)| *value == host && is_for_hosts(name))
            || self
                .env_values_and_command_words()
                .any(|text| host_of_url(text) == Some(host))
    }

    /// The paths at which Compose puts the service's secrets and configs.
    pub(crate) fn secret_and_config_paths(&self) -> impl Iterator<Item = String> {
        let grants = self.secrets.iter().chain(&self.configs);
        // A secret without an absolute path is below `/run`.
        grants.filter_map(|grant| {
            let path = grant["target"]
                .as_str()
                .or_else(|| grant["source"].as_str())?;
            Some(format!("/{}", path.trim_start_matches('/')))
        })
    }

    /// Returns the values of the service's variables, and the words of its command and of its
    /// `pre_start` steps.
    fn env_values_and_command_words(&self) -> impl Iterator<Item = &str> {
        let steps = self.pre_start.iter().filter_map(|step| step.get("command"));
        let words = steps
            .chain([&self.command])
            .filter_map(Value::as_array)
            .flatten();
        self.environment
            .values()
            .chain(words)
            .filter_map(Value::as_str)
    }

    /// The ports that the service's variables and command use together with this hostname.
    pub(super) fn ports_used_with_hostname(&self, host: &str) -> Vec<u16> {
        let mut ports = Vec::new();
        for text in self.env_values_and_command_words() {
            ports.extend(ports_after_prefix(&format!("{host}:"), text));
            if format!("{text}/").contains(&format!("http://{host}/")) {
                ports.push(80);
            }
        }
        // Also find ports in pairs of variables such as `DB_HOST` and `DB_PORT`.
        for (name, _) in self.environment.iter().filter(|(_, value)| *value == host) {
            let port = self
                .environment
                .get(&name.replace("HOSTNAME", "HOST").replace("HOST", "PORT"));
            ports.extend(port.and_then(|port| port.as_str()?.parse::<u16>().ok()));
        }
        ports
    }

    /// The container ports listed under `ports`.
    pub(crate) fn published_ports(&self) -> impl Iterator<Item = PortKey> {
        self.ports.iter().filter_map(|port| port.port_key())
    }

    pub(crate) fn declared_ports(&self) -> BTreeSet<PortKey> {
        let exposed = self
            .expose
            .iter()
            .filter_map(|range| parse_port_range(range));
        exposed.flatten().chain(self.published_ports()).collect()
    }
}

/// Parses `80`, `53/udp` or `8000-8010`.
fn parse_port_range(text: &str) -> Option<Vec<PortKey>> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let protocol = Protocol::parse(protocol)?;
    let numbers = first.parse().ok()?..=last.parse().ok()?;
    Some(
        numbers
            .filter(|number| *number != 0)
            .map(|number| (protocol, number))
            .collect(),
    )
}

/// Returns the numbers that directly follow `prefix` in `text`, such as 5432 in `db:5432`. The
/// number in `db:1234@…` is a password, and is skipped.
pub(super) fn ports_after_prefix<'a>(prefix: &'a str, text: &'a str) -> impl Iterator<Item = u16> {
    text.match_indices(prefix).filter_map(move |(at, _)| {
        let is_inside_word = text[..at].ends_with(is_hostname_char);
        let mut rest =
            text[at + prefix.len()..].split(['/', ' ', ',', ';', '?', ')', '}', '"', '\'']);
        rest.next()?.parse().ok().filter(|_| !is_inside_word)
    })
}

fn host_of_url(text: &str) -> Option<&str> {
    let authority = text.split_once("://")?.1.split('/').next()?;
    let address = authority.rsplit('@').next()?;
    address.split(|char| !is_hostname_char(char)).next()
}

pub(crate) fn is_hostname_char(char: char) -> bool {
    char.is_alphanumeric() || "-_.".contains(char)
}
