//! Tunnels with every data plane.

use blackbox::{Agent, Bootstrap, Envoy, GOSSIP_PORT, Haproxy, Lab, eventually, under_load_from};
use rustix::process::Signal;
use serde_json::Value;

use super::{
    HELLO, NO_TEXT, PLAIN_TEXTS, Sessions, WAIT_TIMEOUT, cli, cli_ok, connections_open_at_once,
    contains, hello, serve, served_by, start_again, stop, targets,
};
use crate::keys::join_token::{join_token, private};

/// Hosts by their data plane. `runtime` and `classic` are the modes of HAProxy.
const PLANES: [&str; 6] = ["builtin", "kernel", "runtime", "classic", "envoy", "none"];
/// Host without a data plane, and so without clients.
const NONE: usize = 5;

#[test]
fn every_data_plane_changes_to_tunnels_and_keeps_them_through_restarts() {
    let lab = Lab::new(&PLANES);
    let clients = &lab.hosts()[..NONE];
    let (runtime, classic) = (Haproxy::new(&lab, "run"), Haproxy::new(&lab, "classic"));
    let _envoy = Envoy::start(&lab, 4, &Bootstrap::delta());
    let _servers: Vec<_> = (0..PLANES.len()).map(|host| serve(&lab, host)).collect();
    let token = join_token(&lab, lab.host(0), "").token();
    let with_hello = |host| [targets(host), vec![hello()]].concat();
    let start = |(host, plane): (usize, &str)| {
        let agent = private(&lab, host, &token).services(&with_hello(host));
        match plane {
            "runtime" => runtime.with_ports(agent, "10000-10029"),
            "classic" => classic.driven_by(agent),
            "kernel" => agent.kernel(),
            "none" => agent
                .env("SIDECAR_PROXY", plane)
                .env("SIDECAR_PRIVATE", "true")
                .services(&targets(host)),
            _ => agent.env("SIDECAR_PROXY", plane),
        }
        .start()
    };
    let mut agents: Vec<Agent> = PLANES.into_iter().enumerate().map(start).collect();
    eventually("all hosts route directly", WAIT_TIMEOUT, || {
        served_by(clients, &PLANES[..NONE])
    });

    // An instance on a private host moves the route to the built-in proxy. It stays there after the instance's end.
    under_load_from(clients, &[HELLO], || {
        for (services, instances) in [
            (with_hello(NONE), &PLANES[..]),
            (targets(NONE), &PLANES[..NONE]),
            (with_hello(NONE), &PLANES[..]),
        ] {
            lab.write("static-none.json", &Value::from(services).to_string());
            eventually("the routes follow", WAIT_TIMEOUT, || {
                served_by(clients, instances)
            });
            for client in clients {
                let explanation = cli(client, "explain hello").1;
                assert_eq!(contains(explanation, "the built-in proxy listens"), Ok(()));
            }
        }
        for agent in &mut agents[..NONE] {
            stop(agent, Signal::USR1);
            agent.set_env("SIDECAR_PRIVATE", "true");
            start_again(agent);
        }
    });
    cli_ok(&clients[0], "wait hello --count 6 --timeout 60s");
    (0..PLANES.len()).for_each(|host| lab.allow_only_port(host, GOSSIP_PORT));
    eventually("all hosts use tunnels", WAIT_TIMEOUT, || {
        served_by(clients, &PLANES)
    });

    let recording = lab.capture_packets(PLAIN_TEXTS);
    // Each plane sends to the next one, and the last one to the first.
    let pairs = (0..NONE)
        .map(|host| (host, host + 1))
        .chain([(NONE - 1, 0)]);
    let mut sessions: Vec<_> = pairs
        .map(|(client, server)| Sessions::start(&clients[client], server))
        .collect();
    under_load_from(clients, &[HELLO], || {
        for (host, (agent, plane)) in agents.iter_mut().zip(PLANES).enumerate() {
            stop(agent, Signal::KILL);
            // They need more tunnels than the client's host has.
            connections_open_at_once(&clients[(host + 1) % NONE], host, 8);
            start_again(agent);
            Sessions::expect_progress(&mut sessions, &format!("a restart beside {plane}"));
        }
        cli_ok(lab.host(NONE), "drain hello --wait");
        for client in clients {
            let counts = client.count_responses(HELLO, 4 * PLANES.len()).unwrap();
            assert!(!counts.contains_key(PLANES[NONE]), "{counts:?}");
        }
    });
    // Under load, the other client may take all turns of an instance.
    assert_eq!(served_by(clients, &PLANES[..NONE]), Ok(()));
    sessions.into_iter().for_each(Sessions::finish);
    assert_eq!(recording.finish(), NO_TEXT);
}
