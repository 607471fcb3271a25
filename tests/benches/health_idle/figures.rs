//! Measurements and result tables.

use std::{
    net::Ipv4Addr,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Agent, AgentBuilder, Answer, Lab, Responder, eventually, usage};
use serde_json::{Value, json};

const COUNTS: [u16; 3] = [0, 200, 1000];
/// In the first seconds the checks are not spread over the interval yet, and caches and buffers fill.
const SETTLED: Duration = Duration::from_secs(10);
const MEASURED: Duration = Duration::from_secs(60);
const PATIENCE: Duration = Duration::from_secs(60);

#[expect(clippy::print_stdout, reason = "the table is what the bench is for")]
pub(crate) fn run() {
    let lab = Lab::alone(&["one"]);
    let service = Responder::start(lab.host(0), (Ipv4Addr::LOCALHOST, 8100).into());
    service.set("/health", Answer::ok("fine"));
    println!("| checks every 3 s | processor | per check | memory |");
    println!("|---|---|---|---|");
    for count in COUNTS {
        let mut agent = AgentBuilder::new(&lab, 0)
            .env("SIDECAR_PROXY", "none")
            .services(&targets(count))
            .start();
        eventually("all are alive", PATIENCE, || alive(&agent, count));
        thread::sleep(SETTLED);
        let (before, start) = (checks(&agent), Instant::now());
        let spent = usage::exact_processor(agent.pid());
        thread::sleep(MEASURED);
        let spent = usage::exact_processor(agent.pid()) - spent;
        let elapsed = start.elapsed();
        let checks = checks(&agent) - before;
        let share = spent.as_secs_f64() / elapsed.as_secs_f64() * 100.0;
        let each = if checks == 0.0 {
            "-".to_owned()
        } else {
            format!("{:.0} µs", spent.as_secs_f64() / checks * 1e6)
        };
        println!(
            "| {count} | {share:.2} % | {each} | {} KiB |",
            usage::resident_kib(agent.pid())
        );
        agent.kill();
    }
}

fn targets(count: u16) -> Vec<Value> {
    let target = |number: u16| {
        json!({
            "Service": {
                "Name": format!("s{number}"),
                "Ports": [{ "Type": "tcp", "Port": 10_000 + number }],
            },
            "Check": { "Type": "HttpGet", "Args": "http://127.0.0.1:8100/health" },
        })
    };
    (0..count).map(target).collect()
}

fn alive(agent: &Agent, count: u16) -> Result<(), String> {
    let metrics = agent.metrics("sidecar_checks")?;
    let alive = metrics.get("sidecar_checks{kind=\"HttpGet\",status=\"Alive\"}");
    if alive.copied().unwrap_or(0.0) == f64::from(count) {
        return Ok(());
    }
    Err(format!("{metrics:?}"))
}

/// Number of check results so far.
fn checks(agent: &Agent) -> f64 {
    let metrics = agent.metrics("sidecar_check_results_total");
    metrics.expect("the agent responds").values().sum()
}
