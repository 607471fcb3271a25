//! Findings, and the report that groups them. Pure.

use std::{collections::BTreeMap, fmt};

use super::events::Event;

/// The rule that a finding breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invariant {
    /// Every acknowledged write exists whole on some host, unless the user has confirmed its deletion.
    Data,
    /// After exit code 0, the containers have the expected image, secret and data, and every caller reaches them.
    Deployed,
    /// After a failure or an interruption, the same holds for the documented state.
    Rollback,
    /// A command that says that it has changed no container has not.
    Unchanged,
    /// A command exits with the documented code.
    Exit,
    /// `status` is quiet when everything works as intended, and names a service that has crashed or failed.
    Status,
    /// A suggested fix resolves the problem.
    Advice,
    /// No output contains the secret.
    Secret,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) invariant: Invariant,
    /// The same text for each occurrence of a fault.
    pub(super) summary: String,
    pub(super) details: String,
}

impl Finding {
    pub(super) fn new(
        invariant: Invariant,
        summary: impl Into<String>,
        details: impl Into<String>,
    ) -> Self {
        Self {
            invariant,
            summary: summary.into(),
            details: details.into(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.summary)?;
        for line in self.details.lines() {
            write!(f, "\n    {line}")?;
        }
        Ok(())
    }
}

/// How a step went, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    AsIntended,
    /// A command failed, and a suggested fix helped.
    NeededFix,
    Faulty,
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) event: Event,
    pub(super) needed_fix: bool,
    pub(super) findings: Vec<Finding>,
}

impl Step {
    pub(super) fn verdict(&self) -> Verdict {
        if !self.findings.is_empty() {
            Verdict::Faulty
        } else if self.needed_fix {
            Verdict::NeededFix
        } else {
            Verdict::AsIntended
        }
    }
}

/// A sequence that has run. Its first step is the first deploy.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) seed: u64,
    pub(super) steps: Vec<Step>,
}

impl Outcome {
    /// Returns the events after the first deploy.
    pub(super) fn events(&self) -> Vec<Event> {
        Vec::from_iter(self.steps.iter().skip(1).map(|step| step.event))
    }

    /// Returns the value of `SEQUENCES_REPLAY` that repeats the steps up to this one.
    fn replay(&self, step: usize) -> String {
        let mut words = vec![self.seed.to_string()];
        words.extend(self.events()[..step].iter().map(Event::to_string));
        words.join(" ")
    }

    /// Describes the steps that went better in `before`, the same sequence with the last release.
    pub(super) fn regressions(&self, before: &Self, command: &str) -> Vec<String> {
        // The steps are comparable until an event cannot occur with the last release.
        let pairs = self.steps.iter().zip(&before.steps);
        let pairs = pairs
            .take_while(|(now, before)| now.event == before.event)
            .enumerate();
        let worse = pairs.filter(|(_, (now, before))| now.verdict() > before.verdict());
        Vec::from_iter(worse.map(|(number, (now, before))| {
            format!(
                "{} is {:?}, but was {:?} with the last release\n  SEQUENCES_REPLAY='{}' {command}",
                now.event,
                now.verdict(),
                before.verdict(),
                self.replay(number)
            )
        }))
    }
}

/// Describes each fault once, with its count and the shortest sequence that shows it.
pub(super) fn report(outcomes: &[Outcome], command: &str) -> Vec<String> {
    let mut faults = BTreeMap::<_, Vec<_>>::new();
    for outcome in outcomes {
        for (number, step) in outcome.steps.iter().enumerate() {
            for finding in &step.findings {
                let occurrences = faults.entry((finding.invariant, &finding.summary));
                occurrences.or_default().push((number, outcome, finding));
            }
        }
    }
    let describe = |occurrences: Vec<(usize, &Outcome, &Finding)>| {
        let (number, outcome, finding) = occurrences.iter().min_by_key(|(number, ..)| *number)?;
        Some(format!(
            "{} × {finding}\n  SEQUENCES_REPLAY='{}' {command}",
            occurrences.len(),
            outcome.replay(*number)
        ))
    };
    Vec::from_iter(faults.into_values().filter_map(describe))
}

/// Replaces the parts of a message that differ between occurrences, such as IDs, sizes and times.
pub(super) fn without_numbers(text: &str) -> String {
    let words = text.split_whitespace();
    let is_variable = |word: &str| word.contains(|character: char| character.is_ascii_digit());
    Vec::from_iter(words.map(|word| if is_variable(word) { "…" } else { word })).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(seed: u64, steps: &[(Event, Verdict)]) -> Outcome {
        let first = [(Event::Deploy, Verdict::AsIntended)];
        let step = |&(event, verdict): &(Event, Verdict)| Step {
            event,
            needed_fix: verdict == Verdict::NeededFix,
            findings: match verdict {
                Verdict::Faulty => vec![Finding::new(Invariant::Data, "lost", "write-1")],
                _ => Vec::new(),
            },
        };
        let steps = Vec::from_iter(first.iter().chain(steps).map(step));
        Outcome { seed, steps }
    }

    #[test]
    fn fault_is_reported_once_with_its_shortest_sequence() {
        let outcomes = [
            outcome(
                1,
                &[
                    (Event::Down, Verdict::AsIntended),
                    (Event::Prune, Verdict::Faulty),
                ],
            ),
            outcome(
                2,
                &[
                    (Event::Prune, Verdict::Faulty),
                    (Event::Down, Verdict::AsIntended),
                ],
            ),
        ];
        let expected = "2 × Data: lost\n    write-1\n  SEQUENCES_REPLAY='2 prune' run";
        assert_eq!(report(&outcomes, "run"), [expected]);
    }

    #[test]
    fn new_refusal_is_a_regression_and_an_old_fault_is_not() {
        let now = outcome(
            1,
            &[
                (Event::Down, Verdict::Faulty),
                (Event::UpWeb, Verdict::NeededFix),
            ],
        );
        let before = outcome(
            1,
            &[
                (Event::Down, Verdict::Faulty),
                (Event::UpWeb, Verdict::AsIntended),
            ],
        );
        let expected = "up-web is NeededFix, but was AsIntended with the last release\n  SEQUENCES_REPLAY='1 down up-web' run";
        assert_eq!(now.regressions(&before, "run"), [expected]);
    }
}
