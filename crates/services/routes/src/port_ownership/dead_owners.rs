//! The service ports that instances held when their host died. Pure.
//!
//! The host may only be cut off, and its clients must not reach another service meanwhile. The list
//! of departed hosts is stored and shared, so every host knows these ports, also after a restart.

use std::collections::BTreeMap;

use catalog::{DepartedHosts, InstanceRecord, ServicePortClaim, ServicePortOwnership};

use super::{LocalPortClaims, reservations::is_other_service};
use crate::PortKey;

/// An instance that held a service port on a host that is dead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DeadOwner {
    pub(super) host: String,
    pub(super) claim_state: ServicePortOwnership,
    /// Whether the service has the default name, its image reference.
    pub(super) is_named_after_image: bool,
}

#[derive(Debug, Default)]
pub(super) struct DeadOwners {
    /// The list from which `by_claim` was made.
    pub(super) departed: DepartedHosts,
    pub(super) by_claim: BTreeMap<ServicePortClaim, DeadOwner>,
}

impl DeadOwners {
    /// Collects the owners. `claims_of` returns the claims of a record that concern this host.
    pub(super) fn new(
        departed: &DepartedHosts,
        claims_of: impl Fn(&InstanceRecord) -> Vec<(ServicePortClaim, ServicePortOwnership)>,
    ) -> Self {
        let mut by_claim = BTreeMap::new();
        for record in departed.values().flat_map(|host| &host.instances) {
            for (claim, claim_state) in claims_of(record) {
                if claim_state != ServicePortOwnership::Waiting {
                    let owner = DeadOwner {
                        host: record.hostname.clone(),
                        claim_state,
                        is_named_after_image: record.name == record.image,
                    };
                    by_claim.insert(claim, owner);
                }
            }
        }
        let departed = departed.clone();
        Self { departed, by_claim }
    }

    /// Returns the claims of other services on the port that `claim` asks for.
    pub(super) fn of_other_services(
        &self,
        claim: &ServicePortClaim,
    ) -> impl Iterator<Item = &ServicePortClaim> {
        let of_port = self.by_claim.range(claim.lowest_for_port()..);
        let of_port = of_port.take_while(|(other, _)| other.has_same_port(claim));
        of_port
            .filter(|(other, owner)| is_other_service(other, owner.is_named_after_image, claim))
            .map(|(other, _)| other)
    }
}

/// Returns an instance of a dead host that keeps `port` from the service `waiting`.
pub(crate) fn dead_owner<'a>(
    departed: &'a DepartedHosts,
    port: PortKey,
    waiting: &str,
) -> Option<&'a InstanceRecord> {
    let mut records = departed.values().flat_map(|host| &host.instances);
    let owner = records.find(|record| {
        record.name != waiting
            && LocalPortClaims::service_port_claims_of(record).any(|(claim, held)| {
                (claim.protocol, claim.port) == port
                    && held.claim_state != ServicePortOwnership::Waiting
            })
    });
    owner.map(|record| &**record)
}
