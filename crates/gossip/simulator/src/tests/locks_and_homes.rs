//! The state machines of locks and homes on 2 to 5 hosts, through partitions, lost requests and
//! responses, crashes, leaves and power cuts. Two hosts run one job only in the cases that
//! `docs/reference/compose.md` names. After the repair each waiting job runs, no lock is left, and
//! all hosts agree on each home. `STORY_SEEDS` and `STORY_FIRST` select the runs.

mod homes;
mod locks;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::LocalHost;
use memberlist::{Member, sim::HostId};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use routes::{Router, RoutingView};

use super::{SECOND, machines::Machines, pick, seeds};
use crate::simulated_cluster::{host_name, initial_instance};

/// Resolution of timers and delays.
const STEP: Duration = Duration::from_millis(100);
/// Time from the repair until all is settled: seeds are retried and homes compared every 60 s, and
/// a lock lasts for 30 s.
const RECOVERY_MAX: Duration = Duration::from_secs(300);
/// A service whose home stays, and one whose home operators change.
const DATABASE: &str = "shop/db";
const FILES: &str = "shop/files";

/// Number of events of each kind.
type Counts = BTreeMap<&'static str, u64>;
type Event = Box<dyn FnOnce(&mut LockSimulation)>;

/// The in-memory state that a host loses when its agent stops.
struct Agent {
    router: Router,
    view: Arc<RoutingView>,
    members: Arc<Vec<Member>>,
    members_version: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    Crash,
    Leave,
    PowerCut,
}

struct LockSimulation {
    seed: u64,
    rng: Pcg64Mcg,
    machines: Machines,
    agents: Vec<Result<Agent, Outage>>,
    locks: Vec<locks::HostLocks>,
    homes: Vec<homes::HostHomes>,
    database_host: HostId,
    /// The side of the partition on which each host is.
    sides: Vec<u32>,
    /// Set from the start of a partition until all hosts list each other again.
    is_divided: bool,
    /// Whether faults happen, and users start jobs.
    is_busy: bool,
    /// Share of the requests, and of the responses, that is lost.
    loss: f64,
    events: BTreeMap<Instant, Vec<Event>>,
    counts: Counts,
    log: Vec<String>,
}

impl LockSimulation {
    fn new(seed: u64) -> Self {
        let mut rng = Pcg64Mcg::seed_from_u64(seed);
        let hosts = rng.random_range(2..=5);
        let mut world = Self {
            seed,
            machines: Machines::new(seed, hosts, 0.0, true),
            agents: (0..hosts).map(|_| Err(Outage::Crash)).collect(),
            locks: (0..hosts).map(|_| locks::HostLocks::default()).collect(),
            homes: (0..hosts).map(homes::HostHomes::new).collect(),
            database_host: rng.random_range(0..hosts),
            sides: vec![0; hosts],
            is_divided: false,
            is_busy: false,
            loss: 0.0,
            events: BTreeMap::new(),
            counts: Counts::new(),
            log: Vec::new(),
            rng,
        };
        for id in world.hosts() {
            world.start(id);
            world.run_for(SECOND);
        }
        world.run_until("the first homes", Self::homes_agree);
        world
    }

    fn hosts(&self) -> std::ops::Range<HostId> {
        0..self.agents.len()
    }

    fn now(&self) -> Instant {
        self.machines.clock.start + self.machines.network.elapsed()
    }

    fn agent(&self, id: HostId) -> &Agent {
        self.agents[id].as_ref().unwrap()
    }

