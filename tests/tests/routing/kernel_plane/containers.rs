//! Clients in containers of Docker, and behind pasta.

use blackbox::{DockerDaemon, IMAGE};

use super::*;

/// Containers reach a published port and a container's own address from all networks. The kernel has `by_kernel` of the
/// two services, and makes `direct` of the five connections to the published port.
fn containers_are_reached(options: &[&str], by_kernel: u64, direct: f64) {
    let lab = Lab::new(&["dock"]);
    let host = lab.host(0);
    // Containers are in the group of their daemon, not in that of their host.
    let group = DockerDaemon::control_group(&lab).display().to_string();
    let daemon = DockerDaemon::start_with(&lab, host, "container\n", options);
    let docker = |command: String| daemon.docker(&Vec::from_iter(command.split_whitespace()));
    daemon.docker(&["network", "create", "other"]);
    // These two are also the clients that start before the agent.
    for (name, port, label) in [("web", WEB, ""), ("own", OTHER, "-l SidecarNetwork=bridge")] {
        docker(format!(
            "run -d -P --name {name} -l HealthCheck=AlwaysSuccessful -l ProxyMode=tcp \
             -l ServiceName={name} -l ServicePort_80={port} {label} {IMAGE}"
        ));
    }
    let agent = kernel(&lab, 0, &[])
        .env("SIDECAR_CGROUP", &group)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &daemon.url())
        .start();
    for network in ["bridge", "other", "host"] {
        docker(format!(
            "run -d --name in-{network} --network {network} -l SidecarDiscover=false {IMAGE} \
             /bin/busybox sleep 600"
        ));
    }
    wait_redirected(&agent, by_kernel);
    wait_served(host, OTHER, "container");
    wait_served(host, WEB, "container");
    for client in ["web", "own", "in-bridge", "in-other", "in-host"] {
        let pages = docker(format!(
            "exec {client} /bin/busybox timeout 10 /bin/busybox wget -qO- \
             http://{PROXY_IP}:{WEB}/ http://{PROXY_IP}:{OTHER}/"
        ));
        assert_eq!(pages, "container\ncontainer", "{client}");
    }
    let series = format!("sidecar_kernel_connections_total{{service_port=\"{WEB}\"");
    wait("the kernel counts its connections", || {
        equals(metric(&agent, &series)?, direct)
    });
}

#[test]
fn containers_in_all_networks_connect_directly() {
    containers_are_reached(&[], 2, 5.0);
}

#[test]
fn ports_published_by_nat_alone_go_through_the_proxy() {
    containers_are_reached(&["--userland-proxy=false"], 1, 0.0);
}

#[test]
fn container_connection_survives_drain_of_the_last_endpoint() {
    let lab = Lab::new(&["near", "far"]);
    let behind = container_network(&lab);
    let _server = respond(lab.host(1), 8300, "far");
    let near = kernel(&lab, 0, &[]).start();
    let far = announcer(&lab, &[web(8300)]);
    wait_redirected(&near, 1);
    let connection = Connection::to(&behind, WEB, "far");
    cli_ok(&far.host, "drain web --wait");
    throughout("the connection is open", TWO_CHECKS, || {
        connection.is_open()
    });
}

/// A program that has the port numbers of the instance and of the service, and prints the responses of the services.
const PASTA_CLIENT: &str = r#"
import socket, sys, urllib.request
ip, port = sys.argv[1], int(sys.argv[2])
listeners = [socket.create_server(("", number)) for number in (8300, port)]
for host in [ip] * 4 + [f"[::ffff:{ip}]"] * 4:
    print(urllib.request.urlopen(f"http://{host}:{port}/", timeout=5).read().decode().strip())
client = socket.socket(type=socket.SOCK_DGRAM)
client.settimeout(5)
client.sendto(b"datagram", (ip, port))
print(client.recv(64).decode())
"#;

#[test]
fn container_with_its_hosts_address_reaches_local_instances() {
    let lab = Lab::new(&["near", "far"]);
    let host = lab.host(0);
    let _servers = Responder::on_each(&lab, 8300);
    respond_udp(host, 8300, |_, _| b"echo".into());
    let near = kernel(&lab, 0, &[web(8300), udp_target("echo", 8300, WEB)]).start();
    let _far = announcer(&lab, &[web(8300)]);
    wait_ready(&near);
    wait_redirected(&near, 2);
    wait_balanced(host, WEB, &["far", "near"]);
    // pasta copies the interface of the default route.
    execute(host, "ip route replace default via 10.88.0.254").unwrap();
    // The options of Podman.
    let command = format!(
        "pasta --quiet --foreground --runas 0 --config-net --no-map-gw -t none -u none -T none -U none \
         -- python3 {} {PROXY_IP} {WEB}",
        lab.write("client.py", PASTA_CLIENT).display()
    );
    let output = execute(host, &command).unwrap();
    let counts = ["near", "far", "echo"].map(|name| output.matches(name).count());
    assert_eq!(counts, [4, 4, 1], "{output}");
}
