//! Remembers the repositories that were routed by their images' labels when the host became closed.
//! Their labels keep counting, also in later versions of the images.
//!
//! A host becomes closed when it starts closed after a run as an open host, or after a release
//! without this file. The repositories are then taken from the first listing of the containers. A
//! fresh installation has routed nothing, whatever runs on the host.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    lock,
};

const IMAGES_FILE: StateFile = StateFile {
    name: "images.json",
    version: 1,
    // At most one name for each container that ran when the host became closed.
    bytes_max: 16 << 20,
    recovery: RecoveryPolicy::Plain,
    consequence_if_lost: "only images in SIDECAR_TRUSTED_IMAGES are routed by their own labels",
};
/// An agent of 0.9.0 that has routed a container leaves at least one of these files.
const FILES_OF_EARLIER_AGENTS: [&str; 3] = ["members.json", "claims.json", "containers.json"];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ImagesFile {
    phase: Phase,
    repositories: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Phase {
    Open,
    /// The host became closed at this Unix time, and has not listed its containers since.
    Closing(i64),
    #[default]
    Closed,
}

/// The repositories that were routed when this host became closed. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct RoutedRepositories {
    directory: StateDirectory,
    file: Arc<Mutex<ImagesFile>>,
}

impl RoutedRepositories {
    /// Loads the repositories, and notes for the next agent whether the host is closed. Returns
    /// `None` on an open host. Call it before this agent writes any other state. Blocks.
    pub fn load(directory: &StateDirectory, is_closed: bool) -> Option<Self> {
        let stored: Option<ImagesFile> = directory.load_json(IMAGES_FILE);
        let exists = |name| {
            directory
                .path()
                .is_some_and(|path| path.join(name).exists())
        };
        let mut file = stored.clone().unwrap_or_default();
        let is_upgrade =
            !exists(IMAGES_FILE.name) && FILES_OF_EARLIER_AGENTS.into_iter().any(exists);
        if !is_closed {
            file.phase = Phase::Open;
        } else if is_upgrade || file.phase == Phase::Open {
            file.phase = Phase::Closing(jiff::Timestamp::now().as_second());
        }
        if stored.as_ref() != Some(&file) {
            directory.save(IMAGES_FILE, IMAGES_FILE.encode(&file));
        }
        is_closed.then(|| Self {
            directory: directory.clone(),
            file: Arc::new(Mutex::new(file)),
        })
    }

    pub(super) fn contains(&self, repository: &str) -> bool {
        lock(&self.file).repositories.contains(repository)
    }

    /// Returns the Unix time at which the host became closed, if [`Self::record`] is still due.
    pub(super) fn closing_since(&self) -> Option<i64> {
        match lock(&self.file).phase {
            Phase::Closing(time) => Some(time),
            Phase::Open | Phase::Closed => None,
        }
    }

    /// Stores the repositories that were routed when the host became closed.
    pub(super) async fn record(&self, repositories: BTreeSet<String>) {
        for repository in &repositories {
            tracing::info!(
                %repository,
                "the labels of these images keep counting, since they were routed when this host became closed"
            );
        }
        let content = {
            let mut file = lock(&self.file);
            file.phase = Phase::Closed;
            file.repositories.extend(repositories);
            IMAGES_FILE.encode(&*file)
        };
        self.directory.save_async(IMAGES_FILE, content).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn is_closing(directory: &StateDirectory) -> bool {
        let routed = RoutedRepositories::load(directory, true).unwrap();
        routed.closing_since().is_some()
    }

    #[test]
    fn fresh_host_has_routed_nothing_even_after_a_restart_or_a_damaged_file() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        assert!(!is_closing(&directory));
        fs::write(path.path().join("members.json"), "{}").unwrap();
        assert!(!is_closing(&directory));
        fs::write(path.path().join(IMAGES_FILE.name), "{").unwrap();
        assert!(!is_closing(&directory));
        assert!(!is_closing(&StateDirectory::default()));
    }

    #[tokio::test]
    async fn upgraded_or_formerly_open_host_is_closing_until_it_has_recorded() {
        for is_upgrade in [true, false] {
            let path = tempfile::tempdir().unwrap();
            let directory = StateDirectory::open(path.path(), true);
            match is_upgrade {
                true => fs::write(path.path().join("claims.json"), "{}").unwrap(),
                false => assert!(RoutedRepositories::load(&directory, false).is_none()),
            }
            assert!(is_closing(&directory));
            let routed = RoutedRepositories::load(&directory, true).unwrap();
            assert!(routed.closing_since().is_some());
            routed.record(["team/shop".to_owned()].into()).await;
            assert_eq!(
                fs::read_to_string(path.path().join(IMAGES_FILE.name)).unwrap(),
                r#"{"version":1,"phase":"closed","repositories":["team/shop"]}"#
            );
            let routed = RoutedRepositories::load(&directory, true).unwrap();
            assert!(routed.contains("team/shop") && routed.closing_since().is_none());
        }
    }
}
