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
//! 5. If two conflicting claims both hold, the weaker one by [`ClaimRank`] starts to wait.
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

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use catalog::{
    CatalogInstanceChange, DepartedHosts, InstanceRecord, LocalHost, Moment, Port,
    PortReachability, ServicePortClaim, ServicePortOwnership, Status, Timestamp,
};
use serde::{Deserialize, Serialize};

use super::{
    ClaimRank,
    dead_owners::DeadOwners,
    highest_ranked_claim,
    reservations::{RESERVATION_TTL, ServicePortReservation, ServicePortReservations},
    waiting_claims::{PortClaimWait, WaitingPortClaims},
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
                let is_proven = is_reserved || !is_own && is_alive_or_draining(record);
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
                |port| self.is_host_local_port(record, port) && !is_alive_or_draining(record);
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
                    if holding.is_some() && !is_own && is_alive_or_draining(record) {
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

impl PortClaimWait {
    fn is_waiting_for_holder(&self, record: &InstanceRecord) -> bool {
        let holder = self.holder.as_ref();
        holder.is_some_and(|(host, id)| *host == record.hostname && *id == record.id)
    }

    fn has_expired(&self, now: Instant) -> bool {
        !self.is_holder_portless && self.until.is_none_or(|until| until <= now)
    }

    /// Extends the wait if the instance that held the port still exists but its record no longer
    /// lists the port, as for a container in a restart loop. A reservation would not cover this
    /// case, since a tombstone only reserves the ports that it still lists.
    fn extend_if_port_lost(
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
    fn state_on_taking_port(&self) -> LocalPortClaimState {
        match self.is_holder_lost {
            true => LocalPortClaimState::Acting,
            false => LocalPortClaimState::Holding,
        }
    }

    /// Returns this wait, updated with what the claim now has to wait for. That is `holder`, the
    /// instance that holds the port, if there is one. Otherwise it is the end of `reservation`.
    /// With neither, the wait keeps its deadline.
    fn with_blocker(
        self,
        holder: Option<&InstanceRecord>,
        reservation: Option<ServicePortReservation>,
    ) -> Self {
        match (holder, reservation) {
            (Some(holder), _) => Self {
                holder: Some((holder.hostname.clone(), holder.id.clone())),
                has_holder_served: is_alive_or_draining(holder)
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

fn best_claimant_health(contenders: &[LocalPortClaimant<'_>]) -> PortClaimantHealth {
    let results = contenders.iter().map(|own| own.health);
    results.min().unwrap_or(PortClaimantHealth::Pending)
}

/// Whether the status of an instance shows that it serves or has served.
fn is_alive_or_draining(record: &InstanceRecord) -> bool {
    matches!(record.status, Status::Alive | Status::Draining)
}
