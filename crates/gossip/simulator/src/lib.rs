//! `sidecar simulate`: runs the shipped protocol and catalog code on many hosts in virtual time,
//! and measures how fast changes spread and how much traffic that costs.
//!
//! | module | content |
//! | --- | --- |
//! | `options` | command-line flags |
//! | `host`, `simulated_cluster` | hosts with services on a virtual network |
//! | `scenario` | scenarios: load and faults over time |
//! | `watch`, `audit` | measures how changes spread, and checks the records of all hosts |
//! | `report` | results as data |
//! | `table`, `plot`, `progress` | output for people |

mod audit;
mod host;
pub mod options;
pub mod plot;
mod progress;
pub mod report;
mod scenario;
mod simulated_cluster;
pub mod table;
mod units;
mod watch;

use std::{io::IsTerminal as _, time::Instant};

use anyhow::Context as _;
use memberlist::sim::HostId;
use rand::{RngExt, SeedableRng};
use rand_pcg::Pcg64Mcg;

use ::sys::process::process_stats;

use self::{
    options::Options,
    progress::ProgressPrinter,
    report::{RunSettings, RunTotals, SimulationReport},
    simulated_cluster::{ClusterSettings, SimulatedCluster},
};

/// Runs the simulation, draws it if requested, and returns the report: JSON, or text with or
/// without colours.
///
/// # Errors
/// If the plot cannot be written, or the gossip rejects a setting.
pub fn run(options: &Options, colours: bool) -> anyhow::Result<String> {
    let (start, err) = (Instant::now(), std::io::stderr());
    let mut progress =
        ProgressPrinter::new(&err, err.is_terminal(), options.expected_virtual_time());
    let report = simulate(options, &mut |phase, at| {
        progress.update(phase, at, start.elapsed());
    })?;
    progress.finish();
    if let Some(path) = &options.plot {
        std::fs::write(path, plot::render_svg(&report))
            .with_context(|| format!("the picture cannot be written to {}", path.display()))?;
    }
    Ok(match options.json {
        true => report.to_json(),
        false => table::render_text(&report, colours),
    })
}

/// Runs the simulation.
fn simulate(
    options: &Options,
    progress: scenario::OnProgress<'_>,
) -> anyhow::Result<SimulationReport> {
    let begin = (Instant::now(), process_stats::cpu_time());
    let hosts = options.hosts as usize;
    let services = options.services as usize;
    let formation = ClusterSettings {
        hosts,
        partitioned: options.partitioned_host_count(),
        services,
        seed: options.seed,
        faults: options.network.faults(),
    };
    let mut cluster =
        SimulatedCluster::with_settings(&formation, |host| clock_error_ns(options, host))?;
    let (phases, traffic) = scenario::run(&mut cluster, options, progress)?;
    let virtual_s = cluster.elapsed().as_secs_f64();
    let (audit, sent) = (cluster.count_wrong_records(), cluster.total_sent_traffic());
    let spread = cluster.watch.borrow().propagation_delay_stats();
    Ok(SimulationReport {
        settings: RunSettings {
            hosts,
            services_per_host: services,
            network: options.network,
            scenario: options.scenario,
            seed: options.seed,
            virtual_s,
        },
        phases,
        spread,
        traffic,
        totals: RunTotals {
            datagrams: sent.datagrams,
            bytes: sent.total_bytes(),
            streams: sent.streams,
            bytes_by_stream: sent.stream_bytes,
            mean_bytes_per_host_per_s: sent.total_bytes() as f64 / hosts as f64 / virtual_s,
            cpu_s: process_stats::cpu_time()
                .saturating_sub(begin.1)
                .as_secs_f64(),
            wall_s: begin.0.elapsed().as_secs_f64(),
            peak_memory_mib: process_stats::peak_memory_mib(),
            false_deaths: cluster.network.event_counts().false_deaths,
            lost_services: audit.lost as u64,
            zombies: audit.zombies as u64,
        },
    })
}

/// Returns the clock error of a host, in nanoseconds ahead.
fn clock_error_ns(options: &Options, host: HostId) -> i128 {
    let most = i128::from(options.clock_skew) * 1_000_000_000;
    Pcg64Mcg::seed_from_u64(options.seed ^ (host as u64) << 20).random_range(-most..=most)
}

#[cfg(test)]
mod tests;
