//! Limits for the instances and ports of one host, and the count of them.
//!
//! Routes, listeners and documents grow with the ports that readers see. So readers see the largest instances of a host
//! without their ports, until the others are within the limit. The records stay as their origin wrote them: digests agree
//! with hosts that know no limit, and the ports return without an exchange when there is room.
//!
//! Records beyond the limit of instances are not kept. Those with the lowest IDs stay.
//!
//! Neither choice depends on the order of arrival, so all hosts make the same one.

use std::sync::Arc;

use crate::{Service, Timestamp};

/// Maximum instances of one host. A static file of the maximum size can replace another one within it.
pub const HOST_INSTANCES_MAX: usize = 25_000;
/// Maximum ports of all instances of one host.
pub const HOST_PORTS_MAX: usize = 32_768;

/// Numbers of the existing instances of a host, and of their ports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Number of instances.
    pub instances: usize,
    /// Number of their ports.
    pub ports: usize,
}

impl Load {
    /// Counts an instance with this many ports.
    pub fn add(&mut self, ports: usize) {
        self.instances += 1;
        self.ports += ports;
    }

    /// The inverse of [`Self::add`].
    pub fn remove(&mut self, ports: usize) {
        self.instances -= 1;
        self.ports -= ports;
    }

    /// Whether there is no room for another instance.
    pub fn is_full(self) -> bool {
        self.instances >= HOST_INSTANCES_MAX
    }

    /// Whether the ports are within the limit, with this many more.
    pub fn has_room_for(self, ports: usize) -> bool {
        self.ports + ports <= HOST_PORTS_MAX
    }
}

/// Precedence of an instance for the ports of its host: few ports first, then the oldest, then by ID.
pub(crate) type Rank<'a> = (usize, Timestamp, &'a str);

pub(crate) fn rank(record: &Service) -> Rank<'_> {
    (record.port_list().len(), record.created, &record.id)
}

/// Returns the first record, by rank, whose ports are beyond the limit.
pub(crate) fn first_beyond_limit(mut records: Vec<&Arc<Service>>) -> Option<&Arc<Service>> {
    records.sort_unstable_by_key(|&record| rank(record));
    let mut load = Load::default();
    records.into_iter().find(|record| {
        load.add(record.port_list().len());
        !load.has_room_for(0)
    })
}
