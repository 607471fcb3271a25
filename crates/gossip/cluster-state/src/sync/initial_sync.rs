//! Decides when the first join is complete. A peer replies to the join with a catalog digest, and
//! sends its records afterwards in separate messages. Until those have arrived, this host's catalog
//! is incomplete. Pure.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{BucketSet, Digest, InstanceRecord, Snapshot, Timestamp, bucket_of};

/// How long to wait for the cluster's records after the first join.
const INITIAL_RECORDS_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial sync counts as complete once the number of differing digest buckets has fallen to
/// its initial value divided by this number. An exact match is not required, because the records of
/// a large cluster change all the time.
const TOLERANCE_DIVISOR: usize = 64;
/// Maximum number of differing buckets that are searched for records newer than the expected
/// digest. If more differ, the sync counts as incomplete without a search.
const SEARCHED_BUCKETS_MAX: usize = 64;

/// Tracks whether the cluster's records have arrived after the first join.
#[derive(Debug, Default)]
pub struct InitialSync {
    expected: Option<InitialSyncTargetDigest>,
    /// When to stop waiting for the cluster's records; set once the join was attempted.
    deadline: Option<Instant>,
}

#[derive(Debug)]
struct InitialSyncTargetDigest {
    digest: Box<Digest>,
    /// When the digest was taken, by its sender's clock.
    taken_at: Timestamp,
    /// Number of digest buckets that may still differ when the sync counts as complete.
    tolerated: usize,
}

impl InitialSync {
    /// Sets the records to wait for. `digest` describes another agent's records at the time
    /// `taken_at`, and `missing` lists the buckets in which this host's records differ from them.
    pub fn set_target_digest(
        &mut self,
        digest: Box<Digest>,
        taken_at: Timestamp,
        missing: &BucketSet,
    ) {
        let tolerated = missing.len() / TOLERANCE_DIVISOR;
        self.expected = Some(InitialSyncTargetDigest {
            digest,
            taken_at,
            tolerated,
        });
    }

    /// Ends the wait: another agent holds the same records as this host.
    pub fn mark_in_sync(&mut self) {
        self.expected = None;
    }

    /// Starts the timeout after the first join was tried.
    pub fn start_sync_timeout(&mut self, now: Instant) {
        self.deadline.get_or_insert(now + INITIAL_RECORDS_TIMEOUT);
    }

    /// When the wait ends, even if records are still missing.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Whether the catalog `ours` has the expected records, or the wait has timed out. `changed`
    /// are the records that this host has written since it started; digest buckets that contain one
    /// of them are not compared.
    pub fn is_complete<'a>(
        &self,
        ours: &Snapshot,
        changed: impl IntoIterator<Item = &'a Arc<InstanceRecord>>,
        now: Instant,
    ) -> bool {
        let Some(deadline) = self.deadline else {
            return false;
        };
        let Some(expected) = self.expected.as_ref().filter(|_| now < deadline) else {
            return true;
        };
        let mut missing = ours.digest.differing_buckets(&expected.digest);
        for record in changed {
            missing.remove(&bucket_of(record));
        }
        if missing.len() <= expected.tolerated || missing.len() > SEARCHED_BUCKETS_MAX {
            return missing.len() <= expected.tolerated;
        }
        // Ignore buckets with a record that is newer than the expected digest: they will never
        // match it.
        let differing = missing.clone();
        let newer = ours.records_in_buckets(&differing);
        for record in newer.filter(|record| record.updated > expected.taken_at) {
            missing.remove(&bucket_of(record));
        }
        missing.len() <= expected.tolerated
    }
}
