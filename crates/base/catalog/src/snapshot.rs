//! Immutable snapshot of the cluster state, which shares structure with the previous one.
//!
//! The state is stored in persistent (copy-on-write) maps. The writer changes its own handle,
//! readers hold older handles, and all of them share the unchanged parts. A snapshot therefore also
//! contains data that only the writer needs, such as the original of an expired record. Those
//! fields are private to the crate.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use crate::{
    BucketSet, DepartedHosts, Digest, HostLoad, InstanceRecord, Locality, RecordExpiryPolicy,
    SilentHost, Timestamp, TunnelHost, bucket_of,
    digest::RecordKeyHash,
    entry::{HostMembership, RecordEntry},
    host_digest::HostDigest,
    recent::RecordChangeLogNode,
};

/// The records of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRecords {
    /// Name of the host.
    pub name: Arc<str>,
    /// Timestamp of the newest accepted record.
    pub last_updated: Timestamp,
    /// Time of the last change to the host's records that was more than a refresh.
    pub last_changed: Timestamp,
    /// Newest timestamp among the tombstones that were dropped because the host had too many; see
    /// [`Snapshot::newest_dropped_tombstone`].
    pub(crate) newest_dropped_tombstone: Option<Timestamp>,
    /// The timestamp and instance ID of each tombstone, oldest first. Includes records that only
    /// appear as tombstones because their refresh is overdue.
    pub(crate) tombstones: RedBlackTreeSetSync<(Timestamp, Arc<str>)>,
    pub(crate) entries: RedBlackTreeMapSync<Arc<str>, RecordEntry>,
    pub(crate) digest: HostDigest,
    /// The number of the host's instances that are not tombstones, and of their ports. Ports that
    /// are hidden because of the port limit count too.
    pub(crate) load: HostLoad,
    /// The first record, in `port_retention_sort_key` order, whose ports are hidden because the
    /// host exceeds its port limit. The ports of all later records are hidden too.
    pub(crate) first_over_port_limit: Option<Arc<InstanceRecord>>,
    /// Whether changes may have affected `first_over_port_limit`, so that it must be recomputed.
    pub(crate) needs_port_limit_check: bool,
}

impl HostRecords {
    pub(crate) fn empty(name: Arc<str>) -> Self {
        Self {
            name,
            last_updated: Timestamp::EPOCH,
            last_changed: Timestamp::EPOCH,
            newest_dropped_tombstone: None,
            tombstones: RedBlackTreeSetSync::new_sync(),
            entries: RedBlackTreeMapSync::new_sync(),
            digest: HostDigest::default(),
            load: HostLoad::default(),
            first_over_port_limit: None,
            needs_port_limit_check: false,
        }
    }

    /// Returns the instances, ordered by ID. An instance appears as a tombstone if its host is dead
    /// or its record was not refreshed in time. If the host exceeds
    /// [`PORTS_PER_HOST_MAX`](crate::PORTS_PER_HOST_MAX), some instances appear without ports.
    pub fn instances(&self) -> impl ExactSizeIterator<Item = &Arc<InstanceRecord>> {
        self.entries.values().map(RecordEntry::visible_record)
    }

    /// Returns the instance with this ID, as [`HostRecords::instances`] shows it.
    pub fn instance_by_id(&self, id: &str) -> Option<&Arc<InstanceRecord>> {
        self.entries.get(id).map(RecordEntry::visible_record)
    }

    /// Returns the records as their own host wrote them, ordered by ID. Expired records are left
    /// out. If the host is dead, its live records are left out too.
    pub fn records_as_announced(&self) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        let written = self
            .entries
            .values()
            .filter(|entry| !entry.is_inferred_tombstone());
        written.map(|entry| &entry.record)
    }

    /// Records of [`HostRecords::records_as_announced`] that are not tombstones.
    pub fn live_records(&self) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        self.records_as_announced()
            .filter(|record| !record.is_tombstone())
    }
}

