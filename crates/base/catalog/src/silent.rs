//! Hosts that have only just been declared dead, and may merely be interrupted, as in a live
//! migration.
//!
//! Gossip declares a death after about 4 s. That suits a step that is easily undone: routes switch
//! to other instances. An error for a client, a moved session or a write to a backup cannot be
//! undone, so these wait for [`SILENCE_GRACE`].
//!
//! Each agent keeps its own list by its own monotonic clock. Readers see the instances as
//! tombstones; only routes use the list.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::Service;

/// Grace period for which a dead host counts as silent. An outage of 8 s ends up to 5 s after the
/// death, and gossip needs a few more seconds to refute the dead reports of both sides.
pub const SILENCE_GRACE: Duration = Duration::from_secs(10);

/// Time in which a live host refutes its death.
const REFUTATION_TIME: Duration = Duration::from_secs(2);

/// Stage of the grace period for a silent host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SilenceStage {
    /// The host may never have been away: a host returning from an outage spreads the deaths that
    /// it declared meanwhile.
    Alleged,
    /// The host has not refuted its death.
    Confirmed,
}

/// A host that was just declared dead, and may still return within the grace period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SilentHost {
    /// The host's last gossip address.
    pub address: SocketAddr,
    /// The host's alive and draining instances, as readers saw them before its death.
    pub instances: Vec<Arc<Service>>,
    /// Stage of the wait.
    pub stage: SilenceStage,
    /// Time at which this agent learned of its death.
    pub since: Instant,
}

impl SilentHost {
    /// When the current stage ends.
    pub(crate) fn deadline(&self) -> Instant {
        match self.stage {
            SilenceStage::Alleged => self.since + REFUTATION_TIME,
            SilenceStage::Confirmed => self.since + SILENCE_GRACE,
        }
    }
}
