//! Randomised tests: a small cluster goes through a time of random faults, then a quiet time, after
//! which every host must list exactly the services that run. `STORY_SEEDS` sets the number of runs
//! (see [`seeds`]), and `STORY_FIRST` (default 1) the first seed.

mod detachment;
mod locks_and_homes;
mod machines;
mod one_way_paths;
mod overload;
mod two_clusters;

use std::{collections::BTreeSet, time::Duration};

use ::sys::test_effort::quick_or_full_suite;
use memberlist::sim::NetworkFaults;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64Mcg;

use super::{audit::WrongRecordCounts, simulated_cluster::*, *};

const SECOND: Duration = Duration::from_secs(1);
/// Time to recover after the last fault: seeds are retried every 60 s.
const CALM: Duration = Duration::from_secs(150);
/// Number of failed runs with a complete log.
const FULL_LOGS_MAX: usize = 3;

struct FaultRun {
    cluster: SimulatedCluster,
    rng: Pcg64Mcg,
    /// Stopped hosts.
    down: Vec<HostId>,
    services: usize,
    fresh: usize,
    /// Kinds of the faults and changes so far, to detect runs without one of them.
    kinds: BTreeSet<&'static str>,
    /// Log of all faults and changes, with their times.
    log: Vec<String>,
}

impl FaultRun {
    fn new(seed: u64) -> Self {
        let mut rng = Pcg64Mcg::seed_from_u64(seed);
        let hosts = rng.random_range(2..=9);
        let services = rng.random_range(1..=4);
        let faults = NetworkFaults {
            latency_mean: Duration::from_millis(rng.random_range(1..=60)),
            latency_max: Duration::from_millis(400),
            loss: *pick(&mut rng, &[0.0, 0.01, 0.1, 0.3]),
            duplication: *pick(&mut rng, &[0.0, 0.1]),
            reordering: *pick(&mut rng, &[0.0, 0.1]),
            stream_refused: *pick(&mut rng, &[0.0, 0.2]),
            stream_cut: *pick(&mut rng, &[0.0, 0.2]),
            ..NetworkFaults::default()
        };
        // Clock errors of up to ten years in some of the runs.
        let skew_s: i64 = *pick(&mut rng, &[0, 0, 2, 500, 100_000, 315_000_000]);
        let skews_s: Vec<i64> = (0..hosts)
            .map(|_| rng.random_range(-skew_s..=skew_s))
            .collect();
        let ahead = |host: HostId| i128::from(skews_s[host]) * 1_000_000_000;
        let settings = ClusterSettings {
            faults,
            ..settings(hosts, services, seed)
        };
        let cluster = SimulatedCluster::with_settings(&settings, ahead).expect("valid settings");
        Self {
            cluster,
            rng,
            down: Vec::new(),
            services,
            fresh: 0,
            kinds: BTreeSet::new(),
            log: vec![format!("ahead by {skews_s:?} s, {faults:?}")],
        }
    }

    fn record(&mut self, kind: &'static str, detail: impl std::fmt::Debug) {
        let at = self.cluster.elapsed();
        self.kinds.insert(kind);
        self.log.push(format!("{at:.1?} {kind} {detail:?}"));
    }

    fn running(&mut self) -> Option<HostId> {
        let up: Vec<HostId> = self.cluster.running_hosts().map(|(id, _)| id).collect();
        (!up.is_empty()).then(|| *pick(&mut self.rng, &up))
    }

