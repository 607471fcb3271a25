//! Two clusters of equal name on one network, with random partitions, restarts, changed seeds,
//! reused addresses and copied state. At no time does a host list a member or service that only the
//! other cluster has had, and after each fault both clusters are whole. `STORY_SEEDS` and
//! `STORY_FIRST` select the runs.

use std::{collections::BTreeSet, time::Duration};

use cluster_state::join::known_members::KnownMembers;
use memberlist::{NodeState, sim::HostId};
use rand::{
    RngExt, SeedableRng,
    seq::{IndexedRandom, SliceRandom},
};
use rand_pcg::Pcg64Mcg;

use super::{CALM, SECOND, machines::Machines, seeds};
use crate::simulated_cluster::host_name;

const HOSTS: usize = 12;
/// Hosts below this number can be seeds: even ones in cluster 0, odd ones in cluster 1.
const SEED_HOSTS: usize = 6;

/// Ways to configure the seeds of a cluster.
#[derive(Debug, Clone, Copy)]
enum Seeding {
    /// The first host has none, and is the seed of the others.
    Founder,
    /// All hosts have the first one.
    One,
    /// All hosts have the first three.
    Three,
    /// The first three, without the host itself.
    Others,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Restart,
    RestartWithoutState,
    RestartOfAll,
    Partition,
    PartitionWithoutSeeds,
    WrongSeeds,
    ExtraSeed,
    Move,
    ReusedAddress,
    ReusedSeedAddress,
    CopiedState,
}

const FAULTS: [Fault; 11] = {
    use Fault::*;
    [
        Restart,
        RestartWithoutState,
        RestartOfAll,
        Partition,
        PartitionWithoutSeeds,
        WrongSeeds,
        ExtraSeed,
        Move,
        ReusedAddress,
        ReusedSeedAddress,
        CopiedState,
    ]
};

struct Site {
    machines: Machines,
    rng: Pcg64Mcg,
    seeding: [Seeding; 2],
    /// Cluster of each host.
    home: Vec<usize>,
    /// The host that may be in either cluster during the present fault.
    traveller: Option<HostId>,
}

impl Site {
    fn new(seed: u64, has_identities: bool) -> Self {
        let mut rng = Pcg64Mcg::seed_from_u64(seed);
        let loss = *[0.0, 0.05].choose(&mut rng).unwrap();
        let ways = [
            Seeding::Founder,
            Seeding::One,
            Seeding::Three,
            Seeding::Others,
        ];
        Self {
            seeding: [(); 2].map(|()| *ways.choose(&mut rng).unwrap()),
            machines: Machines::new(seed, HOSTS, loss, has_identities),
            rng,
            home: (0..HOSTS).map(|id| id % 2).collect(),
            traveller: None,
        }
    }

    fn seeds(&self, id: HostId, cluster: usize) -> Vec<HostId> {
        let three = (cluster..SEED_HOSTS).step_by(2);
        match self.seeding[cluster] {
            Seeding::Founder if id == cluster => Vec::new(),
            Seeding::Founder | Seeding::One => vec![cluster],
            Seeding::Three => three.collect(),
            Seeding::Others => three.filter(|seed| *seed != id).collect(),
        }
    }

    fn start(&mut self, id: HostId) {
        self.start_with(id, &self.seeds(id, self.home[id]));
    }

    fn start_with(&mut self, id: HostId, seeds: &[HostId]) {
        self.machines.start(id, seeds, 1);
    }

    /// Lets time pass. Fails if the clusters mix.
    fn pass(&mut self, time: Duration) -> Result<(), String> {
        let end = self.machines.network.elapsed() + time;
        let residents = || (0..HOSTS).filter(|id| Some(*id) != self.traveller);
        let foreign = [0, 1].map(|home| {
            Vec::from_iter(
                residents()
                    .filter(|id| self.home[*id] != home)
                    .map(host_name),
            )
        });
        while self.machines.network.elapsed() < end {
            self.machines
                .network
                .run_for(SECOND.min(end - self.machines.network.elapsed()));
            for id in residents() {
                let (Some(node), Some(host)) = (
                    self.machines.network.node(id),
                    self.machines.network.application(id),
                ) else {
                    continue;
                };
                let foreign = &foreign[self.home[id]];
                let mut services = host.catalog_snapshot().instances();
                if foreign
                    .iter()
                    .filter_map(|name| node.member(name))
                    .any(|member| matches!(member.state, NodeState::Alive | NodeState::Suspect))
                    || services
                        .any(|record| !record.is_tombstone() && foreign.contains(&record.hostname))
                {
                    return Err(format!(
                        "mixed: host {id} lists {:?}",
                        self.machines.view(id)
                    ));
                }
            }
        }
        Ok(())
    }

    fn pass_up_to(&mut self, seconds: u32) -> Result<(), String> {
        // Short times are the more interesting ones.
        let time = (seconds * SECOND).mul_f64(self.rng.random::<f64>().powi(3));
        self.pass(time)
    }

    fn expect_whole(&self) -> Result<(), String> {
        for (id, node) in self.machines.network.running_nodes() {
            let peers = || {
                self.machines
                    .network
                    .running_nodes()
                    .filter(|(other, _)| self.home[*other] == self.home[id])
            };
            let expected: BTreeSet<String> = peers().map(|(other, _)| host_name(other)).collect();
            let view = self.machines.view(id).unwrap();
            let has_identity =
                node.cluster_id().is_some() == node.config().affiliation_codec.is_some();
            if !has_identity
                || view.iter().any(|names| *names != expected)
                || peers().any(|(_, peer)| peer.cluster_id() != node.cluster_id())
            {
                return Err(format!(
                    "not whole: host {id} of {:?} lists {view:?}",
                    node.cluster_id()
                ));
            }
        }
        Ok(())
    }

