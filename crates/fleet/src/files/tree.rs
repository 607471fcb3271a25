//! Walks through directories, and the names in them that are no data.

use std::{
    collections::BTreeSet,
    fs::Metadata,
    io,
    path::{Path, PathBuf},
};

/// What `sidecar up` keeps in the project's directory.
pub const OWN_DIRECTORY: &str = ".sidecar-up";
/// Files by which version control keeps an empty directory.
const PLACEHOLDERS: [&str; 4] = [".gitignore", ".gitkeep", ".keep", "README.md"];
/// Entries that a file system, a tool or this program writes beside the files of a service.
const BY_PRODUCTS: [&str; 9] = [
    ".env",
    ".git",
    OWN_DIRECTORY,
    "__pycache__",
    "compose.override.yaml",
    "compose.sidecar.yaml",
    "docker-compose.override.yml",
    "lost+found",
    "node_modules",
];

pub fn is_placeholder(path: &Path) -> bool {
    PLACEHOLDERS.iter().any(|name| path.ends_with(name))
}

/// Whether an entry says nothing about data in its directory.
pub fn is_incidental(path: &Path) -> bool {
    is_placeholder(path) || BY_PRODUCTS.iter().any(|name| path.ends_with(name))
}

/// Visits a tree in an order that depends only on its names, and follows no link. The visitor returns whether to enter a directory.
///
/// Entries that vanish meanwhile are skipped, since a running database deletes files all the time.
pub fn walk(
    root: &Path,
    visit: &mut dyn FnMut(&Path, &Metadata) -> io::Result<bool>,
) -> io::Result<()> {
    let mut open = vec![root.to_owned()];
    while let Some(path) = open.pop() {
        let mut visit_entry = || {
            let metadata = path.symlink_metadata().map_err(at(&path))?;
            if visit(&path, &metadata)? && metadata.is_dir() {
                let mut entries = BTreeSet::<PathBuf>::new();
                for entry in path.read_dir().map_err(at(&path))? {
                    entries.insert(entry?.path());
                }
                open.extend(entries);
            }
            io::Result::Ok(())
        };
        match visit_entry() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && path != root => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

/// The parent directories of a path in a manifest, the outermost first.
pub(super) fn parents(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

/// Adds a path to an error.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The rest of a path below a directory, as messages and manifests have it.
pub fn below(root: &Path, path: &Path) -> Option<String> {
    Some(path.strip_prefix(root).ok()?.to_str()?.to_owned())
}
