//! Checks of the seeds from this process, for the case that no agent reports on them: name resolution, connections to
//! the gossip port, and clocks.

use std::time::Duration;

use jiff::Timestamp;
use tokio::time::{Instant, timeout};

use crate::{
    client::{address::Place, api::Agent, documents::Overview},
    config::{Config, Seed},
};
use net::{
    connector::{Address, Deadline, DialError, Dialer},
    resolver::Resolver,
};
use problem::{Finding, Mark};

/// Default port of the API.
const API_PORT: u16 = 7777;
/// Maximum number of seeds to check.
const SEEDS_MAX: usize = 16;
/// Connection timeout.
const CONNECT_WITHIN: Duration = Duration::from_secs(3);
/// Timeout for reading a seed's clock.
const CLOCK_WITHIN: Duration = Duration::from_secs(3);
/// Clock offset up to which agents do not correct times.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(300);
/// Clock offset from which it is reported, as timestamps of different hosts become confusing.
const CLOCK_NOTABLE: Duration = Duration::from_secs(2);

/// Ports of an agent.
#[derive(Debug, Clone, Copy)]
struct Ports {
    gossip: u16,
    api: u16,
}

impl Ports {
    /// Reports a seed with the port of the API, where connections succeed but gossip fails.
    fn confused(self, host: &str, port: u16) -> Option<Finding> {
        let Self { gossip, api } = self;
        let is_api = port == api || port == API_PORT;
        (is_api && port != gossip).then(|| {
            Finding::failed("seeds", format!("cannot join {host}:{port}"))
                .because(format!(
                    "{port} is the API port; seeds need the gossip port"
                ))
                .fix(format!("use {host}:{gossip} in SIDECAR_SEEDS"))
        })
    }
}

/// Result for one seed.
struct Looked {
    finding: Finding,
    /// Offset of the seed's clock from the local clock, in seconds; positive if the seed is ahead.
    ahead: Option<f64>,
}

/// Returns the finding for a running agent that reports no seeds.
pub(super) fn unreported(config: &Config) -> Finding {
    if config.seeds.is_empty() {
        return none();
    }
    Finding::failed("seeds", "no seed has been joined")
        .because("the agent has just started, or has no address that other hosts can reach")
        .fix(
            "run sidecar doctor again in 10 s; if no seed has been joined then, set \
             SIDECAR_ADVERTISE_IP to the address of this host",
        )
}

fn none() -> Finding {
    let what = "no seeds (SIDECAR_SEEDS): other hosts must name this one";
    Finding::ok("seeds", what)
}

pub(super) async fn look(config: &Config, running: bool) -> Vec<Finding> {
    if config.seeds.is_empty() {
        return vec![none()];
    }
    let ports = Ports {
        gossip: config.gossip_bind.port(),
        api: config.http_bind.port(),
    };
    let seeds = config.seeds.iter().take(SEEDS_MAX).cloned();
    let tasks: Vec<_> = seeds
        .map(|seed| tokio::spawn(look_at(seed, ports, running)))
        .collect();
    let mut looked = Vec::new();
    for task in tasks {
        looked.extend(task.await);
    }
    let one_answers = looked.iter().any(|it| it.finding.state == Mark::Ok);
    let clock = clock(&looked);
    let mut findings: Vec<Finding> = looked
        .into_iter()
        .map(|it| match one_answers {
            // One seed is enough to join.
            true => it.finding.demoted(),
            false => it.finding,
        })
        .collect();
    findings.extend(clock.filter(|_| !running));
    findings
}

async fn look_at(seed: Seed, ports: Ports, running: bool) -> Looked {
    let shown = seed.to_string();
    let host = shown.rsplit_once(':').map_or("", |(host, _)| host);
    if let Some(finding) = ports.confused(host, seed.port) {
        return Looked {
            finding,
            ahead: None,
        };
    }
    let address = Address {
        host: seed.host.clone(),
        port: seed.port,
    };
    let dialer = Dialer::new(Resolver::default());
    let deadline = Deadline::after(CONNECT_WITHIN);
    let finding = match dialer.connect(&address, deadline).await {
        Ok(_) => Finding::ok("seeds", format!("{seed} answers on its gossip port")),
        Err(DialError::Resolve(error)) => {
            Finding::failed("seeds", format!("cannot resolve {seed}"))
                .because(error.to_string())
                .fix(format!(
                    "correct SIDECAR_SEEDS, or the name: getent hosts {}",
                    seed.host
                ))
        }
        Err(error) => Finding::failed("seeds", format!("cannot connect to {seed}"))
            .because(error.to_string())
            .fix(format!(
                "start an agent there, or allow TCP and UDP port {} in the firewall; to test: nc -vz {} {}",
                seed.port, seed.host, seed.port
            )),
    };
    let ahead = match finding.state {
        // A running agent measures clock offsets more precisely.
        Mark::Ok if !running => timeout(CLOCK_WITHIN, ahead(&seed.host, ports.api))
            .await
            .ok(),
        _ => None,
    };
    Looked {
        finding,
        ahead: ahead.flatten(),
    }
}

/// Returns the offset of another host's clock from the local one in seconds, measured through the API of its agent.
async fn ahead(host: &str, api_port: u16) -> Option<f64> {
    let address = Address {
        host: host.to_owned(),
        port: api_port,
    };
    let agent = Agent::at(Place::at(address)).ok()?;
    let asked = Instant::now();
    let before = Timestamp::now();
    let overview: Overview = agent.read("/api/v2/overview").await.ok()?;
    let half = asked.elapsed().as_secs_f64() / 2.0;
    let theirs: Timestamp = overview.now.parse().ok()?;
    Some(theirs.duration_since(before).as_secs_f64() - half)
}

/// Compares the local clock with those of the seeds, by the lower median, as the cluster does.
fn clock(looked: &[Looked]) -> Option<Finding> {
    let mut ahead: Vec<f64> = looked.iter().filter_map(|it| it.ahead).collect();
    ahead.sort_by(f64::total_cmp);
    let median = *ahead.get(ahead.len().checked_sub(1)? / 2)?;
    let (way, off) = if median < 0.0 {
        ("ahead of", -median)
    } else {
        ("behind", median)
    };
    let what = format!("this host's clock is {off:.1} s {way} the seeds' clocks");
    let fix = "timedatectl set-ntp true, or chronyc makestep";
    Some(if off >= CLOCK_TOLERANCE.as_secs_f64() {
        Finding::failed("clock", what)
            .because("it is not synchronized, or theirs are not")
            .fix(fix)
    } else if off >= CLOCK_NOTABLE.as_secs_f64() {
        Finding::warning("clock", what).fix(fix)
    } else {
        Finding::ok("clock", what)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_clock_is_compared_with_the_seeds_lower_median() {
        let state = |ahead: &[f64]| {
            let looked: Vec<Looked> = ahead
                .iter()
                .map(|ahead| Looked {
                    finding: Finding::ok("seeds", ""),
                    ahead: Some(*ahead),
                })
                .collect();
            clock(&looked).map(|it| (it.state, it.what))
        };
        assert_eq!(state(&[]), None);
        assert_eq!(state(&[0.1, 5000.0]).unwrap().0, Mark::Ok);
        let (mark, what) = state(&[-400.0, 0.0, -301.0]).unwrap();
        assert_eq!(mark, Mark::Failed);
        assert_eq!(
            what,
            "this host's clock is 301.0 s ahead of the seeds' clocks"
        );
        assert_eq!(state(&[3.0]).unwrap().0, Mark::Warning);
    }
}
