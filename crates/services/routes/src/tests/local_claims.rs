//! Tests of this host's claim states. In all of them, [`web`] runs on this host, and [`wiki`]
//! claims the same port on another.

mod conflicts;
mod dead_owners;
mod repeated_decisions;
mod reservations;
mod restarts;

use std::time::Duration;

use catalog::{CatalogInstanceChange, ServicePortClaim};

use super::*;
use crate::{
    LocalPortClaimState::{Acting, Holding, Untried, Waiting},
    PortClaimantHealth::{Failed, Passed, Pending},
};

fn web() -> InstanceRecord {
    instance("here", "web-1", "web", 5, &[(80, 8080)])
}

/// An instance of the same service on another host.
fn sibling() -> InstanceRecord {
    instance("yonder", "web-2", "web", 5, &[(80, 8080)])
}

/// The conflicting service. It is younger than [`web`], so it never wins the port by age.
fn wiki() -> InstanceRecord {
    instance("there", "wiki-1", "wiki", 9, &[(80, 8080)])
}

fn older(service: InstanceRecord) -> InstanceRecord {
    InstanceRecord {
        created: seconds(1),
        ..service
    }
}

fn at_port(number: u16, mut service: InstanceRecord) -> InstanceRecord {
    for port in service.ports.iter_mut().flatten() {
        port.service_port = number;
    }
    service
}

fn ended(service: InstanceRecord) -> InstanceRecord {
    with_status(Status::Tombstone, service)
}

fn failing(service: InstanceRecord) -> InstanceRecord {
    with_status(Status::Unhealthy, service)
}

fn claim(service: &InstanceRecord) -> ServicePortClaim {
    LocalPortClaims::service_port_claims_of(service)
        .next()
        .unwrap()
        .0
}

fn contender(service: &InstanceRecord, check: PortClaimantHealth) -> LocalPortClaimant<'_> {
    LocalPortClaimant {
        record: service,
        workload: RenameStableWorkload::Named(&[]),
        created: service.created,
        announced: None,
        health: check,
        is_found_at_start: false,
    }
}

/// The change that a received record causes.
fn change(previous: Status, record: InstanceRecord) -> CatalogInstanceChange {
    CatalogInstanceChange {
        time: record.updated,
        record: Arc::new(record),
        previous,
        address_changes: Vec::new(),
        derived: false,
    }
}

/// The agent of this host, with a clock that the test sets.
struct Agent {
    local_claims: LocalPortClaims,
    start: Instant,
    second: u64,
}

impl Agent {
    fn new() -> Self {
        Self::with_stored(None)
    }

    /// Starts with the local state of [`web`] in its state file.
    fn with_stored(local_state: Option<LocalPortClaimState>) -> Self {
        let stored = local_state.map(|local_state| (claim(&web()), local_state));
        Self {
            local_claims: LocalPortClaims::new("here", stored),
            start: Instant::now(),
            second: 0,
        }
    }

    /// Returns an agent whose [`web`] waits for this holder.
    fn behind(holder: &InstanceRecord) -> Self {
        let mut agent = Self::new();
        assert_eq!(agent.decide(Passed, &[holder]), Waiting);
        agent
    }

    fn at(&mut self, second: u64) -> &mut Self {
        self.second = second;
        self
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_secs(self.second)
    }

    fn local_state(&self) -> Option<LocalPortClaimState> {
        self.local_claims.local_port_claim_state(&claim(&web()))
    }

    /// Decides the claim of [`web`], given the live records.
    fn decide(
        &mut self,
        check: PortClaimantHealth,
        records: &[&InstanceRecord],
    ) -> LocalPortClaimState {
        self.decide_for(contender(&web(), check), records)
    }

    fn decide_for(
        &mut self,
        own: LocalPortClaimant<'_>,
        records: &[&InstanceRecord],
    ) -> LocalPortClaimState {
        let (claim, now) = (claim(own.record), self.now());
        self.local_claims
            .decide_claim(&claim, &[own], records, |_| true, now);
        self.local_claims.local_port_claim_state(&claim).unwrap()
    }

    /// Observes a record of a contested port. Returns the claims to decide again.
    fn see(&mut self, previous: Status, record: InstanceRecord) -> Vec<ServicePortClaim> {
        self.observe(&change(previous, record), true)
    }

    fn observe(
        &mut self,
        change: &CatalogInstanceChange,
        has_rival: bool,
    ) -> Vec<ServicePortClaim> {
        let now = Moment {
            wall: seconds(1_000 + i128::from(self.second)),
            monotonic: self.now(),
        };
        let is_own = change.record.hostname == "here";
        self.local_claims
            .claims_affected_by(change, is_own, |_| has_rival, now)
    }

    fn sweep(&mut self, in_use: &[InstanceRecord]) {
        let now = self.now();
        self.local_claims
            .prune_unused(|| in_use.iter().map(claim).collect(), now);
    }

    /// Returns the second at which the next wait ends.
    fn deadline(&self) -> Option<u64> {
        Some((self.local_claims.next_wait_expiry()? - self.start).as_secs())
    }
}
