//! Measures the quality of the protocol, not the speed of the code: false deaths in a large lossy
//! cluster, the benefit of Lifeguard, and the time to detect a crash. Only prints numbers, and
//! never fails.
//!
//! ```text
//! cargo bench -p memberlist --bench simulation -- [losses|lifeguard|detection|power|small|pace]
//!     [--minutes N]   wall time for `losses`, default 3
//!     [--hours N]     instead: virtual time for `measure_false_deaths` and `pace`
//!     [--hosts N]     one size for `pace`, instead of 10 to 10,000
//! ```
#![allow(clippy::print_stdout, reason = "a bench prints its numbers")]

use std::time::{Duration, Instant};

use memberlist::node::{Config, Event};
use memberlist::sim::{HostId, Network, NetworkFaults};
use memberlist::wire::message::NodeState;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let wanted = |name: &str| {
        let named = ["losses", "lifeguard", "detection", "power", "small", "pace"];
        arguments.iter().any(|given| given == name)
            || !arguments
                .iter()
                .any(|given| named.contains(&given.as_str()))
    };
    let number = |flag: &str| {
        let at = arguments.iter().position(|given| given == flag)?;
        arguments.get(at + 1)?.parse::<f64>().ok()
    };
    if wanted("pace") {
        measure_speed(number("--hours"), number("--hosts"));
    }
    if wanted("detection") {
        measure_detection();
    }
    if wanted("power") {
        measure_power_cuts();
    }
    if wanted("small") {
        measure_small_clusters();
    }
    if wanted("lifeguard") {
        lifeguard();
    }
    if wanted("losses") {
        measure_false_deaths(number("--minutes").unwrap_or(3.0), number("--hours"));
    }
}

fn name(id: HostId) -> String {
    format!("node-{id:04}")
}

fn cluster(seed: u64, hosts: usize, change: impl Fn(&mut Config)) -> Network {
    let mut network = Network::new(seed, Instant::now());
    network.set_event_recording(false);
    for id in 0..hosts {
        let mut config = Network::default_host_config(name(id), id);
        // Compression is most of the work when a thousand hosts join each other, and it does not
        // change which messages arrive.
        config.compression = false;
        change(&mut config);
        if let Err(error) = network.add_host(config) {
            println!("settings: {error}");
        }
        if id > 0 {
            // Spread the joins over the existing hosts.
            network.join(id, id / 2);
        }
        if id % 20 == 0 {
            network.run_for(Duration::from_millis(200));
        }
    }
    for _ in 0..600 {
        network.run_for(SECOND);
        if network.has_membership_converged() {
            // Some announcements of the new cluster are still being gossiped.
            network.run_for(20 * SECOND);
            return network;
        }
    }
    println!("warning: {hosts} hosts have not converged");
    network
}

/// Measures virtual seconds per second of processor time, for a quiet cluster that is complete from
/// the start.
fn measure_speed(hours: Option<f64>, hosts: Option<f64>) {
    println!("# pace of the simulator; no invariant looks on");
    let sizes = hosts.map_or_else(|| vec![10, 100, 1000, 10_000], |hosts| vec![hosts as usize]);
    for hosts in sizes {
        let begin = Instant::now();
        let mut network = prefilled_cluster(1, hosts);
        let formed = begin.elapsed();
        let begin = Instant::now();
        let before = processor_time(begin);
        let time = match hours {
            Some(hours) => MINUTE.mul_f64(60.0 * hours),
            None if hosts > 1000 => MINUTE,
            None => 5 * MINUTE,
        };
        network.run_for(time);
        let took = processor_time(begin).saturating_sub(before);
        let pace = time.as_secs_f64() / took.as_secs_f64();
        println!(
            "{hosts:6} hosts: {pace:8.1} virtual seconds per second of processor time, {:.0} in {took:.1?}, formed in \
             {formed:.1?}, {} datagrams, {} state exchanges, {} deaths, peak memory {}",
            time.as_secs_f64(),
            network.event_counts().delivered,
            network.event_counts().exchanges,
            network.event_counts().deaths_declared,
            peak_memory(),
        );
    }
}

