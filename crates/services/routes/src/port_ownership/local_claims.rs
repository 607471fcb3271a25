//! Decides whether each of this host's claims on a service port holds the port or waits for it.
//! Pure.
//!
//! Two claims conflict if different services want the same port, or if instances of one service
//! want different proxy modes. The rules:
//!
//! 1. A new claim waits while a conflicting claim holds the port or the mode, unless its own
//!    service holds them too.
//! 2. When the holder of a port goes away, the port stays reserved for its service for a minute,
//!    unless the holder was draining. The waiting host measures that minute on its monotonic clock.
//!    A mode is not reserved, since a deploy may change it. A reservation does not block the same
//!    [`RenameStableWorkload`] under a new service name.
//! 3. A waiting claim takes a free port only while its health check passes.
//! 4. A claim that has never passed a health check yields to any conflicting claim once its check
//!    has failed.
//! 5. If two conflicting claims both hold, the weaker one by [`ClaimRank`](super::ClaimRank) starts to wait.
//! 6. A holder that has served may lose its ports but still exist, like a container in a restart
//!    loop, which has no address. Waiting claims keep waiting while the holder has no port at all,
//!    and for a minute after it lost the contested port.
//! 7. A port that was held on a dead host is not free until that host is forgotten or expires. A
//!    claim that holds the port already keeps it, unless it took it within the last minute: a host
//!    that has just joined learns of earlier deaths only after its first decisions.
//!
//! A forgotten host may have been merely cut off. A claim that takes a port from a lost host
//! therefore only gets the weaker state [`ServicePortOwnership::Acting`]. By rule 5, it gives the
//! port back when that host returns.
//!
//! An agent learns of the reservations that began before its start only from the tombstones of its
//! join, whose age depends on other hosts' clocks. So claims that were already waiting wait for a
//! whole minute. A new claim on such a host may take a port that is still reserved.

mod decision;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use catalog::{
    CatalogInstanceChange, DepartedHosts, InstanceRecord, LocalHost, Moment, Port,
    PortReachability, ServicePortClaim, ServicePortOwnership, Timestamp,
};
use serde::{Deserialize, Serialize};

use super::{
    dead_owners::DeadOwners,
    reservations::{RESERVATION_TTL, ServicePortReservations},
    waiting_claims::WaitingPortClaims,
    workload_identity::RenameStableWorkload,
};
use crate::instance_address::{is_host_local, is_loopback, port_target_from_record};

/// The state of a claim: a request by a service on this host to use a service port. Its serialised
/// form is part of a state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LocalPortClaimState {
    /// The claim holds the port, but no instance has passed a health check yet. It is announced as
    /// `Holding`, so that passing the first check does not change the claim state in the record.
    Untried,
    /// The claim holds the port ([`ServicePortOwnership::Holding`]).
    Holding,
    /// The claim holds the port provisionally, because the previous holder's host is unreachable.
    /// It gives the port back if that host returns ([`ServicePortOwnership::Acting`]).
    Acting,
    /// The claim waits for the port to become free ([`ServicePortOwnership::Waiting`]).
    Waiting,
}

impl LocalPortClaimState {
    /// The claim state to announce.
    pub fn to_announced_claim_state(self) -> ServicePortOwnership {
        match self {
            Self::Untried | Self::Holding => ServicePortOwnership::Holding,
            Self::Acting => ServicePortOwnership::Acting,
            Self::Waiting => ServicePortOwnership::Waiting,
        }
    }

    fn from_claim_state(claim_state: ServicePortOwnership) -> Self {
        match claim_state {
            ServicePortOwnership::Holding => Self::Holding,
            ServicePortOwnership::Acting => Self::Acting,
            ServicePortOwnership::Waiting => Self::Waiting,
        }
    }
}

/// An instance on this host that claims a service port.
#[derive(Debug)]
pub struct LocalPortClaimant<'a> {
    /// The instance's record.
    pub record: &'a InstanceRecord,
    /// What identifies the instance apart from its service name, so that it can be recognised after
    /// the service is renamed.
    pub workload: RenameStableWorkload<'a>,
    /// The creation time that the instance's record will have.
    pub created: Timestamp,
    /// The instance's live record in the catalog, if there is one. A previous agent may have
    /// written it.
    pub announced: Option<&'a InstanceRecord>,
    /// Result of this agent's health check of the instance.
    pub health: PortClaimantHealth,
    /// Whether the instance already existed when this agent started.
    pub is_found_at_start: bool,
}

