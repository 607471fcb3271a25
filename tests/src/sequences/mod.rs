//! The sequence test: a user runs the deploy commands one after another on two hosts, and follows their advice.
//!
//! Most faults appear at the second step, so a run covers every ordered pair of `events` that can occur. After each step:
//!
//! | invariant | checked by |
//! |---|---|
//! | every acknowledged write exists whole on some host, unless the user has confirmed its deletion | `writes` |
//! | a command exits with the documented code | `ending` |
//! | after exit code 0, the containers have the expected image, secret and data, and every caller reaches them | `expectation` |
//! | after a failure or an interruption, the same holds for the documented state | `rollback` |
//! | a command that says that it has changed no container has not | `snapshot` |
//! | `status` is quiet when everything works as intended, and names a service that has crashed or failed | `status` |
//! | a suggested fix resolves the problem, and no output contains the secret | `sequence` |
//!
//! The expected state comes from the test's own record of writes and versions. A sequence continues after a finding.

mod advice;
mod command;
mod ending;
mod events;
mod expectation;
mod findings;
mod hosts;
mod planner;
mod project;
mod queue;
mod rollback;
mod sequence;
mod snapshot;
mod state;
mod status;
mod writes;

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
    time::Instant,
};

use self::{
    events::Event,
    findings::Outcome,
    hosts::Hosts,
    planner::{pairs_in, plan, possible_pairs},
    sequence::Sequence,
};
use crate::{
    Lab,
    faults::{Random, variable},
    tools,
};

/// Labs that run at the same time. Three keep two processors busy.
const LABS: usize = 3;
/// Maximum number of plans. If a command does not do as planned, later events may be impossible, and the next plan has their pairs.
const ROUNDS_MAX: u64 = 4;

/// The settings of a run.
#[derive(Debug)]
pub struct Sequences {
    program: PathBuf,
    /// The last release, with which each sequence runs again.
    before: Option<PathBuf>,
}

/// A sequence to run. The seed decides on the project's variant, and chooses among suggested fixes.
struct Planned {
    seed: u64,
    events: Vec<Event>,
}

/// The outcome of a sequence, and that with the last release.
type Compared = (Outcome, Option<Outcome>);

impl Sequences {
    /// Prepares a run of `program`, and a comparison with `before`.
    pub fn new(program: &Path, before: Option<&Path>) -> Self {
        Self {
            program: program.to_owned(),
            before: before.map(Path::to_owned),
        }
    }

    /// Covers every pair of events, in the sequences of `SEQUENCES_SEED`. With `SEQUENCES_STEPS`, each lab runs only that many
    /// events. Returns a description of each finding, with the command that replays it.
    ///
    /// # Panics
    /// When a lab fails.
    pub fn run(&self) -> Vec<String> {
        self.run_plans(variable("SEQUENCES_STEPS"))
    }

    /// Like [`Self::run`], with only this many events in each lab.
    pub fn sample(&self, steps: usize) -> Vec<String> {
        self.run_plans(Some(steps))
    }

    fn run_plans(&self, sample: Option<usize>) -> Vec<String> {
        let seed = variable("SEQUENCES_SEED").unwrap_or(1);
        tell(&format!("SEQUENCES_SEED={seed}"));
        let start = Instant::now();
        let mut random = Random(seed);
        let mut missing = possible_pairs();
        let mut results = Vec::new();
        for round in 0..ROUNDS_MAX {
            let seeds = (round * 100..).map(|number| derive_seed(seed, number));
            let sequences = seeds.zip(plan(missing.clone(), &mut random));
            let mut planned =
                Vec::from_iter(sequences.map(|(seed, events)| Planned { seed, events }));
            if let Some(steps) = sample {
                planned.truncate(LABS);
                planned
                    .iter_mut()
                    .for_each(|sequence| sequence.events.truncate(steps));
            }
            results.extend(self.run_all(planned));
            for (outcome, _) in &results {
                missing = &missing - &BTreeSet::from_iter(pairs_in(&outcome.events()));
            }
            if missing.is_empty() || sample.is_some() {
                break;
            }
        }
        let pairs = possible_pairs().len();
        let steps: usize = results.iter().map(|(outcome, _)| outcome.steps.len()).sum();
        tell(&format!(
            "{} of {pairs} pairs in {steps} steps and {:.0?}, with SEQUENCES_SEED={seed}",
            pairs - missing.len(),
            start.elapsed()
        ));
        let mut findings = self.report(results);
        if sample.is_none() && !missing.is_empty() {
            findings.push(format!("these pairs were not reached: {missing:?}"));
        }
        findings
    }

