//! Changes of instances, as readers of the catalog receive them.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{InstanceRecord, Port, Status, Timestamp};

/// A change to an instance that matters to readers, as opposed to a mere refresh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogInstanceChange {
    /// The instance after the change, as snapshots show it.
    pub record: Arc<InstanceRecord>,
    /// The instance's status before the change; [`Status::Unknown`] for an instance never seen.
    pub previous: Status,
    /// Ports that have moved to another address.
    pub address_changes: Vec<AddressChange>,
    /// Time of the change: the catalog's `last_changed` timestamp right after it.
    pub time: Timestamp,
    /// Whether this host inferred the change itself (a host joined or died, or a record expired),
    /// instead of receiving a new record. If so, the record's timestamp is not the time of the
    /// change.
    pub derived: bool,
}

impl CatalogInstanceChange {
    /// Creates a change that this host inferred itself, without a new record. `before` is the
    /// instance as previous snapshots showed it, if they contained it.
    pub fn inferred_locally(
        before: Option<&InstanceRecord>,
        record: Arc<InstanceRecord>,
        time: Timestamp,
    ) -> Self {
        Self {
            previous: before.map_or(Status::Unknown, |before| before.status),
            address_changes: before
                .map_or_else(Vec::new, |before| AddressChange::between(before, &record)),
            record,
            time,
            derived: true,
        }
    }
}

/// A port of an instance that has moved to another address, as after the failover of a database
/// with a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AddressChange {
    /// The old address, as `IP:PORT`.
    pub from: String,
    /// The new address.
    pub to: String,
}

impl AddressChange {
    /// Returns the public service ports whose address differs between two records of a running
    /// instance.
    pub fn between(before: &InstanceRecord, after: &InstanceRecord) -> Vec<Self> {
        if before.is_tombstone() || after.is_tombstone() {
            return Vec::new();
        }
        let pairs = before.public_ports().zip(after.public_ports());
        let moved = pairs.filter(|(old, new)| {
            let is_same_port = (&old.kind, old.service_port) == (&new.kind, new.service_port);
            is_same_port && new.service_port != 0 && (&old.ip, old.port) != (&new.ip, new.port)
        });
        let address = |port: &Port| crate::join_host_port(&port.ip, port.port);
        Vec::from_iter(moved.map(|(old, new)| Self {
            from: address(old),
            to: address(new),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PortReachability, record::tests::service};

    fn at(ip: &str, status: Status, access: PortReachability) -> InstanceRecord {
        let mut record = service("a", "1", 1, status);
        let port = &mut record.ports.as_mut().unwrap()[0];
        (port.ip, port.port, port.service_port, port.reachability) =
            (ip.into(), 5432, 10_432, access);
        record
    }

    #[test]
    fn only_public_ports_of_a_running_instance_change_their_address() {
        let before = at("10.0.0.1", Status::Alive, PortReachability::Public);
        let changes = |after| AddressChange::between(&before, &after);
        let expected = AddressChange {
            from: "10.0.0.1:5432".into(),
            to: "[fd00::2]:5432".into(),
        };
        assert_eq!(
            changes(at("fd00::2", Status::Draining, PortReachability::Public)),
            [expected]
        );
        assert_eq!(
            changes(at("10.0.0.1", Status::Unhealthy, PortReachability::Public)),
            []
        );
        assert_eq!(
            changes(at("10.0.0.2", Status::Tombstone, PortReachability::Public)),
            []
        );
        assert_eq!(
            changes(at("10.0.0.2", Status::Alive, PortReachability::Tunnel)),
            []
        );
    }
}
