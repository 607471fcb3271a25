//! Watches files for changes by polling once a second. Unlike file system notifications, polling
//! also works with bind mounts, swapped symbolic links and overlay file systems.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Interval, MissedTickBehavior, interval},
};

use crate::files::file_fingerprint::FileFingerprint;

/// Polling interval.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits for changes of some files.
#[derive(Debug)]
pub struct FileWatcher {
    paths: Vec<PathBuf>,
    /// Metadata of the files as of the caller's last read; `None` makes the next poll report a
    /// change.
    seen: Option<Vec<Option<FileFingerprint>>>,
    ticks: Interval,
    reload_rx: Option<watch::Receiver<u64>>,
}

impl FileWatcher {
    /// A watcher of these files; the first poll counts as a change.
    pub fn new<P: AsRef<Path>>(paths: &[P]) -> Self {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            paths: paths.iter().map(|path| path.as_ref().to_owned()).collect(),
            seen: None,
            ticks,
            reload_rx: None,
        }
    }

    /// Counts each change of `reload_rx` as a change of the files.
    #[must_use]
    pub fn with_reload_trigger(mut self, reload_rx: watch::Receiver<u64>) -> Self {
        self.reload_rx = Some(reload_rx);
        self
    }

    /// Waits until the files may have changed since the last call. Returns `true` if the cause was
    /// the reload trigger (see [`Self::with_reload_trigger`]).
    ///
    /// Cancel safe. A change while the caller reads the files is noticed by the next call.
    pub async fn changed(&mut self) -> bool {
        let mut is_reload = false;
        loop {
            let reload = async {
                if let Some(reload_rx) = &mut self.reload_rx
                    && reload_rx.changed().await.is_ok()
                {
                    return;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = reload => {
                    self.seen = None;
                    is_reload = true;
                }
                _ = self.ticks.tick() => {}
            }
            let mut fingerprints = Vec::with_capacity(self.paths.len());
            for path in &self.paths {
                let metadata = tokio::fs::metadata(path).await;
                fingerprints.push(metadata.ok().as_ref().map(FileFingerprint::from));
            }
            if self.seen.as_ref() != Some(&fingerprints) {
                self.seen = Some(fingerprints);
                return is_reload;
            }
        }
    }

    /// Makes the next poll count as a change, for example after a failed read.
    pub fn force_change(&mut self) {
        self.seen = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn watcher_reports_changes_reloads_and_retries_only() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let (reload_tx, reload_rx) = watch::channel(0);
        let mut watcher = FileWatcher::new(&[&path]).with_reload_trigger(reload_rx);
        assert!(!watcher.changed().await, "a missing file is reported, too");
        let quiet = Duration::from_secs(60);
        let next = tokio::time::timeout(quiet, watcher.changed());
        assert!(next.await.is_err());
        std::fs::write(&path, "text").unwrap();
        assert!(!watcher.changed().await);
        reload_tx.send_replace(1);
        assert!(watcher.changed().await);
        watcher.force_change();
        assert!(!watcher.changed().await);
        let next = tokio::time::timeout(quiet, watcher.changed());
        assert!(next.await.is_err());
    }
}
