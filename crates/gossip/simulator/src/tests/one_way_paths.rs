//! Random matrices of one-way paths among 2 to 6 hosts, with NAT, any seeds, and restarts. Two
//! members that reach each other in both directions keep each other's services, and soon after the
//! repair all hosts are one cluster. `STORY_SEEDS` and `STORY_FIRST` select the runs.

use std::{collections::BTreeSet, time::Duration};

use cluster_state::attachment_state::GossipAttachmentState;
use memberlist::sim::{Firewall, HostId};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_pcg::Pcg64Mcg;

use super::{SECOND, detachment::Tasks, machines::Machines, seeds};
use crate::simulated_cluster::host_name;

const STEP: Duration = Duration::from_millis(100);
/// Time from the repair until all hosts are one cluster.
const WHOLE_WITHIN: Duration = Duration::from_secs(30);
/// Time after a restart until a host and its peers have each other's services again.
const RETURN_WITHIN: Duration = Duration::from_secs(30);
/// Time until a detached host gives up a cluster that no longer exists.
const ALONE_WITHIN: Duration = Duration::from_secs(80);
const FIREWALLS: [Firewall; 3] = [Firewall::Stateless, Firewall::Stateful, Firewall::Nat];

/// A pair of a client host and the host whose instance it uses.
type Use = (HostId, HostId);

struct Site {
    machines: Machines,
    rng: Pcg64Mcg,
    seeds: Vec<Vec<HostId>>,
    instances: Vec<usize>,
    /// `None` while the agent is down.
    tasks: Vec<Option<Tasks>>,
    log: Vec<String>,
    has_detached: bool,
}

impl Site {
    fn new(seed: u64, seeds: Vec<Vec<HostId>>, instances: Vec<usize>) -> Self {
        Self {
            machines: Machines::new(seed, seeds.len(), 0.0, true),
            rng: Pcg64Mcg::seed_from_u64(seed),
            tasks: seeds.iter().map(|_| None).collect(),
            log: vec![format!("seeds {seeds:?}, instances {instances:?}")],
            seeds,
            instances,
            has_detached: false,
        }
    }

    fn random(seed: u64) -> Self {
        let mut rng = Pcg64Mcg::seed_from_u64(!seed);
        let hosts = Vec::from_iter(0..rng.random_range(2..=6));
        let count = rng.random_range(1..=hosts.len());
        let common = Vec::from_iter(hosts.sample(&mut rng, count).copied());
        let way = rng.random_range(0..3);
        let seeds = hosts.iter().map(|id| match way {
            0 => common.clone(),
            1 => vec![common[0]],
            // Each host has the join line of an earlier one.
            _ => Vec::from_iter(hosts[..*id].choose(&mut rng).copied()),
        });
        let seeds = seeds.collect();
        let instances = hosts.iter().map(|_| rng.random_range(0..=1)).collect();
        Self::new(seed, seeds, instances)
    }

    fn note(&mut self, event: &str) {
        let at = self.machines.network.elapsed();
        self.log.push(format!("{at:.1?} {event}"));
    }

    fn start(&mut self, id: HostId) {
        self.note(&format!("{id} starts"));
        self.machines.start(id, &self.seeds[id], self.instances[id]);
        self.tasks[id] = Some(Tasks::start(&self.machines, id));
    }

    fn stop(&mut self, id: HostId) {
        self.note(&format!("{id} loses power"));
        self.machines.stop(id);
        self.machines.network.cut_power(id);
        self.tasks[id] = None;
    }

    fn start_all(&mut self) -> Result<(), String> {
        for id in 0..self.seeds.len() {
            self.start(id);
            self.keep(&[], SECOND)?;
        }
        Ok(())
    }

    fn attachment(&self, id: HostId) -> Option<GossipAttachmentState> {
        Some(self.tasks[id].as_ref()?.attachment_machine.attachment())
    }

    fn step(&mut self) {
        self.machines.network.run_for(STEP);
        for id in 0..self.tasks.len() {
            let before = self.attachment(id);
            if let Some(tasks) = &mut self.tasks[id] {
                tasks.run(&mut self.machines, &mut self.rng);
            }
            if let Some(after) = self.attachment(id).filter(|after| Some(*after) != before) {
                self.has_detached |= after == GossipAttachmentState::Detached;
                self.note(&format!("{id} is {after:?}"));
            }
        }
    }

