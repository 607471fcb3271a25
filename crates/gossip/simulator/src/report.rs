//! The result of a simulation as plain data: how fast changes spread, and the cost.
//!
//! The simulation does the measuring, except for the spread of changes: `PropagationDelayRecorder`
//! aggregates tens of millions of arrivals. The JSON form is part of the command's interface:
//! fields are in the order of declaration, times are numbers with their unit in the field's name,
//! and events that did not happen are null.

mod spread;
#[cfg(test)]
pub(super) mod tests;

use std::time::Duration;

use serde::Serialize;

use super::{
    options::{NetworkProfile, Scenario, cli_value_name},
    units,
};

pub use spread::PropagationDelayRecorder;

/// Report of one run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct SimulationReport {
    /// Settings of the simulation.
    pub settings: RunSettings,
    /// The phases in which the scenario waited for an event, in order.
    pub phases: Vec<ScenarioPhaseTiming>,
    /// How fast the changes reached the hosts; `None` if the scenario makes no changes.
    pub spread: Option<ChangePropagationStats>,
    /// Traffic over the run, ordered by time.
    pub traffic: Vec<TrafficSample>,
    /// Sums over the whole run.
    pub totals: RunTotals,
}

impl SimulationReport {
    /// Returns the report as indented JSON, with a newline at the end. Equal reports give equal
    /// bytes.
    pub fn to_json(&self) -> String {
        let mut text = serde_json::to_string_pretty(self)
            .expect("invariant: plain structs with text keys always serialize");
        text.push('\n');
        text
    }
}

/// Settings of the simulation. Together with the program's version, they reproduce the run.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct RunSettings {
    /// Number of hosts, each with an agent.
    pub hosts: usize,
    /// Services per host.
    pub services_per_host: usize,
    /// Network between the hosts.
    pub network: NetworkProfile,
    /// Simulated events.
    pub scenario: Scenario,
    /// Seed of all random numbers.
    pub seed: u64,
    /// Virtual time of the whole run, in seconds.
    pub virtual_s: f64,
}

impl RunSettings {
    /// Returns a human-readable description of the cluster.
    pub(super) fn describe_cluster(&self) -> String {
        let hosts = units::format_count_with_noun(self.hosts, "host");
        let services = units::format_count_with_noun(self.services_per_host, "service");
        format!("{hosts}, {services} each")
    }

    /// Returns a human-readable description of the run.
    pub(super) fn describe_run(&self) -> String {
        let (scenario, network) = (
            cli_value_name(&self.scenario),
            cli_value_name(&self.network),
        );
        let (time, seed) = (units::format_seconds(self.virtual_s), self.seed);
        format!("scenario {scenario} for {time}, network {network}, seed {seed}")
    }
}

/// An event that the scenario waited for, and how long it took.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ScenarioPhaseTiming {
    /// Description of the event, for people.
    pub name: &'static str,
    /// Virtual seconds until the event; `None` if it did not happen within `limit_s`.
    pub outcome_s: Option<f64>,
    /// Timeout in virtual seconds.
    pub limit_s: f64,
}

/// Statistics on how changes spread through the cluster. Arrivals are counted per (change, host)
/// pair.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ChangePropagationStats {
    /// Number of changes.
    pub changes: usize,
    /// Number of hosts that each change must reach: all but the one that made it.
    pub hosts_to_reach: usize,
    /// Number of (change, host) pairs in which the host received the change within the run.
    pub heard: u64,
    /// Number of (change, host) pairs in which the host did not receive the change.
    pub missing: u64,
    /// Delay from a change to its arrival at a host, in milliseconds. Only the (change, host) pairs
    /// in which the change arrived are counted; `None` if there are none. The maximum is exact. The
    /// other values are rounded up, by at most 0.1 ms for delays below 100 ms and by at most 1 %
    /// for longer ones.
    pub quantiles_ms: Option<Quantiles>,
    /// Number of changes that reached every host.
    pub changes_everywhere: usize,
    /// Exact delay until a change reached the last host, in milliseconds. Covers only the changes
    /// that reached every host; `None` if there are none.
    pub everywhere_ms: Option<Quantiles>,
    /// The change that took longest to reach half of the hosts. In a tie, it is the change that
    /// took longest to reach its last host. `None` if there were no changes.
    pub slowest_change: Option<SlowestChangePropagation>,
    /// Points of the curve that gives the share of hosts that have received a change, over the time
    /// since the change. The shares are averaged over all changes. The curve starts at a share of
    /// 0, and includes the points at which 50 %, 99 % and 99.9 % are first reached.
    pub curve: Vec<SpreadCurvePoint>,
}

