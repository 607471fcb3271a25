//! Keeps peers from routing to outdated records after an agent restarts. This concerns records with
//! a host port that the Docker daemon assigned.
//!
//! After a restart of the Docker daemon, such a port may belong to another container. The new agent
//! can correct its records only once it has joined and listed the containers. Two rules cover the
//! time before that:
//!
//! - The agent announces its start time in its metadata, which arrives together with its return.
//!   Hosts that listed it as dead do not route to older records, and the agent writes a newer
//!   record of each instance that it finds. Records of a host that was only cut off are newer than
//!   its start, and count at once.
//! - The agent announces records from before the boot of its host as unknown. That also reaches the
//!   hosts that did not see it dead, and older agents.

use std::time::{Duration, Instant};

use catalog::{InstanceRecord, Moment, Status, Timestamp};

use super::{CatalogReplica, key_of};

/// How far in the future an agent's announced start time may lie. A start time beyond that comes
/// from a wrong clock, and is not used to decide whether records are outdated.
const START_TIME_SKEW_MAX: Duration = Duration::from_secs(5);

/// This agent's start time.
#[derive(Debug, Clone, Copy)]
pub(super) struct AgentStartTime {
    pub(super) time: Timestamp,
    /// The instant at which the cluster's time will reach `time`. Set only if `time` is in the
    /// future, because this host's clock was ahead.
    pub(super) due: Option<Instant>,
}

impl AgentStartTime {
    pub(super) fn new(time: Timestamp, now: Moment) -> Self {
        let due = (time > now.wall).then(|| now.monotonic + time.since(now.wall));
        Self { time, due }
    }
}

/// This host's uptime at a given instant. Unlike the boot time, it does not depend on a correct
/// clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uptime {
    length: Duration,
    at: Instant,
}

impl CatalogReplica {
    /// Sets the time since the boot of this host.
    #[must_use]
    pub fn with_host_uptime(self, length: Duration, now: Moment) -> Self {
        let at = now.monotonic;
        let uptime = Some(Uptime { length, at });
        Self { uptime, ..self }
    }

    /// Re-announces a healthy record of this host as `Unknown` if its port may belong to another
    /// container by now: Docker assigned the port, the record predates this host's boot, and
    /// discovery has not found the instance yet.
    pub(super) fn mark_unknown_if_port_predates_boot(
        &mut self,
        record: &InstanceRecord,
        now: Moment,
    ) {
        let Some(Uptime { length, at }) = self.uptime else {
            return;
        };
        let booted = now
            .wall
            .minus(length + now.monotonic.saturating_duration_since(at));
        let may_have_stale_port =
            record.may_get_traffic() && record.has_ephemeral_port() && record.updated < booted;
        let may_write = self.joined && self.name_conflict.is_none();
        if may_have_stale_port && may_write && !self.instances.contains_key(&key_of(record)) {
            let unknown = InstanceRecord {
                status: Status::Unknown,
                ..record.clone()
            };
            self.publish_record(unknown, now, Timestamp::EPOCH);
        }
    }

    /// Handles the start time that an agent announces as it joins or returns. Must be called before
    /// [`CatalogReplica::member_up`].
    pub fn set_member_start_time(&mut self, name: &str, started: Timestamp, now: Moment) {
        if name == self.hostname {
            self.start = Some(AgentStartTime::new(started, now));
        } else if started <= now.wall.plus(START_TIME_SKEW_MAX) {
            let changes = self.state.revive_member(name, started, now);
            self.effects.changes.extend(changes);
        }
    }

    /// Whether a local record needs a new timestamp so that peers do not mistake it for one of the
    /// previous agent. That is the case if it has a port that Docker assigned, and is older than
    /// this agent's announced start time. Returns `false` while that start time lies in the future,
    /// since a new timestamp would not help yet.
    pub(super) fn predates_agent_start(&self, record: &InstanceRecord, now: Moment) -> bool {
        let is_later =
            |start: AgentStartTime| record.updated < start.time && start.time <= now.wall;
        self.start.is_some_and(is_later) && record.has_ephemeral_port()
    }

