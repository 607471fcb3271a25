//! Instances that this host announces: the results of its own discovery, with their check results
//! and drains.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{
    AddressChange, InstanceRecord, Moment, RecordAuthor, ServicePortOwnership, Status, Timestamp,
};
use health::LocalInstanceUpdate;
use routes::{RESERVATION_TTL, RenameStableWorkload};

use super::{CatalogReplica, InstanceKey, RecordBroadcast, key_of};
use crate::drains::DrainOperation;

/// How long after its crash an instance can still be chosen as the last listed instance of its
/// service. The window is needed because instances on several hosts may crash together, and each
/// host then briefly sees the other instances as alive.
const SIMULTANEOUS_CRASH_WINDOW: Duration = Duration::from_secs(2);

/// Maximum number of names remembered for one container.
const NAMES_PER_CONTAINER_MAX: usize = 8;

/// Interval at which unchanged records are re-announced with a new timestamp, if a peer needs that.
/// Go Sidecar forgets a record after 80 s without a new timestamp, and refreshes its own records
/// every 60 s.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Jitter: refresh intervals are up to this much shorter than [`REFRESH_INTERVAL`], so that
/// records discovered together are not all refreshed at once.
const REFRESH_JITTER_MAX: Duration = Duration::from_secs(10);

/// The state of a local instance after a drain or undrain command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainResult {
    /// Name of the service.
    pub name: String,
    /// Host that announces the instance.
    pub hostname: String,
    /// Resulting status: draining, or the check result.
    pub status: Status,
    /// Automatic end of the drain, if any.
    pub until: Option<Timestamp>,
    /// Whether the host-wide drain covers the instance.
    pub is_host_drained: bool,
}

/// An instance that this host announces.
#[derive(Debug)]
pub(super) struct LocalInstance {
    /// The instance as last reported by the health checks.
    pub(super) record: InstanceRecord,
    pub(super) checked: bool,
    /// Whether the instance can still serve requests although its status says otherwise, for
    /// example because it is only stopping.
    pub(super) can_serve: bool,
    /// Whether the instance comes from the static discovery file.
    is_static: bool,
    /// Current and former names of the instance's container. A deploy may rename the old container
    /// to free its name.
    container_names: Vec<String>,
    /// When the instance crashed, if it has. It stays listed until another instance replaces it.
    crash: Option<InstanceCrash>,
    /// Whether the instance keeps serving, or stays listed after a crash, because no other instance
    /// replaces it.
    is_last: bool,
    /// Creation time of the instance, as known to this agent or a previous one. When two services
    /// want the same service port, their age can decide which one gets it. The time is kept here
    /// because the static discovery file has no creation times.
    pub(super) first_created: Timestamp,
    /// Whether the instance was in its discovery source's first listing.
    pub(super) is_found_at_start: bool,
    /// Whether the instance's claims to service ports were decided since it last changed.
    pub(super) are_claims_decided: bool,
    /// Time of the next refresh, if a peer needs refreshes.
    refresh_at: Instant,
    /// Start of the current rate-limit window, and how often in it this host has overridden another
    /// host's conflicting record of this instance.
    pub(super) recent_refutations: Option<(Instant, u8)>,
}

/// When an instance crashed, and until when it may still turn out to be its service's last
/// instance.
#[derive(Debug, Clone, Copy)]
struct InstanceCrash {
    crashed_at: Timestamp,
    /// End of the [`SIMULTANEOUS_CRASH_WINDOW`]. From then on, a crashed instance that has been
    /// replaced is never listed again. `None` until the crash is first announced.
    settled_at: Option<Instant>,
}

/// Health of an instance, from a [`LocalInstanceUpdate`].
struct ReportedHealth {
    checked: bool,
    can_serve: bool,
    crashed_at: Option<Timestamp>,
}

/// What to do with a record that has not changed.
enum IfUnchanged {
    Skip,
    /// Publish it with a new timestamp.
    Refresh,
}

