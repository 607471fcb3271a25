//! Reports the problems of an instance's check: configuration errors and failures.

use catalog::Status;
use discovery::Diagnostic;
use problem::{Problem, shell_quote};

use super::MonitoredInstance;
use crate::{check::Check, flap_damping::HELD_BACK_TEXT};

impl MonitoredInstance {
    /// Registers the instance's problems. None are registered for a container without a service
    /// name or Sidecar labels. Nor are any registered if the discovery source already reports the
    /// cause: a crash, a restart loop, or unreachable ports that make the check unusable.
    pub(super) fn report_problems(&mut self) {
        let lacks_port =
            self.hints.is_unreachable && matches!(self.plan.check, Check::Unusable { .. });
        let is_explained =
            self.hints.is_restarting || self.plan.container_crash().is_some() || lacks_port;
        if is_explained || self.is_unlabelled {
            self.start_reporter.set_without_logging(None);
            return self.reporter.replace_problems(None);
        }
        // Keep reporting the last failure until the instance has passed enough checks to be alive.
        let has_passed = self.last.as_ref().is_some_and(|last| last.healthy);
        if has_passed
            && self.state.status == Status::Unhealthy
            && self.state.damped_until().is_none()
        {
            return;
        }
        let failure = self.failure_problem().or_else(|| self.refusal_problem());
        let (starting, after_startup) = match self.is_starting() {
            true => (failure, None),
            false => (None, failure),
        };
        self.start_reporter.set_without_logging(starting);
        self.reporter
            .replace_problems(self.config_problem().into_iter().chain(after_startup));
    }

    /// Whether the instance is in its start period, in which check failures are expected. Always
    /// false for a check with a constant result, such as Docker's, which has its own start period.
    fn is_starting(&self) -> bool {
        self.starting_until.is_some() && !self.plan.check.has_constant_result()
    }

    /// Returns a problem if the container refuses its clients' connections although its health
    /// check is not failing. That can happen with a Docker HEALTHCHECK, which runs inside the
    /// container.
    fn refusal_problem(&self) -> Option<Problem> {
        let fault = self
            .refusal_cause
            .as_ref()
            .filter(|fault| fault.is_certain)?;
        let problem = self
            .named_warning(" cannot be reached")
            .with_cause(&fault.cause);
        Some(problem.with_remedy(&fault.remedy))
    }

    /// Returns the diagnostics about the check that are reported as warnings: all but the notice
    /// that the default check is used.
    pub(super) fn notices(&self) -> impl Iterator<Item = &Diagnostic> {
        self.plan.notices.iter().chain(&self.details.notice)
    }

    fn config_problem(&self) -> Option<Problem> {
        let texts: Vec<&str> = self.notices().map(|notice| &*notice.text).collect();
        if texts.is_empty() {
            return None;
        }
        let mut problem = self.named_warning(" has an invalid health check");
        problem.what = format!("{}: {}", self.display_name(), texts.join("; "));
        // Add the fix that the discovery source suggests if a diagnostic of the check proposes
        // label changes. Also add it if the check cannot run, since a wrong port label may be the
        // cause.
        let is_unusable = matches!(self.plan.check, Check::Unusable { .. });
        let has_edits = self.notices().any(|notice| !notice.edits.is_empty());
        Some(if has_edits || is_unusable {
            self.with_fix_from_discovery(problem)
        } else {
            problem
        })
    }

    /// Returns the problem to report for an unhealthy instance. The problem's headline (`what`) is
    /// identical for a failing and a flap-damped instance, so that flapping counts as one problem.
    fn failure_problem(&self) -> Option<Problem> {
        let last = self
            .last
            .as_ref()
            .filter(|_| self.state.status == Status::Unhealthy)?;
        let is_cause_certain = self
            .refusal_cause
            .as_ref()
            .is_some_and(|fault| fault.is_certain);
        let state = match self.is_starting() && !is_cause_certain {
            true => " has not passed its check since it started",
            false => " is unhealthy",
        };
        let (plan, problem) = (&self.plan, self.named_warning(state));
        if self.state.damped_until().is_some() {
            return Some(
                problem
                    .with_cause(HELD_BACK_TEXT)
                    .with_remedy("check its log for the cause of the intermittent failures")
                    .with_command(&self.hints.inspect_command),
            );
        }
        // The cause and its fix are already reported through a notice.
        if plan.cause.is_some() || matches!(plan.check, Check::Unusable { .. }) {
            return None;
        }
        let cause = last.summary_with_output();
        let problem = problem.with_cause(&cause);
        let has_answered = self.details.has_answered;
        let is_explained = plan.failure_cause(has_answered).is_some();
        // If the container is known to listen on the wrong address, that explains the failure even
        // if the check seemed to get a response. Docker's userland proxy accepts connections that
        // the container then refuses.
        if let Some(fault) = &self.refusal_cause
            && (fault.is_certain || (!has_answered && plan.check.must_connect_to_instance()))
            && !is_explained
        {
            let problem = match fault.is_certain {
                true => problem.with_cause(&fault.cause),
                false => problem.with_cause(format!("{cause}; {}", fault.cause)),
            };
            return Some(problem.with_remedy(&fault.remedy));
        }
        let has_log = !self.hints.inspect_command.is_empty();
        if let Some(default) = plan.default_notice.as_ref().filter(|_| has_answered) {
            let problem = problem.with_cause(format!(
                "{cause}; that is the default check, as it has no health check of its own"
            ));
            let has_fix = !default.edits.is_empty() || !self.hints.command.is_empty();
            return Some(match has_fix || !has_log {
                true => self.with_fix_from_discovery(problem),
                false => problem.with_remedy("give it the label HealthCheck=Tcp"),
            });
        }
        let id = shell_quote(&self.record.id);
        Some(match &plan.check {
            _ if is_explained => self.with_fix_from_discovery(problem),
            Check::HttpGet { .. } if has_answered || !has_log => problem
                .with_remedy(match (has_answered, has_log) {
                    (true, true) => "check that the label HealthCheckArgs has the program's health URL; to see the response",
                    (true, false) => "check that this is the program's health URL; to see the response",
                    (false, _) => "make its program listen on this address; to test it",
                })
                .with_command(format!("curl -i {}", shell_quote(&plan.check.to_string()))),
            Check::Tcp { address, .. } if !has_log => problem
                .with_remedy("make its program listen on this address; to test it")
                .with_command(format!(
                    "nc -vz {} {}",
                    shell_quote(&address.host),
                    address.port
                )),
            Check::External { .. } => problem
                .with_remedy("to see why, run the command as the agent's user")
                .with_command(plan.check.to_string()),
            Check::Docker { .. } => problem.with_command(format!(
                "docker inspect --format '{{{{json .State.Health}}}}' {id}"
            )),
            _ => problem
                .with_remedy("read the log of the service")
                .with_command(&self.hints.inspect_command),
        })
    }

    fn display_name(&self) -> String {
        let (name, id) = (&self.record.name, &self.record.id);
        format!("instance {id} of service {name:?}")
    }

    /// Creates a warning whose headline is the instance's name followed by `fault`. The headline is
    /// public; details added later are visible only to operators.
    fn named_warning(&self, fault: &'static str) -> Problem {
        let what = self.display_name() + fault;
        let problem = Problem::warning("check", &what).with_subject(&self.record.id);
        problem.confidential(&what)
    }

    /// Adds the remedy and fix command that the discovery source suggests.
    fn with_fix_from_discovery(&self, problem: Problem) -> Problem {
        problem
            .with_remedy(&self.hints.remedy)
            .with_command(&self.hints.command)
    }
}
