//! Finds a project's Compose files as Compose does, and chooses the path of the override file.

use std::{
    env, fs,
    path::{Component, Path, PathBuf},
};

use problem::{Error, Problem};
use sys::files::user_file;

use crate::{
    compose_cli::{
        override_path::{OverrideFile, is_in_state},
        variables::ComposeVariables,
    },
    files::names::{DEFAULT_COMPOSE_FILES, DEFAULT_OVERRIDE_FILES},
    plan::Placement,
};

const DEFAULT_OVERRIDE_NAME: &str = "compose.override.yaml";
/// Name prefix of an override file that Compose does not read by default.
pub(super) const CUSTOM_OVERRIDE_PREFIX: &str = "compose.sidecar";
const COMPOSE_FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug)]
pub struct ComposeFiles {
    /// The user's Compose files, without sidecar's override file. Never empty.
    pub user_files: Vec<PathBuf>,
    pub selection: ComposeFileSelection,
    pub directory: PathBuf,
    /// Path of the project's env file, if it exists.
    pub variables: Option<PathBuf>,
    /// The env files that the user passed with `--env-file`.
    env_files: Vec<PathBuf>,
    pub(super) has_forwarded_variables: bool,
}

/// How the user selects the Compose files.
#[derive(Debug, PartialEq, Eq)]
pub enum ComposeFileSelection {
    DefaultNames,
    Flags,
    /// The `COMPOSE_FILE` variable selects the files. Holds all paths that it lists.
    Variable(Vec<PathBuf>),
}

impl ComposeFiles {
    /// Whether one of the user's files has the top-level key `name`.
    pub(crate) fn sets_project_name(&self) -> bool {
        let mut texts = self
            .user_files
            .iter()
            .filter_map(|path| fs::read_to_string(path).ok());
        texts.any(|text| text.lines().any(|line| line.starts_with("name:")))
    }

    pub fn find(from_flags: &[PathBuf], variables: &ComposeVariables) -> Result<Self, Error> {
        let (mut of_user, selection) = match paths_from_variable(variables) {
            _ if !from_flags.is_empty() => (from_flags.to_vec(), ComposeFileSelection::Flags),
            Some(listed) => (listed.clone(), ComposeFileSelection::Variable(listed)),
            None => (
                find_default_files().unwrap_or_default(),
                ComposeFileSelection::DefaultNames,
            ),
        };
        of_user.retain(|path| !is_sidecar_override(path));
        let Some(directory) = of_user.first().and_then(|first| first.parent()) else {
            return Err(Error::usage(
                "no compose.yaml in this directory or its parents; pass its path with --file",
            ));
        };
        let env_files = variables.env_files.clone();
        let has_forwarded_variables = !variables.forwarded.is_empty();
        let variables = env_files
            .last()
            .cloned()
            .unwrap_or_else(|| directory.join(".env"));
        Ok(Self {
            directory: directory.to_owned(),
            variables: variables.exists().then_some(variables),
            env_files,
            has_forwarded_variables,
            user_files: of_user,
            selection,
        })
    }

    /// Returns the override file of a project: the existing one, or else the first free name.
    pub fn find_override_file(&self, project: &str) -> Result<OverrideFile, Error> {
        let names = [
            DEFAULT_OVERRIDE_NAME.to_owned(),
            format!("{CUSTOM_OVERRIDE_PREFIX}.yaml"),
            format!("{CUSTOM_OVERRIDE_PREFIX}-{project}.yaml"),
        ];
        let paths = names.map(|name| self.directory.join(name));
        for path in &paths {
            if let Some(placement) =
                read_placement(path).filter(|placement| placement.project == project)
            {
                return Ok(OverrideFile::new(path.clone(), Some(placement)));
            }
        }
        // Use the default override name only if the user has no other Compose file. Compose reads
        // only one override file by default, so sidecar's would hide the user's.
        let usable = if self.has_only_default_file() {
            &paths[..]
        } else {
            &paths[1..]
        };
        // The link to an earlier override file is broken if the state of `sidecar up` is lost.
        let is_free = |path: &&PathBuf| match fs::read_link(path) {
            Ok(target) => !path.exists() && is_in_state(&target),
            Err(_) => !path.exists(),
        };
        match usable.iter().find(is_free) {
            Some(path) => Ok(OverrideFile::new(path.clone(), None)),
            None => Err(Error::msg(format!(
                "cannot write the override file for the project {project}: {} already exists; \
                 rename that file",
                paths[2].display()
            ))),
        }
    }

    /// Returns the absolute directory of the first Compose file. Like Compose, this uses `PWD` and
    /// does not resolve symlinks.
    pub fn absolute_directory(&self) -> PathBuf {
        let current = env::current_dir().unwrap_or_default();
        let of_shell = env::var_os("PWD").map(PathBuf::from).filter(|path| {
            path.is_absolute() && path.canonicalize().is_ok_and(|real| real == current)
        });
        let mut absolute = of_shell.unwrap_or(current);
        for part in self.directory.components() {
            match part {
                Component::CurDir => {}
                Component::ParentDir => drop(absolute.pop()),
                _ => absolute.push(part),
            }
        }
        absolute
    }

