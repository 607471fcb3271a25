//! The kernel data plane, tested with clients on a host and behind it.

mod containers;
mod requirements;
mod sockets;
mod upgrades;

use std::{
    io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpStream},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Host, Lab, PROXY_IP, Responder, Route, require, sidecar, throughout,
    under_load,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{cli_ok, get_json, stop},
    check::*,
    plane::*,
};

const WEB: u16 = 9800;
const PAGE: u16 = 9801;
const OTHER: u16 = 9802;
/// Time in which the agent checks the kernel's state twice.
const TWO_CHECKS: Duration = Duration::from_secs(2);
const TABLE: &str = "sidecar_7946";

/// An instance of `web` at this port.
fn web(port: u16) -> Value {
    target("web", "tcp", port, WEB)
}

fn kernel<'lab>(lab: &'lab Lab, host: usize, services: &[Value]) -> AgentBuilder<'lab> {
    require("nft");
    AgentBuilder::new(lab, host).kernel().services(services)
}

/// Starts an agent on the second host that only announces services.
fn announcer(lab: &Lab, services: &[Value]) -> Agent {
    let agent = AgentBuilder::new(lab, 1).services(services);
    agent.env("SIDECAR_PROXY", "none").start()
}

/// Status of the kernel data plane in the agent's API.
fn status(agent: &Agent) -> Check<Value> {
    Ok(get_json(agent, "/api/v2/local")?["kernel"].take())
}

/// Waits until a field of the status has this value.
fn wait_count(agent: &Agent, field: &str, count: u64) {
    wait(field, || equals(&status(agent)?[field], count));
}

/// Checks that the BPF programs have the routes of so many services.
fn redirects(agent: &Agent, services: u64) -> Check {
    let status = status(agent)?;
    let fields = ["mechanism", "state", "services"].map(|field| &status[field]);
    ensure(
        json!(fields) == json!(["sockets", "applied", services]),
        &status,
    )
}

fn wait_redirected(agent: &Agent, services: u64) {
    wait("the kernel has the routes", || redirects(agent, services));
}

fn wait_balanced(host: &Host, port: u16, instances: &[&str]) {
    wait("the instances respond", || balances(host, port, instances));
}

fn table(host: &Host, name: &str) -> Check<String> {
    execute(host, &format!("nft -a list table inet {name}"))
}

/// A network behind the first host. It has a process, by which the agent finds it.
fn container_network(lab: &Lab) -> Arc<Host> {
    lab.host(0).control_group();
    let behind = lab.add_network_behind(0);
    behind.output(&["sh", "-c", "sleep 120 >/dev/null 2>&1 &"]);
    behind
}

/// A persistent HTTP connection to a named instance.
#[derive(Debug)]
struct Connection {
    stream: TcpStream,
    instance: &'static str,
}

impl Connection {
    /// Opens connections to a service port until one leads to this instance.
    fn to(host: &Host, port: u16, instance: &'static str) -> Self {
        let attempts = (0..64).map(|_| host.connect(proxied(port)).unwrap());
        let mut attempts = attempts.map(|stream| Self { stream, instance });
        let connection = attempts.find(|connection| connection.request().unwrap() == instance);
        connection.expect("a connection leads to the instance")
    }

    /// Sends a request and returns the body of its response.
    fn request(&self) -> io::Result<String> {
        (&self.stream).write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")?;
        let (mut reader, mut head) = (BufReader::new(&self.stream), String::new());
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        let (_, length) = head.split_once("Content-Length: ").unwrap();
        io::read_to_string(reader.take(length.trim().parse().unwrap()))
    }

    fn is_open(&self) -> Check {
        equals(self.request().map_err(describe)?, self.instance)
    }

    /// Waits until the connection is reset.
    fn wait_reset(&self) {
        wait("the connection is reset", || match self.request() {
            Ok(body) => Err(format!("{body} responds")),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(()),
            // The translation ended between a request and its response. The next request gets the reset.
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(error.to_string()),
            Err(error) => panic!("{error:?} instead of a reset"),
        });
    }

    /// Waits until the host's kernel closes the connection.
    fn wait_aborted(&self) {
        wait("the connection is aborted", || match self.request() {
            Ok(body) => Err(format!("{body} responds")),
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => Ok(()),
            // An earlier poll has consumed the error.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            Err(error) => panic!("{error:?}"),
        });
    }
}

fn all_open<'a>(connections: impl IntoIterator<Item = &'a Connection>) -> Check {
    connections.into_iter().try_for_each(Connection::is_open)
}

/// Starts the service `web` and an agent on the first host, and waits until the kernel serves it.
fn serving_web(lab: &Lab) -> (Responder, Agent) {
    let responder = respond(lab.host(0), 8300, "web");
    let agent = kernel(lab, 0, &[web(8300)]).start();
    wait_redirected(&agent, 1);
    wait_served(&agent.host, WEB, "web");
    (responder, agent)
}

/// Directory of the attached programs.
fn programs(host: &Host) -> PathBuf {
    let namespace = host.output(&["readlink", "/proc/self/ns/net"]);
    let number: String = namespace.chars().filter(char::is_ascii_digit).collect();
    format!("/sys/fs/bpf/sidecar-{number}-7946").into()
}

