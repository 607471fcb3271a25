//! The project under test, and its figures.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Engine, Lab, PROXY_IP, ProjectDirectory, eventually, require, usage};

use crate::wrk;

const ROUNDS: usize = 31;
const IDLE_TIME: Duration = Duration::from_secs(10);
/// Services by their mode, with their service ports.
const BACKENDS: [(&str, u16); 2] = [("tcp", 9001), ("http", 9002)];

pub(crate) fn run() {
    let lab = Lab::alone(&["dock"]);
    let engine = Engine::start_newest(&lab, lab.host(0), "");
    engine.import_backend(
        &lab,
        Path::new(env!("CARGO_BIN_EXE_lab-backend")),
        "backend",
    );
    engine.import_files(
        &lab,
        "wrk",
        &[
            (&require("wrk"), "bin/wrk"),
            (&require("busybox"), "bin/sleep"),
        ],
        &[],
    );
    let project = ProjectDirectory::new(&lab, 0, &engine, "bench");
    let agent = engine
        .agent(&lab, 0)
        .env("SIDECAR_GOSSIP_KEY", &project.types("sidecar keygen"));
    let agent = agent.env("SIDECAR_PROXY_THREADS", "1").start();
    eventually("the agent is ready", Duration::from_secs(30), || {
        agent.expect_ready()
    });

    project.write("compose.yaml", &compose_file());
    for call in ["first call, which makes the image", "second call"] {
        let start = Instant::now();
        project.types("sidecar compose client tcp http");
        println!(
            "sidecar compose with 15 services, {call}: {:.2?}",
            start.elapsed()
        );
    }
    // An instance for one of the stand-ins with a health check.
    engine.run("other", "-l SidecarCompose=bench/other0");
    project.types("docker compose up -d; docker compose up --wait other0; sidecar wait bench/tcp; sidecar wait bench/http");
    idle(engine.inspect("bench-other0-1")["Id"].as_str().unwrap());

    let proxy = lab.host(0).processes("proxy-worker")[0].cast_unsigned();
    usage::pin(proxy, 0);
    let cost = |server: u32, address: &str| microseconds_per_request(&engine, server, address);
    for (mode, port) in BACKENDS {
        let container = engine.inspect(&format!("bench-{mode}-1"));
        let backend = processes_of(container["Id"].as_str().unwrap())[0];
        let ip = container["NetworkSettings"]["Networks"]["bench_default"]["IPAddress"]
            .as_str()
            .unwrap();
        // With this setting, the firewall sees packets between containers too. Engines before 27.3 always turn it on.
        let costs_with = |setting| {
            project.types(&format!(
                "sysctl net.bridge.bridge-nf-call-iptables={setting}"
            ));
            Costs {
                stand_in: cost(proxy, &format!("{mode}:80")),
                service_port: cost(proxy, &format!("{PROXY_IP}:{port}")),
                direct: cost(backend, &format!("{ip}:80")),
            }
        };
        print_rounds(mode, &[(); ROUNDS].map(|()| [0, 1].map(costs_with)));
    }
}

/// Processor time of a request, in microseconds.
#[derive(Clone, Copy)]
struct Costs {
    /// In the proxy.
    stand_in: f64,
    service_port: f64,
    /// In the backend, for a call without the proxy.
    direct: f64,
}

fn microseconds_per_request(engine: &Engine, server: u32, address: &str) -> f64 {
    let before = usage::processor(server);
    let report = engine.cli(&format!(
        "exec bench-client-1 wrk -t1 -c64 -d1s --latency http://{address}/"
    ));
    assert!(
        !report.contains("Non-2xx") && !report.contains("errors"),
        "{report}"
    );
    let used = usage::processor(server) - before;
    used.as_micros() as f64 / wrk::parse(&report).unwrap().requests
}

/// Each round has the costs without and with the firewall on the bridge.
fn print_rounds(mode: &str, rounds: &[[Costs; 2]; ROUNDS]) {
    let print = |title: &str, figure: fn([Costs; 2]) -> f64| {
        let mut values = rounds.map(figure);
        values.sort_by(f64::total_cmp);
        let [low, median, high] = [1, 2, 3].map(|quarter| values[ROUNDS * quarter / 4]);
        println!("| {title} | {median:.2} ({low:.2}–{high:.2}) |");
    };
    println!("\n| mode {mode} | median (quartiles) |\n|---|---|");
    print(
        "stand-in / service port, requests per CPU s of the proxy",
        |[off, _]| off.service_port / off.stand_in,
    );
    print("the same with bridge-nf-call-iptables=1", |[_, on]| {
        on.service_port / on.stand_in
    });
    print(
        "µs that this setting adds to a request through a stand-in",
        |[off, on]| on.stand_in - off.stand_in,
    );
    print(
        "µs that it adds to a direct call between containers",
        |[off, on]| on.direct - off.direct,
    );
}

fn compose_file() -> String {
    let mut file = "services:\n  client: { image: wrk, command: [sleep, 1d] }\n".to_owned();
    for (mode, port) in BACKENDS {
        file += &format!(
            "  {mode}: {{ image: backend, labels: [ProxyMode={mode}, ServicePort_80={port}] }}\n"
        );
    }
    for number in 0..12 {
        file += &format!("  other{number}: {{ image: backend }}\n");
    }
    file
}

/// Returns the processes of a container. Its engine knows them by the numbers of another namespace.
fn processes_of(container: &str) -> Vec<u32> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| process_file(*pid, "cgroup").contains(container))
        .collect()
}

/// Returns a file of a process; an empty one if it has ended.
fn process_file(pid: u32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
}

/// Prints the figures of all processes in a container.
fn idle(container: &str) {
    let sum = |file: &str, keys: &str| -> u64 {
        let text = String::from_iter(
            processes_of(container)
                .into_iter()
                .map(|pid| process_file(pid, file)),
        );
        let lines = text.lines().filter(|line| line.contains(keys));
        lines
            .map(|line| {
                line.split_whitespace()
                    .nth(1)
                    .unwrap()
                    .parse::<u64>()
                    .unwrap()
            })
            .sum()
    };
    // The second health check starts meanwhile.
    thread::sleep(IDLE_TIME / 5);
    let before = sum("status", "ctxt_switches");
    thread::sleep(IDLE_TIME);
    let (wake_ups, memory) = (
        sum("status", "ctxt_switches") - before,
        sum("smaps_rollup", "Private_"),
    );
    println!(
        "idle stand-in with its health check: {memory} kB private, {wake_ups} wake-ups in {IDLE_TIME:?}"
    );
}
