//! A complete run from a seed: the cluster forms, the nemesis injects faults, then all faults are
//! repaired. After that the cluster must agree within a bound (P5, P6, P16), become idle (P14,
//! P18), stay idle (P2) and pass its fault scenarios.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use memberlist::node::Node;
use memberlist::sim::{
    HostId, InvariantChecker, InvariantViolation, Network, NetworkFaults, OptionalInvariants,
    SimEventCounts, VersionedRecordApp, suspicion_timeout_range,
};
use memberlist::wire::encode_message;
use memberlist::wire::message::{Message, NodeState};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64Mcg;

use super::options::Options;

/// Number of hosts that all others know as seeds. They never move and are up in calm phases.
pub(super) const SEEDS: usize = 3;
/// Interval at which a condition of the whole cluster is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Longest time until the parts of a cluster merge after they can reach each other again.
pub(super) const HEALING_DURATION_MAX: Duration = Duration::from_secs(60);
/// Time after which no message of the chaos phase is in transit.
const IN_FLIGHT_DURATION_MAX: Duration = Duration::from_secs(22);
const SECOND: Duration = Duration::from_secs(1);

/// Result of a run or a part of it. An error holds the name of the invariant and the details.
pub(super) type CheckResult = Result<(), (&'static str, String)>;

/// A run that has not started yet. See the module documentation.
#[derive(Debug, Clone)]
pub(super) struct Scenario {
    seed: u64,
    options: Options,
    rng: Pcg64Mcg,
}

/// Result of a run.
#[derive(Debug, Clone)]
pub(super) struct Report {
    /// The seed of the run.
    pub(super) seed: u64,
    /// Options drawn from the seed.
    pub(super) options: Options,
    /// The first violated invariant.
    pub(super) violation: Option<InvariantViolation>,
    /// Event counters of the run.
    pub(super) counts: SimEventCounts,
    /// Virtual time at the end.
    pub(super) elapsed: Duration,
    /// Hash of all events in order. See [`Network::trace_hash`].
    pub(super) trace_hash: u64,
    /// Log of the scenario, line by line.
    pub(super) log: Vec<String>,
}

impl Scenario {
    /// Draws the scenario of a seed.
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Pcg64Mcg::seed_from_u64(seed ^ 0x5eed_0000_0000_0000);
        Self {
            seed,
            options: Options::draw(seed, &mut rng),
            rng,
        }
    }

    /// Options drawn from the seed.
    pub(super) fn options(&self) -> &Options {
        &self.options
    }

    /// Runs the scenario to its end, or to the first violation.
    pub(super) fn run(self) -> Report {
        let mut network = Network::new(self.seed, Instant::now());
        network.set_checker(InvariantChecker::new(self.options.damages()));
        network.set_event_recording(false);
        network.set_digest_exchanges(self.options.brief);
        let mut run = ScenarioRun {
            network,
            options: self.options,
            rng: self.rng,
            left: BTreeMap::new(),
            stamp: 0,
            written: BTreeMap::new(),
            log: Vec::new(),
        };
        if let Err((invariant, detail)) = run.run_phases() {
            let now = run.network.elapsed();
            if let Some(checker) = run.network.checker_mut() {
                checker.record_violation(invariant, now, detail);
            }
        }
        Report {
            seed: self.seed,
            violation: run
                .network
                .checker()
                .and_then(|checker| checker.violation.clone()),
            counts: run.network.event_counts(),
            elapsed: run.network.elapsed(),
            trace_hash: run.network.trace_hash(),
            options: run.options,
            log: run.log,
        }
    }
}

/// A scenario in progress.
pub(super) struct ScenarioRun {
    pub(super) network: Network,
    pub(super) options: Options,
    pub(super) rng: Pcg64Mcg,
    /// Hosts that have left and are still up, with the time of their departure.
    pub(super) left: BTreeMap<HostId, Duration>,
    stamp: u64,
    /// The latest write of each record key, as (author, author's generation, version).
    written: BTreeMap<String, (HostId, u64, u64)>,
    log: Vec<String>,
}

impl ScenarioRun {
    fn run_phases(&mut self) -> CheckResult {
        self.start_cluster()?;
        self.inject_faults()?;
        self.log("calm");
        self.repair_all();
        // Messages still in transit on slow streams may be outdated.
        self.run_for(IN_FLIGHT_DURATION_MAX)?;
        self.converge("P5 convergence", self.convergence_bound())?;
        self.wait_until_idle()?;
        self.check_idle_cluster()?;
        for fault_scenario in self.options.fault_scenarios.clone() {
            self.log(&format!("drill {fault_scenario:?}"));
            self.run_fault_scenario(fault_scenario)?;
            self.set_rules(OptionalInvariants::default());
            self.repair_all();
            // A probe round that began in the fault scenario may still fail.
            let config = &self.options.config;
            self.run_for(config.probe_interval * (config.awareness_max_multiplier + 1))?;
            self.converge("P5 convergence after a drill", self.convergence_bound())?;
            self.wait_until_idle()?;
        }
        self.check_final_state()
    }

