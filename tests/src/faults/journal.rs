//! The record of a run: steps of events, conditions, verdicts, and the text of a failure. Pure.

use std::{collections::BTreeMap, time::Duration};

use super::judge::{Condition, Request, Span, Verdict, judge};

/// Violations that a report lists.
const VIOLATIONS_SHOWN_MAX: usize = 30;
/// Steps that it lists before the first violation, and after it. A round has about as many.
const STEPS_SHOWN_MAX: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Journal {
    steps: Vec<(Duration, String)>,
    spans: Vec<Span>,
    violations: Vec<(Duration, String)>,
    pub(super) verdicts: BTreeMap<Verdict, usize>,
    /// Number of the store's writes that were judged.
    pub(super) writes: usize,
}

impl Journal {
    pub(super) fn step(&mut self, at: Duration, text: String) {
        self.steps.push((at, text));
    }

    pub(super) fn begin(&mut self, from: Duration, condition: Condition) {
        self.span(from, Duration::MAX, condition);
    }

    /// Adds a condition that is known only afterwards.
    pub(super) fn span(&mut self, from: Duration, to: Duration, condition: Condition) {
        self.spans.push(Span {
            condition,
            from,
            to,
        });
    }

    /// Ends a condition, if it holds.
    pub(super) fn end(&mut self, at: Duration, condition: &Condition) {
        for span in &mut self.spans {
            if span.condition == *condition {
                span.to = span.to.min(at);
            }
        }
    }

    /// Whether a condition has held at any moment since this time.
    pub(super) fn has_held_since(&self, since: Duration, condition: &Condition) -> bool {
        let mut spans = self.spans.iter();
        spans.any(|span| span.condition == *condition && since <= span.to)
    }

    pub(super) fn violation(&mut self, at: Duration, text: String) {
        self.violations.push((at, text));
    }

    pub(super) fn has_violations(&self) -> bool {
        !self.violations.is_empty()
    }

    /// Judges a request. The conditions of its time have to be known.
    pub(super) fn request(&mut self, request: &Request) {
        let verdict = judge(request, &self.spans);
        *self.verdicts.entry(verdict).or_default() += 1;
        if verdict.is_violation() {
            let (flow, outcome) = (request.flow, &request.outcome);
            let took = request.ended.saturating_sub(request.sent);
            let earlier = request.earlier.as_ref().map_or_else(String::new, |answer| {
                format!(
                    ", last answered by {} at {}",
                    answer.instance,
                    clock(answer.sent)
                )
            });
            let text = format!("{verdict:?}: {flow}: {outcome:?} after {took:.0?}{earlier}");
            self.violation(request.sent, text);
        }
    }

    /// The first violation, and then the first violations among the steps around them.
    pub(super) fn report(&self) -> String {
        let marked = |(at, text): &(Duration, String), mark| (*at, format!("{mark} {text}"));
        let mut lines = Vec::from_iter(self.violations.iter().map(|line| marked(line, "✗")));
        lines.sort();
        lines.truncate(VIOLATIONS_SHOWN_MAX);
        let Some(first) = lines.first().cloned() else {
            return String::new();
        };
        let earlier = self.steps.iter().filter(|(at, _)| *at < first.0).count();
        let steps = self.steps.iter().take(earlier + STEPS_SHOWN_MAX);
        let steps = steps.skip(earlier.saturating_sub(STEPS_SHOWN_MAX));
        lines.extend(steps.map(|line| marked(line, " ")));
        lines.sort_by_key(|(at, _)| *at);
        let print = |(at, text): (Duration, String)| format!("{} {text}\n", clock(at));
        let (count, lines) = (self.violations.len(), lines.into_iter().map(print));
        format!(
            "{count} violations, first:\n{}\n{}",
            print(first),
            String::from_iter(lines)
        )
    }
}

/// Time of day in UTC, as in the logs.
pub(super) fn clock(at: Duration) -> String {
    let (seconds, millis) = (at.as_secs(), at.subsec_millis());
    let (hours, minutes) = (seconds / 3600 % 24, seconds / 60 % 60);
    format!("{hours:02}:{minutes:02}:{:02}.{millis:03}", seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_has_the_steps_around_the_first_violation() {
        let mut journal = Journal::default();
        for second in 0..1_000 {
            journal.step(Duration::from_secs(second), format!("step {second}."));
        }
        journal.violation(Duration::from_secs(900), "later".to_owned());
        journal.violation(Duration::from_millis(500_250), "first".to_owned());
        let report = journal.report();
        assert!(report.starts_with("2 violations, first:\n00:08:20.250 ✗ first\n"));
        assert!(report.contains("step 500.\n00:08:20.250 ✗ first\n00:08:21.000   step 501."));
        assert!(!report.contains("step 300.") && !report.contains("step 700."));
    }

    #[test]
    fn end_of_a_condition_leaves_its_earlier_spans() {
        let (mut journal, at) = (Journal::default(), Duration::from_secs);
        for second in [1, 5] {
            journal.begin(at(second), Condition::Faults);
            journal.end(at(second + 1), &Condition::Faults);
        }
        let ends = Vec::from_iter(journal.spans.iter().map(|span| span.to));
        assert_eq!(ends, [at(2), at(6)]);
    }
}
