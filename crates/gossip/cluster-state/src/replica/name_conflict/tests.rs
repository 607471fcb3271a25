//! Tests for a name conflict: two live hosts have the same name, and a third one receives the
//! records of both. All services stay visible, and the two hosts do not refute each other for ever.

use catalog::{MemberImplementation, Status};

use discovery::SourceName;
use health::LocalInstanceUpdate;

use super::super::{ReplicaEffects, tests::TestReplica};
use super::*;
use crate::test_cluster::{health_checked_update, now, service};

/// Three replicas that receive all of each other's records. The first two are both named `twin`.
struct NameConflictCluster {
    replicas: [TestReplica; 3],
    at: u64,
    records_sent: usize,
    foreign: [usize; 3],
}

impl NameConflictCluster {
    /// The first host named `twin` announces its instances at second 100; the third host knows
    /// them.
    fn new(instances: &[&str]) -> Self {
        let mut twins = Self {
            replicas: ["twin", "twin", "third"].map(|name| started(name, 100)),
            at: 100,
            records_sent: 0,
            foreign: [0; 3],
        };
        twins.start(0, instances);
        twins
    }

    /// Starts a host with its instances. It first receives the records of the third host, as in a
    /// join.
    fn start(&mut self, host: usize, instances: &[&str]) {
        let name = self.replicas[host].hostname().to_owned();
        self.replicas[host] = started(&name, self.at);
        let records = records_of(&self.replicas[2]);
        self.receive(host, records);
        let effects = self.replicas[host].joined(now(self.at));
        self.deliver(host, effects);
        for id in instances {
            self.announce(host, id);
        }
        let listed = LocalInstanceUpdate::Listed(SourceName::Docker);
        let effects = self.replicas[host].local(listed, now(self.at));
        self.deliver(host, effects);
    }

    fn announce(&mut self, host: usize, id: &str) {
        let name = self.replicas[host].hostname();
        let mut record = service(name, id, 0, Status::Alive);
        // The two hosts named `twin` run different containers, even with the same ID.
        record.image = format!("of-{host}");
        let effects = self.replicas[host].local(health_checked_update(record), now(self.at));
        self.deliver(host, effects);
    }

    fn receive(&mut self, host: usize, records: Vec<InstanceRecord>) {
        for record in records {
            let effects = self.replicas[host].remote(record, now(self.at));
            self.deliver(host, effects);
        }
    }

    /// Delivers the broadcasts of `from` and all replies, until there are none.
    fn deliver(&mut self, from: usize, effects: ReplicaEffects) {
        let mut in_transit = vec![(from, effects)];
        while let Some((from, effects)) = in_transit.pop() {
            self.foreign[from] += effects.name_conflict_records.len();
            for record in effects.broadcasts {
                self.records_sent += 1;
                assert!(self.records_sent < 10_000, "endless refutations");
                for to in (0..3).filter(|to| *to != from) {
                    let record = InstanceRecord::clone(&record);
                    let reply = self.replicas[to].remote(record, now(self.at));
                    in_transit.push((to, reply));
                }
            }
        }
    }

    /// Runs exchanges between all hosts every twenty seconds.
    fn run(&mut self, seconds: u64, conflict_reported: bool) {
        for _ in 0..seconds / 20 {
            self.at += 20;
            for host in 0..3 {
                if conflict_reported && host < 2 {
                    self.replicas[host].name_conflict_confirmed(now(self.at));
                }
                let effects = self.replicas[host].tick(now(self.at));
                self.deliver(host, effects);
                for other in (0..3).filter(|other| *other != host) {
                    let offered = records_of(&self.replicas[other]);
                    self.receive(host, offered);
                }
            }
        }
    }

    /// Asserts that every host sees exactly these instances of the two hosts named `twin`.
    fn expect(&self, instances: &[&str]) {
        for (number, replica) in self.replicas.iter().enumerate() {
            let services = replica.snapshot().instances();
            let alive = services.filter(|record| record.is_alive() && record.hostname == "twin");
            let alive: Vec<&str> = alive.map(|record| record.id.as_str()).collect();
            assert_eq!(alive, instances, "{number}");
        }
    }
}

fn started(name: &str, at: u64) -> TestReplica {
    let mut replica = TestReplica::new(name, "c", [SourceName::Docker], now(at));
    for member in ["twin", "third"] {
        replica.member_up(member, MemberImplementation::Ours, now(at));
    }
    replica
}

