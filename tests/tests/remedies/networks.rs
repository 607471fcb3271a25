//! Mistakes with the networks of containers: those of Docker 28, a swarm's routing mesh, and the firewall of the host.

use blackbox::{AgentBuilder, DockerDaemon, IMAGE, Lab, PROXY_IP, eventually, sidecar};

use super::{Shell, WAIT_TIMEOUT, sources::expect_no_problems};
use crate::{
    discovery::unpublished_ports::with_visible_processes,
    fixtures::{
        check::serves,
        docker::{DockerFixture, PAGE},
    },
};

pub(super) const SHOP: &str = "-l ServiceName=shop -l ServicePort_80=9500 -l HealthCheck=Tcp";

/// A host with the newest daemon and a second host, with a gossip key, and a shell on the first.
fn newest_docker() -> (DockerFixture, Shell) {
    let lab = Lab::new(&["dock", "consumer"]);
    let daemon = DockerDaemon::start_newest(&lab, lab.host(0), PAGE);
    let key = lab
        .host(0)
        .output(&[&sidecar().display().to_string(), "keygen"]);
    let builders = [daemon.agent(&lab, 0), AgentBuilder::new(&lab, 1)];
    let agents = builders.map(|builder| builder.env("SIDECAR_GOSSIP_KEY", key.trim()).start());
    let docker = DockerFixture {
        agents: agents.into(),
        daemon,
        lab,
    };
    let client = format!(
        "#!/bin/sh\nexec '{}' \"$@\"\n",
        docker.daemon.client().display()
    );
    docker.lab.script("docker", &client);
    let shell = Shell::beside(&docker);
    (docker, shell)
}

/// The line with which a container requests the page of the service.
pub(super) fn request_from(container: &str) -> String {
    let request = "printf 'GET / HTTP/1.0\\r\\n\\r\\n'; busybox sleep 1";
    format!(
        "docker exec {container} /bin/sh -c \"({request}) | busybox nc -w 2 {PROXY_IP} 9500\" | grep {PAGE}"
    )
}

#[test]
fn clients_in_networks_without_a_gateway() {
    let (docker, shell) = newest_docker();
    docker.daemon.run("shop", SHOP);
    docker.await_served(9500);
    for (network, options) in [("backend", "--internal"), ("six", "--ipv6 --ipv4=false")] {
        let client = format!("{network}-worker");
        docker
            .daemon
            .cli(&format!("network create {options} {network}"));
        docker.daemon.run(
            &client,
            &format!("--network {network} -l SidecarDiscover=false"),
        );
        // A container that calls nothing is right there.
        let report = shell.run("sidecar doctor");
        assert!(
            report.contains(&format!("only Docker network is {network} "))
                && !report.contains(&client),
            "{report}"
        );

        assert!(!shell.output(&request_from(&client)).status.success());
        let line = shell.remedy("doctor", &client);
        assert!(shell.run("sidecar explain shop").contains(&line));
        shell.run(&line);
        shell.retry(&request_from(&client));
        shell.expect_gone("doctor", &client);
    }
}

#[test]
fn services_in_a_routed_bridge_and_in_a_network_with_ipv6_only() {
    let (docker, shell) = newest_docker();
    let (daemon, gateway) = (&docker.daemon, docker.lab.host(0).ip.to_string());
    daemon.cli("network create apps --subnet 10.9.1.0/24 -o com.docker.network.bridge.gateway_mode_ipv4=routed");
    let route = ["ip", "route", "add", "10.9.1.0/24", "via", &gateway];
    docker.lab.host(1).output(&route);
    daemon.run(
        "shop",
        &format!("{SHOP} --network apps -l SidecarNetwork=apps"),
    );
    let line = shell.remedy("explain shop", "gateway mode routed");
    assert_eq!(shell.remedy("doctor", "gateway mode routed"), line);
    assert!(serves(docker.lab.host(1), 9500, PAGE).is_err());
    shell.run(&line);
    docker.await_served(9500);

    // Docker publishes these ports only for IPv6, whatever the option is. A tunnel leads to them.
    daemon.cli("network create --ipv6 --ipv4=false six");
    for (port, network) in [(9501, "apps"), (9502, "six")] {
        let labels =
            format!("-l ServiceName=in-{network} -l ServicePort_80={port} -l HealthCheck=Tcp");
        daemon.run(
            &format!("in-{network}"),
            &format!("{labels} --network {network} -p 80"),
        );
        docker.await_served(port);
    }
    expect_no_problems(&shell);
}

