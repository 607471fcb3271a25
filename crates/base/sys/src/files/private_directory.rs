//! Directories that belong to the user of this process, with mode 700. All functions block.
//!
//! An existing directory with another owner or mode is rejected rather than repaired: others may
//! already have read its secrets, or put files into it.

use std::{
    fs::{self, DirBuilder, File, Metadata, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::Path,
};

use rustix::{
    fs::{Access, AtFlags, CWD, accessat},
    io::Errno,
    process::geteuid,
};

const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
/// Name of the lock file. The directory itself cannot be locked, because NFS locks only files that
/// are open for writing.
const LOCK_FILE_NAME: &str = "agent.lock";

/// Reason why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// The path is a file or a symbolic link.
    #[error("it is not a directory")]
    NotDirectory,
    /// The directory belongs to another user.
    #[error("its owner is user {found}, expected {expected}")]
    Owner {
        /// ID of the owner.
        found: u32,
        /// ID of this process's user.
        expected: u32,
    },
    /// The directory's mode is not 700.
    #[error("its mode is {0:03o}, expected 700")]
    Mode(u32),
    /// Another process holds the lock.
    #[error("another agent uses it")]
    Locked,
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Returns whether permissions or a read-only mount keep this process from creating the directory,
/// or files in it. Changes nothing.
pub fn is_unwritable(path: &Path) -> bool {
    let access = Access::WRITE_OK | Access::EXEC_OK;
    // Check as the effective user: unlike the real user, it has this process's capabilities.
    let results = path.ancestors();
    let mut results = results.map(|path| accessat(CWD, path, access, AtFlags::EACCESS));
    let nearest = results.find(|result| *result != Err(Errno::NOENT));
    matches!(nearest, Some(Err(Errno::ACCESS | Errno::ROFS)))
}

/// Returns whether the directory exists.
///
/// # Errors
/// If it exists and is not private.
pub fn exists(path: &Path) -> Result<bool, DirectoryError> {
    match fs::symlink_metadata(path) {
        Ok(metadata) => check_owner_and_mode(&metadata, geteuid().as_raw()).map(|()| true),
        Err(_) => Ok(false),
    }
}

/// Returns whether `path` is writable, and its nearest existing parent belongs to this process's
/// user or to root. Any other owner of the parent could replace the directory.
pub fn is_writable_with_trusted_parent(path: &Path) -> bool {
    let mut parents = path.ancestors().skip(1);
    let parent = parents.find_map(|parent| fs::metadata(parent).ok());
    let owners = [0, geteuid().as_raw()];
    let is_trusted = parent.is_some_and(|parent| parent.is_dir() && owners.contains(&parent.uid()));
    is_trusted && !is_unwritable(path)
}

/// Creates the directory and its parents if they are missing.
///
/// # Errors
/// If that fails, or it exists and is not private.
pub fn create(path: &Path) -> Result<(), DirectoryError> {
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_DIRECTORY_MODE)
        .create(path)?;
    check_owner_and_mode(&fs::symlink_metadata(path)?, geteuid().as_raw())
}

/// Creates the directory if it is missing, and locks it until the returned file is dropped.
///
/// # Errors
/// As [`create`], or if another process has the lock.
pub fn lock(path: &Path) -> Result<File, DirectoryError> {
    create(path)?;
    let file = File::create(path.join(LOCK_FILE_NAME))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DirectoryError::Locked),
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

fn check_owner_and_mode(metadata: &Metadata, expected: u32) -> Result<(), DirectoryError> {
    match (metadata.uid(), metadata.mode() & 0o777) {
        _ if !metadata.is_dir() => Err(DirectoryError::NotDirectory),
        (found, _) if found != expected => Err(DirectoryError::Owner { found, expected }),
        (_, PRIVATE_DIRECTORY_MODE) => Ok(()),
        (_, mode) => Err(DirectoryError::Mode(mode)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn directory_is_created_private_and_has_one_holder() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("state/agent");
        assert!(is_writable_with_trusted_parent(&path) && !exists(&path).unwrap());
        let _lock = lock(&path).unwrap();
        assert!(exists(&path).unwrap() && exists(path.parent().unwrap()).unwrap());
        assert!(matches!(lock(&path), Err(DirectoryError::Locked)));
    }

    #[test]
    fn open_or_foreign_directory_is_rejected_and_left_unchanged() {
        let home = tempfile::tempdir().unwrap();
        let (path, link) = (home.path().join("agent"), home.path().join("link"));
        create(&path).unwrap();
        symlink(&path, &link).unwrap();
        assert!(matches!(lock(&link), Err(DirectoryError::NotDirectory)));

        let metadata = fs::metadata(&path).unwrap();
        let foreign = check_owner_and_mode(&metadata, metadata.uid() + 1);
        assert!(matches!(foreign, Err(DirectoryError::Owner { .. })));

        fs::set_permissions(&path, fs::Permissions::from_mode(0o750)).unwrap();
        for error in [lock(&path).unwrap_err(), exists(&path).unwrap_err()] {
            assert_eq!(error.to_string(), "its mode is 750, expected 700");
        }
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
    }

    #[test]
    fn file_is_no_usable_parent() {
        assert!(!is_writable_with_trusted_parent(Path::new(
            "/dev/null/sidecar"
        )));
    }
}
