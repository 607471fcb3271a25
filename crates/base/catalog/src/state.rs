//! State of the catalog: a single writer applies records to it and publishes snapshots.
//!
//! The record with the newest timestamp wins. On equal timestamps a tombstone wins, then the
//! greater content, so every merge order has the same result. What this host infers (a host is
//! dead, a record was not refreshed) is never written into a record; it only changes what snapshots
//! show.
//!
//! One exception is needed for Go Sidecar, which never gossips that an instance is draining. For
//! hosts whose records need refreshes, a draining instance stays draining when it is reported
//! alive.
//!
//! A change takes logarithmic time in the number of records, never a full scan: writer and readers
//! share one persistent map, deadlines are kept in an ordered set, and the digest is updated record
//! by record.

mod deadlines;
mod departures;
mod host_update;
mod limits;
mod silence;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use self::{deadlines::ExpiryDeadlines, host_update::HostRecordsUpdate};
use crate::{
    CatalogInstanceChange, HostRecords, InstanceRecord, Locality, RecordExpiryPolicy,
    ServicePortClaim, Snapshot, Status, TOMBSTONE_LIFESPAN, Timestamp, TunnelHost,
    claims::{PortClaimantFilter, ServicePortClaimIndex},
    entry::{HostMembership, RecordEntry, RecordFreshness, lifespan_without_refresh},
};

/// Maximum number of tombstones kept for one host. The oldest are dropped first.
///
/// The timestamp of the newest dropped tombstone is remembered. A record of an unknown instance
/// that is no newer than this timestamp may describe a deleted instance, so it is accepted only
/// from the instance's own host.
pub const TOMBSTONES_PER_HOST_MAX: usize = 256;
/// Maximum age of a record whose host must refresh it periodically. An older record is rejected,
/// because a tombstone that would override it may already have been deleted. As in Go Sidecar, the
/// value is the tombstone lifespan plus one minute.
pub const UNREFRESHED_AGE_MAX: Duration = Duration::from_secs(3 * 3600 + 60);
/// How far in the future a record's timestamp may be. A record beyond that is rejected, because
/// records with correct timestamps could not override it.
pub const FUTURE_CLOCK_SKEW_MAX: Duration = Duration::from_secs(10 * 60);

/// The current time on both clocks. Record timestamps are compared with the wall clock, and ages
/// are measured with the monotonic clock.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    /// Wall-clock time.
    pub wall: Timestamp,
    /// Time on the monotonic clock.
    pub monotonic: Instant,
}

/// Author of a record, which determines how far the record is trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordAuthor {
    /// This host wrote the record. Its timestamp is always accepted, even if the local clock was
    /// set far back.
    Own,
    /// A peer sent the record. A timestamp far in the future is rejected.
    ///
    /// If the stored instance is draining and the record reports it as alive, the instance stays
    /// draining. Go Sidecar never gossips a drain, so its next refresh would otherwise undo the
    /// drain. This rule does not apply to hosts under [`RecordExpiryPolicy::Membership`], which
    /// announce both the start and the end of a drain.
    Peer,
    /// The instance's own host sent the record. The rules for `Peer` apply, with one exception. A
    /// record of an unknown instance is accepted even if a newer tombstone for it may have been
    /// dropped (see [`Snapshot::newest_dropped_tombstone`]), because that host knows whether the
    /// instance exists.
    Origin,
}

/// Result of applying a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MergeOutcome {
    /// The record was new. Holds the resulting change, or `None` if readers see none: either only
    /// the timestamp changed, or the host is dead and its instances appear as tombstones anyway.
    New(Option<CatalogInstanceChange>),
    /// The state already holds the same or a newer record.
    Known,
}

