//! One step in the output of `doctor` or `explain`: a passed check, or a problem.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Problem, ProblemCode, Severity};

/// Result of one step of a diagnosis.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Mark")]
pub enum FindingStatus {
    /// No problem.
    Ok,
    /// The step found something that deserves attention, but is not a failure.
    Warning,
    /// The step found a problem.
    Failed,
}

/// One step of an explanation or diagnosis.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Finding")]
pub struct DiagnosticStep {
    /// Stable identifier of what the step checked, for use in scripts.
    pub step: String,
    /// Whether the step passed, has a warning, or failed.
    pub state: FindingStatus,
    /// Description of the result.
    pub what: String,
    /// Cause of the result.
    pub cause: Option<String>,
    /// How to fix the problem. The text ends with the command, if there is one.
    pub fix: Option<String>,
    /// The command at the end of `fix`, on its own. It is a shell command line, or `NAME=value` for
    /// a setting of the agent.
    pub command: Option<String>,
    /// Machine-readable code of the step's problem. Not serialised.
    #[serde(skip)]
    pub code: Option<ProblemCode>,
}

impl DiagnosticStep {
    /// Creates a step without a problem.
    pub fn ok(step: &str, what: impl Into<String>) -> Self {
        Self::from(Problem::failed(step, what)).into_passed()
    }

    /// Marks this step of `doctor` or `explain` as passed, keeping its cause and remedy as hints.
    #[must_use]
    pub fn into_passed(mut self) -> Self {
        self.state = FindingStatus::Ok;
        self
    }
}

impl From<Problem> for DiagnosticStep {
    fn from(problem: Problem) -> Self {
        let present = |text: String| (!text.is_empty()).then_some(text);
        Self {
            fix: present(problem.remedy_with_command()),
            step: problem.part,
            state: match problem.severity {
                Severity::Warning => FindingStatus::Warning,
                Severity::Failed => FindingStatus::Failed,
            },
            what: problem.what,
            cause: present(problem.cause),
            command: present(problem.command),
            code: problem.code,
        }
    }
}
