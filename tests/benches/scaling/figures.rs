//! The loads, and their figures.

use std::{fs, net::Ipv4Addr, path::Path, thread, time::Duration};

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, IMAGE, Lab, PROXY_IP, ProjectDirectory, builds, eventually,
    haproxy_target, usage,
};
use rustix::process::Signal;
use serde_json::Value;

const EVENT_TIMEOUT: Duration = Duration::from_secs(300);
const FIRST_PORT: u16 = 10_000;
/// Each answer costs the agent more with a larger catalog, so the bench asks seldom.
const POLL: Duration = Duration::from_millis(200);
const KEY: &str = "c2NhbGUgc2NhbGUgc2NhbA==";

/// CPU seconds of the agent and of its proxy.
type Cost = [f64; 2];

pub(crate) fn run() {
    let parts = std::env::var("SCALING_PARTS");
    let parts = parts
        .as_deref()
        .unwrap_or("services,claims,containers,stand-ins,guests");
    println!(
        "| load | build | agent, CPU s | ratio | proxy, CPU s | ratio |\n|---|---|--:|--:|--:|--:|"
    );
    for part in parts.split(',') {
        let (few, costs): (u16, fn(u16) -> Vec<Cost>) = match part {
            "services" => (1000, |count| {
                static_file(count, |number| FIRST_PORT + number)
            }),
            "claims" => (120, |count| static_file(count, |_| FIRST_PORT)),
            "containers" => (10, containers),
            "stand-ins" => (10, stand_ins),
            "guests" => (20, guests),
            other => panic!(
                "SCALING_PARTS has {other:?}, expected services, claims, containers, stand-ins or guests"
            ),
        };
        let rows = costs(few).into_iter().zip(costs(10 * few));
        for ((build, _), (small, large)) in builds().into_iter().zip(rows) {
            let [agent, proxy] = [0, 1].map(|process| {
                let (small, large) = (small[process], large[process]);
                format!("{small:.3} → {large:.3} | {:.1}", large / small)
            });
            println!(
                "| {few} → {} {part} | {build} | {agent} | {proxy} |",
                10 * few
            );
        }
    }
}

fn for_each_build(cost: impl Fn(&Path) -> Cost) -> Vec<Cost> {
    Vec::from_iter(builds().iter().map(|(_, program)| cost(program)))
}

fn static_file(count: u16, service_port: fn(u16) -> u16) -> Vec<Cost> {
    let target = |number| haproxy_target(&format!("s{number}"), "http", 8000, service_port(number));
    let targets = Vec::from_iter((0..count).map(target));
    for_each_build(|program| {
        let lab = Lab::exclusive(&["one"]);
        let agent = AgentBuilder::new(&lab, 0)
            .program(program)
            .services(&targets)
            .start();
        await_instances(&agent, count);
        for port in [0, count - 1].map(service_port) {
            await_port(&lab, 0, PROXY_IP, port);
        }
        stop(&lab, agent)
    })
}

