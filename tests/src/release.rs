//! The released versions that tests run beside this one. The build under test never takes their place.

use std::path::PathBuf;

/// Commit and version of each release, the oldest first.
const RELEASES: &str = include_str!("../releases");

/// A line of `tests/releases`.
#[derive(Debug, Clone, Copy)]
pub struct Release {
    /// First digits of its commit.
    pub commit: &'static str,
    /// Its number.
    pub version: &'static str,
}

impl Release {
    fn all() -> impl Iterator<Item = Self> {
        let lines = RELEASES.lines().filter_map(|line| line.split_once(' '));
        lines.map(|(commit, version)| Self { commit, version })
    }

    /// The latest release, from which hosts upgrade.
    ///
    /// # Panics
    /// When there is none.
    pub fn previous() -> Self {
        Self::all().last().expect("there are releases")
    }

    /// The release with this version: for a test of its stored data, of its refusal, or of a fault that it has.
    ///
    /// # Panics
    /// When there is no such release.
    pub fn of(version: &str) -> Self {
        let release = Self::all().find(|release| release.version == version);
        release.expect("the version is in tests/releases")
    }

    /// Its program, as `tests/scripts/released-program` has built it.
    ///
    /// # Panics
    /// When it is not built, with the command that builds it.
    pub fn program(self) -> PathBuf {
        let Self { commit, version } = self;
        let path = std::env::temp_dir().join(format!("sidecar-tests/released/{commit}/sidecar"));
        assert!(
            path.is_file(),
            "this test upgrades from version {version}, and {} is missing: tests/scripts/released-program {commit}",
            path.display()
        );
        path
    }
}
