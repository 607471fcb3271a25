//! Directory traversal, and the file names that never count as service data.

use std::{
    fs::{self, Metadata},
    io,
    path::{Path, PathBuf},
};

use walkdir::WalkDir;

/// The link in the project directory that leads to the state of `sidecar up`. Until the first
/// deploy with version 0.10.0, it is the directory itself.
pub const STATE_DIRECTORY: &str = ".sidecar-up";
/// Files used to keep an otherwise empty directory in version control.
const GITKEEP_LIKE_FILE_NAMES: [&str; 4] = [".gitignore", ".gitkeep", ".keep", "README.md"];
/// Entries that a file system, a tool or sidecar creates next to a service's files.
const NON_DATA_FILE_NAMES: [&str; 9] = [
    ".env",
    ".git",
    STATE_DIRECTORY,
    "__pycache__",
    "compose.override.yaml",
    "compose.sidecar.yaml",
    "docker-compose.override.yml",
    "lost+found",
    "node_modules",
];
/// Bounds the descriptors that a deep tree needs.
const OPEN_DIRECTORIES_MAX: usize = 10;

type WalkEntry = io::Result<(PathBuf, Metadata)>;

pub fn is_gitkeep_like_file(path: &Path) -> bool {
    GITKEEP_LIKE_FILE_NAMES
        .iter()
        .any(|name| path.ends_with(name))
}

/// Whether a file or directory could be a service's data, judging by its name. Every scan for data
/// skips the entries for which this is false.
pub fn name_may_be_service_data(path: &Path) -> bool {
    !is_gitkeep_like_file(path) && !NON_DATA_FILE_NAMES.iter().any(|name| path.ends_with(name))
}

/// Lists a tree without following links. An entry that `is_wanted` rejects is left out with
/// everything below it.
///
/// Each directory is listed in descending order of names, which the checksum of a move depends on.
/// Entries that vanish meanwhile are skipped, since a running database deletes files all the time.
pub fn walk(root: &Path, is_wanted: impl Fn(&Path) -> bool) -> impl Iterator<Item = WalkEntry> {
    filtered_entries(
        WalkDir::new(root).sort_by(|one, other| other.file_name().cmp(one.file_name())),
        is_wanted,
    )
}

/// Lists up to `limit` entries that may be data, in any order. Unlike [`walk`], it is cheap in a
/// huge directory.
pub fn sample_data_entries(root: &Path, limit: usize) -> impl Iterator<Item = WalkEntry> {
    filtered_entries(WalkDir::new(root), name_may_be_service_data).take(limit)
}

fn filtered_entries(
    tree: WalkDir,
    is_wanted: impl Fn(&Path) -> bool,
) -> impl Iterator<Item = WalkEntry> {
    tree.follow_root_links(false)
        .max_open(OPEN_DIRECTORIES_MAX)
        .into_iter()
        .filter_entry(move |entry| entry.depth() == 0 || is_wanted(entry.path()))
        .filter_map(|entry| {
            let (depth, path, metadata) = match entry {
                Ok(entry) => {
                    // Callers need the standard library's type, which `walkdir` does not return.
                    let metadata = fs::symlink_metadata(entry.path());
                    (entry.depth(), entry.into_path(), metadata)
                }
                Err(error) => {
                    let path = error.path().map(Path::to_owned).unwrap_or_default();
                    (error.depth(), path, Err(error.into_io_error()?))
                }
            };
            match metadata {
                Ok(metadata) => Some(Ok((path, metadata))),
                Err(error) if depth > 0 && error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => Some(Err(prefix_error_with_path(&path)(error))),
            }
        })
}

/// Like [`walk`], without the directories.
pub fn walk_files(
    root: &Path,
    is_wanted: impl Fn(&Path) -> bool,
) -> impl Iterator<Item = WalkEntry> {
    walk(root, is_wanted).filter(|entry| !matches!(entry, Ok((_, metadata)) if metadata.is_dir()))
}

/// The parent directories of a path in a manifest, the outermost first.
pub(super) fn parent_directories(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

/// Returns a function that prefixes an I/O error with `path`.
pub fn prefix_error_with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Returns `path` relative to `root`, in the form that messages and manifests use.
pub fn relative_path(root: &Path, path: &Path) -> Option<String> {
    Some(path.strip_prefix(root).ok()?.to_str()?.to_owned())
}

/// Whether `path` is at or below one of the `outer` paths.
pub fn is_under_any_path(path: &str, outer: &[String]) -> bool {
    outer.iter().any(|outer| Path::new(path).starts_with(outer))
}
