//! `sidecar wait`: when it returns, the data plane of every host has the routes, whatever it is. And `sidecar history`, which
//! every host can show for all.

use std::{net::Ipv4Addr, thread};

use blackbox::{
    API_PORT, Agent, AgentBuilder, Bootstrap, Envoy, Haproxy, Lab, MockResponse, Responder, Route,
};
use rustix::process::Signal;
use serde_json::json;

use crate::fixtures::{
    agent::{stop_for_restart, write_services},
    cluster::{PORT, checked_service, on_all, run, run_until, service},
};

/// HAProxy in runtime mode listens on these ports from the start.
const FIRST_PORT: u16 = 10_000;
/// Changes in the main test. Each is a new service, which is the most work for a data plane.
const ROUNDS: u16 = 5;

fn await_ready(agents: &[Agent], names: &[&str]) {
    on_all("all are ready", agents, |agent| {
        agent.expect_members(names)?;
        agent.expect_ready()
    });
}

#[test]
fn every_data_plane_routes_when_wait_returns() {
    let names = ["source", "kernel", "runtime", "classic", "envoy", "none"];
    let lab = Lab::new(&names);
    let _services = Responder::on_each(&lab, PORT);
    let (runtime, classic) = (Haproxy::new(&lab, "run"), Haproxy::new(&lab, "classic"));
    let _envoy = Envoy::start(&lab, 4, &Bootstrap::delta());
    let agent = |host| AgentBuilder::new(&lab, host);
    let agents = [
        agent(0),
        agent(1).kernel(),
        runtime.with_ports(agent(2), "10000-10019"),
        classic.driven_by(agent(3)),
        agent(4).env("SIDECAR_PROXY", "envoy"),
        agent(5).env("SIDECAR_PROXY", "none"),
    ];
    let agents = agents.map(AgentBuilder::start);
    await_ready(&agents, &names);
    let mut services = Vec::new();
    for port in FIRST_PORT..FIRST_PORT + ROUNDS {
        let mut entry = checked_service(&format!("web-{port}"), port);
        // The kernel leaves HTTP to the built-in proxy.
        entry["Service"]["ProxyMode"] = ["http", "tcp"][usize::from(port % 2)].into();
        services.push(entry);
        write_services(&lab, lab.host(0), &services);
        let line = format!("wait web-{port} --version 1.2.3 --timeout 30s");
        let wait = run(lab.host(1), &line).assert_prints(0, &[]);
        for host in &lab.hosts()[..5] {
            assert_eq!(host.route(port), Route::Answer("source".into()), "{host:?}");
            let confirmation = format!("{} after", host.name);
            assert!(wait.stdout.contains(&confirmation), "{wait:?}");
        }
    }
    // And back: no host routes to a drained instance once the command returns.
    for port in [FIRST_PORT, FIRST_PORT + 1] {
        run(lab.host(0), &format!("drain web-{port}")).assert_prints(0, &[]);
        let line = format!("wait web-{port} --gone --timeout 30s");
        run(lab.host(2), &line).assert_prints(0, &[]);
        for host in &lab.hosts()[..5] {
            let route = host.route(port);
            assert!(!matches!(route, Route::Answer(_)), "{host:?} routes {port}");
        }
    }
}

