//! Resolves conflicts when another live host uses this host's name.
//!
//! In such a conflict two hosts write records under one name. If each kept refuting the other's
//! records, they would never stop, so this host gives in when the other one insists. It accepts a
//! record that is newer than its own tombstone. If both hosts announce the same instance, the host
//! that is contradicted repeatedly stops refuting. A warning informs the operator.
//!
//! A record under this host's name belongs to the other host if it is newer than this agent's start
//! and this agent did not write it. While gossip reports another host with the name, and for 5 min
//! afterwards, no tombstones are written for stale records.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{
    FUTURE_CLOCK_SKEW_MAX, InstanceRecord, Moment, RecordAuthor, ServicePortOwnership, Status,
    TOMBSTONE_LIFESPAN, Timestamp,
};

use super::{CatalogReplica, InstanceKey, key_of};

/// How long another host with this host's name counts as alive after its last sign of life. Every
/// state exchange by that host is such a sign. Exchanges occur every 20 s, or every 2 min in a
/// cluster of a thousand hosts.
const NAME_CONFLICT_TTL: Duration = Duration::from_secs(300);
/// How long to wait for gossip to check whether another host has this name. The check takes 2 s.
const CONFLICT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum assumed skew between two correctly set clocks.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);
/// Maximum number of times per [`REFUTATION_WINDOW`] that this host refutes another
/// host's live record of a local instance.
const REFUTATIONS_PER_WINDOW_MAX: u8 = 3;
/// The time window in which refutations count towards [`REFUTATIONS_PER_WINDOW_MAX`]. If the other
/// host repeats its record more often than that, this host gives in and accepts the record.
const REFUTATION_WINDOW: Duration = Duration::from_secs(60);

/// A conflict with another live host that uses this host's name.
#[derive(Debug, Clone, Copy)]
pub(super) struct NameConflict {
    /// Until when the other host with this name is assumed to be alive.
    pub(super) until: Instant,
    evidence: NameConflictEvidence,
}

/// The evidence that another live host uses this host's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameConflictEvidence {
    /// This host has received records under its own name that it did not write.
    Records,
    /// Another address claims this name, and gossip is still checking it.
    Suspected,
    /// Another address claims this name, and has responded to gossip's check.
    Confirmed,
}

impl CatalogReplica {
    /// Handles a report by gossip that another live host has this name.
    pub fn name_conflict_confirmed(&mut self, now: Moment) {
        self.name_conflict = Some(NameConflict {
            until: now.monotonic + NAME_CONFLICT_TTL,
            evidence: NameConflictEvidence::Confirmed,
        });
    }

    /// Marks a name conflict as suspected while gossip checks whether another live host has this
    /// host's name. The other host's records are kept until the result is known.
    pub fn name_conflict_suspected(&mut self, now: Moment) {
        self.name_conflict.get_or_insert(NameConflict {
            until: now.monotonic + CONFLICT_CHECK_TIMEOUT,
            evidence: NameConflictEvidence::Suspected,
        });
    }

    /// Ends a suspected name conflict, because the other address turned out to be a former address
    /// of this host.
    pub fn name_conflict_dismissed(&mut self, now: Moment) {
        let examined = |name_conflict: &&mut NameConflict| {
            name_conflict.evidence == NameConflictEvidence::Suspected
        };
        if let Some(name_conflict) = self.name_conflict.as_mut().filter(examined) {
            name_conflict.until = now.monotonic;
            self.expire_name_conflict(now);
        }
    }

    /// Starts or extends a name conflict, because another live host keeps announcing a record under
    /// this host's name.
    fn note_name_conflict(&mut self, now: Moment) {
        self.name_conflict = Some(NameConflict {
            until: now.monotonic + NAME_CONFLICT_TTL,
            evidence: match self.name_conflict {
                Some(name_conflict)
                    if name_conflict.evidence == NameConflictEvidence::Confirmed =>
                {
                    NameConflictEvidence::Confirmed
                }
                _ => NameConflictEvidence::Records,
            },
        });
    }

    /// Ends the name conflict if it has expired. From then on, the records that the other host left
    /// behind count as stale. For an instance that both hosts announced, this host's record wins.
    pub(super) fn expire_name_conflict(&mut self, now: Moment) {
        let over = self
            .name_conflict
            .filter(|name_conflict| name_conflict.until <= now.monotonic);
        let Some(name_conflict) = over else { return };
        self.name_conflict = None;
        if name_conflict.evidence == NameConflictEvidence::Confirmed {
            self.sole_owner_since = now.wall;
        }
        if name_conflict.evidence != NameConflictEvidence::Records {
            self.tombstone_stale_records(now);
        }
        let keys: Vec<InstanceKey> = self.instances.keys().cloned().collect();
        for key in keys {
            self.announce_if_changed(&key, now);
        }
    }

