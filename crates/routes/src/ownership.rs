//! Ownership of ServicePorts, and of the mode of a service.
//!
//! A port belongs to a service, not to one of its containers. That depends on the past: which service had the port, and since
//! when it has no instance. A host that joins later does not know the past, and clocks differ. So only the origin of a record
//! judges the past ([`Tenures`]), and writes the result into the record as the [`Standing`] of each port. All hosts then derive
//! the owner from the live records alone, by the functions of this file.
//!
//! The strongest claim wins: by standing, then by the age of its instance. Normally all claims but those of one service wait,
//! and the age decides nothing. It decides between claims that were made without knowledge of each other, until the origin of
//! the weaker one has seen the other, and against the claims of older agents and Go Sidecars, which never wait.
//!
//! The current status of an instance never counts: a failed check would route the owner's clients to another program.

mod program;
mod tenures;
mod waits;

use catalog::{ProxyMode, Service, Standing, Timestamp};

pub use self::{
    program::Program,
    tenures::{CheckResult, Contender, RESERVED_FOR, Tenure, Tenures},
};
use super::ExclusionReason;

/// Strength of the claim of an instance, the strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank<'a> {
    standing: Standing,
    created: Timestamp,
    service: &'a str,
    hostname: &'a str,
    id: &'a str,
}

impl<'a> Rank<'a> {
    pub(super) fn of(standing: Standing, record: &'a Service) -> Self {
        Self {
            standing,
            created: record.created,
            service: &record.name,
            hostname: &record.hostname,
            id: &record.id,
        }
    }
}

/// Returns the service that owns a port with these claims; `None` if they all wait.
pub(super) fn owner<'a>(claims: impl Iterator<Item = (Standing, &'a Service)>) -> Option<&'a str> {
    let (standing, record) = strongest(claims)?;
    (standing != Standing::Waiting).then_some(&record.name)
}

/// Returns the mode of a service with these claims of TCP ports.
pub(super) fn mode<'a>(claims: impl Iterator<Item = (Standing, &'a Service)>) -> Option<ProxyMode> {
    strongest(claims)?.1.mode()
}

/// Returns the reason to report for an instance that claims a port with this owner. A claim against another service is
/// reported regardless of its health, so that the mistake shows before it has an effect.
pub(super) fn exclusion(record: &Service, owner: Option<&str>) -> Option<ExclusionReason> {
    match owner {
        Some(owner) if owner == record.name => None,
        Some(owner) => Some(ExclusionReason::PortOwnedBy(owner.to_owned())),
        None => record.is_alive().then_some(ExclusionReason::PortReserved),
    }
}

fn strongest<'a>(
    claims: impl Iterator<Item = (Standing, &'a Service)>,
) -> Option<(Standing, &'a Service)> {
    claims.min_by_key(|&(standing, record)| Rank::of(standing, record))
}
