//! Property tests for data homes (which host holds a service's data). Simulated hosts move and
//! restore a service, restart, and are partitioned and reconnected, in any order and with wrong
//! clocks.

use std::{collections::BTreeSet, time::Duration};

use proptest::{collection::vec, prelude::*};

use super::*;

const DB_SERVICE_NAME: &str = "shop/db";
const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

#[derive(Debug, Clone)]
enum SimulationEvent {
    /// An operator makes `home` the service's home by running a command on the host `at`. That host
    /// syncs with all reachable hosts before and after the decision.
    Decide {
        at: usize,
        home: usize,
        reason: HomeReason,
    },
    /// The agent on `at` finds that the service has no home yet, and records `home` as its first
    /// one.
    FirstStart {
        at: usize,
        home: usize,
    },
    /// Two hosts exchange their decisions in a periodic sync, unless a partition separates them.
    SyncPair {
        one: usize,
        other: usize,
    },
    Restart {
        at: usize,
    },
    /// The network is partitioned. The array holds the side that each host is on.
    Partition([u8; HOSTS.len()]),
    SetClock {
        at: usize,
        seconds: u32,
    },
}

fn arbitrary_event() -> impl Strategy<Value = SimulationEvent> {
    let host = || 0..HOSTS.len();
    let reason = prop_oneof![
        Just(HomeReason::Move),
        Just(HomeReason::Restore),
        Just(HomeReason::Command)
    ];
    prop_oneof![
        (host(), host(), reason).prop_map(|(at, home, reason)| SimulationEvent::Decide {
            at,
            home,
            reason
        }),
        (host(), host()).prop_map(|(at, home)| SimulationEvent::FirstStart { at, home }),
        (host(), host()).prop_map(|(one, other)| SimulationEvent::SyncPair { one, other }),
        host().prop_map(|at| SimulationEvent::Restart { at }),
        prop::array::uniform5(0..3_u8).prop_map(SimulationEvent::Partition),
        (host(), any::<u32>()).prop_map(|(at, seconds)| SimulationEvent::SetClock { at, seconds }),
    ]
}

/// The test's own record of a home decision, against which the hosts' tables are checked.
#[derive(Debug)]
struct RecordedHomeDecision {
    home: &'static str,
    /// The earlier decisions that the deciding host knew, as indexes into
    /// `SimulatedCluster::decisions`.
    known: BTreeSet<usize>,
}

#[derive(Debug, Default)]
struct SimulatedCluster {
    tables: [Homes; HOSTS.len()],
    sides: [u8; HOSTS.len()],
    clocks: [u32; HOSTS.len()],
    decisions: Vec<RecordedHomeDecision>,
    /// For each host, the decisions that have reached it, as indexes into `decisions`.
    known: [BTreeSet<usize>; HOSTS.len()],
}

impl SimulatedCluster {
    fn simulate_events(events: &[SimulationEvent], has_clocks: bool) -> Self {
        let mut cluster = Self::default();
        for event in events {
            match *event {
                SimulationEvent::Decide { at, home, reason } => {
                    cluster.sync_with_reachable(at);
                    cluster.record_home_decision(at, home, reason);
                    cluster.sync_with_reachable(at);
                    for host in cluster.hosts_reachable_from(at) {
                        assert_eq!(
                            cluster.tables[host].host_of(DB_SERVICE_NAME),
                            Some(HOSTS[home])
                        );
                    }
                }
                SimulationEvent::FirstStart { at, home } if cluster.tables[at].is_empty() => {
                    cluster.record_home_decision(at, home, HomeReason::FirstStart);
                }
                SimulationEvent::SyncPair { one, other }
                    if cluster.sides[one] == cluster.sides[other] =>
                {
                    cluster.sync_pair(one, other);
                }
                SimulationEvent::Restart { at } => {
                    let file = serde_json::to_vec(&cluster.tables[at]).unwrap();
                    cluster.tables[at] = serde_json::from_slice(&file).unwrap();
                }
                SimulationEvent::Partition(sides) => cluster.sides = sides,
                SimulationEvent::SetClock { at, seconds } if has_clocks => {
                    cluster.clocks[at] = seconds;
                }
                SimulationEvent::FirstStart { .. }
                | SimulationEvent::SyncPair { .. }
                | SimulationEvent::SetClock { .. } => {}
            }
        }
        cluster
    }

    fn hosts_reachable_from(&self, at: usize) -> Vec<usize> {
        let hosts = 0..HOSTS.len();
        hosts
            .filter(|host| self.sides[*host] == self.sides[at])
            .collect()
    }

