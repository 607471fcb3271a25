//! Hosts whose seeds, name, routes or log reader change while their cluster runs.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    time::Duration,
};

use blackbox::{Agent, AgentBuilder, Lab, Responder, Route, Status, eventually, require, sidecar};
use serde_json::Value;

use crate::fixtures::{
    agent::{get_v2_json, stop_for_restart},
    check::{WAIT_TIMEOUT, ensure, metric},
    cluster::{PORT, assert_contains, expect_endpoints, on_all, run, service, throughout_slowly},
};

const SERVICE_PORT: u16 = 9500;

/// An agent with an instance of `web`, and one seed.
fn agent(lab: &Lab, host: usize, seed: usize) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, host)
        .services(&[service("web", SERVICE_PORT)])
        .env("SIDECAR_SEEDS", &lab.host(seed).ip.to_string())
}

/// Checks that these agents are a cluster. Returns its identity.
fn expect_cluster(agents: &[Agent]) -> Result<String, String> {
    let names = Vec::from_iter(agents.iter().map(|agent| &*agent.host.name));
    let mut identities = Vec::new();
    for agent in agents {
        agent.expect_members(&names)?;
        expect_endpoints(agent, "web", &names)?;
        identities.push(get_v2_json(agent, "local")?["cluster"]["identity"].take());
    }
    identities.dedup();
    match &identities[..] {
        [Value::String(identity)] => Ok(identity.clone()),
        _ => Err(format!("identities: {identities:?}")),
    }
}

fn await_cluster(agents: &[Agent]) -> String {
    eventually("the cluster is whole", WAIT_TIMEOUT, || {
        expect_cluster(agents)
    })
}

#[test]
fn wrong_seed_moves_one_host_until_it_is_corrected() {
    let lab = Lab::new(&["dev-1", "dev-2", "test-1", "test-2"]);
    let mut agents =
        [(0, 0), (1, 0), (2, 2), (3, 2)].map(|(host, seed)| agent(&lab, host, seed).start());
    let split = |agents: &[Agent], at| {
        Ok((
            expect_cluster(&agents[..at])?,
            expect_cluster(&agents[at..])?,
        ))
    };
    let identities = eventually("two clusters form", WAIT_TIMEOUT, || split(&agents, 2));
    assert_ne!(identities.0, identities.1);
    for (seed, at) in [(0, 3), (2, 2)] {
        stop_for_restart(&mut agents[2]);
        agents[2].set_env("SIDECAR_SEEDS", &lab.host(seed).ip.to_string());
        agents[2].restart();
        let moved = eventually("the host follows its seed", WAIT_TIMEOUT, || {
            split(&agents, at)
        });
        assert_eq!(moved, identities);
        throughout_slowly("the clusters stay apart", Duration::from_secs(3), || {
            split(&agents, at).map(drop)
        });
    }
}

#[test]
fn only_seed_returns_to_its_cluster_without_its_state() {
    let lab = Lab::new(&["first", "second"]);
    let mut agents = [
        agent(&lab, 0, 0).first_host().start(),
        agent(&lab, 1, 0).start(),
    ];
    let identity = await_cluster(&agents);
    agents[0].kill();
    fs::remove_dir_all(lab.dir().join("state-first")).unwrap();
    agents[0].restart();
    assert_eq!(await_cluster(&agents), identity);
}

#[test]
fn member_takes_the_new_name_of_its_host() {
    let lab = Lab::new(&["image", "peer"]);
    let _services = Responder::on_each(&lab, PORT);
    let agents = [
        agent(&lab, 0, 1).start(),
        agent(&lab, 1, 1).env("SIDECAR_NODE_NAME", "peer").start(),
    ];
    await_cluster(&agents);
    for agent in &agents {
        let namespace = format!("--uts=/proc/{}/ns/uts", agent.pid());
        let rename = ["nsenter", &namespace, "busybox", "hostname", "web-7"];
        agent.host.output(&rename);
    }
    let renamed = Route::Answer("image".to_owned());
    on_all("only the unconfigured name changes", &agents, |agent| {
        agent.expect_members(&["peer", "web-7"])?;
        expect_endpoints(agent, "web", &["peer", "web-7"])?;
        agent.host.expect_route(SERVICE_PORT, &renamed)
    });
}

#[test]
fn hosts_without_a_path_report_and_avoid_each_other() {
    let lab = Lab::new(&["left", "right", "third"]);
    let _services = Responder::on_each(&lab, PORT);
    let agents = [0, 1, 2].map(|host| agent(&lab, host, 2).start());
    await_cluster(&agents);
    let (left, right) = (lab.host(0), lab.host(1).ip.to_string());
    left.output(&["ip", "route", "add", "blackhole", &right]);
    for (agent, other) in agents.iter().zip(["right", "left"]) {
        let own = &*agent.host.name;
        eventually("the other host is avoided", WAIT_TIMEOUT, || {
            expect_endpoints(agent, "web", &[own, "third"])
        });
        let problem = format!("{own} cannot connect to {other}");
        for line in ["doctor", "explain web", "explain 9500"] {
            assert_contains(&run(&agent.host, line).stdout, &[&problem]);
        }
    }
    left.output(&["ip", "route", "del", "blackhole", &right]);
    await_cluster(&agents);
}

#[test]
fn agent_counts_dropped_lines_while_the_log_reader_hangs() {
    let lab = Lab::new(&["alone"]);
    let path = lab.dir().join("pipe").display().to_string();
    lab.host(0).output(&["mkfifo", &path]);
    let pipe = File::options().read(true).write(true).open(&path).unwrap();
    // Each service with an unknown mode is a warning.
    let names = Vec::from_iter((0..1200).map(|number| format!("{number:x>200}")));
    let services = Vec::from_iter(names.iter().map(|name| {
        let mut entry = service(name, SERVICE_PORT);
        entry["Service"]["ProxyMode"] = "odd".into();
        entry
    }));
    let agent = AgentBuilder::new(&lab, 0)
        .services(&services)
        .program(&require("sh"))
        .args(&["-c", &format!("exec {:?} 2>{path:?}", sidecar())])
        .start();
    eventually("the agent works and drops lines", 2 * WAIT_TIMEOUT, || {
        agent.expect_ready()?;
        agent.expect_instances(&names[1199], &[("alone", Status::Alive)])?;
        let dropped = metric(&agent, "sidecar_log_lines_dropped_total")?;
        ensure(dropped > 0.0, "no line was dropped")
    });
    let mut lines = BufReader::new(pipe).lines().map_while(Result::ok);
    let reader = std::thread::spawn(move || lines.any(|line| line.contains("dropped log lines")));
    eventually("the log reports the loss", WAIT_TIMEOUT, || {
        ensure(reader.is_finished(), "no such line")
    });
    assert!(reader.join().unwrap());
}
