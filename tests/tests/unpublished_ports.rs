//! Containers without published ports, as their own host reaches them: directly, from inside their network namespaces, or
//! not at all.

use std::{fs, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Engine, IMAGE, Lab, Route, Status, eventually, sidecar, throughout,
};
use serde_json::Value;

/// Timeout for a container to start, and for the agent to notice a change.
const SETTLED: Duration = Duration::from_secs(30);
const PAGE: &str = "container";
const UNREACHABLE: &str = "cannot connect to its unpublished port 80";

fn docker(engine: &Engine, line: &str) -> String {
    engine.docker(&line.split_whitespace().collect::<Vec<_>>())
}

/// Starts the service `name` with this ServicePort and an HTTP check.
fn run(engine: &Engine, name: &str, port: u16, options: &str) {
    let check = format!("HealthCheckArgs=http://{{{{ host }}}}:{{{{ tcp {port} }}}}/");
    let labels = format!("-l ServiceName={name} -l ServicePort_80={port} -l HealthCheck=HttpGet");
    let line = format!("run -d --name {name} {labels} {options}");
    let words = line.split_whitespace().chain(["-l", &check, IMAGE]);
    engine.docker(&words.collect::<Vec<_>>());
}

/// An agent that does not see the processes of containers, as the engine has a PID namespace of its own.
fn agent<'lab>(lab: &'lab Lab, url: &str) -> AgentBuilder<'lab> {
    let agent = AgentBuilder::new(lab, 0).env("SIDECAR_DISCOVERY", "docker");
    agent.env("DOCKER_URL", url)
}

/// Starts an agent in the PID namespace of the engine, by the command `wrapper`.
fn agent_beside(lab: &Lab, engine: &Engine, wrapper: &str) -> Agent {
    let is_engine = |process: &i32| {
        fs::read_to_string(format!("/proc/{process}/comm")).is_ok_and(|name| name == "dockerd\n")
    };
    let process = lab.host(0).processes("dockerd").into_iter().find(is_engine);
    let script = format!(
        "#!/bin/sh\nexec nsenter --pid --target {} unshare --mount-proc {wrapper} '{}'\n",
        process.expect("the engine runs"),
        sidecar().display()
    );
    let program = lab.script("agent", &script);
    agent(lab, &engine.url()).program(&program).start()
}

/// Private ports of the only instance of a service, as `IP:PORT/TYPE`.
fn private_ports(agent: &Agent, service: &str) -> Result<Vec<String>, String> {
    let answer = agent.api("/api/services.json");
    let answer = answer.map_err(|error| error.to_string())?;
    let all: Value = serde_json::from_str(&answer.body).map_err(|error| error.to_string())?;
    let ports = all["Services"][service][0]["PrivatePorts"].as_array();
    let text = |port: &Value| format!("{}:{}/{}", port["IP"], port["Port"], port["Type"]);
    let ports = ports.into_iter().flatten();
    Ok(ports.map(|port| text(port).replace('"', "")).collect())
}

/// Waits until the service is healthy at this address, and answers at its ServicePort.
fn expect_served(agent: &Agent, service: &str, port: u16, ip: &str) {
    eventually(&format!("{service} is alive at {ip}"), SETTLED, || {
        let ports = private_ports(agent, service)?;
        if !ports.first().is_some_and(|port| port.starts_with(ip)) {
            return Err(format!("{ports:?}"));
        }
        agent.expect_instances(service, &[("dock", Status::Alive)])
    });
    eventually(&format!("{service} answers"), SETTLED, || {
        let page = Route::Answer(PAGE.to_owned());
        agent.host.expect_route(port, &page)
    });
}

/// Waits until `explain` prints all `parts`, and the ServicePort leads nowhere.
fn expect_explained(agent: &Agent, service: &str, port: u16, parts: &[&str]) {
    let program = sidecar().display().to_string();
    eventually(&format!("{service} is explained"), SETTLED, || {
        let output = agent.host.run(&[&program, "explain", service]).stdout;
        let output = String::from_utf8_lossy(&output);
        let text = output.split_whitespace().collect::<Vec<_>>().join(" ");
        let blames_check = text.contains("can never succeed");
        if blames_check || !parts.iter().all(|part| text.contains(part)) {
            return Err(output.into_owned());
        }
        agent.host.expect_route(port, &Route::Closed)
    });
    assert_eq!(private_ports(agent, service), Ok(Vec::new()));
}

/// Creates the networks `lan` with the driver macvlan and `closed`, whose bridge has no address.
fn create_isolated_networks(lab: &Lab, engine: &Engine) {
    lab.host(0)
        .said(&["ip", "link", "add", "lan0", "up", "type", "veth"]);
    docker(
        engine,
        "network create -d macvlan -o parent=lan0 --subnet 172.29.0.0/24 lan",
    );
    let option = "com.docker.network.bridge.inhibit_ipv4=true";
    docker(
        engine,
        &format!("network create --internal -o {option} --subnet 172.30.0.0/24 closed"),
    );
}

/// Adds (`-I`) or deletes (`-D`) a rule for the packets of the host to the default bridge.
fn firewall(lab: &Lab, change: &str, target: &str) {
    lab.host(0)
        .said(&["iptables", change, "OUTPUT", "-o", "docker0", "-j", target]);
}

