//! Drained instances of this host, and their return to traffic. Pure.
//!
//! A drain is an operator's command, not a health state of the instance. It ends by command, by its
//! timeout, or when the instance is removed. Health checks do not end it. Neither does an agent
//! restart, provided that the drains are stored.
//!
//! The drain of the whole host is independent of the drains of single instances. It also covers
//! instances that start later, so it lasts through a reboot.
//!
//! Go Sidecar ignores a change from `Draining` to `Alive`. So an undrain has two steps: the
//! instance is announced as `Unknown` for a moment, and then as `Alive`. A Go Sidecar that has
//! missed the first step relays the second one as `Draining`. When this host sees that, it repeats
//! both steps, with backoff.

pub mod drains_file;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use catalog::{Moment, Timestamp};
use problem::{Problem, ProblemCode};
use serde::{Deserialize, Serialize};
use sys::{backoff::Backoff, text::format_timestamp_millis};

use crate::cluster_time::{CLOCK_OFFSET_TOLERANCE, ClockOffset};

/// Identity of an instance: host and ID.
pub type InstanceKey = (String, String);

/// Backoff between the two steps of an undrain (`Unknown`, then `Alive`). Starts at five gossip
/// rounds, enough for all members to receive the first step.
const UNDRAIN_STEP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));
/// Maximum number of times the two steps of an undrain (`Unknown`, then `Alive`) are announced. If
/// a peer still reports `Draining` after that, lost messages are not the cause.
const UNDRAIN_ATTEMPTS_MAX: u8 = 6;
/// A drain restored from a previous run ends if discovery does not find its instance within this
/// time. The timeout is long because the Docker daemon may start long after the agent.
const REDISCOVERY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time allowed after startup for peers or NTP to correct this host's clock. During this time, a
/// drain restored from disk is kept even if it appears to have expired long ago.
const CLOCK_SETTLE_TIME: Duration = Duration::from_secs(120);
/// Maximum time between two checks of a drain's end time against the wall clock. A timer alone is
/// not enough, because the monotonic clock stops during a suspend.
const EXPIRY_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A command to drain or undrain an instance, or the whole host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainOperation {
    /// Start the drain: the instance gets no new traffic.
    Drain {
        /// End the drain after this time; `None` means until [`DrainOperation::Undrain`].
        timeout: Option<Duration>,
    },
    /// End the drain.
    Undrain,
}

/// A drain, as stored for the next agent. This is the format of the file: fields may be added, but
/// never changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// Host that announces the instance.
    pub hostname: String,
    /// ID of the instance.
    pub id: String,
    /// When the drain ends automatically; `None` means never.
    pub until: Option<Timestamp>,
}

/// The drain of the whole host, as stored for the next agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDrain {
    /// When the drain ends automatically; `None` means never.
    pub until: Option<Timestamp>,
}

impl HostDrain {
    /// Builds the problem that reports this host as drained, in case the operator has forgotten the
    /// drain.
    pub(super) fn host_drained_warning(self) -> Problem {
        let end = match self.until {
            Some(time) => format_timestamp_millis(time),
            None => "it is undrained".to_owned(),
        };
        Problem::warning("drain", "this host is drained")
            .with_cause(format!("its instances get no traffic until {end}"))
            .with_remedy("after the maintenance, run")
            .with_command("sidecar undrain --host")
            .with_code(ProblemCode::HostDrained)
    }
}

#[derive(Debug, Clone, Copy)]
struct ActiveDrain {
    until: Option<Timestamp>,
    /// Time of the next check of the wall clock, if the drain has an end.
    check_at: Option<Instant>,
    /// Deadline for discovery to find the instance of a restored drain; `None` once it was found.
    discovery_deadline: Option<Instant>,
    /// Until when this agent's wall clock may still be wrong. Set only for a restored drain, whose
    /// end time is based on the previous agent's clock.
    clock_settles_at: Option<Instant>,
}

impl ActiveDrain {
    fn new(until: Option<Timestamp>, now: Moment) -> Self {
        let mut drain = Self {
            until,
            check_at: None,
            discovery_deadline: None,
            clock_settles_at: None,
        };
        drain.schedule_expiry_check(now);
        drain
    }

    /// Time until the drain ends, if it has an end.
    fn remaining(&self, now: Moment) -> Option<Duration> {
        let until = self.until?;
        Some(match self.clock_settles_at {
            Some(at) if now.wall.since(until) > CLOCK_OFFSET_TOLERANCE => {
                at.saturating_duration_since(now.monotonic)
            }
            _ => until.since(now.wall),
        })
    }

