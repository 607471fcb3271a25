//! The restart policy of a container.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RestartPolicy {
    /// The policy's name: `no`, `always`, `unless-stopped` or `on-failure`.
    pub name: String,
    /// Maximum number of restarts under `on-failure`; 0 means no limit.
    pub maximum_retry_count: u64,
}

impl RestartPolicy {
    /// Parses a value of `--restart`, such as `on-failure:3`.
    pub fn parse(text: &str) -> Self {
        let (name, count) = text.split_once(':').unwrap_or((text, ""));
        Self {
            name: name.to_owned(),
            maximum_retry_count: count.parse().unwrap_or_default(),
        }
    }

    /// Returns the most similar restart policy under which a stopped container stays stopped when
    /// the Docker daemon restarts. Returns `None` if this policy already behaves that way.
    pub fn without_restart_on_boot(&self) -> Option<Self> {
        match self.name.as_str() {
            "always" => Some(Self::parse("unless-stopped")),
            "on-failure" => Some(Self::parse("no")),
            _ => None,
        }
    }
}
