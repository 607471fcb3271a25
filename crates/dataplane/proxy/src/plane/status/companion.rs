//! Status of the companion (`sidecar haproxy-api`) on the agent's own host.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use problem::Problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The companion's command, and the name by which `members --forget` retires it.
pub const COMPANION_NAME: &str = "haproxy-api";

/// What a companion is set up to serve. It is also stored, so keys may be added but never changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CompanionSetup {
    /// Address of the companion's own HTTP server.
    pub address: SocketAddr,
    /// The address at which HAProxy serves the service ports.
    pub bind_ip: IpAddr,
    /// The services that it serves; empty for all.
    pub services: BTreeSet<String>,
}

impl CompanionSetup {
    /// Whether the companion is meant to serve this service.
    pub fn is_subscribed_to(&self, service: &str) -> bool {
        self.services.is_empty() || self.services.contains(service)
    }
}

/// Status of the companion in `/api/v2/local`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CompanionStatus {
    pub setup: CompanionSetup,
    /// Whether the companion is connected to the agent.
    pub connected: bool,
    /// The service ports that HAProxy cannot open.
    pub missing_ports: BTreeSet<u16>,
    /// Whether the calls through HAProxy are counted.
    pub counts_calls: bool,
    /// The problems that it reports, or that of its absence.
    #[serde(skip)]
    pub problems: Vec<Problem>,
}

impl CompanionStatus {
    /// Returns the status of a companion that is not connected.
    pub fn new(setup: CompanionSetup) -> Self {
        Self {
            setup,
            connected: false,
            missing_ports: BTreeSet::new(),
            counts_calls: false,
            problems: Vec::new(),
        }
    }
}