    fn inject(&mut self) {
        let Some(host) = self.running() else {
            return self.restart();
        };
        match self.rng.random_range(0..15) {
            0..5 => {
                let service = self.rng.random_range(0..self.services);
                self.record("flip", host);
                self.cluster.cycle_health_status(host, service, false);
            }
            5..8 => {
                self.record("replace", host);
                self.fresh += 1;
                let id = instance_id(host, 0xa0_0000 + self.fresh);
                let replace = |own: &mut Vec<catalog::InstanceRecord>| {
                    let first = own.remove(0);
                    own.push(catalog::InstanceRecord {
                        id: id.clone(),
                        status: catalog::Status::Alive,
                        ..first
                    });
                };
                self.cluster
                    .change_services(host, &id.clone(), false, replace);
            }
            8 => {
                self.record("crash", host);
                self.cluster.network.crash(host);
                self.down.push(host);
            }
            9..11 => self.restart(),
            11 => {
                self.record("leave", host);
                self.cluster.leave(host);
                self.cluster.network.run_for(2 * SECOND);
                self.cluster.network.crash(host);
                self.down.push(host);
            }
            12 => {
                let hosts = self.cluster.host_count();
                let sides: Vec<_> = (0..hosts).map(|_| self.rng.random_range(0..2)).collect();
                self.record("partition", &sides);
                self.cluster.network.partition_by_sides(sides, Vec::new());
            }
            13 => {
                // More than the tombstones that a host keeps.
                self.record("deploys", host);
                deploy(&mut self.cluster, host, 0xb0_0000 + 300 * self.fresh, 300);
                self.fresh += 1;
            }
            _ => {
                let time = *pick(&mut self.rng, &[2, 20, 4000]);
                self.record("pause", (host, time * SECOND));
                self.cluster.network.freeze_host(host, time * SECOND);
            }
        }
    }

    fn restart(&mut self) {
        if let Some(host) = self.down.pop() {
            self.record("restart", host);
            self.cluster.network.restart(host).expect("valid settings");
        }
    }

    /// Ends all faults, waits, and audits the cluster.
    fn end(&mut self) -> (bool, WrongRecordCounts) {
        self.cluster.network.clear_link_faults();
        self.cluster.network.set_faults(NetworkFaults::default());
        while !self.down.is_empty() {
            self.restart();
        }
        // Longer than any pause, and long enough for records to expire by mistake.
        self.cluster.network.run_for(4000 * SECOND);
        let deadline = self.cluster.elapsed() + CALM;
        while !self.cluster.has_converged() && self.cluster.elapsed() < deadline {
            self.cluster.network.run_for(SECOND);
        }
        (
            self.cluster.has_converged(),
            self.cluster.count_wrong_records(),
        )
    }
}

fn settings(hosts: usize, services: usize, seed: u64) -> ClusterSettings {
    ClusterSettings {
        hosts,
        partitioned: 0,
        services,
        seed,
        faults: NetworkFaults::default(),
    }
}

/// A cluster without faults, with two services on each host.
fn calm_cluster(hosts: usize) -> SimulatedCluster {
    let mut cluster = SimulatedCluster::with_settings(&settings(hosts, 2, 1), |_| 0).unwrap();
    cluster.network.run_for(SECOND);
    cluster
}

fn pick<'a, T>(rng: &mut Pcg64Mcg, of: &'a [T]) -> &'a T {
    &of[rng.random_range(0..of.len())]
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}

/// Returns the seeds of a plain `cargo test`, or of the full suite.
fn seeds(sample_count: usize, full_count: usize) -> Vec<u64> {
    let default = quick_or_full_suite(sample_count, full_count) as u64;
    let first = number("STORY_FIRST", 1);
    Vec::from_iter(first..first + number("STORY_SEEDS", default))
}