impl ChangePropagationStats {
    /// Describes how many changes have reached every host.
    pub(super) fn describe_completion(&self) -> String {
        let everywhere = units::format_count(self.changes_everywhere as u64);
        let changes = units::format_count_with_noun(self.changes, "change");
        format!("{everywhere} of {changes} reached all")
    }
}

/// Quantiles by nearest rank, in the unit of the field that contains them.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Quantiles {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p99_9: f64,
    /// The maximum, exact.
    pub max: f64,
}

/// Arrival times of the change that took longest to reach half of the hosts.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct SlowestChangePropagation {
    /// The change's number, counting from 0.
    pub change: usize,
    /// Milliseconds until half of the hosts had received the change; `None` if fewer ever did.
    pub p50_ms: Option<f64>,
    /// Milliseconds until the change last arrived at a host; `None` if no host received it.
    pub last_ms: Option<f64>,
    /// Number of hosts that never received the change.
    pub missing: u64,
}

/// A point of the curve that shows how many hosts have received a change over time.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct SpreadCurvePoint {
    /// Milliseconds since the change.
    pub ms: f64,
    /// Share of hosts that have received the change by then, 0 to 1.
    pub share: f64,
}

/// Traffic sent by the hosts in the time window that ends at `at_s`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct TrafficSample {
    /// End of the window, in virtual seconds since the start of the run.
    pub at_s: f64,
    /// Bytes sent per host and second of the window.
    pub bytes_per_host_per_s: HostLoadDistribution,
}

/// Distribution of the send rate over all hosts, in bytes per second.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct HostLoadDistribution {
    /// Mean over hosts.
    pub mean: f64,
    /// The 99th percentile of the hosts' loads.
    pub p99: f64,
    /// Load of the host with the highest load.
    pub max: f64,
}

impl TrafficSample {
    /// Builds the sample for a time window of length `window` that ends at `at`. `bytes_by_host`
    /// holds the bytes that each host sent in the window, and is reordered. Returns `None` if there
    /// are no hosts or the window is empty.
    pub fn from_window(at: Duration, window: Duration, bytes_by_host: &mut [u64]) -> Option<Self> {
        if window.is_zero() || bytes_by_host.is_empty() {
            return None;
        }
        let hosts = bytes_by_host.len();
        let rank = (hosts * 99).div_ceil(100);
        let (_, p99, above) = bytes_by_host.select_nth_unstable(rank - 1);
        let p99 = *p99;
        let max = above.iter().copied().max().unwrap_or(p99);
        let sum: u128 = bytes_by_host.iter().copied().map(u128::from).sum();
        let per_s = |bytes: f64| bytes / window.as_secs_f64();
        Some(Self {
            at_s: at.as_secs_f64(),
            bytes_per_host_per_s: HostLoadDistribution {
                mean: per_s(sum as f64 / hosts as f64),
                p99: per_s(p99 as f64),
                max: per_s(max as f64),
            },
        })
    }
}

/// Sums over the whole run and all hosts. Sent traffic is counted even if it is lost.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct RunTotals {
    /// Datagrams sent.
    pub datagrams: u64,
    /// Bytes sent, in datagrams and streams.
    pub bytes: u64,
    /// Streams opened.
    pub streams: u64,
    /// Bytes sent in streams; included in `bytes`.
    pub bytes_by_stream: u64,
    /// `bytes` per host and virtual second.
    pub mean_bytes_per_host_per_s: f64,
    /// Processor time of the simulation, in seconds.
    pub cpu_s: f64,
    /// Wall clock time of the simulation, in seconds.
    pub wall_s: f64,
    /// Peak memory of the process, in MiB; `None` if the system does not report it.
    pub peak_memory_mib: Option<f64>,
    /// Number of times that a host declared a running host dead.
    pub false_deaths: u64,
    /// Number of (instance, host) pairs at the end of the run in which the instance runs, but the
    /// host does not list it or lists a wrong status.
    pub lost_services: u64,
    /// Number of (instance, host) pairs at the end of the run in which the host still lists an
    /// instance that no longer runs.
    pub zombies: u64,
}
