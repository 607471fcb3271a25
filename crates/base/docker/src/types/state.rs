//! The states of a container and of its check. Engines add words, so an unknown one is no error.

use serde::Deserialize;

/// The state of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub enum ContainerState {
    /// It has never run.
    Created,
    Running,
    Paused,
    /// It has ended, and the engine will start it again.
    Restarting,
    Exited,
    /// Such as `dead`, `removing`, or `stopping` of Podman.
    Other(String),
    /// The engine gives none.
    #[default]
    Unstated,
}

impl ContainerState {
    /// The engine's word.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Exited => "exited",
            Self::Other(word) => word,
            Self::Unstated => "",
        }
    }
}

impl From<String> for ContainerState {
    fn from(word: String) -> Self {
        let known = [
            Self::Created,
            Self::Running,
            Self::Paused,
            Self::Restarting,
            Self::Exited,
        ];
        let state = known.into_iter().find(|state| state.as_str() == word);
        state.unwrap_or(Self::Other(word))
    }
}

/// The state of the check that the engine runs for a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthState {
    /// It has no check. Podman describes that with an empty word.
    #[default]
    #[serde(rename = "")]
    Unchecked,
    Starting,
    Healthy,
    Unhealthy,
    #[serde(other)]
    Other,
}

impl HealthState {
    /// Whether the check passes, or there is none.
    pub fn is_good(self) -> bool {
        matches!(self, Self::Unchecked | Self::Healthy)
    }
}
