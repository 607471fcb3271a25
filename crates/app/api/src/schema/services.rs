//! Summaries of services.

use std::collections::BTreeSet;

use catalog::{InstanceRecord, Snapshot, Status};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CauseCode, Mode};

/// Number of instances by status.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "ByStatus")]
pub struct InstanceCounts {
    pub alive: u64,
    pub unhealthy: u64,
    pub unknown: u64,
    pub draining: u64,
    pub tombstone: u64,
    /// Number of instances on dead hosts. The count `tombstone` includes these instances too,
    /// although they were not removed.
    pub down: u64,
}

/// State of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ServiceState {
    /// The service has a healthy instance.
    #[default]
    Up,
    /// The service has instances, perhaps on dead hosts, and none is healthy.
    Down,
    /// All instances of the service were stopped or removed.
    Removed,
}

/// The condition of a service, as the CLI and the web UI show it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Condition")]
pub enum ServiceCondition {
    /// The service is served, and no instance fails, is left out of a route or is on a dead host.
    Up,
    /// The service is served, but an instance fails, is left out of a route or is on a dead host.
    Degraded,
    /// No instance is both healthy and routed, although the service should run or has callers.
    Down,
    /// No instance is healthy, and none is expected to be.
    #[default]
    Idle,
}

/// A reason why instances of a service get no calls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Cause")]
pub struct OutageCause {
    /// Machine-readable reason. For `unhealthy`, the instance's details have the failed health
    /// check.
    #[schemars(extend("enum" = CauseCode::WORDS))]
    pub code: CauseCode,
    /// Human-readable reason.
    pub text: String,
}

impl InstanceCounts {
    /// Headings of [`InstanceCounts::table_cells`].
    pub const TABLE_HEADINGS: [&str; 5] = ["ALIVE", "UNHEALTHY", "UNKNOWN", "DRAINING", "GONE"];

    /// Counts `instances`, which belong to `snapshot`, by status.
    pub(crate) fn from_instances<'a>(
        snapshot: &Snapshot,
        instances: impl Iterator<Item = &'a std::sync::Arc<InstanceRecord>>,
    ) -> Self {
        let mut counts = Self::default();
        for instance in instances {
            counts.add(snapshot, instance);
        }
        counts
    }

    /// Adds one instance from `snapshot` to the counts.
    pub(crate) fn add(&mut self, snapshot: &Snapshot, instance: &InstanceRecord) {
        *match instance.status {
            Status::Alive => &mut self.alive,
            Status::Unhealthy => &mut self.unhealthy,
            Status::Unknown => &mut self.unknown,
            Status::Draining => &mut self.draining,
            Status::Tombstone => &mut self.tombstone,
        } += 1;
        self.down += u64::from(snapshot.is_tombstoned_by_host_death(instance));
    }

    /// Returns the state of a service with these instances.
    pub fn service_state(self) -> ServiceState {
        if self.alive > 0 {
            ServiceState::Up
        } else if self.unhealthy + self.unknown + self.draining + self.down > 0 {
            ServiceState::Down
        } else {
            ServiceState::Removed
        }
    }

    /// Whether there were instances, and all of them are removed.
    pub fn are_all_removed(self) -> bool {
        self.tombstone > 0 && self.service_state() == ServiceState::Removed
    }

    /// Returns the counts as table cells. The count `down` has no column of its own, because a new
    /// column would break scripts that read the cells by position.
    pub fn table_cells(self) -> [String; 5] {
        [
            self.alive,
            self.unhealthy,
            self.unknown,
            self.draining,
            self.tombstone,
        ]
        .map(|count| count.to_string())
    }
}

/// All services, sorted by name.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Services {
    /// Number of catalog changes that this agent has seen. Of two responses from one agent, the one
    /// with the greater number is newer.
    #[serde(default)]
    pub version: u64,
    pub services: Vec<ServiceSummary>,
}

/// Summary of a service.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServiceSummary {
    pub name: String,
    pub state: ServiceState,
    /// The condition that the CLI and the web UI show. This field
    /// does not take failing calls into account. A stopped service whose calls fail is also down,
    /// but that shows only in the field `down` of the traffic summary.
    pub condition: ServiceCondition,
    /// Why some instances get no traffic. Missing if all get traffic.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<OutageCause>,
    pub instances: InstanceCounts,
    /// Number of hosts with at least one instance that is not a tombstone.
    pub hosts: usize,
    /// Dead hosts that had instances of the service.
    pub dead_hosts: BTreeSet<String>,
    /// Hosts, alive or dead, that have an extra copy of the service's data. Such a copy gets no
    /// traffic, because another host is the data's home. Missing if there are none.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub second_copies: BTreeSet<String>,
    /// The service's home (the host that holds its data), if no instance runs there; otherwise
    /// missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub empty_home: Option<String>,
    /// Hosts that run the service in mode `tcp` while others use mode `http`; missing if there are
    /// none.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub tcp_hosts: BTreeSet<String>,
    pub service_ports: BTreeSet<u16>,
    /// Ports at which the other services of its Compose project reach this service by name; missing
    /// if there are none.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub named_ports: BTreeSet<u16>,
    /// Proxy mode of the service; instances with a different mode are not routed.
    pub mode: Mode,
    /// Name of its project, for a service of `sidecar compose`; otherwise missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}
