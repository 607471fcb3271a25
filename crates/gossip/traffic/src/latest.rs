//! How a host's latest calls to a service have fared. No I/O.
//!
//! A sum over a window and over all hosts hides two things: an outage of one host among busy ones,
//! and whether the errors have ended. Hung clients also make far fewer calls than served ones.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The time that counts as now.
const LATEST_WINDOW: Duration = Duration::from_secs(10);
/// How far back the errors of slow clients add up to an outage.
pub(crate) const OUTAGE_WINDOW: Duration = Duration::from_secs(60);
/// Number of errors that make an outage, if they are at least half of the calls since the first.
const OUTAGE_ERRORS_MIN: u64 = 3;

/// A host's calls to one service in the last 10 s. Sent between agents, so keys may be added but
/// never changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LatestCalls {
    /// The calls whose errors a data plane can see.
    pub(crate) total: u64,
    pub(crate) errors: u64,
    /// Whether most calls of this host fail.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) outage: bool,
}

/// Calls of one stretch of time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stretch {
    /// Time from its end until now.
    pub(crate) age: Duration,
    pub(crate) length: Duration,
    pub(crate) total: u64,
    pub(crate) errors: u64,
}

impl LatestCalls {
    /// Evaluates the stretches of the last [`OUTAGE_WINDOW`], newest first.
    pub(crate) fn from_stretches(stretches: &[Stretch]) -> Self {
        let mostly_fail = |calls: Self| calls.errors > 0 && calls.errors * 2 >= calls.total;
        let (mut latest, mut sum, mut has_streak) = (Self::default(), Self::default(), false);
        for stretch in stretches {
            sum.total += stretch.total;
            sum.errors += stretch.errors;
            if stretch.age.is_zero() || stretch.age + stretch.length / 2 < LATEST_WINDOW {
                latest = sum;
            } else {
                has_streak |= sum.errors >= OUTAGE_ERRORS_MIN && mostly_fail(sum);
            }
        }
        // A single error is no outage, however few the calls are.
        let fails_now = mostly_fail(latest) && sum.errors > 1;
        latest.outage = fails_now || (has_streak && latest.total == 0);
        latest
    }

    pub(crate) fn all_succeed(self) -> bool {
        self.total > 0 && self.errors == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_needs_repeated_errors_and_ends_with_successful_calls() {
        // Calls and errors of each 10 s, newest first.
        for (calls, is_outage) in [
            (&[(1, 1), (1, 1), (9000, 0)][..], true),
            (&[(0, 0), (1, 1), (1, 1), (0, 0), (1, 1), (9000, 0)], true),
            (&[(1, 1), (9000, 0)], false),
            (&[(0, 0), (2, 2)], false),
            (&[(100, 10), (100, 10)], false),
            (&[(5, 0), (9000, 9000)], false),
        ] {
            let stretches = (0..).zip(calls).map(|(number, &(total, errors))| Stretch {
                age: LATEST_WINDOW * number,
                length: LATEST_WINDOW,
                total,
                errors,
            });
            let latest = LatestCalls::from_stretches(&Vec::from_iter(stretches));
            assert_eq!(latest.outage, is_outage, "{calls:?}");
        }
    }
}
