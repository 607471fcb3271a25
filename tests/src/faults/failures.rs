//! Decides when `sidecar status` has to name a service: after its calls have failed for 15 s. Pure.

use std::time::Duration;

use super::judge::{Outcome, Request};

/// Time after which `status` has to know of failing calls.
const NAMED_AFTER: Duration = Duration::from_secs(15);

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
