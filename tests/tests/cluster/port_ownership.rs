//! Two services claim one service port. The rules have their cases in the crate `cluster`.

use std::time::Duration;

use blackbox::{Agent, AgentBuilder, Lab, Route, Status, eventually};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixtures::{
    agent::{cli_ok, get_json, output_of, stop, write_services},
    check::{ensure, serves, wait},
    cluster::{PORT, checked_service, on_all, run_until, service, throughout_slowly},
    docker::{DockerFixture, HTTP_CHECK},
    plane::{announce, contains, drain, respond, wait_ready, with},
};

const SERVICE_PORT: u16 = 10080;

/// The entry of `shop` in a version. Each version is another instance.
fn shop(version: u8) -> Value {
    let entry = service("shop", SERVICE_PORT);
    with(entry, "Image", format!("shop:{version}"))
}

fn wait_served(agents: &[Agent], body: &str) {
    on_all(&format!("{body} has the port"), agents, |agent| {
        serves(&agent.host, SERVICE_PORT, body)
    });
}

#[test]
fn owner_keeps_its_port_through_a_replacement_and_a_restart_of_all_agents() {
    let lab = Lab::new(&["alpha", "beta", "gamma"]);
    let _servers =
        [(0, "shop"), (1, "wiki")].map(|(host, body)| respond(lab.host(host), PORT, body));
    let mut agents = vec![AgentBuilder::new(&lab, 0).services(&[shop(1)]).start()];
    wait_served(&agents, "shop");
    let wiki = [service("wiki", SERVICE_PORT)];
    agents.push(AgentBuilder::new(&lab, 1).services(&wiki).start());
    run_until(lab.host(0), "explain wiki", 1, &["belongs to shop"]);

    announce(&lab, &mut agents[0], &[]);
    run_until(
        lab.host(1),
        "explain wiki",
        1,
        &["kept for its previous owner"],
    );
    // This host has never seen the owner.
    agents.push(AgentBuilder::new(&lab, 2).start());
    wait_ready(&agents[2]);
    throughout_slowly("the port is closed", Duration::from_secs(2), || {
        let mut hosts = lab.hosts().iter();
        hosts.try_for_each(|host| host.expect_route(SERVICE_PORT, &Route::Closed))
    });
    announce(&lab, &mut agents[0], &[shop(2)]);
    wait_served(&agents, "shop");

    for agent in &mut agents {
        stop(agent, Signal::TERM);
    }
    // The rival returns first, and finds no owner.
    agents[1].restart();
    run_until(
        lab.host(1),
        "explain wiki",
        1,
        &["kept for its previous owner"],
    );
    agents[0].restart();
    agents[2].restart();
    wait_served(&agents, "shop");
}

#[test]
fn owner_on_a_dead_host_keeps_its_port_until_that_host_is_forgotten() {
    /// Longer than the reservation after an instance's end.
    const OVER_A_MINUTE: Duration = Duration::from_secs(63);
    let lab = Lab::new(&["alpha", "beta", "gamma"]);
    let _servers =
        [(0, "shop"), (1, "wiki")].map(|(host, body)| respond(lab.host(host), PORT, body));
    let mut agents = vec![AgentBuilder::new(&lab, 0).services(&[shop(1)]).start()];
    wait_served(&agents, "shop");
    let wiki = [service("wiki", SERVICE_PORT)];
    agents.push(AgentBuilder::new(&lab, 1).services(&wiki).start());
    agents.push(AgentBuilder::new(&lab, 2).start());
    wait_served(&agents, "shop");
    run_until(lab.host(0), "explain wiki", 1, &["belongs to shop"]);

    lab.set_link_up(0, false);
    on_all("status names the remedy", &agents[1..], |agent| {
        let status = output_of(&agent.host, &["status"]);
        let status = Vec::from_iter(status.split_whitespace()).join(" ");
        contains(&status, "kept for shop on the dead host alpha")?;
        contains(&status, "sidecar members --forget alpha")
    });
    throughout_slowly("the port is closed", OVER_A_MINUTE, || {
        let mut hosts = lab.hosts()[1..].iter();
        hosts.try_for_each(|host| host.expect_route(SERVICE_PORT, &Route::Closed))
    });
    cli_ok(lab.host(2), "members --forget alpha");
    wait_owner(&agents[1], "wiki");
    wait_served(&agents[1..], "wiki");
}

