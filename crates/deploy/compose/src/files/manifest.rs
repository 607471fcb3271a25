//! The files of an upload, and the options with which Compose reads them. Hosts store the manifest,
//! so keys may only be added.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{
    content::{FileVersion, SYMLINK_MODE},
    environment::ForwardedVariables,
    mount::MountInProjectDirectory,
    tree::{is_gitkeep_like_file, is_under_any_path, parent_directories, relative_path},
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    pub project: String,
    /// Whether the user set the project name, as opposed to it coming from the directory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_explicit_name: bool,
    /// The Compose files (`-f`). `env_files` has the values of `--env-file`.
    pub files: Vec<String>,
    pub env_files: Vec<String>,
    pub labels: Vec<ManifestLabel>,
    /// The files, sorted by path.
    pub entries: Vec<ManifestEntry>,
    /// The env files and secrets that the project uses but the sender's checkout lacks. Each host
    /// keeps its own copy of them.
    pub absent: Vec<String>,
    pub links: Vec<ProjectSymlink>,
    /// Paths that are neither sent nor deleted.
    pub excluded: Vec<String>,
    /// Paths that are sent although Git does not track them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub included: Vec<String>,
    #[serde(skip_serializing_if = "ForwardedVariables::is_empty")]
    pub environment: ForwardedVariables,
}

crate::tuple_struct! {
    /// A container label derived from `sidecar.yaml`.
    pub struct ManifestLabel {
        pub service: String,
        pub name: String,
        pub value: String,
    }
}

crate::tuple_struct! {
    /// A symbolic link to another path of the project.
    pub struct ProjectSymlink {
        pub path: String,
        pub target: String,
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ManifestEntry {
    pub path: String,
    pub content: FileVersion,
    /// Whether Git tracks the file, or a Compose file or `include` in `sidecar.yaml` names it. Any
    /// other file may be data that containers wrote on the uploading machine.
    pub is_declared: bool,
    /// Whether Compose itself reads the file.
    pub is_setting: bool,
    /// The `HOSTNAME:PATH` of the checkout that uploaded the file. Set only for an env file or
    /// secret that Git does not track.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sender: Option<String>,
}

/// A file whose path in the checkout goes through one of the project's symlinks.
#[derive(Debug)]
pub(super) struct EntryBehindSymlink {
    pub(super) offered: ManifestEntry,
    /// The file's path with the symlink resolved; `None` if the link leads outside the project.
    pub(super) real_path: Option<String>,
}

impl Manifest {
    pub fn entry(&self, path: &str) -> Option<&ManifestEntry> {
        Some(&self.entries[self.entry_index(path).ok()?])
    }

    /// A short checksum of the files, labels and variables. It is too short to reveal a secret.
    pub fn checksum(&self) -> String {
        let files = Vec::from_iter(
            self.entries
                .iter()
                .map(|entry| (&entry.path, &entry.content.id)),
        );
        let all = sys::json::encode(&(files, &self.labels, &self.environment));
        format!("{:06x}", sys::fnv1a(all) >> 40)
    }

    pub(super) fn entry_index(&self, path: &str) -> Result<usize, usize> {
        self.entries
            .binary_search_by(|entry| entry.path.as_str().cmp(path))
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = String> {
        self.entries.iter().map(|entry| entry.path.clone())
    }

    /// Resolves a path that goes through one of the project's symlinks. Returns `None` for any
    /// other path.
    pub fn resolve_link(&self, path: &str) -> Option<String> {
        self.links
            .iter()
            .find_map(|ProjectSymlink { path: link, target }| {
                let rest = relative_path(Path::new(link), Path::new(path))?;
                Some(format!("{target}/{rest}").trim_matches('/').to_owned())
            })
    }

    /// Moves the entries whose path goes through one of the project's symlinks to their real paths,
    /// because files are never written through such links. Entries whose real path is outside the
    /// project are dropped.
    pub(super) fn resolve_links(&mut self) -> Vec<EntryBehindSymlink> {
        let is_link = |path| {
            self.entry(path)
                .is_some_and(|entry| entry.content.mode == SYMLINK_MODE)
        };
        let linked = self
            .entries
            .iter()
            .filter(|entry| parent_directories(&entry.path).any(is_link));
        let linked: Vec<_> = linked
            .map(|entry| EntryBehindSymlink {
                offered: entry.clone(),
                real_path: self.resolve_link(&entry.path),
            })
            .collect();
        for EntryBehindSymlink { offered, real_path } in &linked {
            self.entries.retain(|entry| entry.path != offered.path);
            let Some(path) = real_path.clone() else {
                continue;
            };
            match self.entry_index(&path) {
                Ok(position) => self.entries[position].is_setting |= offered.is_setting,
                Err(position) => self.entries.insert(
                    position,
                    ManifestEntry {
                        path,
                        ..offered.clone()
                    },
                ),
            }
        }
        linked
    }

    pub fn excludes(&self, path: &str) -> bool {
        is_under_any_path(path, &self.excluded)
    }

    pub fn is_under_include_path(&self, path: &str) -> bool {
        is_under_any_path(path, &self.included)
    }

    /// The entries at or below a path.
    pub fn entries_in(&self, path: &str) -> impl Iterator<Item = &ManifestEntry> {
        self.entries
            .iter()
            .filter(move |entry| Path::new(&entry.path).starts_with(path))
    }

    /// For each mount whose path goes through one of the project's symlinks, adds a second mount
    /// with the resolved path to `mounts`.
    pub fn add_resolved_mounts(&self, mounts: &mut Vec<MountInProjectDirectory>) {
        let behind = |mount: &MountInProjectDirectory| {
            Some(MountInProjectDirectory {
                path: self.resolve_link(&mount.path)?,
                ..mount.clone()
            })
        };
        let linked: Vec<_> = mounts.iter().filter_map(behind).collect();
        mounts.extend(linked);
    }

    /// Returns a fingerprint of the files that a service mounts, or an empty string if there are
    /// none.
    pub fn mounts_fingerprint(&self, service: &str, mounts: &[MountInProjectDirectory]) -> String {
        let mut text = String::new();
        for ManifestEntry {
            path,
            content,
            is_declared,
            ..
        } in &self.entries
        {
            let is_mounted = mounts
                .iter()
                .any(|mount| mount.service == service && mount.contains(path));
            // Untracked files and placeholders such as `.gitkeep` may not have been uploaded if
            // they are in a writable mount.
            let is_doubtful = !is_declared || is_gitkeep_like_file(Path::new(path));
            if is_mounted
                && !(is_doubtful && MountInProjectDirectory::find_writable(mounts, path).is_some())
            {
                text += &format!("{path}\0{}{:o}\0", content.id, content.mode);
            }
        }
        text
    }
}
