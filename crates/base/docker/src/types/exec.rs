//! A program to run in a container (`POST /containers/ID/exec`).

use serde_json::{Value, json};

/// A program and its settings. Empty ones are those of the container.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Exec {
    pub command: Vec<String>,
    pub user: String,
    pub directory: String,
    /// Further variables, as `NAME=value`.
    pub environment: Vec<String>,
    pub is_privileged: bool,
}

impl Exec {
    pub(crate) fn request(&self) -> Value {
        json!({
            "Cmd": self.command,
            "User": self.user,
            "WorkingDir": self.directory,
            "Env": self.environment,
            "Privileged": self.is_privileged,
            // The end of the output shows the end of the program.
            "AttachStdout": true,
            "AttachStderr": true,
        })
    }
}
