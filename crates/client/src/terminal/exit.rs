//! Outcome of a command: exit codes for scripts, and one error line for users.

use fleet::messages::Fault;
use problem::{Code, Problem};

use super::text::printable_message;

/// Exit codes of the operator's commands. They are part of the interface; `docs/reference/commands.md` and
/// `--help` show them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Success; the answer is yes.
    Ok = 0,
    /// The answer is no: the subject does not exist or is not routed, or this host has a problem.
    No = 1,
    /// The command line, or a variable that belongs to it, is invalid.
    Usage = 2,
    /// No agent responds at the address.
    Unreachable = 3,
    /// The agent rejects the request: the token is missing or wrong, or the host name is not one of its own.
    Refused = 4,
    /// The command was accepted, but not every host has confirmed that it is applied.
    Unconfirmed = 5,
    /// An instance that was waited for is not healthy, has not gone, or still has connections.
    Unhealthy = 6,
    /// The instances are as expected, but not every host has confirmed that it routes accordingly.
    Unrouted = 7,
}

/// Exit codes, for `--help`. Two spaces separate the columns, which the man page relies on.
pub const EXIT_CODES_HELP: &str = "\
Exit codes (only 0 or 1 for the agent, and from config to simulate):
  0  success; the answer is yes     1  the answer is no, or something failed
  2  the command line is invalid    3  cannot reach the agent
  4  the agent rejects the request  5  accepted, but not every host confirms
  6  unhealthy, not gone or in use  7  not routed by every host";

/// Error of a command: a problem, which is printed as one line, and the exit code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", printable_message(&problem.to_string()))]
pub struct Failure {
    /// Exit code; [`Exit::Ok`] only if the reader of the output has closed it.
    pub exit: Exit,
    /// Its texts may have control characters from the network.
    pub(crate) problem: Box<Problem>,
}

impl Failure {
    pub(crate) fn of(exit: Exit, problem: Problem) -> Self {
        let problem = Box::new(problem);
        Self { exit, problem }
    }

    /// Creates a failure whose text is not divided into cause and remedy.
    pub(crate) fn new(exit: Exit, text: impl Into<String>) -> Self {
        Self::of(exit, Problem::failed("agent", text))
    }

    pub(crate) fn no(text: impl Into<String>) -> Self {
        Self::new(Exit::No, text)
    }

    pub(crate) fn usage(text: impl Into<String>) -> Self {
        Self::new(Exit::Usage, text)
    }

    /// Whether the agent does not know the path or its subject.
    pub(crate) fn is_not_found(&self) -> bool {
        self.problem.code == Some(Code::NotFound)
    }
}

impl From<Failure> for Fault {
    fn from(Failure { exit, problem }: Failure) -> Self {
        Self {
            exit: exit as u8,
            problem,
        }
    }
}

impl From<Fault> for Failure {
    fn from(Fault { exit, problem }: Fault) -> Self {
        let known = [
            Exit::Usage,
            Exit::Unreachable,
            Exit::Refused,
            Exit::Unconfirmed,
            Exit::Unhealthy,
            Exit::Unrouted,
        ];
        let exit = known
            .into_iter()
            .find(|known| *known as u8 == exit)
            .unwrap_or(Exit::No);
        Self { exit, problem }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_and_docs_list_every_exit_code() {
        let docs = include_str!("../../../../docs/reference/commands.md");
        for code in Exit::Ok as u8..=Exit::Unrouted as u8 {
            assert!(EXIT_CODES_HELP.contains(&format!("  {code}  ")), "{code}");
            assert!(docs.contains(&format!("\n| {code} | ")), "{code}");
        }
    }
}
