//! The commands that Compose runs in a container after its start and before its stop. A deploy has
//! to run them wherever it starts or stops a container without Compose.

use docker::ExecCommand;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::sections::unescape_dollars;

/// An entry of `post_start` or `pre_stop`. Deploys store it, so keys may only be added.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Hook {
    command: Option<Vec<String>>,
    user: String,
    working_dir: String,
    privileged: bool,
    environment: Map<String, Value>,
}

/// The hooks of one service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ServiceHooks {
    pub post_start: Vec<Hook>,
    pub pre_stop: Vec<Hook>,
}

impl Hook {
    pub(crate) fn to_exec(&self) -> ExecCommand {
        let words = self.command.iter().flatten();
        let variables = self.environment.iter().filter_map(|(name, value)| {
            Some(format!("{name}={}", unescape_dollars(value.as_str()?)))
        });
        ExecCommand {
            command: words.map(|word| unescape_dollars(word)).collect(),
            user: unescape_dollars(&self.user),
            directory: unescape_dollars(&self.working_dir),
            environment: variables.collect(),
            is_privileged: self.privileged,
        }
    }
}
