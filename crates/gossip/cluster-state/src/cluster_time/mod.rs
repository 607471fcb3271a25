//! The cluster's time. Pure: readings of this host's clocks and samples of peers' clocks go in, the
//! time used to timestamp and validate records comes out.
//!
//! Each record is ordered by the timestamp that its own host gave it. A host with a wrong wall
//! clock would be ignored, or would reject all other hosts' records. To prevent that, every state
//! exchange carries the wall clocks of both sides.
//!
//! The *cluster's time* is the lower median of all known clocks, including this host's. With two
//! hosts, the earlier clock wins; with more, the majority wins. Hosts that know the same clocks
//! derive the same time.
//!
//! While this host's clock is near the cluster's time, the host timestamps its records with its own
//! clock. Otherwise it adds a correction; the system clock itself is never changed. Peers'
//! timestamps are validated against the cluster's time to the second, so that all hosts accept the
//! same records.
//!
//! Samples are kept relative to the monotonic clock of this host, so that it detects a step of its
//! own wall clock at once, without a peer.
//!
//! Without Go Sidecars in the cluster, a hybrid logical clock would be enough. But Go Sidecar drops
//! records that are more than 80 s old by its own clock, so it would not see the services of a host
//! whose clock is behind. The cluster's time keeps those services visible, and shows the operator
//! which host's clock is wrong.
//!
//! The 64 most recently sampled clocks count. Before it corrects its time, a host waits up to 10 s
//! for five clocks, or for those of all members if there are fewer. Go Sidecars do not send their
//! clocks.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use catalog::{Moment, Timestamp};
use sys::text::pluralize;

/// This host's clock is not corrected while it is within this offset of the cluster's time. The
/// value is half of how far a timestamp may lie in the future, so that two hosts with opposite
/// offsets still accept each other's records.
pub const CLOCK_OFFSET_TOLERANCE: Duration = Duration::from_secs(5 * 60);
/// Maximum number of peer clocks kept; the oldest sample is evicted first.
pub const TRACKED_PEER_CLOCKS_MAX: usize = 64;
/// Number of clocks, including this host's, that are needed to decide on a correction. A smaller
/// cluster needs the clocks of all its members.
const CORRECTION_QUORUM: usize = 5;
/// How long to wait for a quorum of clocks. After that, the clocks known so far decide.
const CLOCK_QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time between two readings of the clocks. Regular readings are needed so that a much
/// longer gap reveals that the process was paused.
const CLOCK_READ_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Minimum gap between two clock readings that counts as a pause of this process or a suspend of
/// its machine.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(120);
/// How long to ignore peers' clock samples after this process was paused. Messages may have been
/// queued during the pause, so their clocks are outdated.
const PAUSE_SETTLE_TIME: Duration = Duration::from_secs(30);

/// A difference of clocks, in nanoseconds.
type Nanos = i128;

const CLOCK_OFFSET_TOLERANCE_NANOS: Nanos = CLOCK_OFFSET_TOLERANCE.as_nanos().cast_signed();

/// Backward steps of the cluster's time up to this size are ignored and cause no record to be
/// dropped. A delayed message can make a peer's clock appear this far behind.
const BACKWARD_STEP_NANOS_MAX: Nanos = 5_000_000_000;

/// Result of reading the clocks.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// The current time, within [`CLOCK_OFFSET_TOLERANCE`] of the cluster's.
    pub now: Moment,
    /// Offset from `now` to the cluster's time, against which peers' timestamps are validated.
    pub offset_to_cluster: ClockOffset,
    /// Whether the cluster's time, as seen here, has gone back since the last reading. Also set for
    /// the first reading.
    pub went_back: bool,
    /// How far `now` has jumped relative to the monotonic clock since the last reported jump.
    /// `None` if less than [`CLOCK_OFFSET_TOLERANCE`].
    pub jump: Option<ClockOffset>,
    /// Time since the previous reading, if it was unusually long.
    pub paused: Option<Duration>,
}

/// Signed difference between two clocks, used to convert a timestamp from one clock to the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClockOffset(Nanos);

impl ClockOffset {
    /// Converts `time` from the source clock to the target clock by adding this offset.
    #[must_use]
    pub fn add_to_timestamp(self, time: Timestamp) -> Timestamp {
        Timestamp::from_unix_nanos(time.as_unix_nanos().saturating_add(self.0))
    }

    /// The offset in seconds, rounded towards zero; negative if the target clock is behind.
    pub fn seconds(self) -> i64 {
        whole_seconds(self.0)
    }
}

