//! Problems that an operator can correct, the registry of current problems, and the [`Error`] type
//! of CLI commands.
//!
//! The component that detects a fault creates a [`Problem`] and passes it to a [`ProblemReporter`].
//! The log, `/api/v2/local`, the metrics, the web UI, `doctor` and `explain` all show that value
//! and add no text of their own. One-off events, such as a dropped message, are plain log lines.

mod error;
mod finding;
pub mod printable;
mod register;

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{
    error::{CommandExitCode, Error},
    finding::{DiagnosticStep, FindingStatus},
    register::{ProblemReporter, current_problems},
};

/// How severely a problem affects the agent.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The component works, but probably not as intended.
    Warning,
    /// The component does not work. `doctor` exits with 1.
    #[default]
    Failed,
}

/// Machine-readable kind of a problem, for commands to match on. Messages may be reworded, but the
/// serialised codes never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemCode {
    /// Another process uses a TCP service port. The problem's subject is the port number.
    TcpPortInUse,
    /// Another process uses a UDP service port. The problem's subject is the port number.
    UdpPortInUse,
    /// All instances of this host are drained.
    HostDrained,
    /// Containers depend on a service that no host runs. The problem's subject is the service.
    MissingService,
    /// The agent responded to a command with status 404.
    NotFound,
    /// The agent responded with status 503, for example while shutting down.
    Unavailable,
    /// No agent responds at the address.
    AgentUnreachable,
    /// Compose could not build an image.
    BuildFailed,
    /// Something is missing. If it is gone for good, the problem's command forgets it.
    Forgettable,
    /// An unknown code, sent by a newer version.
    #[serde(other)]
    Other,
}

/// A fault with its cause and its remedy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The affected component of the agent, as a stable identifier such as `docker` or `seeds`.
    /// `doctor` shows it as `step`.
    pub part: String,
    /// The affected container, seed, peer, port or file; empty if the whole component is affected.
    pub subject: String,
    /// Whether the component has failed or still works.
    pub severity: Severity,
    /// The fault, as a sentence that names the subject. It stays the same while the problem lasts.
    pub what: String,
    /// The cause of the fault; empty if `what` already explains it.
    pub cause: String,
    /// What the operator should do to fix the problem.
    pub remedy: String,
    /// The remedy as a complete line for a shell, or as `NAME=value` for a setting of the agent;
    /// empty if there is none.
    pub command: String,
    /// Stable identifier for the kind of problem, such as `tcp-port-in-use`; absent for most
    /// problems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub code: Option<ProblemCode>,
    /// Redacted text that is shown instead of the problem's other texts to readers who may not see
    /// the arguments and output of health checks. `None` if the problem contains nothing
    /// confidential.
    #[serde(skip)]
    pub headline: Option<Box<str>>,
}

impl Problem {
    /// Creates a failure: the component `part` does not work.
    pub fn failed(part: &str, what: impl Into<String>) -> Self {
        Self {
            part: part.to_owned(),
            what: what.into(),
            ..Self::default()
        }
    }

    /// Creates a warning: the component `part` still works.
    pub fn warning(part: &str, what: impl Into<String>) -> Self {
        Self::failed(part, what).into_warning()
    }

    /// Turns a failure into a warning.
    #[must_use]
    pub fn into_warning(mut self) -> Self {
        self.severity = Severity::Warning;
        self
    }

    /// Sets the subject: the affected container, seed, peer, port or file.
    #[must_use]
    pub fn with_subject(mut self, subject: impl ToString) -> Self {
        self.subject = subject.to_string();
        self
    }

    /// Sets the cause.
    #[must_use]
    pub fn with_cause(mut self, cause: impl ToString) -> Self {
        self.cause = cause.to_string();
        self
    }

    /// Sets the remedy.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }

    /// Sets the command that fixes the problem. Untrusted values must be quoted with
    /// [`shell_quote`].
    #[must_use]
    pub fn with_command(mut self, command: impl Into<String>) -> Self {
        self.command = command.into();
        self
    }

    /// Sets the command that forgets the missing host or companion `name`.
    #[must_use]
    pub fn with_command_to_forget(self, name: &str) -> Self {
        self.with_command(format!("sidecar members --forget {}", shell_quote(name)))
            .with_code(ProblemCode::Forgettable)
    }

    /// Sets the machine-readable code.
    #[must_use]
    pub fn with_code(mut self, code: ProblemCode) -> Self {
        self.code = Some(code);
        self
    }

    /// Marks the problem as confidential, because its texts may quote the arguments or output of a
    /// health check. Unauthorised readers see only `headline`, which must therefore quote neither
    /// the arguments nor the output.
    #[must_use]
    pub fn confidential(mut self, headline: &str) -> Self {
        self.headline = Some(headline.into());
        self
    }

    /// Returns remedy and command as one text.
    pub fn remedy_with_command(&self) -> String {
        join_non_empty(&self.remedy, ": ", &self.command)
    }
}

/// Formats the problem as one line: `what: cause; remedy: command`.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = join_non_empty(&self.what, ": ", &self.cause);
        f.write_str(&join_non_empty(&fault, "; ", &self.remedy_with_command()))
    }
}

impl std::error::Error for Problem {}

fn join_non_empty(first: &str, separator: &str, second: &str) -> String {
    let has_both = !first.is_empty() && !second.is_empty();
    [first, if has_both { separator } else { "" }, second].concat()
}

/// Quotes a text as a single shell argument, if necessary.
pub fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._/:@,+=%".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_leaves_out_missing_pieces() {
        let problem = Problem::failed("dns", "port 53 is in use");
        assert_eq!(problem.to_string(), "port 53 is in use");
        let problem = problem.with_command("kill 7");
        assert_eq!(problem.to_string(), "port 53 is in use; kill 7");
        assert_eq!(
            problem
                .with_cause("named holds it")
                .with_remedy("stop it")
                .to_string(),
            "port 53 is in use: named holds it; stop it: kill 7"
        );
    }
}
