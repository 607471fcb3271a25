//! Mistakes that leave a service without a route, and the remedies of `explain`.

use std::io::{Read as _, Write as _};

use blackbox::Lab;

use super::Shell;
use crate::fixtures::{
    dock::{Dock, WEB},
    plane::{Plane, announce, proxied, respond, target, wait_served},
    source::assert_parts,
};

const EXPLAIN: &str = "explain web";

#[test]
fn drained_stopped_paused_or_misnamed_instance() {
    let dock = Dock::alone();
    let shell = Shell::beside(&dock);
    let await_routed = || {
        dock.await_served(9500);
        shell.retries("sidecar explain web");
    };
    dock.engine.run("frontend-1", WEB);
    await_routed();
    for (mistake, problem) in [
        ("sidecar drain web", "drained"),
        ("docker stop -t 0 frontend-1", "it is not running"),
        ("docker pause frontend-1", "it is paused"),
    ] {
        shell.types(mistake);
        shell.corrects(EXPLAIN, problem);
        await_routed();
    }
    let remedy = shell.remedy("explain webb", "similar names");
    assert_parts(shell.types(&remedy), ": routed on dock");
}

#[test]
fn text_protocol_or_forward_proxy_in_mode_http() {
    let lab = Lab::new(&["solo"]);
    let (host, shell) = (lab.host(0), Shell::new(&lab, 0));
    let _server = respond(host, 8000, "web");
    let mistakes = [
        ("cache", 10001, "get key\r\n", "400"),
        (
            "squid",
            10002,
            "CONNECT a:1 HTTP/1.1\r\nHost: a:1\r\n\r\n",
            "405",
        ),
    ];
    let services = |mode| {
        let others = mistakes.map(|(name, port, ..)| target(name, mode, 8000, port));
        [&others[..], &[target("web", "http", 8000, 10003)]].concat()
    };
    let mut agent = Plane::Builtin.on(&lab, 0).agent(&services("http")).start();
    wait_served(host, 10003, "web");
    for (name, port, request, status) in mistakes {
        shell.retries(&format!("sidecar explain {name}"));
        let (mut client, mut response) = (host.connect(proxied(port)).unwrap(), String::new());
        client.write_all(request.as_bytes()).unwrap();
        client.read_to_string(&mut response).unwrap();
        assert_parts(response, &format!("HTTP/1.1 {status}"));
        let command = format!("explain {name}");
        assert_parts(shell.advice(&command, "has rejected"), "ProxyMode=tcp");
        shell.types(&format!("sidecar {command}"));
    }
    announce(&lab, &mut agent, &services("tcp"));
    for (name, port, ..) in mistakes {
        shell.expect_gone(&format!("explain {name}"), "has rejected");
        wait_served(host, port, "web");
    }
}

#[test]
fn unpublished_port_without_a_gossip_key() {
    let mut dock = Dock::with_consumer();
    let shells = [Shell::beside(&dock), Shell::new(&dock.lab, 1)];
    dock.engine.run(
        "web",
        "-l ServiceName=web -l ServicePort_80=9500 -l HealthCheck=Tcp",
    );
    let cause = "without a gossip key there is no tunnel";
    let [own, other] = shells.each_ref().map(|shell| shell.remedy(EXPLAIN, cause));
    assert_eq!(own, other);
    for shell in &shells {
        let output = shell.run("sidecar wait web --timeout 1s");
        assert_parts(format!("{output:?}"), cause);
    }

    let line = shells[0].types(&own);
    for (shell, agent) in shells.iter().zip(&mut dock.agents) {
        shell.restart_with(agent, line.trim());
    }
    shells[0].retries("sidecar join-token --finish");
    dock.await_served(9500);
    for shell in &shells {
        shell.expect_gone(EXPLAIN, cause);
    }
    assert_parts(
        shells[1].types("sidecar explain web"),
        "through a tunnel to",
    );
    shells[1].types("sidecar wait web && sidecar services web | grep private");
    shells[0].types("sidecar drain web --wait");
}
