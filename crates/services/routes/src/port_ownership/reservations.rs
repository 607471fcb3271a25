//! Keeps a service port reserved for its service for a short time after the instance that held it
//! has gone, whichever host that instance ran on. Pure.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use catalog::{CatalogInstanceChange, Moment, ServicePortClaim, ServicePortOwnership, Status};

use super::{dead_owners::DeadOwner, workload_identity::WorkloadIdentifier};

/// How long a service port stays reserved for a service that has lost its last instance. This is
/// long enough to replace a container or to restart an agent.
pub const RESERVATION_TTL: Duration = Duration::from_secs(60);
/// Maximum number of reservations. Beyond this, freed ports are not reserved.
const RESERVATIONS_MAX: usize = 1 << 17;

/// Keeps a service port for its service after the instance that held it has gone.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServicePortReservation {
    claim_state: ServicePortOwnership,
    pub(super) until: Instant,
    /// Whether contact was lost with the host of the instance that held the port, so that the
    /// instance may still be running.
    pub(super) is_holder_lost: bool,
    /// Whether the service has the default name, its image reference, which changes with each
    /// version.
    is_named_after_image: bool,
}

/// The service ports that this host knows to be reserved for services whose instance has recently
/// gone.
#[derive(Debug, Default)]
pub(super) struct ServicePortReservations {
    by_claim: BTreeMap<ServicePortClaim, ServicePortReservation>,
    /// The containers and static entries that recently stopped asking for a service port, each with
    /// the time at which any resulting reservation expires.
    ended: BTreeMap<(ServicePortClaim, WorkloadIdentifier), Instant>,
}

impl ServicePortReservations {
    /// If the claim's port is still reserved for its service, returns the claim state that the
    /// service had when it left the port.
    pub(super) fn reserved_claim_state(
        &self,
        claim: &ServicePortClaim,
        now: Instant,
    ) -> Option<ServicePortOwnership> {
        let own = self.by_claim.get(claim).filter(|own| own.until > now);
        own.map(|own| own.claim_state)
    }

    /// Handles the end of an instance that held a service port. Returns whether the port is now
    /// reserved for the instance's service.
    pub(super) fn reserve_after_exit(
        &mut self,
        claim: &ServicePortClaim,
        claim_state: ServicePortOwnership,
        change: &CatalogInstanceChange,
        now: Moment,
    ) -> bool {
        let passed = match change.previous {
            Status::Tombstone => return false,
            Status::Draining => {
                // A drained instance frees its port at once, so it leaves no reservation. Other
                // services' reservations of the port are dropped too, because they are older than
                // this instance's claim. Such reservations can exist because a starting agent
                // creates them from old tombstones.
                self.by_claim.retain(|other, _| !other.has_same_port(claim));
                return false;
            }
            // This host may never have seen the instance, so only the record's timestamp tells when
            // it went away.
            Status::Unknown if !change.derived => now.wall.since(change.record.updated),
            _ => Duration::ZERO,
        };
        if passed >= RESERVATION_TTL || self.by_claim.len() >= RESERVATIONS_MAX {
            return false;
        }
        let reservation = ServicePortReservation {
            claim_state,
            until: now.monotonic + (RESERVATION_TTL - passed),
            is_holder_lost: change.derived,
            is_named_after_image: change.record.name == change.record.image,
        };
        let stored = self.by_claim.entry(claim.clone()).or_insert(reservation);
        if stored.until < reservation.until {
            *stored = reservation;
        }
        true
    }

    /// Reserves the port of a host that is no longer dead. Its records may arrive after its return.
    pub(super) fn reserve_after_return(
        &mut self,
        claim: &ServicePortClaim,
        owner: &DeadOwner,
        now: Instant,
    ) {
        if self.by_claim.len() < RESERVATIONS_MAX {
            let reservation = ServicePortReservation {
                claim_state: owner.claim_state,
                until: now + RESERVATION_TTL,
                is_holder_lost: true,
                is_named_after_image: owner.is_named_after_image,
            };
            self.by_claim.insert(claim.clone(), reservation);
        }
    }

    /// Returns the reservations that other services have on the service port that `claim` asks for.
    pub(super) fn held_by_other_services(
        &self,
        claim: &ServicePortClaim,
        now: Instant,
    ) -> impl Iterator<Item = (&ServicePortClaim, &ServicePortReservation)> {
        let of_port = self.by_claim.range(claim.lowest_for_port()..);
        let of_port = of_port.take_while(|(other, _)| other.has_same_port(claim));
        let current = of_port.filter(move |(_, reservation)| reservation.until > now);
        current.filter(|(other, reservation)| {
            is_other_service(other, reservation.is_named_after_image, claim)
        })
    }

    /// Moves the reservations of a renamed service from its former names to its new name.
    ///
    /// Dropping the reservations instead would leave a gap: this host may decide its waiting claims
    /// before the renamed service's record shows that the service holds the port.
    pub(super) fn rename_service(
        &mut self,
        claim: &ServicePortClaim,
        former_claims: &[ServicePortClaim],
    ) {
        for former in former_claims {
            if let Some(mut reservation) = self.by_claim.remove(former) {
                reservation.is_named_after_image = false;
                self.by_claim.insert(claim.clone(), reservation);
            }
        }
    }

    pub(super) fn remove(&mut self, claim: &ServicePortClaim) {
        self.by_claim.remove(claim);
    }

    /// Records that a container or static entry on this host no longer asks for a service port.
    pub(super) fn record_release(
        &mut self,
        claim: &ServicePortClaim,
        identity: WorkloadIdentifier,
        now: Instant,
    ) {
        if self.ended.len() < RESERVATIONS_MAX {
            self.ended
                .insert((claim.clone(), identity), now + RESERVATION_TTL);
        }
    }

    /// Whether this workload recently gave up the claim.
    pub(super) fn was_recently_released_by(
        &self,
        claim: &ServicePortClaim,
        identity: WorkloadIdentifier,
        now: Instant,
    ) -> bool {
        let until = self.ended.get(&(claim.clone(), identity));
        until.is_some_and(|until| *until > now)
    }

    pub(super) fn forget_expired(&mut self, now: Instant) {
        self.by_claim
            .retain(|_, reservation| reservation.until > now);
        self.ended.retain(|_, until| *until > now);
    }
}

/// Whether `claim` is of another service than the `earlier` one. A service that is named after its
/// image stays the same through its versions.
pub(super) fn is_other_service(
    earlier: &ServicePortClaim,
    is_named_after_image: bool,
    claim: &ServicePortClaim,
) -> bool {
    match is_named_after_image {
        true => {
            catalog::image_repository(&earlier.service) != catalog::image_repository(&claim.service)
        }
        false => earlier.service != claim.service,
    }
}
