//! The drain of a whole host around a reboot, and one that its operator has forgotten.

use std::{io::Write as _, net::TcpStream, thread};

use blackbox::{AgentBuilder, Lab, PROXY_IP, Responder, Status};
use rustix::process::Signal;

use super::Shell;
use crate::fixtures::{
    agent::{stop_for_restart, write_services},
    check::{WAIT_TIMEOUT, ensure, serves, wait},
    cluster::{PORT, expect_endpoints, on_all, run, run_until, service},
    docker::DockerFixture,
};

const DRAINED: &str = "this host is drained";

#[test]
fn host_stays_drained_through_a_reboot_until_the_remedy_is_typed() {
    let lab = Lab::new(&["a", "b"]);
    let _services = Responder::on_each(&lab, PORT);
    let (web, db) = (service("web", 9500), service("db", 9501));
    let mut agents = [
        AgentBuilder::new(&lab, 0)
            .services(&[web.clone(), db.clone()])
            .start(),
        AgentBuilder::new(&lab, 1)
            .services(std::slice::from_ref(&web))
            .start(),
    ];
    on_all("both instances are routed", &agents, |agent| {
        expect_endpoints(agent, "web", &["a", "b"])
    });
    let (host, shell) = (lab.host(0), Shell::new(&lab, 0));
    // These requests leave idle connections in the pool of the other host's proxy.
    wait("the other host calls this one", || {
        serves(lab.host(1), 9501, "a")
    });

    run(host, "drain --host").assert_fails(1, &["a is not drained", "instance of db;", "--force"]);
    run(host, "drain --host b").assert_fails(1, &["must go to b", "sidecar drain --host --addr"]);
    agents[1]
        .expect_instances("db", &[("a", Status::Alive)])
        .unwrap();
    let outcome = [
        "of db has no open connection",
        "confirmed by a, b",
        "without a healthy instance: db",
        "even after a reboot",
    ];
    run(host, "drain --host --force").assert_prints(0, &outcome);
    expect_endpoints(&agents[1], "web", &["b"]).unwrap();
    // The second host now has the last instance.
    run(lab.host(1), "drain --host").assert_fails(1, &["instance of web;"]);
    run(host, "undrain web").assert_prints(0, &["is Draining", "sidecar undrain --host"]);

    stop_for_restart(&mut agents[0]);
    write_services(&lab, lab.host(0), &[web, db, service("later", 9502)]);
    agents[0].restart();
    wait("a later instance is drained, too", || {
        agents[1].expect_instances("later", &[("a", Status::Draining)])
    });
    assert_eq!(
        shell.remedy("explain later", DRAINED),
        "sidecar undrain --host"
    );
    shell.corrects("doctor", DRAINED);
    expect_endpoints(&agents[1], "web", &["a", "b"]).unwrap();

    agents[1].signal(Signal::STOP);
    let silent = run(host, "drain --host --force --wait=1s");
    agents[1].signal(Signal::CONT);
    silent.assert_prints(5, &["not confirmed within 1s by b"]);
}

#[test]
fn drain_of_the_only_host_with_one_of_the_ports_is_refused() {
    let lab = Lab::new(&["a", "b"]);
    let mut with_admin_port = service("web", 9500);
    let ports = with_admin_port["Service"]["Ports"].as_array_mut().unwrap();
    ports.push(serde_json::json!({"Type": "tcp", "Port": PORT + 1, "ServicePort": 9510}));
    let agents = [(0, with_admin_port), (1, service("web", 9500))]
        .map(|(host, web)| AgentBuilder::new(&lab, host).services(&[web]).start());
    let both = [("a", Status::Alive), ("b", Status::Alive)];
    on_all("both instances are known", &agents, |agent| {
        agent.expect_instances("web", &both)
    });
    run(lab.host(0), "drain --host").assert_fails(1, &["instance of web;", "same ServicePorts"]);
    run(lab.host(1), "drain --host").assert_prints(0, &["b is drained"]);
}

/// Sends the beginning of a request, which keeps the connection to the instance open.
fn begin_request(docker: &DockerFixture, host: usize, port: u16) -> TcpStream {
    let mut connection = docker
        .lab
        .host(host)
        .connect((PROXY_IP, port).into())
        .unwrap();
    connection.write_all(b"GET / HTTP/1.0\r\n").unwrap();
    connection
}

#[test]
fn drain_of_a_host_waits_for_the_requests_in_its_containers() {
    let docker = DockerFixture::with_consumer();
    let (host, labels) = (
        docker.lab.host(0),
        "-l ProxyMode=tcp -l HealthCheck=AlwaysSuccessful",
    );
    docker.daemon.run(
        "public",
        &format!("-P {labels} -l ServiceName=public -l ServicePort_80=9500"),
    );
    docker.daemon.run(
        "private",
        &format!("{labels} -l ServiceName=private -l ServicePort_80=9501"),
    );
    docker.await_served(9500);
    wait("the private port is served", || {
        serves(host, 9501, crate::fixtures::docker::PAGE)
    });
    let requests = [
        begin_request(&docker, 1, 9500),
        begin_request(&docker, 0, 9501),
    ];
    // A later request has passed each proxy, so the earlier one has its connection.
    docker.await_served(9500);
    serves(host, 9501, crate::fixtures::docker::PAGE).unwrap();

    let public = format!(
        "of public still has 1 open connection after 1s, from {}",
        docker.lab.host(1).ip
    );
    let parts = [&*public, "of private still has 1 open connection"];
    run_until(host, "drain --host --force --wait=1s", 6, &parts);
    thread::scope(|scope| {
        let draining = scope.spawn(|| run(host, "drain --host --force --wait=2m"));
        run_until(host, "drain --host --force --wait=1s", 6, &parts);
        assert!(!draining.is_finished());
        drop(requests);
        blackbox::eventually("the command ends", WAIT_TIMEOUT, || {
            ensure(draining.is_finished(), "it waits")
        });
        let idle = [
            "of public has no open connection",
            "of private has no open connection",
        ];
        draining.join().unwrap().assert_prints(0, &idle);
    });
    run(host, "undrain --host")
        .assert_prints(0, &["of public is Alive", "confirmed by consumer, dock"]);
    docker.check_served(9500).unwrap();
}
