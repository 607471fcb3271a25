//! Decides which service owns a service port, and which proxy mode a service has.
//!
//! A port belongs to a service, not to one of its containers. Ownership depends on history: which
//! service had the port, and since when it has had no instance. A host that joins later does not
//! know that history, and clocks differ. Therefore only the host that runs an instance evaluates
//! the history ([`LocalPortClaims`]). It writes the result into the instance's record, as each
//! port's [`ServicePortOwnership`]. All hosts then derive the owner from the live records alone,
//! with the functions in this file.
//!
//! An instance's request to use a service port is a *claim*. The strongest claim wins: claims are
//! ranked by state, then by the age of their instance. Normally only one service's claims are not
//! waiting, so age is irrelevant. Age matters in two cases. Two hosts may claim a port without
//! knowing of each other; age then decides until the weaker claim's host has seen the other claim.
//! And the claims of older agents and of Go Sidecar never wait.
//!
//! An instance's current health never counts: otherwise a failed check would route the owner's
//! clients to another service.

mod dead_owners;
mod local_claims;
mod reservations;
mod waiting_claims;
mod workload_identity;

use catalog::{InstanceRecord, ProxyMode, ServicePortOwnership, Snapshot, Timestamp};

pub use self::{
    local_claims::{LocalPortClaimState, LocalPortClaimant, LocalPortClaims, PortClaimantHealth},
    reservations::RESERVATION_TTL,
    workload_identity::RenameStableWorkload,
};
use super::{ExclusionReason, PortKey};

/// Sort key for instances that ask for the same service port. The instance with the best right to
/// the port sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClaimRank<'a> {
    claim_state: ServicePortOwnership,
    created: Timestamp,
    service: &'a str,
    hostname: &'a str,
    id: &'a str,
}

impl<'a> ClaimRank<'a> {
    pub(super) fn new(claim_state: ServicePortOwnership, record: &'a InstanceRecord) -> Self {
        Self {
            claim_state,
            created: record.created,
            service: &record.name,
            hostname: &record.hostname,
            id: &record.id,
        }
    }
}

/// Returns the service that gets a service port's traffic, given the instances that ask for the
/// port and the state of each request. Returns `None` if all of them are still waiting for the
/// port.
pub(super) fn owning_service<'a>(
    claims: impl Iterator<Item = (ServicePortOwnership, &'a InstanceRecord)>,
) -> Option<&'a str> {
    let (claim_state, record) = highest_ranked_claim(claims)?;
    (claim_state != ServicePortOwnership::Waiting).then_some(&record.name)
}

/// Returns a service's proxy mode. If its instances disagree, the one whose request for a TCP
/// service port ranks highest ([`ClaimRank`]) decides.
pub(super) fn winning_proxy_mode<'a>(
    claims: impl Iterator<Item = (ServicePortOwnership, &'a InstanceRecord)>,
) -> Option<ProxyMode> {
    highest_ranked_claim(claims)?.1.parsed_proxy_mode()
}

/// Returns why `record` is excluded from the route of a service port that is assigned to `owner`;
/// `None` if no exclusion is to be reported. A conflict with another service is reported even if
/// the instance is unhealthy, so that users see the conflict before it affects traffic.
pub(super) fn exclusion_reason(
    record: &InstanceRecord,
    port: PortKey,
    owner: Option<&str>,
    snapshot: &Snapshot,
) -> Option<ExclusionReason> {
    match owner {
        Some(owner) if owner == record.name => None,
        Some(owner) => Some(ExclusionReason::PortOwnedBy(owner.to_owned())),
        None if !record.is_alive() => None,
        None => {
            let dead = dead_owners::dead_owner(&snapshot.departed, port, &record.name);
            Some(dead.map_or(ExclusionReason::PortReserved, |dead| {
                ExclusionReason::PortOfDeadHost {
                    service: dead.name.clone(),
                    host: dead.hostname.clone(),
                }
            }))
        }
    }
}

fn highest_ranked_claim<'a>(
    claims: impl Iterator<Item = (ServicePortOwnership, &'a InstanceRecord)>,
) -> Option<(ServicePortOwnership, &'a InstanceRecord)> {
    claims.min_by_key(|&(claim_state, record)| ClaimRank::new(claim_state, record))
}
