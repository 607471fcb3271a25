//! API types for homes. A home is the host that holds a stateful service's data.

use catalog::HomeReason;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The homes (the hosts that hold a stateful service's data) that this agent knows.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Homes {
    /// The homes, sorted by service.
    pub homes: Vec<Home>,
    /// Always empty.
    pub older_agents: Vec<String>,
    /// With `probe=true`: the home hosts that are cluster members, but did not respond to the
    /// probe.
    pub silent: Vec<String>,
}

/// A service's home: the host that holds the service's data, and to which all calls to the service
/// are routed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Home {
    /// The service's name, as `PROJECT/SERVICE`.
    pub service: String,
    pub host: String,
    /// Whether `host` is currently a cluster member.
    pub is_member: bool,
    /// Sequence number of the decision that chose this home. Of several decisions for one service,
    /// the one with the highest number applies.
    pub generation: u64,
    /// Why this host was chosen: `first-start`, `oldest`, `rename`, `move`, `restore` or `command`.
    #[schemars(with = "String")]
    pub reason: HomeReason,
    /// When this home was chosen, by the clock of the host that chose it.
    pub since: String,
    /// Other hosts that were chosen as the home during a network partition, and were overruled.
    /// They may have accepted writes.
    #[serde(default)]
    pub rivals: Vec<String>,
    /// Earlier homes, the latest first.
    #[serde(default)]
    pub former_hosts: Vec<String>,
}

/// The identity of the Docker daemon that an agent watches.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "EngineIdentity")]
pub struct DockerDaemonIdentity {
    /// `Name`, `DockerRootDir` and `ID` of `docker info`, as far as they are known.
    pub identity: Vec<String>,
}

/// Result of a command that sets or forgets a service's home, the host that holds its data.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HomeChange")]
pub struct HomeChangeResponse {
    pub service: String,
    /// The host that now holds the service's data; null if the command removed the home.
    pub host: Option<String>,
    /// The host that was the service's home before the command.
    pub previous: Option<String>,
    /// Agents that did not respond, or could not store the new home. They learn of it later from
    /// the other agents.
    pub unconfirmed: Vec<String>,
    /// Always empty.
    pub older_agents: Vec<String>,
}

impl Homes {
    /// Returns the home of a service: the host that holds its data.
    pub fn for_service(&self, service: &str) -> Option<&Home> {
        self.homes.iter().find(|home| home.service == service)
    }
}