/// The health check result of a [`LocalPortClaimant`]. The best result sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortClaimantHealth {
    /// The instance can serve.
    Passed,
    /// There is no result yet.
    Pending,
    /// The instance cannot serve.
    Failed,
}

/// This host's port claims (its services' requests to use service ports), and the cluster history
/// on which they depend.
#[derive(Debug, Default)]
pub struct LocalPortClaims {
    hostname: String,
    host: LocalHost,
    entries: BTreeMap<ServicePortClaim, LocalPortClaimEntry>,
    /// The claims that hold their port although no instance has passed a health check yet. Only
    /// includes those that this agent has put in that state ([`LocalPortClaimState::Untried`]).
    untried: BTreeSet<ServicePortClaim>,
    waits: WaitingPortClaims,
    reservations: ServicePortReservations,
    dead_owners: DeadOwners,
    /// Claims whose local state has changed since [`LocalPortClaims::take_changed_claims`].
    changed: BTreeSet<ServicePortClaim>,
    swept_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct LocalPortClaimEntry {
    state: LocalPortClaimState,
    /// Whether the running agent has decided the state; false for a state loaded from the previous
    /// agent's file.
    is_decided: bool,
    /// Whether no instance was making this claim when
    /// [`LocalPortClaims::prune_unused`] last looked for unused claims.
    is_unused: bool,
    /// When this agent first saw the claim, if its service had no earlier right to the port.
    new_since: Option<Instant>,
}

impl LocalPortClaims {
    /// Creates a host's claim table, starting from the claim states that its previous agent stored.
    pub fn new(
        hostname: &str,
        stored: impl IntoIterator<Item = (ServicePortClaim, LocalPortClaimState)>,
    ) -> Self {
        let entry = |state| LocalPortClaimEntry {
            state,
            is_decided: false,
            is_unused: false,
            new_since: None,
        };
        let entries = stored.into_iter();
        Self {
            hostname: hostname.to_owned(),
            entries: entries
                .map(|(claim, state)| (claim, entry(state)))
                .collect(),
            ..Self::default()
        }
    }

    /// Stores this host's current state. It is needed to ignore the instance ports that this host
    /// cannot reach when deciding who gets a service port.
    pub fn set_host(&mut self, host: &LocalHost) {
        if self.host != *host {
            self.host = host.clone();
        }
    }

    /// Returns the local state of a claim of this host.
    pub fn local_port_claim_state(&self, claim: &ServicePortClaim) -> Option<LocalPortClaimState> {
        self.entries.get(claim).map(|entry| entry.state)
    }

    /// Returns the claims whose local state has changed since the last call, with `None` for those
    /// that are forgotten.
    pub fn take_changed_claims(&mut self) -> Vec<(ServicePortClaim, Option<LocalPortClaimState>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        let changed = changed.map(|claim| (self.local_port_claim_state(&claim), claim));
        changed.map(|(state, claim)| (claim, state)).collect()
    }

    /// Returns a record's claims (its requests to use service ports), each with the port that makes
    /// it. Ports that cannot receive traffic are skipped.
    pub fn service_port_claims_of(
        record: &InstanceRecord,
    ) -> impl Iterator<Item = (ServicePortClaim, &Port)> {
        let ports = record.port_list().iter();
        ports.filter_map(move |port| service_port_claim_of(record, port))
    }

    /// Whether a claim is waiting, or its port is reserved for another service. Such a claim
    /// depends on other instances even if no live record conflicts with it.
    pub fn is_blocked(&self, claim: &ServicePortClaim, now: Instant) -> bool {
        self.local_port_claim_state(claim) == Some(LocalPortClaimState::Waiting)
            || self
                .reservations
                .held_by_other_services(claim, now)
                .next()
                .is_some()
            || self.dead_owners.of_other_services(claim).next().is_some()
    }

