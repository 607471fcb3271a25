//! The built-in proxy survives the end of its agent, observed by clients of that host.

use std::{fs, time::Duration};

use blackbox::{Agent, AgentBuilder, Lab, Responder, Route, echo, sidecar, throughout, under_load};
use rustix::process::Signal;

use crate::fixtures::{
    agent::{cli, cli_ok, stop},
    check::*,
    plane::*,
};

const WEB: u16 = 9700;
const ECHO: u16 = 9701;
/// Downtime of an agent.
const AWAY: Duration = Duration::from_secs(2);

/// Starts a web service, an echo service and an agent.
fn start(lab: &Lab) -> (Responder, Agent) {
    let web = respond(lab.host(0), 8300, "web");
    echo(lab.host(0), any(8301));
    let services = [
        target("web", "http", 8300, WEB),
        target("echo", "tcp", 8301, ECHO),
    ];
    let agent = AgentBuilder::new(lab, 0).services(&services).start();
    wait_serving(&agent);
    (web, agent)
}

fn wait_serving(agent: &Agent) {
    wait_served(&agent.host, WEB, "web");
    wait("the echo is routed", || connect_echo(&agent.host, ECHO));
    wait_ready(agent);
}

#[test]
fn agent_restart_fails_no_request_and_breaks_no_connection() {
    let lab = Lab::new(&["solo"]);
    let (host, (_web, mut agent)) = (lab.host(0), start(&lab));
    let stream = connect_echo(host, ECHO).unwrap();
    let worker = workers(host)[0];
    let name_in_top = fs::read_to_string(format!("/proc/{worker}/comm")).unwrap();
    assert_eq!(name_in_top, "sidecar\n");
    let requests = under_load(host, &[WEB], || {
        for signal in [Signal::KILL, Signal::USR1] {
            stop(&mut agent, signal);
            throughout("the proxy serves", AWAY, || serves(host, WEB, "web"));
            ping(&stream).unwrap();
            start_again(&mut agent);
            ping(&stream).unwrap();
        }
    });
    assert!(requests > 50, "only {requests} requests");
    assert_eq!(workers(host), [worker]);
    // The new agent has the counters of the proxy.
    assert!(metric(&agent, "sidecar_proxy_connections_total").unwrap() > 50.0);
}

#[test]
fn agent_with_a_frozen_proxy_is_unready_and_confirms_nothing() {
    let lab = Lab::new(&["solo"]);
    let (host, (_web, mut agent)) = (lab.host(0), start(&lab));
    let frozen = Frozen::new(workers(host)[0]);
    stop(&mut agent, Signal::USR1);
    agent.replace_program(&sidecar());
    agent.restart();
    let reason = "has not answered within";
    wait("the agent reports the proxy", || {
        let ready = agent.api("/ready").map_err(describe)?;
        equals(ready.status, 503).and_then(|()| contains(ready.body, reason))
    });
    let report = cli(host, "doctor").1;
    for part in ["is not ready", "it is waiting for proxy", reason] {
        contains(&report, part).unwrap();
    }
    let output = cli(host, "drain web --wait=1s").1;
    contains(output, "not confirmed within 1s by solo").unwrap();
    cli_ok(host, "undrain web");
    drop(frozen);
    wait_serving(&agent);
}

#[test]
fn replaced_proxy_ends_with_its_last_connection() {
    let lab = Lab::new(&["solo"]);
    let (host, (_web, mut agent)) = (lab.host(0), start(&lab));
    let (stream, old) = (connect_echo(host, ECHO).unwrap(), workers(host));
    agent.replace_program(&sidecar());
    under_load(host, &[WEB, WEB], || {
        stop(&mut agent, Signal::USR1);
        start_again(&mut agent);
        wait("a second proxy runs", || equals(workers(host).len(), 2));
        serves(host, WEB, "web").unwrap();
        ping(&stream).unwrap();
    });
    drop(stream);
    wait("the old proxy ends", || {
        let running = workers(host);
        ensure(running.len() == 1 && running != old, running)
    });
    serves(host, WEB, "web").unwrap();
}

#[test]
fn graceful_leave_ends_the_proxy() {
    let lab = Lab::new(&["solo"]);
    let (_web, mut agent) = start(&lab);
    stop(&mut agent, Signal::TERM);
    assert_eq!(agent.host.route(WEB), Route::Closed);
    wait("the proxy ends", || {
        equals(workers(&agent.host).first(), None)
    });
}

#[test]
fn killed_proxy_is_replaced() {
    let lab = Lab::new(&["solo"]);
    let (_web, agent) = start(&lab);
    send_signal(workers(&agent.host)[0], Signal::KILL);
    wait("the exit is logged", || {
        equals(agent.count_log_lines("the proxy process has exited"), 1)
    });
    wait_served(&agent.host, WEB, "web");
}

#[test]
fn agent_without_a_data_plane_ends_the_remaining_proxy() {
    let lab = Lab::new(&["solo"]);
    let (_web, mut agent) = start(&lab);
    agent.kill();
    serves(&agent.host, WEB, "web").unwrap();
    agent.set_env("SIDECAR_PROXY", "none");
    agent.restart();
    wait_closed(&agent.host, WEB);
    wait("the proxy ends", || {
        equals(workers(&agent.host).first(), None)
    });
}

#[test]
fn agent_serves_in_process_if_another_user_has_the_socket() {
    let lab = Lab::new(&["solo"]);
    let squatter = "import os, socket\n\
                    os.setuid(65534)\n\
                    listener = socket.socket(socket.AF_UNIX)\n\
                    listener.bind('\\0sidecar-proxy-7946')\n\
                    listener.listen()\n\
                    print('listening', flush=True)\n\
                    while True: listener.accept()\n";
    let squatter = lab.spawn(0, "squatter", &["python3", "-c", squatter]);
    wait("the socket is taken", || {
        contains(squatter.log(), "listening")
    });
    let (_web, agent) = start(&lab);
    assert_eq!(agent.count_log_lines("belongs to user 65534"), 1);
    assert!(workers(&agent.host).is_empty());
}
