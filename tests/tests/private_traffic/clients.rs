//! Clients of private services, and of all services of a closed host: the host and its containers, and no other machine.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream, UdpSocket},
    sync::Arc,
    time::Duration,
};

use blackbox::{Agent, AgentBuilder, Host, Lab, PROXY_IP, Responder, echo};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    fixtures::{
        agent::{cli, cli_ok, get_json, stop},
        check::*,
        plane::*,
    },
    keys::join_token::{join_token, private},
};

const SETTING: &str = "SIDECAR_PRIVATE_CLIENTS";
/// Service ports of the private host, and of an instance with a published port.
const PRIVATE: Ports = Ports {
    web: 10_000,
    echo: 10_001,
    udp: 10_002,
};
const PUBLISHED: Ports = Ports {
    web: 10_010,
    echo: 10_011,
    udp: 10_012,
};
/// Ports of the servers.
const REAL: Ports = Ports {
    web: 8000,
    echo: 8001,
    udp: 8002,
};
/// Time for one reply to a datagram.
const REPLY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
struct Ports {
    web: u16,
    echo: u16,
    udp: u16,
}

impl Ports {
    fn targets(self) -> Vec<Value> {
        let name = |port: u16| format!("service-{port}");
        vec![
            target(&name(self.web), "http", REAL.web, self.web),
            target(&name(self.echo), "tcp", REAL.echo, self.echo),
            udp_target(&name(self.udp), REAL.udp, self.udp),
        ]
    }

    fn wait_served(self, client: &Host) {
        wait(&format!("{self:?} serve {}", client.name), || {
            serves(client, self.web, "web")?;
            connect_echo(client, self.echo)?;
            exchange(&udp_socket(client, 0, REPLY), proxied(self.udp))
        });
    }

    fn expect_refused(self, client: &Host, agent: &Agent) {
        expect_refusal(agent, self.web, || {
            assert!(serves(client, self.web, "web").is_err());
        });
        expect_refusal(agent, self.echo, || {
            assert!(connect_echo(client, self.echo).is_err());
        });
        expect_dropped(&udp_socket(client, 0, REPLY), proxied(self.udp), agent);
    }
}

#[test]
fn other_machines_are_refused_without_net_admin_until_the_setting_names_them() {
    let lab = Lab::new(&["gateway", "vault", "other"]);
    let (gateway, other) = (lab.host(0), lab.host(2));
    let token = join_token(&lab, gateway, "").token();
    let _servers = [serve(gateway), serve(lab.host(1))];
    let _vault = start_vault(&lab, 1, &token);
    ip(gateway, &format!("addr add {PROXY_IP}/32 dev lo"));
    route_through(other, gateway);
    let agent = without_capabilities(&lab, private(&lab, 0, &token), "-net_admin");
    let mut agent = agent.services(&PUBLISHED.targets()).start();
    PRIVATE.wait_served(gateway);
    PUBLISHED.wait_served(gateway);
    assert!(!explain(gateway, PRIVATE.web).contains(SETTING));
    assert!(!cli(gateway, "doctor").1.contains(SETTING));

    PRIVATE.expect_refused(other, &agent);
    let container = container(&lab);
    assert_eq!(serves(&container, PRIVATE.web, "web"), Ok(()));
    PRIVATE.wait_served(&container);
    PRIVATE.expect_refused(other, &agent);
    let logged = || agent.count_log_lines("refuses another machine");
    wait("each port logs once", || equals(logged(), 3));
    let remedy = format!("{SETTING}={}", other.ip);
    for port in [PRIVATE.web, PRIVATE.echo, PRIVATE.udp] {
        assert_eq!(contains(explain(gateway, port), &remedy), Ok(()));
    }
    assert!(!explain(gateway, PUBLISHED.web).contains(SETTING));
    let report = cli(gateway, "doctor").1;
    assert_eq!(report.matches(&remedy).count(), 3, "{report}");

    // The other machine has the address and the port of the container's session.
    let session = udp_socket(&container, 4000, REPLY);
    assert_eq!(exchange(&session, proxied(PRIVATE.udp)), Ok(()));
    let no_filter = "sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0";
    execute(gateway, no_filter).unwrap();
    ip(other, &format!("addr add {}/32 dev lo", container.ip));
    let twin = other.bind_udp((container.ip, 4000).into());
    expect_dropped(&twin, proxied(PRIVATE.udp), &agent);
    ip(other, &format!("addr del {}/32 dev lo", container.ip));

    for value in [&other.ip.to_string(), "virbr0,eth*"] {
        let before = workers(gateway);
        stop(&mut agent, Signal::USR1);
        agent.set_env(SETTING, value);
        start_again(&mut agent);
        wait("another proxy serves", || {
            let now = workers(gateway);
            ensure(now.iter().any(|worker| !before.contains(worker)), now)
        });
        PRIVATE.wait_served(other);
    }
}

