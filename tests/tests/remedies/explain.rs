//! Mistakes that leave a service without a route, and the remedies of `explain`.

use std::io::{Read as _, Write as _};

use blackbox::{AgentBuilder, Lab, MockResponse, Responder, eventually};
use serde_json::json;

use super::{Shell, WAIT_TIMEOUT};
use crate::fixtures::{
    check::ensure,
    docker::{DockerFixture, WEB},
    plane::{Plane, announce, proxied, respond, target, wait_served},
    source::{assert_parts, eventually_by_command, has_parts, local_status},
};

const EXPLAIN: &str = "explain web";

#[test]
fn drained_stopped_paused_or_misnamed_instance() {
    let docker = DockerFixture::alone();
    let shell = Shell::beside(&docker);
    let await_routed = || {
        docker.await_served(9500);
        shell.retry("sidecar explain web");
    };
    docker.daemon.run("frontend-1", WEB);
    await_routed();
    for (mistake, problem) in [
        ("sidecar drain web", "drained"),
        ("docker stop -t 0 frontend-1", "it is not running"),
        ("docker pause frontend-1", "it is paused"),
    ] {
        shell.run(mistake);
        shell.corrects(EXPLAIN, problem);
        await_routed();
    }
    let remedy = shell.remedy("explain webb", "did you mean");
    assert_parts(shell.run(&remedy), ": routed on dock");
}

#[test]
fn wrong_label_has_one_fix_with_its_own_service_port() {
    let docker = DockerFixture::with_consumer();
    let (own, other) = (Shell::beside(&docker), Shell::new(&docker.lab, 1));
    let check = "-l HealthCheck=HttpGet -l 'HealthCheckArgs=http://{{ host }}:{{ tcp 9601 }}/'";
    let labels = format!("-p 80 -l ServiceName=web -l ServicePort_8080=9601 {check}");
    docker.daemon.run("web", &labels);
    let line = own.remedy("explain 9601", "has no effect");
    assert!(
        other
            .advice(EXPLAIN, "no service port")
            .contains("run on dock")
    );
    let output = own.output(&other.remedy(EXPLAIN, "no service port")).stdout;
    let output = String::from_utf8_lossy(&output);
    assert!(!output.contains("10080"), "{output}");
    let commands = output.lines().filter(|text| text.contains("docker run"));
    assert_eq!(Vec::from_iter(commands), [format!("    {line}")]);
    own.run(&line);
    docker.await_served(9601);
}

#[test]
fn weight_of_zero_points_to_drain() {
    let docker = DockerFixture::alone();
    let shell = Shell::beside(&docker);
    docker.daemon.run("web-1", &format!("{WEB} -l Weight=0"));
    let line = shell.remedy("doctor", "Weight");
    let output = shell.run("sidecar doctor");
    let drain = output
        .split('`')
        .find(|part| part.starts_with("sidecar drain"));
    shell.run(&line);
    shell.expect_gone("doctor", "Weight");
    docker.await_served(9500);
    shell.run(drain.expect(&output));
    eventually("the port is closed", WAIT_TIMEOUT, || {
        docker.check_closed(9500)
    });
}

#[test]
fn flapping_instance_is_explained_by_the_routes_in_effect() {
    let lab = Lab::new(&["flaps", "steady"]);
    let servers = Responder::on_each(&lab, 8000);
    let mut web = target("web", "http", 8000, 10001);
    web["Check"] = json!({ "Type": "HttpGet", "Args": "http://:8000/health", "Interval": "200ms" });
    let services = [web];
    let mut agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).services(&services).start());
    let shells = [0, 1].map(|host| Shell::new(&lab, host));
    let set_health = |host: usize, code| {
        servers[host].set("/health", MockResponse::status(code));
        eventually("the check has the result", WAIT_TIMEOUT, || {
            let summary = &local_status(&agents[host])["checks"];
            has_parts(summary, &format!("\"healthy\":{}", code == 200))
        });
    };
    set_health(1, 200);
    for code in [200, 503, 200, 503, 200, 503, 200, 503, 200] {
        set_health(0, code);
    }
    let expect = |parts: [&str; 2]| {
        for (shell, parts) in shells.iter().zip(parts) {
            let output = eventually_by_command(parts, || {
                let output = shell.output("sidecar explain web");
                ensure(output.status.success(), &output)?;
                let output = String::from_utf8_lossy(&output.stdout).into_owned();
                has_parts(&output, parts).map(|()| output)
            });
            assert!(!output.contains("answers 503"), "{output}");
        }
    };
    expect(["at flaps: not routed … held back"; 2]);

    announce(&lab, &mut agents[1], &[]);
    expect(["at flaps: routed … it still serves", "at flaps: routed"]);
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
        shell.retry(&format!("sidecar explain {name}"));
        let (mut client, mut response) = (host.connect(proxied(port)).unwrap(), String::new());
        client.write_all(request.as_bytes()).unwrap();
        client.read_to_string(&mut response).unwrap();
        assert_parts(response, &format!("HTTP/1.1 {status}"));
        let command = format!("explain {name}");
        assert_parts(
            shell.advice(&command, "has rejected"),
            r#""ProxyMode": "tcp" … static file"#,
        );
        shell.run(&format!("sidecar {command}"));
    }
    announce(&lab, &mut agent, &services("tcp"));
    for (name, port, ..) in mistakes {
        shell.expect_gone(&format!("explain {name}"), "has rejected");
        wait_served(host, port, "web");
    }
}

#[test]
fn unpublished_port_without_a_gossip_key() {
    let mut docker = DockerFixture::with_consumer();
    let shells = [Shell::beside(&docker), Shell::new(&docker.lab, 1)];
    docker.daemon.run(
        "web",
        "-l ServiceName=web -l ServicePort_80=9500 -l HealthCheck=Tcp",
    );
    let cause = "without a gossip key there is no tunnel";
    let [own, other] = shells.each_ref().map(|shell| shell.remedy(EXPLAIN, cause));
    assert_eq!(own, other);
    for shell in &shells {
        let output = shell.output("sidecar wait web --timeout 1s");
        assert_parts(format!("{output:?}"), cause);
    }

    let line = shells[0].run(&own);
    for (shell, agent) in shells.iter().zip(&mut docker.agents) {
        shell.restart_with(agent, line.trim());
    }
    shells[0].retry("sidecar join-token --finish");
    docker.await_served(9500);
    for shell in &shells {
        shell.expect_gone(EXPLAIN, cause);
    }
    assert_parts(shells[1].run("sidecar explain web"), "through a tunnel to");
    shells[1].run("sidecar wait web && sidecar services web | grep private");
    shells[0].run("sidecar drain web --wait");
}