    fn settle(&mut self) -> Result<(), String> {
        self.machines.network.heal_partition();
        let end = self.machines.network.elapsed() + CALM;
        self.pass(10 * SECOND)?;
        while self.expect_whole().is_err() && self.machines.network.elapsed() < end {
            self.pass(5 * SECOND)?;
        }
        self.expect_whole()
    }

    fn partition(&mut self) {
        let sides = (0..HOSTS).map(|_| self.rng.random_range(0..2)).collect();
        self.machines.network.partition_by_sides(sides, Vec::new());
    }

    fn start_all(&mut self) -> Result<(), String> {
        let mut hosts: Vec<HostId> = (0..HOSTS).collect();
        hosts.shuffle(&mut self.rng);
        let pause = self.rng.random_range(0..3) * 5;
        hosts.into_iter().try_for_each(|id| {
            self.start(id);
            self.pass_up_to(pause)
        })
    }

    /// Replaces a machine by one with this state directory.
    fn replace(&mut self, id: HostId, stored: Option<KnownMembers>) -> Result<(), String> {
        self.machines.network.cut_power(id);
        self.machines.stored[id] = stored;
        self.pass_up_to(120)
    }

    fn inject(&mut self, fault: Fault, id: HostId) -> Result<(), String> {
        let (home, other) = (self.home[id], 1 - self.home[id]);
        self.traveller = (fault >= Fault::WrongSeeds).then_some(id);
        match fault {
            Fault::Restart => {
                self.machines.stop(id);
                self.pass_up_to(120)?;
            }
            Fault::RestartWithoutState => self.replace(id, None)?,
            Fault::RestartOfAll => {
                (0..HOSTS).for_each(|id| self.machines.stop(id));
                self.start_all()?;
            }
            Fault::Partition => {
                self.partition();
                self.pass_up_to(900)?;
            }
            Fault::PartitionWithoutSeeds => {
                (0..SEED_HOSTS).for_each(|id| self.machines.stop(id));
                self.partition();
                self.pass_up_to(900)?;
                self.start(id);
                self.pass_up_to(60)?;
                self.settle()?;
                (0..SEED_HOSTS).for_each(|id| self.start(id));
            }
            Fault::WrongSeeds => {
                self.start_with(id, &self.seeds(id, other));
                self.pass_up_to(120)?;
            }
            Fault::ExtraSeed => {
                self.start_with(id, &[self.seeds(id, home), vec![other]].concat());
                self.pass_up_to(120)?;
            }
            Fault::Move => self.home[id] = other,
            Fault::ReusedAddress | Fault::CopiedState => {
                let image = self.machines.stored[home]
                    .clone()
                    .filter(|_| fault == Fault::CopiedState);
                self.replace(id, image)?;
                self.home[id] = other;
            }
            Fault::ReusedSeedAddress => {
                self.replace(id, None)?;
                self.start_with(id, &self.seeds(id, other));
                self.pass(90 * SECOND)?;
                self.replace(id, None)?;
            }
        }
        self.start(id);
        self.pass_up_to(20)
    }
}

/// Returns the faults of a run, or its history if it fails.
fn run(seed: u64, has_identities: bool) -> Result<Vec<Fault>, String> {
    let mut site = Site::new(seed, has_identities);
    let mut history = Vec::new();
    let mut play = || {
        if site.rng.random_bool(0.3) {
            site.partition();
        }
        site.start_all()?;
        site.pass_up_to(60)?;
        site.settle()?;
        for _ in 0..6 {
            let fault = *FAULTS.choose(&mut site.rng).unwrap();
            let id = site.rng.random_range(match fault {
                Fault::ReusedSeedAddress => 0..SEED_HOSTS,
                Fault::Move
                | Fault::ReusedAddress
                | Fault::CopiedState
                | Fault::PartitionWithoutSeeds => SEED_HOSTS..HOSTS,
                _ => 0..HOSTS,
            });
            let is_partitioned = site.rng.random_bool(0.2);
            history.push((fault, id, is_partitioned));
            if is_partitioned {
                site.partition();
            }
            site.inject(fault, id)?;
            site.settle()?;
        }
        Ok::<(), String>(())
    };
    match play() {
        Ok(()) => Ok(history.into_iter().map(|(fault, ..)| fault).collect()),
        Err(error) => Err(format!(
            "STORY_FIRST={seed} STORY_SEEDS=1: {:?}, {history:?}: {error}",
            site.seeding
        )),
    }
}

#[test]
fn clusters_stay_apart_and_partitions_heal() {
    let seeds = seeds(3, 20);
    let (mut faults, mut failures) = (BTreeSet::new(), Vec::new());
    for &seed in &seeds {
        match run(seed, true) {
            Ok(injected) => faults.extend(injected),
            Err(failure) => failures.push(failure),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(
        seeds.len() < 20 || faults.len() == FAULTS.len(),
        "{faults:?}"
    );
}

#[test]
fn clusters_without_identities_mix() {
    let failure = (1..=20).find_map(|seed| run(seed, false).err()).unwrap();
    assert!(failure.contains("mixed"), "{failure}");
}