#[test]
fn all_hosts_list_running_services_after_any_fault() {
    const SEEDS: usize = 5;
    // Each run simulates more than an hour.
    let seeds = seeds(1, SEEDS);
    let mut kinds = BTreeSet::new();
    let mut bad = Vec::new();
    let mut logs = String::new();
    for &seed in &seeds {
        let mut run = FaultRun::new(seed);
        let steps = run.rng.random_range(5..40);
        for _ in 0..steps {
            run.inject();
            let pause = Duration::from_millis(*pick(&mut run.rng, &[10, 300, 3000, 20_000]));
            run.cluster.network.run_for(pause);
            if run.rng.random_bool(0.1) {
                run.record("heal", ());
                run.cluster.network.heal_partition();
            }
        }
        let (has_converged, audit) = run.end();
        if !has_converged || audit != WrongRecordCounts::default() {
            bad.push((seed, has_converged, audit));
            if bad.len() <= FULL_LOGS_MAX {
                let log = run.log.join("\n");
                let errors = run.cluster.describe_wrong_records();
                logs.push_str(&format!("\nSeed {seed}:\n{log}\n{errors}"));
            }
        }
        kinds.extend(run.kinds);
    }
    assert_eq!(bad, [], "seed, converged, audit{logs}");
    kinds.remove("heal");
    assert!(seeds.len() < SEEDS || kinds.len() == 8, "{kinds:?}");
}

/// Parses a command line.
fn options(line: &str) -> Options {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }
    let words = std::iter::once("simulate").chain(line.split_whitespace());
    <Line as clap::Parser>::parse_from(words).options
}

/// Runs a simulation and removes the values that depend on the machine.
fn report(line: &str) -> SimulationReport {
    let mut report = simulate(&options(line), &mut |_, _| {}).expect("valid options");
    report.totals.cpu_s = 0.0;
    report.totals.wall_s = 0.0;
    report.totals.peak_memory_mib = None;
    report
}

#[test]
fn every_scenario_completes_on_every_network() {
    for network in ["lan", "wan", "lossy", "partition"] {
        for scenario in [
            "idle --duration 5",
            "change --duration 3",
            "churn --duration 4 --rate 10",
            "deploy --duration 5",
            "join",
            "rack --duration 60",
            "restart --duration 5",
            "partition --duration 60",
            "reunion",
        ] {
            let line = format!("--hosts 12 --services 2 --network {network} --scenario {scenario}");
            let report = report(&line);
            let has_outcome = !report.phases.is_empty() || report.spread.is_some();
            assert!(has_outcome || scenario.starts_with("idle"), "{line}");
            for phase in &report.phases {
                assert!(phase.outcome_s.is_some(), "{line}: {phase:?}");
            }
            if let Some(spread) = &report.spread {
                assert!(
                    spread.changes > 0 && spread.missing == 0,
                    "{line}: {spread:?}"
                );
            }
            for row in table::render_text(&report, false).lines() {
                assert!(row.chars().count() <= 80, "{line}: {row}");
            }
            let totals = &report.totals;
            assert!(totals.datagrams > 0 && totals.bytes > totals.datagrams * 28);
            // In this profile, a partition may be active at the end.
            if network != "partition" {
                assert_eq!((totals.lost_services, totals.zombies), (0, 0), "{line}");
            }
        }
    }
}

#[test]
fn equal_seeds_give_equal_reports() {
    let line = "--hosts 12 --services 3 --scenario rack --network lossy --duration 30 --seed";
    let one = report(&format!("{line} 5"));
    assert_eq!(one, report(&format!("{line} 5")));
    assert_ne!(one.totals, report(&format!("{line} 6")).totals);
    let read: serde_json::Value = serde_json::from_str(&one.to_json()).expect("JSON");
    assert_eq!(read["settings"]["hosts"], 12);
    assert_eq!(read["settings"]["network"], "lossy");
    assert!(plot::render_svg(&one).starts_with("<svg "));
}

/// The traffic of an idle host does not depend on its number of services.
#[test]
fn idle_traffic_is_independent_of_the_service_count() {
    let rate = |services: usize| {
        let line = format!("--hosts 30 --services {services} --scenario idle --duration 120");
        report(&line).totals.mean_bytes_per_host_per_s
    };
    let (few, many) = (rate(10), rate(100));
    assert!(
        (0.95..=1.05).contains(&(many / few)),
        "{few} and {many} bytes a second"
    );
}