#[test]
fn host_refuses_other_machines_at_all_ports_from_its_first_key_on() {
    let lab = Lab::new(&["gateway", "other"]);
    let (gateway, other, container) = (lab.host(0), lab.host(1), container(&lab));
    let _servers = serve(gateway);
    route_through(other, gateway);
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_SEEDS", &gateway.ip.to_string());
    let mut agent = agent.services(&PUBLISHED.targets()).start();
    PUBLISHED.wait_served(other);
    let of_container = connect_echo(&container, PUBLISHED.echo).unwrap();

    stop(&mut agent, Signal::USR1);
    agent.set_env("SIDECAR_GOSSIP_KEY", cli_ok(gateway, "keygen").trim());
    start_again(&mut agent);
    wait("the refusal names the setting", || {
        let response = other.get(proxied(PUBLISHED.web), "/").map_err(describe)?;
        equals(response.status, 403)?;
        contains(response.body, SETTING)
    });
    let remedy = format!("{SETTING}={}", other.ip);
    wait("explain has the fix", || {
        contains(explain(gateway, PUBLISHED.web), &remedy)
    });
    expect_refusal(&agent, PUBLISHED.echo, || {
        assert!(connect_echo(other, PUBLISHED.echo).is_err());
    });
    expect_dropped(&udp_socket(other, 0, REPLY), proxied(PUBLISHED.udp), &agent);
    assert_eq!(ping(&of_container), Ok(()));
    PUBLISHED.wait_served(gateway);
    PUBLISHED.wait_served(&container);
    let routes = get_json(&agent, "/api/v2/routes").unwrap();
    assert_ne!(routes["routes"][0]["private"], true, "{routes}");

    stop(&mut agent, Signal::USR1);
    agent.set_env(SETTING, &other.ip.to_string());
    start_again(&mut agent);
    PUBLISHED.wait_served(other);
}

#[test]
fn fresh_host_serves_pods_of_each_network_layout_and_no_other_machine() {
    let lab = Lab::new(&["node", "other"]);
    let (node, other, pod) = (lab.host(0), lab.host(1), lab.add_network_behind(0));
    let _servers = serve(node);
    route_through(other, node);
    let agent = AgentBuilder::new(&lab, 0).env_remove("SIDECAR_SEEDS");
    let agent = agent.services(&PUBLISHED.targets()).start();
    let calico = "ip addr flush dev behind; echo 1 >/proc/sys/net/ipv4/conf/behind/proxy_arp
        ip addr add 172.31.0.1/32 dev lo; ip route add 172.31.0.2 dev behind";
    let ptp = "ip addr del 172.31.0.1/32 dev lo; ip addr add 172.31.0.1/32 dev behind";
    // The route to the pods has the node's own address as its gateway.
    let cilium = "ip route del 172.31.0.2; ip route add 172.31.0.0/24 via 172.31.0.1 dev behind";
    let flannel = "ip addr flush dev behind; ip link add cni0 up type bridge
        ip link set behind master cni0; ip addr add 172.31.0.1/24 dev cni0";
    for (number, layout) in (2..).zip([calico, ptp, cilium, flannel]) {
        node.output(&["sh", "-ec", layout]);
        ip(&pod, "neigh flush all");
        // A new address, so that the proxy has no route to it in its cache.
        let address = format!("172.31.0.{}", number + 10);
        ip(&pod, &format!("addr add {address}/24 dev eth0"));
        ip(
            &pod,
            &format!("route replace default via 172.31.0.1 src {address}"),
        );
        if [calico, ptp].contains(&layout) {
            ip(node, &format!("route add {address} dev behind"));
        }
        PUBLISHED.wait_served(&pod);
    }
    PUBLISHED.expect_refused(other, &agent);
}

