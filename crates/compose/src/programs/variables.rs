//! The variables that steer Compose, such as `COMPOSE_FILE`.

use std::{collections::BTreeSet, env, path::PathBuf};

use host::files::user_file;

use crate::files::{Environment, names::value_in};

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Follows the name in Compose's warning of an unset variable. That "name" may be the part of a
/// password after a `$`, so the warning is never passed on.
pub(crate) const UNSET_WARNING: &str = " variable is not set";

/// They may come from the environment or from files, and refer to each other.
#[derive(Debug, Default)]
pub struct Variables {
    /// As given with `--env-file`.
    pub(crate) env_files: Vec<PathBuf>,
    pub(crate) forwarded: Environment,
    /// The output of `config --environment`; `None` from a Compose that lacks this flag.
    pub(crate) of_compose: Option<String>,
}

impl Variables {
    /// Returns `None` for an empty one, too.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        if let Some(Some(value)) = self.forwarded.0.get(name) {
            return Some(value.clone()).filter(|value| !value.is_empty());
        }
        let value = match &self.of_compose {
            Some(listed) => listed_value(listed, name),
            None => env::var(name).ok().or_else(|| self.in_files(name)),
        };
        value.filter(|value| !value.is_empty())
    }

    /// Whether the user sets the project's name. Compose lists that variable in any case.
    pub(crate) fn name_project(&self) -> bool {
        const NAME: &str = "COMPOSE_PROJECT_NAME";
        env::var(NAME)
            .ok()
            .or_else(|| self.in_files(NAME))
            .is_some_and(|name| !name.is_empty())
    }

    fn in_files(&self, name: &str) -> Option<String> {
        let default = [PathBuf::from(".env")];
        let paths = match self.env_files.is_empty() {
            true => &default[..],
            false => &self.env_files[..],
        };
        let in_file = |path: &PathBuf| value_in(&user_file::read(path, FILE_BYTES_MAX).ok()?, name);
        paths.iter().rev().find_map(in_file)
    }
}

/// A value, such as a certificate, goes on until a line looks like the next variable.
fn listed_value(listed: &str, name: &str) -> Option<String> {
    let mut lines = listed.lines();
    let first = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
    let all: Vec<_> = [first]
        .into_iter()
        .chain(lines.take_while(|line| !line.contains('=')))
        .collect();
    Some(all.join("\n"))
}

/// Finds the names in Compose's warnings `The "NAME" variable is not set`.
pub(super) fn unset_in(messages: &str) -> BTreeSet<String> {
    let names = messages.lines().filter_map(|line| {
        let (start, _) = line.split_once(UNSET_WARNING)?;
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
