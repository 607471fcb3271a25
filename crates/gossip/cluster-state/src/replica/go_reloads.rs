//! Makes Go Sidecars reload their proxies after an instance of this host has changed its address.
//!
//! Go Sidecar stores the new record, but reloads its proxy only for an unknown instance ID or a new
//! status. So this host publishes a tombstone with a made-up ID, which triggers the reload and
//! affects no route.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use catalog::{InstanceRecord, Moment, Status, Tags, Timestamp};
use sys::backoff::Backoff;

use super::{CatalogReplica, InstanceKey};

/// Backoff between an instance's address change and the Go Sidecar proxy reload that it triggers.
/// The first delay gives the new record time to arrive. Delays grow so that a rotating DNS name
/// does not reload every HAProxy in the cluster on each change.
const RELOAD_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), RELOAD_DELAY_MAX);
/// The maximum delay before a proxy reload. The backoff is also reset once an instance's address
/// has not changed for this long.
const RELOAD_DELAY_MAX: Duration = Duration::from_secs(300);
/// Minimum delay before the proxy reload is triggered a second time. The second reload is for a Go
/// Sidecar that has missed the new record, and only gets it in its next state exchange.
const SECOND_RELOAD_DELAY_MIN: Duration = Duration::from_secs(30);

/// Pending Go Sidecar proxy reloads, one entry per instance that has recently changed its address.
#[derive(Debug, Default)]
pub(super) struct GoReloadSchedule(BTreeMap<InstanceKey, ScheduledReload>);

#[derive(Debug)]
struct ScheduledReload {
    delays: Backoff,
    changed_at: Instant,
    due: Option<Instant>,
    /// Whether another reload follows the one that is due.
    is_repeated: bool,
}

impl GoReloadSchedule {
    /// Schedules the Go Sidecar proxy reloads for an instance whose address has changed.
    pub(super) fn schedule_reloads(&mut self, key: &InstanceKey, now: Instant) {
        self.0
            .retain(|_, reload| reload.due.is_some() || now < reload.changed_at + RELOAD_DELAY_MAX);
        let previous = self.0.remove(key);
        let (mut delays, earlier) =
            previous.map_or((RELOAD_BACKOFF, None), |reload| (reload.delays, reload.due));
        let due = now + delays.next_delay();
        let reload = ScheduledReload {
            delays,
            changed_at: now,
            due: Some(earlier.map_or(due, |earlier| earlier.min(due))),
            is_repeated: true,
        };
        self.0.insert(key.clone(), reload);
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|reload| reload.due).min()
    }

    /// Returns the instances whose reload is due.
    fn take_due(&mut self, now: Instant) -> Vec<InstanceKey> {
        let mut keys = Vec::new();
        for (key, reload) in &mut self.0 {
            if reload.due.is_some_and(|due| due <= now) {
                let is_repeated = std::mem::take(&mut reload.is_repeated);
                reload.due = is_repeated
                    .then(|| now + reload.delays.next_delay().max(SECOND_RELOAD_DELAY_MIN));
                keys.push(key.clone());
            }
        }
        keys
    }
}

impl CatalogReplica {
    /// Makes Go Sidecars reload their proxies if a reload is due, by publishing a dummy tombstone.
    /// One tombstone covers all due reloads.
    pub(super) fn trigger_go_proxy_reloads(&mut self, now: Moment) {
        let due = self.go_reloads.take_due(now.monotonic);
        // Skip removed instances: their real tombstone already triggers a reload.
        let moved = due.iter().find_map(|key| self.live_record(key));
        let Some(moved) = moved.filter(|_| !self.go_members.is_empty()) else {
            return;
        };
        // Keep the service's real name and proxy mode in the dummy tombstone, since Go Sidecar may
        // read a service's proxy mode from a tombstone.
        let tombstone = InstanceRecord {
            id: format!(
                "go-reload-{:x}",
                now.wall.since(Timestamp::EPOCH).as_millis()
            ),
            hostname: self.hostname.clone(),
            status: Status::Tombstone,
            ports: None,
            tags: Tags::default(),
            ..InstanceRecord::clone(moved)
        };
        self.publish_record(tombstone, now, Timestamp::EPOCH);
    }
}

#[cfg(test)]
mod tests {
    use health::LocalInstanceUpdate;

    use super::*;
    use crate::{
        replica::tests::TestReplica,
        test_cluster::{now, service},
    };
    use catalog::MemberImplementation;

    /// Runs an hour in which the address changes at these seconds. Returns the seconds of the
    /// tombstones.
    fn reloads(peer: MemberImplementation, changes_at: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut replica = TestReplica::new("me", "c", [], now(0));
        replica.member_up("peer", peer, now(0));
        replica.joined(now(0));
        let (mut host, mut reloads) = (1, Vec::new());
        for second in 1..3600 {
            if changes_at(second) {
                host = 3 - host;
            }
            let mut instance = service("me", "db", 0, Status::Alive);
            instance.ports = Some(vec![catalog::Port {
                kind: "tcp".into(),
                port: 5432,
                service_port: 10_432,
                ip: format!("10.0.0.{host}"),
                reachability: catalog::PortReachability::Public,
                claim_state: catalog::ServicePortOwnership::Holding,
            }]);
            let update = LocalInstanceUpdate::Present {
                record: instance,
                checked: true,
                can_serve: false,
                container_names: Vec::new(),
            };
            replica.local(update, now(second));
            let broadcasts = replica.tick(now(second)).broadcasts;
            let tombstones = broadcasts.iter().filter(|record| record.is_tombstone());
            reloads.extend(tombstones.map(|_| second));
        }
        assert!(replica.record("me", "db").unwrap().is_alive());
        reloads
    }

    #[test]
    fn failover_and_failback_each_cause_two_reloads_if_a_go_sidecar_is_a_member() {
        let changes_at = |second| [100, 700].contains(&second);
        assert_eq!(
            reloads(MemberImplementation::Go, changes_at),
            [102, 132, 702, 732]
        );
        assert_eq!(reloads(MemberImplementation::Ours, changes_at), [0; 0]);
    }

    #[test]
    fn rotation_causes_one_reload_in_five_minutes() {
        for period in [5, 60] {
            let mut reloads = reloads(MemberImplementation::Go, |second| second % period == 0);
            reloads.retain(|second| *second >= 600);
            assert_eq!(reloads.len(), 10, "{period}: {reloads:?}");
        }
    }
}
