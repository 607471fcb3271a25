//! Suspicion timeout: the time that a suspect has to refute. It starts long and shrinks with every
//! further accuser, following "Lifeguard" (Dadgar, Phillips, Currey) and `suspicion.go` of
//! hashicorp/memberlist.
//!
//! If only the agent was killed, its host refuses TCP connections, and the full timeout applies,
//! leaving time for a restart. A host that stays *silent*, responding to no connection attempt for
//! another 1.9 s, is declared dead as soon as four members have accused it, or all others in a
//! smaller cluster. This shortcut is skipped if more than a tenth of the members are silent at
//! once: then the network has failed, and the hosts will be back.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Minimum suspicion timeout for an unresponsive host, in probe intervals. It must exceed one
/// interval, so that other members can probe the host and confirm the suspicion.
///
/// The first probe of a failed host starts within one interval and fails after another. Together
/// with this timeout, all members therefore learn of the death within four intervals.
const SILENT_SUSPICION_INTERVALS: f64 = 1.9;

/// The range of a suspicion's timeout, and the numbers of confirmations that shorten it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SuspicionTimeouts {
    /// Minimum timeout for a host that does not respond to TCP connection attempts.
    pub(super) silent: Duration,
    pub(super) min: Duration,
    pub(super) max: Duration,
    /// Number of confirmations that reduces the timeout to `min`.
    pub(super) confirmations_max: u32,
    /// Number of confirmations that reduces an unresponsive host's timeout to `silent`.
    /// Confirmations are required so that a node that is itself cut off cannot declare healthy
    /// members dead early.
    pub(super) early_death_confirmations: u32,
}

impl SuspicionTimeouts {
    /// Returns the timeouts for a table of `members` entries.
    pub(super) fn new(mult: u32, max_mult: u32, members: usize, probe_interval: Duration) -> Self {
        let scale = (members.max(1) as f64).log10().max(1.0);
        // Go memberlist truncates the scale to thousandths. Do so too, so that Go and Rust members
        // of one cluster use equal timeouts.
        let thousandths = (1000.0 * scale) as u32;
        let min = probe_interval
            .saturating_mul(mult)
            .saturating_mul(thousandths)
            / 1000;
        let confirmations_max = mult.saturating_sub(2);
        // If there are too few other members to confirm a suspicion, do not wait for confirmations.
        let enough = members.saturating_sub(2) >= confirmations_max as usize;
        Self {
            silent: probe_interval.mul_f64(SILENT_SUSPICION_INTERVALS).min(min),
            min,
            max: min.saturating_mul(max_mult),
            confirmations_max: if enough { confirmations_max } else { 0 },
            early_death_confirmations: confirmations_max,
        }
    }

    /// Caps `early_death_confirmations` at the number of members that can confirm: the `live`
    /// members other than the suspect and its first accuser.
    pub(super) fn cap_confirmations(self, live: impl Iterator) -> Self {
        let witnesses = live
            .skip(2)
            .take(self.early_death_confirmations as usize)
            .count() as u32;
        Self {
            early_death_confirmations: witnesses,
            ..self
        }
    }

    /// Returns the total timeout of a suspicion that has this many `confirmations`. The timeout
    /// reaches its minimum at `confirmations_max`.
    fn timeout_after(self, confirmations: u32) -> Duration {
        if self.confirmations_max == 0 {
            return self.min;
        }
        let share = f64::from(confirmations + 1).ln() / f64::from(self.confirmations_max + 1).ln();
        let seconds =
            self.max.as_secs_f64() - share * (self.max.as_secs_f64() - self.min.as_secs_f64());
        let millis = (1000.0 * seconds).floor().max(0.0) as u64;
        Duration::from_millis(millis).max(self.min)
    }
}

/// Result of this node's TCP connection attempts to a suspect's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostReachability {
    Untested,
    /// The host has not responded to any TCP connection attempt. `since` is the end of the failed
    /// probe round that found this, and `seq_no` is that round's sequence number. Further TCP pings
    /// to the host reuse the number.
    Silent {
        since: Instant,
        seq_no: u32,
    },
    /// The host counts as up, either because it has responded once or because so many hosts are
    /// unresponsive that the network is to blame. The state is final: if the host later fails to
    /// respond, that may be packet loss.
    Running,
}

/// The timeout and the accusers of a suspect member.
#[derive(Debug)]
pub(super) struct Suspicion {
    timeouts: SuspicionTimeouts,
    started: Instant,
    deadline: Instant,
    /// The member that raised the suspicion, and those that have confirmed it. No more are added
    /// once there are enough confirmations.
    accusers: BTreeSet<String>,
    confirmations: u32,
    host: HostReachability,
    /// Shortened deadline, set once the host is unresponsive and enough members have confirmed the
    /// suspicion.
    early_deadline: Option<Instant>,
}

