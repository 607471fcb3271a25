//! Persists this host's drains across agent restarts.
//!
//! The cluster knows the drains too, but a host without peers cannot ask it, and no record contains
//! a drain's end time.

use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    task::changed_or_shutdown,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Drain, HostDrain};

const DRAINS_FILE: StateFile = StateFile {
    name: "drains.json",
    version: 1,
    // A drain takes a few hundred bytes.
    bytes_max: 4 << 20,
    // A stale file is worse than none: the next agent falls back to the drains that the cluster
    // knows only if the file is missing.
    recovery: RecoveryPolicy::MustBeFresh,
    consequence_if_lost: "the agent restores only the drains that other hosts know about",
};

/// This host's drains, as stored in `drains.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDrains {
    /// Revision number of these drains; increases with each change.
    #[serde(skip)]
    pub revision: u64,
    /// The drains of single instances.
    pub drains: Vec<Drain>,
    /// The drain of the whole host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostDrain>,
}

/// Result of the latest attempt to store the drains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DrainsWriteResult {
    /// The [`StoredDrains::revision`] that the agent tried to write.
    pub revision: u64,
    /// Whether the write of `revision` succeeded.
    pub is_saved: bool,
}

/// Loads the drains that the previous agent stored. Returns `None` if there is no readable file.
/// Blocks.
pub fn load(directory: &StateDirectory) -> Option<StoredDrains> {
    directory.load_json(DRAINS_FILE)
}

/// Stores each change until `shutdown`, and publishes its revision in `written_tx`. The revision is
/// also published without a directory or after a failed write, so that no request waits forever.
pub async fn persist_changes(
    directory: StateDirectory,
    mut kept_rx: watch::Receiver<StoredDrains>,
    written_tx: watch::Sender<DrainsWriteResult>,
    shutdown: CancellationToken,
) {
    while changed_or_shutdown(&mut kept_rx, &shutdown).await {
        let kept = kept_rx.borrow_and_update().clone();
        let is_saved = directory.save_json(DRAINS_FILE, &kept).await;
        let revision = kept.revision;
        written_tx.send_replace(DrainsWriteResult { revision, is_saved });
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::test_cluster::now;

    fn drains() -> Vec<Drain> {
        let drain = |id: &str, until| Drain {
            hostname: "h\"1".into(),
            id: id.into(),
            until,
        };
        vec![drain("1", None), drain("2", Some(now(700).wall))]
    }

    #[test]
    fn format_is_stable() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        assert_eq!(load(&directory), None);
        let content = r#"{"drains":[{"hostname":"h","id":"1","until":null},{"hostname":"h","id":"2","until":"2026-02-03T09:15:27.5Z"}]}"#;
        for content in [content, r#"{"drains":[],"host":{"until":null}}"#] {
            fs::write(path.path().join(DRAINS_FILE.name), content).unwrap();
            let kept = load(&directory).unwrap();
            assert_eq!(serde_json::to_string(&kept).unwrap(), content);
        }
    }

    #[test]
    fn malformed_file_counts_as_missing() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        for content in [
            "",
            "{}",
            "[]",
            r#"{"drains":[{"hostname":"h","id":"1","until":"noon"}]}"#,
        ] {
            fs::write(path.path().join(DRAINS_FILE.name), content).unwrap();
            assert_eq!(load(&directory), None, "{content}");
        }
    }

    #[tokio::test]
    async fn every_change_is_written_and_published() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let (kept_tx, kept_rx) = watch::channel(StoredDrains::default());
        let (written_tx, mut written_rx) = watch::channel(DrainsWriteResult::default());
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(persist_changes(
            directory.clone(),
            kept_rx,
            written_tx,
            shutdown.clone(),
        ));
        kept_tx.send_replace(StoredDrains {
            revision: 1,
            drains: drains(),
            host: None,
        });
        written_rx
            .wait_for(|written| written.revision == 1 && written.is_saved)
            .await
            .unwrap();
        assert_eq!(load(&directory).unwrap().drains, drains());
        // The last change is written even if it arrives at shutdown.
        kept_tx.send_replace(StoredDrains {
            revision: 2,
            ..StoredDrains::default()
        });
        shutdown.cancel();
        task.await.unwrap();
        assert_eq!(load(&directory), Some(StoredDrains::default()));
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(DRAINS_FILE, |directory| {
            DRAINS_FILE.encode(&load(directory).unwrap())
        });
    }
}