/// The operator has chosen a bind address for other machines.
#[test]
fn open_connection_of_another_machine_ends_when_its_route_turns_private() {
    let lab = Lab::new(&["gateway", "vault", "other"]);
    let (gateway, other) = (lab.host(0), lab.host(2));
    let token = join_token(&lab, gateway, "").token();
    let _servers = [serve(gateway), serve(lab.host(1))];
    let mut vault = start_vault(&lab, 1, &token);
    let agent = private(&lab, 0, &token).services(&PUBLISHED.targets());
    let agent = agent.env("SIDECAR_BIND_IP", "").start();
    ip(gateway, &format!("addr add {PROXY_IP}/32 dev lo"));
    route_through(other, gateway);
    let container = container(&lab);
    PUBLISHED.wait_served(other);
    let open = |client: &Host| {
        let stream = client.connect(proxied(PUBLISHED.web)).unwrap();
        let socket = udp_socket(client, 0, REPLY);
        assert_eq!(request(&stream), Ok(()));
        assert_eq!(exchange(&socket, proxied(PUBLISHED.udp)), Ok(()));
        (stream, socket)
    };
    let (of_other, of_container) = (open(other), open(&container));

    announce(&lab, &mut vault, &PUBLISHED.targets());
    wait("both routes have a tunnel", || {
        let proxy = get_json(&agent, "/api/v2/proxy")?;
        contains(port_in(&proxy, PUBLISHED.web), "via")?;
        contains(port_in(&proxy, PUBLISHED.udp), "via")
    });
    expect_refusal(&agent, PUBLISHED.web, || {
        assert!(request(&of_other.0).is_err());
    });
    expect_dropped(&of_other.1, proxied(PUBLISHED.udp), &agent);
    assert_eq!(request(&of_container.0), Ok(()));
    assert_eq!(exchange(&of_container.1, proxied(PUBLISHED.udp)), Ok(()));
}

#[test]
fn every_data_plane_refuses_other_machines() {
    let lab = Lab::new(&[&Plane::HOSTS[..], &["vault", "other"]].concat());
    let (vault, other) = (Plane::ALL.len(), lab.host(Plane::ALL.len() + 1));
    let token = join_token(&lab, lab.host(0), "").token();
    let _server = serve(lab.host(vault));
    let _vault = start_vault(&lab, vault, &token);
    let planes = Plane::ALL.into_iter().enumerate();
    let proxies = Vec::from_iter(planes.map(|(host, plane)| plane.on(&lab, host)));
    let start = |proxy: &Proxy<'_>| {
        let agent: AgentBuilder<'_> = proxy.agent(&[]).env_remove("SIDECAR_CLUSTER_NAME");
        agent.env("SIDECAR_JOIN", &token).start()
    };
    for agent in &Vec::from_iter(proxies.iter().map(start)) {
        PRIVATE.wait_served(&agent.host);
        route_through(other, &agent.host);
        PRIVATE.expect_refused(other, agent);
    }
}