fn wait_detached(host: &Host) {
    let directory = programs(host);
    wait("the programs are detached", || {
        ensure(!directory.exists(), &directory)
    });
}

#[test]
fn connections_survive_weight_and_drain_but_not_removal() {
    let lab = Lab::new(&["solo"]);
    let (host, behind) = (lab.host(0), container_network(&lab));
    let _servers = [(8300, "first"), (8301, "second"), (8302, "other")]
        .map(|(port, name)| respond(host, port, name));
    // Only the second instance is of this host, so that the drain is unambiguous.
    let first = with(web(8300), "Hostname", "elsewhere");
    let (heavy, second) = (
        with(first.clone(), "Weight", 3),
        with(web(8301), "Weight", 1),
    );
    let other = target("other", "tcp", 8302, OTHER);
    let services = [with(first, "Weight", 1), second.clone(), other.clone()];
    let mut agent = kernel(&lab, 0, &services).start();
    wait_redirected(&agent, 2);
    wait_balanced(host, WEB, &["first", "second"]);
    let connect = |port, name| [host, &behind].map(|client| Connection::to(client, port, name));
    let mut staying = Vec::from(connect(WEB, "first"));
    staying.extend(connect(OTHER, "other"));
    let removed = connect(WEB, "second");
    // A connection to the same instance that is not redirected.
    let (stream, instance) = (host.connect((host.ip, 8301).into()).unwrap(), "second");
    staying.push(Connection { stream, instance });

    under_load(host, &[WEB, OTHER], || {
        announce(&lab, &mut agent, &[heavy.clone(), second, other.clone()]);
        wait("turns follow the weights", || {
            let counts = host.count_responses(WEB, 32)?;
            ensure(matches!(counts.get("second"), Some(7..=9)), counts)
        });
        drain(&agent, "web");
        wait("the drained instance gets no connection", || {
            equals(host.count_responses(WEB, 16)?.get("first"), Some(&16))
        });
        all_open(staying.iter().chain(&removed)).unwrap();
        announce(&lab, &mut agent, &[heavy, other]);
        removed.iter().for_each(Connection::wait_aborted);
    });
    all_open(&staying).unwrap();
    wait_count(&agent, "dead_endpoints", 1);
}

#[test]
fn aborts_connections_to_removed_instances_and_lost_hosts() {
    let lab = Lab::new(&["near", "far"]);
    let _server = respond(lab.host(1), 8300, "far");
    let near = kernel(&lab, 0, &[]).start();
    let mut far = announcer(&lab, &[web(8300)]);
    let clients = [lab.host(0), &container_network(&lab)];
    let connect = || {
        wait_redirected(&near, 1);
        clients.map(|client| {
            wait_served(client, WEB, "far");
            Connection::to(client, WEB, "far")
        })
    };
    let connections = connect();
    announce(&lab, &mut far, &[]);
    connections.iter().for_each(Connection::wait_aborted);
    for client in clients {
        wait_closed(client, WEB);
    }
    wait_count(&near, "dead_endpoints", 1);

    announce(&lab, &mut far, &[web(8300)]);
    let connections = connect();
    wait_count(&near, "dead_endpoints", 0);
    // A dead host sends no tombstones.
    lab.set_link_up(1, false);
    wait_count(&near, "dead_endpoints", 1);
    connections.iter().for_each(Connection::wait_aborted);
}

#[test]
fn service_changes_its_mode_without_a_failed_request() {
    let lab = Lab::new(&["solo"]);
    let (_server, mut agent) = serving_web(&lab);
    let connection = Connection::to(lab.host(0), WEB, "web");
    under_load(lab.host(0), &[WEB], || {
        for (mode, services) in [("http", 0), ("tcp", 1)] {
            announce(&lab, &mut agent, &[target("web", mode, 8300, WEB)]);
            wait_redirected(&agent, services);
        }
    });
    connection.is_open().unwrap();
}

#[test]
fn proxy_serves_mixed_families_and_wildcard_addresses() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _server = Responder::start(host, "[::]:8300".parse().unwrap());
    execute(host, "ip address add fd00:88::1/64 dev eth0 nodad").unwrap();
    for (bind, advertise, by_kernel) in [
        ("fd00::168", "fd00:88::1", true),
        ("192.168.168.168", "fd00:88::1", false),
        ("0.0.0.0", "10.88.0.1", false),
    ] {
        let mut agent = kernel(&lab, 0, &[web(8300)])
            .env("SIDECAR_BIND_IP", bind)
            .env("SIDECAR_ADVERTISE_IP", advertise)
            .env("SIDECAR_GOSSIP_BIND_IP", "::")
            .start();
        let at = SocketAddr::new(bind.parse::<IpAddr>().unwrap(), WEB);
        wait("the service is routed", || {
            equals(host.get(at, "/").map_err(describe)?.status, 200)?;
            equals(&status(&agent)?["services"], u64::from(by_kernel))
        });
        let source = host.connect(at).unwrap().local_addr().unwrap();
        assert_eq!(source.ip().to_string() == advertise, by_kernel, "{bind}");
        stop(&mut agent, Signal::TERM);
    }
}
