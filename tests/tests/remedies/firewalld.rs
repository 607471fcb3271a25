//! Hosts with firewalld, as on Fedora and RHEL.

use std::{net::SocketAddr, time::Duration};

use blackbox::{AgentBuilder, Firewalld, GOSSIP_PORT, Lab, Page, eventually};

use super::{
    Shell, WAIT_TIMEOUT, mentions,
    networks::{SHOP, request_from},
};
use crate::fixtures::{
    check::{ensure, wait},
    docker::DockerFixture,
};

const BLOCKS: &str = "firewalld blocks port 7946/tcp and 7946/udp";
const IS_OPEN: &str = "firewalld lets other hosts reach port 7946";

/// Whether the second host can connect to the gossip port of the first.
fn admits_tcp(lab: &Lab) -> bool {
    let gossip = SocketAddr::new(lab.host(0).address, GOSSIP_PORT);
    lab.host(1).connect(gossip).is_ok()
}

/// Whether a datagram of the second host arrives at the gossip port of the first, which has no agent yet.
fn admits_udp(lab: &Lab) -> bool {
    let [to, from] = [0, 1].map(|host| SocketAddr::new(lab.host(host).address, GOSSIP_PORT));
    let receiver = lab.host(0).bind_udp(to);
    let sender = lab.host(1).bind_udp(SocketAddr::new(from.ip(), 0));
    let timeout = receiver.set_read_timeout(Some(Duration::from_secs(1)));
    timeout
        .and_then(|()| sender.send_to(b"?", to))
        .expect("the socket works");
    receiver.recv(&mut [0]).is_ok()
}

/// Asserts that `doctor` succeeds and has no problem with a firewall, and returns its report.
fn expect_no_firewall_problem(shell: &Shell) -> String {
    let problems = shell.problems("doctor").expect("doctor prints JSON");
    assert!(
        problems.iter().all(|problem| problem["step"] != "firewall"),
        "{problems:#?}"
    );
    shell.run("sidecar doctor")
}

#[test]
fn printed_commands_open_the_gossip_port_in_the_zone_of_its_interface() {
    let lab = Lab::new(&["one", "two"]);
    let firewalld = Firewalld::start(&lab, lab.host(0));
    firewalld.run(&["--permanent", "--zone=work", "--add-interface=eth0"]);
    firewalld.run(&["--reload"]);
    let one = AgentBuilder::new(&lab, 0)
        .env_remove("SIDECAR_SEEDS")
        .start();
    let shell = Shell::new(&lab, 0);
    // A single host works, so the exit code is 0.
    shell.retry("sidecar doctor");
    let line = shell.remedy("doctor", BLOCKS);

    // Neither iptables nor the default zone opens the port.
    shell.run(&Page::read("docs/start/install.md").section("## Firewall")[0].text);
    firewalld.run(&["--add-port=7946/tcp", "--add-port=7946/udp"]);
    assert!(!admits_tcp(&lab));
    assert_eq!(shell.remedy("doctor", BLOCKS), line);

    shell.run(&line);
    assert!(admits_tcp(&lab));
    firewalld.run(&["--reload"]);
    let two = AgentBuilder::new(&lab, 1);
    let _two = two
        .env(
            "SIDECAR_JOIN",
            &crate::keys::invitations::invite(&lab, 0, ""),
        )
        .start();
    eventually("the hosts meet", WAIT_TIMEOUT, || {
        one.expect_members(&["one", "two"])
    });
    assert!(expect_no_firewall_problem(&shell).contains(IS_OPEN));

    // The other host finds the same `firewall-cmd`, but has no firewalld in its network.
    assert!(
        !Shell::new(&lab, 1)
            .run("sidecar doctor")
            .contains("firewalld")
    );
}

#[test]
fn printed_commands_open_the_gossip_port_in_the_zone_of_its_subnet() {
    let lab = Lab::new(&["one", "two"]);
    let firewalld = Firewalld::start(&lab, lab.host(0));
    // The first name wins, although the other zone is older and its subnet is narrower.
    firewalld.run(&["--zone=work", "--add-source=10.88.0.0/24"]);
    firewalld.run(&["--zone=internal", "--add-source=10.88.0.0/16"]);
    firewalld.run(&["--add-port=7946/tcp", "--add-port=7946/udp"]);
    let _one = AgentBuilder::new(&lab, 0)
        .env_remove("SIDECAR_SEEDS")
        .start();
    let shell = Shell::new(&lab, 0);
    shell.retry("sidecar doctor");
    assert!(!admits_tcp(&lab));

    shell.run(&shell.remedy("doctor", BLOCKS));
    assert!(admits_tcp(&lab));
    expect_no_firewall_problem(&shell);
}