    fn record_home_decision(&mut self, at: usize, home: usize, reason: HomeReason) {
        let metadata = HomeDecisionMetadata {
            by: "a",
            reason,
            now: Timestamp::EPOCH.plus(Duration::from_secs(self.clocks[at].into())),
            members: self.hosts_reachable_from(at).len(),
        };
        let before = self.tables[at].clone();
        self.tables[at]
            .record_decision(DB_SERVICE_NAME, Some(HOSTS[home]), metadata)
            .unwrap();
        // Choosing the host that already is the home leaves the table unchanged, and does not count
        // as a decision.
        if self.tables[at] != before {
            let (home, known) = (HOSTS[home], self.known[at].clone());
            self.known[at].insert(self.decisions.len());
            self.decisions.push(RecordedHomeDecision { home, known });
        }
    }

    fn sync_pair(&mut self, one: usize, other: usize) {
        for (to, from) in [(one, other), (other, one)] {
            let (table, known) = (self.tables[from].clone(), self.known[from].clone());
            self.tables[to].merge(&table);
            self.known[to].extend(known);
        }
    }

    /// Syncs the host `at` twice with every host that it can reach. The first pass collects their
    /// decisions, and the second spreads them.
    fn sync_with_reachable(&mut self, at: usize) {
        for other in self.hosts_reachable_from(at).repeat(2) {
            self.sync_pair(at, other);
        }
    }

    /// Returns the homes named by the latest decisions that the host `at` knows. A decision counts
    /// as latest unless another of these decisions was made with knowledge of it.
    fn latest_homes_known_at(&self, at: usize) -> BTreeSet<&str> {
        let known = &self.known[at];
        let is_followed = |position: &usize| {
            let mut others = known.iter();
            others.any(|other| self.decisions[*other].known.contains(position))
        };
        let latest = known.iter().filter(|position| !is_followed(position));
        latest
            .map(|position| self.decisions[*position].home)
            .collect()
    }
}

proptest! {
    #[test]
    fn connected_hosts_agree_on_the_latest_decision(events in vec(arbitrary_event(), 0..60), at in 0..HOSTS.len(), heals in any::<bool>()) {
        let mut cluster = SimulatedCluster::simulate_events(&events, true);
        if heals {
            cluster.sides = [0; HOSTS.len()];
        }
        cluster.sync_with_reachable(at);
        for host in cluster.hosts_reachable_from(at) {
            prop_assert_eq!(&cluster.tables[host], &cluster.tables[at]);
        }
        let latest = cluster.latest_homes_known_at(at);
        let Some(home) = cluster.tables[at].get(DB_SERVICE_NAME) else {
            prop_assert!(latest.is_empty());
            return Ok(());
        };
        prop_assert!(latest.contains(home.host().unwrap()), "{home:?} is none of {latest:?}");
        // Every host that is reported as conflicting must have been chosen by a concurrent
        // decision, on another side of a partition.
        prop_assert!(home.conflicting_hosts().iter().all(|rival| latest.contains(rival)), "{home:?}, {latest:?}");
    }

    #[test]
    fn outcome_is_independent_of_clocks(events in vec(arbitrary_event(), 0..60)) {
        let [right, wrong] = [false, true].map(|has_clocks| SimulatedCluster::simulate_events(&events, has_clocks));
        for (right, wrong) in right.tables.iter().zip(&wrong.tables) {
            prop_assert_eq!(right.host_of(DB_SERVICE_NAME), wrong.host_of(DB_SERVICE_NAME));
            prop_assert_eq!(right.get(DB_SERVICE_NAME).map(Home::conflicting_hosts), wrong.get(DB_SERVICE_NAME).map(Home::conflicting_hosts));
        }
    }

    #[test]
    fn different_decisions_in_a_partition_are_reported(before in vec(arbitrary_event(), 0..30), moves in vec(0..3_usize, 1..4)) {
        let mut cluster = SimulatedCluster::simulate_events(&before, true);
        cluster.sides = [0; HOSTS.len()];
        cluster.record_home_decision(0, 3, HomeReason::Command);
        cluster.sync_with_reachable(0);
        cluster.record_home_decision(0, 3, HomeReason::Command);
        cluster.sync_with_reachable(0);
        for home in &moves {
            cluster.record_home_decision(0, *home, HomeReason::Move);
        }
        cluster.record_home_decision(4, 4, HomeReason::Restore);
        cluster.sync_with_reachable(0);
        let home = cluster.tables[0].get(DB_SERVICE_NAME).unwrap();
        let named = BTreeSet::from_iter(home.conflicting_hosts().into_iter().chain(home.host()));
        prop_assert_eq!(named, BTreeSet::from([HOSTS[*moves.last().unwrap()], "e"]));
    }
}