/// Derives the cluster's time (the median of the hosts' wall clocks) from this host's clocks and
/// samples of peers' clocks.
#[derive(Debug, Default)]
pub struct ClusterClock {
    /// Each peer's wall-clock time at the zero point of this host's monotonic clock, by peer name.
    peers: BTreeMap<String, ClockSample>,
    /// Correction added to this host's wall clock.
    correction: Nanos,
    /// Since when the known clocks have disagreed while being too few to tell which one is wrong.
    disputed_since: Option<Duration>,
    /// This host's wall-clock time at the zero point of the monotonic clock, as it was when the
    /// clock correction was last computed from peers' clocks. A different value now reveals that
    /// the wall clock has jumped.
    zero_at_last_comparison: Nanos,
    monotonic: MonotonicClock,
    /// The cluster's time at the zero point of the monotonic clock, if peers have sent their
    /// clocks.
    median: Option<Nanos>,
    /// The corrected time at the zero point of the monotonic clock, as of the last reported jump.
    zero_at_last_jump: Option<Nanos>,
    /// The exact cluster time at the zero point of the monotonic clock, as of the last reading.
    last_exact: Option<Nanos>,
    samples_ignored_until: Duration,
}

#[derive(Debug, Clone, Copy)]
struct ClockSample {
    wall_at_zero: Nanos,
    received_at: Duration,
}

/// A monotonic clock that starts at zero and includes suspended time.
#[derive(Debug, Default)]
struct MonotonicClock {
    base: Option<Instant>,
    suspended: Duration,
    last: Duration,
}

impl MonotonicClock {
    fn elapsed_at(&self, now: Instant) -> Duration {
        let base = self.base.unwrap_or(now);
        now.saturating_duration_since(base) + self.suspended
    }
}

impl ClusterClock {
    /// Sets the total time that the machine has been suspended since the agent started. The caller
    /// must supply this because `Instant` does not advance during a suspend.
    pub fn set_total_suspended_time(&mut self, total: Duration) {
        self.monotonic.suspended = self.monotonic.suspended.max(total);
    }

    /// Adds a sample: the peer's wall clock showed `theirs` at `now`.
    pub fn add_peer_clock_sample(&mut self, peer: &str, theirs: Timestamp, now: Instant) {
        let received_at = self.monotonic.elapsed_at(now);
        if received_at < self.samples_ignored_until {
            return;
        }
        let zero = theirs.as_unix_nanos() - duration_to_nanos(received_at);
        self.peers.insert(
            peer.to_owned(),
            ClockSample {
                wall_at_zero: zero,
                received_at,
            },
        );
        if self.peers.len() > TRACKED_PEER_CLOCKS_MAX {
            let oldest = self
                .peers
                .iter()
                .min_by_key(|(_, sample)| sample.received_at);
            let oldest = oldest.map(|(name, _)| name.clone());
            oldest.map(|name| self.peers.remove(&name));
        }
    }

    /// Removes the clock of a member that has gone.
    pub fn remove_peer(&mut self, peer: &str) {
        self.peers.remove(peer);
    }

    /// Whether this peer's clock is known.
    pub fn has_clock_of(&self, peer: &str) -> bool {
        self.peers.contains_key(peer)
    }

    /// Whether the known clocks disagree and are too few to decide, so that more peers should be
    /// asked for theirs.
    pub fn needs_more_peer_clocks(&self) -> bool {
        self.disputed_since
            .is_some_and(|since| self.monotonic.last < since + CLOCK_QUORUM_TIMEOUT)
    }

    /// Whether this host's clock is being corrected, or two peers' clocks differ by at least
    /// [`CLOCK_OFFSET_TOLERANCE`]. In either case, learning another peer's clock may change the
    /// cluster's time.
    pub fn clocks_disagree(&self) -> bool {
        let clocks = || self.peers.values().map(|sample| sample.wall_at_zero);
        let spread = clocks().max().zip(clocks().min());
        self.correction != 0
            || spread.is_some_and(|(max, min)| max - min >= CLOCK_OFFSET_TOLERANCE_NANOS)
    }

    /// Correction added to this host's wall clock, in seconds, rounded towards zero.
    pub fn correction_seconds(&self) -> i64 {
        whole_seconds(self.correction)
    }

    /// When [`ClusterClock::read_corrected_time`] must next be called; `None` before the first
    /// call.
    pub fn next_deadline(&self) -> Option<Instant> {
        let mut next = self.monotonic.last + CLOCK_READ_INTERVAL_MAX;
        if let Some(disputed_since) = self
            .disputed_since
            .filter(|_| self.needs_more_peer_clocks())
        {
            next = next.min(disputed_since + CLOCK_QUORUM_TIMEOUT);
        }
        let base = self.monotonic.base?;
        Some(base + next.saturating_sub(self.monotonic.suspended))
    }

