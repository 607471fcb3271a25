//! API types for service instances.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{InstanceRecord, PortReachability, Snapshot, Status, Timestamp};
use health::CheckStatus;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{InstanceStatus, Mode, PrivateAccess, Transport, UnroutedReason};

/// Instances, sorted by host and ID.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Instances<I = Instance> {
    /// Version of this agent's catalog: the number of changes that it has seen.
    #[serde(default)]
    pub version: u64,
    /// Name of the service; only in the response for a single service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub instances: Vec<I>,
}

/// One running copy of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Instance {
    pub id: String,
    /// Name of the service.
    pub name: String,
    pub image: String,
    /// Part of the image reference after its last colon; empty if there is none.
    pub version: String,
    pub hostname: String,
    #[schemars(with = "Status")]
    pub status: InstanceStatus,
    /// True if the instance is a tombstone because its host is dead, not because it was removed;
    /// otherwise missing. Events never include this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
    #[schemars(with = "Timestamp")]
    pub created: String,
    /// Timestamp of the record, by the clock of its host.
    #[schemars(with = "Timestamp")]
    pub updated: String,
    /// The proxy mode: `http`, `tcp` or `ws`. Other values in a record are returned unchanged, but
    /// not routed.
    pub mode: Mode,
    #[schemars(range(min = 1))]
    pub weight: u8,
    pub ports: Vec<Port>,
    /// Value of the instance's `Sticky` label; missing without that label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sticky: Option<String>,
    /// True if the instance is a backup (label `SidecarBackup`); otherwise missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// True if connections are closed when the instance turns unhealthy (label
    /// `OnUnhealthy=close`); otherwise missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub closes: bool,
    /// The instance's Compose project; only present for an instance of `sidecar compose`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<InstanceProject>,
}

/// The multi-host Compose project that an instance belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ProjectPart")]
pub struct InstanceProject {
    /// Name of the project.
    pub name: String,
    /// Names of the services in the project's Compose file. Services that were added to the file
    /// after this instance was deployed may be missing.
    pub services: Vec<String>,
    /// Whether the instance stores data on its host.
    pub data: bool,
}

/// A port of an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Port {
    /// The port's protocol: `tcp` or `udp`.
    #[serde(rename = "type")]
    pub kind: Transport,
    pub port: u16,
    /// The ServicePort; 0 if there is none. If there is none and the port is private (its address
    /// is valid only on its own host), it is called a named port: clients reach it by the service's
    /// name, through a stand-in.
    pub service_port: u16,
    pub ip: String,
    /// How a private port (one whose address is only valid on its own host) is reached; missing for
    /// other ports. `tunnel` if other hosts reach it through a tunnel, `local` if its host has no
    /// gossip key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private: Option<PrivateAccess>,
    /// True if the container does not declare this port; otherwise missing. Such a port has no
    /// ServicePort, and its address is valid only on its own host. Clients reach it by the
    /// service's name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub observed: bool,
}

impl From<&InstanceRecord> for Instance {
    fn from(record: &InstanceRecord) -> Self {
        let declared = record
            .port_list()
            .len()
            .saturating_sub(record.tags.undeclared_port_count());
        let ports = record
            .port_list()
            .iter()
            .enumerate()
            .map(|(index, port)| Port {
                observed: index >= declared,
                kind: port.kind.as_str().into(),
                port: port.port,
                service_port: port.service_port,
                ip: port.ip.clone(),
                private: match port.reachability {
                    PortReachability::Public => None,
                    PortReachability::Tunnel => Some(PrivateAccess::Tunnel),
                    PortReachability::Local => Some(PrivateAccess::Local),
                },
            });
        Self {
            id: record.id.clone(),
            name: record.name.clone(),
            image: record.image.clone(),
            version: record.image_tag().to_owned(),
            hostname: record.hostname.clone(),
            status: record.status.into(),
            down: false,
            created: record.created.to_string(),
            updated: record.updated.to_string(),
            mode: proxy_mode_of(record),
            weight: record.weight(),
            ports: ports.collect(),
            sticky: record.tags.sticky_mode().map(|sticky| sticky.to_string()),
            backup: record.tags.is_backup(),
            closes: record.tags.closes_on_failure(),
            project: record.compose_project_name().map(|name| InstanceProject {
                name: name.to_owned(),
                services: record.tags.compose_services().map(str::to_owned).collect(),
                data: record.tags.stores_local_data(),
            }),
        }
    }
}

/// Returns the mode in which the instance is routed; an unknown mode is returned unchanged.
pub fn proxy_mode_of(record: &InstanceRecord) -> Mode {
    record
        .parsed_proxy_mode()
        .map_or_else(|| record.proxy_mode.as_str().into(), Mode::from)
}

impl Instance {
    /// Converts a catalog record. `snapshot` is used to find out whether the record's host is dead.
    pub fn from_record(snapshot: &Snapshot, record: &InstanceRecord) -> Self {
        Self {
            down: snapshot.is_tombstoned_by_host_death(record),
            ..record.into()
        }
    }

