//! The condition under which a host confirms one record. Pure.

use catalog::{Service, Timestamp};

use crate::drains::InstanceKey;

/// A record that the routes of a host have to include.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Expected {
    pub(crate) key: InstanceKey,
    /// Version of the record, or an older one.
    pub(crate) stamp: Timestamp,
    /// Whether the instance has to be routed; `None` if only the version counts.
    pub(crate) is_routed: Option<bool>,
}

/// A record of this host's catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredRecord {
    pub(crate) stamp: Timestamp,
    /// Whether it receives traffic.
    pub(crate) is_alive: bool,
    /// Whether a route leaves it out.
    pub(crate) is_left_out: bool,
    /// Whether the data plane serves its ports.
    pub(crate) has_ports: bool,
}

impl Expected {
    pub(crate) fn of(record: &Service, is_routed: Option<bool>) -> Self {
        Self {
            key: (record.hostname.clone(), record.id.clone()),
            stamp: record.updated,
            is_routed,
        }
    }

    pub(super) fn is_met(&self, record: Option<StoredRecord>) -> bool {
        let Some(record) = record else {
            return self.is_routed == Some(false);
        };
        let has_outcome = match self.is_routed {
            None => true,
            Some(true) => record.is_alive && !record.is_left_out,
            Some(false) => !record.is_alive,
        };
        record.stamp >= self.stamp && record.has_ports && has_outcome
    }
}
