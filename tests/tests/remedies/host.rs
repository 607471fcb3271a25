//! Mistakes in the set-up of a host and its data plane.

use std::net::{Ipv4Addr, SocketAddr};

use blackbox::{
    API_PORT, AgentBuilder, GOSSIP_PORT, Haproxy, Lab, PROXY_IP, Responder, eventually,
    haproxy_target,
};

use super::{Shell, WAIT_TIMEOUT, without_capabilities};
use crate::fixtures::{
    agent::get_json,
    plane::{self, NO_BPF},
    source::{assert_parts, local_status},
};

const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 10_080;

fn with_service(lab: &Lab) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, 0).services(&[haproxy_target("web", "http", PORT, SERVICE_PORT)])
}

fn expect_served(lab: &Lab) {
    let _responders = Responder::on_each(lab, PORT);
    eventually("the service responds", WAIT_TIMEOUT, || {
        lab.host(0).count_responses(SERVICE_PORT, 1)
    });
}

fn anywhere(port: u16) -> SocketAddr {
    (Ipv4Addr::UNSPECIFIED, port).into()
}

#[test]
fn removed_bind_address_is_added_again_also_by_the_next_agent() {
    let lab = Lab::new(&["solo"]);
    let (mut agent, shell) = (with_service(&lab).start(), Shell::new(&lab, 0));
    let _responder = plane::respond(lab.host(0), PORT, "web");
    let remove_and_recover = |agent: &blackbox::Agent| {
        plane::wait_ready(agent);
        shell.run(&format!("ip address del {PROXY_IP}/32 dev lo"));
        plane::wait_served(lab.host(0), SERVICE_PORT, "web");
    };
    remove_and_recover(&agent);
    agent.kill();
    agent.restart();
    remove_and_recover(&agent);
}