/// Creates a cluster that is complete from the start and exchanges states without encoding them.
fn prefilled_cluster(seed: u64, hosts: usize) -> Network {
    let mut network = Network::new(seed, Instant::now());
    network.set_event_recording(false);
    network.set_skip_table_encoding(true);
    for id in 0..hosts {
        let mut config = Network::default_host_config(name(id), id);
        config.compression = false;
        if let Err(error) = network.add_host(config) {
            println!("settings: {error}");
        }
    }
    network.prefill_member_tables();
    network
}

/// Returns the processor time of this thread, which excludes other load on the machine. Falls back
/// to wall time if the system does not report it.
fn processor_time(begin: Instant) -> Duration {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").ok();
    let nanos = schedstat.and_then(|line| line.split(' ').next()?.parse().ok());
    nanos.map_or_else(|| begin.elapsed(), Duration::from_nanos)
}

/// Returns the peak memory use of this process, if the system reports it.
fn peak_memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.map_or_else(|| "unknown".to_owned(), |size| size.trim().to_owned())
}

/// Counts the live hosts that are declared dead among 1,000 hosts with 1 % datagram loss.
fn measure_false_deaths(minutes: f64, hours: Option<f64>) {
    const HOSTS: usize = 1000;
    let mut network = prefilled_cluster(2, HOSTS);
    network.set_faults(NetworkFaults {
        loss: 0.01,
        ..NetworkFaults::default()
    });
    let (begin, virtual_begin) = (Instant::now(), network.elapsed());
    let before = network.event_counts();
    let enough = |network: &Network| match hours {
        Some(hours) => (network.elapsed() - virtual_begin).as_secs_f64() >= 3600.0 * hours,
        None => begin.elapsed().as_secs_f64() >= 60.0 * minutes,
    };
    while !enough(&network) {
        network.run_for(30 * SECOND);
    }
    let counts = network.event_counts();
    let hours = (network.elapsed() - virtual_begin).as_secs_f64() / 3600.0;
    println!("# {HOSTS} hosts, 1 % of the datagrams lost, {hours:.2} virtual hours");
    println!("datagrams lost        {}", counts.lost - before.lost);
    println!(
        "probe rounds          {}",
        counts.probes_succeeded - before.probes_succeeded
    );
    println!(
        "unanswered rounds {}",
        counts.probes_failed - before.probes_failed
    );
    println!(
        "rows made suspect     {}",
        counts.suspicions - before.suspicions
    );
    println!(
        "refutations           {}",
        counts.refutations - before.refutations
    );
    println!(
        "false deaths          {}",
        counts.deaths_declared - before.deaths_declared
    );
}

/// Stalls a quarter of the hosts for 1 to 32 seconds, again and again, after the experiments of the
/// Lifeguard paper. Every death is a false one.
fn lifeguard() {
    const HOSTS: usize = 100;
    println!("# a quarter of {HOSTS} hosts stalled, again and again, for 10 virtual minutes each");
    println!("stall    false deaths, as seen by all      of healthy hosts");
    println!("         lifeguard   without   ratio       lifeguard   without");
    let mut sums: [usize; 2] = [0; 2];
    for stall in [1, 2, 4, 8, 16, 32] {
        let (all, healthy) = stress(stall, HOSTS, |_| {});
        // Notifying suspects cannot be turned off. A multiplier of 1 disables local health and the
        // dynamic suspicion timeout.
        let (all_without, healthy_without) = stress(stall, HOSTS, |config| {
            config.awareness_max_multiplier = 1;
            config.suspicion_max_timeout_mult = 1;
        });
        let ratio = all_without as f64 / all.max(1) as f64;
        println!(
            "{stall:3} s {all:12} {all_without:9} {ratio:7.1} {healthy:15} {healthy_without:9}"
        );
        sums = [sums[0] + healthy, sums[1] + healthy_without];
    }
    let ratio = match sums {
        [0, without] => format!("{without} to none"),
        [with, without] => format!("{:.1}", without as f64 / with as f64),
    };
    println!("false deaths of healthy hosts, without lifeguard to with it: {ratio}");
}

