//! State machine inputs that concern hosts that have died or left the cluster.

use catalog::{DepartedHost, Moment};

use super::ClusterStateMachine;

impl ClusterStateMachine {
    /// Merges departed hosts that the previous agent stored or a peer sent, and removes expired
    /// entries.
    pub fn merge_departed_hosts(&mut self, hosts: Vec<DepartedHost>, own: Moment) {
        let now = self.advance_cluster_clock(own);
        self.replica.merge_departed_hosts(hosts, now);
        self.apply_replica_effects(now);
    }

    /// Forgets the departed hosts after this host has moved to another cluster, since they belong
    /// to the old one.
    pub fn handle_cluster_change(&mut self) {
        self.replica.clear_departed_hosts();
    }

    /// Immediately requests a returning member's records if it had a primary instance (of a
    /// primary/standby service), since the stored records may still list that instance as healthy.
    pub(super) fn resync_if_ran_primary(&mut self, name: &str, now: Moment) {
        let host = self.snapshot().hosts.get(name);
        let has_primary = host.is_some_and(|host| {
            host.live_records()
                .any(|record| record.tags.closes_on_failure())
        });
        if has_primary && name != self.replica.hostname() {
            self.sync_scheduler.queue_sync_with(name, now.monotonic);
        }
    }

    /// Ends the grace period of a dead host. During that period, the host is assumed to be possibly
    /// cut off rather than down.
    pub(crate) fn end_grace_period(&mut self, name: &str) {
        self.replica.end_grace_period(name);
    }
}