#[test]
fn unpublished_port_follows_its_container_through_restarts_and_networks() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), PAGE);
    let agent = agent(&lab, &engine.url()).start();
    run(&engine, "web", 9500, "--expose 80/udp");
    expect_served(&agent, "web", 9500, "172.17.0.2:");
    let ports = private_ports(&agent, "web").unwrap();
    assert_eq!(ports, ["172.17.0.2:80/tcp", "172.17.0.2:80/udp"]);

    docker(&engine, "pause web");
    docker(&engine, "unpause web");
    expect_served(&agent, "web", 9500, "172.17.0.2:");

    // Another container takes the address.
    docker(&engine, "kill web");
    docker(&engine, &format!("run -d --name other {IMAGE}"));
    eventually("the port leads nowhere", SETTLED, || {
        agent.host.expect_route(9500, &Route::Closed)
    });
    docker(&engine, "start web");
    expect_served(&agent, "web", 9500, "172.17.0.3:");

    docker(
        &engine,
        "network create --internal --subnet 172.28.0.0/24 back",
    );
    docker(&engine, "network connect --ip 172.28.0.9 back web");
    docker(&engine, "network disconnect bridge web");
    expect_served(&agent, "web", 9500, "172.28.0.9:");
    docker(&engine, "network disconnect back web");
    expect_explained(&agent, "web", 9500, &[UNREACHABLE, "has no address"]);
}

#[test]
fn unpublished_port_is_reached_in_a_shared_network_and_by_the_bridge_among_several() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), PAGE);
    create_isolated_networks(&lab, &engine);
    let agent = agent(&lab, &engine.url()).start();
    docker(
        &engine,
        &format!("run -d --name owner {IMAGE} /bin/busybox sleep 600"),
    );
    run(&engine, "user", 9500, "--network container:owner");
    expect_served(&agent, "user", 9500, "172.17.0.2:");

    run(&engine, "both", 9501, "--network lan");
    expect_explained(
        &agent,
        "both",
        9501,
        &[UNREACHABLE, "does not see the container's process"],
    );
    docker(&engine, "network create --subnet 172.28.0.0/24 second");
    docker(&engine, "network connect second both");
    expect_served(&agent, "both", 9501, "172.28.0.2:");
}

#[test]
fn isolated_container_is_reached_from_inside_its_namespace() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), PAGE);
    create_isolated_networks(&lab, &engine);
    run(&engine, "lan", 9500, "--network lan --ip 172.29.0.9");
    let agent = agent_beside(&lab, &engine, "");
    run(&engine, "closed", 9501, "--network closed --ip 172.30.0.9");
    expect_served(&agent, "lan", 9500, "172.29.0.9:");
    expect_served(&agent, "closed", 9501, "172.30.0.9:");

    docker(&engine, "restart -t 0 lan");
    expect_served(&agent, "lan", 9500, "172.29.0.9:");
}

#[test]
fn container_is_reached_from_inside_once_a_firewall_stops_outgoing_packets() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), PAGE);
    let agent = agent_beside(&lab, &engine, "");
    for (name, port, ip, target) in [
        ("dropped", 9500, "172.17.0.2", "DROP"),
        ("rejected", 9501, "172.17.0.3", "REJECT"),
    ] {
        run(&engine, name, port, "");
        expect_served(&agent, name, port, ip);
        firewall(&lab, "-I", target);
        expect_served(&agent, name, port, ip);
        firewall(&lab, "-D", target);
    }
    firewall(&lab, "-I", "DROP");
    run(&engine, "later", 9502, "");
    expect_served(&agent, "later", 9502, "172.17.0.4");
}

#[test]
fn agent_without_privileges_leaves_unreachable_ports_out_and_names_the_remedy() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), PAGE);
    create_isolated_networks(&lab, &engine);
    let agent = agent_beside(&lab, &engine, "setpriv --bounding-set -sys_admin");
    let privileges = "lacks the privileges";
    run(&engine, "lan", 9500, "--network lan");
    let parts = [UNREACHABLE, "not on a bridge", privileges, "CAP_SYS_ADMIN"];
    expect_explained(&agent, "lan", 9500, &parts);

    run(&engine, "web", 9501, "");
    expect_served(&agent, "web", 9501, "172.17.0.2:");
    firewall(&lab, "-I", "DROP");
    expect_explained(&agent, "web", 9501, &[UNREACHABLE, "firewall", privileges]);
    firewall(&lab, "-D", "DROP");
    expect_served(&agent, "web", 9501, "172.17.0.2:");
}

#[test]
fn container_of_a_remote_engine_is_not_confused_with_a_local_one() {
    let lab = Lab::new(&["dock", "far"]);
    let url = format!("tcp://{}:2375", lab.host(1).ip);
    let remote = Engine::start_with(&lab, lab.host(1), "far", &["--host", &url, "--tls=false"]);
    let local = Engine::start(&lab, lab.host(0), PAGE);
    // Both containers have the address 172.17.0.2.
    docker(&local, &format!("run -d {IMAGE}"));
    run(&remote, "web", 9500, "");
    let agent = agent(&lab, &url).start();
    let parts = [UNREACHABLE, "runs on another host", "-p 80"];
    expect_explained(&agent, "web", 9500, &parts);
    throughout("the port leads nowhere", Duration::from_secs(4), || {
        agent.host.expect_route(9500, &Route::Closed)
    });
}