    fn pairs(&self) -> impl Iterator<Item = (HostId, HostId)> + use<> {
        let count = self.seeds.len();
        let pairs = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
        pairs.filter(|(from, to)| from != to)
    }

    /// Closes random paths: all those from a group, all those to it, or any.
    fn break_paths(&mut self) {
        let share = self.rng.random_range(0.1..0.7);
        let group = Vec::from_iter(self.seeds.iter().map(|_| self.rng.random_bool(share)));
        let common = *FIREWALLS.choose(&mut self.rng).unwrap();
        let shape = self.rng.random_range(0..6);
        for (from, to) in self.pairs() {
            let (is_closed, firewall) = match shape {
                0 => (group[from], Some(common)),
                1 => (group[to], Some(common)),
                2 => (!group[from] && group[to], Some(Firewall::Nat)),
                _ => {
                    let firewall = FIREWALLS.get(self.rng.random_range(0..=FIREWALLS.len()));
                    (self.rng.random_bool(share), firewall.copied())
                }
            };
            match firewall {
                _ if !is_closed => continue,
                Some(firewall) => self.machines.network.add_firewall(from, to, firewall),
                None => self.machines.network.cut_link(from, to, 3600 * SECOND),
            }
            self.note(&format!("{from} to {to} closes: {firewall:?}"));
        }
    }

    /// Returns the uses between hosts that reach each other in both directions.
    fn possible_uses(&self) -> Vec<Use> {
        let network = &self.machines.network;
        let uses = self
            .pairs()
            .filter(|(_, server)| self.instances[*server] > 0);
        Vec::from_iter(
            uses.filter(|&(a, b)| network.can_connect(a, b) && network.can_connect(b, a)),
        )
    }

    fn check(&self, uses: &[Use]) -> Result<(), String> {
        for &(client, server) in uses {
            let catalog = self
                .machines
                .network
                .application(client)
                .unwrap()
                .catalog_snapshot();
            let host = catalog.hosts.get(host_name(server).as_str());
            if host.is_none_or(|host| host.live_records().next().is_none()) {
                let view = self.machines.view(client);
                return Err(format!("{client} lacks the service of {server}: {view:?}"));
            }
        }
        Ok(())
    }

    /// Lets time pass. Fails if one of the uses ends, however briefly.
    fn keep(&mut self, uses: &[Use], time: Duration) -> Result<(), String> {
        let end = self.machines.network.elapsed() + time;
        while self.machines.network.elapsed() < end {
            self.step();
            self.check(uses)?;
        }
        Ok(())
    }

    fn keep_up_to(&mut self, uses: &[Use], seconds: u32) -> Result<(), String> {
        let time = self.rng.random_range(0..=seconds) * SECOND;
        self.keep(uses, time)
    }

    fn check_whole(&self) -> Result<(), String> {
        let running = || self.machines.network.running_nodes();
        let names = BTreeSet::from_iter(running().map(|(id, _)| host_name(id)));
        for (id, node) in running() {
            let [members, _] = self.machines.view(id).unwrap();
            if members != names || node.is_detached() {
                return Err(format!("not whole: {id} lists {members:?}"));
            }
        }
        self.check(&self.possible_uses())
    }

    /// Opens all paths. Returns the time until the hosts are one cluster, which they have to stay
    /// from `limit` on.
    fn repair(&mut self, limit: Duration) -> Result<Duration, String> {
        self.note("repair");
        self.machines.network.clear_link_faults();
        let (mut elapsed, mut took) = (Duration::ZERO, Duration::ZERO);
        while elapsed < limit + 10 * SECOND {
            self.step();
            elapsed += STEP;
            match self.check_whole() {
                Ok(()) => {}
                Err(_) if elapsed < limit => took = elapsed,
                Err(error) => return Err(error),
            }
        }
        Ok(took)
    }