/// Reason for rejecting a record. The state is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordRejection {
    /// The record is older than [`UNREFRESHED_AGE_MAX`].
    #[error("its stamp {0} is more than 3 h 1 min old")]
    Stale(Timestamp),
    /// The record's timestamp is more than [`FUTURE_CLOCK_SKEW_MAX`] in the future.
    #[error("its stamp {0} is more than 10 min in the future; check that host's clock")]
    Future(Timestamp),
    /// The record may be outdated. This host does not know the instance, and may have had a newer
    /// tombstone for it that it dropped to save space (see [`Snapshot::newest_dropped_tombstone`]).
    #[error("its stamp {0} is older than a dropped tombstone, and its host has not confirmed it")]
    Unconfirmed(Timestamp),
    /// The record's host already has
    /// [`INSTANCES_PER_HOST_MAX`](crate::INSTANCES_PER_HOST_MAX) other instances.
    #[error("its host has too many instances")]
    TooManyInstances,
}

/// All records that this host knows. One task owns the state; all other tasks read
/// [`CatalogState::snapshot`].
///
/// Cloning only increments a few reference counts, regardless of the number of records. A later
/// change copies just the tree nodes that lead to the changed record.
#[derive(Debug, Clone)]
pub struct CatalogState {
    view: Snapshot,
    deadlines: ExpiryDeadlines,
    claims: ServicePortClaimIndex,
    /// Hosts that have reached their limit on instances or ports.
    hosts_at_limit: BTreeSet<Arc<str>>,
}

impl CatalogState {
    /// Creates an empty state for the local host `hostname`.
    pub fn new(hostname: &str, cluster_name: &str) -> Self {
        Self {
            view: Snapshot::empty(hostname, cluster_name),
            deadlines: ExpiryDeadlines::default(),
            claims: ServicePortClaimIndex::default(),
            hosts_at_limit: BTreeSet::new(),
        }
    }

    /// Returns a clone of the state with `hostname` as the local host.
    pub fn clone_with_hostname(&self, hostname: &str) -> Self {
        let mut other = self.clone();
        other.view.hostname = hostname.into();
        other
    }

    /// Returns the current snapshot.
    pub fn snapshot(&self) -> &Snapshot {
        &self.view
    }

    /// Checks that the timestamp of a peer's record is neither too old nor too far in the future.
    /// There is no age limit if the record's host is a member whose records need no refreshes.
    ///
    /// # Errors
    /// The reason why the timestamp is rejected.
    pub fn check_timestamp(
        &self,
        record: &InstanceRecord,
        now: Moment,
    ) -> Result<(), RecordRejection> {
        // Only members whose records need no refreshes are exempt from the age limit. A host that
        // is down is not in `members`, so the limit applies to any of its records that arrive late.
        let needs_no_refresh =
            self.view.members.get(&*record.hostname) == Some(&RecordExpiryPolicy::Membership);
        if !needs_no_refresh && record.updated < now.wall.minus(UNREFRESHED_AGE_MAX) {
            return Err(RecordRejection::Stale(record.updated));
        }
        if record.updated > now.wall.plus(FUTURE_CLOCK_SKEW_MAX) {
            return Err(RecordRejection::Future(record.updated));
        }
        Ok(())
    }