/// This host's instances, with indexes that keep the cost of one change independent of the number
/// of instances.
#[derive(Debug, Default, derive_more::Deref)]
pub(super) struct LocalInstances {
    #[deref]
    all: BTreeMap<InstanceKey, LocalInstance>,
    by_service: BTreeSet<(String, InstanceKey)>,
    /// Instances that may have to be kept if their service has no other instance: those that can
    /// serve despite their status, and those that have crashed.
    fallbacks: BTreeSet<InstanceKey>,
}

impl LocalInstances {
    /// Do not change indexed fields through this reference; use [`Self::insert`] for that.
    pub(super) fn get_mut(&mut self, key: &InstanceKey) -> Option<&mut LocalInstance> {
        self.all.get_mut(key)
    }

    pub(super) fn of_service(
        &self,
        name: &str,
    ) -> impl Iterator<Item = (&InstanceKey, &LocalInstance)> {
        let entries = self
            .by_service
            .range((name.to_owned(), InstanceKey::default())..);
        let entries = entries.take_while(move |(service, _)| service == name);
        entries.map(|(_, key)| (key, &self.all[key]))
    }

    fn insert(&mut self, key: &InstanceKey, own: LocalInstance) -> Option<LocalInstance> {
        let replaced = self.remove(key);
        self.by_service
            .insert((own.record.name.clone(), key.clone()));
        if own.can_serve || own.crash.is_some() {
            self.fallbacks.insert(key.clone());
        }
        self.all.insert(key.clone(), own);
        replaced
    }

    fn remove(&mut self, key: &InstanceKey) -> Option<LocalInstance> {
        let own = self.all.remove(key)?;
        self.by_service
            .remove(&(own.record.name.clone(), key.clone()));
        self.fallbacks.remove(key);
        Some(own)
    }
}

impl LocalInstance {
    pub(super) fn workload(&self) -> RenameStableWorkload<'_> {
        match self.is_static {
            true => RenameStableWorkload::Static,
            false => RenameStableWorkload::Named(&self.container_names),
        }
    }

    /// Whether the instance may have to keep serving, or stay listed after a crash, if its service
    /// has no other instance.
    fn can_be_kept_as_last(&self, now: Moment) -> bool {
        let is_unsettled = self.crash.is_some_and(|crash| {
            self.is_last || crash.settled_at.is_none_or(|at| now.monotonic < at)
        });
        self.can_serve || is_unsettled
    }

    /// Whether `other` could replace this instance. Normally it must belong to the same service. If
    /// this instance has crashed, an instance of another service that uses one of the same
    /// service ports qualifies too, so that the crashed service does not keep the port forever.
    ///
    /// The exception is a service that was already waiting for the port before the crash. If it
    /// qualified, a restart loop would hand the port's clients to that service.
    fn could_be_replaced_by(&self, other: &InstanceRecord) -> bool {
        if other.name == self.record.name {
            return true;
        }
        let Some(crash) = self.crash else {
            return false;
        };
        let ports = self.record.port_list().iter();
        let ports = ports.filter(|port| port.service_port != 0);
        let mut claims = ports
            .filter_map(|port| other.port_for_service_port(port.service_port, port.protocol()?));
        claims.any(|claim| {
            claim.claim_state != ServicePortOwnership::Waiting || other.created >= crash.crashed_at
        })
    }

    /// Whether the competing instance `other` replaces this one. When the last instances on two
    /// hosts stop or crash together, the newer one stays.
    fn is_replaced_by(&self, other: &InstanceRecord, own_age: &(Timestamp, InstanceKey)) -> bool {
        match other.status {
            Status::Tombstone => false,
            Status::Alive if self.crash.is_none() => {
                !self.is_last || is_created_after(other, own_age)
            }
            _ if self.crash.is_none() => false,
            _ if self.stays_listed_despite(other) => false,
            // An unhealthy `other` may have crashed too. If this instance is already listed as its
            // service's last instance, only a newer instance replaces it.
            Status::Unhealthy => !self.is_last || is_created_after(other, own_age),
            _ => true,
        }
    }

    /// Whether this crashed instance should stay listed although `other` is running.
    ///
    /// Only instances of Compose services stay listed. Compose removes the containers that a
    /// project no longer wants, so a crashed container is still wanted until a newer container on
    /// this host replaces it. An instance with data never stays listed next to another instance.
    fn stays_listed_despite(&self, other: &InstanceRecord) -> bool {
        let own = &self.record;
        let is_successor = other.hostname == own.hostname
            && self
                .crash
                .is_some_and(|crash| other.created >= crash.crashed_at);
        own.tags.is_in_compose_project()
            && !own.tags.stores_local_data()
            && other.name == own.name
            && !is_successor
    }

    /// Whether the instance is announced with a live record rather than a tombstone.
    pub(super) fn is_announced(&self) -> bool {
        self.crash.is_none() || self.is_last
    }

    /// Whether the instance keeps serving despite its status, as the last one of its service.
    fn serves_as_last_instance(&self) -> bool {
        self.is_last && self.crash.is_none()
    }
}

