//! Latency and memory of an agent in a large Kubernetes cluster: `cargo bench -p blackbox --bench kubernetes`.
//!
//! One agent announces 10,000 pods on 100 nodes. Then 100 changes a second follow for 30 s: half of them make a pod
//! unready, a quarter delete a pod, and a quarter create one. Every 5 s all watches are cut in the middle of an event.
//! Once the watch history is dropped, too, so that the agent lists everything again. The bench prints the latencies
//! from the API server's event to the agent's catalog, the longest of them, and the agent's memory.

#![cfg(target_os = "linux")]
#![expect(clippy::print_stdout, reason = "printing is what a bench is for")]

use std::{
    collections::BTreeMap,
    fs,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Agent, AgentBuilder, Cut, EventStream, KubeApi, KubePod, Lab, eventually};

const PODS: usize = 10_000;
const NODES: usize = 100;
const SERVICES: usize = 500;
const CHANGES: usize = 3_000;
const PACE: Duration = Duration::from_millis(10);
/// Changes between two cuts, and before the cut that also drops the watch history.
const CUT_EVERY: usize = 500;
const FORGOTTEN_AT: usize = 1_500;
const PATIENCE: Duration = Duration::from_secs(60);

/// Expected status of each changed pod, and time of the change. The agent has not reported these changes yet.
type Awaited = Mutex<BTreeMap<String, (&'static str, Instant)>>;

fn main() {
    let lab = Lab::alone(&["gate", "control"]);
    let api = KubeApi::start(lab.host(1), 8080);
    for number in 0..NODES {
        api.node(&format!("node-{number}"), &format!("10.30.1.{number}"));
    }
    for number in 0..SERVICES {
        let port = u16::try_from(number).expect("the number fits into a port");
        api.service(
            "default",
            &format!("s{number}"),
            10_000 + port,
            30_000 + port,
        );
    }
    (0..PODS).for_each(|number| api.pod(&pod(number)));

    let start = Instant::now();
    let agent = AgentBuilder::new(&lab, 0)
        .without("SIDECAR_SEEDS")
        .env("SIDECAR_DISCOVERY", "kubernetes_api")
        .env("K8S_KUBE_API_IP", &api.at.ip().to_string())
        .env("K8S_ANNOUNCE_ALL_NODES", "true")
        .env("SIDECAR_PROXY", "none")
        .env("SIDECAR_LOGGING_LEVEL", "warn")
        .start();
    eventually("all pods are alive", PATIENCE, || alive(&agent, PODS));
    println!(
        "{PODS} pods on {NODES} nodes are known after {:.1} s",
        start.elapsed().as_secs_f64()
    );
    println!("memory of the agent: {} MB", memory_mb(&agent, "VmRSS:"));

    let awaited = Awaited::default();
    let mut events = agent
        .host
        .events(agent.api_address(), "/api/v2/events?topics=changes", &[])
        .expect("the agent streams changes");
    let spent = agent.processor_time();
    let mut latencies = thread::scope(|scope| {
        let listener = scope.spawn(|| listen(&mut events, &awaited));
        change(&api, &awaited);
        listener.join().expect("every change arrives")
    });
    let spent = agent.processor_time() - spent;
    latencies.sort();
    let at = |share: f64| latencies[(latencies.len() as f64 * share) as usize].as_secs_f64() * 1e3;
    println!(
        "{CHANGES} changes, 100 a second: p50 {:.1} ms, p99 {:.1} ms, the last {:.1} ms after the API server",
        at(0.5),
        at(0.99),
        latencies.last().expect("there were some").as_secs_f64() * 1e3
    );
    println!(
        "processor time of the agent for them: {:.1} s",
        spent.as_secs_f64()
    );
    // Half of the changes made a pod unready, a quarter deleted one, and a quarter created one.
    eventually("the catalog is complete", PATIENCE, || {
        alive(&agent, PODS - CHANGES / 2)
    });
    println!(
        "memory of the agent: {} MB, at most {} MB",
        memory_mb(&agent, "VmRSS:"),
        memory_mb(&agent, "VmHWM:")
    );
}

fn pod(number: usize) -> KubePod {
    let (node, service) = (number % NODES, number % SERVICES);
    KubePod::new(
        &format!("pod-{number}"),
        &format!("node-{node}"),
        &format!("s{service}"),
    )
}

/// Changes each pod at most once, at a constant rate.
fn change(api: &KubeApi, awaited: &Awaited) {
    let start = Instant::now();
    for number in 0..CHANGES {
        let due = PACE * u32::try_from(number).expect("it is small");
        thread::sleep(due.saturating_sub(start.elapsed()));
        let mut changed = pod(if number % 4 == 3 {
            PODS + number
        } else {
            number
        });
        let status = match number % 4 {
            0 | 1 => "Unhealthy",
            2 => "Tombstone",
            _ => "Alive",
        };
        let expected = (status, Instant::now());
        awaited
            .lock()
            .expect("the lock is not poisoned")
            .insert(changed.uid(), expected);
        match status {
            "Tombstone" => api.delete(&changed),
            status => {
                changed.is_ready = status == "Alive";
                api.pod(&changed);
            }
        }
        if number == FORGOTTEN_AT {
            api.forget();
        } else if number % CUT_EVERY == CUT_EVERY - 1 {
            api.cut(Cut::InTheMiddle);
        }
    }
}

/// Latency of each change until its event arrives.
fn listen(events: &mut EventStream, awaited: &Awaited) -> Vec<Duration> {
    let mut latencies = Vec::new();
    while latencies.len() < CHANGES {
        let event = events.next(PATIENCE);
        if event.name != "change" {
            continue;
        }
        let instance = &event.json()["instance"];
        let mut awaited = awaited.lock().expect("the lock is not poisoned");
        let id = instance["id"].as_str().unwrap_or_default();
        if let Some((status, at)) = awaited.get(id)
            && instance["status"] == *status
        {
            latencies.push(at.elapsed());
            awaited.remove(id);
        }
    }
    latencies
}

fn alive(agent: &Agent, wanted: usize) -> Result<(), String> {
    let metrics = agent.metrics("sidecar_checks")?;
    let alive = metrics.get("sidecar_checks{kind=\"Kubernetes\",status=\"Alive\"}");
    if alive.copied().unwrap_or(0.0) == wanted as f64 {
        return Ok(());
    }
    Err(format!("{metrics:?}"))
}

fn memory_mb(agent: &Agent, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", agent.pid())).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let number = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    number.expect("a number of KiB") / 1024
}
