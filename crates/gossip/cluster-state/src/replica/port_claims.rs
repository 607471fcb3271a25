//! Manages the service ports of this host's instances. A service's use of a service port is called
//! a *claim*. Several services may claim the same port; one of them then *holds* it, and the others
//! *wait*. [`LocalPortClaims`] decides which applies to each local claim. This module gathers the
//! inputs and announces the results.

use std::collections::BTreeSet;

use catalog::{
    InstanceRecord, LocalHost, Moment, PortClaimantFilter, ServicePortClaim, ServicePortOwnership,
};
use routes::{
    LocalPortClaimState, LocalPortClaimant, LocalPortClaims, PortClaimantHealth,
    RenameStableWorkload,
};

use super::{CatalogReplica, InstanceKey, LocalInstance, key_of};

/// Maximum number of passes in one call of [`CatalogReplica::reevaluate_port_claims`]. Several are
/// needed because one decision can trigger another: a service gives up a port, a second one takes
/// it, and a third records the new holder.
const REEVALUATION_PASSES_MAX: usize = 8;

impl CatalogReplica {
    /// Restores which service ports the local services held or waited for, as the previous agent
    /// stored it.
    #[must_use]
    pub fn with_stored_port_claims(
        self,
        stored: impl IntoIterator<Item = (ServicePortClaim, LocalPortClaimState)>,
    ) -> Self {
        Self {
            local_claims: LocalPortClaims::new(&self.hostname, stored),
            ..self
        }
    }

    /// Returns which service ports the local services hold or wait for, if that has changed since
    /// the last call. The caller stores it for the next agent.
    pub fn take_changed_port_claims(
        &mut self,
    ) -> Vec<(ServicePortClaim, Option<LocalPortClaimState>)> {
        self.local_claims.take_changed_claims()
    }

    /// Passes this host's local state to the logic that decides which service gets a service port
    /// when several services want it.
    pub fn set_local_host_state(&mut self, host: &LocalHost) {
        self.local_claims.set_host(host);
    }

    /// Records whether a member takes service ports without waiting for their current owner, as Go
    /// Sidecars and older agents do.
    pub fn set_member_never_waits(&mut self, name: &str, never_waits: bool) {
        if never_waits {
            self.members_never_waiting.insert(name.to_owned());
        } else {
            self.members_never_waiting.remove(name);
        }
    }

    /// Decides again whether local services get their service ports or must wait for them, and
    /// announces the results. Only the ports affected by the current input's changes or by a
    /// timeout are considered.
    pub fn reevaluate_port_claims(&mut self, now: Moment) {
        let mut observed = 0;
        for _ in 0..REEVALUATION_PASSES_MAX {
            let mut due = BTreeSet::from_iter(self.local_claims.take_expired_waits(now.monotonic));
            let departed = &self.state.snapshot().departed;
            due.extend((self.local_claims).claims_affected_by_deaths(departed, now.monotonic));
            for change in &self.effects.changes[observed..] {
                // Treat the tombstone of a static instance as the end of that instance, even if
                // only the previous agent announced it. A static instance is identified by its
                // record alone.
                if change.record.is_tombstone() && change.record.is_static() {
                    self.local_claims.release_claims(
                        &change.record,
                        RenameStableWorkload::Static,
                        now.monotonic,
                    );
                }
                let is_own = self.instances.contains_key(&key_of(&change.record));
                let has_conflict =
                    |claim: &ServicePortClaim| self.state.has_conflicting_claim(claim);
                due.extend(
                    self.local_claims
                        .claims_affected_by(change, is_own, has_conflict, now),
                );
            }
            observed = self.effects.changes.len();
            for claim in due {
                self.decide_port_ownership(&claim, None, now);
            }
            if self.needs_announce.is_empty() {
                return;
            }
            for key in std::mem::take(&mut self.needs_announce) {
                self.announce_if_changed(&key, now);
            }
        }
    }

    /// Decides, for each service port of a new or changed instance, whether the instance holds the
    /// port or waits for it. Call this before announcing the instance.
    pub(super) fn decide_port_claims(&mut self, key: &InstanceKey, now: Moment) {
        let Some(own) = self.instances.get_mut(key) else {
            return;
        };
        if std::mem::replace(&mut own.are_claims_decided, true) {
            return;
        }
        for claim in BTreeSet::from_iter(port_claims_of(own)) {
            let is_plain = !self.state.has_conflicting_claim(&claim)
                && !self.local_claims.is_blocked(&claim, now.monotonic);
            self.decide_port_ownership(&claim, is_plain.then_some(key), now);
        }
        self.needs_announce.remove(key);
    }

