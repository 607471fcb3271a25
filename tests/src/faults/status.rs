//! The judge of `sidecar status`: it names a service whose calls have failed for 15 s, and nothing in a healthy cluster. Pure.

use std::time::Duration;

use serde::Deserialize;

use super::judge::{Outcome, Request};

/// Time after which `status` has to know of failing calls.
const NAMED_AFTER: Duration = Duration::from_secs(15);
/// A true warning after each change of the key: the test leaves the first line in the settings.
const RETIRED_LINE: &str = "the line in SIDECAR_JOIN is no longer valid";

/// The output of `status --json`.
#[derive(Debug, Deserialize)]
pub(super) struct Status {
    problems: Vec<Line>,
    hints: Vec<Line>,
}

#[derive(Debug, Deserialize)]
struct Line {
    step: String,
    what: String,
    cause: Option<String>,
}

impl Status {
    pub(super) fn names_outage_of(&self, service: &str) -> bool {
        let lines = ["down", "failing"].map(|state| format!("{service} is {state}"));
        self.problems.iter().any(|line| lines.contains(&line.what))
    }

    /// Whether it says that hosts have not answered in time, as on a busy machine.
    pub(super) fn admits_gap(&self) -> bool {
        self.hints.iter().any(|line| line.step == "traffic")
    }

    pub(super) fn judge_quiet(&self) -> Result<(), String> {
        let problem = self
            .problems
            .iter()
            .find(|line| !line.what.ends_with(RETIRED_LINE));
        problem.map_or(Ok(()), |line| {
            Err(format!("{}: {:?}", line.what, line.cause))
        })
    }
}

/// The failures of a service's requests since its last answer, by the times at which clients saw them.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Failures {
    first: Option<Duration>,
    latest: Duration,
}

impl Failures {
    pub(super) fn add(&mut self, request: &Request) {
        self.latest = request.ended;
        self.first = match request.outcome {
            Outcome::Answered(_) => None,
            _ => self.first.or(Some(request.ended)),
        };
    }

    pub(super) fn must_be_named(self) -> bool {
        self.first
            .is_some_and(|first| self.latest >= first + NAMED_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::judge::Flow, *};

    #[test]
    fn answer_begins_the_15_seconds_anew() {
        let mut failures = Failures::default();
        for (second, fails, expected) in [
            (0, true, false),
            (9, false, false),
            (15, true, false),
            (30, true, true),
        ] {
            let outcome = if fails {
                Outcome::TimedOut
            } else {
                Outcome::Answered(String::new())
            };
            let (flow, ended) = (Flow::all().next().unwrap(), Duration::from_secs(second));
            failures.add(&Request {
                flow,
                earlier: None,
                session: None,
                sent: ended,
                ended,
                outcome,
            });
            assert_eq!(failures.must_be_named(), expected, "{second}");
        }
    }
}
