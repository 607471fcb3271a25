//! The variables that steer Compose, such as `COMPOSE_FILE`.

use std::{env, path::PathBuf};

use host::files::user_file;

const FILE_BYTES_MAX: u64 = 16 << 20;

/// They may come from the environment or from files, and refer to each other.
#[derive(Debug, Default)]
pub struct Variables {
    /// As given with `--env-file`.
    pub(crate) env_files: Vec<PathBuf>,
    /// The output of `config --environment`; `None` from a Compose that lacks this flag.
    pub(crate) of_compose: Option<String>,
}

impl Variables {
    /// Returns `None` for an empty one, too.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        let value = match &self.of_compose {
            Some(listed) => listed
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
                .map(str::to_owned),
            None => env::var(name).ok().or_else(|| self.in_files(name)),
        };
        value.filter(|value| !value.is_empty())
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

/// Returns the last value of a variable in the text of an `.env` file.
fn value_in(text: &str, name: &str) -> Option<String> {
    text.lines().rev().find_map(|line| {
        let line = line.trim_start().trim_start_matches("export ");
        let value = line
            .strip_prefix(name)?
            .trim_start()
            .strip_prefix(['=', ':'])?;
        let value = value.split(" #").next()?.trim();
        Some(value.trim_matches(['"', '\'']).to_owned())
    })
}