    /// Whether the first join and the first listing of every discovery source are complete. From
    /// then on, an instance that discovery has not found can be assumed not to exist.
    pub(super) fn is_startup_complete(&self) -> bool {
        self.joined && self.pending_sources.is_empty()
    }

    /// Returns the newest timestamp that a record from a previous agent run can have. It lies after
    /// this agent's start, because the previous run's clock may have been ahead, or this host's
    /// clock may have been set back since. Peers accept only a limited clock error, which bounds
    /// the result.
    fn previous_run_cutoff(&self) -> Timestamp {
        let since = self
            .cluster_time_offset
            .add_to_timestamp(self.sole_owner_since);
        since.plus(FUTURE_CLOCK_SKEW_MAX)
    }

    /// Whether a live record is just a delayed record from this host's previous agent run. The
    /// record is newer than this host's tombstone for the instance, so it could also come from
    /// another live host with the same name.
    ///
    /// The timestamp tells the two cases apart. A live host would override the tombstone with the
    /// current time, or with the next timestamp after the tombstone's.
    fn is_from_previous_run(&self, record: &InstanceRecord, now: Moment) -> bool {
        let since = self
            .cluster_time_offset
            .add_to_timestamp(self.sole_owner_since);
        let answered_until = self.to_cluster_time(now).wall.plus(CLOCK_SKEW_MAX);
        record.updated <= since
            || (record.updated > answered_until
                && record.updated <= self.override_timestamp_min(now))
    }

    /// Minimum timestamp for a tombstone that must override a future-dated record from a previous
    /// run. No other record of that run can then supersede the tombstone, so a record that does
    /// must come from another live host.
    ///
    /// Other tombstones are not dated in the future. After a rollback to Go Sidecar, which uses the
    /// current time, such a tombstone would hide the instance until its timestamp has passed.
    fn override_timestamp_min(&self, now: Moment) -> Timestamp {
        let above = self.previous_run_cutoff().minus(FUTURE_CLOCK_SKEW_MAX / 2);
        above.min(self.safe_future_timestamp(now))
    }

    /// Writes tombstones for stale records: records of a previous run without an instance on this
    /// host.
    pub(super) fn tombstone_stale_records(&mut self, now: Moment) {
        if !self.is_startup_complete() || self.name_conflict.is_some() {
            return;
        }
        let until = self.previous_run_cutoff();
        let stale: Vec<InstanceKey> = self
            .state
            .stored_records_of_host(&self.hostname)
            .filter(|stored| !stored.is_tombstone() && stored.updated <= until)
            .map(|stored| key_of(stored))
            .filter(|key| !self.instances.contains_key(key))
            .collect();
        for key in stale {
            self.write_tombstone(&key, Timestamp::EPOCH, now);
        }
    }

    /// Handles a peer's record of a local instance. The record is accepted if it comes from a
    /// previous run, or is this host's own record relayed back. A wrong record is refuted.
    pub(super) fn merge_own_record(
        &mut self,
        key: &InstanceKey,
        record: Arc<InstanceRecord>,
        now: Moment,
    ) {
        if self.shows_earlier_creation_time(key, &record)
            && let Some(own) = self.instances.get_mut(key)
        {
            own.first_created = record.created;
            self.merge_own_record(key, record, now);
            return self.announce_if_changed(key, now);
        }
        let stored = self.state.stored_record(&key.0, &key.1).cloned();
        let Some(stored) = stored.filter(|_| self.joined || record.is_tombstone()) else {
            // This agent has not announced the instance yet. Adopt the peer's record, since it is
            // the last state that the cluster knew.
            self.apply_without_gossip(record, now);
            self.announce_if_changed(key, now);
            return;
        };
        let contradicts = record.status == Status::Draining && stored.status == Status::Alive;
        if contradicts
            && record.updated >= stored.updated
            && self.needs_periodic_refresh(key)
            && self.name_conflict.is_none()
            && self.drains.start_undrain_attempt(key, now)
        {
            // A Go Sidecar has missed the first step of the undrain, and has relayed this host's
            // `Alive` record as `Draining`. Repeat the undrain with a newer timestamp, which Go
            // Sidecar accepts.
            let restamped = InstanceRecord {
                updated: record.updated,
                ..InstanceRecord::clone(&stored)
            };
            self.apply_without_gossip(Arc::new(restamped), now);
            self.announce_if_changed(key, now);
            return;
        }
        if !record.supersedes(&stored) {
            return;
        }
        if stored.differs_ignoring_timestamp(&record) {
            if self.decide_to_yield(key, &record, now) {
                // Report a name conflict only for records under this host's own name. Several hosts
                // may legitimately announce the instances of a third host, and the next refresh
                // then shows which record is right.
                if key.0 == self.hostname {
                    self.effects.name_conflict_records.push(record.clone());
                    self.note_name_conflict(now);
                }
                self.apply_without_gossip(record, now);
                return;
            }
            let newer_than = record.updated.max(self.floor_after_clock_reset(now));
            self.publish_record(InstanceRecord::clone(&stored), now, newer_than);
        } else {
            self.apply_without_gossip(record, now);
        }
    }

