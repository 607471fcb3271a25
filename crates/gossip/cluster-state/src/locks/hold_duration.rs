//! The time for which this host needs one lock: from the grant to the end of the job's containers, or of the deploy. Pure.

use std::time::{Duration, Instant};

use discovery::docker::jobs::Job;

/// Time in which Compose starts a job after the grant. It needs a second, unless it was cancelled.
pub(super) const START_WITHIN: Duration = Duration::from_secs(30);
/// Time for which a turn lasts without a renewal, as after a kill of `sidecar deploy`.
const TURN_TTL: Duration = Duration::from_secs(15);

/// The starts of a job for which the lock was granted.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Value of [`Job::starts`] after the last of them.
    starts_due: u64,
    /// End of the wait for them.
    start_by: Option<Instant>,
    /// End of a turn, which has no container to watch.
    turn_until: Option<Instant>,
}

/// State of a job on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// It has a grant, and has not started yet.
    Starting,
    /// It runs, with or without a grant.
    Running,
    /// It had a grant, and has not started in time.
    Abandoned,
    /// It has no grant, or has ended.
    Idle,
}

impl Demand {
    /// Records a grant. Each one is for a start of its own, since several commands may run the job at once.
    pub(super) fn grant(&mut self, job: &Job, now: Instant) {
        let is_awaited = self.start_by.is_some_and(|end| now < end);
        let earlier = if is_awaited { self.starts_due } else { 0 };
        self.starts_due = earlier.max(job.starts) + 1;
        self.start_by = Some(now + START_WITHIN);
    }

    /// Records the grant or the renewal of a turn.
    pub(super) fn grant_turn(&mut self, now: Instant) {
        self.turn_until = Some(now + TURN_TTL);
    }

    pub(super) fn end_turn(&mut self) {
        self.turn_until = None;
    }

    pub(super) fn phase(&self, job: &Job, now: Instant) -> Phase {
        let has_turn = self.turn_until.is_some_and(|end| now < end);
        match self.start_by.filter(|_| job.starts < self.starts_due) {
            _ if job.is_running || has_turn => Phase::Running,
            Some(end) if now < end => Phase::Starting,
            Some(_) => Phase::Abandoned,
            None => Phase::Idle,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(starts: u64, is_running: bool) -> Job {
        Job {
            starts,
            is_running,
            ..Job::default()
        }
    }

    #[test]
    fn lock_is_needed_from_the_grant_to_the_end_of_the_job() {
        let (mut demand, now) = (Demand::default(), Instant::now());
        demand.grant(&job(4, false), now);
        assert_eq!(demand.phase(&job(4, false), now), Phase::Starting);
        let much_later = now + 1000 * START_WITHIN;
        assert_eq!(demand.phase(&job(5, true), much_later), Phase::Running);
        assert_eq!(demand.phase(&job(5, false), now), Phase::Idle);
    }

    #[test]
    fn start_that_never_came_does_not_prolong_a_later_grant() {
        let (mut demand, now) = (Demand::default(), Instant::now());
        demand.grant(&job(0, false), now);
        let later = now + START_WITHIN;
        assert_eq!(demand.phase(&job(0, false), later), Phase::Abandoned);
        demand.grant(&job(0, false), later);
        assert_eq!(demand.phase(&job(1, false), later), Phase::Idle);
    }

    #[test]
    fn two_grants_cover_two_starts() {
        let (mut demand, now) = (Demand::default(), Instant::now());
        demand.grant(&job(0, false), now);
        demand.grant(&job(0, false), now);
        assert_eq!(demand.phase(&job(1, false), now), Phase::Starting);
        assert_eq!(demand.phase(&job(2, false), now), Phase::Idle);
    }

    #[test]
    fn turn_lasts_until_its_end_or_the_last_renewal() {
        let (mut demand, now, none) = (Demand::default(), Instant::now(), Job::default());
        demand.grant_turn(now);
        assert_eq!(demand.phase(&none, now), Phase::Running);
        assert_eq!(demand.phase(&none, now + TURN_TTL), Phase::Idle);
        demand.grant_turn(now + TURN_TTL);
        assert_eq!(demand.phase(&none, now + TURN_TTL), Phase::Running);
        demand.end_turn();
        assert_eq!(demand.phase(&none, now + TURN_TTL), Phase::Idle);
    }

    #[test]
    fn job_that_runs_without_a_grant_needs_the_lock() {
        let phase = Demand::default().phase(&job(0, true), Instant::now());
        assert_eq!(phase, Phase::Running);
    }
}
