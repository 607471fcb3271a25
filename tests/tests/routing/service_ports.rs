//! The ways in which the built-in proxy serves a port, and their effects on the rest of the host.

mod firewall;
mod senders;
mod succession;

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Host, Lab, Route, Status, echo, throughout, under_load, under_load_from,
};
use rustix::{
    io::Errno,
    net::{AddressFamily, SocketType, bind, connect, socket, sockopt::set_socket_reuseaddr},
    process::Signal,
};
use serde_json::Value;

use crate::fixtures::{
    agent::{cli, get_json, stop, write_services},
    check::*,
    plane::*,
};

const WEB: u16 = 10_000;
const ECHO: u16 = 10_001;
/// Real ports of instances that do not have the number of their service port.
const WEB_REAL: u16 = 8080;
const ECHO_REAL: u16 = 8081;

/// Privileges of an agent, by the way that they give a TCP port whose number is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Steered,
    Redirected,
}

impl Way {
    fn agent<'lab>(self, lab: &'lab Lab, agent: AgentBuilder<'lab>) -> AgentBuilder<'lab> {
        match self {
            Self::Steered => agent,
            Self::Redirected => without_capabilities(lab, agent, NO_BPF),
        }
    }

    /// Checks that `explain` names this way for a port.
    fn is_used(self, host: &Host, port: u16) -> Check {
        let way = match self {
            Self::Steered => "steered by BPF",
            Self::Redirected => "redirected by nf_tables",
        };
        contains(cli(host, &format!("explain {port}")).1, way)
    }
}

fn targets(web_port: u16, echo_port: u16) -> Vec<Value> {
    vec![
        target("web", "http", web_port, WEB),
        target("echo", "tcp", echo_port, ECHO),
    ]
}

/// Starts an agent without a data plane, and its servers at both their real ports and the numbers of their service ports.
fn start_server(lab: &Lab, host: usize, services: &[Value]) -> (impl Sized + use<>, Agent) {
    let server = lab.host(host);
    let responders = [WEB_REAL, WEB].map(|port| respond(server, port, "web"));
    echo(server, any(ECHO_REAL));
    echo(server, any(ECHO));
    let agent = AgentBuilder::new(lab, host).env("SIDECAR_PROXY", "none");
    (responders, agent.services(services).start())
}

/// Waits until both services work, and returns a connection to the echo.
fn wait_connected(host: &Host) -> TcpStream {
    wait("both ports serve", || {
        serves(host, WEB, "web")?;
        connect_echo(host, ECHO)
    })
}

fn is_refused(host: &Host, port: u16) -> Check {
    let connected = host.connect(proxied(port)).map_err(|error| error.kind());
    equals(connected.err(), Some(ErrorKind::ConnectionRefused))
}

#[test]
fn programs_of_the_host_keep_their_numbers_and_get_no_client_of_the_service() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let (_servers, server) = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let _earlier = respond(client, WEB, "own");
    let _agent = AgentBuilder::new(&lab, 0).start();
    let connection = wait_connected(client);
    let _later = respond(client, ECHO, "own");
    for port in [WEB, ECHO] {
        let own = client.get((client.ip, port).into(), "/");
        assert_eq!(own.unwrap().body, "own");
        assert_eq!(Way::Steered.is_used(client, port), Ok(()));
    }
    assert_eq!(serves(&lab.add_network_behind(0), WEB, "web"), Ok(()));
    connect_echo(client, ECHO).unwrap();
    // Nothing translates addresses on this host, so connection tracking stays off.
    let rules = client.output(&["nft", "list", "ruleset"]);
    assert!(!rules.contains("type nat"), "{rules}");
    let tables = client.output(&["nft", "list", "tables"]);
    let is_guard = |table: &str| table.ends_with("_guard");
    assert!(tables.lines().all(is_guard), "{tables}");

    // The one number of the proxy's sockets leads to no service.
    let sockets = client.output(&["ss", "-Hltn", "src", "192.168.168.168"]);
    let address = sockets.split_whitespace().nth(3).unwrap();
    assert_eq!(sockets.matches(address).count(), 2, "{sockets}");
    let hidden = client.route(address.rsplit(':').next().unwrap().parse().unwrap());
    assert!(matches!(hidden, Route::Broken(_)), "{hidden:?}");

    drain(&server, "echo");
    wait("the vacant port refuses", || is_refused(client, ECHO));
    assert_eq!(ping(&connection), Ok(()));
}

/// Sends a request from a fixed port, and lets the server close first, which leaves its socket in TIME_WAIT.
fn request_from_the_same_port(client: &Host) -> io::Result<String> {
    let open = || {
        let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
        set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &SocketAddr::from((client.ip, 20_000)))?;
        connect(&socket, &proxied(WEB)).map(|()| TcpStream::from(socket))
    };
    // The client's side of the last connection lasts until its FIN is acknowledged, or while a child process has it.
    let mut stream = wait("the port is free", || match client.within(open) {
        Err(Errno::ADDRNOTAVAIL | Errno::ADDRINUSE) => Err("it is in use".to_owned()),
        opened => Ok(opened),
    })?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

#[test]
fn program_of_the_host_gets_no_client_while_the_proxy_is_dead() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let _server = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let _own = respond(client, WEB, "own");
    let mut agent = AgentBuilder::new(&lab, 0).start();
    wait_connected(client);
    wait_ready(&agent);
    wait("the port is guarded", || {
        contains(client.output(&["nft", "list", "tables"]), "guard")
    });
    for _ in 0..2 {
        let response = request_from_the_same_port(client).unwrap();
        assert_eq!(contains(response, "\r\n\r\nweb"), Ok(()));
    }
    let is_never_wrong = || assert_ne!(client.route(WEB), Route::Answer("own".to_owned()));
    while_probing(Duration::from_millis(2), is_never_wrong, || {
        agent.kill();
        send_signal(workers(client)[0], Signal::KILL);
        wait("the port refuses", || is_refused(client, WEB));
        let repeated = request_from_the_same_port(client).map_err(|error| error.kind());
        assert_eq!(repeated, Err(ErrorKind::ConnectionRefused));
        start_again(&mut agent);
        wait_connected(client);
    });
    stop(&mut agent, Signal::TERM);
    assert_eq!(client.output(&["nft", "list", "tables"]), "");
}

