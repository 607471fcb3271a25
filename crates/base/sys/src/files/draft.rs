//! Atomic replacement of a file: the new content is written beside it, and then renamed over it.
//!
//! Readers see the old content or the new one. The caller decides on owner and mode, and on what to
//! do about a file that cannot be renamed, such as one that is mounted into a container. All
//! functions block.

use std::{
    fs::{self, File, Metadata, Permissions},
    io::{self, ErrorKind, Read},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown},
    path::{Path, PathBuf},
};

use tempfile::{NamedTempFile, TempPath};

/// Default file mode: read and write for all, restricted only by the umask.
pub const DEFAULT_FILE_MODE: u32 = 0o666;

/// A temporary file with the new content. It is deleted on drop, unless it was renamed to its
/// target.
#[derive(Debug)]
pub struct DraftFile(NamedTempFile);

impl DraftFile {
    /// Creates an empty temporary file at `path`, whose permissions are `mode` restricted by the
    /// umask. `path` must be in the same directory as the file to replace.
    pub fn create(path: PathBuf, mode: u32) -> io::Result<Self> {
        // Remove any leftover file first, because it would keep its old mode.
        super::ignore_not_found(fs::remove_file(&path))?;
        let mut options = File::options();
        let file = options
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&path)?;
        Ok(Self(NamedTempFile::from_parts(
            file,
            TempPath::try_from_path(path)?,
        )))
    }

    /// Returns the temporary path, so that an external command can validate the content.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Sets the mode, whatever the umask is.
    pub fn set_permissions(&self, permissions: Permissions) -> io::Result<()> {
        self.0.as_file().set_permissions(permissions)
    }

    /// Copies the owner and group from another file's metadata. Only root can change the owner.
    pub fn copy_owner(&self, source: &Metadata) -> io::Result<()> {
        fchown(self.0.as_file(), Some(source.uid()), Some(source.gid()))
    }

    /// Writes the content, and waits until it is on disk.
    pub fn write_and_sync(&mut self, mut content: &[u8]) -> io::Result<()> {
        self.copy_from(&mut content)?;
        self.sync()
    }

    /// Copies all of `source` into the file, without syncing it to disk.
    pub fn copy_from(&mut self, source: &mut dyn Read) -> io::Result<()> {
        io::copy(source, &mut self.0).map(drop)
    }

    /// Waits until the content is on disk.
    pub fn sync(&self) -> io::Result<()> {
        self.0.as_file().sync_all()
    }

    /// Renames the draft to `target`. Until [`sync_parent_directory`] has returned, a crash can
    /// bring back the old file.
    pub fn rename_to(self, target: &Path) -> io::Result<()> {
        self.0.persist(target).map(drop).map_err(io::Error::from)
    }
}

/// Syncs the parent directory of `path`, which makes a rename durable. Does nothing if this process
/// may not read the directory.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    match File::open(path.with_file_name(".")) {
        Ok(directory) => directory.sync_all(),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_draft_that_is_put_in_place_changes_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("file");
        fs::write(&target, "old").unwrap();
        let draft = || {
            let mut draft =
                DraftFile::create(target.with_extension("new"), DEFAULT_FILE_MODE).unwrap();
            draft.write_and_sync(b"new").unwrap();
            draft
        };
        drop(draft());
        assert_eq!(fs::read(&target).unwrap(), b"old");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        draft().rename_to(&target).unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn left_over_draft_passes_on_neither_mode_nor_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file.new");
        fs::write(&path, "left over").unwrap();
        let draft = DraftFile::create(path, 0o600).unwrap();
        let metadata = fs::metadata(draft.path()).unwrap();
        assert_eq!((metadata.mode() & 0o777, metadata.len()), (0o600, 0));
    }
}
