use std::{
    net::{Ipv4Addr, SocketAddr},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use blackbox::{API_PORT, Host, Lab, require, sidecar};

const ROUNDS: usize = 20;
const SERF_PORT: u16 = 7373;
const POLL: Duration = Duration::from_micros(200);

/// Starts a program on a host, kills it when it `responds`, and returns the time until then.
fn time_to_response(host: &Host, mut command: Command, responds: impl Fn() -> bool) -> Duration {
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let started = Instant::now();
    let mut child = host.within(|| command.spawn()).expect("it can be started");
    while !responds() {
        thread::sleep(POLL);
    }
    let took = started.elapsed();
    child.kill().and_then(|()| child.wait()).expect("it runs");
    took
}

#[expect(clippy::print_stdout, reason = "the figures are what a bench is for")]
fn report(program: &str, mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    let median = times[times.len() / 2];
    println!(
        "{program}: median {median:.1?}, longest {:.1?}",
        times[times.len() - 1]
    );
    median
}

#[expect(clippy::print_stdout, reason = "the figures are what a bench is for")]
pub(crate) fn run() {
    let names: Vec<String> = (0..ROUNDS).map(|number| format!("host-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let lab = Lab::alone(&names);
    let program = sidecar();
    let (mut ours, mut serfs) = (Vec::new(), Vec::new());
    for host in lab.hosts() {
        let api = SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT));
        let mut agent = Command::new(&program);
        agent
            .env("SIDECAR_STATE_DIR", "")
            .env("SIDECAR_DISCOVERY", "static");
        ours.push(time_to_response(host, agent, || {
            host.get(api, "/health")
                .is_ok_and(|response| response.status == 200)
        }));
        let commands = SocketAddr::from((Ipv4Addr::LOCALHOST, SERF_PORT));
        let mut serf = Command::new(require("serf"));
        serf.args(["agent", "-bind", &format!("{}:7950", host.ip)]);
        serfs.push(time_to_response(host, serf, || {
            host.connect(commands).is_ok()
        }));
    }
    let (ours, serfs) = (report("sidecar", ours), report("serf", serfs));
    println!("ratio {:.2}", ours.as_secs_f64() / serfs.as_secs_f64());
}
