//! Hosts that get a tunnel, and hosts that get none.

use std::io::{ErrorKind, Read as _};

use blackbox::{GOSSIP_PORT, LegacyPeer, Route, Timing};
use rustix::process::Signal;

use super::*;
use crate::keys::join_token::private;

fn use_all_protocols(client: &Host, server: usize) {
    for protocol in Protocol::ALL {
        wait("a session", || open(client, server, protocol)?.close());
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
    let recording = lab.capture_packets(PLAIN_TEXTS);
    use_all_protocols(lab.host(0), 1);
    use_all_protocols(lab.host(1), 0);
    assert_eq!(recording.finish(), NO_TEXT);

    // The control: between the other hosts, a recording finds every text.
    let recording = lab.capture_packets(PLAIN_TEXTS);
    use_all_protocols(lab.host(2), 1);
    let plain = recording.finish();
    assert_eq!(plain.len(), PLAIN_TEXTS.len(), "{plain:?}");
}

/// A VPN that drops large packets and tells nobody. A post-quantum handshake must still fit.
#[test]
fn small_requests_pass_where_full_size_packets_are_lost() {
    let lab = Lab::new(&["server", "client"]);
    let rules = "table inet hole { chain input { type filter hook input priority 0; \
                 iifname \"eth0\" meta l4proto tcp meta length > 1280 drop; }; }";
    for host in lab.hosts() {
        host.output(&["nft", rules]);
    }
    let _server = serve(&lab, 0);
    let token = join_token(&lab, lab.host(0), "").token();
    let _agents = [
        private(&lab, 0, &token)
            .services(&[hello()])
            .env("SIDECAR_PRIVATE", "true")
            .start(),
        private(&lab, 1, &token).start(),
    ];
    wait("a request through a tunnel", || {
        served_by(&lab.hosts()[1..], &["server"])
    });
    // The agents pass a new key over TLS too.
    change_key(&lab, "--rotate");
    change_key(&lab, "--finish");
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
    wait_session(lab.host(1), 0, Protocol::Database);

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
        lab.allow_only_port(host, GOSSIP_PORT);
        private(&lab, host, &token).services(&targets(host)).start()
    });
    let mut sessions = [Sessions::start(stays, 0)];

    let port = format!("{}:{GOSSIP_PORT}", lab.host(0).ip);
    let handshake = stranger.run(&["openssl", "s_client", "-tls1_3", "-connect", &port]);
    let has_no_cipher = String::from_utf8_lossy(&handshake.stdout).contains("Cipher is (NONE)");
    assert!(
        !handshake.status.success() && has_no_cipher,
        "{handshake:?}"
    );

    let established = [(expelled, 0), (stays, 2)]
        .map(|(client, server)| wait_session(client, server, Protocol::Database));
    // Without its agent, the proxy of this host keeps its routes and the old key.
    agents[2].kill();
    wait("the host is away", || {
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
fn unpublished_port_serves_only_its_own_host_without_a_key() {
    let lab = Lab::new(&["dock", "other", "go"]);
    let (docker, other) = (lab.host(0), lab.host(1));
    let [daemon] = start_daemons(&lab);
    let agents = [
        with_docker(AgentBuilder::new(&lab, 0), &daemon).start(),
        AgentBuilder::new(&lab, 1).start(),
    ];
    let go = LegacyPeer::start(lab.host(2).clone(), "lab", Timing::GO);
    wait("Go Sidecar joins", || {
        go.join((docker.ip, GOSSIP_PORT).into())
    });
    run_with_both_kinds_of_port(&daemon);

    let recording = lab.capture_packets(PLAIN_TEXTS);
    wait("the published port is routed", || {
        served_by(&lab.hosts()[..2], &["both"])
    });
    wait_session(docker, 0, Protocol::Database);
    let unpublished = service_port(0, Protocol::Database);
    assert_eq!(other.route(unpublished), Route::Closed);
    assert_eq!(recording.finish(), [HTTP_TEXT]);
    wait("explain names the remedy", || {
        let (_, explanation) = cli(other, &format!("explain {unpublished}"));
        contains(explanation, "sidecar join-token")
    });

    let id = &agents[0].instances("both").unwrap()[0].id;
    let record = wait("Go Sidecar has the instance", || {
        go.record("dock", id).ok_or_else(|| "no record".to_owned())
    });
    let ports = record.ports.into_iter().flatten();
    let ports = Vec::from_iter(ports.map(|port| (port.ip, port.port, port.service_port)));
    let published = daemon.published_port("both").into();
    assert_eq!(ports, [(docker.ip.to_string(), published, HELLO.into())]);
}
