//! Judges the output of `sidecar status`. Pure.

use serde::Deserialize;

/// The steps of the problems that say that clients are not served.
const REACHABILITY_STEPS: [&str; 7] = [
    "services", "calls", "proxy", "haproxy", "envoy", "kernel", "network",
];
/// A true warning after each change of the key: the fault test leaves the first line in the settings.
const RETIRED_LINE: &str = "the line in SIDECAR_JOIN is no longer valid";

/// The output of `status --json`.
#[derive(Debug, Deserialize)]
pub struct StatusReport {
    problems: Vec<Line>,
    hints: Vec<Line>,
}

#[derive(Debug, Deserialize)]
struct Line {
    step: String,
    state: String,
    what: String,
    cause: Option<String>,
}

impl StatusReport {
    /// Whether a failure says that this service is down or failing, or that its clients cannot reach it.
    pub fn reports_outage_of(&self, service: &str) -> bool {
        let lines = ["down", "failing"].map(|state| format!("{service} is {state}"));
        self.failures().any(|line| {
            let unreachable = line
                .cause
                .as_deref()
                .and_then(|cause| cause.split_once("cannot reach "));
            lines.contains(&line.what)
                || unreachable
                    .is_some_and(|(_, names)| names.split([',', ' ']).any(|name| name == service))
        })
    }

    fn failures(&self) -> impl Iterator<Item = &Line> {
        self.problems.iter().filter(|line| line.state == "failed")
    }

    /// # Errors
    /// If a failure is about reachability.
    pub fn check_served(&self) -> Result<(), String> {
        let failure = self
            .failures()
            .find(|line| REACHABILITY_STEPS.contains(&&*line.step));
        failure.map_or(Ok(()), |line| Err(format!("{line:?}")))
    }

    /// Whether it says that hosts have not answered in time, as on a busy machine.
    pub fn is_incomplete(&self) -> bool {
        self.hints.iter().any(|line| line.step == "traffic")
    }

    /// # Errors
    /// If there is any problem.
    pub fn check_quiet(&self) -> Result<(), String> {
        let problem = self
            .problems
            .iter()
            .find(|line| !line.what.ends_with(RETIRED_LINE));
        problem.map_or(Ok(()), |line| {
            Err(format!("{}: {:?}", line.what, line.cause))
        })
    }
}
