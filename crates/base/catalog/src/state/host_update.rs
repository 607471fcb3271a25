//! Updates one host's records, and keeps the digest, the expiry deadlines and the host's counts
//! consistent with them.

use std::{sync::Arc, time::Instant};

use super::deadlines::ExpiryDeadlines;
use crate::{
    Digest, HostRecords, InstanceRecord, Status, TOMBSTONES_PER_HOST_MAX, Timestamp,
    claims::ServicePortClaimIndex,
    digest::RecordKeyHash,
    entry::{HostMembership, RecordEntry, RecordFreshness, with_status},
    recent::RecordChangeLogNode,
};

/// An update of one host's records in progress. Borrows the digest, deadlines and indexes that must
/// change with them.
pub(super) struct HostRecordsUpdate<'a> {
    pub(super) host: &'a mut HostRecords,
    /// Membership state of the host before this update.
    pub(super) before: HostMembership,
    /// Current membership state of the host.
    pub(super) membership: HostMembership,
    pub(super) digest: &'a mut Arc<Digest>,
    pub(super) deadlines: &'a mut ExpiryDeadlines,
    pub(super) claims: &'a mut ServicePortClaimIndex,
    pub(super) recent: &'a mut Option<Arc<RecordChangeLogNode>>,
    /// The changes that are visible to readers, each as the instance's new and previous record.
    pub(super) changed: Vec<(Arc<InstanceRecord>, Option<Arc<InstanceRecord>>)>,
}

impl HostRecordsUpdate<'_> {
    /// Stores `record`, replacing any previous record of the same instance. Callers may also pass
    /// the record that is already stored, to recompute its deadline and how snapshots show it.
    pub(super) fn store_record(
        &mut self,
        record: Arc<InstanceRecord>,
        freshness: RecordFreshness,
        received: Instant,
    ) {
        let (id, old) = match self.host.entries.get_key_value(&*record.id) {
            Some((id, entry)) => (id.clone(), Some(entry.clone())),
            None => (Arc::from(&*record.id), None),
        };
        let updated = record.updated;
        let hides_ports = self.host.is_over_port_limit(&record);
        let new = RecordEntry::new(
            record,
            self.membership,
            freshness,
            hides_ports,
            old.as_ref(),
        );
        let deadline = new
            .time_to_deadline(self.membership)
            .map(|span| received + span);
        self.deadlines
            .set_deadline(&self.host.name, Some(&id), deadline);
        self.host.last_updated = self.host.last_updated.max(updated);
        if let Some(old) = &old {
            self.unindex_tombstone(old);
        }
        if new.record.is_tombstone() || freshness == RecordFreshness::Overdue {
            self.host.tombstones.insert_mut((updated, id.clone()));
        }
        self.store_entry(&id, old.as_ref(), new);
        while self.host.tombstones.size() > TOMBSTONES_PER_HOST_MAX
            && let Some((updated, id)) = self.host.tombstones.first().cloned()
        {
            self.host.newest_dropped_tombstone =
                self.host.newest_dropped_tombstone.max(Some(updated));
            self.forget_record(&id);
        }
    }

    /// Stores an entry, records the change for readers, and updates the digests and indexes.
    pub(super) fn store_entry(
        &mut self,
        id: &Arc<str>,
        old: Option<&RecordEntry>,
        new: RecordEntry,
    ) {
        let visible = old.map(RecordEntry::visible_record);
        if visible.is_none_or(|visible| visible.differs_ignoring_timestamp(new.visible_record())) {
            self.changed
                .push((new.visible_record().clone(), visible.cloned()));
        }
        self.update_derived_state(&new.record, old, Some(&new));
        if old.is_none_or(|old| !old.ptr_eq(&new)) {
            RecordChangeLogNode::push(self.recent, &self.host.name, id, self.host.entries.size());
            self.host.entries.insert_mut(id.clone(), new);
        }
    }

    fn unindex_tombstone(&mut self, entry: &RecordEntry) {
        let key = (entry.record.updated, Arc::from(&*entry.record.id));
        self.host.tombstones.remove_mut(&key);
    }

    /// Removes a record as if it had never been received.
    pub(super) fn forget_record(&mut self, id: &Arc<str>) {
        let Some(old) = self.host.entries.get(id).cloned() else {
            return;
        };
        let record = old.visible_record();
        if !record.is_tombstone() {
            let tombstone = Arc::new(with_status(record, Status::Tombstone));
            self.changed.push((tombstone, Some(record.clone())));
        }
        self.update_derived_state(&old.record, Some(&old), None);
        self.deadlines.set_deadline(&self.host.name, Some(id), None);
        self.unindex_tombstone(&old);
        RecordChangeLogNode::push(self.recent, &self.host.name, id, self.host.entries.size());
        self.host.entries.remove_mut(id);
    }

    /// Recomputes the newest timestamp from the remaining records. Visits all of them.
    pub(super) fn recompute_last_updated(&mut self) {
        let timestamps = self.host.entries.values().map(|entry| entry.record.updated);
        self.host.last_updated = timestamps.max().unwrap_or(Timestamp::EPOCH);
    }

    /// Updates everything that is derived from one changed record: the host's instance and port
    /// counts, the host's digest, the cluster-wide digest, and the index of which instances ask for
    /// which service port.
    fn update_derived_state(
        &mut self,
        record: &InstanceRecord,
        old: Option<&RecordEntry>,
        new: Option<&RecordEntry>,
    ) {
        let [shown_before, shown] =
            [old, new].map(|entry| entry.map(|entry| &**entry.visible_record()));
        self.claims.replace_record(shown_before, shown);
        self.host.update_load(old, new);
        let key_hash = RecordKeyHash::new(&record.hostname, &record.id);
        let [was, is] = [old, new].map(|entry| entry.map(|entry| &entry.record));
        if !matches!((was, is), (Some(was), Some(is)) if Arc::ptr_eq(was, is)) {
            let (was, is) = (was.map(AsRef::as_ref), is.map(AsRef::as_ref));
            self.host.digest.replace_record(key_hash, was, is);
        }
        let before = old.map_or(0, |old| old.digest_hash(key_hash, self.before));
        let now = new.map_or(0, |new| new.digest_hash(key_hash, self.membership));
        if before != now {
            Arc::make_mut(self.digest).replace_record_hash(key_hash, before, now);
        }
    }
}
