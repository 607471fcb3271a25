//! Hosts that get a tunnel, and hosts that get none.

use std::io::{ErrorKind, Read as _};

use blackbox::{
    AgentBuilder, GOSSIP_PORT, Host, Lab, LegacyPeer, Network, Route, Timing, eventually,
    protocols::Protocol,
};
use rustix::process::Signal;

use super::{
    HELLO, HTTP_TEXT, NO_TEXT, PLAIN_TEXTS, SETTLED, Sessions, change_key, command,
    connections_open_at_once, engines, open, run_with_both_kinds_of_port, serve, served_by,
    service_port, stop, targets, with_docker,
};
use crate::join_token::{join_token, private};

fn use_all_protocols(client: &Host, server: usize) {
    for protocol in Protocol::ALL {
        eventually("a session", SETTLED, || {
            open(client, server, protocol)?.close()
        });
    }
}

#[test]
fn published_ports_use_tunnels_if_either_host_is_private() {
    let names = ["private", "open", "other"];
    let lab = Lab::new(&names);
    let _servers = [0, 1].map(|host| serve(&lab, host));
    let token = join_token(&lab, lab.host(0), "").token();
    let _agents = [
        private(&lab, 0, &token)
            .services(&targets(0))
            .env("SIDECAR_PRIVATE", "true")
            .start(),
        private(&lab, 1, &token).services(&targets(1)).start(),
        private(&lab, 2, &token).start(),
    ];
    let recording = lab.record(PLAIN_TEXTS);
    use_all_protocols(lab.host(0), 1);
    use_all_protocols(lab.host(1), 0);
    assert_eq!(recording.found(), NO_TEXT);

    // The control: between the other hosts, a recording finds every text.
    let recording = lab.record(PLAIN_TEXTS);
    use_all_protocols(lab.host(2), 1);
    let found = recording.found();
    assert_eq!(found.len(), PLAIN_TEXTS.len(), "{found:?}");
}

#[test]
fn proxy_gets_a_new_key_before_its_restarted_agent_routes() {
    let lab = Lab::new(&["server", "client"]);
    let _server = serve(&lab, 0);
    let token = join_token(&lab, lab.host(0), "").token();
    let _announcing = private(&lab, 0, &token)
        .services(&targets(0))
        .env("SIDECAR_PRIVATE", "true")
        .start();
    let mut restarting = private(&lab, 1, &token).start();
    let connect = || open(lab.host(1), 0, Protocol::Database)?.close();
    eventually("a session", SETTLED, connect);

    // A host without instances waits some seconds for its peers before it routes.
    stop(&mut restarting, Signal::USR1);
    restarting.restart();
    change_key(&lab, "--rotate");
    change_key(&lab, "--finish");
    // More than the idle tunnels with the old key.
    connections_open_at_once(lab.host(1), 0, 4);
}

#[test]
fn strangers_and_expelled_hosts_get_no_connection() {
    let lab = Lab::new(&["server", "stays", "expelled", "stranger"]);
    let (stays, expelled, stranger) = (lab.host(1), lab.host(2), lab.host(3));
    let _servers = [0, 2].map(|host| serve(&lab, host));
    let token = join_token(&lab, lab.host(0), "--private").token();
    let mut agents = [0, 1, 2].map(|host| {
        lab.pass_only(host, GOSSIP_PORT);
        private(&lab, host, &token).services(&targets(host)).start()
    });
    let mut sessions = [Sessions::start(stays, 0)];

    let port = format!("{}:{GOSSIP_PORT}", lab.host(0).ip);
    let handshake = stranger.run(&["openssl", "s_client", "-tls1_3", "-connect", &port]);
    let text = String::from_utf8_lossy(&[handshake.stdout, handshake.stderr].concat()).into_owned();
    assert!(
        !handshake.status.success() && text.contains("Cipher is (NONE)"),
        "{text}"
    );

    let established = [(expelled, 0), (stays, 2)].map(|(client, server)| {
        eventually("a session", SETTLED, || {
            open(client, server, Protocol::Database)
        })
    });
    // Without its agent, the proxy of this host keeps its routes and the old key.
    agents[2].kill();
    eventually("the host is away", SETTLED, || {
        agents[0].expect_members(&["server", "stays"])
    });
    let mut control = open(expelled, 0, Protocol::Database).expect("the old key is still valid");
    change_key(&lab, "--rotate");
    control.exchange().expect("the old key is still valid");
    change_key(&lab, "--finish --without expelled");
    for session in established {
        let mut stream = session.into_stream();
        let end = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(end, Err(ErrorKind::ConnectionReset));
    }
    for protocol in [Protocol::Database, Protocol::WebSocket, Protocol::Grpc] {
        open(expelled, 0, protocol).expect_err("the old key is refused");
    }
    Sessions::expect_progress(&mut sessions, "the expulsion of another host");
    sessions.into_iter().for_each(Sessions::finish);
}

#[test]
fn without_a_key_an_unpublished_port_serves_only_its_own_host() {
    let lab = Lab::new(&["dock", "other", "go"]);
    let (dock, other) = (lab.host(0), lab.host(1));
    let [engine] = engines(&lab);
    let agents = [
        with_docker(AgentBuilder::new(&lab, 0), &engine).start(),
        AgentBuilder::new(&lab, 1).start(),
    ];
    let go = LegacyPeer::start(Network::Host(lab.host(2).clone()), "lab", Timing::GO);
    eventually("Go Sidecar joins", SETTLED, || {
        go.join((dock.ip, GOSSIP_PORT).into())
    });
    run_with_both_kinds_of_port(&engine);

    let recording = lab.record(PLAIN_TEXTS);
    eventually("the published port is routed", SETTLED, || {
        served_by(&lab.hosts()[..2], &["both"])
    });
    eventually("its own host routes the other port", SETTLED, || {
        open(dock, 0, Protocol::Database)
    });
    let unpublished = service_port(0, Protocol::Database);
    assert_eq!(other.route(unpublished), Route::Closed);
    assert_eq!(recording.found(), [HTTP_TEXT]);
    eventually("explain names the remedy", SETTLED, || {
        let (_, text) = command(other, &format!("explain {unpublished}"));
        text.contains("sidecar join-token")
            .then_some(())
            .ok_or(text)
    });

    let id = &agents[0].instances("both").expect("it responds")[0].id;
    let record = eventually("Go Sidecar has the instance", SETTLED, || {
        go.record("dock", id).ok_or_else(|| "no record".to_owned())
    });
    let ports = record.ports.iter().flatten();
    let ports: Vec<_> = ports
        .map(|port| (port.ip.clone(), port.port, port.service_port))
        .collect();
    let published = engine.published_port("both");
    assert_eq!(
        ports,
        [(dock.ip.to_string(), published.into(), HELLO.into())]
    );
}
