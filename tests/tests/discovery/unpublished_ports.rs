//! Containers without published ports, as their own host reaches them: directly, from inside their network namespaces, or
//! not at all.

use std::{iter, net::TcpStream, time::Duration};

use blackbox::{Agent, DockerDaemon, Lab, Route, Status, eventually, throughout};
use serde_json::Value;

use crate::fixtures::{
    agent::output_of,
    check::{WAIT_TIMEOUT, ensure},
    docker::{DockerFixture, HTTP_CHECK, PAGE, program_beside_daemon},
    source::{eventually_by_command, has_parts, record},
};

/// Starts the service `name` with this service port and an HTTP check.
fn run(daemon: &DockerDaemon, name: &str, port: u16, options: &str) {
    let check = HTTP_CHECK.replace("9500", &port.to_string());
    daemon.run(
        name,
        &format!("-l ServiceName={name} -l ServicePort_80={port} {check} {options}"),
    );
}

/// Starts a daemon, prepares it, and starts an agent in its PID namespace by the command `wrapper`.
/// Other agents do not see the processes of containers.
pub(crate) fn with_visible_processes(
    wrapper: &str,
    prepare: fn(&Lab, &DockerDaemon),
) -> DockerFixture {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), PAGE);
    prepare(&lab, &daemon);
    let program = program_beside_daemon(&lab, wrapper);
    let agents = vec![daemon.agent(&lab, 0).program(&program).start()];
    DockerFixture {
        agents,
        daemon,
        lab,
    }
}

/// Private ports of the only instance of a service, as `IP:PORT/TYPE`.
fn private_ports(agent: &Agent, service: &str) -> Vec<String> {
    let record = record(agent, service);
    let ports = record["PrivatePorts"].as_array().into_iter().flatten();
    let describe = |port: &Value| format!("{}:{}/{}", port["IP"], port["Port"], port["Type"]);
    ports.map(|port| describe(port).replace('"', "")).collect()
}

/// Waits until the service is healthy at this address, and responds at its service port.
fn await_served(docker: &DockerFixture, service: &str, port: u16, ip: &str) {
    eventually(&format!("{service} is alive at {ip}"), WAIT_TIMEOUT, || {
        let ports = private_ports(docker.agent(), service).join(" ");
        ensure(ports.starts_with(&format!("{ip}:")), ports)?;
        docker.check_listed(service, &[Status::Alive])
    });
    docker.await_served(port);
}

/// Waits until `explain` prints the reason why the container is unreachable, and its service port
/// is closed.
fn await_explained(agent: &Agent, service: &str, port: u16, reason: &str) {
    eventually_by_command(&format!("{service} is explained"), || {
        let output = output_of(&agent.host, &["explain", service]);
        let unfolded = Vec::from_iter(output.split_whitespace()).join(" ");
        has_parts(&unfolded, "cannot connect to its unpublished port 80")?;
        has_parts(&unfolded, reason)?;
        ensure(!unfolded.contains("can never succeed"), output)?;
        agent.host.expect_route(port, &Route::Closed)
    });
    assert_eq!(private_ports(agent, service), [""; 0]);
}

/// Creates the network `lan` with the driver macvlan.
fn create_lan(lab: &Lab, daemon: &DockerDaemon) {
    let host = lab.host(0);
    host.output(&["ip", "link", "add", "lan0", "up", "type", "veth"]);
    daemon.cli("network create -d macvlan -o parent=lan0 --subnet 172.29.0.0/24 lan");
}

/// Adds (`-I`) or deletes (`-D`) a rule for the packets of the host to the default bridge.
fn firewall(docker: &DockerFixture, change: &str, target: &str) {
    let host = docker.lab.host(0);
    host.output(&["iptables", change, "OUTPUT", "-o", "docker0", "-j", target]);
}

#[test]
fn unpublished_port_follows_restarts_and_networks() {
    let docker = DockerFixture::alone();
    let daemon = &docker.daemon;
    run(daemon, "web", 9500, "--expose 80/udp");
    await_served(&docker, "web", 9500, "172.17.0.2");
    let ports = private_ports(docker.agent(), "web");
    assert_eq!(ports, ["172.17.0.2:80/tcp", "172.17.0.2:80/udp"]);

    daemon.cli("pause web");
    daemon.cli("unpause web");
    await_served(&docker, "web", 9500, "172.17.0.2");

    // Another container takes the address.
    daemon.cli("kill web");
    daemon.run("other", "");
    eventually("the port closes", WAIT_TIMEOUT, || {
        docker.check_closed(9500)
    });
    daemon.cli("start web");
    await_served(&docker, "web", 9500, "172.17.0.3");

    daemon.cli("network create --internal --subnet 172.28.0.0/24 back");
    daemon.cli("network connect --ip 172.28.0.9 back web");
    daemon.cli("network disconnect bridge web");
    await_served(&docker, "web", 9500, "172.28.0.9");
    daemon.cli("network disconnect back web");
    await_explained(docker.agent(), "web", 9500, "has no address");
}

