//! The variables that configure Compose itself, such as `COMPOSE_FILE`.

use std::{
    collections::BTreeSet,
    env,
    path::{Path, PathBuf},
};

use sys::files::user_file;

use crate::files::{ForwardedVariables, names::env_file_value};

pub(crate) const ENV_FILE_BYTES_MAX: u64 = 16 << 20;

/// The text after the variable name in Compose's warning about an unset variable. That warning is
/// never shown to the user, because the "name" may be the part of a password after a `$`.
pub(crate) const UNSET_WARNING_SUFFIX: &str = " variable is not set";

/// Looks up Compose variables, which may come from the environment or from files, and may refer to
/// each other.
#[derive(Debug, Default)]
pub struct ComposeVariables {
    /// The env files that the user passed with `--env-file`.
    pub(crate) env_files: Vec<PathBuf>,
    pub(crate) forwarded: ForwardedVariables,
    /// The output of `config --environment`; `None` if Compose was not asked, or lacks this flag.
    pub(crate) environment_output: Option<String>,
}

impl ComposeVariables {
    /// The variables that select the files of a project.
    pub(crate) const FILE_SELECTOR_VARIABLES: [&str; 2] =
        ["COMPOSE_FILE", "COMPOSE_PATH_SEPARATOR"];

    /// The files in which Compose looks for the variables of a project in this directory.
    pub(super) fn env_file_paths(&self, directory: &Path) -> Vec<PathBuf> {
        if self.env_files.is_empty() {
            vec![".env".into(), directory.join(".env")]
        } else {
            self.env_files.clone()
        }
    }

    /// Whether any variable in `names` may have a value that sidecar cannot resolve itself, so that
    /// it has to ask Compose.
    pub(super) fn may_need_compose(&self, names: &[&str], files: &[PathBuf]) -> bool {
        let names = Vec::from_iter(
            names
                .iter()
                .filter(|name| self.forwarded.get(name).is_none()),
        );
        let is_set = |name: &str| env::var_os(name).is_some() || self.forwarded.get(name).is_some();
        let may_name_one = |file: &PathBuf| match user_file::read(file, ENV_FILE_BYTES_MAX) {
            Ok(text) => names.iter().any(|name| text.contains(**name)),
            Err(_) => file.exists(),
        };
        !names.is_empty()
            && (is_set("COMPOSE_ENV_FILES")
                || names.iter().any(|name| is_set(name))
                || files.iter().any(may_name_one))
    }

    /// Returns a variable's value, or `None` if it is unset or empty.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.lookup(name).filter(|value| !value.is_empty())
    }

    /// Returns a variable's value, or `None` if it is unset.
    pub(crate) fn lookup(&self, name: &str) -> Option<String> {
        if let Some(value) = self.forwarded.get(name) {
            return Some(value.clone());
        }
        match &self.environment_output {
            Some(listed) => find_variable(listed, name),
            None => env::var(name)
                .ok()
                .or_else(|| self.value_from_env_files(name)),
        }
    }

    /// Whether the user sets `COMPOSE_PROJECT_NAME`. The output of `docker compose config
    /// --environment` does not show this, since it always lists that variable.
    pub(crate) fn sets_project_name(&self) -> bool {
        const PROJECT_NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
        env::var(PROJECT_NAME_VARIABLE)
            .ok()
            .or_else(|| self.value_from_env_files(PROJECT_NAME_VARIABLE))
            .is_some_and(|name| !name.is_empty())
    }

    fn value_from_env_files(&self, name: &str) -> Option<String> {
        let default = [PathBuf::from(".env")];
        let paths = match self.env_files.is_empty() {
            true => &default[..],
            false => &self.env_files[..],
        };
        let in_file =
            |path: &PathBuf| env_file_value(&user_file::read(path, ENV_FILE_BYTES_MAX).ok()?, name);
        paths.iter().rev().find_map(in_file)
    }
}

/// Finds a variable in the output of `config --environment`. A multi-line value, such as a
/// certificate, continues until a line looks like the next variable.
fn find_variable(listed: &str, name: &str) -> Option<String> {
    let mut lines = listed.lines();
    let first = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
    let all: Vec<_> = [first]
        .into_iter()
        .chain(lines.take_while(|line| !line.contains('=')))
        .collect();
    Some(all.join("\n"))
}

/// Finds the names in Compose's warnings `The "NAME" variable is not set`.
pub(super) fn parse_unset_variables(messages: &str) -> BTreeSet<String> {
    let names = messages.lines().filter_map(|line| {
        let (start, _) = line.split_once(UNSET_WARNING_SUFFIX)?;
        Some(
            start
                .rsplit(' ')
                .next()?
                .trim_matches(['"', '\\'])
                .to_owned(),
        )
    });
    names.collect()
}
