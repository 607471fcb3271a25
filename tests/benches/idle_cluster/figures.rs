//! The clusters, and their figures.

use std::{net::Ipv4Addr, path::Path, thread, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Lab, PROXY_IP, Responder, builds, eventually, haproxy_target, usage,
};
use serde_json::{Value, json};

const HOSTS: usize = 10;
const SERVICES: u16 = 10;
const CHECK_PORT: u16 = 9000;
const SETTLED: Duration = Duration::from_secs(30);
const MEASURED: Duration = Duration::from_secs(120);
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn run() {
    let builds = builds();
    let names = Vec::from_iter((0..builds.len() * (HOSTS + 1)).map(|number| format!("h{number}")));
    let lab = Lab::alone(&Vec::from_iter(names.iter().map(String::as_str)));
    let listen = |host| Responder::start(host, (Ipv4Addr::LOCALHOST, CHECK_PORT).into());
    let _servers = Vec::from_iter(lab.hosts().iter().map(listen));
    let (mut agents, mut peaks) = (Vec::new(), Vec::new());
    for (index, (_, program)) in builds.iter().enumerate() {
        let first = index * (HOSTS + 1);
        agents.extend((first..first + HOSTS).map(|host| (host, start(&lab, host, first, program))));
        peaks.push(proxy_peak_kib(&lab, first + HOSTS, program));
    }
    thread::sleep(SETTLED);
    let totals = || {
        let of_agent = |(host, agent): &(usize, Agent)| {
            let [_, sent] = usage::network_bytes(lab.host(*host));
            [
                sent as f64,
                usage::exact_processor(agent.pid()).as_secs_f64(),
            ]
        };
        Vec::from_iter(agents.iter().map(of_agent))
    };
    let before = totals();
    thread::sleep(MEASURED);
    let after = totals();
    println!(
        "| build | B/s sent | CPU s/min | resident MiB | of which anonymous | the proxy's peak, MiB |"
    );
    println!("|---|--:|--:|--:|--:|--:|");
    for (index, (name, _)) in builds.iter().enumerate() {
        let mean = |figure: &dyn Fn(usize) -> f64| {
            (index * HOSTS..(index + 1) * HOSTS)
                .map(figure)
                .sum::<f64>()
                / HOSTS as f64
        };
        let [sent, spent] = [0, 1]
            .map(|part| mean(&|at| after[at][part] - before[at][part]) / MEASURED.as_secs_f64());
        let [resident, anonymous] = ["VmRSS", "RssAnon"]
            .map(|key| mean(&|at| usage::memory_kib(agents[at].1.pid(), key) as f64) / 1024.0);
        let (per_minute, peak) = (spent * 60.0, peaks[index] as f64 / 1024.0);
        println!(
            "| {name} | {sent:.0} | {per_minute:.3} | {resident:.1} | {anonymous:.1} | {peak:.1} |"
        );
    }
}

fn start(lab: &Lab, host: usize, seed: usize, program: &Path) -> Agent {
    let agent = AgentBuilder::new(lab, host).program(program);
    let agent = agent.env("SIDECAR_SEEDS", &lab.host(seed).ip.to_string());
    let services = Vec::from_iter((0..SERVICES).map(service));
    agent
        .env("SIDECAR_PROXY", "none")
        .services(&services)
        .start()
}

fn service(number: u16) -> Value {
    let mut target = haproxy_target(
        &format!("s{number}"),
        "http",
        20_000 + number,
        10_000 + number,
    );
    target["Check"] =
        json!({ "Type": "HttpGet", "Args": format!("http://127.0.0.1:{CHECK_PORT}/{number}") });
    target
}

fn proxy_peak_kib(lab: &Lab, host: usize, program: &Path) -> u64 {
    let agent = AgentBuilder::new(lab, host).program(program);
    let _agent = agent
        .without("SIDECAR_SEEDS")
        .services(&[service(0)])
        .start();
    let host = lab.host(host);
    eventually("the port is open", PATIENCE, || {
        host.connect((PROXY_IP, 10_000).into())
            .map_err(|error| error.to_string())
    });
    usage::memory_kib(host.processes("proxy-worker")[0].cast_unsigned(), "VmHWM")
}
