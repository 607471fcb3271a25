//! Tracks how long this host needs a lock: from the grant until the job's containers exit or the
//! deploy finishes. Pure.

use std::time::{Duration, Instant};

use discovery::docker::jobs::ComposeJobState;

/// How long Compose has to start a job after its lock was granted. Compose normally starts the job
/// within a second; the timeout covers a Compose command that was cancelled.
pub(super) const JOB_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a deploy lock lasts without a renewal, for example after `sidecar deploy` was killed.
const DEPLOY_LOCK_TTL: Duration = Duration::from_secs(15);

/// Tracks the job starts, or the deploy, for which the lock was granted.
#[derive(Debug, Default)]
pub(super) struct LockGrantUsage {
    /// The value that [`ComposeJobState::starts`] will have after the last granted start.
    expected_starts: u64,
    /// Deadline by which Compose must have started the job after the last grant.
    start_by: Option<Instant>,
    /// Expiry of a deploy lock, which has no container to watch.
    deploy_lock_until: Option<Instant>,
}

/// State of a job on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobPhase {
    /// The lock is granted, but the job has not started yet.
    Starting,
    /// The job is running, with or without the lock.
    Running,
    /// The lock was granted, but the job did not start in time.
    Abandoned,
    /// The job has no grant, or has exited.
    Idle,
}

impl LockGrantUsage {
    /// Records that the job's lock was granted. Several commands may run the job at once, so each
    /// grant adds one expected start of the job.
    pub(super) fn record_grant(&mut self, job: &ComposeJobState, now: Instant) {
        let is_start_pending = self.start_by.is_some_and(|end| now < end);
        let earlier = if is_start_pending {
            self.expected_starts
        } else {
            0
        };
        self.expected_starts = earlier.max(job.starts) + 1;
        self.start_by = Some(now + JOB_START_TIMEOUT);
    }

    /// Records the grant or renewal of a deploy lock.
    pub(super) fn grant_deploy_lock(&mut self, now: Instant) {
        self.deploy_lock_until = Some(now + DEPLOY_LOCK_TTL);
    }

    pub(super) fn release_deploy_lock(&mut self) {
        self.deploy_lock_until = None;
    }

    pub(super) fn phase(&self, job: &ComposeJobState, now: Instant) -> JobPhase {
        let has_deploy_lock = self.deploy_lock_until.is_some_and(|end| now < end);
        match self.start_by.filter(|_| job.starts < self.expected_starts) {
            _ if job.is_running || has_deploy_lock => JobPhase::Running,
            Some(end) if now < end => JobPhase::Starting,
            Some(_) => JobPhase::Abandoned,
            None => JobPhase::Idle,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(starts: u64, is_running: bool) -> ComposeJobState {
        ComposeJobState {
            starts,
            is_running,
            ..ComposeJobState::default()
        }
    }

    #[test]
    fn lock_is_needed_from_the_grant_to_the_end_of_the_job() {
        let (mut demand, now) = (LockGrantUsage::default(), Instant::now());
        demand.record_grant(&job(4, false), now);
        assert_eq!(demand.phase(&job(4, false), now), JobPhase::Starting);
        let much_later = now + 1000 * JOB_START_TIMEOUT;
        assert_eq!(demand.phase(&job(5, true), much_later), JobPhase::Running);
        assert_eq!(demand.phase(&job(5, false), now), JobPhase::Idle);
    }

    #[test]
    fn start_that_never_came_does_not_prolong_a_later_grant() {
        let (mut demand, now) = (LockGrantUsage::default(), Instant::now());
        demand.record_grant(&job(0, false), now);
        let later = now + JOB_START_TIMEOUT;
        assert_eq!(demand.phase(&job(0, false), later), JobPhase::Abandoned);
        demand.record_grant(&job(0, false), later);
        assert_eq!(demand.phase(&job(1, false), later), JobPhase::Idle);
    }

    #[test]
    fn two_grants_cover_two_starts() {
        let (mut demand, now) = (LockGrantUsage::default(), Instant::now());
        demand.record_grant(&job(0, false), now);
        demand.record_grant(&job(0, false), now);
        assert_eq!(demand.phase(&job(1, false), now), JobPhase::Starting);
        assert_eq!(demand.phase(&job(2, false), now), JobPhase::Idle);
    }

    #[test]
    fn turn_lasts_until_its_end_or_the_last_renewal() {
        let (mut demand, now, none) = (
            LockGrantUsage::default(),
            Instant::now(),
            ComposeJobState::default(),
        );
        demand.grant_deploy_lock(now);
        assert_eq!(demand.phase(&none, now), JobPhase::Running);
        assert_eq!(demand.phase(&none, now + DEPLOY_LOCK_TTL), JobPhase::Idle);
        demand.grant_deploy_lock(now + DEPLOY_LOCK_TTL);
        assert_eq!(
            demand.phase(&none, now + DEPLOY_LOCK_TTL),
            JobPhase::Running
        );
        demand.release_deploy_lock();
        assert_eq!(demand.phase(&none, now + DEPLOY_LOCK_TTL), JobPhase::Idle);
    }

    #[test]
    fn job_that_runs_without_a_grant_needs_the_lock() {
        let phase = LockGrantUsage::default().phase(&job(0, true), Instant::now());
        assert_eq!(phase, JobPhase::Running);
    }
}
