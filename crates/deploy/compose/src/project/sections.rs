//! The nested Compose settings that deploy decisions depend on, in the long form that Compose
//! prints.

use std::{collections::HashMap, net::IpAddr};

use catalog::Protocol;
use docker::{IpamPool, RestartPolicy};
use routes::PortKey;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error as _},
};
use serde_json::{Map, Value};

/// Undoes Compose's escaping of `$` as `$$`.
pub fn unescape_dollars(text: &str) -> String {
    text.replace("$$", "$")
}

/// Parsed settings together with their raw JSON, so that the override file can repeat all keys,
/// even those of a newer Compose.
#[derive(Debug, Default, derive_more::Deref)]
pub struct WithRawJson<T> {
    #[deref]
    known: T,
    pub(crate) whole: Value,
}

impl<'de, T: DeserializeOwned + Default> Deserialize<'de> for WithRawJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let whole = Value::deserialize(deserializer)?;
        let known = Option::<T>::deserialize(&whole).map_err(D::Error::custom)?;
        Ok(Self {
            known: known.unwrap_or_default(),
            whole,
        })
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Build {
    pub context: Option<String>,
    pub(crate) dockerfile: Option<String>,
    pub(crate) additional_contexts: Map<String, Value>,
}

/// An entry of `depends_on`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Dependency {
    pub(crate) condition: Condition,
    /// Whether the dependent service restarts with this one.
    pub(crate) restart: bool,
    required: Option<bool>,
}

impl Dependency {
    pub(crate) fn is_required(&self) -> bool {
        self.required != Some(false)
    }
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum Condition {
    #[serde(rename = "service_healthy")]
    Healthy,
    #[serde(rename = "service_completed_successfully")]
    Completed,
    #[default]
    #[serde(other)]
    Started,
}

/// A service's settings for one network.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct NetworkAttachment {
    aliases: Vec<String>,
    ipv4_address: Option<String>,
    ipv6_address: Option<String>,
    pub(crate) mac_address: Option<String>,
}

impl NetworkAttachment {
    pub(crate) fn aliases(&self) -> impl Iterator<Item = &str> {
        self.aliases.iter().map(String::as_str)
    }

    pub(crate) fn fixed_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let texts = self.ipv4_address.iter().chain(&self.ipv6_address);
        texts.filter_map(|text| text.parse().ok())
    }

    pub(crate) fn has_fixed_address(&self) -> bool {
        self.ipv4_address.is_some() || self.ipv6_address.is_some()
    }

    /// Whether there is a static address of the same IP family as `address`.
    pub(crate) fn has_fixed_ip_in_family(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(_) => self.ipv4_address.is_some(),
            IpAddr::V6(_) => self.ipv6_address.is_some(),
        }
    }
}

/// An entry of `ports`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    /// The container port. A `u32`, because Compose does not check its range.
    pub(crate) target: u32,
    /// The host port or range; empty if Docker chooses one.
    pub(crate) published: String,
    protocol: Option<String>,
}

impl Port {
    pub(crate) fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("tcp")
    }

    /// The port in the container; `None` if the proxy cannot serve it.
    pub(crate) fn port_key(&self) -> Option<PortKey> {
        let number = self.target.try_into().ok().filter(|number| *number != 0)?;
        Some((Protocol::parse(self.protocol())?, number))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Healthcheck {
    pub(crate) test: Option<Vec<String>>,
    pub(crate) start_period: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DeploySection {
    pub(crate) replicas: Option<i64>,
    pub(crate) update_config: UpdateConfig,
    pub(crate) restart_policy: Option<DeployRestartPolicy>,
}

/// `deploy.restart_policy`, which takes precedence over `restart`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DeployRestartPolicy {
    condition: String,
    max_attempts: u64,
}

impl From<&DeployRestartPolicy> for RestartPolicy {
    fn from(policy: &DeployRestartPolicy) -> Self {
        let name = match policy.condition.as_str() {
            "any" => "always",
            "none" => "no",
            name => name,
        };
        Self {
            name: name.to_owned(),
            maximum_retry_count: policy.max_attempts,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct UpdateConfig {
    /// Number of containers to replace at a time; 0 means all at once.
    pub(crate) parallelism: usize,
    pub(crate) monitor: Option<String>,
    pub(crate) order: UpdateOrder,
    pub(crate) failure_action: FailureAction,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FailureAction {
    Rollback,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum UpdateOrder {
    StartFirst,
    StopFirst,
    #[default]
    #[serde(other)]
    Unstated,
}

/// A network of the project.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Network {
    /// The network's name in Docker.
    pub name: String,
    pub external: bool,
    driver: Option<String>,
    ipam: Ipam,
    /// The addresses of the containers in an external network.
    #[serde(skip)]
    pub(crate) used: Vec<IpAddr>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Ipam {
    config: Vec<IpamPool>,
}

impl Network {
    /// Whether the network is a bridge, and so local to this host.
    pub(crate) fn is_bridge(&self) -> bool {
        matches!(self.driver.as_deref(), None | Some("bridge"))
    }

    pub(crate) fn pools(&self) -> &[IpamPool] {
        &self.ipam.config
    }

    /// Adds the driver, subnets and used addresses of an external network, which only Docker knows.
    pub(crate) fn fill_from_docker_inspect(&mut self, described: &docker::Network) {
        self.driver = Some(described.driver.clone());
        self.ipam.config = described.ipam_pools().cloned().collect();
        self.used = described.used_addresses().collect();
    }
}

/// A volume of the project.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// The volume's name in Docker.
    pub name: Option<String>,
    pub external: bool,
    driver: Option<String>,
    driver_opts: DriverOptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct DriverOptions {
    #[serde(rename = "type")]
    file_system: String,
}

/// The project's volumes, by their keys in the Compose file.
pub(crate) type Volumes = HashMap<String, Volume>;

impl Volume {
    /// Whether a driver or driver options may store the volume's files outside Docker's directory.
    pub(crate) fn has_custom_storage(&self) -> bool {
        self.is_on_network_storage() || !self.driver_opts.file_system.is_empty()
    }

    /// Whether all hosts see the same files in the volume.
    pub(crate) fn is_on_network_storage(&self) -> bool {
        !matches!(self.driver.as_deref(), None | Some("local"))
            || ["nfs", "nfs4", "cifs", "ceph", "glusterfs"]
                .contains(&&*self.driver_opts.file_system)
    }
}
