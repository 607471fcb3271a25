//! Per-host limits on instances and ports, and the counts needed to check them.
//!
//! Every port adds to the routes, listeners and API responses. If a host has too many ports,
//! snapshots hide all ports of some instances, starting with the instances that have the most,
//! until the rest fit the limit. The stored records are not changed. Digests therefore still match
//! those of hosts that enforce no limit, and the ports reappear as soon as there is capacity.
//!
//! If a host has too many instances, the records with the highest IDs are dropped.
//!
//! Neither rule depends on the order of arrival, so all hosts reach the same result.

use std::sync::Arc;

use crate::{InstanceRecord, Timestamp};

/// Maximum number of instances on one host. The limit allows for a static services file of the
/// maximum size being replaced, when its old and new instances briefly exist together.
pub const INSTANCES_PER_HOST_MAX: usize = 25_000;
/// Maximum total number of ports over all instances of one host.
pub const PORTS_PER_HOST_MAX: usize = 32_768;

/// The number of existing instances on a host, and of their ports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostLoad {
    /// Number of instances.
    pub instances: usize,
    /// Total number of ports of those instances.
    pub ports: usize,
}

impl HostLoad {
    /// Counts an instance with this many ports.
    pub fn add_instance(&mut self, ports: usize) {
        self.instances += 1;
        self.ports += ports;
    }

    /// Removes an instance with this many ports from the counts.
    pub fn remove_instance(&mut self, ports: usize) {
        self.instances -= 1;
        self.ports -= ports;
    }

    /// Whether the instance limit is reached.
    pub fn is_at_instance_limit(self) -> bool {
        self.instances >= INSTANCES_PER_HOST_MAX
    }

    /// Whether this many more ports fit within the limit.
    pub fn has_capacity_for_ports(self, ports: usize) -> bool {
        self.ports + ports <= PORTS_PER_HOST_MAX
    }
}

/// Sort key that decides which instances keep their ports when a host exceeds its port limit: those
/// with the fewest ports first, then the oldest, then by ID.
pub(crate) type PortRetentionSortKey<'a> = (usize, Timestamp, &'a str);

pub(crate) fn port_retention_sort_key(record: &InstanceRecord) -> PortRetentionSortKey<'_> {
    (record.port_list().len(), record.created, &record.id)
}

/// Sorts the records by [`PortRetentionSortKey`], and returns the first one whose ports exceed the
/// host's port limit.
pub(crate) fn find_port_limit_cutoff(
    mut records: Vec<&Arc<InstanceRecord>>,
) -> Option<&Arc<InstanceRecord>> {
    records.sort_unstable_by_key(|&record| port_retention_sort_key(record));
    let mut load = HostLoad::default();
    records.into_iter().find(|record| {
        load.add_instance(record.port_list().len());
        !load.has_capacity_for_ports(0)
    })
}
