//! The rounds of the measurement.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Agent, AgentBuilder, Host, Lab, Responder, Route, eventually, sidecar};
use serde_json::{Value, json};

const HOSTS: usize = 30;
const ROUNDS: u16 = 30;
const FIRST_PORT: u16 = 9800;
const REAL_PORT: u16 = 8300;
const PAUSE: Duration = Duration::from_millis(5);
const JOINED: Duration = Duration::from_secs(60);

fn service(number: u16) -> Value {
    json!({
        "Service": {
            "Name": format!("service-{number}"),
            "Ports": [{ "Type": "tcp", "Port": REAL_PORT, "ServicePort": FIRST_PORT + number }],
        },
        "Check": { "Type": "HttpGet", "Args": format!("http://127.0.0.1:{REAL_PORT}/") },
    })
}

/// Returns the time at which a client on the host gets the first answer of the service.
fn first_answer(host: &Arc<Host>, port: u16) -> Instant {
    while !matches!(host.route(port), Route::Answer(_)) {
        thread::sleep(PAUSE);
    }
    Instant::now()
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

#[expect(clippy::print_stdout, reason = "a bench prints its figures")]
pub(super) fn run() {
    let names: Vec<String> = (1..=HOSTS).map(|number| format!("h{number:02}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let lab = Lab::new(&names);
    let _service = Responder::start(lab.host(0), ([0, 0, 0, 0], REAL_PORT).into());
    let agents: Vec<Agent> = (0..HOSTS)
        .map(|host| AgentBuilder::new(&lab, host).start())
        .collect();
    eventually("all hosts are members", JOINED, || {
        agents.iter().try_for_each(|agent| {
            agent.expect_members(&names)?;
            agent.expect_ready()
        })
    });
    let program = sidecar().display().to_string();
    let mut times = Vec::new();
    let mut spread = Vec::new();
    for round in 0..ROUNDS {
        let services: Vec<Value> = (0..=round).map(service).collect();
        let name = format!("service-{round}");
        let command = [&program, "wait", &name, "--addr=127.0.0.1", "--timeout=30s"];
        let (waited, reached, begun) = thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                let output = lab.host(1).run(&command);
                assert!(output.status.success(), "{output:?}");
                Instant::now()
            });
            let clients = lab.hosts().iter();
            let clients: Vec<_> = clients
                .map(|host| scope.spawn(move || first_answer(host, FIRST_PORT + round)))
                .collect();
            // The clients and the command are there first.
            thread::sleep(Duration::from_millis(300));
            let begun = Instant::now();
            lab.write("static-h01.json", &Value::from(services).to_string());
            let reached = clients.into_iter();
            let reached = reached.map(|client| client.join().expect("a client does not panic"));
            let reached = reached.max().expect("there are clients");
            (waiting.join().expect("the command ends"), reached, begun)
        });
        times.push(millis(waited.saturating_duration_since(reached)));
        spread.push(millis(reached - begun));
    }
    times.sort_by(f64::total_cmp);
    spread.sort_by(f64::total_cmp);
    let middle = times.len() / 2;
    println!(
        "{HOSTS} hosts, {ROUNDS} rounds: wait returns {:.1} ms (median), at most {:.1} ms after the last host routes; \
         that takes {:.0} ms (median) after the change of the file",
        times[middle],
        times.last().expect("there are rounds"),
        spread[middle],
    );
}
