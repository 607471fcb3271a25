//! The temporary directory in which a host checks and builds an upload. It has two trees:
//!
//! - `files` has only the upload's files, so images contain no data or other host-specific files.
//! - `view` mirrors the whole file system as it will be, using symlinks. There Compose finds the
//!   new files next to an `.env` or `../common.env` that only the host has.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{
    content::{self, is_not_found},
    tree::prefix_error_with_path,
};

pub const FILES_SUBDIRECTORY: &str = "files";
pub const MIRROR_SUBDIRECTORY: &str = "view";

/// The entries of one mirrored directory that differ from the host's directory, each with its
/// symlink target. `None` hides the entry.
type LinkTargets = BTreeMap<OsString, Option<PathBuf>>;

/// A private temporary directory, which is removed on drop.
#[derive(Debug)]
pub struct ScratchDirectory {
    pub path: PathBuf,
}

impl ScratchDirectory {
    /// Creates the directory, replacing anything that a killed run left at `path`.
    pub fn create(path: PathBuf) -> io::Result<Self> {
        remove_all(&path)?;
        content::make_private_directory(&path)?;
        Ok(Self { path })
    }

    pub(super) fn file_path(&self, path: &str) -> PathBuf {
        self.path.join(FILES_SUBDIRECTORY).join(path)
    }

    /// Mirrors a host directory in the `view` tree using symlinks, and returns the mirror's path.
    /// Its entries can be changed without any effect on the host.
    pub fn mirror_directory(&self, directory: &Path) -> io::Result<PathBuf> {
        self.mirror_with_overrides(directory, &LinkTargets::new())
    }

    /// Makes each host path appear in the view as a symlink to its target, or hides it if the
    /// target is `None`.
    pub(super) fn redirect_paths(
        &self,
        paths: impl IntoIterator<Item = (PathBuf, Option<PathBuf>)>,
    ) -> io::Result<()> {
        let mut directories = BTreeMap::<PathBuf, LinkTargets>::new();
        for (path, target) in paths {
            let directory = path.parent().unwrap_or(&path).to_owned();
            directories
                .entry(directory)
                .or_default()
                .insert(path.file_name().unwrap_or_default().to_owned(), target);
        }
        directories.iter().try_for_each(|(directory, targets)| {
            self.mirror_with_overrides(directory, targets).map(drop)
        })
    }

    fn mirror_with_overrides(
        &self,
        directory: &Path,
        targets: &LinkTargets,
    ) -> io::Result<PathBuf> {
        let view = match directory.parent().zip(directory.file_name()) {
            Some((parent, name)) => self.mirror_directory(parent)?.join(name),
            None => self.path.join(MIRROR_SUBDIRECTORY),
        };
        if view.is_symlink() {
            fs::remove_file(&view).map_err(prefix_error_with_path(&view))?;
        }
        if view.is_dir() {
            targets
                .keys()
                .try_for_each(|name| remove_all(&view.join(name)))?;
        } else {
            fs::create_dir(&view).map_err(prefix_error_with_path(&view))?;
            let entries = directory.read_dir().into_iter().flatten().flatten();
            for entry in entries.filter(|entry| !targets.contains_key(&entry.file_name())) {
                symlink(entry.path(), view.join(entry.file_name()))
                    .map_err(prefix_error_with_path(&view))?;
            }
        }
        for (name, target) in targets {
            if let Some(target) = target {
                let link = view.join(name);
                symlink(target, &link).map_err(prefix_error_with_path(&link))?;
            }
        }
        Ok(view)
    }
}

/// Removes a tree if it exists. For a symlink, removes only the link.
fn remove_all(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if !is_not_found(&error) => Err(prefix_error_with_path(path)(error)),
        _ => Ok(()),
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        // Ignore failure: the next run replaces the directory.
        let _ = fs::remove_dir_all(&self.path);
    }
}
