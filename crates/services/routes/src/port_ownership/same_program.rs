//! Evidence that two instances of this host are the same program, although their services have different names. Pure.
//!
//! An image is no evidence, since two projects may use the same database. Nor is the published port of a container, which the
//! engine gives to any other one.

use catalog::{PortClaim, Service};

/// Facts about an instance of this host that outlast a change of its service's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program<'a> {
    /// A target of the static file, which its address identifies.
    Static,
    /// Any other instance, with the names of its container and its Compose service, if it has any.
    Named(&'a [String]),
}

/// One such fact.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Identity {
    Target { host: String, ip: String, port: u16 },
    Name(String),
}

impl Program<'_> {
    /// Returns the identities of the program behind a claim of `record`.
    pub(super) fn identities(self, record: &Service, claim: &PortClaim) -> Vec<Identity> {
        match self {
            Self::Named(names) => names.iter().cloned().map(Identity::Name).collect(),
            Self::Static => {
                let ports = record.port_list().iter().filter(|port| {
                    port.service_port == claim.port && port.protocol() == Some(claim.protocol)
                });
                let targets = ports.map(|port| Identity::Target {
                    host: record.hostname.clone(),
                    ip: port.ip.clone(),
                    port: port.port,
                });
                targets.collect()
            }
        }
    }
}