    /// Merges one record into the state. The record comes from a peer, or was just written by this
    /// host. If it is passed as an `Arc`, the state stores that `Arc` instead of a copy.
    ///
    /// # Errors
    /// Rejects a peer's record if its timestamp is implausible, or if its host has reached the
    /// instance limit. The state is then unchanged.
    pub fn merge_record(
        &mut self,
        record: impl Into<Arc<InstanceRecord>>,
        author: RecordAuthor,
        now: Moment,
    ) -> Result<MergeOutcome, RecordRejection> {
        let mut record = record.into();
        if author != RecordAuthor::Own {
            self.check_timestamp(&record, now)?;
        }
        let host = self.view.hosts.get(&*record.hostname);
        if let Some(entry) = host.and_then(|host| host.entries.get(&*record.id)) {
            let stored = &entry.record;
            if !record.supersedes(stored) {
                return Ok(MergeOutcome::Known);
            }
            // Go Sidecar never gossips that an instance is draining, so its next refresh would end
            // the drain.
            if author != RecordAuthor::Own
                && stored.status == Status::Draining
                && record.status == Status::Alive
                && self.host_membership(&record.hostname)
                    != HostMembership::Up(RecordExpiryPolicy::Membership)
            {
                Arc::make_mut(&mut record).status = Status::Draining;
            }
        } else if host.is_some_and(|host| host.newest_dropped_tombstone >= Some(record.updated)) {
            // The instance is unknown here, but that may be because its tombstone was dropped. Only
            // the instance's own host knows whether the instance still exists.
            if record.is_tombstone() {
                return Ok(MergeOutcome::Known);
            }
            if author == RecordAuthor::Peer {
                return Err(RecordRejection::Unconfirmed(record.updated));
            }
        }
        if author != RecordAuthor::Own
            && host.is_some_and(|host| host.would_drop_at_instance_limit(&record))
        {
            return Err(RecordRejection::TooManyInstances);
        }
        let name = match host {
            Some(host) => host.name.clone(),
            None => {
                let name = self.intern_host_name(&record.hostname);
                let host = Arc::new(HostRecords::empty(name.clone()));
                self.view.hosts.insert_mut(name.clone(), host);
                name
            }
        };
        let membership = self.host_membership(&name);
        let updated = record.updated;
        if membership == HostMembership::Down {
            // Keep the host marked as down for a full tombstone lifespan from now. Only that mark
            // makes the host's records appear as tombstones, so it must not expire before this
            // record.
            let forgotten = now.monotonic + TOMBSTONE_LIFESPAN;
            self.deadlines.set_deadline(&name, None, Some(forgotten));
            self.update_silent_host(&record);
        }
        let mut changes =
            self.update_host_records(&name, (membership, membership), updated, |update| {
                update.store_record(record, RecordFreshness::Valid, now.monotonic);
            });
        // `update_host_records` marks every change as `derived` (inferred by this host), but this
        // change was caused by a new record.
        let change = changes.pop();
        Ok(MergeOutcome::New(change.map(|change| {
            CatalogInstanceChange {
                derived: false,
                ..change
            }
        })))
    }

    /// Adds a record copied from another agent's snapshot.
    ///
    /// The record's host is always marked as up, because the other agent has already turned the
    /// records of dead hosts into tombstones. The record's own timestamp is used as the current
    /// time, so that the record is never rejected as being in the future.
    pub fn add_copied_record(&mut self, record: Arc<InstanceRecord>, monotonic: Instant) {
        let now = Moment {
            wall: record.updated,
            monotonic,
        };
        self.mark_member_up(&record.hostname, RecordExpiryPolicy::Membership, now);
        // A duplicate that is not newer leaves the state unchanged.
        let _ = self.merge_record(record, RecordAuthor::Own, now);
    }

    /// Marks a member as up, after it has joined, returned or changed its expiry policy. Snapshots
    /// then show its stored records instead of tombstones.
    pub fn mark_member_up(
        &mut self,
        name: &str,
        expiry_policy: RecordExpiryPolicy,
        now: Moment,
    ) -> Vec<CatalogInstanceChange> {
        self.mark_up_and_reevaluate(name, expiry_policy, None, now)
    }

    /// Marks a member that was down as up again. `started` is the start time of its agent. Does
    /// nothing if the member is not down.
    ///
    /// Docker may have reassigned ephemeral ports while the member was down. If a healthy instance
    /// has such a port and its record is older than `started`, snapshots therefore show the
    /// instance as `Unknown` until a newer record arrives. Peers still get the unchanged record.
    pub fn revive_member(
        &mut self,
        name: &str,
        started: Timestamp,
        now: Moment,
    ) -> Vec<CatalogInstanceChange> {
        if self.host_membership(name) != HostMembership::Down {
            return Vec::new();
        }
        self.mark_up_and_reevaluate(name, RecordExpiryPolicy::Membership, Some(started), now)
    }

