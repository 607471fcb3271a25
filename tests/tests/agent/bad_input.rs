//! Invalid input from operators, users and the network: each error is logged, a few times at most, and affects only the
//! services that depend on it.

use std::{io::Write, iter, net::Ipv4Addr, time::Duration};

use blackbox::{
    API_PORT, Agent, AgentBuilder, GOSSIP_PORT, Lab, Responder, Route, Status, eventually,
    throughout,
};
use serde_json::{Value, json};

use crate::fixtures::{
    check::{WAIT_TIMEOUT, serves},
    source::await_lines,
};

/// Time in which a log line must not repeat. It covers several checks, scans and retries.
const WATCHED: Duration = Duration::from_secs(8);
/// Maximum repetitions of a log line in that time.
const FEW: usize = 3;
const HEALTH: &str = "http://127.0.0.1:8400/health";

fn target(name: &str, service_port: u16, check: &str, args: &str) -> Value {
    let ports = json!([{ "Type": "tcp", "Port": 8400, "ServicePort": service_port }]);
    json!({ "Service": { "Name": name, "Ports": ports }, "Check": { "Type": check, "Args": args } })
}

/// A valid service of the host `solo`, which must not be affected.
fn good() -> Value {
    target("good", 9700, "HttpGet", HEALTH)
}

fn good_is_reached(agents: &[&Agent]) -> Result<(), String> {
    agents
        .iter()
        .try_for_each(|agent| serves(&agent.host, 9700, "solo"))
}

#[test]
fn lasting_errors_are_logged_rarely_and_spare_other_services() {
    let lab = Lab::new(&["solo"]);
    let _services = Responder::on_each(&lab, 8400);
    let taken = lab.host(0).listen((Ipv4Addr::UNSPECIFIED, API_PORT).into());
    let kind = target("kind", 9701, "Frobnicate", HEALTH);
    let template = target("template", 9702, "HttpGet", "http://{{ nonesuch 1 }}:8400/");
    let mut agent = AgentBuilder::new(&lab, 0)
        .services(&[kind, template, good()])
        .env("SIDECAR_DISCOVERY", "docker static")
        .env("DOCKER_URL", "unix:///no/engine.sock")
        .env("SIDECAR_SEEDS", "nowhere.invalid,10.88.0.77")
        .launch();
    let api_port = "0.0.0.0:7777 is in use";
    let errors = [
        "Frobnicate",
        "nonesuch",
        "/no/engine.sock",
        "nowhere.invalid",
        api_port,
    ];
    await_lines(&agent, &errors);
    let is_reached = || good_is_reached(&[&agent]);
    eventually("the valid service is reached", WAIT_TIMEOUT, is_reached);
    let before = errors.map(|error| agent.count_log_lines(error));
    throughout("the valid service is reached", WATCHED, is_reached);
    for (error, before) in iter::zip(errors, before) {
        let is_rare = before <= 2 * FEW && agent.count_log_lines(error) <= before + FEW;
        assert!(is_rare, "{error}: {}", agent.log());
    }

    drop(taken);
    agent.wait_for_api();
    // Go Sidecar treats any unknown check type as an HTTP check, and users rely on it.
    eventually("both invalid checks have a result", WAIT_TIMEOUT, || {
        agent.expect_instances("kind", &[("solo", Status::Alive)])?;
        agent.expect_instances("template", &[("solo", Status::Unhealthy)])
    });
    assert_eq!(agent.host.route(9702), Route::Closed);
}

#[test]
fn joins_a_seed_that_starts_later() {
    let lab = Lab::new(&["early", "late"]);
    let early = AgentBuilder::new(&lab, 0).start();
    await_lines(&early, &["10.88.0.2"]);
    let late = AgentBuilder::new(&lab, 1).first_host().start();
    for agent in [&early, &late] {
        eventually("both are members", 2 * WAIT_TIMEOUT, || {
            agent.expect_members(&["early", "late"])
        });
    }
}

