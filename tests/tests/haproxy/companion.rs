//! What an agent without a data plane knows of the companion on its own host.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    thread,
    time::Duration,
};

use blackbox::{
    API_PORT, Agent, AgentBuilder, Haproxy, Host, Lab, MockResponse, Process, Route, throughout,
};
use rustix::process::Signal;

use super::api::{companion, runtime};
use crate::fixtures::{
    agent::{cli, cli_ok, get_v2_json, stop_for_restart},
    check::*,
    plane::*,
    source::{assert_parts, has_parts},
    status::{await_reported_outage, status},
};

const INSTANCE: u16 = 8300;
const WEB: u16 = 10_000;
const OTHER: u16 = 10_001;
const FORGET: &str = "members --forget haproxy-api";
/// Longer than the time that a restarted agent gives its companion to connect.
const RECONNECT: Duration = Duration::from_secs(7);

/// Starts an agent with the services `web` and `other`, which share one server.
fn agent(lab: &Lab, host: usize) -> Agent {
    let services = [("web", WEB), ("other", OTHER)];
    let services = services.map(|(name, port)| target(name, "http", INSTANCE, port));
    let agent = AgentBuilder::new(lab, host).env("SIDECAR_SEEDS", "");
    let agent = agent.env("SIDECAR_PROXY", "none");
    agent.services(&services).start()
}

fn follow(lab: &Lab, haproxy: &Haproxy, agent: &Agent, more: &[&str]) -> Process {
    let arguments = [&["--follow", "127.0.0.1:7777"], more].concat();
    let process = companion(lab, &runtime(haproxy), &arguments);
    wait("the agent knows its companion", || {
        equals(
            get_v2_json(agent, "local")?["companion"]["connected"].as_bool(),
            Some(true),
        )
    });
    wait_served(lab.host(0), WEB, "web");
    process
}

#[test]
fn gone_companion_is_reported_across_restarts_until_it_is_forgotten() {
    let lab = Lab::new(&["solo"]);
    let (host, haproxy) = (lab.host(0), Haproxy::new(&lab, "run"));
    let _web = respond(host, INSTANCE, "web");
    let mut agent = agent(&lab, 0);
    let mut process = follow(&lab, &haproxy, &agent, &[]);
    let explanation = cli_ok(host, "explain web");
    assert_parts(&explanation, "HAProxy listens on 192.168.168.168:10000");
    assert!(
        !explanation.contains("SIDECAR_PROXY=builtin"),
        "{explanation}"
    );
    assert_parts(cli(host, FORGET).1, "the companion is running");

    process.kill();
    wait("the clients are still served", || {
        has_parts(cli(host, "status").1, "! the companion … no longer updated")
    });
    haproxy.kill();
    await_reported_outage(host, "web", WEB);
    stop_for_restart(&mut agent);
    agent.restart();
    await_reported_outage(host, "web", WEB);
    assert_parts(cli_ok(host, "status"), FORGET);
    for command in ["doctor", "explain web"] {
        let (is_success, output) = cli(host, command);
        assert!(!is_success && output.contains(FORGET), "{output}");
    }
    let failures = r#"sidecar_problems{part="haproxy",severity="failed"}"#;
    assert_eq!(metric(&agent, failures), Ok(1.0));
    // Deploys and orchestrators go on as before.
    cli_ok(host, "drain web --wait");
    cli_ok(host, "undrain web --wait");
    agent.expect_ready().unwrap();

    let mut process = follow(&lab, &haproxy, &agent, &[]);
    wait("a new companion ends the problem", || {
        status(host)?.check_quiet()
    });
    process.kill();
    haproxy.kill();
    await_reported_outage(host, "web", WEB);
    cli_ok(host, FORGET);
    wait("it is forgotten", || status(host)?.check_quiet());
    stop_for_restart(&mut agent);
    agent.restart();
    wait("the agent is ready", || agent.expect_ready());
    throughout("it stays forgotten", RECONNECT, || {
        status(host)?.check_quiet()
    });
}

#[test]
fn drain_waits_for_the_companion_and_its_calls_are_counted() {
    let lab = Lab::new(&["solo"]);
    let (host, haproxy) = (lab.host(0), Haproxy::new(&lab, "run"));
    let server = respond(host, INSTANCE, "web");
    let agent = agent(&lab, 0);
    cli_ok(host, "wait web");
    assert_parts(
        cli_ok(host, "explain web"),
        "calls are unknown … not counted",
    );

    let mut process = follow(&lab, &haproxy, &agent, &["--subscribe", "web"]);
    for _ in 0..10 {
        cli_ok(host, "drain web --wait");
        assert!(!matches!(host.route(WEB), Route::Answer(_)));
        cli_ok(host, "undrain web --wait");
        serves(host, WEB, "web").unwrap();
    }
    cli_ok(host, "wait other");
    assert_parts(
        cli_ok(host, "explain other"),
        "the companion does not serve",
    );
    wait("the calls are counted", || {
        serves(host, WEB, "web")?;
        has_parts(cli(host, "explain web").1, "callers in the last hour")
    });

    process.signal(Signal::STOP);
    assert_parts(
        cli(host, "drain web --wait=1s").1,
        "not confirmed within 1s by solo",
    );
    wait("the hang is reported", || {
        has_parts(cli(host, "status").1, "✗ the companion … hangs")
    });
    agent.expect_ready().unwrap();
    process.signal(Signal::CONT);
    cli_ok(host, "undrain web --wait");
    wait("the errors of the drains have ended", || {
        serves(host, WEB, "web")?;
        status(host)?.check_served()
    });

    server.set("/", MockResponse::status(500));
    await_reported_outage(host, "web", WEB);
}

/// Forwards the API's port from one host's loopback address to another's, like `ssh -L`.
fn forward_api(from: &Host, to: &Arc<Host>) {
    let api = SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT));
    let (listener, to) = (from.listen(api), to.clone());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = to.connect(api) else { return };
            let ends = [&client, &server].map(|end| end.try_clone().unwrap());
            for [mut source, mut sink] in [[server, client], ends] {
                source.set_read_timeout(None).unwrap();
                thread::spawn(move || io::copy(&mut source, &mut sink));
            }
        }
    });
}

#[test]
fn companion_of_another_host_never_counts() {
    let lab = Lab::new(&["gateway", "server"]);
    let (server, haproxy) = (lab.host(1), Haproxy::new(&lab, "run"));
    let _web = respond(server, INSTANCE, "web");
    let _agent = agent(&lab, 1);
    forward_api(lab.host(0), server);
    let mut process = companion(&lab, &runtime(&haproxy), &["--follow", "127.0.0.1:7777"]);
    wait_served(lab.host(0), WEB, "web");
    process.signal(Signal::STOP);
    cli_ok(server, "drain web --wait");
    cli_ok(server, "undrain web --wait");
    process.kill();
    throughout("nothing is reported", RECONNECT, || {
        status(server)?.check_quiet()
    });
}
