//! Output of a command that runs on a host. Its warnings and lines are sent to the client, which
//! prints them.

use problem::{Error, Problem};

/// Callbacks that print problems and lines. Write errors are ignored, so that a deploy does not
/// stop halfway when the client disconnects.
#[derive(Debug, Clone, Copy)]
pub struct Console {
    pub problem: fn(Problem),
    /// Prints one line, including the output of a child process.
    pub line: fn(&str),
}

impl Console {
    pub fn warn(self, problems: impl IntoIterator<Item = Problem>) {
        problems
            .into_iter()
            .map(Problem::into_warning)
            .for_each(self.problem);
    }

    /// Reports the failure of an optional step as a warning.
    pub fn warn_if_failed(self, outcome: Result<(), Error>) {
        self.warn(outcome.err().map(|error| *error.problem));
    }
}