    /// Returns whether the instance was stopped or removed, as opposed to lost with a dead host.
    pub fn is_removed_by_live_host(&self) -> bool {
        self.is_tombstone() && !self.down
    }

    /// Returns whether the instance is gone and only its tombstone is left.
    pub fn is_tombstone(&self) -> bool {
        self.status == InstanceStatus::Tombstone
    }

    /// Returns the instance's status as the CLI displays it.
    pub fn display_status(&self) -> &str {
        self.status.display_name(self.down)
    }

    /// Returns the instance's Compose service name, if it is part of a project.
    pub fn compose_service_name(&self) -> Option<&str> {
        let project = &self.project.as_ref()?.name;
        self.name.strip_prefix(project)?.strip_prefix('/')
    }

    /// Returns whether the instance is healthy and not drained.
    pub fn is_alive(&self) -> bool {
        self.status == InstanceStatus::Alive
    }

    /// Returns whether the instance or its host is drained.
    pub fn is_draining(&self) -> bool {
        self.status == InstanceStatus::Draining
    }

    /// Returns whether the instance fails its health check, or its container has crashed.
    pub fn is_unhealthy(&self) -> bool {
        self.status == InstanceStatus::Unhealthy
    }

    /// Returns whether the instance is a Kubernetes pod: only pods have a UUID as their ID.
    pub fn is_pod(&self) -> bool {
        let groups = self.id.split('-').map(str::len);
        groups.eq([8, 4, 4, 4, 12])
    }

    /// Returns the ports that claim a service port.
    pub fn ports_with_service_port(&self) -> impl Iterator<Item = &Port> {
        self.ports.iter().filter(|port| port.service_port != 0)
    }

    /// Returns the ports that clients reach through stand-ins: those that are private (their
    /// address is valid only on their own host) and have no service port.
    pub fn ports_behind_stand_ins(&self) -> impl Iterator<Item = &Port> {
        self.ports
            .iter()
            .filter(|port| port.service_port == 0 && port.private.is_some())
    }

    /// Returns whether other hosts cannot reach one of the instance's ports. That is the case if
    /// the port is private (its address is valid only on its own host), and that host has no gossip
    /// key, which tunnels require.
    pub fn has_untunnelled_port(&self) -> bool {
        self.ports
            .iter()
            .any(|port| port.private == Some(PrivateAccess::Local))
    }

    /// Returns the claimed service ports.
    pub fn service_ports(&self) -> BTreeSet<u16> {
        self.ports_with_service_port()
            .map(|port| port.service_port)
            .collect()
    }
}

/// All that an agent knows about one instance.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct InstanceDetail {
    /// Version of this agent's catalog: the number of changes that it has seen.
    pub version: u64,
    pub instance: Instance,
    /// The instance's health check; only known to the agent on the instance's host.
    pub check: Option<CheckStatus>,
    /// Whether the responding agent runs on the instance's host. If not, `check` is null, and only
    /// the agent on the instance's host can report it.
    pub check_at_host: bool,
    /// Description of the last failed check of an unhealthy instance, even on another host. Null if
    /// that host does not respond.
    pub failure: Option<String>,
    /// Whether this agent routes to the instance, for each ServicePort.
    pub routes: Vec<InstanceRoute>,
    /// The instance's private TCP ports (those whose address is valid only on its own host) that a
    /// client on any host has called through the built-in proxy. Calls from this host count only
    /// while the instance is routed. Only known for an instance of this host; missing if no port is
    /// known.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub called_ports: BTreeSet<u16>,
}

/// Whether traffic to one ServicePort is routed to an instance, and if not, why.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InstanceRoute {
    pub service_port: u16,
    pub routed: bool,
    /// Why the instance is not routed; null if it is routed. `not-alive`: its status is not alive.
    /// `reserve`: this host's clients use nearer instances. `standby`: it is a backup, and another
    /// instance is healthy. `pending`: the agent has not computed the route yet. Any other value is
    /// the reason why the instance was excluded from the route.
    pub reason: Option<UnroutedReason>,
    /// The `reason` as a sentence.
    pub explanation: Option<String>,
}

/// A container of the agent's host, whether it runs or not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Container")]
pub struct AgentHostContainer {
    /// The container's short ID, which is also its instance ID.
    pub id: String,
    /// Name of the container's service.
    pub service: String,
    /// Status of the container's instance; null if the agent has no record of it.
    #[schemars(with = "Option<Status>")]
    pub status: Option<InstanceStatus>,
}

/// Result of looking up a name, both as a service of the cluster and as a container on the agent's
/// host.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Named")]
pub struct NameLookupResponse {
    /// Number of instances of the service with this name, across all hosts. Removed instances are
    /// not counted.
    pub instances: usize,
    /// The container with this name; null if there is none.
    pub container: Option<AgentHostContainer>,
    /// The last container with this name, if it was removed and its instance is still listed;
    /// otherwise missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed: Option<AgentHostContainer>,
    /// The error that prevented listing the containers; missing if there was none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// Descriptions of failed health checks, keyed by host name and instance ID.
pub type HealthCheckFailures = BTreeMap<(String, String), String>;
