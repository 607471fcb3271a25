//! Tracks the claims (requests to use a service port) that are waiting for their port, and what
//! each waits for. The indexes keep the cost of a change independent of the number of claims.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use catalog::{InstanceRecord, ServicePortClaim};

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
