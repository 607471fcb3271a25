//! Hosts whose seeds, name, routes or log reader change while their cluster runs.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Lab, Responder, Route, Status, eventually, require, sidecar, throughout,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 9500;
const SETTLED: Duration = Duration::from_secs(30);

fn service(name: &str) -> Value {
    json!({
        "Service": { "Name": name, "Ports": [{ "Port": PORT, "ServicePort": SERVICE_PORT }] },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

/// An agent with an instance of `web`, and one seed.
fn agent(lab: &Lab, host: usize, seed: usize) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, host)
        .services(&[service("web")])
        .env("SIDECAR_SEEDS", &lab.host(seed).ip.to_string())
}

fn document(agent: &Agent, path: &str) -> Result<Value, String> {
    let response = agent.api(path).map_err(|error| error.to_string())?;
    serde_json::from_str(&response.body).map_err(|error| error.to_string())
}

/// Checks that `web` leads to exactly these hosts.
fn expect_endpoints(agent: &Agent, hosts: &[&str]) -> Result<(), String> {
    let routes = document(agent, "/api/v2/routes")?;
    let endpoints = routes["routes"][0]["endpoints"]
        .as_array()
        .into_iter()
        .flatten();
    let found: Vec<_> = endpoints
        .filter_map(|endpoint| endpoint["hostname"].as_str())
        .collect();
    (found == hosts)
        .then_some(())
        .ok_or_else(|| format!("{} routes to {found:?}", agent.host.name))
}

/// Checks that these agents are a cluster. Returns its identity.
fn expect_cluster(agents: &[Agent]) -> Result<String, String> {
    let names: Vec<&str> = agents.iter().map(|agent| &*agent.host.name).collect();
    let mut identities = Vec::new();
    for agent in agents {
        agent.expect_members(&names)?;
        expect_endpoints(agent, &names)?;
        identities.push(document(agent, "/api/v2/local")?["cluster"]["identity"].take());
    }
    identities.dedup();
    match &identities[..] {
        [Value::String(identity)] => Ok(identity.clone()),
        _ => Err(format!("identities: {identities:?}")),
    }
}

#[test]
fn wrong_seed_moves_one_host_until_it_is_corrected() {
    let lab = Lab::new(&["dev-1", "dev-2", "test-1", "test-2"]);
    let mut agents =
        [(0, 0), (1, 0), (2, 2), (3, 2)].map(|(host, seed)| agent(&lab, host, seed).start());
    let split = |agents: &[Agent], at| {
        Ok([
            expect_cluster(&agents[..at])?,
            expect_cluster(&agents[at..])?,
        ])
    };
    let identities = eventually("two clusters begin", SETTLED, || split(&agents, 2));
    assert_ne!(identities[0], identities[1]);
    for (seed, at) in [(0, 3), (2, 2)] {
        agents[2].signal(Signal::USR1);
        agents[2].ends(SETTLED);
        agents[2].set("SIDECAR_SEEDS", &lab.host(seed).ip.to_string());
        agents[2].restart();
        assert_eq!(
            eventually("the host follows its seed", SETTLED, || split(&agents, at)),
            identities
        );
        throughout("the clusters stay apart", Duration::from_secs(3), || {
            split(&agents, at).map(drop)
        });
    }
}

#[test]
fn only_seed_returns_to_its_cluster_without_its_state() {
    let lab = Lab::new(&["first", "second"]);
    let mut agents = [
        agent(&lab, 0, 0).without("SIDECAR_SEEDS").start(),
        agent(&lab, 1, 0).start(),
    ];
    let identity = eventually("the cluster begins", SETTLED, || expect_cluster(&agents));
    agents[0].kill();
    fs::remove_dir_all(lab.dir().join("state-first")).expect("the agent has made it");
    agents[0].restart();
    assert_eq!(
        eventually("the seed is back", SETTLED, || expect_cluster(&agents)),
        identity
    );
}

#[test]
fn member_takes_the_new_name_of_its_host() {
    let lab = Lab::new(&["image", "peer"]);
    let _services = Responder::on_each(&lab, PORT);
    let agents = [
        agent(&lab, 0, 1).start(),
        agent(&lab, 1, 1).env("SIDECAR_NODE_NAME", "peer").start(),
    ];
    eventually("the cluster begins", SETTLED, || expect_cluster(&agents));
    for agent in &agents {
        let names = format!("--uts=/proc/{}/ns/uts", agent.pid());
        agent
            .host
            .said(&["nsenter", &names, "busybox", "hostname", "web-7"]);
    }
    for agent in &agents {
        eventually(
            "only the member without a configured name changes",
            SETTLED,
            || {
                agent.expect_members(&["peer", "web-7"])?;
                expect_endpoints(agent, &["peer", "web-7"])?;
                agent
                    .host
                    .expect_route(SERVICE_PORT, &Route::Answer("image".to_owned()))
            },
        );
    }
}

#[test]
fn hosts_without_a_path_name_each_other_and_use_other_instances() {
    let lab = Lab::new(&["left", "right", "third"]);
    let _services = Responder::on_each(&lab, PORT);
    let agents = [0, 1, 2].map(|host| agent(&lab, host, 2).start());
    eventually("the cluster begins", SETTLED, || expect_cluster(&agents));
    let blackhole = |verb| {
        lab.host(0).said(&[
            "ip",
            "route",
            verb,
            "blackhole",
            &lab.host(1).ip.to_string(),
        ])
    };
    blackhole("add");
    let program = sidecar().display().to_string();
    for (agent, other) in agents.iter().zip(["right", "left"]) {
        let own = &*agent.host.name;
        eventually("the other host is avoided", SETTLED, || {
            expect_endpoints(agent, &[own, "third"])
        });
        for command in [&["doctor"][..], &["explain", "web"], &["explain", "9500"]] {
            let output = agent.host.run(&[&[&*program], command].concat()).stdout;
            let output = String::from_utf8_lossy(&output);
            assert!(
                output.contains(&format!("{own} cannot connect to {other}")),
                "{output}"
            );
        }
    }
    blackhole("del");
    eventually("all instances are used again", SETTLED, || {
        expect_cluster(&agents)
    });
}

#[test]
fn agent_counts_dropped_lines_while_the_log_reader_hangs() {
    let lab = Lab::new(&["alone"]);
    let path = lab.dir().join("pipe").display().to_string();
    lab.host(0).said(&["mkfifo", &path]);
    let pipe = File::options()
        .read(true)
        .write(true)
        .open(&path)
        .expect("it exists");
    // Each service that finds its port taken is a warning.
    let names: Vec<String> = (0..1200).map(|number| format!("{number:x>200}")).collect();
    let services: Vec<Value> = names.iter().map(|name| service(name)).collect();
    let agent = AgentBuilder::new(&lab, 0)
        .services(&services)
        .program(&require("sh"))
        .args(&["-c", &format!("exec {:?} 2>{path:?}", sidecar())])
        .start();
    eventually("the agent works and drops lines", 2 * SETTLED, || {
        agent.expect_ready()?;
        agent.expect_instances(&names[1199], &[("alone", Status::Alive)])?;
        let dropped: f64 = agent
            .metrics("sidecar_log_lines_dropped_total")?
            .values()
            .sum();
        (dropped > 0.0)
            .then_some(())
            .ok_or_else(|| "no line was dropped".to_owned())
    });
    let mut lines = BufReader::new(pipe).lines().map_while(Result::ok);
    let reader = std::thread::spawn(move || lines.any(|line| line.contains("dropped log lines")));
    eventually("the log reports the loss", SETTLED, || {
        reader.is_finished().then_some(()).ok_or_else(String::new)
    });
    assert!(reader.join().expect("the reader does not panic"));
}