/// A host that announces hundreds of services does not delay a single change of another host.
#[test]
fn burst_does_not_delay_the_change_of_another_host() {
    let mut cluster = calm_cluster(20);
    cluster.change_services(3, "", false, |own| {
        let first = own[0].clone();
        own.extend((0..500).map(|at| catalog::InstanceRecord {
            id: instance_id(3, 1000 + at),
            ..first.clone()
        }));
    });
    cluster.cycle_health_status(7, 0, true);
    // Two gossip rounds of 200 ms: a host that missed the change in the first one fetches it in the
    // second.
    cluster.network.run_for(Duration::from_millis(410));
    assert!(
        cluster.watch.borrow().have_all_changes_spread(),
        "all hosts have the change"
    );
    let begin = cluster.elapsed();
    while !cluster.has_converged() {
        cluster.network.run_for(Duration::from_millis(10));
        assert!(
            cluster.elapsed() - begin < 20 * SECOND,
            "the burst arrives as well"
        );
    }
}

#[test]
fn equal_seeds_give_equal_scenarios() {
    let run = |seed| {
        let mut run = FaultRun::new(seed);
        for _ in 0..20 {
            run.inject();
            run.cluster.network.run_for(SECOND);
        }
        (
            run.cluster.network.trace_hash(),
            run.cluster.take_sent_bytes_per_host(),
        )
    };
    assert_eq!(run(3), run(3));
    assert_ne!(run(3).0, run(4).0);
}

/// Starts and stops this many instances on a host.
fn deploy(cluster: &mut SimulatedCluster, host: HostId, first: usize, count: usize) {
    let ids: Vec<String> = (first..first + count)
        .map(|number| instance_id(host, number))
        .collect();
    cluster.change_services(host, "", false, |own| {
        let old = own[0].clone();
        own.extend(ids.iter().map(|id| catalog::InstanceRecord {
            id: id.clone(),
            ..old.clone()
        }));
    });
    cluster.change_services(host, "", false, |own| {
        own.retain(|own| !ids.contains(&own.id));
    });
}

/// A host misses the end of an instance, and all others drop its tombstone.
#[test]
fn dropped_tombstone_does_not_let_an_older_record_return() {
    const HOSTS: usize = 6;
    let mut cluster = calm_cluster(HOSTS);
    let stopped = instance_id(0, 1);
    let status = |cluster: &SimulatedCluster, host: HostId| {
        let (_, host) = cluster.running_hosts().nth(host).expect("all run");
        let record = host
            .catalog_snapshot()
            .instance_by_host_and_id(&host_name(0), &stopped);
        record.map(|record| record.status)
    };
    let mut sides = vec![0; HOSTS];
    sides[HOSTS - 1] = 1;
    cluster.network.partition_by_sides(sides, Vec::new());
    cluster.change_services(0, "", false, |own| own.retain(|own| own.id != stopped));
    cluster.network.run_for(SECOND);
    for round in 0..4 {
        deploy(&mut cluster, 0, 0xa0_0000 + round * 100, 100);
        cluster.network.run_for(SECOND / 2);
    }
    for host in 0..HOSTS - 1 {
        assert_eq!(status(&cluster, host), None, "the tombstone is dropped");
    }
    assert_eq!(status(&cluster, HOSTS - 1), Some(catalog::Status::Alive));

    cluster.network.heal_partition();
    let begin = cluster.elapsed();
    while !cluster.has_converged() || cluster.count_wrong_records() != WrongRecordCounts::default()
    {
        cluster.network.run_for(Duration::from_millis(50));
        for host in 0..HOSTS - 1 {
            assert_ne!(status(&cluster, host), Some(catalog::Status::Alive));
        }
        assert!(
            cluster.elapsed() - begin < CALM,
            "the tombstone did not reach the last host\n{}",
            cluster.describe_wrong_records()
        );
    }
}
