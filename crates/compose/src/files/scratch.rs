//! The place in which a host checks and builds a release. It has two trees:
//!
//! - `files` has only files of the release, so images get neither data nor anything else of one host.
//! - `view` shows the whole file system as it will be, by symbolic links. Compose finds the new files there, beside an `.env` or
//!   a `../common.env` that only the host has.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::{
    content::{self, is_absence},
    tree::at,
};

pub const FILES: &str = "files";
pub const VIEW: &str = "view";

/// It is removed when this is dropped.
#[derive(Debug)]
pub struct Scratch {
    pub path: PathBuf,
}

impl Scratch {
    /// Replaces what a killed run has left at the path.
    pub fn create(path: PathBuf) -> io::Result<Self> {
        match fs::remove_dir_all(&path) {
            Err(error) if !is_absence(&error) => return Err(at(&path)(error)),
            _ => content::make_private_directory(&path)?,
        }
        Ok(Self { path })
    }

    pub(super) fn file(&self, path: &str) -> PathBuf {
        self.path.join(FILES).join(path)
    }

    /// Returns the view of a directory of the host. Entries can be changed there without any effect on the host.
    pub fn view(&self, directory: &Path) -> io::Result<PathBuf> {
        let view = match directory.parent().zip(directory.file_name()) {
            Some((parent, name)) => self.view(parent)?.join(name),
            None => self.path.join(VIEW),
        };
        if view.is_symlink() {
            fs::remove_file(&view).map_err(at(&view))?;
        }
        if !view.is_dir() {
            fs::create_dir(&view).map_err(at(&view))?;
            for entry in directory.read_dir().into_iter().flatten().flatten() {
                symlink(entry.path(), view.join(entry.file_name())).map_err(at(&view))?;
            }
        }
        Ok(view)
    }

    /// Lets the view show a link to `target` at a path of the host, or nothing.
    pub(super) fn show(&self, path: &Path, target: Option<&Path>) -> io::Result<()> {
        let link = self
            .view(path.parent().unwrap_or(path))?
            .join(path.file_name().unwrap_or_default());
        // Of a link, this removes only the link.
        match fs::remove_dir_all(&link) {
            Err(error) if !is_absence(&error) => Err(at(&link)(error)),
            _ => target.map_or(Ok(()), |target| symlink(target, &link).map_err(at(&link))),
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // If it stays, the next run replaces it.
        let _ = fs::remove_dir_all(&self.path);
    }
}
