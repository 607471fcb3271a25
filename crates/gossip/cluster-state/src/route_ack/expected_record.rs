//! Decides whether this host's catalog and routes reflect a record well enough to confirm it to the
//! asking host. Pure.

use catalog::{InstanceRecord, Timestamp};

use crate::drains::InstanceKey;

/// A record that the routes of a host have to include.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordExpectedInRoutes {
    pub(crate) key: InstanceKey,
    /// The minimum version (timestamp) that the record must have.
    pub(crate) timestamp: Timestamp,
    /// `Some(true)` if the instance must get traffic, and `Some(false)` if it must not. With
    /// `None`, only the record's timestamp is checked.
    pub(crate) is_routed: Option<bool>,
}

/// The state of a record in this host's catalog and routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordProgress {
    pub(crate) timestamp: Timestamp,
    /// Whether the catalog lists the instance as alive.
    pub(crate) is_alive: bool,
    /// Whether a route excludes the instance.
    pub(crate) is_excluded_from_route: bool,
    /// Whether the data plane serves the instance's ports.
    pub(crate) are_ports_served: bool,
}

impl RecordExpectedInRoutes {
    pub(crate) fn from_record(record: &InstanceRecord, is_routed: Option<bool>) -> Self {
        Self {
            key: (record.hostname.clone(), record.id.clone()),
            timestamp: record.updated,
            is_routed,
        }
    }

    pub(super) fn is_satisfied_by(&self, record: Option<RecordProgress>) -> bool {
        let Some(record) = record else {
            return self.is_routed == Some(false);
        };
        let has_outcome = match self.is_routed {
            None => true,
            Some(true) => record.is_alive && !record.is_excluded_from_route,
            Some(false) => !record.is_alive,
        };
        record.timestamp >= self.timestamp && record.are_ports_served && has_outcome
    }
}
