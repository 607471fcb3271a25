//! The cost of agents that have nothing to do. The programs run at the same time, each on hosts of its own.

use std::{net::Ipv4Addr, path::Path, thread, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Lab, PROXY_IP, Responder, WAIT_TIMEOUT, builds, eventually,
    haproxy_target, usage,
};
use serde_json::{Value, json};

use super::{rounds::scaled, table::Table};

const HOSTS: usize = 10;
const SERVICES: u16 = 10;
const CHECK_PORT: u16 = 9000;
const FIRST_SERVICE_PORT: u16 = 10_000;
/// Time in which the gossip about the start of a cluster ends.
const QUIET_TIME: Duration = Duration::from_secs(30);
const MEASURED_SECONDS: usize = 60;

const STREAMS: usize = 1000;
/// Time in which an agent releases the buffers of new connections.
const RELEASE_TIME: Duration = Duration::from_secs(5);
/// Number of new agents for the figures of a single host.
const ROUNDS: usize = 3;

/// Each service has an HTTP check that passes, and announces a port that refuses other hosts.
pub(super) fn cluster() {
    let mut table = Table::of_builds();
    measure_clusters(&mut table);
    for _ in 0..scaled(ROUNDS) {
        let lab = lab_with(1);
        for (build, agent) in single_agents(&lab).iter().enumerate() {
            let proxy = agent.host.processes("proxy-worker")[0].cast_unsigned();
            let peak = mebibytes(proxy, "VmHWM");
            table.add("peak of a proxy with one service, MiB", build, peak);
        }
    }
    let seconds = scaled(MEASURED_SECONDS);
    table.print(&format!(
        "An agent among {HOSTS} idle hosts with {SERVICES} services each, over {seconds} s:"
    ));
}

pub(super) fn event_streams() {
    let mut table = Table::of_builds();
    for _ in 0..scaled(ROUNDS) {
        let lab = lab_with(1);
        let agents = single_agents(&lab);
        let mut streams = Vec::new();
        for (build, agent) in agents.iter().enumerate() {
            table.add("without streams", build, mebibytes(agent.pid(), "VmRSS"));
            let open = |_| {
                agent
                    .host
                    .events(agent.api_address(), "/api/v2/events", &[])
            };
            let opened = agent.host.within(|| Vec::from_iter((0..STREAMS).map(open)));
            streams.extend(opened.into_iter().map(Result::unwrap));
        }
        thread::sleep(RELEASE_TIME);
        for (build, agent) in agents.iter().enumerate() {
            let figure = format!("with {STREAMS} event streams");
            table.add(&figure, build, mebibytes(agent.pid(), "VmRSS"));
        }
    }
    table.print("Resident memory of an agent in MiB:");
}

fn measure_clusters(table: &mut Table) {
    let lab = lab_with(HOSTS);
    let listen = |host| Responder::start(host, (Ipv4Addr::LOCALHOST, CHECK_PORT).into());
    let _servers = Vec::from_iter(lab.hosts().iter().map(listen));
    let builds = builds();
    // The hosts alternate between the programs, so that both clusters have the same age.
    let build_of = |host: usize| host % builds.len();
    let agents = Vec::from_iter((0..lab.hosts().len()).map(|host| {
        let build = build_of(host);
        start_member(&lab, host, build, &builds[build].1)
    }));
    thread::sleep(QUIET_TIME);
    let before = Vec::from_iter(agents.iter().map(Totals::of));
    let seconds = scaled(MEASURED_SECONDS);
    thread::sleep(Duration::from_secs(seconds as u64));
    let after = Vec::from_iter(agents.iter().map(Totals::of));
    for (host, agent) in agents.iter().enumerate() {
        let sent = (after[host].sent_bytes - before[host].sent_bytes) as f64;
        let spent = after[host].processor.saturating_sub(before[host].processor);
        let spent = spent.as_secs_f64() * 1e3;
        for (figure, value) in [
            ("bytes sent per second", sent / seconds as f64),
            ("CPU ms per minute", spent * 60.0 / seconds as f64),
            ("resident memory, MiB", mebibytes(agent.pid(), "VmRSS")),
            ("of which anonymous", mebibytes(agent.pid(), "RssAnon")),
        ] {
            table.add(figure, build_of(host), value);
        }
    }
}

/// Counters of an agent since its start.
struct Totals {
    sent_bytes: u64,
    processor: Duration,
}

impl Totals {
    fn of(agent: &Agent) -> Self {
        Self {
            sent_bytes: usage::sent_bytes(&agent.host),
            processor: usage::exact_cpu_time(agent.pid()),
        }
    }
}

/// A lab with this many hosts for each program.
fn lab_with(hosts: usize) -> Lab {
    let names = Vec::from_iter((0..hosts * builds().len()).map(|number| format!("h{number:02}")));
    Lab::exclusive(&Vec::from_iter(names.iter().map(String::as_str)))
}

fn start_member(lab: &Lab, host: usize, seed: usize, program: &Path) -> Agent {
    let agent = AgentBuilder::new(lab, host).program(program);
    let agent = agent.env("SIDECAR_SEEDS", &lab.host(seed).ip.to_string());
    let services = Vec::from_iter((0..SERVICES).map(checked_service));
    agent
        .env("SIDECAR_PROXY", "none")
        .services(&services)
        .start()
}

fn service(number: u16) -> Value {
    let name = format!("s{number}");
    haproxy_target(&name, "http", 20_000 + number, FIRST_SERVICE_PORT + number)
}

fn checked_service(number: u16) -> Value {
    let mut target = service(number);
    target["Check"] =
        json!({ "Type": "HttpGet", "Args": format!("http://127.0.0.1:{CHECK_PORT}/{number}") });
    target
}

/// Starts an agent of each program, alone in its cluster, with a proxy and one service.
fn single_agents(lab: &Lab) -> Vec<Agent> {
    Vec::from_iter(builds().iter().enumerate().map(|(host, (_, program))| {
        let agent = AgentBuilder::new(lab, host).program(program);
        let agent = agent.env_remove("SIDECAR_SEEDS").services(&[service(0)]);
        let agent = agent.start();
        eventually("the port is open", WAIT_TIMEOUT, || {
            let connected = agent.host.connect((PROXY_IP, FIRST_SERVICE_PORT).into());
            connected.map_err(|error| error.to_string())
        });
        agent
    }))
}

fn mebibytes(pid: u32, key: &str) -> f64 {
    usage::memory_kib(pid, key) as f64 / 1024.0
}
