//! Command-line flags of `sidecar simulate`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use memberlist::sim::NetworkFaults;
use serde::Serialize;

/// Maximum number of simulated hosts. It stays below the size limit of the gossip member table.
const HOSTS_MAX: i64 = 16_000;
/// Maximum number of services per host.
const SERVICES_PER_HOST_MAX: i64 = 10_000;

/// Runs the shipped protocol and catalog code on many hosts in virtual time.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Number of hosts, each with an agent.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(2..=HOSTS_MAX))]
    pub hosts: u32,
    /// Number of services on each host.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=SERVICES_PER_HOST_MAX))]
    pub services: u32,
    /// Network between the hosts.
    #[arg(long, value_enum, default_value_t = NetworkProfile::Lan)]
    pub network: NetworkProfile,
    /// Events to simulate.
    #[arg(long, value_enum, default_value_t = Scenario::Change)]
    pub scenario: Scenario,
    /// Duration of the scenario in virtual seconds; the default depends on the scenario.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    pub duration: Option<Duration>,
    /// Changes per second in the scenario churn.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rate: u32,
    /// Size of the smaller part in the scenario reunion, in percent of the hosts.
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=50))]
    pub smaller_part: u32,
    /// Maximum error of the hosts' wall clocks in seconds, in either direction.
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=1_000_000_000))]
    pub clock_skew: u64,
    /// Seed of the random numbers; runs with equal seeds are identical.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Print the report as JSON.
    #[arg(long)]
    pub json: bool,
    /// Also write a plot: informed hosts over time, and bytes per host.
    #[arg(long, value_name = "FILE.svg")]
    pub plot: Option<PathBuf>,
}

impl Options {
    /// Returns the duration of the scenario.
    pub fn scenario_duration(&self) -> Duration {
        let default = match self.scenario {
            Scenario::Change | Scenario::Churn | Scenario::Join => 10,
            Scenario::Reunion => 1,
            Scenario::Deploy => 20,
            Scenario::Idle | Scenario::Rack | Scenario::Restart => 60,
            Scenario::Partition => 120,
        };
        self.duration
            .unwrap_or_else(|| Duration::from_secs(default))
    }

    /// Returns the number of hosts that start cut off from the rest of the cluster. This is 0
    /// except in the scenario `reunion`.
    pub fn partitioned_host_count(&self) -> usize {
        match self.scenario {
            Scenario::Reunion => (self.hosts * self.smaller_part / 100).max(1) as usize,
            _ => 0,
        }
    }

    /// Returns the approximate virtual time of the whole run, including the phases before and after
    /// the scenario.
    pub fn expected_virtual_time(&self) -> Duration {
        let more = match self.scenario {
            Scenario::Join | Scenario::Restart | Scenario::Partition | Scenario::Reunion => 2,
            _ => 0,
        };
        self.scenario_duration() + Duration::from_secs(more)
    }
}

/// Network between the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkProfile {
    /// Latency 0.2 to 2 ms one way, 1 % of the datagrams lost.
    Lan,
    /// Latency 5 to 150 ms one way, 1 % of the datagrams lost.
    Wan,
    /// Like lan, with 30 % of the datagrams lost.
    Lossy,
    /// Like lan, with a partition into two random halves for 5 s of every 20 s.
    Partition,
}

impl NetworkProfile {
    /// Returns the latencies and losses of the profile.
    pub fn faults(self) -> NetworkFaults {
        let millis = Duration::from_millis;
        let lan = NetworkFaults {
            loss: 0.01,
            ..NetworkFaults::default()
        };
        match self {
            Self::Lan | Self::Partition => lan,
            Self::Wan => NetworkFaults {
                latency_min: millis(5),
                latency_mean: millis(50),
                latency_max: millis(150),
                ..lan
            },
            Self::Lossy => NetworkFaults { loss: 0.3, ..lan },
        }
    }
}

/// Events to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scenario {
    /// No changes.
    Idle,
    /// A health check changes its result on a random host about every 400 ms.
    Change,
    /// Many changes per second, of a hundred instances.
    Churn,
    /// A rolling update replaces all instances of a service.
    Deploy,
    /// Hosts start, join, and leave in order.
    Join,
    /// A twentieth of the hosts fails at once and returns a minute later.
    Rack,
    /// All hosts stop at once and start again within a minute.
    Restart,
    /// A network partition splits the cluster for two minutes, then the parts merge.
    Partition,
    /// Two parts that have considered each other dead for an hour merge.
    Reunion,
}

/// Returns the word that selects this enum value on the command line.
pub fn cli_value_name(value: &impl ValueEnum) -> String {
    let word = value.to_possible_value();
    word.map_or_else(String::new, |word| word.get_name().to_owned())
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text
        .parse()
        .map_err(|_| format!("{text:?} is not a number of seconds"))?;
    if (0.1..=1_000_000.0).contains(&seconds) {
        Ok(Duration::from_secs_f64(seconds))
    } else {
        Err("expected 0.1 to 1000000 seconds".to_owned())
    }
}
