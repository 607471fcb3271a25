//! API types for the homes of stateful services.

use catalog::HomeReason;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The homes that this agent knows.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Homes {
    /// Sorted by service.
    pub homes: Vec<Home>,
    /// Members with an agent before 0.5.0. They lead their callers to the oldest copy.
    pub older_agents: Vec<String>,
    /// With `probe=true`: homes that are members, but have not answered just now.
    pub silent: Vec<String>,
}

/// The host that has the data of a service, and gets all its callers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Home {
    /// `PROJECT/SERVICE`.
    pub service: String,
    pub host: String,
    /// Whether that host is a member now.
    pub is_member: bool,
    /// Number of the decision. The highest one applies.
    pub generation: u64,
    /// `first-start`, `oldest`, `rename`, `move`, `restore` or `command`.
    #[schemars(with = "String")]
    pub reason: HomeReason,
    /// Time of the decision, on the host that made it.
    pub since: String,
    /// Hosts that were chosen in a partition and have lost. They may have taken writes.
    #[serde(default)]
    pub rivals: Vec<String>,
    /// Earlier homes, the latest first.
    #[serde(default)]
    pub former_hosts: Vec<String>,
}

/// The container engine that an agent watches.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct EngineIdentity {
    /// `Name`, `DockerRootDir` and `ID` of `docker info`, as far as they are known.
    pub identity: Vec<String>,
}

/// Result of a command that names or forgets a home.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HomeChange {
    pub service: String,
    /// The home now; null if it is forgotten.
    pub host: Option<String>,
    /// The home before the command.
    pub previous: Option<String>,
    /// Agents that did not answer, or could not store the decision. They learn it from the others.
    pub unconfirmed: Vec<String>,
    /// Members with an agent before 0.5.0, which cannot follow it.
    pub older_agents: Vec<String>,
}

impl Homes {
    /// Returns the home of a service.
    pub fn for_service(&self, service: &str) -> Option<&Home> {
        self.homes.iter().find(|home| home.service == service)
    }
}