    /// Decides whether a local service holds a service port or waits for it. If `only` is given,
    /// only that instance is considered; otherwise all competing instances in the cluster are.
    fn decide_port_ownership(
        &mut self,
        claim: &ServicePortClaim,
        only: Option<&InstanceKey>,
        now: Moment,
    ) {
        let own: Vec<(&InstanceKey, &LocalInstance)> =
            match only {
                Some(key) => Vec::from_iter(self.instances.get_key_value(key)),
                None => Vec::from_iter(self.instances.of_service(&claim.service).filter(
                    |(_, own)| {
                        own.is_announced() && port_claims_of(own).any(|other| other == *claim)
                    },
                )),
            };
        if own.is_empty() {
            return;
        }
        let contenders = own.iter().map(|((host, id), own)| {
            let announced = self.state.stored_record(host, id).map(|record| &**record);
            to_local_claimant(own, announced.filter(|record| !record.is_tombstone()))
        });
        let contenders: Vec<LocalPortClaimant<'_>> = contenders.collect();
        let mut records = Vec::new();
        if only.is_none() {
            let (service, protocol, port) = (claim.service.clone(), claim.protocol, claim.port);
            records.extend(
                self.state
                    .port_claimants(PortClaimantFilter::OfService(service)),
            );
            records.extend(
                self.state
                    .port_claimants(PortClaimantFilter::Holding(protocol, port)),
            );
            // It is enough to find one conflicting instance that waits for the port. Take one more
            // record than there are local instances that want the port, because a local instance's
            // record under its former name may look like a conflict too.
            let waiting = self
                .state
                .port_claimants(PortClaimantFilter::Waiting(protocol, port));
            let conflicting =
                waiting.filter(|record| self.local_claims.has_conflicting_claim(record, claim));
            records.extend(conflicting.take(own.len() + 1));
        }
        // The service that currently has a port normally keeps it. It may have to give the port up
        // in any of these cases:
        //
        // - Several hosts started together, so it may merely have been faster.
        // - It runs on this host.
        // - Its host takes ports without waiting for them to be free, as Go Sidecar does.
        let has_other_hosts = records
            .iter()
            .any(|record| record.hostname != self.hostname);
        let is_common_start = has_other_hosts && !self.has_pre_restart_peer_records();
        let may_be_junior = |holder: &InstanceRecord| {
            is_common_start
                || holder.hostname == self.hostname
                || self.members_never_waiting.contains(&holder.hostname)
        };
        let local_claims = &mut self.local_claims;
        if local_claims.decide_claim(claim, &contenders, &records, may_be_junior, now.monotonic) {
            self.needs_announce
                .extend(own.iter().map(|(key, _)| (*key).clone()));
        }
    }

    /// Returns a local record in which each service port is marked with whether the service
    /// currently holds it or waits for it.
    pub(super) fn with_port_claim_states(&self, record: InstanceRecord) -> InstanceRecord {
        self.map_port_claim_states(record, |local_state| {
            Some(local_state.to_announced_claim_state())
        })
    }

    /// Returns a local tombstone whose service ports are marked so that other hosts know whether to
    /// keep them reserved for the service. A port is not reserved if no instance has ever passed a
    /// health check.
    pub(super) fn with_tombstone_claim_states(&self, tombstone: InstanceRecord) -> InstanceRecord {
        self.map_port_claim_states(tombstone, |local_state| {
            (local_state == LocalPortClaimState::Untried).then_some(ServicePortOwnership::Waiting)
        })
    }

    fn map_port_claim_states(
        &self,
        mut record: InstanceRecord,
        claim_state_of: impl Fn(LocalPortClaimState) -> Option<ServicePortOwnership>,
    ) -> InstanceRecord {
        let mut ports = record.ports.take();
        for port in ports.iter_mut().flatten() {
            let local_state = ServicePortClaim::from_port(&record, port)
                .and_then(|claim| self.local_claims.local_port_claim_state(&claim));
            port.claim_state = local_state
                .and_then(&claim_state_of)
                .unwrap_or(port.claim_state);
        }
        InstanceRecord { ports, ..record }
    }

    /// Forgets the service ports that were held or awaited by instances that no longer exist, once
    /// those entries have expired. Call this after every input: the sweep has no deadline, so that
    /// an idle agent does not wake up for it.
    pub(crate) fn expire_port_claims(&mut self, now: Moment) {
        let in_use = || self.instances.values().flat_map(port_claims_of).collect();
        self.local_claims.prune_unused(in_use, now.monotonic);
    }
}

fn port_claims_of(own: &LocalInstance) -> impl Iterator<Item = ServicePortClaim> {
    LocalPortClaims::service_port_claims_of(&own.record).map(|(claim, _)| claim)
}

fn to_local_claimant<'a>(
    own: &'a LocalInstance,
    announced: Option<&'a InstanceRecord>,
) -> LocalPortClaimant<'a> {
    let check = match own.checked {
        false => PortClaimantHealth::Pending,
        true if own.record.is_alive() || own.can_serve => PortClaimantHealth::Passed,
        true => PortClaimantHealth::Failed,
    };
    LocalPortClaimant {
        record: &own.record,
        workload: own.workload(),
        created: own.first_created,
        announced,
        health: check,
        is_found_at_start: own.is_found_at_start,
    }
}

#[cfg(test)]
mod tests;
