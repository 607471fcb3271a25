//! The only code that writes or deletes a project's files on a host.
//!
//! A path may not contain `..`, or go through a file or symlink that `sidecar up` uploaded. So a
//! symlink from a checkout cannot redirect an operation, either out of the project or into its
//! data. Symlinks that were made on the host, such as `data -> /mnt/disk`, are followed.
//!
//! The `cap-std` crate does not fit: it would reject that host-made link, but follow an uploaded
//! link to the project's data.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io::{self, Read, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Component, Path, PathBuf},
};

use sys::{files::draft::DraftFile, json};

use super::{
    content::{self, FileVersion, SYMLINK_MODE, copy_owner, create_readable_dir, is_not_found},
    privileged::{FileOperation, can_sudo, has_unassignable_owner, is_write_denied},
    tree::{parent_directories, prefix_error_with_path, walk},
};

/// Temporary name of a file while it is being written.
pub(super) const TEMPORARY_FILE_NAME: &str = ".sidecar-up-draft";

/// Maximum size of a file that is read through `sudo` because the SSH user has no permission to
/// read it.
const SUDO_READ_BYTES_MAX: u64 = 256 << 20;

/// A directory to which file operations are confined.
#[derive(Debug)]
pub(super) struct ConfinedDirectory {
    directory: PathBuf,
    /// The paths at which `up` has put a file or link, or is about to.
    managed: BTreeSet<String>,
}

impl ConfinedDirectory {
    pub(super) fn new(directory: PathBuf, managed: BTreeSet<String>) -> Self {
        Self { directory, managed }
    }

    /// Returns the absolute form of a relative path, or `None` if the path goes through a symlink
    /// that `sidecar up` uploaded.
    pub(super) fn resolve(&self, path: &str) -> io::Result<Option<PathBuf>> {
        let mut components = Path::new(path).components();
        if path.is_empty() || !components.all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other(format!(
                "invalid path {path:?}, expected one inside the project directory"
            )));
        }
        let is_redirected = parent_directories(path).any(|parent| {
            self.managed.contains(parent) && self.directory.join(parent).is_symlink()
        });
        Ok((!is_redirected).then(|| self.directory.join(path)))
    }

    pub(super) fn content_id_and_mode(&self, path: &str) -> io::Result<Option<FileVersion>> {
        self.resolve(path)?
            .map_or(Ok(None), |file| content_of(&file))
    }

    pub(super) fn write_file(
        &self,
        path: &str,
        source: &mut dyn Read,
        mode: u32,
    ) -> io::Result<()> {
        let file = self.resolve(path)?.ok_or_else(|| {
            io::Error::other(format!(
                "cannot write {path}: one of its parent directories is a symbolic link of the \
                 project"
            ))
        })?;
        perform_or_sudo(&FileOperation::Put { path: file, mode }, source)
    }

    pub(super) fn remove(&self, path: &str) -> io::Result<()> {
        self.resolve(path)?.map_or(Ok(()), |file| {
            perform_or_sudo(&FileOperation::Remove(file), &mut io::empty())
        })
    }

    /// Removes the directory `path` and its parents, as long as they are empty and below `kept`.
    pub(super) fn remove_empty_parents(&self, path: &str, kept: &str) {
        for parent in Vec::from_iter(parent_directories(path).chain([path]))
            .into_iter()
            .rev()
        {
            if parent.len() > kept.len()
                && let Ok(Some(directory)) = self.resolve(parent)
                && !directory
                    .read_dir()
                    .is_ok_and(|mut entries| entries.next().is_some())
                && !matches!(directory.try_exists(), Ok(false))
            {
                // Ignore a failure to remove the directory: it may be a symlink or a mount point,
                // or contain files that this user cannot see.
                let _ = perform_or_sudo(
                    &FileOperation::RemoveEmptyDirectory(directory),
                    &mut io::empty(),
                );
            }
        }
    }
}

