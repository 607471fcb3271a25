//! *Silent* hosts: those that were only just declared dead, and may merely be paused, as in a live
//! migration.
//!
//! Gossip declares a host dead after about 4 s. Routes switch to other instances at once, since
//! that is easy to undo. Failing a client's request, moving a sticky session or writing to a backup
//! instance cannot be undone, so these wait for [`SILENT_HOST_GRACE_PERIOD`].
//!
//! Each agent keeps its own list of silent hosts, timed by its monotonic clock. Only routing uses
//! the list; everywhere else their instances appear as tombstones.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::InstanceRecord;

/// How long a host that was declared dead is still expected to return.
///
/// The value is chosen to ride out an outage of 8 s. Such an outage ends up to 5 s after the host
/// is declared dead. Gossip then needs a few more seconds until the host and its peers have refuted
/// the reports of each other's death.
pub const SILENT_HOST_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Time allowed for a host that was wrongly declared dead to refute that in gossip.
const REFUTATION_WINDOW: Duration = Duration::from_secs(2);

/// Stage of the grace period for a silent host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostDeathGraceStage {
    /// The report of the host's death may be false, and the host still has time to refute it. False
    /// reports arise when another host returns from an outage and gossips that the hosts it could
    /// not reach are dead.
    Alleged,
    /// The host did not refute the report of its death in time.
    Confirmed,
}

/// A host that was just declared dead, and may still return within the grace period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SilentHost {
    /// The host's last gossip address.
    pub address: SocketAddr,
    /// The host's alive and draining instances, as readers saw them before its death.
    pub instances: Vec<Arc<InstanceRecord>>,
    /// Current stage of the grace period.
    pub stage: HostDeathGraceStage,
    /// Time at which this agent learned that the host was declared dead.
    pub since: Instant,
}

impl SilentHost {
    /// When the current stage ends.
    pub(crate) fn grace_stage_deadline(&self) -> Instant {
        match self.stage {
            HostDeathGraceStage::Alleged => self.since + REFUTATION_WINDOW,
            HostDeathGraceStage::Confirmed => self.since + SILENT_HOST_GRACE_PERIOD,
        }
    }
}
