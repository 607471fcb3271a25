//! Options of a scenario: settings, faults and fault scenarios, all drawn from the seed. Every kind
//! of fault is absent from about half of the runs (swarm testing). This also finds bugs that need a
//! single kind of fault, or the absence of another.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use memberlist::node::{Config, MemberlistVariant};
use memberlist::sim::NetworkFaults;
use rand::RngExt;
use rand_pcg::Pcg64Mcg;

use super::fault_scenarios::FaultScenario;

/// Kinds of faults that the nemesis may inject, each on or off for a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "independent switches")]
pub(super) struct FaultKinds {
    /// Partitions of any shape.
    pub(super) partitions: bool,
    /// Single links that pass nothing, or no datagram, in one direction or both.
    pub(super) cuts: bool,
    /// Links that lose long datagrams.
    pub(super) mtu_holes: bool,
    /// Hosts that stop and continue.
    pub(super) freezes: bool,
    /// Hosts that handle datagrams slowly, with a small inbox.
    pub(super) slow_processors: bool,
    /// Hosts that crash and restart.
    pub(super) crashes: bool,
    /// Crashed hosts that restart at another address.
    pub(super) moves: bool,
    /// Hosts that leave gracefully.
    pub(super) leaves: bool,
    /// Forged accusations and announcements.
    pub(super) forgeries: bool,
}

/// Options of a run.
#[derive(Debug, Clone)]
pub(super) struct Options {
    /// Hosts of the cluster, 3 to 14.
    pub(super) hosts: usize,
    /// Hosts of another cluster that try to join this one.
    pub(super) foreigners: usize,
    /// Duration of the chaos phase.
    pub(super) chaos: Duration,
    /// Mean time between actions of the nemesis.
    pub(super) fault_interval: Duration,
    /// Faults that the nemesis may inject.
    pub(super) fault_kinds: FaultKinds,
    /// Network faults during the chaos phase.
    pub(super) faults: NetworkFaults,
    /// Largest deviation of a clock, in parts per million.
    pub(super) clock_rate_ppm: i32,
    /// Whether hosts omit their tables from state exchanges while the digests match.
    pub(super) brief: bool,
    /// Settings of all hosts, except name, address and seed.
    pub(super) config: Config,
    /// Fault scenarios after the chaos phase.
    pub(super) fault_scenarios: Vec<FaultScenario>,
}

impl Options {
    /// Draws the options of a seed.
    pub(super) fn draw(seed: u64, rng: &mut Pcg64Mcg) -> Self {
        let hosts = rng.random_range(3..=14);
        let mut options = Self {
            hosts,
            foreigners: if rng.random_bool(0.25) { 2 } else { 0 },
            chaos: Duration::from_secs(rng.random_range(20..=90)),
            fault_interval: Duration::from_millis(rng.random_range(500..=5000)),
            fault_kinds: FaultKinds::draw(rng),
            faults: draw_faults(rng),
            clock_rate_ppm: if rng.random_bool(0.5) { 10_000 } else { 0 },
            brief: rng.random_bool(0.5),
            config: draw_config(rng),
            fault_scenarios: FaultScenario::draw(seed, rng),
        };
        if seed % 2 == 1 {
            options.config.lazy_push = Some(|_| true);
        }
        options
    }

    /// Whether datagrams are damaged, so that nodes may receive messages that no host has sent.
    pub(super) fn damages(&self) -> bool {
        self.faults.corruption > 0.0
    }
}

impl FaultKinds {
    fn draw(rng: &mut Pcg64Mcg) -> Self {
        let mut toss = || rng.random_bool(0.5);
        let crashes = toss();
        Self {
            partitions: toss(),
            cuts: toss(),
            mtu_holes: toss(),
            freezes: toss(),
            slow_processors: toss(),
            crashes,
            moves: crashes && toss(),
            leaves: toss(),
            forgeries: toss(),
        }
    }
}

fn draw_faults(rng: &mut Pcg64Mcg) -> NetworkFaults {
    let millis = |rng: &mut Pcg64Mcg, from, to| Duration::from_millis(rng.random_range(from..=to));
    let share = |rng: &mut Pcg64Mcg, most: f64| {
        let some = rng.random_bool(0.5);
        if some {
            rng.random_range(0.0..most)
        } else {
            0.0
        }
    };
    let latency_min = millis(rng, 0, 5);
    let latency_mean = latency_min + millis(rng, 1, 40);
    NetworkFaults {
        latency_min,
        latency_mean,
        latency_max: latency_mean * rng.random_range(1..=20),
        loss: share(rng, 0.25),
        burst: share(rng, 0.01),
        burst_time: millis(rng, 50, 2000),
        duplication: share(rng, 0.1),
        reordering: share(rng, 0.1),
        reordering_delay: millis(rng, 10, 1500),
        corruption: if rng.random_bool(0.15) { 0.01 } else { 0.0 },
        stream_refused: share(rng, 0.3),
        stream_cut: share(rng, 0.3),
        stream_slow: share(rng, 0.3),
        stream_slow_delay: millis(rng, 500, 9000),
    }
}

fn draw_config(rng: &mut Pcg64Mcg) -> Config {
    let millis = |rng: &mut Pcg64Mcg, from, to| Duration::from_millis(rng.random_range(from..=to));
    let mut config = Config::lan("template", IpAddr::V4(Ipv4Addr::LOCALHOST));
    if rng.random_bool(0.3) {
        // The production settings.
        return config;
    }
    config.variant = if rng.random_bool(0.5) {
        MemberlistVariant::GoSidecar
    } else {
        MemberlistVariant::HashiCorp
    };
    config.gossip_interval = millis(rng, 100, 400);
    config.gossip_messages = rng.random_range(1..=15);
    config.gossip_nodes = rng.random_range(2..=4);
    config.gossip_to_the_dead = millis(rng, 10_000, 30_000);
    config.retransmit_mult = rng.random_range(3..=4);
    config.push_pull_interval = millis(rng, 5_000, 30_000);
    config.rejoin_interval = millis(rng, 5_000, 30_000);
    config.probe_timeout = millis(rng, 200, 500);
    config.indirect_checks = rng.random_range(1..=3);
    config.tcp_pings = rng.random_bool(0.7);
    config.suspicion_mult = rng.random_range(3..=5);
    config.udp_buffer_size = [900, 1400, 8000][rng.random_range(0..3)];
    config.compression = rng.random_bool(0.7);
    config.dead_node_reclaim = if rng.random_bool(0.3) {
        Duration::ZERO
    } else {
        millis(rng, 5_000, 30_000)
    };
    config
}