#[test]
fn unpublished_port_is_reached_in_shared_and_multiple_networks() {
    let docker = DockerFixture::alone();
    let daemon = &docker.daemon;
    daemon.run_script("owner", "", "busybox sleep 600");
    run(daemon, "user", 9500, "--network container:owner");
    await_served(&docker, "user", 9500, "172.17.0.2");

    create_lan(&docker.lab, daemon);
    run(daemon, "both", 9501, "--network lan");
    let reason = "does not see the container's process";
    await_explained(docker.agent(), "both", 9501, reason);
    daemon.cli("network create --subnet 172.28.0.0/24 second");
    daemon.cli("network connect second both");
    await_served(&docker, "both", 9501, "172.28.0.2");
}

#[test]
fn isolated_container_is_reached_from_inside_its_namespace() {
    let docker = with_visible_processes("", |lab, daemon| {
        create_lan(lab, daemon);
        run(daemon, "lan", 9500, "--network lan --ip 172.29.0.9");
    });
    let daemon = &docker.daemon;
    // The bridge of this network has no address.
    daemon.cli("network create --internal -o com.docker.network.bridge.inhibit_ipv4=true --subnet 172.30.0.0/24 closed");
    run(daemon, "closed", 9501, "--network closed --ip 172.30.0.9");
    await_served(&docker, "lan", 9500, "172.29.0.9");
    await_served(&docker, "closed", 9501, "172.30.0.9");

    daemon.cli("restart -t 0 lan");
    await_served(&docker, "lan", 9500, "172.29.0.9");
}

#[test]
fn firewalled_container_is_reached_from_inside_its_namespace() {
    let docker = with_visible_processes("", |_, _| {});
    for (name, port, ip, target) in [
        ("dropped", 9500, "172.17.0.2", "DROP"),
        ("rejected", 9501, "172.17.0.3", "REJECT"),
    ] {
        run(&docker.daemon, name, port, "");
        await_served(&docker, name, port, ip);
        firewall(&docker, "-I", target);
        await_served(&docker, name, port, ip);
        firewall(&docker, "-D", target);
    }
    firewall(&docker, "-I", "DROP");
    run(&docker.daemon, "later", 9502, "");
    await_served(&docker, "later", 9502, "172.17.0.4");
}

#[test]
fn unprivileged_agent_explains_unreachable_ports() {
    let docker = with_visible_processes("setpriv --bounding-set -sys_admin", create_lan);
    run(&docker.daemon, "lan", 9500, "--network lan");
    let reason = "not on a bridge … lacks the privileges … CAP_SYS_ADMIN";
    await_explained(docker.agent(), "lan", 9500, reason);

    run(&docker.daemon, "web", 9501, "");
    await_served(&docker, "web", 9501, "172.17.0.2");
    firewall(&docker, "-I", "DROP");
    await_explained(
        docker.agent(),
        "web",
        9501,
        "firewall … lacks the privileges",
    );
    firewall(&docker, "-D", "DROP");
    await_served(&docker, "web", 9501, "172.17.0.2");
}

#[test]
fn container_with_a_full_backlog_keeps_its_port() {
    let mut docker = DockerFixture::alone();
    let labels = "-l ServiceName=web -l ServicePort_80=9500 -l HealthCheck=AlwaysSuccessful";
    let script = "busybox httpd -f -p 80 -h /www & wait";
    docker.daemon.run_script("web", labels, script);
    await_served(&docker, "web", 9500, "172.17.0.2");
    docker.daemon.cli("exec web /bin/busybox kill -STOP -1");
    let address = "172.17.0.2:80".parse().unwrap();
    let connect = || TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok();
    let queue = docker
        .lab
        .host(0)
        .within(|| Vec::from_iter(iter::from_fn(connect).take(1000)));
    assert!(queue.len() < 1000, "the backlog is never full");

    // A new agent has no earlier test to go by.
    docker.agents[0].restart();
    eventually("the agent lists it", WAIT_TIMEOUT, || {
        docker.check_listed("web", &[Status::Alive])
    });
    throughout("the port stays", Duration::from_secs(7), || {
        let ports = private_ports(docker.agent(), "web");
        ensure(ports == ["172.17.0.2:80/tcp"], ports.join(" "))
    });
    assert_eq!(docker.diagnostics("web"), "");
}

#[test]
fn remote_container_is_not_confused_with_a_local_one() {
    let lab = Lab::new(&["dock", "far"]);
    let url = format!("tcp://{}:2375", lab.host(1).ip);
    let remote =
        DockerDaemon::start_with(&lab, lab.host(1), "far", &["--host", &url, "--tls=false"]);
    let local = DockerDaemon::start(&lab, lab.host(0), PAGE);
    // Both containers have the address 172.17.0.2.
    local.run("local", "");
    run(&remote, "web", 9500, "");
    let agent = remote.agent(&lab, 0).env("DOCKER_URL", &url).start();
    await_explained(&agent, "web", 9500, "runs on another host … -p 80");
    throughout("the port stays closed", Duration::from_secs(4), || {
        agent.host.expect_route(9500, &Route::Closed)
    });
}