/// Returns the deaths reported by any host, and those of hosts that were never stalled.
fn stress(stall: u64, hosts: usize, change: impl Fn(&mut Config)) -> (usize, usize) {
    let mut network = cluster(3, hosts, change);
    network.set_event_recording(true);
    let end = network.elapsed() + 10 * MINUTE;
    let begin = network.elapsed();
    while network.elapsed() < end {
        for id in 0..hosts / 4 {
            network.pause_reads(id, SECOND * stall as u32);
        }
        network.run_for(SECOND * stall as u32 + 5 * SECOND);
    }
    let mut counts = (0, 0);
    for id in 0..hosts {
        for (at, event) in network.events(id) {
            if let Event::Left(member) = event
                && member.state == NodeState::Dead
                && at > begin
            {
                let healthy = (hosts / 4..hosts).any(|id| name(id) == member.name);
                counts.0 += 1;
                counts.1 += usize::from(healthy);
            }
        }
    }
    counts
}

/// Measures the time from a crash to the first suspicion, to the first death, and until all hosts
/// consider the host dead.
fn measure_detection() {
    println!("# detection of a crash, seconds after it (mean over runs)");
    println!("hosts  runs  suspected  theory  dead first  theory  dead everywhere");
    for (hosts, runs) in [(10, 40), (100, 20), (1000, 10)] {
        let mut sums = [0.0; 3];
        let mut network = Network::new(0, Instant::now());
        for run in 0..runs {
            // A large cluster takes long to form, so it loses one host after the other. A small
            // cluster is created for each run, since the crashes would change its size.
            if run == 0 || hosts < 100 {
                network = cluster(100 + run, hosts, |_| {});
            }
            let victim = hosts / 2 + run as usize % (hosts / 4);
            let phase = Duration::from_millis(997 * run % 1000);
            network.run_for(20 * SECOND + phase);
            network.crash(victim);
            let begin = network.elapsed();
            let name = name(victim);
            let state =
                |node: &memberlist::node::Node| node.member(&name).map(|member| member.state);
            let doubted = |network: &Network| {
                network
                    .running_nodes()
                    .any(|(_, node)| state(node) != Some(NodeState::Alive))
            };
            let dead =
                |state: Option<NodeState>| state.is_none_or(|state| state == NodeState::Dead);
            let first =
                |network: &Network| network.running_nodes().any(|(_, node)| dead(state(node)));
            let everywhere =
                |network: &Network| network.running_nodes().all(|(_, node)| dead(state(node)));
            for (sum, done) in
                sums.iter_mut()
                    .zip([&doubted as &dyn Fn(&Network) -> bool, &first, &everywhere])
            {
                network.wait_until(5 * MINUTE, done);
                *sum += (network.elapsed() - begin).as_secs_f64();
            }
        }
        let mean = sums.map(|sum| sum / f64::from(runs as u32));
        // With random targets, a crash is found after 1 / (1 - 1/e) rounds on average. Once
        // confirmed, the suspicion has the shortest timeout.
        let theory = 1.0 / (1.0 - (-1.0_f64).exp());
        let suspicion = 5.0 * (hosts as f64).log10().max(1.0);
        println!(
            "{hosts:5} {runs:5} {:10.2} {theory:7.2} {:11.2} {:7.2} {:16.2}",
            mean[0],
            mean[1],
            theory + suspicion,
            mean[2]
        );
    }
}