/// Time within which a port must pass on: far less than its reservation.
const AT_ONCE: Duration = Duration::from_secs(20);

/// Waits until `service` has the port on the host of this agent.
fn wait_owner(agent: &Agent, service: &str) {
    eventually(&format!("{service} has the port"), AT_ONCE, || {
        let routes = get_json(agent, "/api/v2/routes")?;
        ensure(routes["routes"][0]["service"] == service, routes)
    });
}

#[test]
fn renamed_static_service_keeps_its_port_from_a_waiting_rival() {
    let lab = Lab::new(&["alpha", "beta"]);
    let mut owner = AgentBuilder::new(&lab, 0).services(&[shop(1)]).start();
    wait_owner(&owner, "shop");
    let wiki = [service("wiki", SERVICE_PORT)];
    let rival = AgentBuilder::new(&lab, 1).services(&wiki).start();
    run_until(lab.host(0), "explain wiki", 1, &["belongs to shop"]);
    announce(&lab, &mut owner, &[service("store", SERVICE_PORT)]);
    wait_owner(&rival, "store");

    for (signal, name) in [(Signal::USR1, "market"), (Signal::TERM, "bazaar")] {
        stop(&mut owner, signal);
        write_services(&lab, lab.host(0), &[service(name, SERVICE_PORT)]);
        owner.restart();
        wait_owner(&rival, name);
    }
}

#[test]
fn container_with_the_same_name_or_compose_service_takes_the_port_at_once() {
    let docker = DockerFixture::alone();
    let run = |container: &str, service: &str, options: &str| {
        let labels = format!("-l ServiceName={service} -l ServicePort_80=9500 {HTTP_CHECK}");
        docker
            .daemon
            .run(container, &format!("-P {labels} {options}"));
    };
    let compose = "-l com.docker.compose.project=shop -l com.docker.compose.service=web \
                   -l com.docker.compose.container-number=1";
    run("web", "first", "");
    wait_owner(docker.agent(), "first");
    docker.daemon.cli("rename web old");
    run("web", "second", compose);
    docker.daemon.cli("rm --force old");
    wait_owner(docker.agent(), "second");

    docker.daemon.cli("rm --force web");
    run("shop-web-2", "third", compose);
    wait_owner(docker.agent(), "third");

    docker.daemon.cli("rm --force shop-web-2");
    run("same-image", "fourth", "");
    run_until(
        &docker.agent().host,
        "explain fourth",
        1,
        &["kept for its previous owner"],
    );
}

#[test]
fn claim_that_was_never_healthy_is_reported_and_takes_nothing() {
    let lab = Lab::new(&["alpha", "beta"]);
    let _server = respond(lab.host(0), PORT, "shop");
    let mut agents = [
        AgentBuilder::new(&lab, 0).services(&[shop(1)]).start(),
        AgentBuilder::new(&lab, 1).start(),
    ];
    wait_served(&agents, "shop");
    let mistakes = [
        checked_service("test", SERVICE_PORT),
        with(checked_service("shop", 10099), "ProxyMode", "tcp"),
    ];
    announce(&lab, &mut agents[1], &mistakes);
    let warnings = ["belongs to shop", "its ProxyMode is tcp"];
    run_until(lab.host(0), "doctor", 0, &warnings);
    run_until(lab.host(0), "explain shop", 0, &warnings);
    run_until(lab.host(0), "explain test", 1, &warnings[..1]);

    drain(&agents[0], "shop");
    announce(&lab, &mut agents[0], &[]);
    on_all("the port is free", &agents, |agent| {
        agent.host.expect_route(SERVICE_PORT, &Route::Closed)
    });
    announce(&lab, &mut agents[0], &[shop(2)]);
    wait_served(&agents, "shop");
}

#[test]
fn older_worker_that_listens_nowhere_leaves_the_port_to_the_service_that_answers() {
    let docker = DockerFixture::alone();
    let labels = format!("-l ServicePort_80=9500 {HTTP_CHECK}");
    let worker = format!("-l ServiceName=worker {labels}");
    docker
        .daemon
        .run_script("worker", &worker, "busybox sleep 999");
    wait("the worker has failed its check", || {
        docker.check_listed("worker", &[Status::Unhealthy])
    });
    docker
        .daemon
        .run("web", &format!("-P -l ServiceName=web {labels}"));
    docker.await_served(9500);
}