    fn mark_up_and_reevaluate(
        &mut self,
        name: &str,
        expiry_policy: RecordExpiryPolicy,
        valid_since: Option<Timestamp>,
        now: Moment,
    ) -> Vec<CatalogInstanceChange> {
        let before = self.host_membership(name);
        if before == HostMembership::Up(expiry_policy) {
            return Vec::new();
        }
        let name = self.intern_host_name(name);
        self.view.members.insert_mut(name.clone(), expiry_policy);
        self.view.departed.remove_mut(&name);
        self.end_grace_period(&name);
        self.view.topology_version += 1;
        self.deadlines.set_deadline(&name, None, None);
        // Restart the lifespan of all the host's records, because no refresh could arrive while it
        // was down.
        self.reevaluate_host(
            &name,
            (before, HostMembership::Up(expiry_policy)),
            valid_since,
            now,
        )
    }

    /// Sets a member's zone and region; `None` if they are unknown.
    pub fn set_locality(&mut self, name: &str, locality: Option<Locality>) {
        let current = self.view.localities.get(name).map(|locality| &**locality);
        if current == locality.as_ref() {
            return;
        }
        let name = self.intern_host_name(name);
        match locality {
            Some(locality) => self.view.localities.insert_mut(name, Arc::new(locality)),
            None => drop(self.view.localities.remove_mut(&name)),
        }
        self.view.topology_version += 1;
        self.view.version += 1;
    }

    /// Sets whether and where a member accepts tunnels.
    pub fn set_tunnel_endpoint(&mut self, name: &str, host: Option<TunnelHost>) {
        if self.view.tunnel_hosts.get(name) == host.as_ref() {
            return;
        }
        let name = self.intern_host_name(name);
        match host {
            Some(host) => self.view.tunnel_hosts.insert_mut(name, host),
            None => drop(self.view.tunnel_hosts.remove_mut(&name)),
        }
        self.view.topology_version += 1;
        self.view.version += 1;
    }

    /// Marks a member as down after it has died or left. Snapshots show its records as tombstones
    /// until the member returns.
    pub fn mark_member_down(&mut self, name: &str, now: Moment) -> Vec<CatalogInstanceChange> {
        let before = self.host_membership(name);
        if before == HostMembership::Down {
            return Vec::new();
        }
        let name = self.intern_host_name(name);
        self.view.members.remove_mut(&name);
        self.view.localities.remove_mut(&name);
        if !self.view.silent.contains_key(&name) {
            self.view.tunnel_hosts.remove_mut(&name);
        }
        self.view.topology_version += 1;
        let forgotten = now.monotonic + TOMBSTONE_LIFESPAN;
        self.deadlines.set_deadline(&name, None, Some(forgotten));
        self.reevaluate_host(&name, (before, HostMembership::Down), None, now)
    }

    /// Handles the deadlines that have passed. Records that were not refreshed in time appear as
    /// tombstones from now on, and old tombstones are deleted.
    pub fn expire_records(&mut self, now: Moment) -> Vec<CatalogInstanceChange> {
        self.advance_grace_periods(now);
        let mut changes = Vec::new();
        while let Some((at, (host, id))) = self.deadlines.pop_expired(now.monotonic) {
            let Some(id) = id else {
                // A host has been down for the whole tombstone lifespan, so delete its records.
                // They need no other cleanup: they appear as tombstones, are not in the digest, and
                // have no deadlines of their own.
                self.view.hosts.remove_mut(&host);
                self.view.version += 1;
                // This removed an arbitrary number of records without adding them to the list of
                // recent changes. Discard that list, so that readers compare the snapshots in full.
                self.view.change_log = None;
                continue;
            };
            let Some(entry) = self.entry(&host, &id) else {
                continue;
            };
            let (gone, record) = (entry.visible_record().is_tombstone(), entry.record.clone());
            let membership = self.host_membership(&host);
            let host_changes =
                self.update_host_records(&host, (membership, membership), now.wall, |update| {
                    if gone {
                        update.forget_record(&id);
                    } else {
                        let received = at - lifespan_without_refresh(record.status);
                        update.store_record(record, RecordFreshness::Overdue, received);
                    }
                });
            changes.extend(host_changes);
        }
        changes
    }

