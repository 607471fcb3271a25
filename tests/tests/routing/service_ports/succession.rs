//! Service ports that pass from one proxy to another.

use std::io::{Read as _, Write as _};

use blackbox::sidecar;

use super::*;

/// Changes each host from the built-in proxy to another data plane.
fn change_of_the_data_plane_fails_no_request_and_keeps_connections(way: Way) {
    let lab = Lab::new(&["server", "runtime", "classic", "envoy"]);
    let _server = start_server(&lab, 0, &targets(WEB_REAL, ECHO_REAL));
    for (number, plane) in [(1, Plane::Runtime), (2, Plane::Classic), (3, Plane::Envoy)] {
        let host = lab.host(number);
        let mut builtin = way.agent(&lab, AgentBuilder::new(&lab, number)).start();
        let connection = wait_connected(host);
        if way == Way::Steered {
            wait("the port is steered", || way.is_used(host, WEB));
        }
        let (mut proxy, mut agent) = (None, None);
        under_load(host, &[WEB], || {
            stop(&mut builtin, Signal::USR1);
            let proxy = proxy.insert(plane.on(&lab, number));
            let agent = agent.insert(way.agent(&lab, proxy.agent(&[])).start());
            wait_ready(agent);
            wait("the built-in proxy has closed its ports", || {
                equals(
                    &get_json(agent, "/api/v2/proxy")?["ports"],
                    &serde_json::json!([]),
                )
            });
            wait_connected(host);
        });
        assert_eq!(ping(&connection), Ok(()), "{plane:?}");
    }
}

#[test]
fn steered_ports_pass_to_haproxy_and_envoy() {
    change_of_the_data_plane_fails_no_request_and_keeps_connections(Way::Steered);
}

#[test]
fn bound_ports_pass_to_haproxy_and_envoy() {
    change_of_the_data_plane_fails_no_request_and_keeps_connections(Way::Redirected);
}

#[test]
fn port_whose_number_a_program_has_is_served_after_a_change_of_the_data_plane() {
    let lab = Lab::new(&["server", "runtime", "envoy"]);
    let _server = start_server(&lab, 0, &targets(WEB_REAL, ECHO_REAL));
    for (number, plane) in [(1, Plane::Runtime), (2, Plane::Envoy)] {
        let host = lab.host(number);
        let _own = respond(host, WEB, "own");
        let mut builtin = AgentBuilder::new(&lab, number).start();
        wait_connected(host);
        stop(&mut builtin, Signal::USR1);
        let proxy = plane.on(&lab, number);
        let agent = proxy.agent(&[]).start();
        wait_ready(&agent);
        // The built-in proxy keeps the port, unless Linux lets Envoy bind beside the program, as some versions do after a
        // steered connection.
        wait("the other port has passed", || {
            let ports = &get_json(&agent, "/api/v2/proxy")?["ports"];
            let is_kept = ports[0]["service_port"] == WEB && ports[1].is_null();
            let has_envoy_both = plane == Plane::Envoy && ports[0].is_null();
            ensure(is_kept || has_envoy_both, ports)
        });
        let own = host.get((host.ip, WEB).into(), "/");
        assert_eq!(own.unwrap().body, "own");
        wait_connected(host);
    }
}

#[test]
fn replaced_proxy_keeps_idle_clients_only_while_its_routes_are_right() {
    let lab = Lab::new(&["client", "server"]);
    let (_servers, server) = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let (host, mut agent) = (lab.host(0), AgentBuilder::new(&lab, 0).start());
    let connection = wait_connected(host);
    let request = |mut client: &TcpStream| {
        client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
            .unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\nweb") {
            let mut byte = [0];
            client.read_exact(&mut byte).expect("a response");
            response.extend(byte);
        }
    };
    let [early, mut late] = [(); 2].map(|()| host.connect(proxied(WEB)).unwrap());
    request(&early);
    request(&late);
    stop(&mut agent, Signal::USR1);
    agent.set_env("SIDECAR_PROXY_THREADS", "3");
    start_again(&mut agent);
    assert_eq!(workers(host).len(), 2);
    request(&early);

    drain(&server, "web");
    assert_eq!(late.read(&mut [0]).unwrap(), 0);
    assert_eq!(ping(&connection), Ok(()));
}

#[test]
fn variable_of_tokio_sets_the_threads_of_the_proxy() {
    let lab = Lab::new(&["one"]);
    let agent = AgentBuilder::new(&lab, 0)
        .env("TOKIO_WORKER_THREADS", "40")
        .start();
    wait_ready(&agent);
    wait("the proxy has its threads", || {
        let count = |pid| std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
        let threads = Vec::from_iter(workers(lab.host(0)).into_iter().map(count));
        ensure(matches!(threads[..], [40..50]), format!("{threads:?}"))
    });
}

/// Returns whether a socket of the proxy's control address is in this state and has data in this column of `ss`.
fn has_queue(host: &Host, state: &str, column: usize) -> Check {
    let sockets = host.output(&["ss", "-Hxa", "src", "@sidecar-proxy-7946"]);
    let mut lines = sockets
        .lines()
        .map(|line| Vec::from_iter(line.split_whitespace()));
    ensure(
        lines.any(|line| line[1] == state && line[column] != "0"),
        &sockets,
    )
}

#[test]
fn proxy_that_is_frozen_during_a_handover_loses_nothing() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let _server = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let mut agent = AgentBuilder::new(&lab, 0).start();
    let (connection, old) = (wait_connected(client), workers(client)[0]);
    stop(&mut agent, Signal::USR1);

    // Agent and proxy take turns, so that the proxy freezes after its hello and before the request for its ports.
    let frozen = Frozen::new(old);
    agent.replace_program(&sidecar());
    agent.restart();
    wait("the agent has connected", || has_queue(client, "LISTEN", 2));
    agent.signal(Signal::STOP);
    drop(frozen);
    wait("the proxy has sent its hello", || {
        has_queue(client, "ESTAB", 3)
    });
    let frozen = Frozen::new(old);
    agent.signal(Signal::CONT);
    wait("a successor waits", || equals(workers(client).len(), 2));
    wait("the agent reports the proxy", || {
        contains(
            agent.api("/ready").map_err(describe)?.body,
            "has not answered within",
        )
    });
    let waiting = client.connect(proxied(ECHO)).unwrap();

    drop(frozen);
    under_load(client, &[WEB], || wait_ready(&agent));
    assert_eq!(ping(&waiting), Ok(()));
    assert_eq!(ping(&connection), Ok(()));
    assert_eq!(agent.count_log_lines("stopping the built-in proxy"), 0);
}