#[test]
fn removed_bind_address_has_one_text_everywhere() {
    let lab = Lab::new(&["solo"]);
    let shell = Shell::new(&lab, 0);
    shell.run(&format!("ip address add {PROXY_IP}/32 dev lo"));
    // With the privilege, the agent would restore the address.
    let agent = plane::without_capabilities(&lab, with_service(&lab), "-net_admin").start();
    expect_served(&lab);
    shell.run(&format!("ip address del {PROXY_IP}/32 dev lo"));
    let message = format!("no interface has the bind address {PROXY_IP}");
    let command = shell.remedy("doctor", &message);

    let problem = &local_status(&agent)["problems"][0];
    assert_eq!(
        [&problem["what"], &problem["command"]],
        [&message, &command]
    );
    let overview = get_json(&agent, "/api/v2/overview").unwrap();
    assert_parts(&overview["trouble"], &format!("{message} … {command}"));
    assert_eq!(
        [
            agent.count_log_lines(&message),
            agent.count_log_lines(&command)
        ],
        [1, 1]
    );
    let samples = || agent.metrics("sidecar_problems").expect("the API responds");
    let series: String = samples().into_keys().collect();
    assert_parts(series, r#"part="bind-ip",severity="failed""#);

    shell.corrects("doctor", &message);
    assert!(samples().is_empty());
    assert_eq!(agent.count_log_lines(&format!("resolved: {message}")), 1);
    expect_served(&lab);
}

#[test]
fn agent_without_the_privilege_to_add_the_bind_address() {
    let lab = Lab::new(&["solo"]);
    let web = haproxy_target("web", "http", PORT, SERVICE_PORT);
    let mut agent = without_capabilities(&lab, "-all").services(&[web]).start();
    let shell = Shell::new(&lab, 0);
    shell.run(&shell.remedy("doctor", "it cannot be added"));
    shell.restart_with(&mut agent, "SIDECAR_CLUSTER_NAME=lab");
    shell.expect_gone("doctor", "bind address");
    expect_served(&lab);
}

/// Puts the first host into a LAN whose router has the bind address.
const ENTER_OFFICE: &str = "ip address add 192.168.168.20/24 dev eth0 &&
    ip route add 203.0.113.0/24 via 192.168.168.168 dev eth0";
const GATEWAY_PROBLEM: &str = "a gateway has the bind address";

fn has_bind_address(shell: &Shell) -> bool {
    let addresses = shell.run("ip address show lo");
    addresses.contains(&PROXY_IP.to_string())
}

#[test]
fn bind_address_of_a_gateway_is_not_added_or_kept() {
    for was_added_earlier in [false, true] {
        let lab = Lab::new(&["solo"]);
        let (host, shell) = (lab.host(0), Shell::new(&lab, 0));
        let _responder = plane::respond(host, PORT, "web");
        shell.run(ENTER_OFFICE);
        if was_added_earlier {
            shell.run(&format!("ip address add {PROXY_IP}/32 dev lo"));
        }
        let mut agent = with_service(&lab).start();
        let expect_served_at = |ip: Ipv4Addr| {
            eventually("the service responds", WAIT_TIMEOUT, || {
                let response = host.get((ip, SERVICE_PORT).into(), "/");
                plane::contains(response.map_err(plane::describe)?.body, "web")
            });
        };
        plane::wait_ready(&agent);
        expect_served_at(Ipv4Addr::LOCALHOST);
        assert!(!has_bind_address(&shell));
        assert_parts(shell.advice("doctor", GATEWAY_PROBLEM), "SIDECAR_BIND_IP");

        shell.restart_with(&mut agent, "SIDECAR_BIND_IP=192.168.169.169");
        shell.expect_gone("doctor", GATEWAY_PROBLEM);
        expect_served_at(Ipv4Addr::new(192, 168, 169, 169));
    }
}

#[test]
fn running_agent_leaves_the_bind_address_to_a_new_gateway_for_as_long_as_it_exists() {
    let lab = Lab::new(&["solo"]);
    let (_agent, shell) = (with_service(&lab).start(), Shell::new(&lab, 0));
    let _responder = plane::respond(lab.host(0), PORT, "web");
    plane::wait_served(lab.host(0), SERVICE_PORT, "web");
    shell.run(ENTER_OFFICE);
    assert_parts(shell.advice("doctor", GATEWAY_PROBLEM), "SIDECAR_BIND_IP");
    assert!(!has_bind_address(&shell));
    // The subnet alone is no reason.
    shell.run("ip route del 203.0.113.0/24");
    shell.expect_gone("doctor", GATEWAY_PROBLEM);
    plane::wait_served(lab.host(0), SERVICE_PORT, "web");
}

#[test]
fn bind_address_of_a_gateway_without_the_privilege_to_remove_it() {
    let lab = Lab::new(&["solo"]);
    let shell = Shell::new(&lab, 0);
    shell.run(ENTER_OFFICE);
    shell.run(&format!("ip address add {PROXY_IP}/32 dev lo"));
    let _agent = plane::without_capabilities(&lab, with_service(&lab), "-net_admin").start();
    shell.corrects("doctor", "lo has it too");
    assert!(!has_bind_address(&shell));
}

#[test]
fn service_port_of_another_program() {
    let lab = Lab::new(&["solo"]);
    // An older program has the same number with another protocol.
    let script = format!(
        "import socket, time\n\
         udp = socket.socket(type=socket.SOCK_DGRAM)\n\
         udp.bind(('', {SERVICE_PORT}))\n\
         print('bound', flush=True)\n\
         time.sleep(3600)"
    );
    let mut bystander = lab.spawn(0, "bystander", &["python3", "-c", &script]);
    eventually("the bystander has its port", WAIT_TIMEOUT, || {
        plane::contains(bystander.log(), "bound")
    });
    let address = anywhere(SERVICE_PORT).to_string();
    let backend = env!("CARGO_BIN_EXE_lab-backend");
    let _other = lab.spawn(0, "other", &[backend, &address, "other"]);
    eventually("the other program listens", WAIT_TIMEOUT, || {
        let connection = lab.host(0).connect((lab.host(0).ip, SERVICE_PORT).into());
        connection.map_err(|error| error.to_string())
    });
    let _agent = plane::without_capabilities(&lab, with_service(&lab), NO_BPF).start();
    Shell::new(&lab, 0).corrects("doctor", "the proxy cannot listen");
    expect_served(&lab);
    assert_eq!(bystander.exit_status(), None);
}

#[test]
fn gossip_and_api_ports_of_other_programs() {
    let lab = Lab::new(&["solo"]);
    let _others = [GOSSIP_PORT, API_PORT].map(|port| lab.host(0).listen(anywhere(port)));
    let shell = Shell::new(&lab, 0).with("SIDECAR_ADDR", "127.0.0.1:1");
    let mut builder = with_service(&lab);
    for problem in ["gossip port", "API port"] {
        let setting = shell.remedy("doctor", problem);
        let (name, value) = setting.split_once('=').expect("a setting");
        builder = builder.env(name, value);
    }
    let _agent = builder.launch();
    expect_served(&lab);
    Shell::new(&lab, 0).retry("sidecar doctor");
}

#[test]
fn api_port_of_a_web_server() {
    let lab = Lab::new(&["solo"]);
    let _server = Responder::start(lab.host(0), anywhere(API_PORT));
    let problems = Shell::new(&lab, 0).problems("doctor").unwrap();
    let owner = format!("(pid {}) holds it", std::process::id());
    plane::contains(format!("{problems:?}"), &owner).unwrap();
}

#[test]
fn dns_and_xds_ports_of_other_programs() {
    let lab = Lab::new(&["solo"]);
    let _others = [5300, 7776].map(|port| lab.host(0).listen(anywhere(port)));
    let mut agent = with_service(&lab)
        .env("SIDECAR_DNS_BIND", "127.0.0.1:5300")
        .start();
    let shell = Shell::new(&lab, 0);
    shell.corrects_setting(&mut agent, "DNS port");
    shell.corrects_setting(&mut agent, "xDS port");
    let local = local_status(&agent);
    assert!(local["dns"]["listening"].is_string() && local["envoy"]["listening"].is_string());
}

#[test]
fn key_file_that_others_can_read() {
    let lab = Lab::new(&["solo"]);
    let shell = Shell::new(&lab, 0);
    let file = lab.dir().join("gossip keys").display().to_string();
    shell.run(&format!("umask 022; sidecar keygen > '{file}'"));
    let _agent = with_service(&lab)
        .env("SIDECAR_GOSSIP_KEY_FILE", &file)
        .start();
    shell.corrects("doctor", "is not 600");
}

#[test]
fn envoy_without_xds_and_without_a_process() {
    let lab = Lab::new(&["solo"]);
    let builder = with_service(&lab).env("SIDECAR_PROXY", "envoy");
    let mut agent = builder.env("ENVOY_USE_GRPC_API", "false").start();
    let shell = Shell::new(&lab, 0);
    shell.corrects_setting(&mut agent, "xDS for Envoy is disabled");
    let command = shell.remedy("doctor", "no Envoy has connected");
    let line = format!("cd '{}' && {command}", lab.dir().display());
    let _envoy = lab.spawn(0, "envoy", &["env", &shell.variables[0], "sh", "-c", &line]);
    shell.expect_gone("doctor", "no Envoy has connected");
    expect_served(&lab);
}

#[test]
fn wrong_path_of_haproxy() {
    let lab = Lab::new(&["solo"]);
    let haproxy = Haproxy::new(&lab, "haproxy");
    let builder = haproxy.with_ports(with_service(&lab), "10000-10099");
    let mut agent = builder
        .env("SIDECAR_HAPROXY_BINARY", "/opt/haproxy")
        .start();
    Shell::new(&lab, 0).corrects_setting(&mut agent, "cannot be started");
    expect_served(&lab);
}

#[test]
fn proxy_process_that_hangs() {
    let lab = Lab::new(&["solo"]);
    let agent = with_service(&lab).start();
    let worker = eventually("the proxy runs", WAIT_TIMEOUT, || {
        agent.expect_ready()?;
        let workers = plane::workers(&agent.host);
        workers
            .first()
            .copied()
            .ok_or_else(|| "it does not".to_owned())
    });
    let shell = Shell::new(&lab, 0);
    let frozen = plane::Frozen::new(worker);
    // The printed command would end the proxies of all tests on this machine.
    shell.remedy("doctor", "the proxy process hangs");
    drop(frozen);
    shell.expect_gone("doctor", "the proxy process hangs");
}