    /// Processes the list of departed hosts, and returns this host's claims on the ports whose dead
    /// owners have changed.
    pub fn claims_affected_by_deaths(
        &mut self,
        departed: &DepartedHosts,
        now: Instant,
    ) -> Vec<ServicePortClaim> {
        if self.dead_owners.departed.ptr_eq(departed) {
            return Vec::new();
        }
        let claims_of = |record: &InstanceRecord| self.routable_port_claims(record).collect();
        let owners = DeadOwners::new(departed, claims_of);
        let before = std::mem::replace(&mut self.dead_owners, owners).by_claim;
        let after = &self.dead_owners.by_claim;
        let mut ports = BTreeSet::new();
        for (claim, owner) in before.iter().chain(after) {
            if before.contains_key(claim) != after.contains_key(claim) {
                ports.insert((claim.protocol, claim.port));
                // A forgotten host is still listed, as one that has left.
                if !departed.contains_key(&*owner.host) {
                    self.reservations.reserve_after_return(claim, owner, now);
                }
            }
        }
        let due = self.entries.iter().filter(|(claim, entry)| {
            entry.is_decided && ports.contains(&(claim.protocol, claim.port))
        });
        due.map(|(claim, _)| claim.clone()).collect()
    }

    /// Whether `record` conflicts with `claim`: it asks for the same service port for another
    /// service, or for another proxy mode for the same service. Ports that only another host can
    /// route to are ignored.
    pub fn has_conflicting_claim(&self, record: &InstanceRecord, claim: &ServicePortClaim) -> bool {
        let mut claims = self.routable_port_claims(record);
        claims.any(|(other, _)| other.conflicts_with(claim))
    }

    /// Records that an instance is going away and gives up its claims. This lets its `workload` be
    /// recognised if it returns under another service name. Call this before the affected claims
    /// are decided again.
    pub fn release_claims(
        &mut self,
        record: &InstanceRecord,
        workload: RenameStableWorkload<'_>,
        now: Instant,
    ) {
        for (claim, _) in Self::service_port_claims_of(record) {
            for identity in workload.identifying_attributes(record, &claim) {
                self.reservations.record_release(&claim, identity, now);
            }
        }
    }

    /// Processes a catalog change, and returns this host's claims on service ports that may now
    /// have to hold or wait differently. `is_own` means that this host announces the changed
    /// instance. `has_conflicting_claim` tells whether the catalog has a claim that conflicts with
    /// a given one.
    pub fn claims_affected_by(
        &mut self,
        change: &CatalogInstanceChange,
        is_own: bool,
        has_conflicting_claim: impl Fn(&ServicePortClaim) -> bool,
        now: Moment,
    ) -> Vec<ServicePortClaim> {
        let record = &*change.record;
        let mut due = self.waits.waiting_for(record);
        for claim in &due {
            self.waits.modify_port_claim_wait(claim, |wait| {
                wait.extend_if_port_lost(claim, change, now.monotonic);
            });
        }
        for (claim, claim_state) in Vec::from_iter(self.routable_port_claims(record)) {
            if claim_state != ServicePortOwnership::Waiting {
                let is_reserved = record.is_tombstone()
                    && self
                        .reservations
                        .reserve_after_exit(&claim, claim_state, change, now);
                let is_proven = is_reserved || !is_own && record.is_alive_or_draining();
                if is_proven
                    && self.local_port_claim_state(&claim) == Some(LocalPortClaimState::Untried)
                {
                    self.set_claim_state(&claim, LocalPortClaimState::Holding);
                }
            }
            if has_conflicting_claim(&claim) {
                // A claim that is waiting for its port can only affect conflicting claims that have
                // never passed a health check, so only those are decided again. Otherwise, with
                // many claims waiting for one port, each would trigger a new decision for all the
                // others.
                let is_conflicting = |own: &&ServicePortClaim| own.conflicts_with(&claim);
                match claim_state {
                    ServicePortOwnership::Waiting => {
                        due.extend(self.untried.iter().filter(is_conflicting).cloned());
                    }
                    _ => due.extend(self.entries.keys().filter(is_conflicting).cloned()),
                }
                due.push(claim);
            } else if self.waits.contains(&claim) {
                due.push(claim);
            }
        }
        due.retain(|claim| {
            self.entries
                .get(claim)
                .is_some_and(|entry| entry.is_decided)
        });
        due
    }