#[test]
fn commands_of_the_manual_open_the_gossip_port_before_the_first_start() {
    let lab = Lab::new(&["one", "two"]);
    let firewalld = Firewalld::start(&lab, lab.host(0));
    let state = lab.dir().join("state-one").display().to_string();
    let shell = Shell::new(&lab, 0).with("SIDECAR_STATE_DIR", &state);
    shell.remedy("doctor", BLOCKS);
    assert!(!admits_udp(&lab));

    let page = Page::read("docs/start/install.md");
    let manual = page.code();
    let mut lines = manual
        .iter()
        .filter(|line| line.starts_with("sudo firewall-cmd"));
    shell.run(lines.next().expect("the manual has the commands"));
    lines.for_each(|line| drop(shell.run(line)));
    assert!(admits_udp(&lab));
    firewalld.run(&["--reload"]);
    let _one = AgentBuilder::new(&lab, 0)
        .env_remove("SIDECAR_SEEDS")
        .start();
    wait("the port is open", || ensure(admits_tcp(&lab), "closed"));
    shell.expect_gone("doctor", "firewalld");
}

#[test]
fn port_that_is_open_in_another_way_is_no_problem() {
    let lab = Lab::new(&["one", "two"]);
    let firewalld = Firewalld::start(&lab, lab.host(0));
    let _one = AgentBuilder::new(&lab, 0)
        .env_remove("SIDECAR_SEEDS")
        .start();
    let shell = Shell::new(&lab, 0);
    shell.retry("sidecar doctor");
    for options in [
        "--add-port=1025-65535/tcp --add-port=1025-65535/udp",
        "--add-service=docker-swarm",
        "--zone=trusted --add-interface=eth0",
        "--zone=trusted --add-source=10.88.0.0/24",
        "--add-rich-rule='rule family=ipv4 source address=10.88.0.2 service name=docker-swarm accept'",
    ] {
        shell.run(&format!("firewall-cmd {options}"));
        assert!(admits_tcp(&lab), "{options}");
        expect_no_firewall_problem(&shell);
        firewalld.run(&["--reload"]);
        assert!(!admits_tcp(&lab), "{options}");
    }
    shell.remedy("doctor", BLOCKS);
}

#[test]
fn containers_get_a_rule_unless_docker_has_its_own_zone() {
    let docker = DockerFixture::alone();
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    daemon.run("shop", SHOP);
    daemon.run("client", "-l SidecarDiscover=false");
    docker.await_served(9500);
    // This daemon does not see the D-Bus, so its bridge is in the default zone.
    let firewalld = Firewalld::start(&docker.lab, docker.lab.host(0));
    assert!(!shell.output(&request_from("client")).status.success());
    let line = shell.remedy("doctor", "drops their packets");
    let advice = shell.advice("doctor", "drops their packets");
    assert!(advice.contains("a rule for each network"), "{advice}");
    shell.run(&line);
    firewalld.run(&["--reload"]);
    shell.retry(&request_from("client"));
    shell.expect_gone("doctor", "drops their packets");
    // The rule for containers does not hide the closed gossip port.
    shell.remedy("doctor", BLOCKS);

    shell.run(&line.replace("--add-rich-rule", "--remove-rich-rule"));
    let bus = firewalld.bus().display();
    daemon.shell(&format!(
        "mkdir /run/dbus && ln -s '{bus}' /run/dbus/system_bus_socket"
    ));
    daemon.cli("rm -f shop client");
    daemon.stop();
    daemon.start_again();
    daemon.run("shop", SHOP);
    daemon.run("client", "-l SidecarDiscover=false");
    assert_eq!(
        firewalld.run(&["--get-zone-of-interface=docker0"]),
        "docker\n"
    );
    shell.retry(&request_from("client"));
    let problems = shell.problems("doctor").expect("doctor prints JSON");
    assert!(
        !problems
            .iter()
            .any(|problem| mentions(problem, "drops their packets"))
    );
    shell.corrects("doctor", BLOCKS);
}
