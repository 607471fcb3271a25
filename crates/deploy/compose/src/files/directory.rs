//! The project's directory on a host, and the record of what `sidecar up` uploaded to it.
//!
//! A mounted file is updated when its service is deployed, and reverted in a rollback. Both
//! versions are stored until the service passes its checks, and each change is recorded before it
//! is made. So any later deploy can finish or undo it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateFile},
    json,
};

use super::{
    content::{self, FileVersion},
    environment::ForwardedVariables,
    history::ProjectHistory,
    manifest::Manifest,
    root::{self, ConfinedDirectory, content_of},
    sqlite::SqliteJournalActivity,
    state_link::require_target,
    tree::{STATE_DIRECTORY, prefix_error_with_path},
};

const UPLOAD_RECORD_FILE: StateFile = StateFile {
    name: "sent.json",
    version: 1,
    bytes_max: 256 << 20,
    recovery: RecoveryPolicy::Secret,
    consequence_if_lost: "`sidecar up` no longer replaces files that are not in Git",
};
/// Number of deleted files that a host remembers.
const DELETED_FILES_MAX: usize = 1000;
/// Subdirectory with the file contents of unfinished changes, named by blob ID.
const FILE_CONTENTS_DIRECTORY: &str = "contents";
/// Subdirectory with backups of host files that were overwritten by files listed under `include` in
/// `sidecar.yaml`.
pub(super) const BACKUPS_DIRECTORY: &str = "replaced";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UploadRecord {
    pub manifest: Manifest,
    pub history: ProjectHistory,
    pub(super) changes: Vec<FileChange>,
    /// The files that an upload has deleted and none has sent since, oldest first. A service cannot
    /// have consumed these, so they may return to a data directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) deleted: Vec<String>,
    pub copies: Vec<UnfinishedDataCopy>,
    /// The state of each data copy that an unfinished `--move-data` left behind, by volume or
    /// directory.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) copy_states: BTreeMap<String, FailedMoveCopyState>,
    /// Fingerprints that version 0.7.0 recorded for data copied here by unfinished moves. That
    /// version also listed copies that a container had modified. This version never adds an entry,
    /// because version 0.7.0 would delete any copy listed here.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) fingerprints: BTreeMap<String, String>,
    /// Cached Compose output that the next deploy may reuse, keyed by a checksum of its inputs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub compose_answers: BTreeMap<String, String>,
}

/// The state of a volume or directory that a failed `--move-data` copied to this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedMoveCopyState {
    /// A fingerprint of the copied files. If they no longer match it, they were written to later
    /// and are protected like any other data.
    pub fingerprint: String,
    /// Whether a container may have written to the copy before the rollback.
    pub is_changed: bool,
}

crate::tuple_struct! {
    /// A volume or directory on this host into which `--move-data` has begun to copy a service's
    /// data.
    pub struct UnfinishedDataCopy {
        pub service: String,
        pub source: String,
    }
}

/// A pending change to one file. A content of `None` means that the file does not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FileChange {
    pub(super) path: String,
    /// The content that the old containers use, which a rollback restores.
    pub(super) before: Option<FileVersion>,
    /// The content found on disk, which differs from `before` after a killed run.
    pub(super) found: Option<FileVersion>,
    pub(super) after: Option<FileVersion>,
    /// The services that mount the file and have not yet passed their checks with the new content.
    pub(super) services: Vec<String>,
    /// Whether `after` has been written, and not rolled back since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_applied: bool,
    /// The mounted directory that contains the file. When the file is deleted, its empty parent
    /// directories are removed up to, but not including, this directory. If `None`, no directory is
    /// removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) kept_directory: Option<String>,
}

impl UploadRecord {
    /// Returns all stored variables, including those that `sidecar.yaml` no longer lists.
    pub fn all_stored_variables(&self) -> ForwardedVariables {
        self.history.all_variables(&self.manifest.environment)
    }

