//! The messages of a command on a host, which the client prints.

use problem::{Error, Problem};

/// Write errors are ignored, so that a deploy does not stop halfway when its reader is gone.
#[derive(Debug, Clone, Copy)]
pub struct Console {
    pub problem: fn(Problem),
    /// Also for the output of another program.
    pub line: fn(&str),
}

impl Console {
    pub fn warn(self, problems: impl IntoIterator<Item = Problem>) {
        problems
            .into_iter()
            .map(Problem::demoted)
            .for_each(self.problem);
    }

    /// For a step without which the result is still right.
    pub fn warn_if_failed(self, outcome: Result<(), Error>) {
        self.warn(outcome.err().map(|error| *error.problem));
    }
}
