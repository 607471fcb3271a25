//! The states of a container and of its health check. Daemons add new states, so an unknown one is
//! not an error.

use serde::Deserialize;

/// The state of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub enum ContainerState {
    /// The container has never run.
    Created,
    Running,
    Paused,
    /// The container has exited, and Docker will restart it.
    Restarting,
    Exited,
    /// Any other state, such as `dead`, `removing`, or Podman's `stopping`.
    Other(String),
    /// The API reported no state.
    #[default]
    Unstated,
}

impl ContainerState {
    /// The state's name in the API.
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

/// The state of a container's Docker health check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthState {
    /// The container has no health check. Podman reports this as an empty string.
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
    pub fn is_passing(self) -> bool {
        matches!(self, Self::Unchecked | Self::Healthy)
    }
}