    pub fn failed_move_copy_state(&self, source: &str) -> Option<FailedMoveCopyState> {
        match self.fingerprints.get(source) {
            Some(fingerprint) => Some(FailedMoveCopyState {
                fingerprint: fingerprint.clone(),
                is_changed: true,
            }),
            None => self.copy_states.get(source).cloned(),
        }
    }

    pub fn record_unfinished_copy(&mut self, copy: UnfinishedDataCopy, state: FailedMoveCopyState) {
        self.fingerprints.remove(&copy.source);
        self.copy_states.insert(copy.source.clone(), state);
        if !self.copies.contains(&copy) {
            self.copies.push(copy);
        }
    }

    /// Updates the list of deleted files, after `path` has got this content.
    fn note_file_change(&mut self, path: &str, content: Option<&FileVersion>) {
        self.deleted.retain(|other| other != path);
        // Build output has new names in each version, which would push out all others.
        if content.is_none() && !self.manifest.is_under_include_path(path) {
            self.deleted.push(path.to_owned());
            self.deleted
                .drain(..self.deleted.len().saturating_sub(DELETED_FILES_MAX));
        }
    }

    /// Notes that `path` has this content now, which completes a change that leads to it.
    fn note_content(&mut self, path: &str, content: Option<&FileVersion>) {
        if let Some(position) = self.position_of_change(path) {
            let change = &mut self.changes[position];
            change.is_applied = change.after.as_ref() == content;
        }
    }

    fn position_of_change(&self, path: &str) -> Option<usize> {
        self.changes
            .binary_search_by(|change| change.path.as_str().cmp(path))
            .ok()
    }

    pub(super) fn unfinished_change(&self, path: &str) -> Option<&FileChange> {
        Some(&self.changes[self.position_of_change(path)?])
    }

    pub fn was_content_uploaded(&self, path: &str, found: &FileVersion) -> bool {
        self.manifest
            .entry(path)
            .is_some_and(|entry| entry.content.id == found.id)
            || self
                .unfinished_change(path)
                .is_some_and(|change| change.has_version_with_blob_id(&found.id))
    }

    /// The paths of the sent files, and those that a rollback would restore.
    pub(super) fn uploaded_and_pending_paths(&self) -> BTreeSet<String> {
        let changed = self.changes.iter().map(|change| change.path.clone());
        self.manifest.paths().chain(changed).collect()
    }
}

impl FileChange {
    pub(super) fn has_version_with_blob_id(&self, id: &str) -> bool {
        [&self.before, &self.found, &self.after]
            .into_iter()
            .flatten()
            .any(|content| content.id == id)
    }
}

/// A point in a deploy at which mounted files are updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountedFileUpdatePhase {
    /// New containers are about to start.
    Start,
    /// The old containers are about to be restored.
    Rollback,
    /// The new containers have passed their checks.
    Success,
}

#[derive(Debug, Clone)]
pub struct ProjectDirectory {
    pub root: PathBuf,
    /// The record of past uploads. Empty if nothing was uploaded yet.
    pub record: UploadRecord,
}

impl ProjectDirectory {
    pub fn open(root: &Path) -> io::Result<Self> {
        let own = root.join(STATE_DIRECTORY);
        require_target(&own)?;
        let parse = |bytes: &[u8]| Ok(json::decode(&String::from_utf8_lossy(bytes))?);
        let record = UPLOAD_RECORD_FILE
            .read(&own, parse)
            .map_err(prefix_error_with_path(&own.join(UPLOAD_RECORD_FILE.name)))?;
        Ok(Self {
            root: root.to_owned(),
            record: record.unwrap_or_default(),
        })
    }

    /// Opens the nearest directory at or above `path` that `sidecar up` uploaded a project to.
    /// If that is the directory of `already_open`, its record is reused instead of parsed again.
    pub fn find_enclosing(path: &Path, already_open: Option<Self>) -> io::Result<Option<Self>> {
        let mut ancestors = path.ancestors();
        let has_state = |root: &&Path| root.join(STATE_DIRECTORY).symlink_metadata().is_ok();
        let Some(root) = ancestors.find(has_state) else {
            return Ok(None);
        };
        match already_open {
            Some(open) if open.root.canonicalize()? == root.canonicalize()? => Ok(Some(Self {
                root: root.to_owned(),
                record: open.record,
            })),
            _ => Self::open(root).map(Some),
        }
    }

