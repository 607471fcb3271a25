//! Status of an instance, derived from its check results: rise, fall and flap damping. Pure.
//!
//! `rise` consecutive successes make an instance alive, and `fall` consecutive failures make it
//! unhealthy. Becoming unhealthy is never delayed. Recovery of a flapping instance is delayed by
//! route flap damping (RFC 2439), with one penalty point each time it turns unhealthy: an instance
//! that takes traffic only to fail under it hurts users more than one that stays away for a minute.

use std::time::Duration;

use catalog::Status;
use tokio::time::Instant;

use super::policy::CheckPolicy;

/// Time in which the flap penalty decays to half its value. An instance that turns unhealthy once
/// in each such period stays just at the threshold for damping.
const FLAP_PENALTY_HALF_LIFE: Duration = Duration::from_secs(30);
/// An instance with more penalty points than this is damped. Turning unhealthy three times, 20 s
/// apart, is enough.
const DAMPING_START_PENALTY: f64 = 2.0;
/// Damping ends once the penalty has decayed to this number of points.
const DAMPING_END_PENALTY: f64 = 1.0;
/// Upper limit on an instance's flap penalty. It ensures that damping lasts at most three times
/// [`FLAP_PENALTY_HALF_LIFE`].
const FLAP_PENALTY_MAX: f64 = 8.0;
/// The damping rule, as shown to users.
pub(super) const DAMPING_RULE_TEXT: &str = "each change from alive to unhealthy adds a point, and points halve \
    every 30 s; above 2 points, an instance stays unhealthy until 1 is left, 90 s at most";
/// The state of a damped instance, as shown to users. It holds for a service's last instance too.
pub(super) const HELD_BACK_TEXT: &str = "the instance works again, but is held back for up to 90 s after \
    repeated failures; it gets traffic only as the last instance of its service";

/// The health check results of one instance, and the status derived from them.
#[derive(Debug, Clone)]
pub(super) struct InstanceHealthState {
    /// The current status; `Unknown` until enough results have come in to reach the rise or fall
    /// threshold.
    pub(super) status: Status,
    /// Whether the last check passed; `None` before the first result.
    last: Option<bool>,
    /// Number of consecutive checks, including the latest, that had the same result as the latest.
    pub(super) in_a_row: u64,
    /// Whether the instance is healthy by its check results alone, ignoring flap damping; `None`
    /// until the rise or fall threshold is first reached.
    is_healthy: Option<bool>,
    penalty: f64,
    /// Time at which `penalty` was computed.
    penalty_at: Option<Instant>,
    is_damped: bool,
}

impl InstanceHealthState {
    /// Creates the state of an instance that has no check results yet.
    pub(super) fn new() -> Self {
        Self {
            status: Status::Unknown,
            last: None,
            in_a_row: 0,
            is_healthy: None,
            penalty: 0.0,
            penalty_at: None,
            is_damped: false,
        }
    }

    /// Whether enough results have come in to determine the status.
    pub(super) fn is_status_known(&self) -> bool {
        self.status != Status::Unknown
    }

    /// Whether the check results alone make the instance unhealthy, whatever its flap damping.
    pub(super) fn is_failing(&self) -> bool {
        self.is_healthy == Some(false)
    }

    /// Whether the check results alone make the instance healthy, whatever its flap damping.
    pub(super) fn is_passing(&self) -> bool {
        self.is_healthy == Some(true)
    }

    pub(super) fn has_flap_penalty(&self) -> bool {
        self.penalty > 0.0
    }

    /// Resets the count of consecutive results. Call this when the check changes. The instance
    /// keeps its status until the new check's results reach a threshold.
    pub(super) fn reset_streak(&mut self) {
        (self.last, self.in_a_row) = (None, 0);
    }

    /// Resets the flap penalty, so that the instance is not damped the next time it turns
    /// unhealthy.
    pub(super) fn clear_flap_penalty(&mut self) {
        self.penalty = 0.0;
    }

    /// Records the result of one check. Returns whether the instance's status changed.
    pub(super) fn record_result(
        &mut self,
        healthy: bool,
        policy: &CheckPolicy,
        now: Instant,
    ) -> bool {
        self.in_a_row = if self.last == Some(healthy) {
            self.in_a_row.saturating_add(1)
        } else {
            1
        };
        self.last = Some(healthy);
        let wanted = if healthy { policy.rise } else { policy.fall };
        if self.in_a_row >= wanted.into() {
            if self.is_passing() && !healthy {
                self.add_flap_penalty(now);
            }
            self.is_healthy = Some(healthy);
        }
        self.recompute_health_status(now)
    }

    /// Recomputes the status, ending flap damping if it has expired. Returns whether the status
    /// changed.
    pub(super) fn recompute_health_status(&mut self, now: Instant) -> bool {
        self.is_damped = self.damping_ends_at().is_some_and(|release| release > now);
        let status = match self.is_healthy {
            None => self.status,
            Some(true) if !self.is_damped => Status::Alive,
            Some(_) => Status::Unhealthy,
        };
        std::mem::replace(&mut self.status, status) != status
    }

    /// Returns when damping ends for an instance that passes its checks; `None` if it is failing or
    /// not damped.
    pub(super) fn damped_until(&self) -> Option<Instant> {
        let is_held = self.is_passing() && self.status != Status::Alive;
        self.damping_ends_at().filter(|_| is_held)
    }