/// An immutable view of the cluster. Cloning is cheap; consecutive snapshots share unchanged parts.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// Version counter that increases with every update of the state, including mere refreshes.
    pub version: u64,
    /// Counter that increases whenever an instance changes in more than its timestamp. Readers
    /// compare it with the last value they saw to find out whether they have work to do.
    pub changes: u64,
    /// Hosts by name. Each of them has at least one record.
    pub hosts: RedBlackTreeMapSync<Arc<str>, Arc<HostRecords>>,
    /// The gossip members that are not known to be dead, including this host. Each name maps to the
    /// policy by which that member's records expire.
    pub members: RedBlackTreeMapSync<Arc<str>, RecordExpiryPolicy>,
    /// Former members, by name. None of them is in `members`.
    pub departed: DepartedHosts,
    /// Hosts that were just declared dead and may still return, by name.
    pub silent: Arc<BTreeMap<Arc<str>, Arc<SilentHost>>>,
    /// Zones and regions of the members that have announced them.
    pub localities: RedBlackTreeMapSync<Arc<str>, Arc<Locality>>,
    /// The hosts that accept tunnel connections, by name. Includes current members, and hosts that
    /// were only just declared dead (see `silent`).
    pub tunnel_hosts: RedBlackTreeMapSync<Arc<str>, TunnelHost>,
    /// Counter that increases with every change of `members`, `localities` and `tunnel_hosts`.
    pub topology_version: u64,
    /// Digest of all live records, as their own hosts wrote them.
    pub digest: Arc<Digest>,
    /// Time of the last instance change that was more than a refresh. Never decreases, and
    /// increases with every such change.
    pub last_changed: Timestamp,
    /// Name of the cluster.
    pub cluster_name: Arc<str>,
    /// Name of the host that made the snapshot.
    pub hostname: Arc<str>,
    pub(crate) change_log: Option<Arc<RecordChangeLogNode>>,
}

/// The old and new version of an instance that differs between two snapshots. At least one is
/// present.
#[derive(Debug, Clone, Copy)]
pub struct InstanceDiff<'a> {
    /// Instance in the older snapshot.
    pub before: Option<&'a Arc<InstanceRecord>>,
    /// Instance in the newer snapshot.
    pub after: Option<&'a Arc<InstanceRecord>>,
}

/// Pairs the items of two sequences that have the same key. Both must be sorted by `order`, which
/// compares only the key.
pub fn merge_join_by<T>(
    left: impl Iterator<Item = T>,
    right: impl Iterator<Item = T>,
    order: impl Fn(&T, &T) -> Ordering,
) -> impl Iterator<Item = (Option<T>, Option<T>)> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    std::iter::from_fn(move || {
        let order = match (left.peek(), right.peek()) {
            (Some(left), Some(right)) => order(left, right),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return None,
        };
        Some((
            left.next_if(|_| order.is_le()),
            right.next_if(|_| order.is_ge()),
        ))
    })
}

impl Snapshot {
    /// A snapshot without records.
    pub fn empty(hostname: &str, cluster_name: &str) -> Self {
        Self {
            version: 0,
            changes: 0,
            hosts: RedBlackTreeMapSync::new_sync(),
            members: RedBlackTreeMapSync::new_sync(),
            departed: RedBlackTreeMapSync::new_sync(),
            silent: Arc::default(),
            localities: RedBlackTreeMapSync::new_sync(),
            tunnel_hosts: RedBlackTreeMapSync::new_sync(),
            topology_version: 0,
            digest: Arc::default(),
            last_changed: Timestamp::EPOCH,
            cluster_name: cluster_name.into(),
            hostname: hostname.into(),
            change_log: None,
        }
    }