#[test]
fn proxy_at_all_addresses_tells_clients_apart_in_both_families() {
    let lab = Lab::new(&["gateway", "other"]);
    let (gateway, other, container) = (lab.host(0), lab.host(1), container(&lab));
    for (host, address) in [
        (gateway, "fd00:1::1/64 dev eth0"),
        (other, "fd00:1::2/64 dev eth0"),
        (gateway, "fd00:2::1/64 dev docker0"),
        (&container, "fd00:2::2/64 dev eth0"),
    ] {
        ip(host, &format!("addr add {address} nodad"));
    }
    ip(&container, "-6 route add default via fd00:2::1");
    let _server = serve(gateway);
    let token = join_token(&lab, gateway, "--private").token();
    let agent = private(&lab, 0, &token).env("SIDECAR_BIND_IP", "::");
    let agent = agent.services(&PRIVATE.targets()).start();
    for address in [gateway.address, "fd00:1::1".parse().unwrap()] {
        let at = |port| SocketAddr::new(address, port);
        let connect = |client: &Host| ping(&client.connect(at(PRIVATE.echo)).map_err(describe)?);
        let socket = |client: &Host| {
            let socket = client.bind_udp("[::]:0".parse().unwrap());
            socket.set_read_timeout(Some(REPLY)).unwrap();
            socket
        };
        for client in [gateway, &container] {
            wait(&format!("{address} serves {}", client.name), || {
                connect(client)?;
                exchange(&socket(client), at(PRIVATE.udp))
            });
        }
        expect_refusal(&agent, PRIVATE.echo, || assert!(connect(other).is_err()));
        expect_dropped(&socket(other), at(PRIVATE.udp), &agent);
    }
}

/// Starts the servers at the [`REAL`] ports.
fn serve(host: &Arc<Host>) -> Responder {
    echo(host, any(REAL.echo));
    respond_udp(host, REAL.udp, |datagram, _| datagram.into());
    respond(host, REAL.web, "web")
}

/// Starts the agent of a host that others reach only through tunnels.
fn start_vault(lab: &Lab, host: usize, token: &str) -> Agent {
    let agent = private(lab, host, token).env("SIDECAR_PRIVATE", "true");
    agent.services(&PRIVATE.targets()).start()
}

fn ip(host: &Host, arguments: &str) {
    execute(host, &format!("ip {arguments}")).unwrap();
}

fn route_through(machine: &Host, gateway: &Host) {
    let route = format!("route replace {PROXY_IP} via {}", gateway.ip);
    ip(machine, &route);
}

fn explain(host: &Host, port: u16) -> String {
    cli_ok(host, &format!("explain service-{port}"))
}

/// Sends a datagram to an echo service and checks the reply.
fn exchange(socket: &UdpSocket, to: SocketAddr) -> Check {
    socket.send_to(b"ping", to).map_err(describe)?;
    equals(receive(socket)?.0, "ping")
}

/// Sends a request on an open connection and reads the whole response.
fn request(mut stream: &TcpStream) -> Check {
    let head = b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n";
    stream.write_all(head).map_err(describe)?;
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\nweb") {
        let mut byte = [0];
        stream.read_exact(&mut byte).map_err(describe)?;
        response.extend(byte);
    }
    Ok(())
}

/// Entry of a service port in `/api/v2/proxy`, of either protocol.
fn port_in(proxy: &Value, number: u16) -> &Value {
    let lists = [&proxy["ports"], &proxy["udp_ports"]];
    let mut ports = lists.into_iter().filter_map(Value::as_array).flatten();
    let port = ports.find(|port| port["service_port"] == number);
    port.unwrap_or(&Value::Null)
}

/// Checks that the API and the metrics count one refusal for `act`.
fn expect_refusal(agent: &Agent, port: u16, act: impl FnOnce()) {
    let series = format!("sidecar_proxy_refused_total{{service_port=\"{port}\"");
    let expected = metric(agent, &series).unwrap() + 1.0;
    act();
    wait("the refusal is counted", || {
        equals(metric(agent, &series)?, expected)?;
        let proxy = get_json(agent, "/api/v2/proxy")?;
        equals(&port_in(&proxy, port)["refused_total"], expected)
    });
}

/// Checks that a datagram is refused, and has no reply by the time at which that is published.
fn expect_dropped(socket: &UdpSocket, to: SocketAddr, agent: &Agent) {
    expect_refusal(agent, to.port(), || {
        socket.send_to(b"ping", to).unwrap();
    });
    socket.set_nonblocking(true).unwrap();
    assert!(receive(socket).is_err());
}