impl CatalogReplica {
    /// Whether some local instance has no health check result yet, and no status known from the
    /// cluster either.
    pub fn any_status_unknown(&self) -> bool {
        let unchecked = self.instances.iter().filter(|(_, own)| !own.checked);
        let mut records = unchecked.map(|((host, id), _)| self.state.stored_record(host, id));
        records.any(|stored| {
            stored.is_none_or(|stored| stored.is_tombstone() || stored.status == Status::Unknown)
        })
    }

    /// Handles an update from this host's own discovery and health checks.
    pub fn handle_local_update(&mut self, update: LocalInstanceUpdate, now: Moment) {
        match update {
            LocalInstanceUpdate::Present {
                record,
                checked,
                can_serve,
                container_names,
            } => {
                let health = ReportedHealth {
                    checked,
                    can_serve,
                    crashed_at: None,
                };
                self.update_instance(record, container_names, health, now);
            }
            LocalInstanceUpdate::Crashed { record, ended } => {
                let health = ReportedHealth {
                    checked: true,
                    can_serve: false,
                    crashed_at: Some(ended),
                };
                self.update_instance(record, Vec::new(), health, now);
            }
            LocalInstanceUpdate::Gone { id } => {
                for key in self.local_keys_with_id(&id) {
                    self.write_tombstone(&key, Timestamp::EPOCH, now);
                    if let Some(own) = self.instances.remove(&key) {
                        self.refreshes.remove(&(own.refresh_at, key.clone()));
                    }
                    self.drains.forget_instance(&key);
                }
            }
            LocalInstanceUpdate::Listed(source) => {
                self.pending_sources.remove(&source);
                self.tombstone_stale_records(now);
            }
        }
    }

