//! The version of this agent, or the version that another agent announces.

use std::fmt;

/// The oldest release beside which this one works. Anything older must be upgraded to it first.
pub const PREVIOUS_RELEASE: &str = "0.9.0";

/// Whether a release number is below [`PREVIOUS_RELEASE`].
pub fn is_outdated(number: &str) -> bool {
    let parts = |number: &str| -> Option<Vec<u32>> {
        number.split('.').map(|part| part.parse().ok()).collect()
    };
    parts(number).is_some_and(|own| Some(own) < parts(PREVIOUS_RELEASE))
}

/// The remedy for something that [is outdated](is_outdated), such as "the agent".
pub fn upgrade_advice(subject: &str) -> String {
    format!("upgrade {subject} to {PREVIOUS_RELEASE}, and then to this version")
}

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

#[cfg(test)]
mod tests {
    #[test]
    fn release_numbers_compare_as_numbers() {
        let numbers = ["0.8.0", "0.9.0", "0.10.0", "1.0.0-rc1", ""];
        assert_eq!(
            numbers.map(super::is_outdated),
            [true, false, false, false, false]
        );
    }
}