    /// Turns `own`, a reading of this host's clocks, into the corrected time, and reports clock
    /// jumps and pauses. `agents` is the number of cluster members, including this host and any Go
    /// Sidecars.
    pub fn read_corrected_time(&mut self, own: Moment, agents: usize) -> ClockReading {
        self.monotonic.base.get_or_insert(own.monotonic);
        let at = self.monotonic.elapsed_at(own.monotonic);
        let gap = at.saturating_sub(self.monotonic.last);
        self.monotonic.last = self.monotonic.last.max(at);
        let paused = (gap >= PAUSE_THRESHOLD).then_some(gap);
        if paused.is_some() {
            self.samples_ignored_until = at + PAUSE_SETTLE_TIME;
        }
        let zero = own.wall.as_unix_nanos() - duration_to_nanos(at);
        self.recompute_correction(zero, at, agents);

        let cluster = zero.saturating_add(self.correction);
        let reference = *self.zero_at_last_jump.get_or_insert(cluster);
        let moved = cluster.saturating_sub(reference);
        let moved = (moved.abs() >= CLOCK_OFFSET_TOLERANCE_NANOS).then_some(ClockOffset(moved));
        if moved.is_some() {
            self.zero_at_last_jump = Some(cluster);
        }
        let exact = self.median.unwrap_or(cluster);
        let previous_exact = self.last_exact.unwrap_or(exact);
        // Treat the first reading as a backward step too. That makes the caller validate the
        // timestamps of records that were loaded before it.
        let back = self.last_exact.is_none()
            || exact.saturating_add(BACKWARD_STEP_NANOS_MAX) < previous_exact;
        // Keep the higher value after a small backward step. Accepted records then stay valid, and
        // a series of small steps is still detected once their sum is large.
        self.last_exact = Some(if back {
            exact
        } else {
            exact.max(previous_exact)
        });
        let wall = Timestamp::from_unix_nanos(cluster.saturating_add(duration_to_nanos(at)));
        let monotonic = own.monotonic;
        ClockReading {
            now: Moment { wall, monotonic },
            offset_to_cluster: ClockOffset(exact - cluster),
            went_back: back,
            jump: moved,
            paused,
        }
    }

    /// Recomputes the correction of this host's clock from the peers' clocks. `own` is this host's
    /// uncorrected wall-clock time at the zero point of the monotonic clock.
    fn recompute_correction(&mut self, own: Nanos, at: Duration, agents: usize) {
        if self.peers.is_empty() {
            // No peer clocks are known, so keep the last correction. Drop it only if this host's
            // wall clock has jumped since it was last compared with the peers' clocks.
            self.disputed_since = None;
            self.median = None;
            if (own - self.zero_at_last_comparison).abs() >= CLOCK_OFFSET_TOLERANCE_NANOS {
                self.correction = 0;
            }
            return;
        }
        let mut clocks: Vec<Nanos> = self
            .peers
            .values()
            .map(|sample| sample.wall_at_zero)
            .collect();
        let current = own.saturating_add(self.correction);
        let far = |clock: &Nanos| (clock - current).abs() >= CLOCK_OFFSET_TOLERANCE_NANOS;
        let disputed = clocks.iter().any(far) && clocks.len() + 1 < agents.min(CORRECTION_QUORUM);
        if !disputed {
            self.disputed_since = None;
        } else if at < *self.disputed_since.get_or_insert(at) + CLOCK_QUORUM_TIMEOUT {
            return;
        }
        clocks.push(own);
        let median = lower_median(&mut clocks);
        self.zero_at_last_comparison = own;
        self.median = Some(median);
        let off = median - own;
        // Hysteresis: a corrected clock stays corrected until its offset is below half the
        // tolerance.
        let tolerated = match self.correction {
            0 => CLOCK_OFFSET_TOLERANCE_NANOS,
            _ => CLOCK_OFFSET_TOLERANCE_NANOS / 2,
        };
        self.correction = if off.abs() < tolerated { 0 } else { off };
    }
}

/// Returns the median; for an even count, the lower of the two middle values.
fn lower_median(clocks: &mut [Nanos]) -> Nanos {
    let middle = clocks.len().saturating_sub(1) / 2;
    *clocks.select_nth_unstable(middle).1
}

fn duration_to_nanos(duration: Duration) -> Nanos {
    duration.as_nanos().cast_signed()
}

fn whole_seconds(nanos: Nanos) -> i64 {
    i64::try_from(nanos / 1_000_000_000).unwrap_or(if nanos < 0 { i64::MIN } else { i64::MAX })
}

/// Formats a duration, given in seconds, in a unit that suits its size.
pub fn humanize_seconds(seconds: u64) -> String {
    const DURATION_UNITS: [(u64, &str); 4] = [
        (365 * 86_400, "years"),
        (86_400, "days"),
        (3_600, "hours"),
        (60, "minutes"),
    ];
    let fits = DURATION_UNITS.iter().find(|(unit, _)| seconds >= 2 * unit);
    fits.map_or_else(
        || pluralize(seconds, "second"),
        |(unit, word)| format!("{}.{} {word}", seconds / unit, seconds % unit * 10 / unit),
    )
}

/// Builds the problem reported when this host's clock differs from other hosts' clocks.
pub fn clock_skew_problem(summary: String) -> problem::Problem {
    problem::Problem::failed("clock", summary)
        .with_cause(
            "this clock or the other hosts' clocks are not synchronized; \
             agents use the cluster's time",
        )
        .with_remedy("synchronize it with NTP (systemd-timesyncd, or chronyc makestep)")
        .with_command("sudo timedatectl set-ntp true")
}

#[cfg(test)]
mod tests;
