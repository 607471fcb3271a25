//! The only code that writes or deletes the files of a project on a host.
//!
//! A path cannot contain `..`, and cannot lead through a file that `up` manages. So no symbolic link from a checkout redirects an
//! operation, whether it points outside the project or at its data. All other links were made on the host, as `data -> /mnt/disk`
//! is, and are followed. `cap-std` draws another line: it rejects that link, and follows one to the project's data.

use std::{
    collections::BTreeSet,
    fs,
    fs::Permissions,
    io,
    io::Read,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Component, Path, PathBuf},
};

use host::files::draft::Draft;

use super::{
    content::{Content, LINK, copy_owner, is_absence, make_directory},
    tree::{at, parents, walk},
};

/// The name of a file while it is written.
pub(super) const DRAFT: &str = ".sidecar-up-draft";

/// A directory that confines file operations.
#[derive(Debug)]
pub(super) struct Root {
    directory: PathBuf,
    /// The paths at which `up` has put a file or link, or is about to.
    managed: BTreeSet<String>,
}

impl Root {
    pub(super) fn new(directory: PathBuf, managed: BTreeSet<String>) -> Self {
        Self { directory, managed }
    }

    /// Returns the full path, or `None` if it leads through a managed link.
    pub(super) fn resolve(&self, path: &str) -> io::Result<Option<PathBuf>> {
        let mut components = Path::new(path).components();
        if path.is_empty() || !components.all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other(format!(
                "invalid path {path:?}, expected one inside the project directory"
            )));
        }
        let is_redirected = parents(path).any(|parent| {
            self.managed.contains(parent) && self.directory.join(parent).is_symlink()
        });
        Ok((!is_redirected).then(|| self.directory.join(path)))
    }

    pub(super) fn content(&self, path: &str) -> io::Result<Option<Content>> {
        self.resolve(path)?
            .map_or(Ok(None), |file| Content::of(&file))
    }

    pub(super) fn put(&self, path: &str, source: &mut dyn Read, mode: u32) -> io::Result<()> {
        let file = self.resolve(path)?.ok_or_else(|| {
            io::Error::other(format!(
                "cannot write {path}: one of its parent directories is a symbolic link of the project"
            ))
        })?;
        put(&file, source, mode)
    }

    pub(super) fn remove(&self, path: &str) -> io::Result<()> {
        self.resolve(path)?.map_or(Ok(()), |file| remove(&file))
    }
}

/// Replaces a file at once, so that a container which mounts it keeps the old one. The file keeps its owner. A new one gets that
/// of its directory, also under `sudo`.
fn put(path: &Path, source: &mut dyn Read, mode: u32) -> io::Result<()> {
    let draft = path.with_file_name(DRAFT);
    let write = || {
        let directory = path.parent().unwrap_or(path);
        make_directory(directory)?;
        remove_empty_directories(path)?;
        let owner = if path.is_file() { path } else { directory };
        if mode == LINK {
            remove(&draft)?;
            symlink(io::read_to_string(source)?, &draft)?;
            copy_owner(owner, &draft);
            return fs::rename(&draft, path);
        }
        let mut draft = Draft::create(draft, 0o600)?;
        draft.copy_from(source)?;
        draft.set_permissions(Permissions::from_mode(mode))?;
        copy_owner(owner, draft.path());
        // A new file replaces nothing, and a first upload has thousands.
        if path.exists() {
            draft.sync()?;
        }
        draft.put_in_place(path)
    };
    write().map_err(at(path))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if !is_absence(&error) => Err(at(path)(error)),
        _ => Ok(()),
    }
}

/// Docker creates a directory in the place of a missing file, and a release may turn a directory into a file.
fn remove_empty_directories(root: &Path) -> io::Result<()> {
    let mut entries = Vec::new();
    if root.is_dir() && !root.is_symlink() {
        entries = walk(root, |_| true).collect::<io::Result<_>>()?;
    }
    entries
        .iter()
        .rev()
        .try_for_each(|(path, _)| fs::remove_dir(path))
}