    pub(super) fn last_saved(&self) -> Option<SystemTime> {
        let file = self
            .root
            .join(STATE_DIRECTORY)
            .join(UPLOAD_RECORD_FILE.name);
        file.metadata().ok()?.modified().ok()
    }

    /// Saves the upload record to disk, and deletes the stored file contents that the record no
    /// longer refers to.
    pub fn save(&self) -> io::Result<()> {
        self.state_directory()?.write_file(
            UPLOAD_RECORD_FILE.name,
            &mut &UPLOAD_RECORD_FILE.encode(&self.record)[..],
            0o600,
        )?;
        for stored in self
            .contents_directory()
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
        {
            let id = stored.file_name();
            let mut changes = self.record.changes.iter();
            if !changes.any(|change| change.has_version_with_blob_id(&id.to_string_lossy())) {
                fs::remove_file(stored.path()).map_err(prefix_error_with_path(&stored.path()))?;
            }
        }
        Ok(())
    }

    /// Records that these services now run on this host, so the data that an unfinished move copied
    /// for them counts as their real data.
    pub fn mark_moved_data_in_use(&mut self, services: &BTreeSet<String>) -> io::Result<()> {
        let UploadRecord {
            copies,
            copy_states,
            fingerprints,
            ..
        } = &mut self.record;
        let count = copies.len();
        for copy in copies.extract_if(.., |copy| services.contains(&copy.service)) {
            copy_states.remove(&copy.source);
            fingerprints.remove(&copy.source);
        }
        if copies.len() == count {
            Ok(())
        } else {
            self.save()
        }
    }

    /// Updates the files that `services` mount for a deploy phase: a rollback restores their old
    /// contents, and the other phases write the new ones. `None` means all services.
    pub fn update_mounted_files(
        &mut self,
        phase: MountedFileUpdatePhase,
        services: Option<&[&str]>,
    ) -> io::Result<()> {
        let is_selected =
            |name: &String| services.is_none_or(|services| services.contains(&name.as_str()));
        let is_rollback = phase == MountedFileUpdatePhase::Rollback;
        let (mut due, mut has_selected) = (Vec::new(), false);
        for change in &mut self.record.changes {
            if !change.services.iter().any(is_selected) {
                continue;
            }
            has_selected = true;
            // Write a file only once, since the new container may consume it.
            if is_rollback || !change.is_applied {
                due.push(change.clone());
            }
            change.is_applied &= !is_rollback;
        }
        if !has_selected {
            return Ok(());
        }
        let due = Vec::from_iter(due.iter().map(|change| {
            let wanted = if is_rollback {
                &change.before
            } else {
                &change.after
            };
            (change, wanted.as_ref())
        }));
        let contents = self.contents_directory();
        self.apply_file_changes(&due, &|_, content| contents.join(&content.id))?;
        if phase != MountedFileUpdatePhase::Success {
            return self.save();
        }
        for change in &mut self.record.changes {
            change.services.retain(|name| !is_selected(name));
        }
        self.forget_applied_changes()
    }

    pub(super) fn forget_applied_changes(&mut self) -> io::Result<()> {
        self.record
            .changes
            .retain(|change| !change.services.is_empty());
        self.save()
    }

    /// Writes or deletes files so that they have their wanted contents. `source` returns the path
    /// from which to copy a content. After a success, the caller saves the record.
    pub(super) fn apply_file_changes(
        &mut self,
        due: &[(&FileChange, Option<&FileVersion>)],
        source: &dyn Fn(&str, &FileVersion) -> PathBuf,
    ) -> io::Result<()> {
        self.write_files(due, source).inspect_err(|_| {
            // The next deploy needs to know which files were changed before the error. That error
            // is the one to report.
            self.save().ok();
        })
    }

