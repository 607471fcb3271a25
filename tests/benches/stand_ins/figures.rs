//! The project under test, and its figures.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Engine, Lab, PROXY_IP, ProjectDirectory, eventually, require};

use crate::{usage, wrk};

const ROUNDS: usize = 9;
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
    println!(
        "\n| mode | bridge-nf-call-iptables | stand-in / service port, requests per CPU s of the proxy |\n|---|---|---|"
    );
    // With it, the firewall sees packets between containers too. Engines before 27.3 always turn it on.
    for filter in [0, 1] {
        project.types(&format!(
            "sysctl net.bridge.bridge-nf-call-iptables={filter}"
        ));
        for (mode, port) in BACKENDS {
            let rate = |address: &str| {
                let before = usage::processor(proxy);
                let report = engine.cli(&format!(
                    "exec bench-client-1 wrk -t1 -c64 -d2s --latency http://{address}/"
                ));
                assert!(
                    !report.contains("Non-2xx") && !report.contains("errors"),
                    "{report}"
                );
                wrk::parse(&report).unwrap().requests
                    / (usage::processor(proxy) - before).as_secs_f64()
            };
            let mut ratios = [(); ROUNDS]
                .map(|()| rate(&format!("{mode}:80")) / rate(&format!("{PROXY_IP}:{port}")));
            ratios.sort_by(f64::total_cmp);
            println!(
                "| {mode} | {filter} | {:.2} ({:.2}–{:.2}) |",
                ratios[ROUNDS / 2],
                ratios[0],
                ratios[ROUNDS - 1]
            );
        }
    }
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

/// Prints the figures of all processes in a container.
fn idle(container: &str) {
    let sum = |file: &str, keys: &str| -> u64 {
        let processes = fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .map(|entry| entry.path());
        let read =
            |process: &Path, file: &str| fs::read_to_string(process.join(file)).unwrap_or_default();
        let own = processes.filter(|process| read(process, "cgroup").contains(container));
        let text = String::from_iter(own.map(|process| read(&process, file)));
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
