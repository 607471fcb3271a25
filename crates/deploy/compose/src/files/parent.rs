//! Checks whether an upload may write to the parent of the directory in which a project runs.
//!
//! With `files: [api/compose.yaml]` and containers from `/srv/api`, the repository would be written
//! into `/srv`. That may be a clone of it, or just the directory that holds all projects of the
//! host.

use std::path::{Path, PathBuf};

use problem::{Problem, shell_quote};

use super::{
    content::FileVersion,
    manifest::{Manifest, ManifestEntry},
    tree::{STATE_DIRECTORY, relative_path},
};

/// A directory above the one in which a project runs.
#[derive(Debug)]
pub struct UploadParentDirectory<'a> {
    pub root: &'a Path,
    /// The directory of the Compose file, relative to `root`.
    pub base: &'a str,
    /// Whether a Git repository at or above `root` tracks files in `base`.
    pub is_tracked: bool,
    /// The sources of the bind mounts of the project's containers.
    pub mounts: Vec<PathBuf>,
}

impl UploadParentDirectory<'_> {
    /// Returns an error if nothing indicates that this directory belongs to the project, in which
    /// case an upload must not write to it.
    pub fn unrelated_directory_error(&self, manifest: &Manifest) -> Option<Problem> {
        let record = self.root.join(STATE_DIRECTORY);
        let belongs = record.is_dir()
            || self.is_tracked
            || self
                .mounts
                .iter()
                .any(|mount| self.is_repository_mount(mount, manifest))
            || manifest
                .entries
                .iter()
                .any(|entry| self.has_identical_file(entry));
        (!belongs).then(|| {
            let root = self.root.display();
            Problem::failed(
                "files",
                format!("refusing to upload the repository into {root}"),
            )
            .with_cause(format!(
                "the project runs in {root}/{}, but sidecar.yaml is above the Compose file in \
                 your checkout, so the upload would go to {root}, which may contain unrelated \
                 files",
                self.base
            ))
            .with_remedy(format!(
                "put sidecar.yaml next to the Compose file; or, if {root} holds only this \
                 project, allow the upload by creating this marker on the host"
            ))
            .with_command(format!(
                "mkdir -m 700 {}",
                shell_quote(&record.to_string_lossy())
            ))
        })
    }

    /// Whether a mount outside `base` is part of the repository, like `../shared` but unlike an
    /// unrelated `/srv/certs`.
    fn is_repository_mount(&self, mount: &Path, manifest: &Manifest) -> bool {
        relative_path(self.root, mount).is_some_and(|mount| {
            !Path::new(&mount).starts_with(self.base)
                && manifest.entries_in(&mount).next().is_some()
        })
    }

    /// Whether the directory has an identical copy of this top-level file, such as the Dockerfile
    /// after an `rsync` without `.git`. Dotfiles do not count, since unrelated directories often
    /// have identical ones.
    fn has_identical_file(&self, entry: &ManifestEntry) -> bool {
        !entry.path.contains('/')
            && !entry.path.starts_with('.')
            && matches!(FileVersion::from_path(&self.root.join(&entry.path)), Ok(Some(found)) if found.id == entry.content.id)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn parent_is_accepted_only_with_evidence() {
        let is_accepted = |change: fn(&mut UploadParentDirectory<'_>)| {
            let srv = tempfile::tempdir().unwrap();
            let readme = srv.path().join("README");
            fs::write(&readme, "shop").unwrap();
            let entries =
                ["README", "api/compose.yaml", "shared/app.conf"].map(|path| ManifestEntry {
                    path: path.into(),
                    content: FileVersion::from_path(&readme).unwrap().unwrap(),
                    ..ManifestEntry::default()
                });
            fs::write(&readme, "all projects of this host").unwrap();
            let mut parent = UploadParentDirectory {
                root: srv.path(),
                base: "api",
                is_tracked: false,
                mounts: ["api", "certs"].map(|path| srv.path().join(path)).into(),
            };
            change(&mut parent);
            let manifest = Manifest {
                entries: entries.into(),
                ..Manifest::default()
            };
            parent.unrelated_directory_error(&manifest).is_none()
        };
        assert!(!is_accepted(|_| {}));
        assert!(is_accepted(|parent| parent.is_tracked = true));
        assert!(is_accepted(|parent| parent
            .mounts
            .push(parent.root.join("shared"))));
        assert!(is_accepted(|parent| fs::create_dir(
            parent.root.join(STATE_DIRECTORY)
        )
        .unwrap()));
        assert!(is_accepted(|parent| fs::write(
            parent.root.join("README"),
            "shop"
        )
        .unwrap()));
    }
}