    /// All instances of all hosts, ordered by host and ID, tombstones included.
    pub fn instances(&self) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        self.hosts.values().flat_map(|host| host.instances())
    }

    /// Returns the last known instances of hosts that were just declared dead and may still return.
    /// [`Snapshot::instances`] lists the same instances as tombstones.
    pub fn instances_of_silent_hosts(&self) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        self.silent.values().flat_map(|host| &host.instances)
    }

    /// Like [`Snapshot::instances`], but adds tombstones for the instances of dead hosts whose
    /// records were deleted or never reached this agent.
    pub fn instances_with_departed(&self) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        let of_dead_hosts = self.departed.values().flat_map(|host| &host.instances);
        let order = |left: &&Arc<InstanceRecord>, right: &&Arc<InstanceRecord>| {
            (&left.hostname, &left.id).cmp(&(&right.hostname, &right.id))
        };
        let pairs = merge_join_by(self.instances(), of_dead_hosts, order);
        pairs.filter_map(|(recorded, of_dead_host)| recorded.or(of_dead_host))
    }

    /// Whether an instance of [`Snapshot::instances_with_departed`] is a tombstone only because
    /// its host is dead.
    pub fn is_tombstoned_by_host_death(&self, instance: &InstanceRecord) -> bool {
        if !instance.is_tombstone() {
            return false;
        }
        let host = self.departed.get(&*instance.hostname);
        host.is_some_and(|host| host.had_instance(&instance.id))
    }

    /// Returns the records in these digest buckets, as their own hosts wrote them, ordered by host
    /// and ID. Leaves out expired records and those of dead hosts.
    pub fn records_in_buckets(
        &self,
        buckets: &BucketSet,
    ) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        let records = self
            .hosts
            .values()
            .flat_map(|host| host.records_as_announced());
        records.filter(|record| buckets.contains(&bucket_of(record)))
    }

    /// Returns the instance with this host and ID.
    pub fn instance_by_host_and_id(
        &self,
        hostname: &str,
        id: &str,
    ) -> Option<&Arc<InstanceRecord>> {
        self.hosts.get(hostname)?.instance_by_id(id)
    }

    /// Returns an instance's record as its own host wrote it; `None` if it is unknown, has expired,
    /// or its host is down.
    pub fn record_as_announced(&self, hostname: &str, id: &str) -> Option<&Arc<InstanceRecord>> {
        let entry = self.hosts.get(hostname)?.entries.get(id)?;
        (!entry.is_inferred_tombstone()).then_some(&entry.record)
    }

    /// Returns the digest's root hash without this host's own records. An agent that does not count
    /// this host as a member leaves those records out of its digest too, so its root hash can be
    /// compared with the result.
    pub fn root_hash_of_others(&self) -> u64 {
        let own = self.hosts.get(&self.hostname).into_iter();
        let own = own.flat_map(|host| &host.entries).map(|(id, entry)| {
            let key_hash = RecordKeyHash::new(&self.hostname, id);
            entry.digest_hash(key_hash, HostMembership::Up(RecordExpiryPolicy::Membership))
        });
        own.fold(self.digest.root_hash(), |root, hash| root ^ hash)
    }

    /// Newest timestamp among the host's tombstones that were dropped early because of
    /// [`TOMBSTONES_PER_HOST_MAX`](crate::TOMBSTONES_PER_HOST_MAX). If a record of an unknown
    /// instance is not newer than this, the instance may already be gone.
    pub fn newest_dropped_tombstone(&self, hostname: &str) -> Option<Timestamp> {
        self.hosts.get(hostname)?.newest_dropped_tombstone
    }

    /// Returns the old and new version of each instance that differs from the `older` snapshot,
    /// ordered by host and ID. If there were only a few changes, the cost does not depend on the
    /// size of the catalog.
    pub fn changes_since<'a>(&'a self, older: &'a Self) -> Vec<InstanceDiff<'a>> {
        match RecordChangeLogNode::keys_changed_between(
            older.change_log.as_ref(),
            self.change_log.as_ref(),
        ) {
            Some(changed) => self.diff_instances(older, &changed),
            None => self.diff_by_full_scan(older),
        }
    }

    fn diff_instances<'a>(
        &'a self,
        older: &'a Self,
        changed: &BTreeSet<(&str, &str)>,
    ) -> Vec<InstanceDiff<'a>> {
        let differences = changed.iter().map(|(host, id)| InstanceDiff {
            before: older.instance_by_host_and_id(host, id),
            after: self.instance_by_host_and_id(host, id),
        });
        let differs = |difference: &InstanceDiff<'_>| match (difference.before, difference.after) {
            (Some(before), Some(after)) => !Arc::ptr_eq(before, after),
            (before, after) => before.is_some() || after.is_some(),
        };
        differences.filter(differs).collect()
    }

    /// Computes the differences from `older` by visiting every host, and every instance of the
    /// hosts that differ. Hosts and records that both snapshots share are skipped by pointer
    /// comparison.
    pub(crate) fn diff_by_full_scan<'a>(&'a self, older: &'a Self) -> Vec<InstanceDiff<'a>> {
        let mut differences = Vec::new();
        let by_name = |a: &&Arc<HostRecords>, b: &&Arc<HostRecords>| a.name.cmp(&b.name);
        let by_id = |a: &&Arc<InstanceRecord>, b: &&Arc<InstanceRecord>| a.id.cmp(&b.id);
        for (before, after) in merge_join_by(older.hosts.values(), self.hosts.values(), by_name) {
            if let (Some(before), Some(after)) = (before, after)
                && Arc::ptr_eq(before, after)
            {
                continue;
            }
            let before = before.into_iter().flat_map(|host| host.instances());
            let after = after.into_iter().flat_map(|host| host.instances());
            for (before, after) in merge_join_by(before, after, by_id) {
                if let (Some(before), Some(after)) = (before, after)
                    && Arc::ptr_eq(before, after)
                {
                    continue;
                }
                differences.push(InstanceDiff { before, after });
            }
        }
        differences
    }

    /// Groups the instances by service name. Each group is sorted by timestamp, oldest first, and
    /// then by host and ID.
    pub fn instances_by_service(&self) -> BTreeMap<&str, Vec<&Arc<InstanceRecord>>> {
        let mut names: BTreeMap<&str, Vec<&Arc<InstanceRecord>>> = BTreeMap::new();
        for record in self.instances() {
            names.entry(&record.name).or_default().push(record);
        }
        for list in names.values_mut() {
            list.sort_by(|a, b| {
                (a.updated, &a.hostname, &a.id).cmp(&(b.updated, &b.hostname, &b.id))
            });
        }
        names
    }
}
