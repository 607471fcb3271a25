//! Service ports that change to a redirection while they have clients.

use blackbox::{AgentBuilder, Bootstrap, Envoy, Haproxy, Host, Lab, echo, under_load_of};

use crate::{
    check::{Check, wait},
    plane_fixtures::{connect_echo, ping, respond, target, write_services},
};

const WEB: u16 = 10_000;
const ECHO: u16 = 10_001;

/// An instance at the number of its service port makes all hosts redirect that number. These hosts have no Docker, so
/// connection tracking begins with that redirection.
#[test]
fn first_redirection_fails_no_request_and_keeps_connections() {
    let lab = Lab::new(&["builtin", "runtime", "classic", "envoy", "server"]);
    let (clients, server) = (&lab.hosts()[..4], lab.host(4));
    let _responders = [8080, WEB].map(|port| respond(server, port, "web"));
    echo(server, (server.ip, 8081).into());
    echo(server, (server.ip, ECHO).into());
    let targets = |web_port, echo_port| {
        vec![
            target("web", "http", web_port, WEB),
            target("echo", "tcp", echo_port, ECHO),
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
    let connections: Vec<_> = (clients.iter())
        .map(|host| {
            wait("both ports serve", || {
                host.answers(WEB, 1)?;
                connect_echo(host, ECHO)
            })
        })
        .collect();

    under_load_of(clients, &[WEB], || {
        let both = [targets(8080, 8081), targets(WEB, ECHO)].concat();
        write_services(&lab, server, &both);
        for host in clients {
            wait("the ports are redirected", || is_redirected(host));
        }
        // The runtime mode keeps its listeners.
        for host in [&clients[0], &clients[2], &clients[3]] {
            wait("the number is free", || {
                let listeners = host.output(&["ss", "-Hltn", &format!("sport = {WEB}")]);
                listeners.is_empty().then_some(()).ok_or(listeners)
            });
        }
    });
    for (host, connection) in clients.iter().zip(&connections) {
        assert_eq!(ping(connection), Ok(()), "{}", host.name);
    }
}

fn is_redirected(host: &Host) -> Check {
    let rules = host.output(&["nft", "list", "ruleset"]);
    let has_port = |port: &u16| rules.contains(&format!("tcp . {port}"));
    [WEB, ECHO].iter().all(has_port).then_some(()).ok_or(rules)
}