    /// Whether `record` is a previous run's record of the same local instance, with an earlier
    /// creation time than this agent knows.
    pub(super) fn shows_earlier_creation_time(
        &self,
        key: &InstanceKey,
        record: &InstanceRecord,
    ) -> bool {
        let is_former = !record.is_tombstone() && record.updated <= self.previous_run_cutoff();
        let own = self.instances.get(key).filter(|_| is_former);
        own.is_some_and(|own| {
            let as_old = InstanceRecord {
                created: record.created,
                ..own.record.clone()
            };
            // Ignore whether the record holds its service ports or waits for them, since discovery
            // does not report that.
            let discovered = || {
                record
                    .clone()
                    .with_claim_state(ServicePortOwnership::Holding)
            };
            record.created < own.first_created && as_old.has_same_content(&discovered())
        })
    }

    /// Decides whether to accept or refute another host's conflicting live record of a local
    /// instance. Returns `true` (accept) after [`REFUTATIONS_PER_WINDOW_MAX`] refutations, or at
    /// once if another live host is known to use this host's name. Otherwise counts one more
    /// refutation and returns `false`.
    fn decide_to_yield(&mut self, key: &InstanceKey, record: &InstanceRecord, now: Moment) -> bool {
        if record.is_tombstone() || record.updated <= self.echo_timestamp_max {
            return false;
        }
        let Some(own) = self.instances.get_mut(key) else {
            return false;
        };
        let lately = |since: &Instant| now.monotonic < *since + REFUTATION_WINDOW;
        let (since, count) = own
            .recent_refutations
            .filter(|(since, _)| lately(since))
            .unwrap_or((now.monotonic, 0));
        if count >= REFUTATIONS_PER_WINDOW_MAX || self.name_conflict.is_some() {
            return true;
        }
        own.recent_refutations = Some((since, count + 1));
        false
    }

    /// Returns the timestamp that a new record must exceed after this host's clock has gone back.
    /// It is the newest timestamp that this host issued before then, capped at what peers accept.
    ///
    /// With a lower timestamp, this host's own old records, and peers' responses to the new record,
    /// could be mistaken for the records of another host with the same name.
    fn floor_after_clock_reset(&self, now: Moment) -> Timestamp {
        self.echo_timestamp_max.min(self.safe_future_timestamp(now))
    }

    /// Returns a future timestamp that peers safely accept: half of [`FUTURE_CLOCK_SKEW_MAX`] ahead
    /// of the cluster's time.
    fn safe_future_timestamp(&self, now: Moment) -> Timestamp {
        self.to_cluster_time(now)
            .wall
            .plus(FUTURE_CLOCK_SKEW_MAX / 2)
    }

    /// Handles a peer's record that lists an instance on this host which local discovery has not
    /// found.
    pub(super) fn merge_undiscovered(
        &mut self,
        key: &InstanceKey,
        record: Arc<InstanceRecord>,
        now: Moment,
    ) {
        let stored = self.state.stored_record(&key.0, &key.1);
        if stored.is_some_and(|stored| !record.supersedes(stored)) {
            return;
        }
        // Check whether this host may have deleted the instance earlier and no longer has the
        // tombstone, because it has expired or was dropped.
        let forgotten = stored.is_none()
            && (record.updated < now.wall.minus(TOMBSTONE_LIFESPAN)
                || self.snapshot().newest_dropped_tombstone(&self.hostname)
                    >= Some(record.updated));
        let known_dead = stored.is_some_and(|stored| stored.is_tombstone());
        let late = match known_dead {
            true => self.is_from_previous_run(&record, now),
            false => record.updated <= self.previous_run_cutoff(),
        };
        let is_stale = late || forgotten;
        let echo = known_dead && record.updated <= self.echo_timestamp_max;
        let alive = !record.is_tombstone();
        if alive && known_dead && !is_stale && !echo {
            self.note_name_conflict(now);
        }
        let buried = alive
            && (is_stale || echo)
            && self.is_startup_complete()
            && self.name_conflict.is_none();
        if alive && !buried && self.is_startup_complete() {
            self.effects.name_conflict_records.push(record.clone());
        }
        self.apply_without_gossip(record.clone(), now);
        if buried {
            let mut newer_than = self.floor_after_clock_reset(now);
            if known_dead {
                newer_than = newer_than.max(self.override_timestamp_min(now));
            }
            self.write_tombstone(key, newer_than, now);
        } else {
            self.mark_unknown_if_port_predates_boot(&record, now);
        }
    }

    /// Applies a record of this host that came from a peer, without gossiping it.
    fn apply_without_gossip(&mut self, record: Arc<InstanceRecord>, now: Moment) {
        let updated = record.updated;
        if self.apply_record(record, RecordAuthor::Own, now) {
            self.last_timestamp = self.last_timestamp.max(updated);
        }
    }
}

#[cfg(test)]
mod tests;
