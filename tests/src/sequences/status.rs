//! The output that "Status" in `docs/guides/monitoring.md` promises. Pure.

use std::collections::BTreeMap;

use super::{
    findings::{Finding, Invariant, without_numbers},
    project::{Place, Service},
};

const QUIET: &str = "no problems found";
/// Part of the line that replaces the problems for which the screen has no room.
const MORE_PROBLEMS: &str = " more: `sidecar doctor`";

/// A problem that `status` has to report for a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Symptom {
    /// The only container of a server has just crashed.
    Down,
    /// A container is stopped or missing.
    Stopped,
    /// A deploy has failed or was interrupted before the service had its new version.
    Unfinished,
}

impl Symptom {
    fn is_in(self, line: &str, service: Service) -> bool {
        let name = service.name();
        let is_named = line.contains(&format!("shop/{name} "));
        // The warning about an unfinished deploy lists what each service runs.
        let mut sentences = line.split([':', ';']);
        let runs = sentences.find(|sentence| sentence.starts_with(&format!(" {name} runs ")));
        match self {
            Self::Down => line.starts_with(&format!("✗ shop/{name} is down")),
            Self::Stopped => is_named || runs.is_some_and(|runs| runs.contains("no container")),
            Self::Unfinished => is_named || runs.is_some(),
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Down => "is down after a crash",
            Self::Stopped => "has crashed",
            Self::Unfinished => "has an unfinished deploy",
        }
    }
}

/// The result of `sidecar status` on a host.
#[derive(Debug)]
pub(super) struct Status {
    pub(super) place: Place,
    pub(super) is_success: bool,
    pub(super) output: String,
}

impl Status {
    /// The command exits with 0 whenever the agent responds, even if it finds problems.
    pub(super) fn check_exit(&self) -> Option<Finding> {
        (!self.is_success).then(|| self.finding("status does not exit with 0".to_owned()))
    }

    /// Each member has to report the problems of all hosts. The second host is no member before a deploy has listed it.
    pub(super) fn check_reports(&self, service: Service, symptom: Symptom) -> Option<Finding> {
        let is_member = self.place == Place::One || self.output.contains("2 hosts alive");
        let is_reported = self.problems().any(|line| symptom.is_in(line, service))
            || self.output.contains(MORE_PROBLEMS);
        let summary = format!(
            "status does not say that {} {}",
            service.name(),
            symptom.describe()
        );
        (is_member && !is_reported).then(|| self.finding(summary))
    }

    /// Returns a finding for each problem, by its summary. `has_failed_calls` excuses those about failed calls.
    pub(super) fn false_alarms(&self, has_failed_calls: bool) -> BTreeMap<String, Finding> {
        let mut lines = Vec::from_iter(self.problems());
        if lines.is_empty() && !self.output.contains(QUIET) {
            lines.push(&self.output);
        }
        if has_failed_calls {
            lines
                .retain(|line| !line.contains(" is failing: ") && !line.contains(" was failing: "));
        }
        BTreeMap::from_iter(lines.into_iter().map(|line| {
            // The rest of a line lists details, which differ between occurrences.
            let headline = line.split(": ").next().unwrap_or(line);
            let summary = format!("all works, but status says: {}", without_numbers(headline));
            (
                summary.clone(),
                Finding::new(Invariant::Status, summary, line),
            )
        }))
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = &str> {
        self.output
            .lines()
            .filter(|line| line.starts_with(['!', '✗']))
    }

    fn finding(&self, summary: String) -> Finding {
        let details = format!("on {}:\n{}", self.place.name(), self.output);
        Finding::new(Invariant::Status, summary, details)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(place: Place, output: &str, symptom: Symptom) -> bool {
        let status = Status {
            place,
            is_success: true,
            output: output.to_owned(),
        };
        status.check_reports(Service::Db, symptom).is_none()
    }

    #[test]
    fn crash_has_to_be_reported_for_its_own_service() {
        for (output, symptom, is_reported) in [
            ("✗ shop/db is down: exited with 137", Symptom::Down, true),
            ("✗ shop/app is down: exited with 137", Symptom::Down, false),
            ("! shop/db is degraded", Symptom::Down, false),
            (
                "sidecar: the agent does not respond",
                Symptom::Stopped,
                false,
            ),
            ("! shop/db should be running on one", Symptom::Stopped, true),
            (
                "! the deploy did not finish: db runs no container on one",
                Symptom::Stopped,
                true,
            ),
            (
                "! the deploy did not finish: db runs 1a2b on one",
                Symptom::Stopped,
                false,
            ),
        ] {
            assert_eq!(
                reports(Place::One, output, symptom),
                is_reported,
                "{output}"
            );
        }
    }

    #[test]
    fn second_host_has_to_report_a_crash_once_it_has_joined() {
        assert!(reports(Place::Two, "default: 1 host alive", Symptom::Down));
        assert!(!reports(
            Place::Two,
            "default: 2 hosts alive",
            Symptom::Down
        ));
    }
}
