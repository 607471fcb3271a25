//! The stages in which `sidecar up` deploys to a host.

use serde::{Deserialize, Serialize};

/// A part of a deploy on one host. Stand-ins belong to each part.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Order {
    /// The flags of `deploy`.
    pub flags: Vec<String>,
    pub commit: Option<String>,
    /// The host's choice from this part on.
    pub services: Vec<String>,
    /// The services whose data moves in this run. The planner has judged them, which one host cannot.
    pub moving: Vec<String>,
    /// Whether the user passed `--move-data`. Then `--force` overrides no check on data.
    pub moves_data: bool,
    pub stage: Stage,
    /// The services to which the stage applies. In a check, those that the user has named.
    pub subjects: Vec<String>,
    /// See [`Work::restarted`].
    pub restarted: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Starts containers without a wait for their health, which may depend on other hosts.
    Start,
    /// That wait.
    Check,
    /// All steps, with their way back. Jobs run in this stage.
    #[default]
    Release,
    /// Removes what has left the host, and replaces the containers whose links change with that.
    Remove,
}
