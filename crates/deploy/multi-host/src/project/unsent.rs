//! The files of the user's machine that plain Compose would use, but that Git does not track.

use std::{
    collections::BTreeMap,
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use compose::files::{
    Manifest, git, relative_path,
    tree::{is_under_any_path, name_may_be_service_data, walk_files},
};
use sys::text::{format_list, pluralize};

use super::{Checkout, builds::path_before_wildcard, yaml::resolve_in_project};
use crate::messages::MountFilesReport;

/// Maximum number of files of one mount that are compared with the hosts.
const COMPARED_FILES_MAX: usize = 2000;

/// Files that only the data directory of a database has.
const DATABASE_MARKER_FILES: [&str; 4] = ["PG_VERSION", "WiredTiger", "dump.rdb", "ibdata1"];

/// The file or directory on the user's machine that corresponds to a mount's source.
#[derive(Debug)]
pub(crate) struct LocalMountSource {
    /// The path as the Compose file means it, such as `dist`, `../shared` or `~/certs`.
    pub(crate) display_name: String,
    pub(crate) path: PathBuf,
}

impl LocalMountSource {
    /// Whether the source is a user's personal configuration, such as `~/.aws`. Such files need not
    /// be uploaded: a host either has its own version or does not need them.
    pub(crate) fn is_user_dotfile(&self) -> bool {
        self.display_name.starts_with("~/.")
    }
}

impl Checkout {
    /// Finds the source of a mount, secret or config on the user's machine. Returns `None` for a
    /// volume or an absolute path, which belong to the host. Only sources that the Compose files
    /// declare are returned, so a host cannot ask about other local files.
    pub(crate) fn find_local_mount_source(
        &self,
        input: &MountFilesReport,
    ) -> Option<LocalMountSource> {
        if let Some(path) = &input.project_path {
            return self.locate_mount_source(&resolve_in_project("", path)?);
        }
        let bind = self.references.binds.iter().find(|bind| {
            let tail = bind
                .source
                .split('/')
                .skip_while(|part| ["..", "~"].contains(part));
            resolve_in_project("", &bind.source).is_none()
                && (bind.target.is_empty()
                    || Path::new(&bind.target) == Path::new(&input.mount.target))
                && Path::new(&input.mount.source).ends_with(PathBuf::from_iter(tail))
        })?;
        self.locate_mount_source(&bind.source)
    }

    pub(crate) fn locate_mount_source(&self, source: &str) -> Option<LocalMountSource> {
        let path = match Path::new(source).strip_prefix("~") {
            Ok(rest) => env::home_dir()?.join(rest),
            Err(_) => self.root.join(source),
        };
        // Collecting the path's components drops a trailing slash.
        Some(LocalMountSource {
            display_name: source.to_owned(),
            path: path.components().collect(),
        })
    }

    /// Lists a mount's files that are not uploaded, relative to the mount. `nested` are the
    /// project's other mounts, which are checked separately.
    pub(crate) fn unsent_files_in(
        &self,
        source: &LocalMountSource,
        nested: &[&str],
        manifest: &Manifest,
    ) -> Vec<String> {
        let Ok(real) = source.path.canonicalize() else {
            return Vec::new();
        };
        // Files behind a symlink are uploaded under their resolved paths.
        let name = |file: &Path| relative_path(&self.root, file).unwrap_or_default();
        let is_wanted = |file: &Path| {
            let is_tooling = is_hidden(file) && self.root.starts_with(&real);
            name_may_be_service_data(file)
                && !is_tool_generated_file(file)
                && !is_tooling
                && !nested.contains(&&*name(file))
        };
        let is_unsent = |file: &Path| {
            let name = name(file);
            let through_link = Path::new(&source.display_name)
                .join(relative_path(&real, file).unwrap_or_default());
            [&name, through_link.to_string_lossy().trim_end_matches('/')]
                .iter()
                .all(|name| {
                    manifest.entry(name).is_none()
                        && !is_under_any_path(name, &self.settings.exclude)
                })
                && !self.is_settings_or_override(&name)
        };
        let all = walk_files(&real, |file| {
            is_wanted(file) && !is_under_any_path(&name(file), &self.settings.exclude)
        })
        .flatten();
        let unsent = all.filter(|(file, _)| file.is_file() && is_unsent(file));
        unsent
            .filter_map(|(file, _)| relative_path(&real, &file))
            .take(COMPARED_FILES_MAX)
            .collect()
    }

    /// Whether a container on the user's machine seems to have written a file.
    pub(crate) fn looks_written_by_container(&self, file: &Path) -> bool {
        let owner = |path: &Path| path.metadata().ok().map(|metadata| metadata.uid());
        owner(file) != owner(&self.root)
            || DATABASE_MARKER_FILES
                .iter()
                .any(|name| file.ends_with(name))
    }

    /// Returns the paths that a service's Dockerfile would copy in a local build, but that are not
    /// uploaded.
    pub(crate) fn unsent_build_inputs(&self, service: &str, manifest: &Manifest) -> Vec<String> {
        let mut builds = self.references.builds.iter();
        let Some(build) =
            builds.rfind(|build| build.service == service && !build.copied.is_empty())
        else {
            return Vec::new();
        };
        let own_file = self.root.join(format!("{}.dockerignore", build.dockerfile));
        let ignore_file = if own_file.exists() {
            own_file
        } else {
            ".dockerignore".into()
        };
        // Git interprets a `.dockerignore` almost as Docker does.
        let untracked =
            git::untracked_not_ignored_by(&self.root.join(&build.context), &ignore_file)
                .unwrap_or_default();
        let mut unsent = Vec::from_iter(
            untracked
                .iter()
                .filter_map(|path| resolve_in_project(&build.context, path)),
        );
        unsent.retain(|path| {
            let is_mounted = self.references.binds.iter().any(|bind| {
                Path::new(&bind.source).starts_with(path)
                    || (bind.source.len() > build.context.len()
                        && Path::new(path).starts_with(&bind.source))
            });
            let file = Path::new(path);
            is_under_any_path(path, &build.copied)
                && name_may_be_service_data(file)
                && !is_hidden(file)
                && !is_tool_generated_file(file)
                && !is_mounted
                && !self.is_settings_or_override(path)
        });
        // Handle the `!` patterns here, because Git, unlike Docker, does not apply them inside an
        // ignored directory.
        let patterns = fs::read_to_string(self.root.join(&build.context).join(ignore_file))
            .unwrap_or_default();
        let exceptions = patterns.lines().filter_map(|line| {
            path_before_wildcard(&build.context, line.trim().strip_prefix('!')?)
        });
        let exceptions =
            Vec::from_iter(exceptions.filter(|path| is_under_any_path(path, &build.copied)));
        unsent.extend(
            build
                .copied
                .iter()
                .chain(&exceptions)
                .filter(|path| self.root.join(path).exists())
                .cloned(),
        );
        unsent.retain(|path| {
            manifest.entries_in(path).next().is_none()
                && !is_under_any_path(path, &self.settings.exclude)
        });
        unsent.sort();
        unsent.dedup();
        unsent
    }

    /// Describes the untracked files among `paths` for a message. Files in an included or ignored
    /// directory are grouped by directory, and a large group is shown as a count instead of by
    /// name. If the project is not in Git, the remaining files are named only if they are secrets.
    pub(crate) fn describe_untracked_files(&self, paths: &[String]) -> Vec<String> {
        let (mut titles, mut counts) = (Vec::new(), BTreeMap::<&str, Vec<&String>>::new());
        for path in paths.iter().filter(|path| !self.tracked.contains(*path)) {
            let mut groups = self.settings.include.iter().chain(&self.ignored);
            match groups.find(|outer| Path::new(path).starts_with(outer)) {
                Some(outer) if !self.is_secret(path) => counts.entry(outer).or_default().push(path),
                None if self.tracked.is_empty() && !self.is_secret(path) => {}
                _ => titles.push(path.clone()),
            }
        }
        titles.extend(counts.into_iter().map(|(outer, paths)| match paths.len() {
            ..=8 => format_list(paths),
            count => format!("{} in {outer}", pluralize(count, "file")),
        }));
        titles
    }
}

fn is_hidden(file: &Path) -> bool {
    file.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Whether a file is clutter from editors, test runs or file managers.
fn is_tool_generated_file(file: &Path) -> bool {
    const JUNK_DIRECTORY_NAMES: [&str; 6] = [".venv", "coverage", "htmlcov", "log", "tmp", "venv"];
    const JUNK_FILE_SUFFIXES: [&str; 6] = [".DS_Store", ".log", ".pyc", ".sqlite3", ".swp", "~"];
    let name = file.to_string_lossy();
    JUNK_DIRECTORY_NAMES
        .iter()
        .any(|directory| file.ends_with(directory))
        || JUNK_FILE_SUFFIXES
            .iter()
            .any(|ending| name.ends_with(ending))
}