    /// Removes every record with a timestamp after `limit`, including those of the local host. No
    /// tombstone is left behind, so older versions of these records can be accepted again. Takes
    /// time linear in the number of records.
    pub fn forget_records_newer_than(
        &mut self,
        limit: Timestamp,
        now: Moment,
    ) -> Vec<CatalogInstanceChange> {
        self.forget_records_where(now, |_, updated| updated > limit)
    }

    /// Removes all records, tombstones included, of every host except `hostname`, and forgets which
    /// hosts are down. The list of members is unchanged. Takes time linear in the number of
    /// records.
    pub fn forget_other_hosts(
        &mut self,
        hostname: &str,
        now: Moment,
    ) -> Vec<CatalogInstanceChange> {
        self.unmark_silent_hosts_where(|_| true);
        let changes = self.forget_records_where(now, |host, _| host != hostname);
        let down: Vec<Arc<str>> = self.deadlines.down_hosts().cloned().collect();
        for name in down.iter().filter(|name| ***name != *hostname) {
            self.deadlines.set_deadline(name, None, None);
        }
        changes
    }

    /// Removes one record, as if never received.
    pub fn forget_record(
        &mut self,
        record: &InstanceRecord,
        now: Moment,
    ) -> Vec<CatalogInstanceChange> {
        let (name, membership) = (
            self.intern_host_name(&record.hostname),
            self.host_membership(&record.hostname),
        );
        let id = Arc::from(record.id.as_str());
        self.update_host_records(&name, (membership, membership), now.wall, |update| {
            update.forget_record(&id);
        })
    }

    fn forget_records_where(
        &mut self,
        now: Moment,
        should_remove: impl Fn(&str, Timestamp) -> bool,
    ) -> Vec<CatalogInstanceChange> {
        let mut changes = Vec::new();
        for (name, host) in &self.view.hosts.clone() {
            let ids = host.entries.iter();
            let ids: Vec<&Arc<str>> = ids
                .filter(|(_, entry)| should_remove(name, entry.record.updated))
                .map(|(id, _)| id)
                .collect();
            let dropped_until = host
                .newest_dropped_tombstone
                .filter(|at| !should_remove(name, *at));
            if ids.is_empty() && dropped_until == host.newest_dropped_tombstone {
                continue;
            }
            let membership = self.host_membership(name);
            changes.extend(self.update_host_records(
                name,
                (membership, membership),
                now.wall,
                |update| {
                    ids.into_iter().for_each(|id| update.forget_record(id));
                    update.recompute_last_updated();
                    update.host.newest_dropped_tombstone = dropped_until;
                },
            ));
        }
        changes
    }

    /// Time at which [`CatalogState::expire_records`] next has work to do; `None`
    /// when nothing can expire.
    pub fn next_expiry(&self) -> Option<Instant> {
        let silences = self
            .view
            .silent
            .values()
            .map(|host| host.grace_stage_deadline());
        silences.chain(self.deadlines.earliest()).min()
    }

    /// Returns a record as its own host wrote it, not as snapshots show it.
    pub fn stored_record(&self, hostname: &str, id: &str) -> Option<&Arc<InstanceRecord>> {
        self.entry(hostname, id).map(|entry| &entry.record)
    }

