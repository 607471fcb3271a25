//! Stored record of an instance with its derived view, and the expiry rules.
//!
//! A record that needs refreshes expires by the time of its last receipt, not by the clock of its
//! origin: after 80 s, or 10 min for a draining instance. Timestamps more than 10 min in the future
//! are rejected.

use std::{sync::Arc, time::Duration};

use crate::{ExpiryPolicy, Service, Status, digest::IdentityHash};

/// Lifespan of a record that must be refreshed. Without a refresh in this time it reads as a
/// tombstone (Go Sidecar: 80 s).
pub const LIFESPAN: Duration = Duration::from_secs(80);
/// Lifespan of draining records (Go Sidecar: 10 min).
pub const DRAINING_LIFESPAN: Duration = Duration::from_secs(10 * 60);
/// Retention time of tombstones, and of records of hosts that are down, so that older records of
/// dead instances cannot return (Go Sidecar: 3 h).
pub const TOMBSTONE_LIFESPAN: Duration = Duration::from_secs(3 * 3600);

/// Membership state of a host, as known from gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// No member of this name was ever seen: its records arrived first, or the host runs no agent.
    Unknown,
    Up(ExpiryPolicy),
    /// Dead or left.
    Down,
}

/// Confidence of this host in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validity {
    Valid,
    /// The record was not refreshed in time.
    Overdue,
    /// The record's host has returned with a new agent, which has not re-announced it yet.
    Unverified,
}

/// Stored record with its derived view. Independent of the time of receipt, so that hosts with the
/// same knowledge hold equal values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordEntry {
    /// Record as its origin wrote it.
    pub(crate) record: Arc<Service>,
    /// Record that readers see instead: a tombstone when the host is down or a refresh is overdue,
    /// one of unknown status while it is unverified, and one without ports when the host has too
    /// many.
    derived: Option<Arc<Service>>,
}

impl RecordEntry {
    /// Creates the entry that replaces `before`.
    pub(crate) fn new(
        record: Arc<Service>,
        presence: Presence,
        validity: Validity,
        hides_ports: bool,
        before: Option<&Self>,
    ) -> Self {
        let status = match (validity, presence) {
            (Validity::Overdue, _) | (_, Presence::Down) => Status::Tombstone,
            (Validity::Unverified, _) if record.is_alive() => Status::Unknown,
            _ => record.status,
        };
        Self::shown_as(record, status, hides_ports, before)
    }

    /// Returns a copy of this entry whose ports are hidden from readers, or shown again.
    pub(crate) fn with_ports_hidden(&self, hides_ports: bool) -> Self {
        let status = self.visible().status;
        Self::shown_as(self.record.clone(), status, hides_ports, None)
    }

    fn shown_as(
        record: Arc<Service>,
        status: Status,
        hides_ports: bool,
        before: Option<&Self>,
    ) -> Self {
        if status == record.status && !hides_ports {
            let derived = None;
            return Self { record, derived };
        }
        let mut visible = with_status(&record, status);
        if hides_ports {
            visible.ports = Some(Vec::new());
        }
        // Reuse an equal previous value: snapshots are diffed by pointer.
        let derived = match before.map(Self::visible) {
            Some(previous) if **previous == visible => previous.clone(),
            _ => Arc::new(visible),
        };
        Self {
            derived: Some(derived),
            record,
        }
    }

    /// Record as readers see it.
    pub(crate) fn visible(&self) -> &Arc<Service> {
        self.derived.as_ref().unwrap_or(&self.record)
    }

    /// Returns whether readers see a tombstone that this host derived.
    pub(crate) fn is_derived_tombstone(&self) -> bool {
        self.visible().is_tombstone() && !self.record.is_tombstone()
    }

    /// Returns whether readers see the instance without its ports.
    pub(crate) fn hides_ports(&self) -> bool {
        self.visible().port_list().len() != self.record.port_list().len()
    }

    /// Returns the record as written, unless readers see a tombstone.
    pub(crate) fn live(&self) -> Option<&Arc<Service>> {
        (!self.visible().is_tombstone()).then_some(&self.record)
    }

    /// Returns whether both share the same allocations, rather than merely being equal.
    pub(crate) fn shares_allocation(&self, other: &Self) -> bool {
        let derived = match (&self.derived, &other.derived) {
            (Some(ours), Some(theirs)) => Arc::ptr_eq(ours, theirs),
            (ours, theirs) => ours.is_none() && theirs.is_none(),
        };
        derived && Arc::ptr_eq(&self.record, &other.record)
    }

    /// Hash of this record for the digest; 0 if it is not summarised.
    pub(crate) fn digest_hash(&self, identity: IdentityHash, presence: Presence) -> u64 {
        if self.visible().is_tombstone() {
            return 0;
        }
        let needs_no_refresh = presence == Presence::Up(ExpiryPolicy::Membership);
        identity.state_hash(
            self.record.status,
            needs_no_refresh.then_some(self.record.updated),
        )
    }

    /// Time from receipt to the record's deadline: a live record then expires, a tombstone is
    /// forgotten. `None` if the record lasts as long as its host's state.
    pub(crate) fn lifetime(&self, presence: Presence) -> Option<Duration> {
        match presence {
            Presence::Down => None,
            _ if self.visible().is_tombstone() => Some(TOMBSTONE_LIFESPAN),
            Presence::Up(ExpiryPolicy::Membership) => None,
            Presence::Unknown | Presence::Up(ExpiryPolicy::Refresh) => {
                Some(lifespan(self.record.status))
            }
        }
    }
}

/// Time for which a live record is valid without a refresh.
pub(crate) fn lifespan(status: Status) -> Duration {
    match status {
        Status::Draining => DRAINING_LIFESPAN,
        _ => LIFESPAN,
    }
}

/// Returns the record with another status.
pub(crate) fn with_status(record: &Service, status: Status) -> Service {
    Service {
        status,
        ..record.clone()
    }
}