    /// Restarts a random host, at once or after a while. The uses among the others go on.
    fn restart_one(&mut self) -> Result<(), String> {
        let id = self.rng.random_range(0..self.seeds.len());
        self.stop(id);
        let others = self.possible_uses();
        if self.rng.random_bool(0.5) {
            self.keep_up_to(&others, 100)?;
        }
        self.start(id);
        self.keep(&others, RETURN_WITHIN)
    }

    /// Returns the longest time from a repair to one cluster.
    fn play(&mut self) -> Result<Duration, String> {
        // Hosts that start behind broken paths may never hear of each other, so only the repair is
        // checked.
        if self.rng.random_bool(0.3) {
            self.break_paths();
        }
        self.start_all()?;
        self.keep_up_to(&[], 90)?;
        let formed = self.repair(WHOLE_WITHIN)?;

        self.break_paths();
        self.keep_up_to(&self.possible_uses(), 150)?;
        for _ in 0..self.rng.random_range(0..=2) {
            self.restart_one()?;
            self.keep_up_to(&self.possible_uses(), 60)?;
        }
        if self.rng.random_bool(0.3) {
            let id = self.rng.random_range(0..self.seeds.len());
            self.stop(id);
            self.keep_up_to(&self.possible_uses(), 100)?;
            if self.seeds.len() == 2 {
                self.keep(&[], ALONE_WITHIN)?;
            }
        }
        Ok(formed.max(self.repair(WHOLE_WITHIN)?))
    }
}

#[test]
fn working_paths_keep_their_services_and_a_repair_unites_all() {
    let seeds = seeds(3, 40);
    let count = seeds.len();
    let (mut failures, mut detaching, mut slowest) = (Vec::new(), 0, Duration::ZERO);
    for seed in seeds {
        let mut site = Site::random(seed);
        match site.play() {
            Ok(took) => slowest = slowest.max(took),
            Err(error) => {
                site.note(&error);
                failures.push(format!(
                    "STORY_FIRST={seed} STORY_SEEDS=1: {}",
                    site.log.join("; ")
                ));
            }
        }
        detaching += usize::from(site.has_detached);
    }
    println!("{count} seeds, {detaching} with a detached host; slowest repair: {slowest:?}");
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    assert!(detaching >= count / 10, "{detaching}");
}

#[test]
fn detached_hosts_find_each_other_after_the_loss_of_their_member() {
    for seed in 0..12 {
        let mut site = Site::new(seed, vec![vec![0]; 3], vec![1, 0, 0]);
        site.start_all().unwrap();
        site.repair(5 * SECOND).unwrap();
        for (from, to) in site.pairs().filter(|(_, to)| *to != 0) {
            site.machines
                .network
                .add_firewall(from, to, Firewall::Stateless);
        }
        site.keep(&[], 180 * SECOND).unwrap();
        let attachments = [1, 2].map(|id| site.attachment(id));
        assert_eq!(
            attachments,
            [Some(GossipAttachmentState::Detached); 2],
            "{:?}",
            site.log
        );
        site.stop(0);
        site.keep_up_to(&[], [0, 30, 300][seed as usize % 3])
            .unwrap();
        if seed % 2 == 1 {
            site.start(1);
            site.start(2);
        }
        site.machines.network.clear_link_faults();
        site.keep(&[], 10 * SECOND).unwrap();
        for (id, other) in [(1, 2), (2, 1)] {
            let [members, _] = site.machines.view(id).unwrap();
            assert!(
                members.contains(&host_name(other)),
                "{seed}: {:?}",
                site.log
            );
        }
    }
}

#[test]
fn hosts_that_join_a_seed_that_cannot_connect_out_use_each_other() {
    for seed in 0..12 {
        let mut instances = vec![1; 3];
        instances[1 + seed as usize % 2] = 0;
        let mut site = Site::new(seed, vec![vec![0]; 3], instances);
        site.start(0);
        for id in [1, 2] {
            site.machines
                .network
                .add_firewall(0, id, FIREWALLS[seed as usize % 3]);
            site.keep_up_to(&[], 200).unwrap();
            site.start(id);
        }
        site.keep(&[], RETURN_WITHIN).unwrap();
        let result = site.keep(&site.possible_uses(), 120 * SECOND);
        assert_eq!(result, Ok(()), "{seed}: {:?}", site.log);
    }
}