#[test]
fn older_service_keeps_a_contested_service_port() {
    let lab = Lab::new(&["solo", "other"]);
    let _services = Responder::on_each(&lab, 8400);
    let solo = AgentBuilder::new(&lab, 0).services(&[good()]).start();
    eventually("the service is reached", WAIT_TIMEOUT, || {
        good_is_reached(&[&solo])
    });
    let claim = target("squatter", 9700, "HttpGet", HEALTH);
    let other = AgentBuilder::new(&lab, 1).services(&[claim]).start();
    let agents = [&solo, &other];
    for agent in agents {
        await_lines(agent, &["good … squatter … 9700"]);
        eventually("the older service has the port", WAIT_TIMEOUT, || {
            agent.expect_instances("squatter", &[("other", Status::Alive)])?;
            good_is_reached(&[agent])
        });
    }
    // Longer than the interval of checks.
    throughout("it keeps the port", WATCHED / 2, || {
        good_is_reached(&agents)
    });
    let log = solo.log();
    let is_claim = |line: &&str| line.contains("squatter") && line.contains("9700");
    assert!(log.lines().filter(is_claim).count() <= 2 * FEW, "{log}");
}

/// A pseudo-random generator with a fixed seed.
struct Noise(u64);

impl Noise {
    fn byte(&mut self) -> u8 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.to_le_bytes()[3]
    }

    /// A gossip message of this type with random content, and so with lengths that exceed the data.
    fn message(&mut self, kind: u8) -> Vec<u8> {
        let length = usize::from(self.byte()) * 5;
        iter::once(kind)
            .chain((0..length).map(|_| self.byte()))
            .collect()
    }
}

#[test]
fn garbage_at_the_gossip_port_is_dropped_quietly() {
    let lab = Lab::new(&["solo", "peer", "stranger"]);
    let _services = Responder::on_each(&lab, 8400);
    let solo = AgentBuilder::new(&lab, 0).services(&[good()]).start();
    let peer = AgentBuilder::new(&lab, 1)
        .env("SIDECAR_SEEDS", "10.88.0.1")
        .start();
    let agents = [&solo, &peer];
    eventually("the service is reached", WAIT_TIMEOUT, || {
        good_is_reached(&agents)
    });
    let before = solo.log().lines().count();

    let (stranger, target) = (lab.host(2), (solo.host.ip, GOSSIP_PORT).into());
    let socket = stranger.bind_udp((stranger.ip, 0).into());
    let connect = || stranger.connect(target).expect("the port is open");
    let mut noise = Noise(0x5eed);
    for round in 0..64 {
        for kind in 0..48 {
            socket.send_to(&noise.message(kind % 16), target).unwrap();
        }
        // The agent may close the connection early.
        let _ = connect().write_all(&noise.message(round % 16));
        good_is_reached(&agents).unwrap();
    }
    // A connection without any data, and a frame with a length of four gigabytes.
    let _silent = connect();
    let _ = connect().write_all(&[6, 0xff, 0xff, 0xff, 0xff, 0xff]);
    throughout("the members stay the same", WATCHED / 4, || {
        agents
            .iter()
            .try_for_each(|agent| agent.expect_members(&["solo", "peer"]))
    });
    let log = solo.log();
    assert!(log.lines().count() <= before + 50, "{log}");
}

#[test]
fn instance_with_an_endless_keep_alive_is_served() {
    let lab = Lab::new(&["solo"]);
    let instance = Responder::start(lab.host(0), (Ipv4Addr::UNSPECIFIED, 8400).into());
    let agent = AgentBuilder::new(&lab, 0).services(&[target("web", 9700, "AlwaysSuccessful", "")]);
    let agent = agent.start();
    for secs in [u64::MAX / 2, u64::MAX] {
        let head = format!("HTTP/1.1 200 OK\r\nKeep-Alive: timeout={secs}\r\nContent-Length: 3");
        instance.set_raw("/", &format!("{head}\r\n\r\nweb"));
        eventually("it is served", WAIT_TIMEOUT, || {
            serves(&agent.host, 9700, "web")
        });
    }
    for counter in ["sidecar_panics_total", "sidecar_proxy_panics_total"] {
        assert_eq!(agent.metrics(counter).unwrap()[counter], 0.0);
    }
}
