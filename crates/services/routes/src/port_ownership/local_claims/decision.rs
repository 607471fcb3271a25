//! Applies the [rules](super) to one claim.

use std::{collections::BTreeSet, time::Instant};

use catalog::{InstanceRecord, ServicePortClaim, ServicePortOwnership};

use super::{
    LocalPortClaimState, LocalPortClaimant, LocalPortClaims, PortClaimantHealth,
    service_port_claim_of,
};
use crate::port_ownership::{
    ClaimRank, highest_ranked_claim,
    reservations::{RESERVATION_TTL, ServicePortReservation},
    waiting_claims::PortClaimWait,
};

/// A summary of the live records that compete with a given claim for its service port or proxy
/// mode, or that make the same claim.
#[derive(Debug, Default)]
struct CompetingPortClaims<'a> {
    has_conflict: bool,
    /// The strongest conflicting claim that is not waiting.
    holder: Option<(ServicePortOwnership, &'a InstanceRecord)>,
    /// Among the records that ask for the same service port for the same service and are not
    /// waiting for it, the one that ranks highest.
    sibling: Option<(ServicePortOwnership, &'a InstanceRecord)>,
    /// The strongest claim state among the other instances that make the same claim, hold the port,
    /// and are alive or draining.
    proven: Option<ServicePortOwnership>,
}

/// The port reservations that affect whether one claim may take its service port.
#[derive(Debug)]
struct ClaimReservations {
    /// If the port is still reserved for the claim's own service, the claim state that the service
    /// last had.
    own: Option<ServicePortOwnership>,
    /// The claims that the same workload made before its service was renamed. Reservations for
    /// those claims do not block the current claim.
    former_claims: Vec<ServicePortClaim>,
    /// The longest-lasting reservation for another workload.
    conflicting: Option<ServicePortReservation>,
    /// Whether another workload held the port on a host that is dead.
    has_dead_owner: bool,
}

impl LocalPortClaims {
    /// Decides whether `claim`, a service's request to use a service port, gets the port or has to
    /// wait for it. `contenders` are this host's instances that make the claim, and `records` are
    /// all live records that concern the claim. Returns whether the claim's state has changed.
    ///
    /// An instance that was running before this agent started may already have held the port, even
    /// if the previous agent left no record of that. Such an instance does not wait like a new one.
    /// If `may_be_newer` returns true for the instance that currently holds the port, the two
    /// instances are ranked by age instead.
    pub fn decide_claim(
        &mut self,
        claim: &ServicePortClaim,
        contenders: &[LocalPortClaimant<'_>],
        records: &[&InstanceRecord],
        may_be_newer: impl Fn(&InstanceRecord) -> bool,
        now: Instant,
    ) -> bool {
        let before = self
            .local_port_claim_state(claim)
            .map(LocalPortClaimState::to_announced_claim_state);
        let is_first = !self
            .entries
            .get(claim)
            .is_some_and(|entry| entry.is_decided);
        let current = match is_first {
            true => self.restored_state(claim, contenders, now),
            false => self
                .local_port_claim_state(claim)
                .unwrap_or(LocalPortClaimState::Untried),
        };
        let related = self.competing_claims(claim, contenders, records);
        let reservations = self.reservations_affecting(claim, contenders, now);
        let mut wait = self.waits.remove(claim).unwrap_or_default();
        let has_no_right = related.proven.is_none()
            && reservations.own.is_none()
            && reservations.former_claims.is_empty();
        let new_since = match is_first {
            true => (current == LocalPortClaimState::Untried && has_no_right).then_some(now),
            false => self.entries.get(claim).and_then(|entry| entry.new_since),
        };
        let yields_to_dead_owner = reservations.has_dead_owner
            && related.proven.is_none()
            && match current {
                LocalPortClaimState::Waiting => reservations.own.is_none(),
                _ => new_since.is_some_and(|since| now < since + RESERVATION_TTL),
            };

        // First determine the state that the claim would get if nothing blocked it. Then check
        // whether a conflicting claim blocks it.
        let check = best_claimant_health(contenders);
        let wanted = state_if_unblocked(current, check, &related, &reservations, &wait, now);
        // A claim is not new if its service holds the port, or did a moment ago. Unlike a new
        // claim, it does not automatically wait when a conflicting claim holds the port too.
        let is_established = related.sibling.is_some() || reservations.own.is_some();
        let is_unknown =
            |own: &LocalPortClaimant<'_>| own.is_found_at_start && own.announced.is_none();
        let has_unknown_past = is_first && contenders.iter().any(is_unknown);
        let may_contend = |holder| is_established || has_unknown_past && may_be_newer(holder);
        let is_blocked = match related.holder {
            // Another service or proxy mode holds the port. If this claim's service also holds the
            // port, or recently did, the claim only waits if the other holder outranks it. A new
            // claim always waits, whatever its rank. Rank depends on the instance's age, so an old
            // container that starts again would otherwise take the port.
            Some((_, holder)) => {
                !may_contend(holder) || related.holder_outranks_all(wanted, contenders)
            }
            // No conflicting claim holds the port. A new claim then only waits if the port is still
            // reserved for another service.
            None => !is_established && reservations.conflicting.is_some(),
        };
        wait.is_holder_lost |= yields_to_dead_owner;
        let decided = match is_blocked || yields_to_dead_owner {
            true => LocalPortClaimState::Waiting,
            false => wanted,
        };

        match decided {
            LocalPortClaimState::Holding => self
                .reservations
                .rename_service(claim, &reservations.former_claims),
            LocalPortClaimState::Waiting => {
                let holder = related.holder.map(|(_, holder)| holder);
                if holder.is_some() {
                    // Another service holds the port, so drop this claim's reservation. The
                    // reservation may stem from the tombstones of an older agent version, which
                    // never marked claims as waiting.
                    self.reservations.remove(claim);
                }
                self.waits
                    .insert(claim, wait.with_blocker(holder, reservations.conflicting));
            }
            LocalPortClaimState::Untried | LocalPortClaimState::Acting => {}
        }
        self.set_claim_state(claim, decided);
        if let Some(entry) = self.entries.get_mut(claim) {
            (entry.is_decided, entry.is_unused, entry.new_since) = (true, false, new_since);
        }
        before != Some(decided.to_announced_claim_state())
    }

    /// Returns a claim's initial state after the agent starts, from the previous agent's catalog
    /// record and state file. The record is more reliable than the file, but less detailed.
    fn restored_state(
        &mut self,
        claim: &ServicePortClaim,
        contenders: &[LocalPortClaimant<'_>],
        now: Instant,
    ) -> LocalPortClaimState {
        let records = contenders.iter().filter_map(|own| own.announced);
        let announced = records.flat_map(|record| {
            // Filter by port number before building claims, as a record may have a thousand ports.
            let ports = record
                .port_list()
                .iter()
                .filter(|port| port.service_port == claim.port);
            let same = ports
                .filter_map(|port| service_port_claim_of(record, port))
                .filter(|(other, _)| other == claim);
            // Without a state file, assume that the instance was healthy before the restart, and
            // let it keep the port. Do not assume that if the instance is not serving and only its
            // own host can reach the port. Other hosts have never routed to such an instance, so it
            // must not start to block the service that they route the port to.
            let is_doubtful =
                |port| self.is_host_local_port(record, port) && !record.is_alive_or_draining();
            same.map(move |(_, port)| (port.claim_state, is_doubtful(port)))
        });
        let state = match (announced.min(), self.local_port_claim_state(claim)) {
            (Some((ServicePortOwnership::Waiting, _)), _)
            | (None, Some(LocalPortClaimState::Waiting)) => LocalPortClaimState::Waiting,
            (_, Some(stored)) if stored != LocalPortClaimState::Waiting => stored,
            (Some((claim_state, false)), _) => LocalPortClaimState::from_claim_state(claim_state),
            _ => LocalPortClaimState::Untried,
        };
        if state == LocalPortClaimState::Waiting {
            // Wait for as long as a port stays reserved: the instance that held the port may have
            // only just gone away, or its agent may be restarting too.
            let wait = PortClaimWait {
                until: Some(now + RESERVATION_TTL),
                is_holder_lost: true,
                ..PortClaimWait::default()
            };
            self.waits.insert(claim, wait);
        }
        state
    }

    fn competing_claims<'a>(
        &self,
        claim: &ServicePortClaim,
        contenders: &[LocalPortClaimant<'_>],
        records: &[&'a InstanceRecord],
    ) -> CompetingPortClaims<'a> {
        let own = contenders
            .iter()
            .map(|own| (&own.record.hostname, &own.record.id));
        let own: BTreeSet<_> = own.collect();
        let mut related = CompetingPortClaims::default();
        for &record in records {
            // Recognise this claim's own instances by host and ID, since their catalog records may
            // still have an old service name or proxy mode.
            let is_own = own.contains(&(&record.hostname, &record.id));
            for (other, claim_state) in self.routable_port_claims(record) {
                let holding =
                    (claim_state != ServicePortOwnership::Waiting).then_some((claim_state, record));
                if other == *claim {
                    related.sibling =
                        highest_ranked_claim(related.sibling.into_iter().chain(holding));
                    if holding.is_some() && !is_own && record.is_alive_or_draining() {
                        related.proven = related.proven.into_iter().chain([claim_state]).min();
                    }
                } else if !is_own && other.conflicts_with(claim) {
                    related.has_conflict = true;
                    related.holder =
                        highest_ranked_claim(related.holder.into_iter().chain(holding));
                }
            }
        }
        related
    }

    fn reservations_affecting(
        &self,
        claim: &ServicePortClaim,
        contenders: &[LocalPortClaimant<'_>],
        now: Instant,
    ) -> ClaimReservations {
        let conflicting = self.reservations.held_by_other_services(claim, now);
        let (of_former_names, of_others): (Vec<_>, Vec<_>) =
            conflicting.partition(|(other, _)| self.predates_rename(other, contenders, now));
        let former_claims = of_former_names.into_iter().map(|(claim, _)| claim.clone());
        let of_others = of_others.into_iter().map(|(_, reservation)| *reservation);
        let mut dead_owners = self.dead_owners.of_other_services(claim);
        ClaimReservations {
            has_dead_owner: dead_owners.any(|other| !self.predates_rename(other, contenders, now)),
            own: self.reservations.reserved_claim_state(claim, now),
            former_claims: former_claims.collect(),
            conflicting: of_others.max_by_key(|reservation| reservation.until),
        }
    }

    /// Whether `claim` was recently made by the same workload as one of the `contenders`, before
    /// its service was renamed.
    fn predates_rename(
        &self,
        claim: &ServicePortClaim,
        contenders: &[LocalPortClaimant<'_>],
        now: Instant,
    ) -> bool {
        let contenders = contenders.iter();
        let mut identities =
            contenders.flat_map(|own| own.workload.identifying_attributes(own.record, claim));
        identities.any(|identity| {
            self.reservations
                .was_recently_released_by(claim, identity, now)
        })
    }
}

/// Returns the state that a claim on a service port gets if nothing blocks it. The caller then
/// checks whether another service holds the port or has reserved it.
fn state_if_unblocked(
    current: LocalPortClaimState,
    check: PortClaimantHealth,
    related: &CompetingPortClaims<'_>,
    reservations: &ClaimReservations,
    wait: &PortClaimWait,
    now: Instant,
) -> LocalPortClaimState {
    use LocalPortClaimState::{Acting, Holding, Untried, Waiting};
    let is_renamed = !reservations.former_claims.is_empty();
    let is_free = related.holder.is_none() && (is_renamed || wait.has_expired(now));
    match (current, related.proven.or(reservations.own), check) {
        // A claim that holds the port keeps it even if its check fails. Otherwise its clients would
        // reach another service.
        (Holding | Acting, ..) => current,
        // The service already owns the port, so an additional or replacement instance inherits that
        // state without passing a check first.
        (_, Some(inherited), _) => LocalPortClaimState::from_claim_state(inherited),
        (Untried, None, PortClaimantHealth::Passed) => Holding,
        // An instance that has failed its check and never passed one gives up the port, so that a
        // competing instance can try.
        (Untried, None, PortClaimantHealth::Failed) if related.has_conflict => Waiting,
        // Only a healthy instance takes a free port. A failing instance gives the port up to a
        // competitor, so two failing instances would otherwise pass it back and forth.
        (Waiting, None, PortClaimantHealth::Passed) if is_free => wait.state_on_taking_port(),
        (Untried | Waiting, None, _) => current,
    }
}

impl CompetingPortClaims<'_> {
    /// Whether the port's current holder outranks every instance that makes this claim. The local
    /// instances, `contenders`, are ranked as if their claim were in `state`.
    fn holder_outranks_all(
        &self,
        state: LocalPortClaimState,
        contenders: &[LocalPortClaimant<'_>],
    ) -> bool {
        let own = contenders.iter().map(|own| ClaimRank {
            created: own.created,
            ..ClaimRank::new(state.to_announced_claim_state(), own.record)
        });
        let rank = |(claim_state, record)| ClaimRank::new(claim_state, record);
        let mut own = own.chain(self.sibling.map(rank));
        self.holder
            .is_some_and(|holder| own.all(|own| rank(holder) < own))
    }
}

fn best_claimant_health(contenders: &[LocalPortClaimant<'_>]) -> PortClaimantHealth {
    let results = contenders.iter().map(|own| own.health);
    results.min().unwrap_or(PortClaimantHealth::Pending)
}
