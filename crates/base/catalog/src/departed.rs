//! Hosts that have died or left the cluster, with the instances that the dead ones were running.
//!
//! These entries are for display and alerts, and keep other services from the ports of a dead host.
//! No endpoint or digest depends on them. They can therefore be kept longer than the host's records,
//! and be sent to other agents, without bringing an instance back to life.
//!
//! When a rebooted or dead host returns, Docker may have reassigned the ports from `-P`. Instances
//! with a published port of 32768 or above therefore stay `Unknown` until the new agent has
//! rediscovered them.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::{InstanceRecord, MemberImplementation, Status, Timestamp, entry::with_status, json};

/// How long a departed host stays listed. Gossip tries to reconnect to a dead host for just as
/// long.
pub const DEPARTED_HOST_LIFESPAN: Duration = Duration::from_secs(3 * 24 * 3600);
/// Maximum number of departed hosts that are listed. Beyond that, hosts that left cleanly are
/// dropped first, and then those that died longest ago.
pub const DEPARTED_HOSTS_MAX: usize = 256;
/// Maximum number of instances kept for one dead host.
pub const DEAD_HOST_INSTANCES_MAX: usize = 1024;

/// Former members, by name. Clones share their structure, so `ptr_eq` cheaply detects a change.
pub type DepartedHosts = rpds::RedBlackTreeMapSync<Arc<str>, Arc<DepartedHost>>;

/// How a host stopped being a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DepartureKind {
    /// The host stopped responding.
    Dead,
    /// The host announced that it was leaving, or an operator declared it permanently gone.
    Left,
}

/// A host that has died or left the cluster. Its JSON form is stored on disk and sent to other
/// agents, so keys may be added but never changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartedHost {
    /// The host's name.
    pub name: String,
    /// The host's last gossip address.
    pub address: SocketAddr,
    /// The software that the host ran, if known.
    pub kind: Option<MemberImplementation>,
    /// Whether the host died or left.
    pub departure: DepartureKind,
    /// Time at which the departure was noticed.
    pub since: Timestamp,
    /// Time of the last contact, if an agent knows it.
    pub last_heard: Option<Timestamp>,
    /// Tombstones of the instances that the host had when it died, sorted by ID.
    #[serde(default, deserialize_with = "deserialize_valid_records")]
    pub instances: Vec<Arc<InstanceRecord>>,
}

/// Deserializes instance records and skips invalid ones, so that one bad record does not discard
/// the whole report of a host's death.
fn deserialize_valid_records<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Arc<InstanceRecord>>, D::Error> {
    let texts = Vec::<Box<RawValue>>::deserialize(deserializer)?;
    let records = texts.iter();
    let records = records.filter_map(|text| json::decode_record(text.get().as_bytes()).ok());
    Ok(records.map(Arc::new).collect())
}

impl DepartedHost {
    /// Whether the host died, as opposed to leaving the cluster.
    pub fn is_dead(&self) -> bool {
        self.departure == DepartureKind::Dead
    }

    /// Whether an operator has declared the host gone for good. A host that leaves by itself is last
    /// heard at that very moment.
    pub fn is_forgotten(&self) -> bool {
        !self.is_dead() && self.last_heard != Some(self.since)
    }

    /// Returns the entry that declares this host gone for good at `now`.
    #[must_use]
    pub fn forgotten(&self, now: Timestamp) -> Self {
        // The known times may come from an agent whose clock is ahead.
        let latest = self.since.max(self.last_heard.unwrap_or(self.since));
        Self {
            departure: DepartureKind::Left,
            since: now.max(latest.next_nanosecond()),
            ..self.without_instances()
        }
    }

    /// Whether this entry has newer information about the host than `other`.
    ///
    /// A death is dated by the last contact with the host, not by when it was noticed. The reason
    /// is that an agent that is cut off from the cluster may declare a host dead after that host
    /// has left cleanly. The entry for the clean departure must win in that case.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.recency_key() > other.recency_key()
    }

    fn recency_key(&self) -> (Option<Timestamp>, DepartureKind) {
        match self.departure {
            DepartureKind::Dead => (self.last_heard, DepartureKind::Dead),
            DepartureKind::Left => (Some(self.since), DepartureKind::Left),
        }
    }

    /// Returns a copy of this departed host with an empty list of instances.
    #[must_use]
    pub fn without_instances(&self) -> Self {
        Self {
            name: self.name.clone(),
            instances: Vec::new(),
            ..*self
        }
    }

    /// Whether the host had this instance at its death.
    pub(crate) fn had_instance(&self, id: &str) -> bool {
        let instances = &self.instances;
        let found = instances.binary_search_by(|instance| instance.id.as_str().cmp(id));
        found.is_ok()
    }

    /// Cleans up `instances`, because the entry may come from a peer or from disk. Keeps a limited
    /// number of the host's own instances, as tombstones, sorted by ID and without duplicates.
    /// Keeps none if the host left rather than died.
    pub(crate) fn normalize_tombstones(&mut self) {
        let (name, is_dead) = (&self.name, self.is_dead());
        let instances = &mut self.instances;
        instances.retain(|instance| is_dead && instance.hostname == *name);
        instances.truncate(DEAD_HOST_INSTANCES_MAX);
        instances.sort_unstable_by(|left, right| left.id.cmp(&right.id));
        instances.dedup_by(|left, right| left.id == right.id);
        for instance in instances.iter_mut().filter(|record| !record.is_tombstone()) {
            *instance = Arc::new(with_status(instance, Status::Tombstone));
        }
    }
}