    /// Announces an instance that is new or has changed.
    fn update_instance(
        &mut self,
        record: InstanceRecord,
        mut container_names: Vec<String>,
        health: ReportedHealth,
        now: Moment,
    ) {
        let ReportedHealth {
            checked,
            can_serve,
            crashed_at,
        } = health;
        let key = key_of(&record);
        let refresh_at = now.monotonic + refresh_interval(&record.id);
        let previous = self.instances.get(&key);
        let previous_crash = previous.and_then(|own| own.crash);
        // If the crash was reported before, keep the times recorded then.
        let crash = crashed_at.map(|ended| {
            previous_crash.unwrap_or(InstanceCrash {
                crashed_at: ended,
                settled_at: None,
            })
        });
        let can_stay_last = can_serve || (crash.is_some() && previous_crash.is_some());
        let is_last = can_stay_last && previous.is_some_and(|own| own.is_last);
        let is_found_at_start =
            previous.map_or_else(|| !self.is_startup_complete(), |own| own.is_found_at_start);
        let first_created =
            previous.map_or(record.created, |own| own.first_created.min(record.created));
        for name in previous.iter().flat_map(|own| &own.container_names) {
            if container_names.len() < NAMES_PER_CONTAINER_MAX && !container_names.contains(name) {
                container_names.push(name.clone());
            }
        }
        let is_new = previous.is_none();
        let own = LocalInstance {
            is_static: record.is_static(),
            container_names,
            record,
            checked,
            can_serve,
            crash,
            is_last,
            first_created,
            is_found_at_start,
            are_claims_decided: false,
            refresh_at,
            recent_refutations: None,
        };
        if let Some(before) = self.instances.insert(&key, own) {
            self.refreshes.remove(&(before.refresh_at, key.clone()));
        }
        self.schedule_refresh(&key, refresh_at);
        if crashed_at.is_some() {
            // The container has exited, so its drain ends too.
            self.drains.forget_instance(&key);
        }
        self.drains.mark_instance_discovered(&key);
        // The cluster may hold a record of this instance from a previous agent run, with an earlier
        // creation time.
        if let Some(stored) = self.state.stored_record(&key.0, &key.1).cloned()
            && self.shows_earlier_creation_time(&key, &stored)
            && let Some(own) = self.instances.get_mut(&key)
        {
            own.first_created = stored.created;
        }
        // `finish_first_join` restores the drains of the instances that were found before the join.
        if is_new && crashed_at.is_none() && self.joined {
            self.restore_drain(&key, now);
        }
        self.announce_if_changed(&key, now);
    }

    /// Whether this record must be re-announced periodically so that peers do not expire it. That
    /// is the case if a Go Sidecar is a member, or if the record has another host's name.
    pub(super) fn needs_periodic_refresh(&self, key: &InstanceKey) -> bool {
        !self.go_members.is_empty() || key.0 != self.hostname
    }

    /// Sets the time of the next refresh of a local instance, if peers need one.
    pub(super) fn schedule_refresh(&mut self, key: &InstanceKey, at: Instant) {
        let is_needed = self.needs_periodic_refresh(key);
        let Some(own) = self.instances.get_mut(key) else {
            return;
        };
        let before = std::mem::replace(&mut own.refresh_at, at);
        self.refreshes.remove(&(before, key.clone()));
        if is_needed {
            self.refreshes.insert((at, key.clone()));
        }
    }

    /// Starts or ends the drain of a local instance. During the drain, health check results do not
    /// affect the instance's status. Afterwards, the status follows the health check again. Returns
    /// `None` if this host has no such instance.
    pub fn apply_drain_command(
        &mut self,
        id: &str,
        operation: DrainOperation,
        now: Moment,
    ) -> Option<DrainResult> {
        let key = self.local_keys_with_id(id).into_iter().next()?;
        let until = match operation {
            DrainOperation::Drain { timeout } => {
                let until = timeout.map(|timeout| now.wall.plus(timeout));
                self.drains.start(key.clone(), until, now);
                until
            }
            DrainOperation::Undrain if self.drains.has_drain(&key) => {
                self.drains.end(&key);
                None
            }
            DrainOperation::Undrain => return self.drain_status(&key, None),
        };
        self.announce_if_changed(&key, now);
        self.drain_status(&key, until)
    }

    /// Returns the keys of the local instances with this ID. Does one lookup per host name under
    /// which this agent announces instances, rather than scanning all instances.
    fn local_keys_with_id(&self, id: &str) -> Vec<InstanceKey> {
        let mut keys = Vec::new();
        let mut next = self.instances.keys().next();
        while let Some((host, _)) = next {
            let key = (host.clone(), id.to_owned());
            let next_host = (format!("{host}\0"), String::new());
            if self.instances.contains_key(&key) {
                keys.push(key);
            }
            next = self.instances.range(next_host..).next().map(|(key, _)| key);
        }
        keys
    }