    fn schedule_expiry_check(&mut self, now: Moment) {
        self.check_at = self
            .remaining(now)
            .map(|time| now.monotonic + time.min(EXPIRY_CHECK_INTERVAL_MAX));
    }
}

#[derive(Debug, Clone, Copy)]
struct PendingUndrain {
    /// When the first step (`Unknown`) ends; `None` outside that step.
    step_until: Option<Instant>,
    rounds: u8,
    backoff: Backoff,
}

const INITIAL_UNDRAIN_STATE: PendingUndrain = PendingUndrain {
    step_until: None,
    rounds: 0,
    backoff: UNDRAIN_STEP_BACKOFF,
};

/// All drains of this host.
#[derive(Debug)]
pub(super) struct Drains {
    active: BTreeMap<InstanceKey, ActiveDrain>,
    host: Option<ActiveDrain>,
    pending_undrains: BTreeMap<InstanceKey, PendingUndrain>,
    /// Whether drains are restored from the `Draining` records that peers hold, because the
    /// previous agent stored no file.
    restores_from_records: bool,
    /// Whether the drains to store have changed.
    changed: bool,
    /// Whether this agent or a previous one has stored the drains.
    is_stored: bool,
}

impl Drains {
    /// Restores the drains in `kept`, which is `None` if the previous agent stored no file.
    pub(super) fn new(kept: Option<Vec<Drain>>, now: Moment) -> Self {
        let mut drains = Self {
            active: BTreeMap::new(),
            host: None,
            pending_undrains: BTreeMap::new(),
            restores_from_records: kept.is_none(),
            changed: false,
            is_stored: kept.is_some(),
        };
        for drain in kept.unwrap_or_default() {
            let key = (drain.hostname, drain.id);
            drains.start(key.clone(), drain.until, now);
            if let Some(drain) = drains.active.get_mut(&key) {
                drain.discovery_deadline = Some(now.monotonic + REDISCOVERY_TIMEOUT);
                drain.clock_settles_at = Some(now.monotonic + CLOCK_SETTLE_TIME);
            }
        }
        drains.changed = false;
        drains
    }

    /// Returns the drains to store, if they have changed since the last call.
    ///
    /// An empty list is stored too, once `is_complete` is set. Without a stored list, the next
    /// agent would restore drains from the `Draining` records in the cluster. Paused and stopping
    /// containers also have that status, and would then stay drained for good.
    pub(super) fn take_drains_to_store(&mut self, is_complete: bool) -> Option<Vec<Drain>> {
        let is_due = self.changed || (is_complete && !self.is_stored);
        self.changed = false;
        self.is_stored |= is_due;
        is_due.then(|| self.list())
    }

    fn list(&self) -> Vec<Drain> {
        let active = self.active.iter();
        let drains = active.map(|((hostname, id), drain)| Drain {
            hostname: hostname.clone(),
            id: id.clone(),
            until: drain.until,
        });
        drains.collect()
    }

    /// Whether this instance is drained individually, as opposed to through the drain of the whole
    /// host.
    pub(super) fn has_drain(&self, key: &InstanceKey) -> bool {
        self.active.contains_key(key)
    }

    /// Starts a drain, or changes its end time.
    pub(super) fn start(&mut self, key: InstanceKey, until: Option<Timestamp>, now: Moment) {
        self.pending_undrains.remove(&key);
        self.active.insert(key, ActiveDrain::new(until, now));
        self.changed = true;
    }

    /// The drain of the whole host.
    pub(super) fn host_drain(&self) -> Option<HostDrain> {
        self.host.map(|drain| HostDrain { until: drain.until })
    }

    /// Starts or ends the drain of the whole host, or changes its end time.
    pub(super) fn set_host_drain(&mut self, drain: Option<HostDrain>, now: Moment) {
        self.host = drain.map(|drain| ActiveDrain::new(drain.until, now));
        self.changed = true;
    }

    /// Restores the stored drain of the whole host.
    pub(super) fn restore_host_drain(&mut self, stored: Option<HostDrain>, now: Moment) {
        self.host = stored.map(|drain| ActiveDrain {
            clock_settles_at: Some(now.monotonic + CLOCK_SETTLE_TIME),
            ..ActiveDrain::new(drain.until, now)
        });
    }

    /// Whether the timeout of the host's drain has passed.
    pub(super) fn is_host_drain_expired(&self, now: Moment) -> bool {
        self.host.and_then(|drain| drain.remaining(now)) == Some(Duration::ZERO)
    }