    fn add_flap_penalty(&mut self, now: Instant) {
        let age = self.penalty_at.map_or(Duration::ZERO, |then| now - then);
        let left = self.penalty * (-age.div_duration_f64(FLAP_PENALTY_HALF_LIFE)).exp2();
        self.penalty = (left + 1.0).min(FLAP_PENALTY_MAX);
        self.penalty_at = Some(now);
        self.is_damped |= self.penalty > DAMPING_START_PENALTY;
    }

    /// Returns when the penalty will have decayed enough for damping to end; `None` if the instance
    /// is not damped.
    fn damping_ends_at(&self) -> Option<Instant> {
        let half_lives = (self.penalty / DAMPING_END_PENALTY).log2().max(0.0);
        let penalty_at = self.penalty_at.filter(|_| self.is_damped)?;
        Some(penalty_at + FLAP_PENALTY_HALF_LIFE.mul_f64(half_lives))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(rise: u32, fall: u32) -> CheckPolicy {
        CheckPolicy {
            interval: Duration::from_secs(3),
            timeout: Duration::from_secs(3),
            rise,
            fall,
        }
    }

    /// Status after each of the results `+` and `-`, one every `step`: `A`, `U` or `?`.
    fn play(
        policy: CheckPolicy,
        step: Duration,
        results: &str,
    ) -> (String, InstanceHealthState, Instant) {
        let mut state = InstanceHealthState::new();
        let mut now = Instant::now();
        let mut statuses = String::new();
        for result in results.chars() {
            now += step;
            let before = state.status;
            let news = state.record_result(result == '+', &policy, now);
            assert_eq!(news, before != state.status);
            statuses.push(match state.status {
                Status::Alive => 'A',
                Status::Unhealthy => 'U',
                _ => '?',
            });
        }
        (statuses, state, now)
    }

    #[test]
    fn status_changes_after_rise_or_fall_results() {
        let slowly = Duration::from_secs(60);
        for (rise, fall, results, statuses) in [
            (1, 1, "+-+-", "AUAU"),
            (1, 1, "-+", "UA"),
            (2, 1, "++-+++", "?AUUAA"),
            (1, 3, "+--+---+", "AAAAAAUA"),
            (3, 2, "++-+++-+--+", "?????AAAAUU"),
            (2, 2, "+-+-+-", "??????"),
            (2, 3, "---++", "??UUA"),
        ] {
            let (actual, ..) = play(policy(rise, fall), slowly, results);
            assert_eq!(actual, statuses, "rise {rise}, fall {fall}, {results}");
        }
    }

    #[test]
    fn rare_failures_are_not_damped() {
        let (statuses, ..) = play(policy(1, 1), Duration::from_secs(16), &"+-".repeat(200));
        assert_eq!(statuses, "AU".repeat(200));
    }

    #[test]
    fn third_quick_failure_delays_the_recovery() {
        let (statuses, state, now) = play(policy(1, 1), Duration::from_secs(3), "+-+-+-++");
        assert_eq!(statuses, "AUAUAUUU");
        // 1, then 1 + 2^-0.2, then 1 + 2^-0.2 + 2^-0.4 points at the third fall, 6 s ago.
        let penalty: f64 = 1.0 + 2.0_f64.powf(-0.2) + 2.0_f64.powf(-0.4);
        let until = now - Duration::from_secs(6) + FLAP_PENALTY_HALF_LIFE.mul_f64(penalty.log2());
        let actual = state.damped_until().unwrap();
        assert!(actual.max(until) - actual.min(until) < Duration::from_millis(1));
    }

    #[test]
    fn damping_ends_exactly_at_its_deadline() {
        let (_, mut state, _) = play(policy(1, 1), Duration::from_secs(3), "+-+-+-+");
        let until = state.damped_until().unwrap();
        assert!(!state.recompute_health_status(until - Duration::from_millis(1)));
        assert!(state.recompute_health_status(until));
        assert_eq!((state.status, state.damped_until()), (Status::Alive, None));
        // Damping never delays a fall.
        assert!(state.record_result(false, &policy(1, 1), until));
        assert_eq!(state.status, Status::Unhealthy);
    }

    #[test]
    fn failing_instance_is_not_marked_as_damped() {
        let (statuses, mut state, now) = play(policy(1, 1), Duration::from_secs(3), "+-+-+--");
        assert_eq!((statuses.as_str(), state.damped_until()), ("AUAUAUU", None));
        let later = now + Duration::from_secs(600);
        assert!(!state.recompute_health_status(later));
        assert!(state.record_result(true, &policy(1, 1), later));
        assert_eq!(state.status, Status::Alive);
    }

    #[test]
    fn damping_lasts_at_most_ninety_seconds() {
        let (statuses, state, now) =
            play(policy(1, 1), Duration::from_millis(10), &"+-".repeat(500));
        assert_eq!(statuses[..6], *"AUAUAU");
        assert!(!statuses[6..].contains('A'));
        let mut state = state;
        state.record_result(true, &policy(1, 1), now);
        let delay = state.damped_until().unwrap() - now;
        assert!(delay > Duration::from_secs(89) && delay <= Duration::from_secs(90));
    }

    #[test]
    fn restart_resets_the_count() {
        let (_, mut state, now) = play(policy(1, 2), Duration::from_secs(3), "+-");
        state.reset_streak();
        assert!(!state.record_result(false, &policy(1, 2), now));
        assert!(state.record_result(false, &policy(1, 2), now));
    }
}
