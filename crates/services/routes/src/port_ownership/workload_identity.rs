//! Recognises two instances on this host as the same workload, although their service names differ.
//! Pure.
//!
//! The image is no evidence, since two projects may use the same database image. Nor is a
//! container's published port, which Docker may give to any other container.

use catalog::{InstanceRecord, ServicePortClaim};

/// What identifies an instance on this host across a rename of its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenameStableWorkload<'a> {
    /// An entry of the static file. It is identified by its address.
    Static,
    /// Any other instance, with the names of its container and its Compose service, if it has any.
    Named(&'a [String]),
}

/// One identifying attribute of a workload.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WorkloadIdentifier {
    Target { host: String, ip: String, port: u16 },
    Name(String),
}

impl RenameStableWorkload<'_> {
    /// Returns the names or addresses by which the instance behind `record` can be recognised after
    /// its service is renamed.
    pub(super) fn identifying_attributes(
        self,
        record: &InstanceRecord,
        claim: &ServicePortClaim,
    ) -> Vec<WorkloadIdentifier> {
        match self {
            Self::Named(names) => names
                .iter()
                .cloned()
                .map(WorkloadIdentifier::Name)
                .collect(),
            Self::Static => {
                let ports = record.port_list().iter().filter(|port| {
                    port.service_port == claim.port && port.protocol() == Some(claim.protocol)
                });
                let targets = ports.map(|port| WorkloadIdentifier::Target {
                    host: record.hostname.clone(),
                    ip: port.ip.clone(),
                    port: port.port,
                });
                targets.collect()
            }
        }
    }
}