    /// Runs one sequence, given as its seed and its events with spaces between them. Returns its findings.
    ///
    /// # Errors
    /// When the text is no sequence.
    pub fn replay(&self, text: &str) -> Result<Vec<String>, String> {
        let mut words = text.split_whitespace();
        let seed = words.next().and_then(|word| word.parse().ok());
        let seed = seed.ok_or_else(|| {
            format!("the sequence {text:?} has no seed, expected one such as \"7 down deploy\"")
        })?;
        let events = words.map(str::parse).collect::<Result<_, _>>()?;
        Ok(self.report(self.run_all(vec![Planned { seed, events }])))
    }

    fn run_all(&self, planned: Vec<Planned>) -> Vec<Compared> {
        let labs = LABS.min(planned.len());
        let queue = Mutex::new(planned.into_iter());
        let next = || queue.lock().expect("no lab panics with the lock").next();
        let mut results = thread::scope(|scope| {
            let labs = Vec::from_iter((0..labs).map(|_| scope.spawn(|| self.run_in_one_lab(next))));
            Vec::from_iter(
                labs.into_iter()
                    .flat_map(|lab| lab.join().expect("the lab works")),
            )
        });
        results.sort_by_key(|(outcome, _)| outcome.seed);
        results
    }

    fn run_in_one_lab(&self, next: impl Fn() -> Option<Planned>) -> Vec<Compared> {
        let lab = Lab::new(&hosts::NAMES);
        // Each host builds the image of its stand-ins from the program, which takes long with the symbols of a debug build.
        let stripped = |program: &Path, name: &str| {
            let copy = lab.dir().join(name);
            tools::run(&[
                "strip",
                "-o",
                &copy.display().to_string(),
                &program.display().to_string(),
            ]);
            copy
        };
        let program = stripped(&self.program, "sidecar-now");
        let before = self
            .before
            .as_deref()
            .map(|before| stripped(before, "sidecar-before"));
        let mut hosts = Hosts::start(&lab);
        let mut results = Vec::new();
        while let Some(Planned { seed, events }) = next() {
            let outcome = run_sequence(&mut hosts, &program, seed, &events);
            let before = before
                .as_deref()
                .map(|before| run_sequence(&mut hosts, before, seed, &outcome.events()));
            results.push((outcome, before));
        }
        results
    }

    fn report(&self, results: Vec<Compared>) -> Vec<String> {
        let command = format!("tests/scripts/sequences {}", self.program.display());
        let mut regressions = Vec::new();
        let mut outcomes = Vec::new();
        for (outcome, before) in results {
            if let Some((before, program)) = before.zip(self.before.as_ref()) {
                regressions.extend(
                    outcome.regressions(&before, &format!("{command} {}", program.display())),
                );
            }
            outcomes.push(outcome);
        }
        [findings::report(&outcomes, &command), regressions].concat()
    }
}

/// Runs a sequence from a clean start, without the events that cannot occur, and saves its transcript.
fn run_sequence(hosts: &mut Hosts<'_>, program: &Path, seed: u64, events: &[Event]) -> Outcome {
    let start = Instant::now();
    hosts.reset(program);
    let mut sequence = Sequence::start(hosts, seed);
    for &event in events {
        if sequence.situation().allows(event) {
            sequence.step(event);
        }
    }
    let (outcome, transcript) = sequence.finish();
    let directory = env::temp_dir().join("sidecar-tests/sequences");
    let name = program.file_name().unwrap_or_default().display();
    let path = directory.join(format!("{seed}-{name}.log"));
    fs::create_dir_all(&directory)
        .and_then(|()| fs::write(&path, transcript))
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let findings: usize = outcome.steps.iter().map(|step| step.findings.len()).sum();
    tell(&format!(
        "{}: {} steps in {:.0?}, findings: {findings}",
        path.display(),
        outcome.steps.len(),
        start.elapsed()
    ));
    outcome
}

/// Returns the seed of a sequence of a run, or that of a step of a sequence.
fn derive_seed(seed: u64, number: u64) -> u64 {
    seed.wrapping_mul(1000).wrapping_add(number)
}

fn tell(line: &str) {
    writeln!(io::stderr(), "{line}").expect("the output is open");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_seed_gives_each_step_its_own_seed() {
        let sequence = derive_seed(u64::MAX, 999);
        assert_ne!(derive_seed(sequence, 0), derive_seed(sequence, 1));
    }
}
