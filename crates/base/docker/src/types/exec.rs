//! A command to run in a container (`POST /containers/ID/exec`).

use serde_json::{Value, json};

/// A command and its settings. Empty settings default to the container's.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExecCommand {
    pub command: Vec<String>,
    pub user: String,
    pub directory: String,
    /// Additional environment variables, as `NAME=value`.
    pub environment: Vec<String>,
    pub is_privileged: bool,
}

impl ExecCommand {
    pub(crate) fn to_request_body(&self) -> Value {
        json!({
            "Cmd": self.command,
            "User": self.user,
            "WorkingDir": self.directory,
            "Env": self.environment,
            "Privileged": self.is_privileged,
            // Attach the output, so that its end signals that the command has exited.
            "AttachStdout": true,
            "AttachStderr": true,
        })
    }
}