    /// All records held for a host, as that host wrote them.
    pub fn stored_records_of_host(
        &self,
        hostname: &str,
    ) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        let host = self.view.hosts.get(hostname);
        host.into_iter()
            .flat_map(|host| host.entries.values().map(|entry| &entry.record))
    }

    /// Whether `claim` (a service's request to use a service port) conflicts with that of any
    /// instance that is not a tombstone. This includes instances that are still waiting to get
    /// their service port.
    pub fn has_conflicting_claim(&self, claim: &ServicePortClaim) -> bool {
        self.claims.has_conflicting_claim(claim)
    }

    /// Returns the instances that `group` selects, such as those that own a given service port or
    /// wait for it. The records are as snapshots show them.
    pub fn port_claimants(
        &self,
        group: PortClaimantFilter,
    ) -> impl Iterator<Item = &InstanceRecord> {
        let keys = self.claims.claimant_keys(group);
        keys.filter_map(|(host, id)| self.view.instance_by_host_and_id(host, id).map(Arc::as_ref))
    }

    fn entry(&self, hostname: &str, id: &str) -> Option<&RecordEntry> {
        self.view.hosts.get(hostname)?.entries.get(id)
    }

    fn host_membership(&self, name: &str) -> HostMembership {
        match self.view.members.get(name) {
            Some(expiry_policy) => HostMembership::Up(*expiry_policy),
            None if self.deadlines.is_host_down(name) => HostMembership::Down,
            None => HostMembership::Unknown,
        }
    }

    /// Returns a host name as an `Arc`, reusing the stored allocation if there is one.
    fn intern_host_name(&self, name: &str) -> Arc<str> {
        let member = self.view.members.get_key_value(name).map(|(name, _)| name);
        let stored = member.or_else(|| self.view.hosts.get(name).map(|host| &host.name));
        stored.map_or_else(|| name.into(), Arc::clone)
    }

    /// Re-evaluates all records of a host after it went up or down, as if they had just been
    /// received. A record that is older than `valid_since` and has an ephemeral port is marked as
    /// unverified, because Docker may have given that port to another container.
    fn reevaluate_host(
        &mut self,
        name: &Arc<str>,
        memberships: (HostMembership, HostMembership),
        valid_since: Option<Timestamp>,
        now: Moment,
    ) -> Vec<CatalogInstanceChange> {
        self.view.version += 1;
        let records: Vec<Arc<InstanceRecord>> =
            self.stored_records_of_host(name).cloned().collect();
        self.update_host_records(name, memberships, now.wall, |update| {
            for record in records {
                let freshness = match valid_since {
                    Some(since) if record.updated < since && record.has_ephemeral_port() => {
                        RecordFreshness::Unverified
                    }
                    _ => RecordFreshness::Valid,
                };
                update.store_record(record, freshness, now.monotonic);
            }
        })
    }

    /// Runs `change` on the records of the host `name`, and returns the changes that snapshots will
    /// show. `before` and `membership` are the host's previous and current membership state. Does
    /// nothing if the host has no records.
    fn update_host_records(
        &mut self,
        name: &Arc<str>,
        (before, membership): (HostMembership, HostMembership),
        at: Timestamp,
        change: impl FnOnce(&mut HostRecordsUpdate<'_>),
    ) -> Vec<CatalogInstanceChange> {
        let view = &mut self.view;
        let Some(host) = view.hosts.get_mut(name).map(Arc::make_mut) else {
            return Vec::new();
        };
        let mut update = HostRecordsUpdate {
            host,
            before,
            membership,
            digest: &mut view.digest,
            deadlines: &mut self.deadlines,
            claims: &mut self.claims,
            recent: &mut view.change_log,
            changed: Vec::new(),
        };
        change(&mut update);
        let changed = update.changed;
        if !changed.is_empty() {
            // Both `last_changed` timestamps must increase with every change, even if the change
            // itself has an older timestamp.
            host.last_changed = at.max(host.last_changed.next_nanosecond());
            view.last_changed = at.max(view.last_changed.next_nanosecond());
            view.changes += 1;
        }
        if host.is_at_limit() {
            self.hosts_at_limit.insert(name.clone());
        }
        if host.entries.is_empty() {
            view.hosts.remove_mut(name);
        }
        view.version += 1;
        let time = view.last_changed;
        let changes = changed.into_iter();
        let changes = changes.map(|(record, before)| {
            CatalogInstanceChange::inferred_locally(before.as_deref(), record, time)
        });
        changes.collect()
    }
}

#[cfg(test)]
mod tests;