    fn drain_status(&self, key: &InstanceKey, until: Option<Timestamp>) -> Option<DrainResult> {
        let own = self.instances.get(key)?;
        let status = match own.checked {
            _ if self.is_drained(key) || self.is_traffic_withheld_from(&own.record) => {
                Status::Draining
            }
            true if own.serves_as_last_instance() => Status::Alive,
            true => own.record.status,
            false => Status::Unknown,
        };
        Some(DrainResult {
            name: own.record.name.clone(),
            hostname: key.0.clone(),
            status,
            until,
            is_host_drained: self.is_covered_by_host_drain(key),
        })
    }

    /// Returns the record of a local instance; `None` before the first join, and while an undrain
    /// temporarily announces the instance as `Unknown`.
    pub fn settled_local_record(&self, id: &str) -> Option<&Arc<InstanceRecord>> {
        let key = self.local_keys_with_id(id).into_iter().next()?;
        let record = self.state.stored_record(&key.0, &key.1);
        record.filter(|_| self.joined && !self.drains.is_undraining_as_unknown(&key))
    }

    /// Writes tombstones for all instances that this host announces, except crashed ones. The
    /// records of crashed instances stay, so that the next agent can tell a crash from a normal
    /// stop.
    pub fn deregister_all(&mut self, now: Moment) {
        self.refreshes.clear();
        for (key, own) in std::mem::take(&mut self.instances).all {
            if own.crash.is_none() {
                self.write_tombstone(&key, Timestamp::EPOCH, now);
            }
        }
    }

    /// Resumes the drain of an instance that the cluster lists as draining. Call this before the
    /// instance is first announced. Otherwise an instance that has already passed its health check
    /// would be announced as alive, which ends the drain.
    pub(super) fn restore_drain(&mut self, key: &InstanceKey, now: Moment) {
        let stored = self.state.stored_record(&key.0, &key.1);
        if stored.is_some_and(|stored| {
            stored.status == Status::Draining && !stored.tags.is_drained_by_deploy()
        }) {
            self.drains.restore_from_record(key, now);
        }
    }

    /// Checks again which local instances must be kept because their service has no other instance,
    /// and announces those whose record changes as a result. A kept instance goes on serving, or
    /// stays listed after a crash. Does nothing unless the current input has changed the catalog.
    pub fn reevaluate_kept_as_last(&mut self, now: Moment) {
        if self.effects.changes.is_empty() {
            return;
        }
        let keys = self.instances.fallbacks.iter();
        let keys = keys.filter(|key| self.instances[*key].can_be_kept_as_last(now));
        for key in Vec::from_iter(keys.cloned()) {
            self.announce_if_changed(&key, now);
        }
    }

    /// Decides whether an instance must be kept because its service has no other instance. A kept
    /// instance goes on serving even if it is stopping, paused, or held back by a deploy. If it has
    /// crashed, it only stays listed.
    fn decide_keep_as_last(&mut self, key: &InstanceKey, now: Moment) {
        let stored = self.state.stored_record(&key.0, &key.1);
        let tombstone = stored.filter(|stored| stored.is_tombstone());
        let tombstoned_at = tombstone.map(|tombstone| tombstone.updated);
        let Some(own) = self.instances.get_mut(key) else {
            return;
        };
        if let Some(crash) = &mut own.crash
            && crash.settled_at.is_none()
        {
            // A tombstone from the time of the crash or later means that a previous agent has
            // already seen the container being stopped or replaced.
            let is_over = tombstoned_at.is_some_and(|at| at >= crash.crashed_at);
            let left = if is_over {
                Duration::ZERO
            } else {
                SIMULTANEOUS_CRASH_WINDOW
            };
            crash.settled_at = Some(now.monotonic + left);
        }
        if !own.can_be_kept_as_last(now) {
            return;
        }
        let own_age = (own.first_created, key.clone());
        let mut instances = self.state.snapshot().instances();
        own.is_last = !instances.any(|other| {
            own.could_be_replaced_by(other)
                && key_of(other) != *key
                && own.is_replaced_by(other, &own_age)
        });
    }