    /// Records that discovery has found the instance of a drain restored from disk. If this host
    /// was renamed meanwhile, the drain moves to the instance's new key.
    pub(super) fn mark_instance_discovered(&mut self, key: &InstanceKey) {
        let mut unclaimed = self.active.extract_if(.., |(host, id), drain| {
            drain.discovery_deadline.is_some() && *id == key.1 && *host != key.0
        });
        if let Some((_, drain)) = unclaimed.next() {
            self.active.insert(key.clone(), drain);
            self.changed = true;
        }
        if let Some(drain) = self.active.get_mut(key) {
            drain.discovery_deadline = None;
        }
    }

    /// Restores the drain of a newly found instance that the cluster lists as draining.
    pub(super) fn restore_from_record(&mut self, key: &InstanceKey, now: Moment) {
        if self.restores_from_records
            && !self.has_drain(key)
            && !self.pending_undrains.contains_key(key)
        {
            self.start(key.clone(), None, now);
        }
    }

    /// Ends a drain, so that the instance returns to traffic.
    pub(super) fn end(&mut self, key: &InstanceKey) {
        if self.active.remove(key).is_some() {
            self.changed = true;
        }
        self.pending_undrains
            .insert(key.clone(), INITIAL_UNDRAIN_STATE);
    }

    /// Removes the drain of an instance that has gone.
    pub(super) fn forget_instance(&mut self, key: &InstanceKey) {
        self.pending_undrains.remove(key);
        if self.active.remove(key).is_some() {
            self.changed = true;
        }
    }

    /// Starts or repeats the two-step undrain (`Unknown`, then `Alive`). Returns `false` once all
    /// rounds are used up.
    pub(super) fn start_undrain_attempt(&mut self, key: &InstanceKey, now: Moment) -> bool {
        let entry = self
            .pending_undrains
            .entry(key.clone())
            .or_insert(INITIAL_UNDRAIN_STATE);
        if entry.rounds >= UNDRAIN_ATTEMPTS_MAX {
            return false;
        }
        entry.rounds += 1;
        entry.step_until = Some(now.monotonic + entry.backoff.next_delay());
        true
    }

    /// Whether an undrained instance is in the first step, in which it is announced as `Unknown`.
    pub(super) fn is_undraining_as_unknown(&self, key: &InstanceKey) -> bool {
        let entry = self.pending_undrains.get(key);
        entry.is_some_and(|entry| entry.step_until.is_some())
    }

    /// Ends expired drains. Returns two lists: the instances whose drain has just ended, and the
    /// instances that are due for the second undrain step (`Alive`).
    pub(super) fn advance(&mut self, now: Moment) -> (Vec<InstanceKey>, Vec<InstanceKey>) {
        let is_over = |drain: &ActiveDrain| {
            drain.remaining(now) == Some(Duration::ZERO)
                || drain
                    .discovery_deadline
                    .is_some_and(|at| at <= now.monotonic)
        };
        let over = self.active.iter().filter(|(_, drain)| is_over(drain));
        let over: Vec<InstanceKey> = over.map(|(key, _)| key.clone()).collect();
        for key in &over {
            self.end(key);
        }
        for drain in self.active.values_mut().chain(&mut self.host) {
            drain.schedule_expiry_check(now);
        }
        let mut steps = Vec::new();
        for (key, entry) in &mut self.pending_undrains {
            if entry.step_until.is_some_and(|at| at <= now.monotonic) {
                entry.step_until = None;
                steps.push(key.clone());
            }
        }
        (over, steps)
    }