    /// Returns the claims whose wait for a service port has ended by now. The caller must decide
    /// again whether each gets its port.
    pub fn take_expired_waits(&mut self, now: Instant) -> Vec<ServicePortClaim> {
        let ended = self
            .waits
            .wait_deadlines()
            .take_while(|(until, _)| *until <= now);
        let due = Vec::from_iter(ended.map(|(_, claim)| claim.clone()));
        for claim in &due {
            self.waits
                .modify_port_claim_wait(claim, |wait| wait.until = None);
        }
        due
    }

    /// Returns when the next wait ends, so that [`LocalPortClaims::take_expired_waits`]
    /// has a claim to return.
    pub fn next_wait_expiry(&self) -> Option<Instant> {
        self.waits.wait_deadlines().next().map(|(until, _)| *until)
    }

    /// Forgets expired reservations, and the claims that were missing from `in_use` in two
    /// consecutive sweeps. Sweeps at most once a minute.
    ///
    /// A claim survives the first sweep so that it keeps its state while its container is replaced,
    /// and while the host shuts down or starts its containers.
    pub fn prune_unused(
        &mut self,
        in_use: impl FnOnce() -> BTreeSet<ServicePortClaim>,
        now: Instant,
    ) {
        if now < *self.swept_at.get_or_insert(now) + RESERVATION_TTL {
            return;
        }
        self.swept_at = Some(now);
        self.reservations.forget_expired(now);
        let in_use = in_use();
        self.entries.retain(|claim, entry| {
            let was_unused = std::mem::replace(&mut entry.is_unused, !in_use.contains(claim));
            let is_over = was_unused && entry.is_unused;
            if is_over {
                self.waits.remove(claim);
                self.untried.remove(claim);
                self.changed.insert(claim.clone());
            }
            !is_over
        });
    }

    /// Returns the service ports that a record asks for (its claims), each with the claim's state.
    /// If the record belongs to another host, ports that only that host can reach are left out.
    fn routable_port_claims(
        &self,
        record: &InstanceRecord,
    ) -> impl Iterator<Item = (ServicePortClaim, ServicePortOwnership)> {
        let is_here = record.hostname == self.hostname;
        let claims = Self::service_port_claims_of(record);
        let claims =
            claims.filter(move |(_, port)| is_here || !self.is_host_local_port(record, port));
        claims.map(|(claim, port)| (claim, port.claim_state))
    }

    /// Whether the port is at a host-local address, such as loopback, so that only the instance's
    /// own host can route to it.
    fn is_host_local_port(&self, record: &InstanceRecord, port: &Port) -> bool {
        let is_loopback_shared = self.host.address.as_ref().is_some_and(is_loopback);
        let target = port
            .protocol()
            .and_then(|protocol| port_target_from_record(record, port, protocol).ok());
        port.reachability == PortReachability::Local
            || target
                .is_some_and(|target| is_host_local(port, target, &self.host, is_loopback_shared))
    }

    fn set_claim_state(&mut self, claim: &ServicePortClaim, state: LocalPortClaimState) {
        match state {
            LocalPortClaimState::Untried => self.untried.insert(claim.clone()),
            _ => self.untried.remove(claim),
        };
        if self.local_port_claim_state(claim) == Some(state) {
            return;
        }
        self.changed.insert(claim.clone());
        let new = LocalPortClaimEntry {
            state,
            is_decided: false,
            is_unused: false,
            new_since: None,
        };
        self.entries.entry(claim.clone()).or_insert(new).state = state;
    }
}

/// Returns the claim that `port` makes, that is, its service's request to use the port's
/// service port. Returns `None` if the port has no service port or cannot receive traffic.
fn service_port_claim_of<'a>(
    record: &InstanceRecord,
    port: &'a Port,
) -> Option<(ServicePortClaim, &'a Port)> {
    let claim = ServicePortClaim::from_port(record, port)?;
    port_target_from_record(record, port, claim.protocol).ok()?;
    Some((claim, port))
}