    pub(super) fn announce_if_changed(&mut self, key: &InstanceKey, now: Moment) {
        self.announce_instance(key, IfUnchanged::Skip, now);
    }

    /// Announces a local instance with a new timestamp, even if nothing else has changed.
    pub(super) fn reannounce(&mut self, key: &InstanceKey, now: Moment) {
        self.announce_instance(key, IfUnchanged::Refresh, now);
    }

    fn announce_instance(&mut self, key: &InstanceKey, if_unchanged: IfUnchanged, now: Moment) {
        if !self.joined {
            // Announce nothing before the first join. Peers may have better information about the
            // instance's status, creation time and drain.
            return;
        }
        self.decide_keep_as_last(key, now);
        let Some(own) = self.instances.get(key) else {
            return;
        };
        if let Some(crash) = own.crash
            && !own.is_announced()
        {
            return self.write_crash_tombstone(key, crash, now);
        }
        let stored = self.live_record(key).cloned();
        let was_draining = stored
            .as_ref()
            .is_some_and(|stored| stored.status == Status::Draining);
        let shows_failure = own.record.tags.announces_unhealthy_while_draining()
            && own.record.status == Status::Unhealthy;
        let is_drained = self.is_drained(key);
        let is_held =
            !is_drained && own.crash.is_none() && self.is_traffic_withheld_from(&own.record);
        let status = match (&stored, own.checked) {
            (_, true) if shows_failure && (is_drained || is_held) => Status::Unhealthy,
            _ if is_drained || is_held => Status::Draining,
            (_, true) if own.serves_as_last_instance() => Status::Alive,
            (_, true) => own.record.status,
            // The last known status stands until the first check, so that a restart takes no
            // instance out of service.
            (Some(stored), false) if !was_draining => stored.status,
            // Announce nothing yet. Peers that this agent has not met may still route to the
            // instance, and would stop doing so if its status became `Unknown`.
            (None, false) if self.awaits_peers => return,
            (_, false) => Status::Unknown,
        };
        // Go Sidecar ignores a change from `Draining` to `Alive`, so announce `Unknown` in between.
        let status = match status {
            Status::Alive if self.drains.is_undraining_as_unknown(key) => Status::Unknown,
            Status::Alive if was_draining && self.needs_periodic_refresh(key) => {
                if self.drains.start_undrain_attempt(key, now) {
                    Status::Unknown
                } else {
                    Status::Alive
                }
            }
            status => status,
        };
        let mut record = InstanceRecord {
            status,
            created: own.first_created,
            ..own.record.clone()
        };
        self.use_loopback_if_peer_does(&mut record);
        if is_drained || is_held {
            record.tags.clear_late();
        }
        if is_held {
            record.tags.mark_drained_by_deploy();
        }
        if self.is_watched(&record) {
            record.tags.mark_watched_by_deploy();
        }
        // If the status is `Unhealthy` because the instance has crashed, is drained, or is kept out
        // of traffic by a deploy, routing must not fall back to it, even if no healthy instance is
        // left.
        if status == Status::Unhealthy && (own.crash.is_some() || is_drained || is_held) {
            record.tags.clear_last_resort();
        }
        self.decide_port_claims(key, now);
        let record = self.with_port_claim_states(record);
        if stored
            .as_ref()
            .is_some_and(|stored| !AddressChange::between(stored, &record).is_empty())
        {
            self.go_reloads.schedule_reloads(key, now.monotonic);
        }
        let has_changed = stored.is_none_or(|stored| {
            stored.differs_ignoring_timestamp(&record) || self.predates_agent_start(&stored, now)
        });
        if has_changed || matches!(if_unchanged, IfUnchanged::Refresh) {
            self.publish_record(record, now, Timestamp::EPOCH);
        }
    }

