//! Compares the records that each host holds with the services that actually run.

use std::collections::BTreeMap;

#[cfg(test)]
use catalog::InstanceRecord;
use catalog::{Snapshot, Status};

use super::simulated_cluster::SimulatedCluster;

/// Wrong records, summed over all running hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WrongRecordCounts {
    /// Number of (instance, host) pairs in which the instance runs, but the host does not list it
    /// or lists it with a wrong status.
    pub(super) lost: usize,
    /// Number of (instance, host) pairs in which the host lists an instance that does not run.
    pub(super) zombies: usize,
}

impl SimulatedCluster {
    /// Returns the actual status of all instances on running hosts, by host and instance.
    fn actual_instance_statuses(&self) -> BTreeMap<(&str, &str), Status> {
        let own = self
            .running_hosts()
            .flat_map(|(_, host)| host.own_services());
        own.map(|record| ((&*record.hostname, &*record.id), record.status))
            .collect()
    }

    /// Compares each running host's catalog with the services that actually run, and counts the
    /// wrong records.
    pub(super) fn count_wrong_records(&self) -> WrongRecordCounts {
        let truth = self.actual_instance_statuses();
        // Hosts with equal catalog digests have equal live records, so check only one catalog per
        // digest.
        let mut kinds: BTreeMap<u64, (&Snapshot, usize)> = BTreeMap::new();
        for (_, host) in self.running_hosts() {
            let snapshot = host.catalog_snapshot();
            let kind = kinds.entry(snapshot.digest.root_hash());
            kind.or_insert((snapshot, 0)).1 += 1;
        }
        let mut audit = WrongRecordCounts::default();
        for (snapshot, hosts) in kinds.into_values() {
            let mut right = 0;
            for instance in snapshot.instances().filter(|record| !record.is_tombstone()) {
                match truth.get(&(&*instance.hostname, &*instance.id)) {
                    Some(status) => right += usize::from(*status == instance.status),
                    None => audit.zombies += hosts,
                }
            }
            audit.lost += hosts * (truth.len() - right);
        }
        audit
    }

    /// Describes the state of each host and lists each wrong record, for debugging.
    #[cfg(test)]
    pub(super) fn describe_wrong_records(&self) -> String {
        let truth = self.actual_instance_statuses();
        let mut lines = Vec::new();
        for (id, host) in self.running_hosts() {
            let snapshot = host.catalog_snapshot();
            lines.push(format!(
                "host {id}: digest {:016x}, {} members, {:?}",
                snapshot.digest.root_hash(),
                snapshot.members.size(),
                host.state_machine().counters(),
            ));
            for record in snapshot.instances() {
                let is = truth.get(&(&*record.hostname, &*record.id)).copied();
                if is.unwrap_or(Status::Tombstone) != record.status {
                    let InstanceRecord {
                        hostname,
                        id: instance,
                        status,
                        updated,
                        ..
                    } = &**record;
                    lines.push(format!(
                        "host {id}: {hostname}/{instance} of {updated} is listed as {status:?} and \
                         is {is:?}"
                    ));
                }
            }
            for ((name, instance), status) in &truth {
                if snapshot.instance_by_host_and_id(name, instance).is_none() {
                    lines.push(format!(
                        "host {id}: {name}/{instance} is {status:?} and unknown"
                    ));
                }
            }
        }
        lines.join("\n")
    }
}