    /// Starts the hosts one after the other. Each joins the seeds.
    fn start_cluster(&mut self) -> CheckResult {
        let hosts = self.options.hosts;
        for id in 0..hosts + self.options.foreigners {
            let mut config = self.options.config.clone();
            config.name = name(id);
            config.advertise = address(id, 0);
            if id >= hosts {
                config.cluster_name = "elsewhere".to_owned();
            }
            let added = self.network.add_host(config);
            debug_assert_eq!(added, Ok(id), "the drawn settings are valid");
            let skew = self.options.clock_rate_ppm;
            if skew != 0 {
                let offset = Duration::from_millis(self.rng.random_range(0..100_000));
                let rate = self.rng.random_range(-skew..=skew);
                self.network.crash(id);
                self.network.set_clock(id, offset, rate);
                self.restart(id);
            } else {
                *self.network.application_mut(id) = Some(VersionedRecordApp::default());
                self.join_seeds(id);
            }
            let pause = Duration::from_millis(self.rng.random_range(0..200));
            self.run_for(pause)?;
        }
        // Joins alone must connect all hosts, without any death or reaping.
        self.converge("P5 convergence at the start", self.convergence_bound())
    }

    /// Starts a host without its memory and joins the seeds.
    pub(super) fn restart(&mut self, id: HostId) {
        self.left.remove(&id);
        *self.network.application_mut(id) = Some(VersionedRecordApp::default());
        let started = self.network.restart(id);
        debug_assert!(started.is_ok(), "settings that were valid once");
        self.join_seeds(id);
    }

    pub(super) fn join_seeds(&mut self, id: HostId) {
        let hosts = self.network.host_count();
        if id >= self.options.hosts {
            // A host of the other cluster joins a seed of each cluster.
            self.network.join(id, self.options.hosts);
        }
        for seed in (0..SEEDS.min(hosts)).filter(|seed| *seed != id) {
            self.network.join(id, seed);
        }
    }

    /// Hosts of the cluster that are up and have not left.
    pub(super) fn live(&self) -> Vec<HostId> {
        (0..self.options.hosts)
            .filter(|id| {
                self.network
                    .node(*id)
                    .is_some_and(|node| !node.is_leaving())
            })
            .collect()
    }

    /// Draws a live host.
    pub(super) fn pick(&mut self) -> HostId {
        let live = self.live();
        live.choose(&mut self.rng).copied().unwrap_or(0)
    }

    /// Draws a live host other than `other`.
    pub(super) fn pick_other(&mut self, other: HostId) -> HostId {
        let mut live = self.live();
        live.retain(|id| *id != other);
        live.choose(&mut self.rng).copied().unwrap_or(0)
    }

    /// Removes all faults. Seeds that are down are restarted, other hosts with a probability of one
    /// half.
    pub(super) fn repair_all(&mut self) {
        self.network.set_faults(NetworkFaults::default());
        self.network.clear_link_faults();
        for id in 0..self.network.host_count() {
            self.network.reset_processing_limits(id);
            self.network.unfreeze_host(id);
        }
        for (id, _) in std::mem::take(&mut self.left) {
            self.network.crash(id);
        }
        for id in 0..self.options.hosts {
            let down = self.network.node(id).is_none();
            if down && (id < SEEDS || self.rng.random_bool(0.5)) {
                self.restart(id);
            }
        }
    }

    /// Lets time pass. Fails if an invariant is violated.
    pub(super) fn run_for(&mut self, time: Duration) -> CheckResult {
        self.network.run_for(time);
        self.check_violation()
    }

    /// Lets time pass until `done`, for `time` at most.
    pub(super) fn wait(
        &mut self,
        invariant: &'static str,
        time: Duration,
        condition: &str,
        done: impl FnMut(&Network) -> bool,
    ) -> CheckResult {
        let until = self.network.elapsed() + time;
        let period = CHECK_INTERVAL.min(time / 100);
        let reached = self.network.run_until(until, period, done);
        self.check_violation()?;
        if reached {
            return Ok(());
        }
        Err((invariant, format!("not within {time:?}: {condition}")))
    }

    fn check_violation(&self) -> CheckResult {
        match self
            .network
            .checker()
            .and_then(|checker| checker.violation.as_ref())
        {
            // The checker already holds the details.
            Some(violation) => Err((violation.invariant, violation.detail.clone())),
            None => Ok(()),
        }
    }

