//! Running statistics of calls, in constant space and time.

use std::time::Duration;

/// Fixed-point 100%. Floats would decay into subnormal numbers, which processors handle slowly.
const WHOLE: u32 = 1 << 24;
/// Each call has this inverse weight in the recent rate, and in the usual rate.
pub(super) const RECENT_CALLS: u32 = 16;
const USUAL_CALLS: u32 = 128;
/// A record begins as if it had this many good calls, so that its first call does not define it.
const ASSUMED_GOOD_CALLS: u32 = 4;
/// No endpoint is assumed to be better than this. So a few bad calls are never proof.
const RATE_MIN: f64 = 0.01;

/// The share of an endpoint's calls that were bad in one way, such as failed or late.
///
/// It averages over calls and not over time, so a fault costs the same few calls at any load.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rate {
    recent: u32,
    usual: u32,
    /// Number of calls so far, up to [`USUAL_CALLS`].
    calls: u32,
}

/// How much worse one endpoint's rate is than another's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    None,
    Slight,
    Marked,
    /// Chance gives this less than once in a million. Four errors in a row reach it, beside an
    /// endpoint that has had none in a hundred calls.
    Clear,
}

impl Rate {
    pub(super) fn add(&mut self, is_bad: bool) {
        // The usual case: both averages are as low as their rounding lets them get.
        if !is_bad && self.calls == USUAL_CALLS && self.usual <= USUAL_CALLS + ASSUMED_GOOD_CALLS {
            return;
        }
        self.calls = USUAL_CALLS.min(self.calls + 1);
        let average = |rate: u32, calls: u32| match is_bad {
            true => rate + (WHOLE - rate) / calls,
            false => rate - rate / calls,
        };
        self.recent = average(self.recent, RECENT_CALLS);
        self.usual = average(self.usual, self.calls + ASSUMED_GOOD_CALLS);
    }

    /// Forgets half of the recent bad calls.
    pub(super) fn halve(&mut self) {
        self.recent /= 2;
    }

    /// The rate of the last few dozen calls, from 0 to 1.
    pub(super) fn recent(self) -> f64 {
        f64::from(self.recent) / f64::from(WHOLE)
    }

    /// The rate of the last few hundred calls, from 0 to 1.
    pub(super) fn usual(self) -> f64 {
        f64::from(self.usual) / f64::from(WHOLE)
    }

    /// The rate to expect from this endpoint. A rise counts at once, and a fall only gradually, so
    /// that neither a fault of all endpoints nor a lucky streak looks like a difference.
    pub(super) fn expected(self) -> f64 {
        RATE_MIN.max(self.recent()).max(self.usual())
    }

    /// The highest rate that so few calls could have hidden.
    pub(super) fn uncertainty(self) -> f64 {
        1.0 / f64::from(self.calls + 1)
    }

    /// Compares the recent rate with an `expected` one, by a likelihood-ratio test.
    pub(super) fn gap_to(self, expected: f64) -> Gap {
        let seen = self.recent();
        if seen <= expected {
            return Gap::None;
        }
        // `seen` is below 1, because `add` rounds down.
        let divergence =
            seen * (seen / expected).ln() + (1.0 - seen) * ((1.0 - seen) / (1.0 - expected)).ln();
        // The moving average is as precise as a plain one of this many calls.
        match f64::from(2 * RECENT_CALLS - 1) * divergence {
            14.0.. => Gap::Clear,
            7.0.. => Gap::Marked,
            1.0.. => Gap::Slight,
            _ => Gap::None,
        }
    }
}

/// The time within which about a third of a service's calls are answered. Long polls and exports
/// hardly move it, while a queue, which delays every call, does so within a few calls.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TypicalLatency {
    /// 0 until the first answer.
    micros: u64,
    /// The highest value of `micros` in the last few hundred calls.
    high_micros: u64,
}

/// How a call's latency compares with the typical one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pace {
    /// Under half of it.
    Quick,
    /// Under the typical latency.
    Prompt,
    Longer,
    /// Over [`late_after`].
    Late,
    /// No call of the service has been answered yet.
    Unknown,
}

/// The time after which an answer is late: two and a half times the `typical` one.
pub(super) fn late_after(typical: Duration) -> Duration {
    typical * 5 / 2
}

impl TypicalLatency {
    /// Shorter times count as this one, since a busy machine alone delays a response so long.
    const FLOOR_MICROS: u64 = 20_000;

    pub(super) fn pace(self, latency: Duration) -> Pace {
        match Self::to_micros(latency) {
            _ if self.micros == 0 => Pace::Unknown,
            micros if micros < self.micros / 2 => Pace::Quick,
            micros if micros < self.micros => Pace::Prompt,
            _ if latency <= late_after(Duration::from_micros(self.micros)) => Pace::Longer,
            _ => Pace::Late,
        }
    }

    fn to_micros(latency: Duration) -> u64 {
        latency.as_secs() * 1_000_000 + u64::from(latency.subsec_micros())
    }

    pub(super) fn add(&mut self, latency: Duration) {
        let (sample, old) = (
            Self::to_micros(latency).max(Self::FLOOR_MICROS),
            self.micros,
        );
        // One step down undoes two steps up, so it settles where a third of the samples are lower.
        self.micros = match old {
            0 => sample,
            _ => sample.clamp(old / 25 * 16, old + old / 4),
        };
        self.high_micros = self.micros.max(self.high_micros - self.high_micros / 256);
    }

    /// The upper end of its recent range, which is wide if the calls differ much.
    pub(super) fn high(self) -> Option<Duration> {
        (self.micros > 0).then(|| Duration::from_micros(self.high_micros))
    }

    /// `None` if no call has been answered yet.
    pub(super) fn get(self) -> Option<Duration> {
        (self.micros > 0).then(|| Duration::from_micros(self.micros))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(calls: impl IntoIterator<Item = bool>) -> Rate {
        let mut rate = Rate::default();
        calls.into_iter().for_each(|is_bad| rate.add(is_bad));
        rate
    }

    #[test]
    fn errors_that_make_a_clear_gap_depend_on_the_other_endpoint() {
        let errors_needed = |other: Rate| {
            (1..2000).find(|&count| rate(vec![true; count]).gap_to(other.expected()) == Gap::Clear)
        };
        assert_eq!(errors_needed(rate([false; 500])), Some(4));
        assert_eq!(
            errors_needed(rate((1..500).map(|at| at % 5 == 0))),
            Some(16)
        );
        assert_eq!(errors_needed(rate([true; 500])), None);
    }

    #[test]
    fn typical_latency_ignores_long_polls_and_follows_a_queue() {
        let mut typical = TypicalLatency::default();
        assert_eq!(typical.get(), None);
        let mut after = |millis| {
            typical.add(Duration::from_millis(millis));
            typical.get().unwrap().as_millis()
        };
        for _ in 0..100 {
            assert_eq!([100, 30_000, 30_000].map(&mut after), [100, 125, 156]);
        }
        assert_eq!([400; 5].map(after)[4], 400);
    }
}
