//! The error of a command: one line for users, and an exit code for scripts.

use std::{fmt, io};

use serde::{Deserialize, Serialize};

use crate::{Problem, ProblemCode, join_non_empty, printable};

/// Exit codes of the operator's commands. They are part of the interface;
/// `docs/reference/commands.md` and `--help` show them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
#[repr(u8)]
pub enum CommandExitCode {
    /// Success. For a command that checks something, the result is positive.
    Ok = 0,
    /// Negative result: the service or host does not exist or is not routed, or this host has a
    /// problem.
    No = 1,
    /// The command line, or an environment variable that sets one of its options, is invalid.
    Usage = 2,
    /// No agent responds at the address.
    Unreachable = 3,
    /// The agent rejected the request: the token is missing or wrong, or the request's host name is
    /// not one of the agent's names.
    Refused = 4,
    /// The command was accepted, but not every host has confirmed that it is applied.
    Unconfirmed = 5,
    /// An instance that the command waited for is not healthy, still exists, or still has
    /// connections.
    Unhealthy = 6,
    /// The instances have reached the expected state, but not every host has confirmed that its
    /// routes reflect that state.
    Unrouted = 7,
}

impl From<CommandExitCode> for u8 {
    fn from(exit: CommandExitCode) -> Self {
        exit as Self
    }
}

/// Converts an exit code received from another host. Zero and unknown codes become a generic
/// failure.
impl From<u8> for CommandExitCode {
    fn from(code: u8) -> Self {
        match code {
            2 => Self::Usage,
            3 => Self::Unreachable,
            4 => Self::Refused,
            5 => Self::Unconfirmed,
            6 => Self::Unhealthy,
            7 => Self::Unrouted,
            _ => Self::No,
        }
    }
}

/// The error of a failed CLI command. `sidecar up` also passes it between hosts, as JSON over SSH.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Error {
    /// The process exit code. It is [`CommandExitCode::Ok`] only if the command stopped because its
    /// output pipe was closed, as by `head`.
    pub exit: CommandExitCode,
    /// The error message. May contain control characters from the network, which `Display` escapes.
    pub problem: Box<Problem>,
}

impl Error {
    pub fn new(exit: CommandExitCode, problem: Problem) -> Self {
        let problem = Box::new(problem);
        Self { exit, problem }
    }

    /// Creates an error from a plain message, without a separate cause and remedy.
    pub fn msg(text: impl Into<String>) -> Self {
        // `"agent"` is a placeholder for [`Problem::part`] that users never see. Only `doctor`
        // prints that field, and it gets its problems from the agent's API.
        Problem::failed("agent", text).into()
    }

    /// Creates an error about the command line.
    pub fn usage(text: impl Into<String>) -> Self {
        Self::msg(text).with_exit_code(CommandExitCode::Usage)
    }

    #[must_use]
    pub fn with_exit_code(self, exit: CommandExitCode) -> Self {
        Self { exit, ..self }
    }

    /// Sets the remedy.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self::new(self.exit, self.problem.with_remedy(remedy))
    }

    /// Prepends `outcome` to the remedy. It tells the user what the command did after the failure,
    /// such as a rollback.
    #[must_use]
    pub fn prepend_to_remedy(self, outcome: &str) -> Self {
        let remedy = join_non_empty(outcome, "; ", &self.problem.remedy);
        self.with_remedy(remedy)
    }

    /// Whether the agent responded with 404: the API path or the requested resource is unknown.
    pub fn is_not_found(&self) -> bool {
        self.problem.code == Some(ProblemCode::NotFound)
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        Self::new(CommandExitCode::No, problem)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Problem::failed("files", error.to_string()).into()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable::escape_message(&self.problem.to_string()))
    }
}

impl std::error::Error for Error {}