#[test]
fn listener_that_another_program_closes_is_opened_again() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let _server = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let agent = without_capabilities(&lab, AgentBuilder::new(&lab, 0), NO_BPF).start();
    wait_connected(client);
    client.output(&["ss", "--kill", "-ltn", &format!("sport = {WEB}")]);
    wait("the log names the cause", || {
        equals(agent.count_log_lines("has closed a port"), 1)
    });
    wait_connected(client);
}

#[test]
fn vacant_redirected_port_refuses_clients_and_keeps_connections() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let (_servers, server) = start_server(&lab, 1, &[target("echo", "tcp", ECHO, ECHO)]);
    let _own = respond(client, ECHO, "own");
    let agent = Way::Redirected
        .agent(&lab, AgentBuilder::new(&lab, 0))
        .start();
    wait("the port is redirected", || {
        Way::Redirected.is_used(client, ECHO)
    });
    let connection = connect_echo(client, ECHO).unwrap();
    drain(&server, "echo");
    wait("the vacant port refuses", || is_refused(client, ECHO));
    assert_eq!(ping(&connection), Ok(()));

    write_services(&lab, &server.host, &[]);
    wait("the instance is gone", || {
        agent.expect_instances("echo", &[("server", Status::Tombstone)])
    });
    throughout("the port stays refused", Duration::from_secs(1), || {
        is_refused(client, ECHO)
    });
    assert_eq!(ping(&connection), Ok(()));
}

/// An instance at the number of its service port makes all hosts leave that number. These hosts have no Docker, so
/// connection tracking begins with the table of the proxy.
fn leaving_the_number_fails_no_request_and_keeps_connections(way: Way) {
    let lab = Lab::new(&["builtin", "runtime", "classic", "envoy", "server"]);
    let (clients, server) = (&lab.hosts()[..4], lab.host(4));
    let _server = start_server(&lab, 4, &targets(WEB_REAL, ECHO_REAL));
    let planes = [Plane::Builtin, Plane::Runtime, Plane::Classic, Plane::Envoy];
    let proxies = [0, 1, 2, 3].map(|host| planes[host].on(&lab, host));
    let _agents = proxies
        .each_ref()
        .map(|proxy| way.agent(&lab, proxy.agent(&[])).start());
    let connections = Vec::from_iter(clients.iter().map(|host| wait_connected(host)));

    under_load_from(clients, &[WEB], || {
        let both = [targets(WEB_REAL, ECHO_REAL), targets(WEB, ECHO)].concat();
        write_services(&lab, server, &both);
        for host in clients {
            wait("the ports are in the table", || {
                let rules = host.output(&["nft", "list", "ruleset"]);
                contains(&rules, &format!("tcp . {WEB} :"))?;
                contains(&rules, &format!("tcp . {ECHO} :"))?;
                way.is_used(host, WEB)
            });
        }
        // The runtime mode keeps its listeners.
        for host in [&clients[0], &clients[2], &clients[3]] {
            wait("the number is free", || {
                equals(host.output(&["ss", "-Hltn", &format!("sport = {WEB}")]), "")
            });
        }
    });
    for (host, connection) in clients.iter().zip(&connections) {
        assert_eq!(ping(connection), Ok(()), "{}", host.name);
    }
}

#[test]
fn first_steering_fails_no_request_and_keeps_connections() {
    leaving_the_number_fails_no_request_and_keeps_connections(Way::Steered);
}

#[test]
fn first_redirection_fails_no_request_and_keeps_connections() {
    leaving_the_number_fails_no_request_and_keeps_connections(Way::Redirected);
}

#[test]
fn range_of_ports_takes_few_commits_and_fails_no_request() {
    const RANGE: std::ops::Range<u16> = 20_000..21_000;
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let _server = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let _agent = with_file_limit(AgentBuilder::new(&lab, 0), 8192).start();
    wait_connected(client);
    let range = |kind: &str| {
        let port = |port| serde_json::json!({ "Type": kind, "Port": port, "ServicePort": port });
        with(
            target(kind, "tcp", 1, 1),
            "Ports",
            Vec::from_iter(RANGE.map(port)),
        )
    };
    let wait_sockets = |count: usize| {
        wait("the sockets follow", || {
            let sockets = client.output(&["ss", "-Hltun", "src", "192.168.168.168"]);
            equals(sockets.lines().count(), count)
        });
    };
    under_load(client, &[WEB], || {
        let all = [
            targets(WEB_REAL, ECHO_REAL),
            vec![range("tcp"), range("udp")],
        ]
        .concat();
        write_services(&lab, lab.host(1), &all);
        wait_sockets(2 + 2 * RANGE.len());
        write_services(&lab, lab.host(1), &targets(WEB_REAL, ECHO_REAL));
        wait_sockets(2);
    });
    // `nft` prints the number of commits so far with one of its own: `# new generation 9 by process …`.
    let printed = client.output(&["nft", "--echo", "add table inet counted"]);
    let commits = printed.split("new generation ").nth(1).expect(&printed);
    let commits: u32 = commits.split(' ').next().unwrap().parse().unwrap();
    assert!(commits < 30, "{commits} commits");
}