fn records_of(replica: &CatalogReplica) -> Vec<InstanceRecord> {
    let services = replica.snapshot().instances();
    services
        .map(|record| InstanceRecord::clone(record))
        .collect()
}

#[test]
fn hosts_of_one_name_keep_each_others_records() {
    for conflict_reported in [true, false] {
        let mut twins = NameConflictCluster::new(&["a", "b"]);
        twins.at += 3600;
        if conflict_reported {
            twins.replicas[1].name_conflict_confirmed(now(twins.at));
        }
        twins.start(1, &["c"]);
        twins.expect(&["a", "b", "c"]);
        twins.at += 10;
        twins.start(1, &["c"]);
        twins.start(0, &["a", "b"]);
        twins.run(3 * 3600, conflict_reported);
        twins.expect(&["a", "b", "c"]);
        // Each announcement, one tombstone for each start, its refutation, and the relays of all of
        // them.
        assert!(twins.records_sent < 60, "{}", twins.records_sent);
        assert!(twins.foreign[0] > 0 && twins.foreign[1] > 0);
    }
}

#[test]
fn unreported_name_conflict_is_refuted_once() {
    let mut twins = NameConflictCluster::new(&["a"]);
    twins.at += 3600;
    twins.records_sent = 0;
    twins.start(1, &[]);
    twins.expect(&["a"]);
    // The tombstone, the refutation, and the relay of both by the third host.
    assert_eq!(twins.records_sent, 4);
    twins.run(600, false);
    assert_eq!(twins.records_sent, 4);
}

#[test]
fn shared_instance_causes_no_endless_refutations() {
    for conflict_reported in [true, false] {
        let mut twins = NameConflictCluster::new(&["a", "same"]);
        twins.at += 3600;
        twins.start(1, &["b", "same"]);
        twins.run(600, conflict_reported);
        twins.expect(&["a", "b", "same"]);
        twins.records_sent = 0;
        twins.run(3600, conflict_reported);
        twins.expect(&["a", "b", "same"]);
        // Without a report of the conflict, the host tests every five minutes whether the other one
        // is still alive.
        let rounds = if conflict_reported { 0 } else { 3600 / 300 };
        assert!(twins.records_sent <= rounds * 20, "{}", twins.records_sent);
    }
}

#[test]
fn records_of_a_conflicting_host_end_with_it() {
    let mut twins = NameConflictCluster::new(&["a"]);
    twins.at += 3600;
    twins.start(1, &["b"]);
    twins.run(600, true);
    twins.expect(&["a", "b"]);
    // The host is killed, and restarts under another name.
    twins.replicas[1] = started("renamed", twins.at);
    twins.run(260, false);
    let record = twins.replicas[2]
        .snapshot()
        .instance_by_host_and_id("twin", "b");
    assert!(record.unwrap().is_alive());
    twins.run(100, false);
    twins.expect(&["a"]);
}

#[test]
fn stale_records_are_kept_during_a_name_conflict() {
    let mut replica = started("twin", 1000);
    replica.name_conflict_confirmed(now(1000));
    replica.remote(service("twin", "old", 900, Status::Alive), now(1000));
    replica.joined(now(1000));
    let listed = LocalInstanceUpdate::Listed(SourceName::Docker);
    assert!(replica.local(listed, now(1000)).broadcasts.is_empty());
    assert_eq!(replica.next_deadline(), Some(now(1300).monotonic));
    let effects = replica.tick(now(1300));
    assert_eq!(effects.broadcasts[0].status, Status::Tombstone);
}

#[test]
fn forgotten_tombstones_are_written_again() {
    let mut replica = started("twin", 100);
    replica.joined(now(100));
    replica.local(LocalInstanceUpdate::Listed(SourceName::Docker), now(100));
    let late = 4 * 3600;
    let effects = replica.remote(service("twin", "old", 200, Status::Alive), now(late));
    assert_eq!(effects.broadcasts[0].status, Status::Tombstone);
    let effects = replica.remote(service("twin", "new", late - 60, Status::Alive), now(late));
    assert_eq!(
        (
            effects.broadcasts.len(),
            effects.name_conflict_records.len()
        ),
        (0, 1)
    );
}
