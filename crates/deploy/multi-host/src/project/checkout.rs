//! The directory of `sidecar.yaml`, and the files that are sent from it.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use compose::files::{
    ForwardedVariables, Manifest, ManifestEntry, ProjectSymlink, STATE_DIRECTORY,
    content::{FileVersion, OWNER_EXECUTE_BIT, SYMLINK_MODE},
    git,
    names::OVERRIDE_HEADER,
    prefix_error_with_path, relative_path,
    tree::{is_gitkeep_like_file, is_under_any_path, walk_files},
};
use problem::Problem;
use sys::{files::user_file, text::format_list};

use super::{
    references::{ComposeReferences, ProjectNameSource},
    settings::{SidecarYamlSettings, reserved_variable_advice},
    yaml::YAML_FILE_BYTES_MAX,
};

const UPLOAD_FILES_MAX: usize = 100_000;

#[derive(Debug)]
pub struct Checkout {
    pub root: PathBuf,
    pub settings: SidecarYamlSettings,
    pub references: ComposeReferences,
    /// The files that Git tracks; empty outside a repository.
    pub(super) tracked: BTreeSet<String>,
    /// The files that Git ignores. Filled in only if the repository does not track any file yet.
    pub(super) ignored: Vec<String>,
}

impl Checkout {
    pub fn open(file: &Path) -> io::Result<Self> {
        let text =
            user_file::read(file, YAML_FILE_BYTES_MAX).map_err(prefix_error_with_path(file))?;
        let settings = SidecarYamlSettings::parse(
            &file.file_name().unwrap_or_default().to_string_lossy(),
            &text,
        );
        let root = file.with_file_name(".").canonicalize()?;
        let mut tracked = BTreeSet::new();
        tracked.extend(git::tracked_files(&root)?);
        let mut ignored = Vec::new();
        // If the enclosing repository ignores the whole project, as one in a home directory may,
        // treat the project as not being in Git.
        if tracked.is_empty()
            && git::is_in_repository(&root)
            && !git::untracked_files(&root)?.is_empty()
        {
            ignored = git::ignored_files(&root)?;
        }
        let is_sent = |path: &str| {
            ((tracked.is_empty() && !is_under_any_path(path, &ignored))
                || tracked.contains(path)
                || is_under_any_path(path, &settings.include))
                && !settings.exclude.iter().any(|excluded| excluded == path)
        };
        let references = match ComposeReferences::find(&root, &settings, &is_sent) {
            // If sidecar.yaml has errors, ignore this failure and report those instead. They
            // explain the cause better.
            Err(_) if !settings.errors.is_empty() => ComposeReferences::default(),
            found => found?,
        };
        Ok(Self {
            root,
            settings,
            references,
            tracked,
            ignored,
        })
    }

    /// Identifies this checkout to the hosts, as `HOSTNAME:PATH`.
    pub fn hostname_and_root_path(&self) -> String {
        format!("{}:{}", sys::hostname(), self.root.display())
    }

    pub fn build_manifest(&self) -> io::Result<Manifest> {
        let ComposeReferences {
            name,
            compose_files,
            env_files,
            secrets,
            ..
        } = &self.references;
        let mut manifest = Manifest {
            project: name.clone(),
            has_explicit_name: self.references.name_source != ProjectNameSource::Directory,
            files: self.settings.files.clone(),
            env_files: self.settings.env_files.clone(),
            labels: self.settings.labels.clone(),
            environment: ForwardedVariables::from_shell(&self.settings.environment)?,
            included: self.settings.include.clone(),
            excluded: self.settings.exclude.clone(),
            ..Manifest::default()
        };
        let mut paths = if self.tracked.is_empty() {
            self.list_by_walking()?
        } else {
            self.tracked.clone()
        };
        paths.extend(
            compose_files
                .iter()
                .chain(env_files)
                .chain(secrets)
                .cloned(),
        );
        for included in &manifest.included {
            paths.extend(self.files_of_include_path(included)?);
        }
        for path in paths
            .into_iter()
            .filter(|path| !self.is_settings_or_override(path))
        {
            let (is_tracked, is_secret) = (self.tracked.contains(&path), self.is_secret(&path));
            let content = if manifest.excludes(&path) {
                None
            } else {
                FileVersion::from_path(&self.local_file_to_upload(&path))
                    .map_err(with_exclude_hint)?
            };
            let Some(mut content) = content else {
                manifest.absent.extend(is_secret.then_some(path));
                continue;
            };
            if content.mode == SYMLINK_MODE {
                let target = self
                    .root
                    .join(&path)
                    .canonicalize()
                    .ok()
                    .and_then(|target| relative_path(&self.root, &target));
                manifest.links.extend(target.map(|target| ProjectSymlink {
                    path: path.clone(),
                    target,
                }));
            }
            // Normalise the mode as Git does, so that users' different umasks do not look like a
            // change.
            if is_tracked && content.mode != SYMLINK_MODE {
                content.mode = if content.mode & OWNER_EXECUTE_BIT == 0 {
                    0o644
                } else {
                    0o755
                };
            }
            let is_setting = [compose_files, env_files, &self.references.label_files]
                .iter()
                .any(|files| files.contains(&path));
            let is_included = manifest.is_under_include_path(&path);
            let sender = is_secret.then(|| self.hostname_and_root_path());
            manifest.entries.push(ManifestEntry {
                path,
                content,
                is_declared: is_included || is_tracked || is_setting || is_secret,
                is_setting,
                sender,
            });
        }
        if manifest.entries.len() > UPLOAD_FILES_MAX {
            return Err(too_many_files_error());
        }
        // Do not delete ignored files from the hosts: version 0.6.0 uploaded them, and a service
        // may still use them.
        manifest.excluded.extend(
            self.ignored
                .iter()
                .filter(|path| !self.is_ignored_path_required(path))
                .cloned(),
        );
        Ok(manifest)
    }

