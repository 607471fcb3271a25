//! Measures the spread of changes: records the time at which each host lists a change.

use std::{collections::BTreeMap, time::Duration};

use catalog::{InstanceRecord, Timestamp};
use memberlist::sim::HostId;

use super::report::{ChangePropagationStats, PropagationDelayRecorder};

/// A change that has not reached all hosts.
#[derive(Debug)]
struct PropagatingChange {
    number: usize,
    timestamp: Timestamp,
    /// For each host, whether the change has yet to reach it.
    pending_hosts: Vec<bool>,
    /// Number of hosts that the change has yet to reach.
    missing: usize,
}

/// Tracks which hosts each measured change has yet to reach, and records the arrival times.
#[derive(Debug)]
pub(super) struct ChangePropagationTracker {
    /// Changes still spreading, by host name and instance ID.
    pending: BTreeMap<(String, String), Vec<PropagatingChange>>,
    recorder: PropagationDelayRecorder,
}

impl ChangePropagationTracker {
    /// `hosts_to_reach` is the number of hosts that each change must reach.
    pub(super) fn new(hosts_to_reach: u32) -> Self {
        Self {
            pending: BTreeMap::new(),
            recorder: PropagationDelayRecorder::new(hosts_to_reach),
        }
    }

    /// Returns statistics on how fast the tracked changes reached the hosts.
    pub(super) fn propagation_delay_stats(&self) -> Option<ChangePropagationStats> {
        self.recorder.propagation_delay_stats()
    }

    /// Starts tracking a record that its own host has just written. The record is expected to reach
    /// each host whose entry in `pending_hosts` is `true`. Once the recorder has reached its limit
    /// of changes, further records are not tracked.
    pub(super) fn start_tracking_change(
        &mut self,
        record: &InstanceRecord,
        pending_hosts: Vec<bool>,
        at: Duration,
    ) {
        let Some(number) = self.recorder.record_change(at) else {
            return;
        };
        let key = (record.hostname.clone(), record.id.clone());
        self.pending
            .entry(key)
            .or_default()
            .push(PropagatingChange {
                number,
                timestamp: record.updated,
                missing: pending_hosts
                    .iter()
                    .filter(|is_pending| **is_pending)
                    .count(),
                pending_hosts,
            });
    }

    /// Records that `record` has arrived in the catalog of `host` at the time `at`.
    pub(super) fn record_arrival(&mut self, host: HostId, record: &InstanceRecord, at: Duration) {
        if self.pending.is_empty() {
            return;
        }
        let key = (record.hostname.clone(), record.id.clone());
        let Some(changes) = self.pending.get_mut(&key) else {
            return;
        };
        changes.retain_mut(|change| {
            if record.updated >= change.timestamp && std::mem::take(&mut change.pending_hosts[host])
            {
                change.missing -= 1;
                self.recorder.record_arrival(change.number, at);
            }
            change.missing > 0
        });
        if changes.is_empty() {
            self.pending.remove(&key);
        }
    }

    /// Returns `true` if all watched changes have reached all hosts.
    pub(super) fn have_all_changes_spread(&self) -> bool {
        self.pending.is_empty()
    }
}