    /// Writes the tombstone of a crashed instance. It reserves the instance's service ports, unless
    /// the crash settled at least [`RESERVATION_TTL`] ago.
    fn write_crash_tombstone(&mut self, key: &InstanceKey, crash: InstanceCrash, now: Moment) {
        let reserved_until = crash.settled_at.map(|at| at + RESERVATION_TTL);
        if reserved_until.is_none_or(|until| now.monotonic < until) {
            return self.write_tombstone(key, Timestamp::EPOCH, now);
        }
        if let Some(stored) = self.live_record(key) {
            let tombstone = tombstone_of(stored).with_claim_state(ServicePortOwnership::Waiting);
            self.publish_record(tombstone, now, Timestamp::EPOCH);
        }
    }

    /// Timestamps a local record, applies it and broadcasts it.
    ///
    /// The timestamp is the current time, raised if necessary to just above `newer_than`, the
    /// stored record and any dropped tombstones. Peers would not accept an older one without asking
    /// this host to confirm it.
    ///
    /// The timestamp is not raised above those of other instances' records, so that as few records
    /// as possible are dated in the future. After a rollback to Go Sidecar, which always uses the
    /// current time, new records would lose against such records.
    pub(super) fn publish_record(
        &mut self,
        record: InstanceRecord,
        now: Moment,
        newer_than: Timestamp,
    ) {
        let stored = self.state.stored_record(&record.hostname, &record.id);
        let stored = stored.map(|stored| stored.updated);
        let dropped = self.snapshot().newest_dropped_tombstone(&record.hostname);
        let newer_than = stored
            .max(dropped)
            .map_or(newer_than, |timestamp| newer_than.max(timestamp));
        let updated = now.wall.max(newer_than.next_nanosecond());
        self.last_timestamp = self.last_timestamp.max(updated);
        let record = Arc::new(InstanceRecord { updated, ..record });
        // Compare with the stored record before `apply_record` replaces it.
        let is_status_only = self.is_status_only_change(&record);
        if self.apply_record(record.clone(), RecordAuthor::Own, now) {
            self.effects.broadcasts.push(RecordBroadcast {
                record,
                is_status_only,
                received: None,
            });
        }
    }

    /// Replaces a live record by a tombstone that is newer than the record and `newer_than`.
    pub(super) fn write_tombstone(
        &mut self,
        key: &InstanceKey,
        newer_than: Timestamp,
        now: Moment,
    ) {
        if let Some(stored) = self.live_record(key) {
            let tombstone = self.with_tombstone_claim_states(tombstone_of(stored));
            if let Some(own) = self.instances.get(key) {
                let container = RenameStableWorkload::Named(&own.container_names);
                self.local_claims
                    .release_claims(&tombstone, container, now.monotonic);
            }
            self.publish_record(tombstone, now, newer_than);
        }
    }
}

/// Whether a record was created later than the instance with this creation time and key. The key
/// breaks a tie.
fn is_created_after(record: &InstanceRecord, age: &(Timestamp, InstanceKey)) -> bool {
    (record.created, key_of(record)) > *age
}

fn tombstone_of(record: &InstanceRecord) -> InstanceRecord {
    InstanceRecord {
        status: Status::Tombstone,
        ..record.clone()
    }
}

/// Returns [`REFRESH_INTERVAL`] minus a share of [`REFRESH_JITTER_MAX`] that depends
/// only on the ID.
pub(super) fn refresh_interval(id: &str) -> Duration {
    REFRESH_INTERVAL - REFRESH_JITTER_MAX.mul_f64(jitter_fraction(id))
}

/// A number from 0 to 1 that depends only on the ID.
pub(super) fn jitter_fraction(id: &str) -> f64 {
    let hash = id.bytes().fold(0_u32, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    });
    f64::from(hash % 1000) / 1000.0
}
