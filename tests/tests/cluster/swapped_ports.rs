//! Ports from Docker's range that pass to other services while their host is off the network.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use blackbox::{Agent, AgentBuilder, Host, Lab, Responder, eventually};
use serde_json::Value;

use crate::{
    fixtures::{agent::stop_for_restart, check::*, plane::*},
    upgrade,
};

const SHOP: u16 = 10_000;
const WIKI: u16 = 10_001;
/// Ports in Docker's range, and beyond those that the kernel gives to clients.
const PORTS: [u16; 2] = [61_001, 61_002];

fn services([shop, wiki]: [u16; 2]) -> [Value; 2] {
    [
        target("shop", "http", shop, SHOP),
        target("wiki", "http", wiki, WIKI),
    ]
}

/// Starts both services on the first host. Each server responds with its port, and keeps no
/// connection.
fn start(lab: &Lab, server: AgentBuilder<'_>) -> ([Agent; 2], [Responder; 2]) {
    let servers = PORTS.map(|port| {
        let server = Responder::start(lab.host(0), any(port));
        let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 5";
        server.set_raw("/", &format!("{head}\r\n\r\n{port}"));
        server
    });
    let agents = [
        server.services(&services(PORTS)).start(),
        AgentBuilder::new(lab, 1).start(),
    ];
    wait("the shop is routed", || serves(lab.host(1), SHOP, "61001"));
    (agents, servers)
}

fn order(client: &Host) -> TcpStream {
    let mut stream = client.connect(proxied(SHOP)).unwrap();
    let request = "POST / HTTP/1.1\r\nhost: lab\r\nconnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

#[track_caller]
fn assert_answered_by(mut order: TcpStream, port: u16) {
    let mut response = String::new();
    order.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    order.read_to_string(&mut response).unwrap();
    assert!(response.ends_with(&port.to_string()), "{response}");
}

fn wait_for_unanswered_connect(client: &Host) {
    wait("the proxy connects", || {
        contains(client.output(&["ss", "-tn", "state", "syn-sent"]), ":61001")
    });
}

#[test]
fn waiting_clients_reach_their_service_at_its_new_port() {
    for lasts_until_death in [false, true] {
        let lab = Lab::new(&["server", "client"]);
        let (mut agents, _servers) = start(&lab, AgentBuilder::new(&lab, 0));
        let outage = lab.drop_packets(0, "");
        let waiting = order(lab.host(1));
        wait_for_unanswered_connect(lab.host(1));
        announce(&lab, &mut agents[0], &services([PORTS[1], PORTS[0]]));
        wait("the ports are swapped", || {
            serves(lab.host(0), SHOP, "61002").and_then(|()| serves(lab.host(0), WIKI, "61001"))
        });
        if lasts_until_death {
            wait("the host is dead", || agents[1].expect_members(&["client"]));
        }
        drop(outage);
        assert_answered_by(waiting, PORTS[1]);
        assert_answered_by(order(lab.host(1)), PORTS[1]);
    }
}

#[test]
fn host_of_the_previous_release_gets_its_waiting_clients() {
    let lab = Lab::new(&["server", "client"]);
    let server = AgentBuilder::new(&lab, 0).program(&upgrade::before());
    let (agents, _servers) = start(&lab, server);
    let outage = lab.drop_packets(0, "");
    let waiting = order(lab.host(1));
    wait("the host is dead", || agents[1].expect_members(&["client"]));
    drop(outage);
    assert_answered_by(waiting, PORTS[0]);
}

#[test]
fn restart_of_the_servers_agent_fails_no_client() {
    let lab = Lab::new(&["server", "client"]);
    let (mut agents, _servers) = start(&lab, AgentBuilder::new(&lab, 0));
    stop_for_restart(&mut agents[0]);
    assert_answered_by(order(lab.host(1)), PORTS[0]);
    let loss = lab.drop_packets(0, "tcp dport 61001");
    let waiting = order(lab.host(1));
    wait_for_unanswered_connect(lab.host(1));
    drop(loss);
    agents[0].restart();
    assert_answered_by(waiting, PORTS[0]);
}

#[test]
fn lost_packet_delays_a_client_only_briefly_with_or_without_its_agent() {
    // Less than the time for which a proxy waits for a confirmation.
    const LIMIT: Duration = Duration::from_secs(8);
    let lab = Lab::new(&["server", "client"]);
    let (mut agents, _servers) = start(&lab, AgentBuilder::new(&lab, 0));
    for has_agent in [true, false] {
        if !has_agent {
            stop_for_restart(&mut agents[1]);
        }
        let loss = lab.drop_packets(0, "tcp dport 61001");
        let waiting = order(lab.host(1));
        wait_for_unanswered_connect(lab.host(1));
        drop(loss);
        waiting.set_nonblocking(true).unwrap();
        eventually("a response", LIMIT, || {
            waiting.peek(&mut [0]).map_err(describe)
        });
        waiting.set_nonblocking(false).unwrap();
        assert_answered_by(waiting, PORTS[0]);
    }
}