/// Carries out an operation with the privileges of this process.
pub fn perform_operation(operation: &FileOperation, input: &mut dyn Read) -> io::Result<()> {
    match operation {
        FileOperation::Read(path) => {
            let mut file = content::open(path)?.take(SUDO_READ_BYTES_MAX);
            if io::copy(&mut file, &mut io::stdout())? == SUDO_READ_BYTES_MAX {
                return Err(prefix_error_with_path(path)(
                    io::ErrorKind::FileTooLarge.into(),
                ));
            }
            io::stdout().flush()
        }
        FileOperation::Identify(path) => {
            writeln!(
                io::stdout(),
                "{}",
                json::encode_to_string(&FileVersion::from_path(path)?)
            )
        }
        FileOperation::Put { path, mode } => write_atomically(path, input, *mode),
        FileOperation::Remove(path) => remove(path),
        FileOperation::RemoveEmptyDirectory(path) => {
            fs::remove_dir(path).map_err(prefix_error_with_path(path))
        }
    }
}

fn perform_or_sudo(operation: &FileOperation, input: &mut dyn Read) -> io::Result<()> {
    let needs_root = match operation {
        FileOperation::Put { path, .. } => {
            is_parent_read_only(path) || has_unassignable_owner(path)
        }
        FileOperation::Remove(path) | FileOperation::RemoveEmptyDirectory(path) => {
            is_parent_read_only(path)
        }
        FileOperation::Read(_) | FileOperation::Identify(_) => false,
    };
    match needs_root && can_sudo() {
        true => operation.run_as_root(input).map(drop),
        false => perform_operation(operation, input),
    }
}

/// Whether the parent directory of `path` is not writable by this user, who then cannot create or
/// delete the file.
pub(super) fn is_parent_read_only(path: &Path) -> bool {
    path.parent().is_some_and(is_write_denied)
}

/// Opens a project file, with sudo if needed: it may be a secret that only a container's user can
/// read.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    match content::open(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && can_sudo() => {
            let bytes = FileOperation::Read(path.to_owned()).run_as_root(&mut io::empty())?;
            Ok(Box::new(io::Cursor::new(bytes)))
        }
        outcome => outcome,
    }
}

pub(super) fn content_of(path: &Path) -> io::Result<Option<FileVersion>> {
    match FileVersion::from_path(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && can_sudo() => {
            let output = FileOperation::Identify(path.to_owned()).run_as_root(&mut io::empty())?;
            Ok(serde_json::from_slice(&output)?)
        }
        outcome => outcome,
    }
}

/// Replaces a file atomically, so that a running container which mounts it keeps seeing the old
/// version. The file keeps its owner. A new file gets its directory's owner, even under `sudo`.
fn write_atomically(path: &Path, source: &mut dyn Read, mode: u32) -> io::Result<()> {
    let draft = path.with_file_name(TEMPORARY_FILE_NAME);
    let write = || {
        let directory = path.parent().unwrap_or(path);
        create_readable_dir(directory)?;
        let is_new = path.symlink_metadata().is_err();
        if !is_new {
            remove_empty_directories(path)?;
        }
        let replaces = !is_new && path.is_file();
        let owner = if replaces { path } else { directory };
        if mode == SYMLINK_MODE {
            return content::place_link(io::read_to_string(source)?.as_ref(), &draft, path, owner);
        }
        let mut draft = DraftFile::create(draft, 0o600)?;
        draft.copy_from(source)?;
        draft.set_permissions(Permissions::from_mode(mode))?;
        copy_owner(owner, draft.path());
        // Call fsync only when replacing a file. A new file overwrites nothing that a crash could
        // lose, and a first upload has thousands of new files.
        if replaces {
            draft.sync()?;
        }
        draft.rename_to(path)
    };
    write().map_err(prefix_error_with_path(path))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if !is_not_found(&error) => Err(prefix_error_with_path(path)(error)),
        _ => Ok(()),
    }
}

/// Removes a tree of empty directories so that a file can be written in its place. Such a tree
/// exists if Docker created a directory for a missing bind-mounted file, or if an upload turns a
/// directory into a file.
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