    /// When [`Drains::advance`] must next be called.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let active = self.active.values().chain(&self.host);
        let active = active.flat_map(|drain| [drain.check_at, drain.discovery_deadline]);
        let steps = self.pending_undrains.values().map(|entry| entry.step_until);
        active.chain(steps).flatten().min()
    }

    /// Shifts drain end times after a clock jump, so that a ten-minute drain still lasts ten
    /// minutes. End times restored from disk are not shifted, because they are based on the
    /// previous agent's clock.
    pub(super) fn handle_clock_jump(&mut self, moved: ClockOffset) {
        for drain in self.active.values_mut().chain(&mut self.host) {
            if let (Some(until), None) = (&mut drain.until, drain.clock_settles_at) {
                *until = moved.add_to_timestamp(*until);
                self.changed = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_cluster::now;

    fn key(id: &str) -> InstanceKey {
        ("me".into(), id.into())
    }

    fn stored(hostname: &str, id: &str, until: Option<u64>) -> Drain {
        Drain {
            hostname: hostname.into(),
            id: id.into(),
            until: until.map(|seconds| now(seconds).wall),
        }
    }

    #[test]
    fn stored_drains_are_restored() {
        let mut drains = Drains::new(None, now(100));
        drains.start(key("1"), None, now(100));
        drains.start(key("2"), Some(now(700).wall), now(100));
        let kept = drains.list();
        let mut next = Drains::new(Some(kept.clone()), now(200));
        assert_eq!(next.list(), kept);
        assert_eq!(next.take_drains_to_store(true), None, "nothing to write");
        next.mark_instance_discovered(&key("2"));
        assert_eq!(next.advance(now(699)), (vec![], vec![]));
        assert_eq!(next.advance(now(700)), (vec![key("2")], vec![]));
        assert!(next.take_drains_to_store(true).is_some());
    }

    #[test]
    fn expired_stored_drain_ends_at_once() {
        let kept = stored("me", "1", Some(50));
        let mut drains = Drains::new(Some(vec![kept]), now(100));
        assert_eq!(drains.next_deadline(), Some(now(100).monotonic));
        assert_eq!(drains.advance(now(100)).0, [key("1")]);
        // This drain has ended, so a record of the cluster does not restore it.
        drains.restore_from_record(&key("1"), now(101));
        assert!(!drains.has_drain(&key("1")));
    }

    #[test]
    fn unclaimed_drain_ends_after_an_hour() {
        let kept = vec![stored("me", "1", None), stored("me", "2", None)];
        let mut drains = Drains::new(Some(kept), now(100));
        drains.mark_instance_discovered(&key("2"));
        assert_eq!(drains.next_deadline(), Some(now(3700).monotonic));
        assert_eq!(drains.advance(now(3700)).0, [key("1")]);
        assert_eq!(drains.next_deadline(), None);
        assert!(drains.has_drain(&key("2")));
    }

    #[test]
    fn drain_timeouts_include_suspended_time() {
        let mut drains = Drains::new(None, now(100));
        drains.start(key("1"), Some(now(8000).wall), now(100));
        let look = drains.next_deadline().unwrap();
        assert!(look <= now(160).monotonic);
        // Two hours passed on the wall clock, one minute on the monotonic clock.
        let woken = Moment {
            wall: now(8000).wall,
            monotonic: now(160).monotonic,
        };
        assert_eq!(drains.advance(woken).0, [key("1")]);
    }

    #[test]
    fn return_steps_are_repeated_with_backoff_and_a_limit() {
        let mut drains = Drains::new(None, now(0));
        drains.end(&key("1"));
        let mut waits = Vec::new();
        while drains.start_undrain_attempt(&key("1"), now(0)) {
            assert!(drains.is_undraining_as_unknown(&key("1")));
            let wait = drains.next_deadline().unwrap() - now(0).monotonic;
            waits.push(wait.as_secs());
            assert_eq!(drains.advance(now(wait.as_secs())).1, [key("1")]);
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 16]);
        drains.start(key("1"), None, now(0));
        assert!(
            drains.start_undrain_attempt(&key("1"), now(0)),
            "another return"
        );
    }

    #[test]
    fn drain_survives_a_new_host_name() {
        let kept = stored("localhost", "1", None);
        let mut drains = Drains::new(Some(vec![kept]), now(100));
        drains.mark_instance_discovered(&key("1"));
        assert!(drains.has_drain(&key("1")));
        assert_eq!((drains.list().len(), drains.next_deadline()), (1, None));
    }

    #[test]
    fn stored_drain_keeps_its_end_despite_a_wrong_boot_clock() {
        let kept = stored("me", "1", Some(23_600));
        for wrong in [38_000, 2_000] {
            let boot = Moment {
                wall: now(wrong).wall,
                ..now(20_000)
            };
            let mut clock = crate::cluster_time::ClusterClock::default();
            clock.read_corrected_time(boot, 1);
            let mut drains = Drains::new(Some(vec![kept.clone()]), boot);
            drains.mark_instance_discovered(&key("1"));
            assert_eq!(drains.advance(boot).0, []);
            drains.handle_clock_jump(clock.read_corrected_time(now(20_005), 1).jump.unwrap());
            assert_eq!(drains.advance(now(23_599)).0, []);
            assert_eq!(drains.advance(now(23_600)).0, [key("1")]);
        }
        // The host was really off for hours.
        let mut drains = Drains::new(Some(vec![kept]), now(38_000));
        assert_eq!(drains.advance(now(38_119)).0, []);
        assert_eq!(drains.next_deadline(), Some(now(38_120).monotonic));
        assert_eq!(drains.advance(now(38_120)).0, [key("1")]);
    }
}