    /// Returns the file to upload for a path. Symlinks to secrets and certificates are resolved,
    /// since their targets often exist on no host.
    pub fn local_file_to_upload(&self, path: &str) -> PathBuf {
        let file = self.root.join(path);
        if self.is_secret(path)
            || (self.settings.include.iter().any(|own| own == path) && file.is_file())
        {
            file.canonicalize().unwrap_or(file)
        } else {
            file
        }
    }

    /// Reports files and variables that the user may expect on the hosts, but that are not sent.
    pub fn unsent_problems(&self, manifest: &Manifest) -> io::Result<Vec<Problem>> {
        let mut problems = Vec::new();
        let (mut left_out, mut untracked) = if self.tracked.is_empty() {
            Default::default()
        } else {
            (
                git::paths_missing_from_clone(&self.root)?,
                git::untracked_files(&self.root)?,
            )
        };
        left_out.retain(|path| !manifest.excludes(path));
        if !left_out.is_empty() {
            let problem = Problem::failed(
                "files",
                format!(
                    "your checkout lacks the content of {}",
                    format_list(&left_out)
                ),
            );
            problems.push(problem.with_remedy(
                "run `git submodule update --init --recursive` or `git lfs pull`; if the hosts do \
                 not need it, list it under `exclude` in sidecar.yaml",
            ));
        }
        untracked.retain(|path| {
            manifest.entry(path).is_none()
                && !manifest.excludes(path)
                && !self.is_settings_or_override(path)
        });
        if !untracked.is_empty() {
            let problem = Problem::warning(
                "files",
                format!(
                    "not uploaded, because Git does not track them: {}",
                    format_list(&untracked)
                ),
            );
            problems.push(problem.with_remedy(
                "to upload them, use `git add` or `include` in sidecar.yaml; otherwise add them \
                 to .gitignore",
            ));
        }
        let mut variables = Vec::new();
        for name in &self.references.shell_variables {
            match reserved_variable_advice(name) {
                Some(alternative) => problems.push(
                    Problem::warning(
                        "files",
                        format!("{name} is set in this shell, but has no effect on the hosts"),
                    )
                    .with_remedy(alternative),
                ),
                None => variables.push(name),
            }
        }
        if !variables.is_empty() {
            let problem = Problem::warning(
                "files",
                format!(
                    "these shell variables are not forwarded to the hosts: {}",
                    format_list(variables)
                ),
            );
            problems.push(problem.with_remedy(
                "list them under `environment` in sidecar.yaml, or put them into .env",
            ));
        }
        Ok(problems)
    }

    /// Whether the Dockerfile of a service copies files at or below a path.
    pub(crate) fn is_copied_by_dockerfile(&self, service: &str, path: &str) -> bool {
        let builds = self
            .references
            .builds
            .iter()
            .filter(|build| build.service == service);
        builds
            .flat_map(|build| &build.copied)
            .any(|copied| paths_overlap(path, copied))
    }

    /// The paths in submodules and embedded repositories whose content is not in a manifest.
    pub(crate) fn missing_submodule_paths(&self, manifest: &Manifest) -> io::Result<Vec<String>> {
        let mut gaps = Vec::new();
        if self.tracked.is_empty() {
            return Ok(gaps);
        }
        let mut open = git::nested_repositories(&self.root)?;
        while let Some(repository) = open.pop() {
            if manifest.entries_in(&repository).next().is_none() {
                gaps.push(repository);
            } else if !manifest.is_under_include_path(&repository) {
                let directory = self.root.join(&repository);
                let in_project = |path| format!("{repository}/{path}");
                gaps.extend(
                    git::paths_missing_from_clone(&directory)?
                        .into_iter()
                        .map(in_project),
                );
                open.extend(
                    git::nested_repositories(&directory)?
                        .into_iter()
                        .map(in_project),
                );
            }
        }
        gaps.retain(|path| !manifest.excludes(path));
        Ok(gaps)
    }