    /// Waits until all live hosts agree on the members, their states and addresses, and all
    /// records.
    pub(super) fn converge(&mut self, invariant: &'static str, bound: Duration) -> CheckResult {
        let live = self.live();
        let outcome = self.wait(invariant, bound, "agreement", |network| {
            disagreement(network, &live).is_none()
        });
        outcome.map_err(|(invariant, detail)| {
            let why = disagreement(&self.network, &live).unwrap_or_default();
            (invariant, format!("{detail}; {why}"))
        })
    }

    /// Time limit for any disagreement: the longest suspicion, two probe cycles of the unhealthiest
    /// member, reaping, name reclaim, state exchanges and healing. All but the exchanges count
    /// twice.
    pub(super) fn convergence_bound(&self) -> Duration {
        let config = &self.options.config;
        let hosts = self.options.hosts as u32 + 2;
        let (_, suspicion) = suspicion_timeout_range(config, 2 * self.options.hosts);
        let cycle = config.probe_interval * config.awareness_max_multiplier * hosts;
        let exchanges = config.push_pull_interval * (3 + hosts.ilog2());
        let settle = config.gossip_to_the_dead + config.dead_node_reclaim;
        2 * (suspicion + 2 * cycle + settle) + exchanges + 2 * HEALING_DURATION_MAX
    }

    /// Waits until dead members are reaped, queues and relays are empty, and all health scores are
    /// zero.
    pub(super) fn wait_until_idle(&mut self) -> CheckResult {
        let config = &self.options.config;
        let hosts = self.options.hosts as u32 + 2;
        let cycle = config.probe_interval * hosts;
        // Reaping may wait for the end of a slow cycle, and recovery of the health score for as
        // many successes.
        let bound = config.gossip_to_the_dead + 12 * cycle + 30 * SECOND;
        let live = self.live();
        let mut drained = BTreeSet::new();
        let outcome = self.wait("P14 bounds", bound, "rest", |network| {
            for id in &live {
                let node = network.node(*id);
                if node.is_some_and(|node| {
                    node.membership_queue_len() == 0 && node.user_queue_len() == 0
                }) {
                    drained.insert(*id);
                }
            }
            drained.len() == live.len() && live.iter().all(|id| busy_reason(network, *id).is_none())
        });
        outcome.map_err(|(invariant, detail)| {
            let why = live.iter().find_map(|id| busy_reason(&self.network, *id));
            let name = match &why {
                Some(why) if why.contains("health") => "P18 health",
                Some(why) if why.contains("forgotten") => "P1 completeness",
                _ => invariant,
            };
            let why = why.unwrap_or_else(|| format!("queues drained only at {drained:?}"));
            (name, format!("{detail}; {why}"))
        })
    }

    /// Checks that in a quiet cluster no member is suspected and every member is probed.
    fn check_idle_cluster(&mut self) -> CheckResult {
        self.forbid_suspicion();
        let begin = self.network.elapsed();
        self.run_for(self.two_cycles())?;
        self.set_rules(OptionalInvariants::default());
        let skipped = self.network.checker();
        match skipped.and_then(|checker| checker.find_unpinged_member(begin)) {
            Some((prober, member)) => Err((
                "P1 completeness",
                format!("{prober} does not probe {member}"),
            )),
            None => Ok(()),
        }
    }

    /// Time in which every prober must have probed every member.
    pub(super) fn two_cycles(&self) -> Duration {
        let rounds = 2 * self.live().len() as u32 + 2;
        (self.options.config.probe_interval * rounds).mul_f64(1.02)
    }

    /// Checks the conditions that are known only at the end.
    fn check_final_state(&mut self) -> CheckResult {
        let counts = self.network.event_counts();
        if !self.options.damages() && counts.unreadable > counts.forged {
            let detail = format!("{} datagrams were not understood", counts.unreadable);
            return Err(("P20 Go-peer safety", detail));
        }
        for (key, (author, generation, stamp)) in &self.written {
            if self.network.start_count(*author) != *generation
                || self.network.node(*author).is_none()
            {
                continue;
            }
            for id in self.live() {
                let catalogue = self.network.application(id);
                if catalogue.and_then(|catalogue| catalogue.version(key)) < Some(*stamp) {
                    let detail = format!("{} lacks record {key}@{stamp}", name(id));
                    return Err(("P16 user data", detail));
                }
            }
        }
        Ok(())
    }

    pub(super) fn set_rules(&mut self, rules: OptionalInvariants) {
        if let Some(checker) = self.network.checker_mut() {
            checker.invariants = rules;
        }
    }

