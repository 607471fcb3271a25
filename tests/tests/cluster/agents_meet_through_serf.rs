//! Agents with a Serf agent as their only common peer, which neither keeps nor forwards their records. They learn of
//! each other only as members, and still exchange their services at once.

use std::time::Duration;

use blackbox::{Agent, Lab, Serf, Status, eventually};

use crate::fixtures::{
    check::{WAIT_TIMEOUT, equals, metric},
    cluster::{on_all, service},
};

const NAMES: [&str; 4] = ["alpha", "beta", "gamma", "serf"];
const SERF: usize = 3;
/// Maximum time from the new member to its records.
const INTRODUCED: Duration = Duration::from_secs(2);

/// An agent with one service of its own name and with Serf as its only seed. The test is shorter than the intervals of
/// push/pull exchanges and of record refreshes.
fn agent(lab: &Lab, host: usize) -> Agent {
    Serf::compatible_agent(lab, host)
        .env("SIDECAR_SEEDS", &lab.host(SERF).ip.to_string())
        .env("SIDECAR_PUSH_PULL_INTERVAL", "10m")
        .services(&[service(NAMES[host], 0)])
        .start()
}

/// Waits until the agents are members, and expects all their services everywhere soon after.
fn expect_introduction(agents: &[Agent]) {
    let names = &NAMES[..agents.len()];
    on_all("all are members", agents, |agent| {
        agent.expect_members(&[names, &["serf"]].concat())
    });
    for agent in agents {
        eventually("the records follow the members", INTRODUCED, || {
            let is_listed = |&name| agent.expect_instances(name, &[(name, Status::Alive)]);
            names.iter().try_for_each(is_listed)
        });
    }
}

#[test]
fn agents_seeded_by_serf_exchange_services_at_once() {
    let lab = Lab::new(&NAMES);
    let serf = Serf::start(&lab, SERF, 0..0);
    eventually("Serf runs", WAIT_TIMEOUT, || {
        serf.expect(&["serf"], &["alive"])
    });
    let mut agents = Vec::new();
    for host in 0..SERF {
        // The next agent must miss all gossip about the existing records.
        on_all("every record has been sent", &agents, |agent| {
            equals(metric(agent, "sidecar_gossip_record_queue")?, 0.0)
        });
        agents.push(agent(&lab, host));
        expect_introduction(&agents);
    }
    // A returning agent receives the changes that it missed.
    agents[1].kill();
    eventually("the death is detected", WAIT_TIMEOUT, || {
        agents[0].expect_members(&["alpha", "gamma", "serf"])?;
        agents[2].expect_members(&["alpha", "gamma", "serf"])
    });
    agents[1].restart();
    expect_introduction(&agents);
}
