//! Status and settings of one agent.

use std::{collections::BTreeMap, net::IpAddr};

use catalog::Timestamp;
use drivers::kernel::KernelStatus;
use drivers::{companion::CompanionStatus, envoy::EnvoyStatus, haproxy::HaproxyStatus};
use problem::Problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    AgentStatus, CheckStatus, ClusterStatus, DataPlaneName, GuestStatus, HostCounts,
    InstanceCounts, SourceStatus, StandInMountDirectory, SubjectDiagnostics,
};
use crate::webhooks::ListenerStatus;

/// Summary of an agent and its cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Overview {
    pub agent_version: String,
    pub hostname: String,
    pub cluster_name: String,
    #[schemars(with = "Timestamp")]
    pub started: String,
    /// The current time by the agent's clock.
    #[schemars(with = "Timestamp")]
    pub now: String,
    /// Number of catalog changes that this agent has seen.
    pub version: u64,
    #[serde(flatten)]
    pub status: AgentStatus,
    pub proxy: DataPlaneInfo,
    pub hosts: HostCounts,
    pub instances: InstanceCounts,
    /// Number of services with at least one instance that is not removed.
    pub services: usize,
    /// Whether clients with public addresses need a token to read. Missing if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub closed_to_public: bool,
    /// `open` if the host is part of a cluster without a key, and trusts its network; otherwise
    /// `closed`. Missing before version 0.10.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<api_types::NetworkAccess>,
    /// Status of the guest. Present only in the API of `sidecar connect`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestStatus>,
}

impl Overview {
    /// Whether the agent knows no other host, apart from those that have left.
    pub fn is_single_host(&self) -> bool {
        self.hosts.alive + self.hosts.suspect + self.hosts.dead == 1
    }
}

/// The data plane of a host.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Plane")]
pub struct DataPlaneInfo {
    #[schemars(extend("enum" = drivers::kinds::DataPlaneKind::ALL.map(drivers::kinds::DataPlaneKind::name)))]
    pub plane: DataPlaneName,
    /// IP address at which this host serves the service ports; null without a data plane.
    pub bind_ip: Option<IpAddr>,
    /// The directory through which stand-ins (containers that forward to a service on other hosts)
    /// reach the proxy. Missing for an agent without a state directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stand_ins: Option<StandInMountDirectory>,
}

/// Status of each component of an agent, such as discovery, health checks and webhooks.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Local")]
pub struct LocalStatusResponse {
    /// Whether the response is redacted, because the client is remote and has no token. A redacted
    /// response omits the discovery warnings (`remarks`), and the arguments, notices, output and
    /// problem details of health checks. Missing if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub concealed: bool,
    /// Current problems, failures first.
    pub problems: Vec<Problem>,
    pub sources: BTreeMap<String, SourceStatus>,
    pub remarks: Vec<SubjectDiagnostics>,
    /// Health checks, by ID of the instance.
    pub checks: BTreeMap<String, CheckStatus>,
    /// Webhooks, by name.
    pub listeners: BTreeMap<String, ListenerStatus>,
    /// Membership of this host in its cluster.
    pub cluster: Option<ClusterStatus>,
    /// Status of the Envoy xDS server; present only while it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub envoy: Option<EnvoyStatus>,
    /// Status of HAProxy; present only while the agent controls one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub haproxy: Option<HaproxyStatus>,
    /// Status of the companion on this host; present only while the agent knows one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub companion: Option<CompanionStatus>,
    /// Status of the kernel data plane; present only while it is in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<KernelStatus>,
    /// Status of the DNS server; present only while it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<dns::DnsStatus>,
}

/// The settings of an agent, without secrets.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Settings {
    pub settings: Vec<Setting>,
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The agent's working directory, which is the base of relative paths.
    pub directory: Option<String>,
    /// Identifier of the agent's network namespace, on Linux.
    pub network: Option<String>,
    /// Whether the agent has an environment variable with an unknown, perhaps misspelt, name whose
    /// value looks like a join line or a gossip key. Missing if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub misnamed_key: bool,
}

/// One setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Setting {
    /// Name of the setting's environment variable.
    pub name: String,
    /// Effective value; `(hidden)` for keys, tokens and shell commands.
    pub value: String,
    /// Where the value comes from: the default, the environment, or a command-line flag.
    pub source: String,
}

/// Permissions of the client that made the request.
#[derive(Debug, Clone, Serialize, JsonSchema)]
#[schemars(rename = "Permissions")]
pub struct ClientPermissions {
    pub commands: ClientWriteAccess,
}

/// Condition under which the agent accepts commands, such as a drain, from a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "CommandAccess")]
pub enum ClientWriteAccess {
    /// Commands are always accepted, because the client is on the agent's host.
    Allowed,
    /// Commands are accepted only with an API token.
    NeedToken,
    /// Commands are never accepted, because the client is on another host and the agent has no API
    /// token configured.
    LocalOnly,
}

/// Readiness of an agent.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "status", rename_all = "lowercase")]
#[schemars(rename = "Ready")]
pub enum ReadyResponse {
    Ready,
    Waiting {
        /// The agent's components that are not ready yet.
        awaited: Vec<String>,
        /// Reason why the data plane does not apply new routes.
        #[serde(skip_serializing_if = "Option::is_none")]
        trouble: Option<String>,
    },
}
