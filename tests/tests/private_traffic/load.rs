//! Tunnels with more clients than the server's host has ports, and behind a firewall.

use blackbox::{Agent, GOSSIP_PORT, PROXY_IP};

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
                let socket = udp_socket(host, port, blackbox::PATIENCE);
                socket.send_to(b"lookup", service).unwrap();
                receive(&socket).unwrap();
            }
        });
    }
    let own = Vec::from_iter((0..PORTS / 4).map(|_| server.datagrams(any(0))));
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
