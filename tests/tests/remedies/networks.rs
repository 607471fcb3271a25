//! Mistakes with the networks of containers: those of Docker 28, a swarm's routing mesh, and the firewall of the host.

use blackbox::{AgentBuilder, Engine, IMAGE, Lab, PROXY_IP, eventually, sidecar};

use super::{SETTLED, Shell, sources::expect_no_problems};
use crate::{
    discovery::unpublished_ports::with_visible_processes,
    fixtures::{
        check::serves,
        dock::{Dock, PAGE},
    },
};

pub(super) const SHOP: &str = "-l ServiceName=shop -l ServicePort_80=9500 -l HealthCheck=Tcp";

/// A host with the newest daemon and a second host, with a gossip key, and a shell on the first.
fn newest_dock() -> (Dock, Shell) {
    let lab = Lab::new(&["dock", "consumer"]);
    let engine = Engine::start_newest(&lab, lab.host(0), PAGE);
    let key = lab
        .host(0)
        .output(&[&sidecar().display().to_string(), "keygen"]);
    let builders = [engine.agent(&lab, 0), AgentBuilder::new(&lab, 1)];
    let agents = builders.map(|builder| builder.env("SIDECAR_GOSSIP_KEY", key.trim()).start());
    let dock = Dock {
        agents: agents.into(),
        engine,
        lab,
    };
    let client = format!(
        "#!/bin/sh\nexec '{}' \"$@\"\n",
        dock.engine.client().display()
    );
    dock.lab.script("docker", &client);
    let shell = Shell::beside(&dock);
    (dock, shell)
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
    let (dock, shell) = newest_dock();
    dock.engine.run("shop", SHOP);
    dock.await_served(9500);
    for (network, options) in [("backend", "--internal"), ("six", "--ipv6 --ipv4=false")] {
        let client = format!("{network}-worker");
        dock.engine
            .cli(&format!("network create {options} {network}"));
        dock.engine.run(
            &client,
            &format!("--network {network} -l SidecarDiscover=false"),
        );
        // A container that calls nothing is right there.
        let report = shell.types("sidecar doctor");
        assert!(
            report.contains(&format!("only Docker network is {network} "))
                && !report.contains(&client),
            "{report}"
        );

        assert!(!shell.run(&request_from(&client)).status.success());
        let line = shell.remedy("doctor", &client);
        assert!(shell.types("sidecar explain shop").contains(&line));
        shell.types(&line);
        shell.retries(&request_from(&client));
        shell.expect_gone("doctor", &client);
    }
}

#[test]
fn services_in_a_routed_bridge_and_in_a_network_with_ipv6_only() {
    let (dock, shell) = newest_dock();
    let (engine, gateway) = (&dock.engine, dock.lab.host(0).ip.to_string());
    engine.cli("network create apps --subnet 10.9.1.0/24 -o com.docker.network.bridge.gateway_mode_ipv4=routed");
    let route = ["ip", "route", "add", "10.9.1.0/24", "via", &gateway];
    dock.lab.host(1).output(&route);
    engine.run(
        "shop",
        &format!("{SHOP} --network apps -l SidecarNetwork=apps"),
    );
    let line = shell.remedy("explain shop", "gateway mode routed");
    assert_eq!(shell.remedy("doctor", "gateway mode routed"), line);
    assert!(serves(dock.lab.host(1), 9500, PAGE).is_err());
    shell.types(&line);
    dock.await_served(9500);

    // Docker publishes these ports only for IPv6, whatever the option is. A tunnel leads to them.
    engine.cli("network create --ipv6 --ipv4=false six");
    for (port, network) in [(9501, "apps"), (9502, "six")] {
        let labels =
            format!("-l ServiceName=in-{network} -l ServicePort_80={port} -l HealthCheck=Tcp");
        engine.run(
            &format!("in-{network}"),
            &format!("{labels} --network {network} -p 80"),
        );
        dock.await_served(port);
    }
    expect_no_problems(&shell);
}

#[test]
fn host_with_ipv6_and_containers_with_ipv4() {
    let lab = Lab::new(&["dock"]);
    let host = lab.host(0);
    host.output(&["ip", "address", "add", "fd00:88::1/128", "dev", "lo"]);
    let engine = Engine::start_with(&lab, host, PAGE, &["--userland-proxy=false"]);
    let builder = engine.agent(&lab, 0).without("SIDECAR_CLUSTER_NAME");
    let mut agent = builder.env("SIDECAR_ADVERTISE_IP", "fd00:88::1").start();
    engine.run("shop", &format!("{SHOP} -p 80"));
    let state = lab.dir().join("state-dock").display().to_string();
    let shell = Shell::new(&lab, 0).with("SIDECAR_STATE_DIR", &state);
    let shell = shell.with("SIDECAR_ADVERTISE_IP", "fd00:88::1");
    let problem = "other hosts cannot reach its port 80";
    let setting = shell.types(&shell.remedy("doctor", problem));
    shell.restart_with(&mut agent, setting.trim());
    shell.expect_gone("doctor", problem);
    eventually("the service responds", SETTLED, || serves(host, 9500, PAGE));
    assert!(!shell.types("sidecar explain shop").contains("cannot reach"));
}

#[test]
fn swarm_service_behind_the_routing_mesh() {
    // A swarm has the default gossip port. The agent may enter the networks of containers.
    let dock = with_visible_processes("env SIDECAR_BIND_PORT=7947", |_, _| {});
    let (engine, shell) = (&dock.engine, Shell::beside(&dock));
    engine.cli(&format!(
        "swarm init --advertise-addr {}",
        dock.lab.host(0).ip
    ));
    let create = |name: &str, port: u16, options: &str| {
        let labels = format!("ServiceName={name} ServicePort_80={port} HealthCheck=Tcp");
        let labels = labels.replace(' ', " --container-label ");
        engine.cli(&format!(
            "service create -d --no-resolve-image --stop-grace-period 0s --name {name} {options} \
             --container-label {labels} {IMAGE}"
        ));
    };
    create("shop", 9500, "-p 8080:80");
    // A task with another network, as in a stack, is reached there.
    engine.cli("network create -d overlay web");
    create("cart", 9501, "-p 8081:80 --network web");
    let line = shell.remedy("explain shop", "routing mesh");
    assert_eq!(shell.remedy("doctor", "routing mesh"), line);
    assert!(line.contains("mode=host"), "{line}");
    shell.types(&line);
    dock.await_served(9500);
    dock.await_served(9501);
    expect_no_problems(&shell);
}

#[test]
fn firewall_rule_covers_a_network_that_is_created_later() {
    let dock = Dock::alone();
    let (engine, shell) = (&dock.engine, Shell::beside(&dock));
    engine.run("shop", SHOP);
    dock.await_served(9500);
    shell.types(
        "iptables -A INPUT -i lo -j ACCEPT && iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT && \
         iptables -P INPUT DROP && nft 'add table inet own; add chain inet own input { type filter hook input \
         priority 0; policy drop; }; add rule inet own input iif lo accept; add rule inet own input ct state \
         established accept'",
    );
    shell.corrects("doctor", "drops their packets");
    engine.cli("network create later");
    engine.run("client", "--network later -l SidecarDiscover=false");
    shell.retries(&request_from("client"));
}
