//! The error of this crate.

use problem::Problem;

/// Reason for which the command cannot go on.
#[derive(Debug)]
pub enum Failure {
    /// The command line is invalid.
    Usage(String),
    /// A file, a program or the engine has failed.
    Failed(Box<Problem>),
}

impl Failure {
    pub(crate) fn of(problem: Problem) -> Self {
        Self::Failed(Box::new(problem))
    }

    /// Creates a failure whose text is not divided into cause and remedy.
    pub(crate) fn no(text: impl Into<String>) -> Self {
        Self::of(Problem::failed("compose", text))
    }

    pub(crate) fn usage(text: impl Into<String>) -> Self {
        Self::Usage(text.into())
    }
}
