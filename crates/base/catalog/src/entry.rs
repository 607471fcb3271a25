//! A stored instance record, the form in which snapshots show it, and the rules for its expiry.
//!
//! Some records, such as those of Go Sidecar, must be refreshed periodically. Such a record expires
//! 80 s after it was last received, or 10 min for a draining instance; the sender's clock plays no
//! part in that. Timestamps more than 10 min in the future are rejected.

use std::{sync::Arc, time::Duration};

use crate::{InstanceRecord, RecordExpiryPolicy, Status, digest::RecordKeyHash};

/// How long a record that needs refreshes stays valid without one. After that, snapshots show it as
/// a tombstone. Go Sidecar also uses 80 s.
pub const UNREFRESHED_LIFESPAN: Duration = Duration::from_secs(80);
/// How long the record of a draining instance stays valid without a refresh. Go Sidecar also uses
/// 10 minutes.
pub const DRAINING_RECORD_LIFESPAN: Duration = Duration::from_secs(10 * 60);
/// How long tombstones, and the records of hosts that are down, are kept. Keeping them prevents an
/// old record from bringing a dead instance back. Go Sidecar also uses 3 hours.
pub const TOMBSTONE_LIFESPAN: Duration = Duration::from_secs(3 * 3600);

/// Membership state of a host, as known from gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostMembership {
    /// No member of this name was ever seen: its records arrived first, or the host runs no agent.
    Unknown,
    Up(RecordExpiryPolicy),
    /// The host has died or left the cluster.
    Down,
}

/// Whether this host still considers a stored record up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordFreshness {
    Valid,
    /// The record was not refreshed in time.
    Overdue,
    /// The record's host has returned with a restarted agent, which has not announced the instance
    /// again yet.
    Unverified,
}

/// A record as it was received, and the form in which snapshots show it. Does not contain the time
/// of receipt, so hosts that received the same records hold equal entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordEntry {
    /// The record as the instance's own host wrote it.
    pub(crate) record: Arc<InstanceRecord>,
    /// The record that snapshots show instead of `record`, if they differ:
    /// - a tombstone, if the host is down or a refresh is overdue;
    /// - a copy with the status `Unknown`, until the host's restarted agent announces the instance
    ///   again;
    /// - a copy without ports, if the host exceeds its port limit.
    derived: Option<Arc<InstanceRecord>>,
}

impl RecordEntry {
    /// Creates an entry for `record`. `before` is the entry that it replaces, if any.
    pub(crate) fn new(
        record: Arc<InstanceRecord>,
        membership: HostMembership,
        freshness: RecordFreshness,
        hides_ports: bool,
        before: Option<&Self>,
    ) -> Self {
        let status = match (freshness, membership) {
            (RecordFreshness::Overdue, _) | (_, HostMembership::Down) => Status::Tombstone,
            (RecordFreshness::Unverified, _) if record.may_get_traffic() => Status::Unknown,
            _ => record.status,
        };
        Self::with_visible_status(record, status, hides_ports, before)
    }

    /// Returns a copy of this entry in which the ports are hidden from snapshots, or shown again.
    /// Ports are hidden while the host exceeds its port limit.
    pub(crate) fn with_ports_hidden(&self, hides_ports: bool) -> Self {
        let status = self.visible_record().status;
        Self::with_visible_status(self.record.clone(), status, hides_ports, None)
    }

    fn with_visible_status(
        record: Arc<InstanceRecord>,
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
        // If the previous entry showed an equal record, reuse its `Arc`. Snapshots are compared by
        // pointer, so a new allocation would look like a change.
        let derived = match before.map(Self::visible_record) {
            Some(previous) if **previous == visible => previous.clone(),
            _ => Arc::new(visible),
        };
        Self {
            derived: Some(derived),
            record,
        }
    }

    /// Returns the record as snapshots show it.
    pub(crate) fn visible_record(&self) -> &Arc<InstanceRecord> {
        self.derived.as_ref().unwrap_or(&self.record)
    }

    /// Returns whether snapshots show a tombstone only because the host is down or the record has
    /// expired.
    pub(crate) fn is_inferred_tombstone(&self) -> bool {
        self.visible_record().is_tombstone() && !self.record.is_tombstone()
    }

    /// Returns whether snapshots hide the instance's ports, because its host exceeds the port
    /// limit.
    pub(crate) fn has_hidden_ports(&self) -> bool {
        self.visible_record().port_list().len() != self.record.port_list().len()
    }

    /// Returns the stored record; `None` if snapshots show it as a tombstone.
    pub(crate) fn live_record(&self) -> Option<&Arc<InstanceRecord>> {
        (!self.visible_record().is_tombstone()).then_some(&self.record)
    }

    /// Returns whether both entries share the same allocations, rather than merely being equal.
    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        let derived = match (&self.derived, &other.derived) {
            (Some(ours), Some(theirs)) => Arc::ptr_eq(ours, theirs),
            (ours, theirs) => ours.is_none() && theirs.is_none(),
        };
        derived && Arc::ptr_eq(&self.record, &other.record)
    }

    /// Returns this record's hash for the digest. Returns 0 if snapshots show a tombstone, because
    /// digests leave tombstones out.
    pub(crate) fn digest_hash(&self, key_hash: RecordKeyHash, membership: HostMembership) -> u64 {
        if self.visible_record().is_tombstone() {
            return 0;
        }
        let needs_no_refresh = membership == HostMembership::Up(RecordExpiryPolicy::Membership);
        key_hash.hash_with_status(
            self.record.status,
            needs_no_refresh.then_some(self.record.updated),
        )
    }

    /// Returns the time from the record's receipt until its deadline. At the deadline, a live
    /// record expires and a tombstone is deleted. Returns `None` if there is no deadline: either
    /// the host is down, or the record is live and needs no refreshes.
    pub(crate) fn time_to_deadline(&self, membership: HostMembership) -> Option<Duration> {
        match membership {
            HostMembership::Down => None,
            _ if self.visible_record().is_tombstone() => Some(TOMBSTONE_LIFESPAN),
            HostMembership::Up(RecordExpiryPolicy::Membership) => None,
            HostMembership::Unknown | HostMembership::Up(RecordExpiryPolicy::Refresh) => {
                Some(lifespan_without_refresh(self.record.status))
            }
        }
    }
}

/// Time for which a live record is valid without a refresh.
pub(crate) fn lifespan_without_refresh(status: Status) -> Duration {
    match status {
        Status::Draining => DRAINING_RECORD_LIFESPAN,
        _ => UNREFRESHED_LIFESPAN,
    }
}

/// Returns the record with another status.
pub(crate) fn with_status(record: &InstanceRecord, status: Status) -> InstanceRecord {
    InstanceRecord {
        status,
        ..record.clone()
    }
}
