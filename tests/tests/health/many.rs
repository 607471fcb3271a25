//! Hundreds of concurrent checks: all complete, and memory stays constant.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use blackbox::{Agent, AgentBuilder, Lab, eventually, throughout};
use serde_json::json;

use crate::fixtures::check::ensure;

const CHECKS: usize = 200;
/// Twice the agent's limit for a response body.
const BODY_BYTES: usize = 128 * 1024;
const READY: Duration = Duration::from_secs(90);
/// Warm-up rounds, which fill pools, arenas and buffers.
const WARM_ROUNDS: usize = 4;
/// Rounds in which memory must not grow.
const ROUNDS: usize = 4;
/// Tolerated growth in KiB, for memory that the allocator keeps after some rounds. A leak of one body per check would
/// be 12,800 a round.
const NOISE_KIB: u64 = 6 * 1024;

/// Sends an oversized body on every connection, and counts them.
fn serve(listener: &TcpListener, responses: &AtomicUsize) {
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {BODY_BYTES}\r\n\r\n");
    let body = vec![b'x'; BODY_BYTES];
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { continue };
        let mut request = [0; 512];
        if stream.read(&mut request).is_ok() {
            // The agent closes the connection before the end of the body.
            let _ = stream.write_all(head.as_bytes());
            let _ = stream.write_all(&body);
            responses.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Resident memory of the agent in KiB.
fn memory(agent: &Agent) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", agent.pid())).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let number = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse().ok());
    number.expect("a number of KiB")
}

fn alive(agent: &Agent) -> Result<(), String> {
    let series = "sidecar_checks{kind=\"HttpGet\",status=\"Alive\"}";
    let alive = agent.metrics(series)?.remove(series).unwrap_or_default();
    ensure(alive == CHECKS as f64, alive)
}

#[test]
fn hundreds_of_checks_use_constant_memory() {
    let lab = Lab::new(&["one"]);
    let responses = Arc::new(AtomicUsize::new(0));
    let listener = lab.host(0).listen((Ipv4Addr::LOCALHOST, 8100).into());
    let counter = Arc::clone(&responses);
    thread::spawn(move || serve(&listener, &counter));
    let check = json!({ "Type": "HttpGet", "Args": "http://127.0.0.1:8100/" });
    let target = |number| json!({ "Service": { "Name": format!("s{number}") }, "Check": check });
    let targets: Vec<_> = (0..CHECKS).map(target).collect();
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_PROXY", "none")
        .services(&targets)
        .start();
    eventually("all are alive", READY, || alive(&agent));
    let rounds = |count: usize| {
        let wanted = responses.load(Ordering::Relaxed) + count * CHECKS;
        eventually("rounds of checks", READY, || {
            let done = responses.load(Ordering::Relaxed);
            ensure(done >= wanted, done)
        });
    };
    rounds(WARM_ROUNDS);
    let warm = memory(&agent);
    rounds(ROUNDS);
    let after = memory(&agent);
    assert!(after <= warm + NOISE_KIB, "from {warm} to {after} KiB");
    throughout("all are alive", Duration::from_secs(1), || alive(&agent));
}