impl Suspicion {
    pub(super) fn new(timeouts: SuspicionTimeouts, accuser: &str, now: Instant) -> Self {
        let wait = if timeouts.confirmations_max == 0 {
            timeouts.min
        } else {
            timeouts.max
        };
        Self {
            timeouts,
            started: now,
            deadline: now + wait,
            accusers: BTreeSet::from([accuser.to_owned()]),
            confirmations: 0,
            host: HostReachability::Untested,
            early_deadline: None,
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        let early_deadline = self.early_deadline.unwrap_or(self.deadline);
        early_deadline.min(self.deadline)
    }

    /// Records that a local probe found the host unresponsive: it did not even refuse the TCP
    /// connection, as it would if only its agent had exited.
    pub(super) fn mark_unresponsive(&mut self, now: Instant, seq_no: u32) {
        if self.host == HostReachability::Untested {
            self.host = HostReachability::Silent { since: now, seq_no };
            self.update_early_deadline(now);
        }
    }

    /// Returns the sequence number for further TCP pings while an unresponsive host still has time
    /// to respond; otherwise `None`.
    pub(super) fn pending_tcp_ping_seq_no(&self, now: Instant) -> Option<u32> {
        match self.host {
            HostReachability::Silent { since, seq_no } if now < since + self.timeouts.silent => {
                Some(seq_no)
            }
            _ => None,
        }
    }

    fn update_early_deadline(&mut self, now: Instant) {
        if let HostReachability::Silent { since, .. } = self.host
            && self.confirmations >= self.timeouts.early_death_confirmations
            && self.early_deadline.is_none()
        {
            self.early_deadline = Some(now.max(since + self.timeouts.silent));
        }
    }

    /// Whether the suspicion has ended before its regular deadline.
    pub(super) fn has_expired_early(&self, now: Instant) -> bool {
        now < self.deadline
    }

    /// Records that the host is up, so the suspect has until the regular deadline.
    pub(super) fn mark_reachable(&mut self) {
        self.host = HostReachability::Running;
        self.early_deadline = None;
    }

    /// Whether enough other members have confirmed the suspicion to reduce its timeout to the
    /// minimum.
    pub(super) fn has_enough_confirmations(&self) -> bool {
        self.confirmations >= self.timeouts.confirmations_max
    }

    /// Counts `accuser` as a confirmation and shortens the timeout. Returns `false` for a known
    /// accuser, or if there are enough confirmations already; the message then need not be
    /// gossiped.
    ///
    /// The new deadline is never before `now`, because an overdue timer would look like a stall of
    /// this process.
    pub(super) fn add_confirmation(&mut self, accuser: &str, now: Instant) -> bool {
        if !self.is_new_accuser(accuser) {
            return false;
        }
        self.accusers.insert(accuser.to_owned());
        self.confirmations += 1;
        let shorter = self.started + self.timeouts.timeout_after(self.confirmations);
        self.deadline = shorter.max(now).min(self.deadline);
        self.update_early_deadline(now);
        true
    }

    /// Whether `accuser` would count as a confirmation: it is new, and more confirmations are
    /// needed.
    pub(super) fn is_new_accuser(&self, accuser: &str) -> bool {
        let wanted = self
            .timeouts
            .confirmations_max
            .max(self.timeouts.early_death_confirmations);
        self.confirmations < wanted && !self.accusers.contains(accuser)
    }

    /// Extends the timeout after a pause of this process, in which it could not receive a
    /// refutation.
    pub(super) fn postpone(&mut self, by: Duration) {
        self.started += by;
        self.deadline += by;
        self.early_deadline = self.early_deadline.map(|at| at + by);
        if let HostReachability::Silent { since, .. } = &mut self.host {
            *since += by;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SILENT: Duration = Duration::from_millis(1900);

    fn seconds(values: &[f64]) -> Vec<u64> {
        values.iter().map(|s| (s * 1000.0).round() as u64).collect()
    }

    #[test]
    fn suspicion_timeouts_match_both_go_versions() {
        // members, (min, max, confirmations) with multiplier 5, then with 4; seconds.
        let rows = [
            (1, (5, 30, 0), (4, 24, 0)),
            (3, (5, 30, 0), (4, 24, 0)),
            (4, (5, 30, 0), (4, 24, 2)),
            (5, (5, 30, 3), (4, 24, 2)),
            (10, (5, 30, 3), (4, 24, 2)),
            (100, (10, 60, 3), (8, 48, 2)),
            (1000, (15, 90, 3), (12, 72, 2)),
        ];
        for (members, fork, hashicorp) in rows {
            for (mult, (min, max, confirmations_max)) in [(5, fork), (4, hashicorp)] {
                let expected = SuspicionTimeouts {
                    silent: SILENT,
                    min: SECOND * min,
                    max: SECOND * max,
                    confirmations_max,
                    early_death_confirmations: mult - 2,
                };
                assert_eq!(
                    SuspicionTimeouts::new(mult, 6, members, SECOND),
                    expected,
                    "{members} × {mult}"
                );
            }
        }
    }

    #[test]
    fn each_confirmation_shortens_the_timeout() {
        let timeouts = |min: u64, max: u64, confirmations_max| SuspicionTimeouts {
            silent: SECOND,
            min: SECOND * min as u32,
            max: SECOND * max as u32,
            confirmations_max,
            early_death_confirmations: confirmations_max,
        };
        let rows = [
            (timeouts(2, 30, 3), seconds(&[30.0, 16.0, 7.810, 2.0])),
            (timeouts(5, 30, 3), seconds(&[30.0, 17.5, 10.187, 5.0])),
            (timeouts(4, 24, 2), seconds(&[24.0, 11.381, 4.0])),
        ];
        for (timeouts, expected) in rows {
            let totals: Vec<u64> = (0..=timeouts.confirmations_max)
                .map(|count| timeouts.timeout_after(count).as_millis() as u64)
                .collect();
            assert_eq!(totals, expected);
        }
    }

    #[test]
    fn only_new_accusers_count_up_to_the_limit() {
        let now = Instant::now();
        let mut suspicion = Suspicion::new(SuspicionTimeouts::new(5, 6, 10, SECOND), "a", now);
        assert_eq!(suspicion.deadline(), now + SECOND * 30);
        assert!(
            !suspicion.add_confirmation("a", now),
            "the first accuser does not confirm itself"
        );
        assert!(suspicion.add_confirmation("b", now));
        assert!(!suspicion.add_confirmation("b", now));
        assert_eq!(suspicion.deadline(), now + Duration::from_millis(17_500));
        assert!(suspicion.add_confirmation("c", now));
        assert!(suspicion.add_confirmation("d", now));
        assert_eq!(suspicion.deadline(), now + SECOND * 5);
        assert!(!suspicion.add_confirmation("e", now), "three are enough");
        assert_eq!(suspicion.deadline(), now + SECOND * 5);
    }

    #[test]
    fn late_confirmation_never_extends_a_suspicion() {
        let start = Instant::now();
        let mut suspicion = Suspicion::new(SuspicionTimeouts::new(5, 6, 10, SECOND), "a", start);
        let late = start + SECOND * 20;
        assert!(suspicion.add_confirmation("b", late));
        assert_eq!(suspicion.deadline(), late, "17.5 s are over");
        assert!(suspicion.add_confirmation("c", late + SECOND * 20));
        assert_eq!(suspicion.deadline(), late, "it was over before");
    }

    #[test]
    fn silent_host_with_enough_accusers_has_a_short_timeout() {
        let now = Instant::now();
        let mut suspicion = Suspicion::new(SuspicionTimeouts::new(5, 6, 30, SECOND), "a", now);
        suspicion.mark_unresponsive(now, 1);
        assert!(suspicion.add_confirmation("b", now) && suspicion.add_confirmation("c", now));
        assert!(suspicion.deadline() > now + SECOND * 7, "two are too few");
        assert!(suspicion.add_confirmation("d", now));
        assert_eq!(suspicion.deadline(), now + SILENT);
        assert!(suspicion.has_expired_early(now + SECOND * 3));
        suspicion.mark_reachable();
        suspicion.mark_unresponsive(now, 2);
        assert_eq!(suspicion.deadline(), now + Duration::from_millis(7385));
    }

    #[test]
    fn silent_host_of_a_small_cluster_needs_all_live_members_as_accusers() {
        let now = Instant::now();
        // The table of five has dead members.
        for (members, live) in [(2, 2), (3, 3), (4, 4), (5, 3)] {
            let timeouts = SuspicionTimeouts::new(5, 6, members, SECOND).cap_confirmations(0..live);
            let mut suspicion = Suspicion::new(timeouts, "a", now);
            suspicion.mark_unresponsive(now, 1);
            for accuser in &["b", "c"][..live - 2] {
                assert!(suspicion.deadline() >= now + SECOND * 5, "{live}");
                assert!(suspicion.add_confirmation(accuser, now));
            }
            assert_eq!(suspicion.deadline(), now + SILENT, "{live}");
        }
    }

    #[test]
    fn tiny_cluster_uses_the_shortest_timeout() {
        let now = Instant::now();
        let timeouts = SuspicionTimeouts::new(5, 6, 3, SECOND).cap_confirmations(0..3);
        let mut suspicion = Suspicion::new(timeouts, "a", now);
        assert_eq!(suspicion.deadline(), now + SECOND * 5);
        assert!(suspicion.add_confirmation("b", now) && !suspicion.add_confirmation("c", now));
        assert_eq!(suspicion.deadline(), now + SECOND * 5);
    }
}
