//! Clients in containers of Docker, and behind pasta.

use super::*;

fn run_container(engine: &Engine, name: &str, labels: &[&str]) {
    let mut command = vec![
        "run",
        "--name",
        name,
        "-P",
        "-d",
        "-l",
        "HealthCheck=AlwaysSuccessful",
    ];
    command.extend(labels.iter().flat_map(|it| ["-l", it]));
    command.push(IMAGE);
    engine.docker(&command);
}

/// Containers reach a published port and a container's own address from all networks.
fn containers_are_reached(options: &[&str], by_kernel: u64) {
    let lab = Lab::new(&["dock"]);
    let host = lab.host(0).clone();
    host.control_group();
    let engine = Engine::start_with(&lab, &host, "container\n", options);
    engine.docker(&["network", "create", "other"]);
    let labels = ["ServiceName=web", "ServicePort_80=9800", "ProxyMode=tcp"];
    run_container(&engine, "web", &labels);
    let own = [
        "ServiceName=own",
        "ServicePort_80=9802",
        "ProxyMode=tcp",
        "SidecarNetwork=bridge",
    ];
    run_container(&engine, "own", &own);
    run_container(&engine, "early", &["SidecarDiscover=false"]);
    let agent = kernel(&lab, 0, &[])
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &engine.url())
        .start();
    for network in ["bridge", "other", "host"] {
        let name = format!("in-{network}");
        let network = format!("--network={network}");
        let command = ["/bin/busybox", "sleep", "600"];
        let run = [
            "run",
            "-d",
            "--name",
            &name,
            &network,
            "-l",
            "SidecarDiscover=false",
            IMAGE,
        ];
        engine.docker(&[&run[..], &command].concat());
    }
    eventually("the host reaches it", SETTLED, || {
        serves(&agent, by_kernel + 1)?;
        served_by(&host, OTHER, &["container"])?;
        served_by(&host, WEB, &["container"])
    });
    for port in [WEB, OTHER] {
        let url = format!("http://{PROXY_IP}:{port}/");
        for client in ["early", "in-bridge", "in-other", "in-host", "web"] {
            let busybox = "/bin/busybox";
            let wget = [busybox, "timeout", "5", busybox, "wget", "-qO-", &url];
            let answer = engine.docker(&[&["exec", client][..], &wget].concat());
            assert_eq!(answer, "container", "{client} {port}");
        }
    }
}

#[test]
fn containers_in_all_networks_connect_directly() {
    containers_are_reached(&[], 1);
}

#[test]
fn containers_behind_pure_translation_are_reached_through_the_proxy() {
    containers_are_reached(&["--userland-proxy=false"], 0);
}

#[test]
fn connection_from_a_container_survives_the_drain_of_the_last_remote_endpoint() {
    let lab = Lab::new(&["near", "far"]);
    let behind = container_network(&lab);
    let _responder = responder(lab.host(1), 8300, "far");
    let near = kernel(&lab, 0, &[]).start();
    let far = kernel(&lab, 1, &[target("web", "tcp", 8300, WEB, 1)]).start();
    eventually("the kernel has it", SETTLED, || serves(&near, 1));
    let mut held = Held::to(&behind, WEB, "far");
    drain(&far, "web");
    throughout("the connection continues", REPAIRED, || {
        held.ask().map(drop).map_err(|error| error.to_string())
    });
}

/// A program that has the port numbers of the instance and of the service, and prints the answers of the services.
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
fn container_with_the_address_of_its_host_reaches_the_instances_of_that_host() {
    require("pasta");
    let lab = Lab::new(&["near", "far"]);
    let host = lab.host(0);
    let _responders = Responder::on_each(&lab, 8300);
    let echo = host.datagrams((Ipv4Addr::UNSPECIFIED, 8300).into());
    std::thread::spawn(move || {
        let (_, client) = echo.recv_from(&mut [0; 64]).expect("a datagram");
        echo.send_to(b"echo", client).expect("it is sent");
    });
    let web = target("web", "tcp", 8300, WEB, 1);
    let near = kernel(&lab, 0, &[web.clone(), datagram_target("echo", 8300, WEB)]).start();
    let _far = kernel(&lab, 1, &[web]).start();
    is_ready(&near);
    eventually("both are reached", SETTLED, || {
        serves(&near, 2)?;
        served_by(host, WEB, &["far", "near"])
    });
    // pasta copies the interface of the default route.
    host.said(&["ip", "route", "replace", "default", "via", "10.88.0.254"]);
    let client = lab.write("client.py", PASTA_CLIENT);
    // The options of Podman.
    let command = format!(
        "pasta --quiet --foreground --runas 0 --config-net --no-map-gw -t none -u none -T none -U none \
         -- python3 {} {PROXY_IP} {WEB}",
        client.display()
    );
    let answers = host.said(&["sh", "-c", &command]);
    let counts = ["near", "far", "echo"].map(|name| answers.matches(name).count());
    assert_eq!(counts, [4, 4, 1], "{answers}");
}
