//! Service ports that change to a redirection while they have clients.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use blackbox::{
    AgentBuilder, Answer, Bootstrap, Envoy, Haproxy, Host, Lab, PROXY_IP, Responder, echo,
    eventually, haproxy_target, under_load_of,
};
use serde_json::Value;

const WEB: u16 = 10_000;
const ECHO: u16 = 10_001;
/// Timeout for routes to follow a change. The machine may be busy.
const SETTLED: Duration = Duration::from_secs(40);

/// An instance at the number of its service port makes all hosts redirect that number. These hosts have no Docker, so
/// connection tracking begins with that redirection.
#[test]
fn first_redirection_fails_no_request_and_keeps_connections() {
    let lab = Lab::new(&["builtin", "runtime", "classic", "envoy", "server"]);
    let (clients, server) = (&lab.hosts()[..4], lab.host(4));
    let responders = [8080, WEB].map(|port| Responder::start(server, (server.ip, port).into()));
    for responder in &responders {
        responder.set("/", Answer::ok("web"));
    }
    echo(server, (server.ip, 8081).into());
    echo(server, (server.ip, ECHO).into());
    let targets = |web_port, echo_port| {
        vec![
            haproxy_target("web", "http", web_port, WEB),
            haproxy_target("echo", "tcp", echo_port, ECHO),
        ]
    };
    let (runtime, classic) = (Haproxy::new(&lab, "run"), Haproxy::new(&lab, "classic"));
    let _envoy = Envoy::start(&lab, 3, &Bootstrap::ours());
    let agent = |host| AgentBuilder::new(&lab, host);
    let _agents = [
        agent(0),
        runtime.with_ports(agent(1), "10000-10001"),
        classic.driven_by(agent(2)),
        agent(3).env("SIDECAR_PROXY", "envoy"),
        (agent(4).env("SIDECAR_PROXY", "none")).services(&targets(8080, 8081)),
    ]
    .map(AgentBuilder::start);
    let mut connections: Vec<TcpStream> = (clients.iter())
        .map(|host| {
            eventually("both ports serve", SETTLED, || {
                host.answers(WEB, 1)?;
                let connection = host.connect((PROXY_IP, ECHO).into());
                let mut connection = connection.map_err(|error| error.to_string())?;
                exchange(&mut connection).map(|()| connection)
            })
        })
        .collect();

    under_load_of(clients, &[WEB], || {
        let both = [targets(8080, 8081), targets(WEB, ECHO)].concat();
        lab.write("static-server.json", &Value::from(both).to_string());
        for host in clients {
            eventually("the ports are redirected", SETTLED, || is_redirected(host));
        }
        // The runtime mode keeps its listeners.
        for host in [&clients[0], &clients[2], &clients[3]] {
            eventually("the number is free", SETTLED, || {
                let listeners = host.output(&["ss", "-Hltn", &format!("sport = {WEB}")]);
                listeners.is_empty().then_some(()).ok_or(listeners)
            });
        }
    });
    for (host, connection) in clients.iter().zip(&mut connections) {
        assert_eq!(exchange(connection), Ok(()), "{}", host.name);
    }
}

fn is_redirected(host: &Host) -> Result<(), String> {
    let rules = host.output(&["nft", "list", "ruleset"]);
    let has_port = |port: &u16| rules.contains(&format!("tcp . {port}"));
    [WEB, ECHO].iter().all(has_port).then_some(()).ok_or(rules)
}

fn exchange(connection: &mut TcpStream) -> Result<(), String> {
    let sent = connection.write_all(b"ping");
    let received = sent.and_then(|()| connection.read_exact(&mut [0; 4]));
    received.map_err(|error| error.to_string())
}
