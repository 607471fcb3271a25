//! The exit code and the output of a command, and the exit codes of `docs/reference/commands.md`. Pure.

use super::{
    findings::{Finding, Invariant},
    project::{Place, Service},
};

/// Exit code of a command that refuses to run.
const EXIT_REFUSED: i32 = 1;
/// Exit code of a deploy whose new version does not work.
pub(super) const EXIT_UNHEALTHY: i32 = 6;
/// The line that the script adds to the output when it has sent its signal.
pub(super) const SIGNAL_MARK: &str = "-- signal --";
/// The phrases with which a command says that it has refused to run.
const REFUSALS: [&str; 2] = ["nothing was changed", "no container was changed"];
/// The step that begins a replacement.
pub(super) const START_OF_REPLACEMENT: &str = "start the new container";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    /// Ctrl-C.
    Interrupt,
    Kill,
}

impl Signal {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Interrupt => "INT",
            Self::Kill => "KILL",
        }
    }

    fn exit_code(self) -> i32 {
        match self {
            Self::Interrupt => 130,
            Self::Kill => 137,
        }
    }
}

/// Whether a deploy meets a container that crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prospect {
    Works,
    /// The hosts choose the tag, and may have stored a broken one.
    MayFail,
    Fails,
}

#[derive(Debug)]
pub(super) struct Ending {
    /// `None` if the command has not exited within the time limit.
    pub(super) code: Option<i32>,
    pub(super) output: String,
    /// The signal that has reached the command.
    pub(super) signal: Option<Signal>,
}

/// A step in the output, as in `one  ✓   1.2 s  db, web: start`.
#[derive(Debug)]
pub(super) struct StepLine<'output> {
    host: &'output str,
    sign: &'output str,
    services: &'output str,
    action: &'output str,
}

impl<'output> StepLine<'output> {
    fn parse(line: &'output str) -> Option<Self> {
        let (start, rest) = line.split_once(" s  ")?;
        let (services, action) = rest.split_once(": ")?;
        let mut words = start.split_whitespace();
        Some(Self {
            host: words.next()?,
            sign: words.next()?,
            services,
            action,
        })
    }

    pub(super) fn has_done(&self, action: &str) -> bool {
        self.sign == "✓" && self.action.starts_with(action)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.sign == "✗"
    }
}

impl Ending {
    pub(super) fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    pub(super) fn is_refusal(&self) -> bool {
        !self.is_success() && REFUSALS.iter().any(|phrase| self.output.contains(phrase))
    }

    /// Returns whether the output says that all containers are as they were.
    pub(super) fn claims_no_change(&self) -> bool {
        self.is_refusal() || self.output.contains(" is up to date on ")
    }

    pub(super) fn has_steps(&self) -> bool {
        self.output
            .lines()
            .any(|line| StepLine::parse(line).is_some())
    }

    /// Returns the steps of a service on a host, up to any signal.
    pub(super) fn steps(&self, service: Service, place: Place) -> Vec<StepLine<'_>> {
        let lines = self.output.lines().take_while(|line| *line != SIGNAL_MARK);
        Vec::from_iter(lines.filter_map(StepLine::parse).filter(|step| {
            step.host == place.name()
                && step.services.split(", ").any(|name| name == service.name())
        }))
    }

    /// Returns whether a stateful service has started, and was not moved back afterwards.
    pub(super) fn leaves_new_container(&self, service: Service) -> bool {
        let steps = Place::ALL.map(|place| self.steps(service, place));
        let has_done = |action| steps.iter().flatten().any(|step| step.has_done(action));
        has_done("start") && !has_done("roll back the move")
    }

    /// Compares the exit code with the documented one.
    pub(super) fn check_exit(&self, prospect: Prospect) -> Option<Finding> {
        let finding = |summary| Some(Finding::new(Invariant::Exit, summary, &self.output));
        let Some(code) = self.code else {
            return finding("the command hangs".to_owned());
        };
        if self.output.contains("panicked at") {
            return finding("the command panics".to_owned());
        }
        let (situation, mut documented) = match prospect {
            _ if self.is_refusal() => ("a refusal", vec![EXIT_REFUSED]),
            Prospect::Works => ("a command that should work", vec![0]),
            Prospect::MayFail => ("a deploy of the stored tag", vec![0, EXIT_UNHEALTHY]),
            Prospect::Fails => ("a broken deploy", vec![EXIT_UNHEALTHY]),
        };
        // A signal may come too late to have an effect, but not if a replacement was still to begin.
        let mut later = self.output.lines().skip_while(|line| *line != SIGNAL_MARK);
        let situation = match self.signal {
            Some(signal) => {
                if later.any(|line| line.ends_with(START_OF_REPLACEMENT)) {
                    documented.clear();
                }
                documented.push(signal.exit_code());
                "an interrupted deploy"
            }
            None => situation,
        };
        if documented.contains(&code) {
            return None;
        }
        let expected = documented.last()?;
        finding(format!(
            "{situation} exits with {code}, expected {expected}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(code: Option<i32>, output: &str, prospect: Prospect) -> String {
        let ending = Ending {
            code,
            output: output.to_owned(),
            signal: output.contains(SIGNAL_MARK).then_some(Signal::Interrupt),
        };
        let finding = ending.check_exit(prospect);
        finding.map(|finding| finding.summary).unwrap_or_default()
    }

    #[test]
    fn broken_deploy_has_to_exit_with_6() {
        let broken = |code, output| summary(code, output, Prospect::Fails);
        assert_eq!(broken(Some(6), ""), "");
        assert_eq!(
            broken(Some(1), ""),
            "a broken deploy exits with 1, expected 6"
        );
        assert_eq!(
            broken(Some(0), ""),
            "a broken deploy exits with 0, expected 6"
        );
        assert_eq!(broken(None, ""), "the command hangs");
        assert_eq!(
            broken(Some(6), "two  thread 'main' panicked at a.rs"),
            "the command panics"
        );
    }

    #[test]
    fn refusal_has_to_exit_with_1() {
        let refused = |code| summary(Some(code), "no container was changed", Prospect::Fails);
        assert_eq!(refused(1), "");
        assert_eq!(refused(6), "a refusal exits with 6, expected 1");
    }

    #[test]
    fn interrupted_deploy_may_succeed_only_if_it_was_nearly_done() {
        let step = format!("one  ✓   0.8 s  web: {START_OF_REPLACEMENT}");
        let (early, late) = (
            format!("{SIGNAL_MARK}\n{step}"),
            format!("{step}\n{SIGNAL_MARK}"),
        );
        let interrupted = |code, output| summary(Some(code), output, Prospect::Works);
        assert_eq!(interrupted(130, &early), "");
        assert_eq!(interrupted(0, &late), "");
        assert_eq!(
            interrupted(0, &early),
            "an interrupted deploy exits with 0, expected 130"
        );
        assert_eq!(
            interrupted(1, &late),
            "an interrupted deploy exits with 1, expected 130"
        );
    }
}