fn containers(count: u16) -> Vec<Cost> {
    let lab = Lab::exclusive(&["one"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "page");
    for number in 0..count {
        let labels = format!(
            "-l ServiceName=s{number} -l HealthCheck=Tcp -l ServicePort_80={}",
            FIRST_PORT + number
        );
        daemon.run(&format!("s{number}"), &labels);
    }
    for_each_build(|program| {
        let agent = daemon
            .agent(&lab, 0)
            .program(program)
            .env("SIDECAR_GOSSIP_KEY", KEY)
            .start();
        await_instances(&agent, count);
        stop(&lab, agent)
    })
}

/// The stand-ins are those of services that run nowhere.
fn stand_ins(count: u16) -> Vec<Cost> {
    let lab = Lab::exclusive(&["one"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "page");
    let project = ProjectDirectory::new(&lab, 0, &daemon, "bench");
    let services =
        (0..=count).map(|number| format!("  s{number}: {{ image: {IMAGE}, expose: ['80'] }}\n"));
    project.write(
        "compose.yaml",
        &format!("services:\n{}", String::from_iter(services)),
    );
    let start = |program: &Path| {
        daemon
            .agent(&lab, 0)
            .program(program)
            .env("SIDECAR_GOSSIP_KEY", KEY)
            .start()
    };
    let first = start(&blackbox::sidecar());
    eventually("the agent is ready", EVENT_TIMEOUT, || first.expect_ready());
    project.run("sidecar compose s0; docker compose up -d");
    stop(&lab, first);
    for_each_build(|program| {
        let agent = start(program);
        await_number(&agent, "/api/v2/proxy", count, |proxy| {
            proxy["stand_ins"]
                .as_object()
                .map_or(0, |connected| connected.len() as u64)
        });
        stop(&lab, agent)
    })
}

fn guests(count: u16) -> Vec<Cost> {
    for_each_build(|program| {
        let lab = Lab::exclusive(&["member", "laptop"]);
        let state = format!(
            "SIDECAR_STATE_DIR={}",
            lab.dir().join("state-member").display()
        );
        let (address, path) = (
            format!("SIDECAR_ADVERTISE_IP={}", lab.host(0).ip),
            program.to_str().unwrap(),
        );
        let line_of = |command: &[&str]| {
            let words = [
                &["env", &state, &address, path],
                command,
                &["--addr", "127.0.0.1"],
            ]
            .concat();
            lab.host(0)
                .output(&words)
                .trim()
                .replace("SIDECAR_JOIN=", "")
        };
        let agent = AgentBuilder::new(&lab, 0)
            .program(program)
            .env_remove("SIDECAR_SEEDS");
        let agent = agent
            .env_remove("SIDECAR_CLUSTER_NAME")
            .env("SIDECAR_JOIN", &line_of(&["join-token"]));
        let agent = agent
            .services(&[haproxy_target("web", "http", 8000, FIRST_PORT)])
            .start();
        await_instances(&agent, 1);
        let _guests = Vec::from_iter((0..count).map(|number| {
            let (line, port) = (
                format!("SIDECAR_JOIN={}", line_of(&["invite", "--guest"])),
                20_000 + number,
            );
            let guest = lab.spawn(
                1,
                "guests",
                &["env", &line, path, "connect", &format!("{port}:web")],
            );
            await_port(&lab, 1, Ipv4Addr::LOCALHOST, port);
            guest
        }));
        stop(&lab, agent)
    })
}

fn await_instances(agent: &Agent, count: u16) {
    await_number(agent, "/api/v2/overview", count, |overview| {
        overview["instances"]["alive"].as_u64().unwrap_or_default()
    });
}

fn await_number(agent: &Agent, path: &str, wanted: u16, number: fn(&Value) -> u64) {
    eventually("all are served", EVENT_TIMEOUT, || {
        thread::sleep(POLL);
        let response = agent.api(path).map_err(|error| error.to_string())?;
        let seen = number(&serde_json::from_str(&response.body).unwrap_or_default());
        (seen == u64::from(wanted))
            .then_some(())
            .ok_or_else(|| format!("{seen} of {wanted}"))
    });
}

fn await_port(lab: &Lab, host: usize, ip: Ipv4Addr, port: u16) {
    eventually("the port is open", EVENT_TIMEOUT, || {
        let connected = lab.host(host).connect((ip, port).into());
        connected.map_err(|error| error.to_string())
    });
}

/// Returns the cost so far, and leaves nothing for the next agent but the directory that stand-ins have mounted.
fn stop(lab: &Lab, mut agent: Agent) -> Cost {
    let host = lab.host(0);
    let proxy = eventually("the proxy runs", EVENT_TIMEOUT, || {
        host.processes("proxy-worker").pop().ok_or_else(String::new)
    });
    // Only the ticks include threads that have ended, and they are rounded down.
    let spent = |pid| usage::cpu_time(pid).max(usage::exact_cpu_time(pid));
    let cost = [agent.pid(), proxy.cast_unsigned()].map(|pid| spent(pid).as_secs_f64());
    agent.signal(Signal::TERM);
    agent.wait_for_exit(EVENT_TIMEOUT);
    eventually("the proxy has ended", EVENT_TIMEOUT, || {
        host.processes("proxy-worker")
            .is_empty()
            .then_some(())
            .ok_or_else(String::new)
    });
    for entry in fs::read_dir(lab.dir().join(format!("state-{}", host.name))).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() {
            fs::remove_file(path).unwrap();
        }
    }
    cost
}