#[test]
fn data_plane_does_not_confirm_omitted_routes() {
    let names = ["source", "classic", "envoy"];
    let lab = Lab::new(&names);
    let _services = Responder::on_each(&lab, PORT);
    let classic = Haproxy::new(&lab, "classic");
    let _envoy = Envoy::start(&lab, 2, &Bootstrap::delta());
    let agent = |host| AgentBuilder::new(&lab, host);
    let envoy = agent(2).env("SIDECAR_PROXY", "envoy");
    let agents = [agent(0), classic.driven_by(agent(1)), envoy].map(AgentBuilder::start);
    await_ready(&agents, &names);
    let host = lab.host(0);

    // The built-in proxy relays UDP beside HAProxy and Envoy. Other programs have its port.
    let udp = (Ipv4Addr::UNSPECIFIED, FIRST_PORT + 10);
    let other_programs = [1, 2].map(|host| lab.host(host).bind_udp(udp.into()));
    let mut syslog = service("syslog", udp.1);
    syslog["Service"]["Ports"][0]["Type"] = "udp".into();
    write_services(&lab, lab.host(0), &[syslog, service("web", FIRST_PORT)]);
    let unconfirmed = "not confirmed to be routed by classic, envoy\n";
    run(host, "wait syslog --timeout 5s").assert_prints(7, &[unconfirmed]);
    drop(other_programs);
    run(host, "wait syslog --timeout 30s").assert_prints(0, &["classic after"]);

    // In classic mode, all instances of a service need the same ports.
    run(host, "wait web --timeout 30s").assert_prints(0, &["classic after"]);
    let mut newer = service("web", FIRST_PORT);
    newer["Service"]["Image"] = "web:2.0".into();
    let port = json!({ "Type": "tcp", "Port": PORT, "ServicePort": FIRST_PORT + 1 });
    newer["Service"]["Ports"].as_array_mut().unwrap().push(port);
    write_services(&lab, lab.host(2), &[newer]);
    let unconfirmed = "not confirmed to be routed by classic\n";
    run(host, "wait web --version 2.0 --timeout 5s").assert_prints(7, &[unconfirmed]);
}

#[test]
fn wait_and_history_show_failures_of_other_hosts() {
    let lab = Lab::new(&["alpha", "beta", "gamma"]);
    let services = Responder::on_each(&lab, PORT);
    let web = [checked_service("web", FIRST_PORT)];
    let mut agents = [0, 1, 2].map(|host| AgentBuilder::new(&lab, host).services(&web).start());
    let host = lab.host(0);
    run(host, "wait web --count 3 --timeout 30s").assert_prints(0, &[]);
    for (line, code, part) in [
        ("wait web --count 4 --timeout 1s", 1, "fewer than 4"),
        ("wait wbe --gone", 1, "no such instance"),
        ("wait web --gone --timeout 1s", 6, "not gone"),
    ] {
        run(host, line).assert_prints(code, &[part]);
    }

    // The check of another host fails; its latest output is there all the same.
    for output in ["no database", "wrong password"] {
        let mut failure = MockResponse::ok(output);
        failure.status = 503;
        services[1].set("/health", failure);
        run_until(host, "wait web --count 3 --timeout 1s", 6, &[output]);
    }

    agents[2].signal(Signal::STOP);
    run(host, "wait web --timeout 1s").assert_prints(7, &["not confirmed to be routed by gamma"]);
    agents[2].kill();
    on_all("gamma is dead", &agents[..2], |agent| {
        agent.expect_members(&["alpha", "beta"])
    });

    // The history outlives the host that died and the restart of the one that is asked.
    let events = ["host died", "Alive → Unhealthy", "no database", "1.2.3"];
    run_until(host, "history web", 0, &events);
    run_until(lab.host(1), "history web", 0, &events);
    stop_for_restart(&mut agents[0]);
    agents[1].kill();
    agents[0].restart();
    run_until(host, "history web", 0, &events[..2]);
}

#[test]
fn wait_may_begin_before_the_agent_listens() {
    let lab = Lab::new(&["solo"]);
    let agent = AgentBuilder::new(&lab, 0).services(&[service("web", FIRST_PORT)]);
    thread::scope(|scope| {
        // This listener shows that the command has made its first attempt.
        let listener = lab.host(0).listen((Ipv4Addr::LOCALHOST, API_PORT).into());
        let waiting = scope.spawn(|| run(lab.host(0), "wait web"));
        drop((listener.accept().unwrap(), listener));
        let _agent = agent.start();
        waiting
            .join()
            .unwrap()
            .assert_prints(0, &["routed by solo"]);
    });
}
