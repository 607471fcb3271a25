//! HAProxy's configuration file on disk: replaced atomically, and rolled back if the new version
//! fails.
//!
//! New text is first written to a temporary file in the same directory. On installation the
//! previous, working file is kept as a backup until HAProxy runs the new one. After any failure,
//! including a crash of the agent, the path refers to a configuration that HAProxy has accepted, or
//! the next start restores one.

use std::{
    ffi::OsString,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use sys::files::draft::{DEFAULT_FILE_MODE, DraftFile, sync_parent_directory};

use super::error::HaproxyError;

/// Paths of the configuration file, of the draft of its next version, and of its backup.
#[derive(Debug, Clone)]
pub(super) struct ConfigFile {
    path: PathBuf,
    draft_path: PathBuf,
    backup_path: PathBuf,
}

impl ConfigFile {
    /// Derives the draft and backup paths for the configuration file at `path`, after resolving
    /// symbolic links.
    pub(super) fn new(path: &Path) -> Self {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let beside = |suffix: &str| {
            let mut name = OsString::from(".");
            name.push(path.file_name().unwrap_or_default());
            name.push(suffix);
            path.with_file_name(name)
        };
        Self {
            draft_path: beside(".sidecar-new"),
            backup_path: beside(".sidecar-kept"),
            path,
        }
    }

    /// Returns the path of the temporary file that [`ConfigFile::write_draft`] writes.
    pub(super) fn draft_path(&self) -> &Path {
        &self.draft_path
    }

    /// Current text; empty if there is no file.
    pub(super) fn text(&self) -> String {
        let bytes = fs::read(&self.path).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Writes a draft next to the file, with the file's owner and permissions, and syncs it to
    /// disk.
    ///
    /// # Errors
    /// If a file system operation fails. No file is left behind.
    pub(super) fn write_draft(&self, text: &str) -> Result<DraftFile, HaproxyError> {
        let write = || -> io::Result<DraftFile> {
            let mut draft = DraftFile::create(self.draft_path.clone(), DEFAULT_FILE_MODE)?;
            if let Ok(metadata) = fs::metadata(&self.path) {
                draft.set_permissions(metadata.permissions())?;
                // Only root may change a file's owner. If this fails, the new file simply belongs
                // to the agent's user.
                let _ = draft.copy_owner(&metadata);
            }
            draft.write_and_sync(text.as_bytes())?;
            Ok(draft)
        };
        write().map_err(|cause| config_write_error("write", &self.draft_path, &cause))
    }

    /// Installs the draft and keeps a backup of the replaced file.
    ///
    /// # Errors
    /// If a file system operation fails. The file is then unchanged.
    pub(super) fn replace_with_draft(&self, draft: DraftFile) -> Result<(), HaproxyError> {
        if self.path.exists() {
            let kept = self.draft_path.with_extension("sidecar-copy");
            // Copy under a temporary name first, so that the backup is complete or absent.
            let copied =
                fs::copy(&self.path, &kept).and_then(|_| fs::rename(&kept, &self.backup_path));
            copied.map_err(|cause| {
                let _ = fs::remove_file(&kept);
                config_write_error("keep a copy of", &self.path, &cause)
            })?;
        }
        rename_or_overwrite(draft.path(), &self.path).map_err(|cause| {
            self.restore_backup();
            config_write_error("replace", &self.path, &cause)
        })
    }

    /// Deletes the backup. Call it once HAProxy runs the newly installed configuration.
    pub(super) fn discard_backup(&self) {
        let _ = fs::remove_file(&self.backup_path);
    }

    /// Restores the backup, if there is one. Returns whether it did.
    pub(super) fn restore_backup(&self) -> bool {
        if !self.backup_path.exists() {
            return false;
        }
        let restored = rename_or_overwrite(&self.backup_path, &self.path);
        if let Err(error) = &restored {
            tracing::warn!(file = %self.path.display(), %error, "cannot restore the last valid file");
        }
        restored.is_ok()
    }
}

fn config_write_error(action: &str, path: &Path, cause: &io::Error) -> HaproxyError {
    let path = path.display();
    HaproxyError::Step("write", format!("cannot {action} {path}: {cause}"))
}

/// Renames `from` to `to`. A bind-mounted file, as Docker and Podman create for single files,
/// cannot be replaced by a rename, so its content is overwritten instead.
fn rename_or_overwrite(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            fs::copy(from, to)?;
            File::open(to)?.sync_all()?;
            fs::remove_file(from)
        }
        Err(error) => Err(error),
        Ok(()) => sync_parent_directory(to),
    }
}

#[cfg(test)]
mod tests {

    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use super::*;

    #[test]
    fn new_file_is_installed_and_confirmed_or_reverted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("haproxy.cfg");
        let file = ConfigFile::new(&path);
        let draft = file.write_draft("one").unwrap();
        file.replace_with_draft(draft).unwrap();
        assert!(!file.restore_backup(), "there was nothing before");
        file.discard_backup();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();

        let draft = file.write_draft("two").unwrap();
        assert_eq!(file.text(), "one");
        file.replace_with_draft(draft).unwrap();
        assert_eq!(file.text(), "two");
        assert!(file.restore_backup());
        assert_eq!(file.text(), "one");

        let draft = file.write_draft("three").unwrap();
        file.replace_with_draft(draft).unwrap();
        file.discard_backup();
        assert!(!file.restore_backup());
        assert_eq!(file.text(), "three");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn target_of_a_symlink_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("real.cfg"), dir.path().join("link.cfg"));
        fs::write(&path, "one").unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let file = ConfigFile::new(&link);
        let draft = file.write_draft("two").unwrap();
        file.replace_with_draft(draft).unwrap();
        file.discard_backup();
        assert_eq!(fs::read_to_string(&path).unwrap(), "two");
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    }

    #[test]
    fn missing_directory_is_named() {
        let file = ConfigFile::new(Path::new("/nonexistent/haproxy.cfg"));
        let error = file.write_draft("x").unwrap_err().to_string();
        let expected = "cannot write /nonexistent/.haproxy.cfg.sidecar-new";
        assert!(error.contains(expected), "{error}");
    }
}