    fn count(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    fn record(&mut self, kind: &'static str, detail: impl std::fmt::Debug) {
        self.count(kind);
        let at = self.machines.network.elapsed();
        self.log.push(format!("{at:.1?} {kind} {detail:?}"));
    }

    fn fail(&self, reason: &str) -> ! {
        let (log, seed, hosts, home) = (
            self.log.join("\n"),
            self.seed,
            self.agents.len(),
            self.database_host,
        );
        panic!("{log}\nSTORY_FIRST={seed} STORY_SEEDS=1: {hosts} hosts, data on {home}: {reason}");
    }

    fn after(&mut self, delay: Duration, event: impl FnOnce(&mut Self) + 'static) {
        let due = self.now() + delay;
        self.events.entry(due).or_default().push(Box::new(event));
    }

    /// Returns an event that happens only if the present agent of a host still runs.
    fn for_agent<T, F: FnOnce(&mut Self, T)>(
        &self,
        id: HostId,
        event: F,
    ) -> impl FnOnce(&mut Self, T) + use<T, F> {
        let generation = self.machines.network.start_count(id);
        move |world, value| {
            if world.agents[id].is_ok() && world.machines.network.start_count(id) == generation {
                event(world, value);
            }
        }
    }

    fn agent_after(
        &mut self,
        id: HostId,
        delay: Duration,
        event: impl FnOnce(&mut Self) + 'static,
    ) {
        let event = self.for_agent(id, |world, ()| event(world));
        self.after(delay, |world| event(world, ()));
    }

    fn latency(&mut self) -> Duration {
        *pick(&mut self.rng, &[0, 0, 1, 2]) * STEP
    }

    /// Whether a request or a response reaches the agent of a host.
    fn arrives(&mut self, from: HostId, to: HostId) -> bool {
        let is_lost = from != to && self.rng.random_bool(self.loss);
        if is_lost {
            self.count("lost messages");
        }
        !is_lost && self.agents[to].is_ok() && self.sides[from] == self.sides[to]
    }

    fn start(&mut self, id: HostId) {
        let seeds: Vec<_> = self.hosts().collect();
        self.machines.start(id, &seeds, 0);
        self.agents[id] = Ok(Agent {
            router: Router::default(),
            view: Arc::new(RoutingView::empty(&host_name(id), "default")),
            members: Arc::default(),
            members_version: None,
        });
        // Each host has a copy of the files.
        let names = [FILES]
            .into_iter()
            .chain((id == self.database_host).then_some(DATABASE));
        let epoch = self.machines.clock.epoch;
        let services = names.enumerate().map(|(number, name)| {
            let mut record = initial_instance(id, number, epoch);
            record.name = name.to_owned();
            record.tags.set_compose_services("db");
            record.tags.mark_as_storing_data();
            record
        });
        self.machines
            .network
            .with_application(id, |host, now, node| {
                host.change_services(now, node, |own| own.extend(services))
            });
        self.start_homes(id);
        self.start_locks(id);
    }

    fn stop(&mut self, id: HostId, outage: Outage) {
        self.record("outages", (id, outage));
        self.agents[id] = Err(outage);
        self.locks[id].stop(outage);
        if outage == Outage::Leave {
            let network = &mut self.machines.network;
            network.with_application(id, |host, now, node| host.announce_leave(now, node));
            network.with_node(id, |node, now| node.leave(now));
            self.run_for(SECOND);
        }
        self.machines.stop(id);
        if outage == Outage::PowerCut {
            self.machines.network.cut_power(id);
        }
    }

    fn restart(&mut self, id: HostId) {
        self.record("restarts", id);
        self.start(id);
    }

    fn split(&mut self, sides: Vec<u32>) {
        let is_partition = sides.iter().any(|side| *side != sides[0]);
        self.record(
            if is_partition {
                "partitions"
            } else {
                "repairs"
            },
            &sides,
        );
        self.is_divided |= is_partition;
        self.machines
            .network
            .partition_by_sides(sides.clone(), Vec::new());
        self.sides = sides;
    }

    fn inject(&mut self) {
        let (id, hosts) = (self.rng.random_range(self.hosts()), self.agents.len());
        if self.agents[id].is_err() {
            return self.restart(id);
        }
        let id = self.prolong_some_job().unwrap_or(id);
        match self.rng.random_range(0..12) {
            0..2 => self.restart(id),
            2..5 => {
                let outage = *pick(
                    &mut self.rng,
                    &[
                        Outage::Crash,
                        Outage::Crash,
                        Outage::Leave,
                        Outage::PowerCut,
                    ],
                );
                self.stop(id, outage);
            }
            5 => self.split(self.hosts().map(|host| u32::from(host == id)).collect()),
            6..8 => {
                let sides = self.hosts().map(|_| self.rng.random_range(0..2)).collect();
                self.split(sides);
            }
            8 => self.split(vec![0; hosts]),
            _ => self.decide_home(id),
        }
    }

    /// Brings the members and the view of an agent up to date, as its writer does. Returns whether
    /// they have changed.
    fn refresh(&mut self, id: HostId) -> bool {
        let (network, agent) = (&self.machines.network, self.agents[id].as_mut().unwrap());
        let (node, catalog) = (
            network.node(id).unwrap(),
            network.application(id).unwrap().catalog_snapshot(),
        );
        let (homes, is_routing) = (self.homes[id].table.homes(), self.homes[id].has_compared);
        if agent.members_version == Some(node.members_version())
            && agent.view.catalog.version == catalog.version
            && agent.view.is_routing == is_routing
            && Arc::ptr_eq(&agent.view.host.homes, homes)
        {
            return false;
        }
        agent.members = Arc::new(node.members());
        agent.members_version = Some(node.members_version());
        let host = LocalHost {
            homes: homes.clone(),
            ..LocalHost::default()
        };
        agent.router.set_host(&host);
        agent.view = Arc::new(RoutingView {
            routes: Arc::new(agent.router.apply_snapshot(catalog).clone()),
            host: Arc::new(host),
            is_routing,
            ..RoutingView::from_snapshot(catalog.clone())
        });
        true
    }

    fn step(&mut self) {
        self.machines.network.run_for(STEP);
        if self.is_divided && self.sides.iter().all(|side| *side == self.sides[0]) {
            self.is_divided = !self.machines.network.has_membership_converged();
        }
        for id in self.hosts() {
            if self.agents[id].is_ok() {
                let has_changed = self.refresh(id);
                self.step_homes(id, has_changed);
                self.step_locks(id);
            }
            self.step_jobs(id);
        }
        let now = self.now();
        while let Some(due) = self.events.first_entry().filter(|due| *due.key() <= now) {
            for event in due.remove() {
                event(self);
            }
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now() + time;
        while self.now() < end {
            self.step();
        }
    }

    fn run_until(&mut self, goal: &str, is_reached: fn(&Self) -> bool) {
        let end = self.now() + RECOVERY_MAX;
        while !is_reached(self) {
            if self.now() > end {
                self.fail(&format!("waited {RECOVERY_MAX:?} for {goal}"));
            }
            self.run_for(SECOND);
        }
    }
}

fn run(seed: u64) -> Counts {
    let mut world = LockSimulation::new(seed);
    world.is_busy = true;
    world.loss = *pick(&mut world.rng, &[0.0, 0.02, 0.1]);
    for _ in 0..world.rng.random_range(8..20) {
        world.inject();
        let pause = *pick(&mut world.rng, &[1, 10, 50, 150, 450]) * STEP;
        world.run_for(pause);
    }
    world.is_busy = false;
    world.loss = 0.0;
    world.split(vec![0; world.agents.len()]);
    for id in world.hosts() {
        if world.agents[id].is_err() {
            world.restart(id);
        }
    }
    world.run_until(
        "the end of all jobs and locks",
        LockSimulation::locks_are_free,
    );
    world.run_until("agreement on the homes", LockSimulation::homes_agree);
    world.counts
}

#[test]
fn jobs_overlap_only_as_documented_and_hosts_agree_on_homes() {
    const SEEDS: usize = 10;
    let seeds = seeds(3, SEEDS);
    let mut counts = Counts::new();
    for (kind, count) in seeds.iter().copied().flat_map(run) {
        *counts.entry(kind).or_default() += count;
    }
    println!("{} seeds: {counts:?}", seeds.len());
    // A few runs need not have events of each kind.
    let expected: &[&str] = if seeds.len() < SEEDS {
        &["rounds"]
    } else {
        &[
            "grants",
            "refusals",
            "probes",
            "decisions",
            "partitions",
            "restarts",
            "lost messages",
        ]
    };
    for kind in expected {
        assert!(counts.contains_key(kind), "no {kind}");
    }
}
