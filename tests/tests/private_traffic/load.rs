//! Tunnels with more clients than the server's host has ports, and behind a firewall.

use std::time::Duration;

use blackbox::{Agent, GOSSIP_PORT, PROXY_IP, eventually};

use super::*;
use crate::keys::join_token::private;

/// Size of the range of ports on the server's host.
const PORTS: u16 = 400;
/// Ports of UDP clients on that host, outside its range.
const CLIENT_PORTS_FROM: u16 = 20_000;

/// Starts a private server with few ports on the first host, and an agent for clients on the second.
fn start(lab: &Lab) -> (Process, [Agent; 2]) {
    let range = format!("net.ipv4.ip_local_port_range=40000 {}", 39_999 + PORTS);
    lab.host(0).output(&["sysctl", "-w", &range]);
    let server = serve(lab, 0);
    let token = join_token(lab, lab.host(0), "--private").token();
    let agents = [
        private(lab, 0, &token).services(&targets(0)).start(),
        private(lab, 1, &token).start(),
    ];
    for host in lab.hosts() {
        for protocol in [Protocol::Database, Protocol::Udp] {
            wait_session(host, 0, protocol);
        }
    }
    (server, agents)
}

#[test]
fn short_connections_and_lookups_leave_ports_to_the_host() {
    let lab = Lab::new(&["server", "client"]);
    let (server, client) = (lab.host(0), lab.host(1));
    let _running = start(&lab);
    client.within(|| {
        for _ in 0..2 * PORTS {
            open(client, 0, Protocol::Database)
                .unwrap()
                .close()
                .unwrap();
        }
    });
    server
        .connect((server.ip, Protocol::Database.port()).into())
        .unwrap();

    let service = (PROXY_IP, service_port(0, Protocol::Udp));
    for host in [client, server] {
        host.within(|| {
            for port in CLIENT_PORTS_FROM..CLIENT_PORTS_FROM + 2 * PORTS {
                let socket = udp_socket(host, port, blackbox::CONNECT_TIMEOUT);
                socket.send_to(b"lookup", service).unwrap();
                receive(&socket).unwrap();
            }
        });
    }
    let own = Vec::from_iter((0..PORTS / 4).map(|_| server.bind_udp(any(0))));
    assert_eq!(own.len(), usize::from(PORTS / 4));
}

#[test]
fn new_client_passes_a_firewall_that_has_forgotten_the_tunnels() {
    let lab = Lab::new(&["server", "client"]);
    let (server, client) = (lab.host(0), lab.host(1));
    let _running = start(&lab);
    open(client, 0, Protocol::Database)
        .unwrap()
        .close()
        .unwrap();
    // Only connections that begin from now on get the mark.
    let firewall = format!(
        "table inet wall {{ chain input {{ type filter hook input priority 0; \
         tcp flags == syn ct mark set 1; tcp dport {GOSSIP_PORT} ct mark != 1 drop; }}; }}"
    );
    server.output(&["nft", &firewall]);
    for protocol in [Protocol::Udp, Protocol::Database] {
        open(client, 0, protocol).unwrap().close().unwrap();
    }
}

/// Returns the keep-alive timers of a host's tunnels. `ss` prints them as `29sec` or `1min`.
fn seconds_until_probes(host: &Host) -> Vec<u32> {
    let filter = format!("dport = :{GOSSIP_PORT}");
    let sockets = host.output(&["ss", "-Htno", "state", "established", &filter]);
    let timers = sockets.split("timer:(keepalive,").skip(1);
    let seconds = |timer: &str| match timer.split_once(|char: char| !char.is_ascii_digit()) {
        Some((_, unit)) if unit.starts_with("in") => 60,
        Some((count, _)) => count.parse().unwrap(),
        None => panic!("{sockets}"),
    };
    timers.map(seconds).collect()
}

/// Many firewalls forget a connection within a minute. An unused one is not worth the probes.
#[test]
fn tunnel_is_probed_within_half_a_minute_only_while_it_is_in_use() {
    let lab = Lab::new(&["server", "client"]);
    let client = lab.host(1);
    let _running = start(&lab);
    let is_probed_soon = || {
        let timers = seconds_until_probes(client);
        timers.iter().any(|seconds| (20..=30).contains(seconds))
    };
    let session = open(client, 0, Protocol::Database).unwrap();
    assert!(is_probed_soon());
    session.close().unwrap();
    eventually("the tunnel is quiet", Duration::from_secs(8), || {
        equals(is_probed_soon(), false)
    });
}
