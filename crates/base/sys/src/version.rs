//! The version of this agent, or the version that another agent announces.

use std::fmt;

/// A version, which is displayed as `0.4.0 (364ea732)`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Version<'a> {
    /// The release number, such as `0.4.0`.
    pub number: &'a str,
    /// Abbreviated commit hash; empty if unknown.
    pub commit: &'a str,
}

impl fmt::Display for Version<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.commit {
            "" => f.write_str(self.number),
            commit => write!(f, "{} ({commit})", self.number),
        }
    }
}
