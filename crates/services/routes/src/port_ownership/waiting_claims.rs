//! Tracks the claims (requests to use a service port) that are waiting for their port, and what
//! each waits for. The indexes keep the cost of a change independent of the number of claims.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use catalog::{CatalogInstanceChange, InstanceRecord, ServicePortClaim, Status};

use super::{
    local_claims::{LocalPortClaimState, LocalPortClaims},
    reservations::{RESERVATION_TTL, ServicePortReservation},
};

/// Host and ID of an instance.
type InstanceKey = (String, String);

#[derive(Debug, Clone, Default)]
pub(super) struct PortClaimWait {
    /// The instance that holds the port.
    pub(super) holder: Option<InstanceKey>,
    /// When the reservation of the port for another service expires, which ends the wait.
    pub(super) until: Option<Instant>,
    /// Whether the instance that held the port may still be running, on a host that has become
    /// unreachable.
    pub(super) is_holder_lost: bool,
    /// Whether this host has seen the port's holder alive or draining.
    pub(super) has_holder_served: bool,
    /// Whether the instance that held the port still exists but now has no ports, as in a restart
    /// loop.
    pub(super) is_holder_portless: bool,
}

impl PortClaimWait {
    fn is_waiting_for_holder(&self, record: &InstanceRecord) -> bool {
        let holder = self.holder.as_ref();
        holder.is_some_and(|(host, id)| *host == record.hostname && *id == record.id)
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        !self.is_holder_portless && self.until.is_none_or(|until| until <= now)
    }

    /// Extends the wait if the instance that held the port still exists but its record no longer
    /// lists the port, as for a container in a restart loop. A reservation would not cover this
    /// case, since a tombstone only reserves the ports that it still lists.
    pub(super) fn extend_if_port_lost(
        &mut self,
        claim: &ServicePortClaim,
        change: &CatalogInstanceChange,
        now: Instant,
    ) {
        let record = &*change.record;
        let claims =
            Vec::from_iter(LocalPortClaims::service_port_claims_of(record).map(|(claim, _)| claim));
        let has_port = claims.iter().any(|other| other.has_same_port(claim));
        let is_other_service = record.name != claim.service;
        let has_lapsed = self.has_holder_served && is_other_service && !has_port;
        self.is_holder_portless = has_lapsed && claims.is_empty() && !record.is_tombstone();
        if has_lapsed && change.previous != Status::Draining {
            self.until = Some(now + RESERVATION_TTL);
        }
    }

    /// Returns the local state of a claim that takes the port after this wait.
    pub(super) fn state_on_taking_port(&self) -> LocalPortClaimState {
        match self.is_holder_lost {
            true => LocalPortClaimState::Acting,
            false => LocalPortClaimState::Holding,
        }
    }

    /// Returns this wait, updated with what the claim now has to wait for. That is `holder`, the
    /// instance that holds the port, if there is one. Otherwise it is the end of `reservation`.
    /// With neither, the wait keeps its deadline.
    pub(super) fn with_blocker(
        self,
        holder: Option<&InstanceRecord>,
        reservation: Option<ServicePortReservation>,
    ) -> Self {
        match (holder, reservation) {
            (Some(holder), _) => Self {
                holder: Some((holder.hostname.clone(), holder.id.clone())),
                has_holder_served: holder.is_alive_or_draining()
                    || self.has_holder_served && self.is_waiting_for_holder(holder),
                ..Self::default()
            },
            (None, _) if self.is_holder_portless => self,
            (None, Some(reservation)) => Self {
                // The end of a reservation may stem from another host's clock, so it cannot shorten
                // the wait after a restart.
                until: self.until.max(Some(reservation.until)),
                is_holder_lost: reservation.is_holder_lost,
                ..Self::default()
            },
            (None, None) => Self {
                holder: None,
                ..self
            },
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct WaitingPortClaims {
    by_claim: BTreeMap<ServicePortClaim, PortClaimWait>,
    /// The claims that wait for each holder. No set is empty.
    by_holder: BTreeMap<InstanceKey, BTreeSet<ServicePortClaim>>,
    by_end: BTreeSet<(Instant, ServicePortClaim)>,
}

impl WaitingPortClaims {
    pub(super) fn contains(&self, claim: &ServicePortClaim) -> bool {
        self.by_claim.contains_key(claim)
    }

    pub(super) fn insert(&mut self, claim: &ServicePortClaim, wait: PortClaimWait) {
        self.remove(claim);
        if let Some(holder) = wait.holder.clone() {
            self.by_holder
                .entry(holder)
                .or_default()
                .insert(claim.clone());
        }
        if let Some(until) = wait.until {
            self.by_end.insert((until, claim.clone()));
        }
        self.by_claim.insert(claim.clone(), wait);
    }

    pub(super) fn remove(&mut self, claim: &ServicePortClaim) -> Option<PortClaimWait> {
        let wait = self.by_claim.remove(claim)?;
        if let Some(holder) = &wait.holder
            && let Some(behind) = self.by_holder.get_mut(holder)
        {
            behind.remove(claim);
            if behind.is_empty() {
                self.by_holder.remove(holder);
            }
        }
        if let Some(until) = wait.until {
            self.by_end.remove(&(until, claim.clone()));
        }
        Some(wait)
    }

    pub(super) fn modify_port_claim_wait(
        &mut self,
        claim: &ServicePortClaim,
        change: impl FnOnce(&mut PortClaimWait),
    ) {
        if let Some(mut wait) = self.remove(claim) {
            change(&mut wait);
            self.insert(claim, wait);
        }
    }

    /// Returns the claims that wait for this instance.
    pub(super) fn waiting_for(&self, record: &InstanceRecord) -> Vec<ServicePortClaim> {
        let claims = self
            .by_holder
            .get(&(record.hostname.clone(), record.id.clone()));
        claims.into_iter().flatten().cloned().collect()
    }

    /// Returns the claims that wait until a port's reservation for another service expires, each
    /// with that time, the earliest first.
    pub(super) fn wait_deadlines(&self) -> impl Iterator<Item = &(Instant, ServicePortClaim)> {
        self.by_end.iter()
    }
}