    fn write_files(
        &mut self,
        due: &[(&FileChange, Option<&FileVersion>)],
        source: &dyn Fn(&str, &FileVersion) -> PathBuf,
    ) -> io::Result<()> {
        let root =
            ConfinedDirectory::new(self.root.clone(), self.record.uploaded_and_pending_paths());
        // Delete first, since a deleted file may be in the way of a new directory.
        let deleted = due.iter().filter(|(_, wanted)| wanted.is_none());
        for (change, wanted) in deleted
            .clone()
            .chain(due.iter().filter(|(_, wanted)| wanted.is_some()))
        {
            let found = root.content_id_and_mode(&change.path)?;
            if found.as_ref() == *wanted {
                self.record.note_content(&change.path, *wanted);
                continue;
            }
            // Skip a file that the service or a user has modified since the preflight check.
            if found.is_some_and(|found| !change.has_version_with_blob_id(&found.id)) {
                continue;
            }
            match (
                wanted,
                self.detect_sqlite_use(&change.path, &self.record.manifest),
            ) {
                (_, SqliteJournalActivity::Written) | (None, SqliteJournalActivity::Opened) => {
                    continue;
                }
                (Some(wanted), _) => root.write_file(
                    &change.path,
                    &mut root::open(&source(&change.path, wanted))?,
                    wanted.mode,
                )?,
                (None, SqliteJournalActivity::None) => root.remove(&change.path)?,
            }
            self.record.note_content(&change.path, *wanted);
            self.record.note_file_change(&change.path, *wanted);
        }
        // Remove emptied directories: Prisma, for example, treats one as a broken migration.
        let emptied = deleted.filter_map(|(change, _)| {
            Some((
                change.path.rsplit_once('/')?.0,
                change.kept_directory.as_ref()?,
            ))
        });
        for (directory, kept) in BTreeSet::from_iter(emptied) {
            root.remove_empty_parents(directory, kept);
        }
        Ok(())
    }

    /// Whether the host's file at `path` has content from a checkout: either the content that was
    /// uploaded earlier, or the content in the `next` manifest.
    pub(super) fn matches_checkout(&self, path: &str, next: &Manifest) -> bool {
        let Ok(Some(found)) = content_of(&self.root.join(path)) else {
            return false;
        };
        self.record.was_content_uploaded(path, &found)
            || next
                .entry(path)
                .is_some_and(|new| new.content.id == found.id)
    }

    pub(super) fn detect_sqlite_use(&self, path: &str, next: &Manifest) -> SqliteJournalActivity {
        SqliteJournalActivity::detect(&self.root, path, |journal| {
            self.matches_checkout(journal, next)
        })
    }

    pub(super) fn store_content_by_blob_id(
        &self,
        content: &FileVersion,
        source: &Path,
    ) -> io::Result<()> {
        let path = format!("{FILE_CONTENTS_DIRECTORY}/{}", content.id);
        self.state_directory()?
            .write_file(&path, &mut root::open(source)?, 0o600)
    }

    /// Backs up a file under a name that includes its blob ID, so that no backup overwrites
    /// another.
    pub(super) fn back_up_host_file(&self, path: &str) -> io::Result<()> {
        let file = self.root.join(path);
        let id = content_of(&file)?.unwrap_or_default().id;
        self.state_directory()?.write_file(
            &format!("{BACKUPS_DIRECTORY}/{path}.{id:.8}"),
            &mut root::open(&file)?,
            0o600,
        )
    }

    fn contents_directory(&self) -> PathBuf {
        self.root
            .join(STATE_DIRECTORY)
            .join(FILE_CONTENTS_DIRECTORY)
    }

    fn state_directory(&self) -> io::Result<ConfinedDirectory> {
        let path = self.root.join(STATE_DIRECTORY);
        let own = ConfinedDirectory::new(path.clone(), BTreeSet::new());
        if !path.join(UPLOAD_RECORD_FILE.name).exists() {
            content::make_private_directory(&path)?;
            own.write_file(".gitignore", &mut &b"*\n"[..], 0o644)?;
        }
        Ok(own)
    }
}