    /// Writes a new record in a host's application, with `padding` additional bytes. Returns the
    /// record's version.
    pub(super) fn write(&mut self, id: HostId, key: &str, padding: usize) -> u64 {
        self.stamp += 1;
        let record = VersionedRecordApp::encode_record(key, self.stamp, padding);
        if let Some(catalogue) = self.network.application_mut(id) {
            catalogue.merge_record(&record);
        }
        let version = (id, self.network.start_count(id), self.stamp);
        self.written.insert(key.to_owned(), version);
        self.network.event_counts_mut().writes += 1;
        self.network
            .with_node(id, |node, _| node.broadcast(Some(key.to_owned()), record));
        self.stamp
    }

    /// Delivers a forged message.
    pub(super) fn forge(&mut self, to: HostId, message: &Message) {
        if let Some(checker) = self.network.checker_mut() {
            match message {
                Message::Suspect(word) => {
                    checker.record_forged_incarnation(&word.node, word.incarnation);
                }
                Message::Dead(word) => {
                    checker.record_forged_incarnation(&word.node, word.incarnation);
                }
                Message::Alive(word) => {
                    checker.record_forged_incarnation(&word.node, word.incarnation);
                }
                _ => {}
            }
        }
        let bytes = encode_message(message, &self.options.config.cluster_name);
        self.network
            .inject_datagram(forged_source(), to, bytes.into());
    }

    /// Like [`ScenarioRun::forge`], with raw bytes.
    pub(super) fn forge_bytes(&mut self, to: HostId, bytes: Bytes) {
        self.network.inject_datagram(forged_source(), to, bytes);
    }

    pub(super) fn incarnation(&self, id: HostId) -> u32 {
        let own = self
            .network
            .node(id)
            .and_then(|node| node.member(&name(id)));
        own.map_or(0, |member| member.incarnation)
    }

    pub(super) fn log(&mut self, line: &str) {
        let at = self.network.elapsed().as_secs_f64();
        self.log.push(format!("{at:9.3} {line}"));
    }
}

/// Returns the name of a host.
pub(super) fn name(id: HostId) -> String {
    format!("node-{id:02}")
}

/// Returns the address of a host, a new one for each move.
pub(super) fn address(id: HostId, moves: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, moves, 0, id as u8 + 1))
}

/// Source address of forged messages.
pub(super) fn forged_source() -> SocketAddr {
    SocketAddr::from(([10, 99, 99, 99], 7946))
}

/// Returns the state of a host in the table of another.
pub(super) fn observed_state(
    network: &Network,
    observer: HostId,
    about: HostId,
) -> Option<NodeState> {
    let node = network.node(observer)?;
    node.member(&name(about)).map(|member| member.state)
}

/// Whether `right` holds for the state of `about` at all `observers` except `about` itself.
pub(super) fn all_observe(
    network: &Network,
    observers: &[HostId],
    about: HostId,
    right: impl Fn(Option<NodeState>) -> bool,
) -> bool {
    observers
        .iter()
        .filter(|id| **id != about)
        .all(|id| right(observed_state(network, *id, about)))
}

/// Returns a reason why the cluster has not converged.
fn disagreement(network: &Network, live: &[HostId]) -> Option<String> {
    let owners: BTreeMap<String, &Node> = live
        .iter()
        .filter_map(|id| Some((name(*id), network.node(*id)?)))
        .collect();
    for id in live {
        let us = name(*id);
        let Some(node) = network.node(*id) else {
            return Some(format!("{us} is down"));
        };
        let members = node.members();
        if members.len() != owners.len() {
            let names: Vec<&str> = members.iter().map(|member| &*member.name).collect();
            return Some(format!("{us} knows {names:?} of {} live", owners.len()));
        }
        for member in members {
            let own = owners
                .get(&member.name)
                .and_then(|owner| owner.member(&member.name));
            if own.as_ref() != Some(&member) {
                return Some(format!("{us} holds {member:?}, itself {own:?}"));
            }
        }
        if let Some(first) = live.first()
            && network.application(*first) != network.application(*id)
        {
            return Some(format!(
                "P16: the records of {us} are not those of the first host"
            ));
        }
    }
    None
}

/// Returns a reason why a host is not idle.
fn busy_reason(network: &Network, id: HostId) -> Option<String> {
    let node = network.node(id)?;
    let us = name(id);
    if node.health_score() > 0 {
        return Some(format!(
            "{us} has a health score of {}",
            node.health_score()
        ));
    }
    if node.relayed_ping_count() > 0 {
        return Some(format!(
            "{us} has {} relays open",
            node.relayed_ping_count()
        ));
    }
    let row = node.rows().find(|row| row.state != NodeState::Alive)?;
    Some(format!(
        "{us} has not forgotten {}, {:?}",
        row.name, row.state
    ))
}
