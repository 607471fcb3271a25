//! The released version from which tests upgrade. The build under test never takes its place.

use std::path::PathBuf;

/// Commit and version of each release, the oldest first.
const RELEASES: &str = include_str!("../releases");

/// A line of `tests/releases`.
#[derive(Debug, Clone, Copy)]
pub struct Release {
    /// First digits of its commit.
    pub commit: &'static str,
    /// Its number. The programs before 0.4.0 all print 0.1.0.
    pub version: &'static str,
}

impl Release {
    /// All releases, the oldest first.
    pub fn all() -> impl Iterator<Item = Self> {
        let lines = RELEASES.lines().filter_map(|line| line.split_once(' '));
        lines.map(|(commit, version)| Self { commit, version })
    }

    /// The latest release, or the one whose commit `tests/scripts/compatibility` names in `SIDECAR_COMMIT_BEFORE`.
    ///
    /// # Panics
    /// When that commit is no release.
    pub fn selected() -> Self {
        let Ok(commit) = std::env::var("SIDECAR_COMMIT_BEFORE") else {
            return Self::all().last().expect("there are releases");
        };
        let release = Self::all().find(|release| release.commit == commit);
        release.unwrap_or_else(|| panic!("SIDECAR_COMMIT_BEFORE={commit} is not in tests/releases"))
    }

    /// The selected release, but none after this version: for a test of what later ones no longer do.
    ///
    /// # Panics
    /// When there is no such release.
    pub fn up_to(version: &str) -> Self {
        let selected = Self::selected();
        if selected.is_before(version) {
            return selected;
        }
        let release = Self::all().find(|release| release.version == version);
        release.expect("the version is in tests/releases")
    }

    /// Whether it is older than the release with this version.
    ///
    /// # Panics
    /// When there is no such release.
    pub fn is_before(self, version: &str) -> bool {
        let place = |version| Self::all().position(|release| release.version == version);
        place(self.version) < Some(place(version).expect("the version is in tests/releases"))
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