    /// The files that a command has to name with `-f`.
    pub fn files_needing_file_flag(&self) -> &[PathBuf] {
        if self.selection == ComposeFileSelection::Flags {
            &self.user_files
        } else {
            &[]
        }
    }

    /// Returns the names of the Compose files and env files without their directories, so that they
    /// stay the same when each version is deployed from a new directory.
    pub fn file_names(&self) -> Vec<String> {
        let env_files = self.env_files.iter().filter(|path| !path.ends_with(".env"));
        let names = self
            .user_files
            .iter()
            .chain(env_files)
            .filter_map(|path| path.file_name());
        names
            .map(|name| name.to_string_lossy().into_owned())
            .collect()
    }

    /// Returns the user's files, followed by `last`.
    pub fn user_files_followed_by(&self, last: &Path) -> Vec<PathBuf> {
        [&self.user_files[..], &[last.to_owned()]].concat()
    }

    /// Whether the variable `COMPOSE_FILE` lists the override file `target`.
    pub fn is_in_compose_file_variable(&self, target: &OverrideFile) -> bool {
        let is_target = |path: &PathBuf| path.file_name() == target.path.file_name();
        matches!(&self.selection, ComposeFileSelection::Variable(listed) if listed.iter().any(is_target))
    }

    /// Whether the user has an override file that Compose finds by default. Compose reads only one
    /// such file.
    pub fn has_default_override(&self) -> bool {
        self.selection == ComposeFileSelection::DefaultNames && self.user_files.len() > 1
    }

    /// Whether Compose reads the override file `target` only if it is passed with `-f`, judging by
    /// the file's name and location.
    pub fn needs_file_flag(&self, target: &OverrideFile) -> bool {
        match self.selection {
            ComposeFileSelection::DefaultNames => {
                self.has_default_override() || !Self::has_default_override_name(&target.path)
            }
            ComposeFileSelection::Flags => true,
            ComposeFileSelection::Variable(_) => !self.is_in_compose_file_variable(target),
        }
    }

    /// Whether `docker compose` reads the override file `target` even without any flags.
    pub fn is_read_by_default(&self, target: &OverrideFile) -> bool {
        !self.needs_file_flag(target)
            || (Self::has_default_override_name(&target.path) && self.has_only_default_file())
    }

    /// Returns a warning if Compose would read another project's override file instead of `target`,
    /// as happens after the project is renamed.
    pub fn shadowed_override_warning(&self, target: &OverrideFile) -> Option<Problem> {
        if self.selection != ComposeFileSelection::DefaultNames
            || Self::has_default_override_name(&target.path)
        {
            return None;
        }
        let other = read_placement(&self.directory.join(DEFAULT_OVERRIDE_NAME))?.project;
        let path = target.path.display();
        let what = format!("Compose reads {DEFAULT_OVERRIDE_NAME} by default, and not {path}");
        let problem = Problem::warning("compose", what)
            .with_cause(format!(
                "{DEFAULT_OVERRIDE_NAME} was written for the project {other}"
            ))
            .with_remedy(
                "if you renamed the project, delete both files and run this command again",
            );
        Some(problem)
    }

    pub(crate) fn has_default_override_name(path: &Path) -> bool {
        path.ends_with(DEFAULT_OVERRIDE_NAME)
    }

    fn has_only_default_file(&self) -> bool {
        let is_main = |path: &PathBuf| {
            DEFAULT_COMPOSE_FILES
                .iter()
                .any(|name| path.ends_with(name))
        };
        let mut overrides = DEFAULT_OVERRIDE_FILES
            .iter()
            .map(|name| self.directory.join(name));
        matches!(&self.user_files[..], [only] if is_main(only))
            && !matches!(self.selection, ComposeFileSelection::Variable(_))
            && overrides.all(|path| !path.exists() || is_sidecar_override(&path))
    }
}

fn read_placement(path: &Path) -> Option<Placement> {
    Placement::from_override_file(&user_file::read(path, COMPOSE_FILE_BYTES_MAX).ok()?)
}

/// Whether `path` is that of sidecar's override file. The file need not exist, since `COMPOSE_FILE`
/// may name it before it is written.
fn is_sidecar_override(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    read_placement(path).is_some() || (name.starts_with(CUSTOM_OVERRIDE_PREFIX) && !path.exists())
}

/// Searches the working directory and then its parents for Compose files with default names.
fn find_default_files() -> Option<Vec<PathBuf>> {
    let current = env::current_dir().ok()?;
    let mut directories = [Path::new("")]
        .into_iter()
        .chain(current.ancestors().skip(1));
    directories.find_map(|directory| {
        let first = |names: [&str; 4]| {
            let mut paths = names.into_iter().map(|name| directory.join(name));
            paths.find(|path| path.exists() && !is_sidecar_override(path))
        };
        let main = first(DEFAULT_COMPOSE_FILES)?;
        Some(
            [main]
                .into_iter()
                .chain(first(DEFAULT_OVERRIDE_FILES))
                .collect(),
        )
    })
}

fn paths_from_variable(variables: &ComposeVariables) -> Option<Vec<PathBuf>> {
    let [listed, separator] =
        ComposeVariables::FILE_SELECTOR_VARIABLES.map(|name| variables.get(name));
    let listed = listed?;
    let paths = listed.split(separator.as_deref().unwrap_or(":"));
    Some(paths.map(PathBuf::from).collect())
}
