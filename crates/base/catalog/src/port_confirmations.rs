//! What an agent tells its proxy about the [ephemeral ports](crate::is_ephemeral_port) of hosts that
//! have stopped responding.
//!
//! Docker may have given such a port to another container meanwhile, and the host's new records
//! arrive later than its first packets. The proxy therefore requests a confirmation, and numbers
//! each request. Its agent asks the host's agent, and settles that number once the routes are right.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The number of a confirmation request for each host, by name. Later requests have higher numbers.
pub type ConfirmationRequests = BTreeMap<String, u64>;

/// The agent's part of the exchange. It reaches the proxy together with the routes that it is about.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortConfirmations {
    /// The dead hosts that had ephemeral ports. They must confirm even if no call has failed.
    pub dead: BTreeSet<String>,
    /// The newest request that is settled: the host has confirmed its ports, or has no means to.
    pub settled: ConfirmationRequests,
}