#[test]
fn host_with_ipv6_and_containers_with_ipv4() {
    let lab = Lab::new(&["dock"]);
    let host = lab.host(0);
    host.output(&["ip", "address", "add", "fd00:88::1/128", "dev", "lo"]);
    let daemon = DockerDaemon::start_with(&lab, host, PAGE, &["--userland-proxy=false"]);
    let builder = daemon.agent(&lab, 0).env_remove("SIDECAR_CLUSTER_NAME");
    let mut agent = builder.env("SIDECAR_ADVERTISE_IP", "fd00:88::1").start();
    daemon.run("shop", &format!("{SHOP} -p 80"));
    let state = lab.dir().join("state-dock").display().to_string();
    let shell = Shell::new(&lab, 0).with("SIDECAR_STATE_DIR", &state);
    let shell = shell.with("SIDECAR_ADVERTISE_IP", "fd00:88::1");
    let problem = "other hosts cannot reach its port 80";
    let setting = shell.run(&shell.remedy("doctor", problem));
    shell.restart_with(&mut agent, setting.trim());
    shell.expect_gone("doctor", problem);
    eventually("the service responds", WAIT_TIMEOUT, || {
        serves(host, 9500, PAGE)
    });
    assert!(!shell.run("sidecar explain shop").contains("cannot reach"));
}

#[test]
fn swarm_service_behind_the_routing_mesh() {
    // A swarm has the default gossip port. The agent may enter the networks of containers.
    let docker = with_visible_processes("env SIDECAR_BIND_PORT=7947", |_, _| {});
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    daemon.cli(&format!(
        "swarm init --advertise-addr {}",
        docker.lab.host(0).ip
    ));
    let create = |name: &str, port: u16, options: &str| {
        let labels = format!("ServiceName={name} ServicePort_80={port} HealthCheck=Tcp");
        let labels = labels.replace(' ', " --container-label ");
        daemon.cli(&format!(
            "service create -d --no-resolve-image --stop-grace-period 0s --name {name} {options} \
             --container-label {labels} {IMAGE}"
        ));
    };
    create("shop", 9500, "-p 8080:80");
    // A task with another network, as in a stack, is reached there.
    daemon.cli("network create -d overlay web");
    create("cart", 9501, "-p 8081:80 --network web");
    let line = shell.remedy("explain shop", "routing mesh");
    assert_eq!(shell.remedy("doctor", "routing mesh"), line);
    assert!(line.contains("mode=host"), "{line}");
    shell.run(&line);
    docker.await_served(9500);
    docker.await_served(9501);
    expect_no_problems(&shell);
}

#[test]
fn firewall_rule_covers_a_network_that_is_created_later() {
    let docker = DockerFixture::alone();
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    daemon.run("shop", SHOP);
    docker.await_served(9500);
    shell.run(
        "iptables -A INPUT -i lo -j ACCEPT && iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT && \
         iptables -P INPUT DROP && nft 'add table inet own; add chain inet own input { type filter hook input \
         priority 0; policy drop; }; add rule inet own input iif lo accept; add rule inet own input ct state \
         established accept'",
    );
    shell.corrects("doctor", "drops their packets");
    daemon.cli("network create later");
    daemon.run("client", "--network later -l SidecarDiscover=false");
    shell.retry(&request_from("client"));
}