/// Measures the time until all others consider a host dead, after a power cut and after its agent
/// was killed.
fn measure_power_cuts() {
    const RUNS: u64 = 100;
    println!("# seconds until a host is dead everywhere, {RUNS} runs each");
    println!("hosts   power cut: mean  longest    agent killed: shortest  mean");
    for hosts in [2, 3, 4, 5, 10, 30] {
        let times = |gone: fn(&mut Network, HostId)| {
            let times = (0..RUNS).map(|run| {
                let mut network = prefilled_cluster(run, hosts);
                network.run_for(10 * SECOND);
                let victim = run as usize % hosts;
                gone(&mut network, victim);
                let name = name(victim);
                let begin = network.elapsed();
                network.wait_until(5 * MINUTE, |network| {
                    network.running_nodes().all(|(_, node)| {
                        let state = node.member(&name).map(|member| member.state);
                        state.is_none_or(|state| state == NodeState::Dead)
                    })
                });
                (network.elapsed() - begin).as_secs_f64()
            });
            let mut times: Vec<f64> = times.collect();
            times.sort_by(f64::total_cmp);
            times
        };
        let mean = |times: &[f64]| times.iter().sum::<f64>() / times.len() as f64;
        let (cut, killed) = (times(Network::cut_power), times(Network::crash));
        println!(
            "{hosts:5} {:17.2} {:8.2} {:24.2} {:5.2}",
            mean(&cut),
            cut[cut.len() - 1],
            killed[0],
            mean(&killed)
        );
    }
}

/// Counts the runs in which a live host of a small cluster is declared dead, and measures how long
/// the cluster then stays incomplete after the end of the fault.
fn measure_small_clusters() {
    const RUNS: u64 = 100;
    const SIZES: [usize; 5] = [2, 3, 4, 5, 10];
    println!(
        "# runs of {RUNS} with a false death (longest seconds until all are back), by hosts: {SIZES:?}"
    );
    let row = |title: String, fault: &dyn Fn(&mut Network)| {
        let cells = SIZES.map(|hosts| {
            let (mut runs, mut longest) = (0, Duration::ZERO);
            for run in 0..RUNS {
                let mut network = prefilled_cluster(run, hosts);
                network.run_for(10 * SECOND);
                fault(&mut network);
                network.set_faults(NetworkFaults::default());
                for tenth in 0..350 {
                    if network
                        .running_nodes()
                        .any(|(_, node)| node.members().len() < hosts)
                    {
                        longest = longest.max(SECOND * tenth / 10);
                    }
                    network.run_for(SECOND / 10);
                }
                runs += u32::from(network.event_counts().deaths_declared > 0);
            }
            format!("{runs:4} ({:4.1})", longest.as_secs_f64())
        });
        println!("{title:32}{}", cells.join(" "));
    };
    let lossy = |loss| NetworkFaults {
        loss,
        // TCP retransmits a lost SYN after a second.
        stream_slow: loss,
        stream_slow_delay: SECOND,
        ..NetworkFaults::default()
    };
    for loss in [0.3, 0.5] {
        row(format!("loss of {loss} for 5 min"), &|network| {
            network.set_faults(lossy(loss));
            network.run_for(5 * MINUTE);
        });
    }
    for loss in [0.0, 0.3] {
        row(format!("restart in 4 s, loss of {loss}"), &|network| {
            network.set_faults(lossy(loss));
            network.crash(1);
            network.run_for(4 * SECOND);
            if network.restart(1).is_ok() {
                network.join(1, 0);
            }
        });
    }
    for seconds in [4, 20] {
        row(format!("observer frozen for {seconds} s"), &|network| {
            network.freeze_host(0, seconds * SECOND);
            network.run_for(seconds * SECOND);
        });
    }
    row("observer deaf for 4 s".to_owned(), &|network| {
        network.pause_reads(0, 4 * SECOND);
        network.run_for(4 * SECOND);
    });
    for millis in [1500, 2000, 2500, 3000, 4000, 6000, 8000] {
        row(format!("host cut off for {millis} ms"), &|network| {
            network.partition(&[&[1]]);
            network.run_for(Duration::from_millis(millis));
            network.heal_partition();
        });
    }
}
