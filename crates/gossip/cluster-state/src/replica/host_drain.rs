//! The drain of the whole host, which also covers instances that start later.
//!
//! The drain does not cover instances that this agent announces under the names of other hosts.
//! Those instances keep running, and other agents may announce them too.

use catalog::Moment;

use super::{CatalogReplica, InstanceKey};
use crate::drains::{DrainOperation, HostDrain};

impl CatalogReplica {
    /// Restores the drain of the host that the previous agent stored. Call it after
    /// [`Self::with_stored_drains`].
    #[must_use]
    pub fn with_host_drain(mut self, stored: Option<HostDrain>, now: Moment) -> Self {
        self.drains.restore_host_drain(stored, now);
        self
    }

    /// The drain of the whole host, while it lasts.
    pub fn host_drain(&self) -> Option<HostDrain> {
        self.drains.host_drain()
    }

    /// Starts or ends the drain of the whole host. Drains of single instances are not affected.
    pub fn apply_host_drain_command(&mut self, operation: DrainOperation, now: Moment) {
        let drain = match operation {
            DrainOperation::Drain { timeout } => {
                let until = timeout.map(|timeout| now.wall.plus(timeout));
                Some(HostDrain { until })
            }
            DrainOperation::Undrain if self.host_drain().is_none() => return,
            DrainOperation::Undrain => None,
        };
        self.drains.set_host_drain(drain, now);
        let keys = self.instances.keys();
        let keys = keys.filter(|key| key.0 == self.hostname && !self.drains.has_drain(key));
        for key in Vec::from_iter(keys.cloned()) {
            if drain.is_none() {
                self.drains.end(&key);
            }
            self.announce_if_changed(&key, now);
        }
    }

    /// Whether the host-wide drain covers a local instance.
    pub(super) fn is_covered_by_host_drain(&self, key: &InstanceKey) -> bool {
        self.host_drain().is_some() && key.0 == self.hostname
    }

    /// Whether a local instance is drained, individually or with its host.
    pub(super) fn is_drained(&self, key: &InstanceKey) -> bool {
        self.drains.has_drain(key) || self.is_covered_by_host_drain(key)
    }
}
