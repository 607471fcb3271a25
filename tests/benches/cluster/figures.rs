//! The events, and their figures.

use std::{
    env,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Agent, AgentBuilder, Lab, builds, haproxy_target, usage};
use rustix::process::setpriority_process;
use serde_json::Value;

const SERVICES_PER_HOST: usize = 10;
const SERVICE_NAMES: usize = 200;
/// After this long, an event counts as not complete.
const EVENT_TIMEOUT: Duration = Duration::from_secs(120);
/// The agents pay for each answer, so the bench asks one of them at a time, and seldom.
const POLL: Duration = Duration::from_millis(500);
/// Time after completion in which the agents may still be busy.
const SETTLING: Duration = Duration::from_secs(15);
/// Time over which the CPU time at rest is measured.
const REST: Duration = Duration::from_secs(10);
/// Nice values. All hosts share this machine's cores, and the bench must still be able to watch and end them.
const AGENTS_NICE: i32 = 19;
const BENCH_NICE: i32 = -15;

pub(crate) fn run() {
    let hosts = env::var("CLUSTER_HOSTS").map_or(100, |hosts| hosts.parse().unwrap());
    let events = env::var("CLUSTER_EVENTS");
    let events = events.as_deref().unwrap_or("start,restart,partition");
    println!(
        "| hosts | event | build | complete after, s | CPU s | MB sent | false deaths | then CPU s a minute |\n\
         |--:|---|---|--:|--:|--:|--:|--:|"
    );
    let names = Vec::from_iter((1..=hosts).map(|number| format!("n{number}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    for (build, program) in builds() {
        let lab = Lab::exclusive(&names);
        let mut cluster = Cluster {
            lab: &lab,
            program: &program,
            join_line: env::var_os("CLUSTER_KEY").map(|_| join_line(&lab, &program)),
            agents: Vec::new(),
        };
        for event in events.split(',') {
            let figures = match event {
                "start" | "restart" => cluster.start_all(),
                "partition" => cluster.split_and_heal(),
                other => {
                    panic!("CLUSTER_EVENTS has {other:?}, expected start, restart or partition")
                }
            };
            println!("| {hosts} | {event} | {build} | {figures} |");
        }
    }
}

/// What all agents together have spent and logged.
#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    cpu_seconds: f64,
    bytes: u64,
    deaths: usize,
}

struct Cluster<'a> {
    lab: &'a Lab,
    program: &'a Path,
    /// It replaces the seed, and encrypts gossip.
    join_line: Option<String>,
    agents: Vec<Agent>,
}

impl<'a> Cluster<'a> {
    /// Kills the agents that run, and starts all with the files that they have left.
    fn start_all(&mut self) -> String {
        let before = Totals {
            cpu_seconds: 0.0,
            ..self.totals()
        };
        self.agents.clear();
        let builders = Vec::from_iter((0..self.lab.hosts().len()).map(|host| self.builder(host)));
        let started = Instant::now();
        setpriority_process(None, AGENTS_NICE).unwrap();
        let agents = builders.into_iter().map(AgentBuilder::launch).collect();
        setpriority_process(None, BENCH_NICE).unwrap();
        self.agents = agents;
        self.measure(before, started)
    }

    /// The figures begin when the network heals, by which time each half has declared the other dead.
    fn split_and_heal(&self) -> String {
        let hosts = self.agents.len();
        let apart = Vec::from_iter(hosts / 2..hosts);
        self.lab.partition(&apart);
        let side = |host| match apart.contains(&host) {
            true => apart.len(),
            false => hosts - apart.len(),
        };
        if !self.wait_for_instances(|host| side(host) * SERVICES_PER_HOST) {
            return "the halves never agreed | | | |".to_owned();
        }
        let (before, started) = (self.totals(), Instant::now());
        self.lab.partition(&[]);
        self.measure(before, started)
    }

    fn builder(&self, host: usize) -> AgentBuilder<'a> {
        let services = (0..SERVICES_PER_HOST).map(|place| {
            let number = (host * SERVICES_PER_HOST + place) % SERVICE_NAMES;
            let (port, service_port) = (8000 + place as u16, 10_000 + number as u16);
            haproxy_target(&format!("svc-{number}"), "http", port, service_port)
        });
        let builder = AgentBuilder::new(self.lab, host)
            .program(self.program)
            .env("SIDECAR_SEEDS", &self.lab.host(0).ip.to_string())
            .env("SIDECAR_PROXY", "none")
            .services(&Vec::from_iter(services));
        match &self.join_line {
            Some(line) => (builder
                .env_remove("SIDECAR_SEEDS")
                .env_remove("SIDECAR_CLUSTER_NAME"))
            .env("SIDECAR_JOIN", line),
            None => builder,
        }
    }

    /// Waits until the cluster is complete and has come to rest. Returns the cells of its row.
    fn measure(&self, before: Totals, started: Instant) -> String {
        let hosts = self.agents.len();
        let took = match self.wait_for_instances(|_| hosts * SERVICES_PER_HOST) {
            true => format!("{:.1}", started.elapsed().as_secs_f64()),
            false => format!("not after {}", started.elapsed().as_secs()),
        };
        let complete = self.totals();
        thread::sleep(SETTLING);
        let settled = self.cpu_seconds();
        thread::sleep(REST);
        let at_rest = (self.cpu_seconds() - settled) * 60.0 / REST.as_secs_f64();
        let end = self.totals();
        let hosts = hosts as f64;
        format!(
            "{took} | {:.2} | {:.2} | {} | {:.2}",
            (complete.cpu_seconds - before.cpu_seconds) / hosts,
            (end.bytes - before.bytes) as f64 / 1e6 / hosts,
            end.deaths - before.deaths,
            at_rest / hosts,
        )
    }

    /// Waits until each host in turn lists as many live instances as `wanted` says. Returns whether all did in time.
    fn wait_for_instances(&self, wanted: impl Fn(usize) -> usize) -> bool {
        let deadline = Instant::now() + EVENT_TIMEOUT;
        self.agents.iter().enumerate().all(|(host, agent)| {
            while live_instances(agent) != Some(wanted(host)) {
                if Instant::now() > deadline {
                    return false;
                }
                thread::sleep(POLL);
            }
            true
        })
    }

    fn totals(&self) -> Totals {
        let mut totals = Totals {
            cpu_seconds: self.cpu_seconds(),
            ..Totals::default()
        };
        for agent in &self.agents {
            totals.bytes += usage::sent_bytes(&agent.host);
            totals.deaths += agent.count_log_lines("member is gone");
        }
        totals
    }

    fn cpu_seconds(&self) -> f64 {
        let spent = self.agents.iter().map(Agent::pid).map(usage::cpu_time);
        spent.sum::<Duration>().as_secs_f64()
    }
}

/// Creates a private cluster on the first host.
fn join_line(lab: &Lab, program: &Path) -> String {
    let host = lab.host(0);
    let state = lab.dir().join(format!("state-{}", host.name));
    let line = format!(
        "env SIDECAR_STATE_DIR={} SIDECAR_ADVERTISE_IP={} {} join-token --addr 127.0.0.1",
        state.display(),
        host.ip,
        program.display()
    );
    let output = host.output(&Vec::from_iter(line.split(' ')));
    output.trim().replace("SIDECAR_JOIN=", "")
}

fn live_instances(agent: &Agent) -> Option<usize> {
    let overview: Value = serde_json::from_str(&agent.api("/api/v2/overview").ok()?.body).ok()?;
    overview["instances"]["alive"].as_u64()?.try_into().ok()
}
