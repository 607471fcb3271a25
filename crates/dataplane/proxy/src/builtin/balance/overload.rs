//! Detects that a route's other endpoints cannot carry the load of those that are avoided.
//!
//! The proxy knows no capacities. It sees an overload as a queue, which raises the typical latency.
//! An avoided endpoint then gets its share back at once, and loses it again gradually, so that the
//! next overload is mild.

use std::time::{Duration, Instant};

use super::{
    rate::late_after,
    standing::{Fault, Standing},
};

/// The endpoints may be overloaded once the typical latency has grown by this factor.
const LATENCY_FACTOR: u32 = 2;
/// The further delay that clients would rather have than an endpoint that fails every call. It
/// falls with the square of the error rate.
const DELAY_WORTH_AN_ERROR: Duration = Duration::from_millis(400);
/// After an overload, an avoided endpoint loses its share over this time.
const YIELD_TIME: Duration = Duration::from_secs(30);
/// The last step of that: the smallest part of its share that it keeps.
const YIELDED_SHARE_MIN: f64 = 1.0 / 16.0;
/// Signs of overload within this time of each other belong to one period.
const PERIOD_GAP_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct OverloadWatch {
    /// The typical latency before any endpoint was avoided; `None` if no call had been answered.
    calm: Option<Duration>,
    latest: Option<Period>,
}

#[derive(Debug, Clone, Copy)]
struct Period {
    began: Instant,
    last_seen: Instant,
    /// The highest typical latency; [`Duration::MAX`] once a client has given up.
    peak: Duration,
}

impl OverloadWatch {
    /// Begins to watch, because an endpoint has become suspect.
    pub(super) fn begin(&mut self, typical: Option<Duration>, now: Instant) {
        // The queue of a recent overload may still be there, and must not pass for normal.
        if (self.latest).is_none_or(|period| now >= period.last_seen + YIELD_TIME) {
            (self.calm, self.latest) = (typical, None);
        }
    }

    /// Looks for an overload after a call to a peer of `suspect`.
    pub(super) fn observe(
        &mut self,
        suspect: &Standing,
        typical: Duration,
        was_abandoned: bool,
        now: Instant,
    ) {
        let calm = *self.calm.get_or_insert(typical);
        let peak = match was_abandoned && typical > calm + calm / 2 {
            true => Duration::MAX,
            false => typical,
        };
        if peak <= self.tolerated(suspect) {
            return;
        }
        let mut period = Period {
            began: now,
            last_seen: now,
            peak,
        };
        match (self.latest).filter(|latest| now < latest.last_seen + PERIOD_GAP_MAX) {
            Some(latest) if now < latest.began + YIELD_TIME => {
                (period.began, period.peak) = (latest.began, latest.peak.max(peak));
            }
            // The suspect has had its share all along, so the service itself has become slower.
            Some(latest) if latest.peak < Duration::MAX => self.calm = Some(typical),
            _ => {}
        }
        self.latest = Some(period);
    }

    /// The part of its share, up to 1, that `suspect` keeps; `None` if its peers can do without it.
    pub(super) fn yielded_share(&self, suspect: &Standing, now: Instant) -> Option<f64> {
        // More errors since then may have made the delay the lesser evil.
        let period = (self.latest).filter(|period| period.peak > self.tolerated(suspect))?;
        let passed = now.saturating_duration_since(period.last_seen);
        Some(1.0 - passed.div_duration_f64(YIELD_TIME)).filter(|share| *share >= YIELDED_SHARE_MIN)
    }

    /// The typical latency up to which clients are better off without `suspect`.
    fn tolerated(&self, suspect: &Standing) -> Duration {
        let calm = self.calm.unwrap_or_default();
        let Some(fault) = suspect.fault().filter(|fault| *fault != Fault::Slowness) else {
            return late_after(calm);
        };
        let errors = suspect.record().rate(fault).recent();
        calm * LATENCY_FACTOR + DELAY_WORTH_AN_ERROR.mul_f64(errors.powi(2))
    }
}