    /// Re-announces the local records once the cluster's time reaches this agent's announced start
    /// time, if that time was in the future. Peers trust the start time only from then on.
    pub(super) fn reannounce_at_start_time(&mut self, now: Moment) {
        let Some(start) = self.start else {
            return;
        };
        if start.due.is_some_and(|due| due <= now.monotonic) {
            self.start = Some(AgentStartTime::new(start.time, now));
            self.announce_all(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use catalog::{
        BucketSet,
        Status::{self, Alive, Draining, Tombstone, Unknown},
    };
    use discovery::SourceName;
    use health::LocalInstanceUpdate;

    use super::*;
    use crate::test_cluster::{now, service};
    use catalog::MemberImplementation;

    /// The view of host `me`, in which `peer` has died at second 200. Its instances are from second
    /// 110.
    fn with_dead_peer() -> CatalogReplica {
        let mut replica = CatalogReplica::new("me", "c", [], now(100));
        replica.member_up("peer", MemberImplementation::Ours, now(100));
        for (id, status) in [("1", Alive), ("2", Alive), ("3", Draining)] {
            replica.merge_remote(service("peer", id, 110, status), now(110));
        }
        replica.member_down("peer", now(200));
        replica
    }

    fn meet(replica: &mut CatalogReplica, started: u64, second: u64) {
        replica.set_member_start_time("peer", now(started).wall, now(second));
        replica.member_up("peer", MemberImplementation::Ours, now(second));
    }

    fn statuses(replica: &CatalogReplica) -> Vec<Status> {
        let services = replica.snapshot().instances();
        services.map(|record| record.status).collect()
    }

    #[test]
    fn instances_of_a_dead_host_return_when_its_new_agent_repeats_them() {
        let mut replica = with_dead_peer();
        // A record may arrive before the notification that its host has returned.
        replica.merge_remote(service("peer", "2", 301, Alive), now(301));
        replica.effects.changes.clear();
        meet(&mut replica, 300, 301);
        assert_eq!(statuses(&replica), [Unknown, Alive, Draining]);
        let mut changes = replica.effects.changes.iter();
        assert!(!changes.any(|change| change.record.id == "1" && change.record.is_alive()));

        replica.merge_remote(service("peer", "1", 110, Alive), now(302));
        assert_eq!(statuses(&replica)[0], Unknown, "the same record again");
        replica.merge_remote(service("peer", "1", 303, Alive), now(303));
        assert_eq!(statuses(&replica)[0], Alive);
    }

    #[test]
    fn doubted_records_are_exchanged_as_they_were_written() {
        let (mut doubting, mut trusting) = (with_dead_peer(), with_dead_peer());
        meet(&mut doubting, 300, 301);
        trusting.member_up("peer", MemberImplementation::Ours, now(301));
        let (ours, theirs) = (doubting.snapshot(), trusting.snapshot());
        assert!(ours.digest.differing_buckets(&theirs.digest).is_empty());
        let empty = CatalogReplica::new("new", "c", [], now(301));
        let all: BucketSet = ours.digest.differing_buckets(&empty.snapshot().digest);
        let offered = Vec::from_iter(ours.records_in_buckets(&all).map(|record| record.status));
        assert_eq!(offered, [Alive, Alive, Draining]);
    }

    #[test]
    fn instances_count_at_once_after_a_partition_a_planned_restart_or_with_a_wrong_clock() {
        for (is_dead, started) in [(true, 100), (false, 300), (true, 9_000)] {
            let mut replica = with_dead_peer();
            if !is_dead {
                replica.member_up("peer", MemberImplementation::Ours, now(250));
            }
            meet(&mut replica, started, 301);
            assert_eq!(statuses(&replica), [Alive, Alive, Draining], "{started}");
        }
        assert_eq!(statuses(&with_dead_peer()), [Tombstone; 3]);
    }

    /// An instance with a fixed port, and one without any.
    fn without_assigned_ports(host: &str) -> [InstanceRecord; 2] {
        let [mut fixed, mut portless] = ["8", "9"].map(|id| service(host, id, 110, Alive));
        fixed.ports.as_mut().unwrap()[0].port = 8080;
        portless.ports = None;
        [fixed, portless]
    }

    #[test]
    fn instances_without_assigned_ports_return_with_their_host() {
        let mut replica = with_dead_peer();
        for record in without_assigned_ports("peer") {
            replica.merge_remote(record, now(200));
        }
        meet(&mut replica, 300, 301);
        assert_eq!(statuses(&replica)[3..], [Alive; 2]);
    }

    #[test]
    fn agent_announces_assigned_ports_from_before_the_boot_as_unknown() {
        // The host has booted at second 200 or 100, and the Docker daemon does not respond.
        for (uptime, expected) in [(100, Unknown), (200, Alive)] {
            let replica = CatalogReplica::new("me", "c", [SourceName::Docker], now(300));
            let mut replica = replica.with_host_uptime(Duration::from_secs(uptime), now(300));
            replica.merge_remote(service("me", "1", 110, Alive), now(300));
            replica.finish_first_join(now(301));
            replica.merge_remote(service("me", "2", 110, Alive), now(302));
            replica.merge_remote(service("me", "3", 110, Draining), now(302));
            for record in without_assigned_ports("me") {
                replica.merge_remote(record, now(302));
            }
            let seen = statuses(&replica);
            assert_eq!(seen, [expected, expected, Draining, Alive, Alive]);
            let announced = if expected == Unknown { 2 } else { 0 };
            assert_eq!(replica.effects.broadcasts.len(), announced);
        }
    }

    /// Starts an agent at second 300 that finds the instance of its predecessor unchanged.
    fn restarted(started: u64) -> CatalogReplica {
        let mut replica = CatalogReplica::new("me", "c", [SourceName::Docker], now(300));
        replica.set_member_start_time("me", now(started).wall, now(300));
        replica.merge_remote(service("me", "1", 110, Alive), now(300));
        replica.finish_first_join(now(300));
        let update = LocalInstanceUpdate::Present {
            record: service("me", "1", 110, Alive),
            checked: true,
            can_serve: false,
            container_names: Vec::new(),
        };
        replica.handle_local_update(update, now(301));
        replica
    }

    #[test]
    fn new_agent_repeats_an_unchanged_record_once_and_changes_nothing_for_readers() {
        let mut replica = restarted(300);
        replica.announce_all(now(302));
        let [repeated] = &replica.effects.broadcasts[..] else {
            panic!("{:?}", replica.effects.broadcasts);
        };
        assert!(repeated.is_status_only && repeated.is_alive());
        assert_eq!(repeated.updated, now(301).wall);
        assert_eq!(replica.effects.changes.len(), 1, "the received record");
    }

    #[test]
    fn agent_that_started_with_its_clock_ahead_repeats_its_records_at_that_time() {
        let mut replica = restarted(9_000);
        assert!(replica.effects.broadcasts.is_empty());
        replica.tick(now(8_999));
        assert_eq!(replica.next_deadline(), Some(now(9_000).monotonic));
        replica.tick(now(9_000));
        assert_eq!(replica.effects.broadcasts[0].updated, now(9_000).wall);
        assert_eq!(replica.next_deadline(), None);
    }
}