    pub(super) fn is_secret(&self, path: &str) -> bool {
        (self.references.env_files.contains(path) || self.references.secrets.contains(path))
            && !self.tracked.contains(path)
    }

    /// Whether a file is `sidecar.yaml` or a generated override file. Neither is ever uploaded. An
    /// uploaded `sidecar.yaml` would be part of the build context, so moving a service to another
    /// host would change the images. An override file is valid only on the machine that generated
    /// it.
    pub(super) fn is_settings_or_override(&self, path: &str) -> bool {
        let is_override = || {
            fs::read_to_string(self.root.join(path))
                .is_ok_and(|text| text.starts_with(OVERRIDE_HEADER))
        };
        path == self.settings.file_name || (path.contains("compose.") && is_override())
    }

    /// Whether a Git-ignored path must be uploaded because the project refers to it. The question
    /// only arises in a repository that tracks no files yet.
    fn is_ignored_path_required(&self, ignored: &str) -> bool {
        let ComposeReferences { binds, builds, .. } = &self.references;
        let mounted = binds
            .iter()
            .filter(|bind| bind.is_read_only || self.root.join(&bind.source).is_file());
        let copied = builds.iter().flat_map(|build| &build.copied);
        let mut inputs = mounted
            .map(|bind| &bind.source)
            .chain(copied)
            .chain(&self.settings.include);
        inputs.any(|input| Path::new(input).starts_with(ignored))
    }

    fn list_by_walking(&self) -> io::Result<BTreeSet<String>> {
        let mut left_out = self.ignored.clone();
        left_out.retain(|path| !self.is_ignored_path_required(path));
        self.files_in("", &left_out)
    }

    /// Lists the files of a path under `include` in `sidecar.yaml`. Fails if there are none. Such a
    /// path usually holds build output, and deploying a checkout that lacks it would delete it on
    /// the hosts.
    fn files_of_include_path(&self, path: &str) -> io::Result<BTreeSet<String>> {
        let files = match self.root.join(path).exists() {
            true => self.files_in(path, &[])?,
            false => BTreeSet::new(),
        };
        if files
            .iter()
            .all(|file| file != path && is_gitkeep_like_file(Path::new(file)))
        {
            // Images are built only from uploaded files, not from files that the hosts keep. So if
            // a build may need this path, do not suggest removing it from `include`.
            let may_be_built_in = self
                .references
                .builds
                .iter()
                .any(|build| paths_overlap(path, &build.context));
            let alternative = if may_be_built_in {
                ""
            } else {
                ", or remove it from `include` to keep the hosts' files"
            };
            return Err(io::Error::other(format!(
                "{} includes {path}, which is missing or empty in this checkout; build it \
                 first{alternative}",
                self.settings.file_name
            )));
        }
        Ok(files)
    }

    /// Lists the files at or below `path`. The path itself may be a symlink.
    fn files_in(&self, path: &str, left_out: &[String]) -> io::Result<BTreeSet<String>> {
        let real = self
            .root
            .join(path)
            .canonicalize()
            .map_err(prefix_error_with_path(path.as_ref()))?;
        let name = |file: &Path| {
            Some(
                format!("{path}/{}", relative_path(&real, file)?)
                    .trim_matches('/')
                    .to_owned(),
            )
        };
        let is_left_out = |name: String| {
            is_under_any_path(&name, &self.settings.exclude) || is_under_any_path(&name, left_out)
        };
        let is_wanted = |file: &Path| {
            !name(file).is_some_and(is_left_out)
                && !file.ends_with(STATE_DIRECTORY)
                && !file.ends_with(".git")
        };
        let mut paths = BTreeSet::new();
        for file in walk_files(&real, is_wanted).take(UPLOAD_FILES_MAX + 1) {
            let (file, _) = file.map_err(with_exclude_hint)?;
            let invalid = || {
                with_exclude_hint(prefix_error_with_path(&file)(io::Error::other(
                    "its name is not UTF-8",
                )))
            };
            paths.insert(name(&file).ok_or_else(invalid)?);
        }
        if paths.len() > UPLOAD_FILES_MAX {
            return Err(too_many_files_error());
        }
        Ok(paths)
    }
}

/// Whether one of two paths contains the other.
fn paths_overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

fn too_many_files_error() -> io::Error {
    with_exclude_hint(io::Error::other(format!(
        "the project has more than {UPLOAD_FILES_MAX} files"
    )))
}

fn with_exclude_hint(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "{error}; list what the hosts do not need under `exclude` in sidecar.yaml"
    ))
}
