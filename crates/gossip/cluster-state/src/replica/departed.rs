//! Entries of hosts that have died or left; [`crate::departures`] stores and shares them.

use std::sync::Arc;

use catalog::{DepartedHost, DepartureKind, InstanceRecord, Moment, Timestamp};
use memberlist::{Member, NodeState};

use super::CatalogReplica;
use crate::member_meta;

impl CatalogReplica {
    /// Handles a member that gossip reports as dead or left, and lists it as departed.
    pub(crate) fn member_departed(&mut self, member: &Member, now: Moment) {
        let (departure, last_heard) = match member.state {
            NodeState::Left => (DepartureKind::Left, Some(now.wall)),
            _ => {
                let silent_since = member.silent_since;
                let silence = silent_since.map(|at| now.monotonic.saturating_duration_since(at));
                (
                    DepartureKind::Dead,
                    silence.map(|span| now.wall.minus(span)),
                )
            }
        };
        let host = DepartedHost {
            name: member.name.clone(),
            address: member.addr,
            kind: Some(member_meta::software_kind(&member.meta)),
            departure,
            since: now.wall,
            last_heard,
            instances: self.instances_at_departure(&member.name, last_heard),
        };
        if host.is_dead() {
            self.state
                .start_grace_period(&member.name, member.addr, now);
        }
        self.member_down(&member.name, now);
        if member.name != self.hostname {
            self.state.merge_departed_host(host, now);
        }
    }

    /// Returns the instances that a departing member had when it was last heard from.
    fn instances_at_departure(
        &self,
        name: &str,
        last_heard: Option<Timestamp>,
    ) -> Vec<Arc<InstanceRecord>> {
        // If there is a Go Sidecar, also count instances whose tombstones are newer than the last
        // contact. Go Sidecar writes tombstones for a host that it finds dead, and they may arrive
        // before gossip reports the death.
        let has_go_peer = self.go_members.iter().any(|member| member != name);
        let buried_after = last_heard.filter(|_| has_go_peer);
        let host = self.snapshot().hosts.get(name);
        let records = host
            .into_iter()
            .flat_map(|host| host.records_as_announced());
        let existing = records.filter(|record| {
            !record.is_tombstone() || buried_after.is_some_and(|time| record.updated > time)
        });
        existing.cloned().collect()
    }

    /// Merges departed hosts that the previous agent stored or a peer sent, and removes expired
    /// entries.
    pub(crate) fn merge_departed_hosts(&mut self, hosts: Vec<DepartedHost>, now: Moment) {
        for host in hosts {
            self.state.merge_departed_host(host, now);
        }
        self.state.expire_departed_hosts(now);
    }

    /// Ends the grace period of a dead host. During that period, the host is assumed to be possibly
    /// cut off rather than down.
    pub(crate) fn end_grace_period(&mut self, name: &str) {
        self.state.end_grace_period(name);
    }

    /// Removes all departed-host entries.
    pub(crate) fn clear_departed_hosts(&mut self) {
        self.state.clear_departed_hosts();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use catalog::json;

    use super::*;
    use crate::{test_cluster::member, writer};
    use catalog::MemberImplementation;

    /// Returns the entry of a host that has been silent for 5 s. One of its instances was removed a
    /// minute ago, and another has a fresh tombstone.
    fn death_beside(peer: MemberImplementation) -> Arc<DepartedHost> {
        let start = writer::now();
        let silence = Duration::from_secs(5);
        let now = Moment {
            wall: start.wall.plus(silence),
            monotonic: start.monotonic + silence,
        };
        let mut replica = CatalogReplica::new("a", "lab", [], start);
        replica.member_up("b", MemberImplementation::Ours, start);
        replica.member_up("peer", peer, start);
        let earlier = start.wall.minus(Duration::from_secs(60));
        for (id, status, updated) in [
            ("alive", 0, earlier),
            ("removed", 1, earlier),
            ("buried", 1, now.wall),
        ] {
            let record = format!(
                r#"{{"ID":"{id}","Name":"web","Hostname":"b","Status":{status},"Updated":"{updated}"}}"#
            );
            replica.merge_remote(json::decode_record(record.as_bytes()).unwrap(), now);
        }
        let dead = Member {
            state: NodeState::Dead,
            silent_since: Some(start.monotonic),
            ..member("b", 2, Bytes::new())
        };
        replica.member_departed(&dead, now);
        let host = replica.snapshot().departed.get("b").unwrap().clone();
        assert_eq!((host.last_heard, host.since), (Some(start.wall), now.wall));
        host
    }

    #[test]
    fn tombstones_that_a_go_sidecar_writes_for_a_dead_host_are_no_removals() {
        for (peer, expected) in [
            (MemberImplementation::Ours, &["alive"][..]),
            (MemberImplementation::Go, &["alive", "buried"]),
        ] {
            let host = death_beside(peer);
            let ids = Vec::from_iter(host.instances.iter().map(|instance| instance.id.as_str()));
            assert_eq!(ids, expected, "{peer:?}");
        }
    }
}
