//! Effects of the labels `Sticky`, `SidecarBackup` and `OnUnhealthy` on routes.
//!
//! The effects depend only on the records, so all hosts agree, whichever instances each can reach.
//! `Sticky` and `OnUnhealthy` apply to a service as soon as one of its instances has the label. If
//! values differ, the oldest instance's wins.

use catalog::{InstanceRecord, Port, ServicePortOwnership, Status, StickyMode};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Endpoint, PortKey, port_ownership::ClaimRank};

/// A route's load-balancing settings. Only the built-in proxy serves a route that has them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadBalancingSettings {
    /// The session affinity; `None` if it is not set or does not suit the proxy mode.
    pub sticky: Option<StickyMode>,
    /// Whether the service has `OnUnhealthy=close`: connections are closed once their instance
    /// leaves [`Routes::retained_instances`](super::Routes::retained_instances).
    pub closes: bool,
    /// Draining instances. They still get the requests whose sticky-session cookie refers to them.
    pub draining: Vec<Endpoint>,
    /// Healthy backups that get no traffic. For display only.
    pub standby: Vec<Endpoint>,
}

/// Identity of an instance in cookies and hashes: the same on all hosts and in all versions, and
/// unrelated to its address.
pub fn stable_instance_hash(hostname: &str, id: &str) -> u64 {
    xxh3_64(format!("{hostname}\0{id}").as_bytes()).max(1)
}

impl LoadBalancingSettings {
    /// Returns the load-balancing settings of a service with these instances; `None` if no instance
    /// has the label `Sticky`, `SidecarBackup` or `OnUnhealthy`.
    pub(super) fn from_instances<'a>(
        instances: impl Iterator<Item = &'a InstanceRecord> + Clone,
    ) -> Option<Self> {
        let sticky = instances
            .clone()
            .filter(|instance| instance.tags.sticky_mode().is_some());
        let sticky = sticky
            .min_by_key(|instance| age_rank(instance))
            .and_then(|instance| instance.tags.sticky_mode());
        let closes = instances
            .clone()
            .any(|instance| instance.tags.closes_on_failure());
        let has_backup = instances
            .into_iter()
            .any(|instance| instance.tags.is_backup());
        (sticky.is_some() || closes || has_backup).then(|| Self {
            sticky,
            closes,
            ..Self::default()
        })
    }

    /// Whether the service may have a primary instance and backups.
    ///
    /// That is the case if it has `OnUnhealthy=close`, has an instance on standby, or has no sticky
    /// sessions. The last condition works because these settings only exist for a service with
    /// `Sticky`, `OnUnhealthy` or `SidecarBackup`. Without `Sticky`, the service must have one of
    /// the other two labels.
    pub fn may_have_backups(&self) -> bool {
        self.closes || self.sticky.is_none() || !self.standby.is_empty()
    }

    /// Whether the proxy picks an instance by hashing. All hosts must then use the same weights, so
    /// that they pick the same instance.
    pub(super) fn selects_instance_by_hash(&self) -> bool {
        self.sticky
            .as_ref()
            .is_some_and(|sticky| *sticky != StickyMode::OwnCookie)
    }
}

/// Whether an instance is on standby: it is a backup, and a healthy primary or an older healthy
/// backup serves one of its ports.
pub(super) fn is_standby_instance<'a>(
    instance: &InstanceRecord,
    mut others: impl Iterator<Item = &'a InstanceRecord>,
) -> bool {
    let precedes =
        |other: &InstanceRecord| !other.tags.is_backup() || age_rank(other) < age_rank(instance);
    instance.tags.is_backup()
        && others.any(|other| {
            other.is_alive()
                && other.name == instance.name
                && precedes(other)
                && share_a_port(instance, other)
        })
}

/// Whether two instances offer the same port.
pub(super) fn share_a_port(one: &InstanceRecord, other: &InstanceRecord) -> bool {
    non_waiting_service_ports(one)
        .any(|own| non_waiting_service_ports(other).any(|port| port == own))
}

/// Whether the instance's status allows its open connections to continue.
pub(super) fn may_keep_connections(instance: &InstanceRecord) -> bool {
    !matches!(instance.status, Status::Unhealthy | Status::Tombstone)
}

fn non_waiting_service_ports(instance: &InstanceRecord) -> impl Iterator<Item = PortKey> {
    let ports = instance
        .port_list()
        .iter()
        .filter(|port| port.is_routable() && port.claim_state != ServicePortOwnership::Waiting);
    ports.filter_map(|port: &Port| Some((port.protocol()?, port.service_port)))
}

fn age_rank(instance: &InstanceRecord) -> ClaimRank<'_> {
    ClaimRank::new(ServicePortOwnership::Holding, instance)
}
