//! Drain and undrain: every host applies and confirms them, open connections continue, and a drain survives health
//! changes and restarts of the agent, until it is undone or expires.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, Exit, Lab, MockResponse, PROXY_IP, Responder, Status, Timing, echo,
    eventually, haproxy_target,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{
    agent::get_v2_json,
    check::{Check, WAIT_TIMEOUT, ensure, equals},
    cluster::{
        PORT, assert_contains, checked_service, expect_endpoints, go_sidecar, on_all, own_id, post,
        throughout_slowly,
    },
};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
const WEB: u16 = 9800;
const ECHO: u16 = 9801;
/// Timeout for all hosts to apply and route by a change.
const SPREAD: Duration = Duration::from_secs(2);
/// Time for several checks and push/pull exchanges.
const AFTERWARDS: Duration = Duration::from_secs(8);

/// The first hosts, each with a web service, and an echo service on the first.
struct Cluster {
    services: Vec<Responder>,
    agents: Vec<Agent>,
    /// ID of the first host's web service.
    web: String,
}

impl Cluster {
    fn start(lab: &Lab, hosts: usize) -> Self {
        let services = Responder::on_each(lab, PORT);
        echo(lab.host(0), (Ipv4Addr::UNSPECIFIED, 8301).into());
        let agents = Vec::from_iter((0..hosts).map(|host| {
            let mut targets = vec![checked_service("web", WEB)];
            targets.extend((host == 0).then(|| haproxy_target("echo", "tcp", 8301, ECHO)));
            AgentBuilder::new(lab, host).services(&targets).start()
        }));
        on_all("every host routes to all", &agents, |agent| {
            expect_endpoints(agent, "web", &NAMES[..hosts])
        });
        Self {
            web: own_id(&agents[0], "web"),
            services,
            agents,
        }
    }

    /// Checks that every agent lists the first host's web service with this status, and routes by it.
    fn expect(&self, status: Status) -> Check {
        let routed = &NAMES[usize::from(status != Status::Alive)..self.agents.len()];
        self.agents.iter().try_for_each(|agent| {
            equals(
                agent.instances("web")?.first().map(|web| web.status),
                Some(status),
            )?;
            expect_endpoints(agent, "web", routed)
        })
    }

    /// Sends a command for an instance to the first agent, and returns the response.
    fn command(&self, id: &str, command: &str) -> Value {
        let path = format!("/api/v2/instances/{id}/{command}");
        let response = post(&self.agents[0], &path);
        assert_eq!(response.status, 202, "{}", response.body);
        serde_json::from_str(&response.body).expect("JSON")
    }

    /// Sends a command for the web service, and returns the hosts that have confirmed it, have not, and cannot.
    fn confirmations(&self, command: &str) -> Value {
        let applied = &self.command(&self.web, &format!("{command}?wait=2s"))["applied"];
        json!(["confirmed", "unconfirmed", "not_asked"].map(|key| &applied[key]))
    }
}

#[test]
fn drain_is_applied_everywhere_and_survives_checks() {
    let lab = Lab::new(&NAMES);
    let cluster = Cluster::start(&lab, 3);
    let (alpha, web) = (&cluster.agents[0], &cluster.web);
    assert_eq!(cluster.confirmations("drain"), json!([NAMES, [], []]));
    // The confirmation is reliable: check without waiting.
    assert_eq!(cluster.expect(Status::Draining), Ok(()));
    for host in lab.hosts() {
        let responses = host
            .count_responses(WEB, 20)
            .expect("the other instances serve");
        assert!(!responses.contains_key("alpha"), "{responses:?}");
    }
    for (status, result) in [(500, "Unhealthy"), (200, "Alive")] {
        cluster.services[0].set("/health", MockResponse::status(status));
        eventually("the check has the result", WAIT_TIMEOUT, || {
            equals(
                &get_v2_json(alpha, "local")?["checks"][web]["status"],
                result,
            )
        });
        throughout_slowly("the drain lasts", SPREAD, || {
            cluster.expect(Status::Draining)
        });
    }
    assert_eq!(cluster.confirmations("undrain"), json!([NAMES, [], []]));
    assert_eq!(cluster.expect(Status::Alive), Ok(()));

    // The paths of Go Sidecar, without waiting.
    for (command, status) in [("drain", Status::Draining), ("undrain", Status::Alive)] {
        let response = post(alpha, &format!("/api/services/{web}/{command}"));
        let name = format!("{status:?}").to_uppercase();
        let message = format!(r#"Service \"web\" instance \"{web}\" set to {name}"#);
        assert_eq!(response.status, 202);
        assert_contains(&response.body, &[&message]);
        eventually("all hosts follow", SPREAD, || cluster.expect(status));
    }
}

#[test]
fn open_connections_survive_drain() {
    let lab = Lab::new(&NAMES[..2]);
    let cluster = Cluster::start(&lab, 2);
    let ping = |mut stream: TcpStream| -> io::Result<TcpStream> {
        let mut echoed = [0; 4];
        stream.write_all(b"ping")?;
        stream.read_exact(&mut echoed)?;
        assert_eq!(&echoed, b"ping");
        Ok(stream)
    };
    let connect = || lab.host(1).connect((PROXY_IP, ECHO).into()).and_then(ping);
    let open = eventually("the echo is served", WAIT_TIMEOUT, || {
        connect().map_err(|error| error.to_string())
    });
    let drained = cluster.command(&own_id(&cluster.agents[0], "echo"), "drain?wait=2s");
    assert_eq!(drained["applied"]["confirmed"], json!(["alpha", "beta"]));
    eventually("no new connection is served", SPREAD, || {
        ensure(connect().is_err(), "one was served")
    });
    ping(open).expect("the connection stays open");
}

#[test]
fn drain_lists_silent_host_and_survives_restart() {
    let lab = Lab::new(&NAMES);
    let mut cluster = Cluster::start(&lab, 3);
    cluster.agents[2].signal(Signal::STOP);
    let confirmations = cluster.confirmations("drain");
    cluster.agents[2].signal(Signal::CONT);
    assert_eq!(confirmations, json!([["alpha", "beta"], ["gamma"], []]));
    eventually("the silent host follows", WAIT_TIMEOUT, || {
        cluster.expect(Status::Draining)
    });

    let revivals = |cluster: &Cluster| {
        let logs = cluster.agents[1].log() + &cluster.agents[2].log();
        let changes = logs.lines().filter(|line| line.contains("service changed"));
        let is_revival = |line: &&str| line.contains(&cluster.web) && line.contains("to=Alive");
        changes.filter(is_revival).count()
    };
    let before = revivals(&cluster);
    cluster.agents[0].restart();
    eventually("the drain is restored", WAIT_TIMEOUT, || {
        cluster.agents[0].expect_members(&NAMES)?;
        cluster.expect(Status::Draining)
    });
    throughout_slowly("it lasts", AFTERWARDS, || cluster.expect(Status::Draining));
    assert_eq!(revivals(&cluster), before, "a peer has seen it alive");
}

/// Without peers, the restarted agent can only restore its drains from disk.
#[test]
fn lone_agent_restores_drains_with_their_timeouts() {
    const TIMEOUT: Duration = Duration::from_secs(12);
    let lab = Lab::new(&NAMES[..1]);
    let mut cluster = Cluster::start(&lab, 1);
    let await_statuses = |cluster: &Cluster, web, echo| {
        on_all("the drains are restored", &cluster.agents, |agent| {
            agent.expect_instances("web", &[("alpha", web)])?;
            agent.expect_instances("echo", &[("alpha", echo)])
        });
    };
    let echo = own_id(&cluster.agents[0], "echo");
    cluster.command(&echo, "drain");
    let drained = Instant::now();
    cluster.command(&cluster.web, &format!("drain?timeout={TIMEOUT:?}"));
    cluster.agents[0].restart();
    await_statuses(&cluster, Status::Draining, Status::Draining);
    assert!(drained.elapsed() < TIMEOUT);
    await_statuses(&cluster, Status::Alive, Status::Draining);
    assert!((TIMEOUT..2 * TIMEOUT).contains(&drained.elapsed()));
    // A graceful leave keeps the drain, too.
    cluster.agents[0].signal(Signal::TERM);
    assert_eq!(
        cluster.agents[0].wait_for_exit(WAIT_TIMEOUT).0,
        Exit::Code(0)
    );
    cluster.agents[0].restart();
    await_statuses(&cluster, Status::Alive, Status::Draining);
    cluster.command(&echo, "undrain");
    cluster.agents[0].restart();
    await_statuses(&cluster, Status::Alive, Status::Alive);
}

#[test]
fn go_sidecars_follow_a_drain_and_an_undrain() {
    const LEGACY: usize = 2;
    let names = ["alpha", "beta", "legacy"];
    let lab = Lab::new(&names);
    let cluster = Cluster::start(&lab, 2);
    let legacy = go_sidecar(&lab, LEGACY, 1, Timing::FAST);
    let expect = |status| {
        for agent in &cluster.agents {
            agent.expect_members(&names)?;
        }
        legacy.expect_instances("web", &[("alpha", status), ("beta", Status::Alive)])?;
        cluster.expect(status)
    };
    eventually("all are members", WAIT_TIMEOUT, || expect(Status::Alive));
    for (command, status) in [
        ("drain", Status::Draining),
        ("undrain", Status::Alive),
        ("drain", Status::Draining),
    ] {
        let confirmations = cluster.confirmations(command);
        assert_eq!(confirmations, json!([["alpha", "beta"], [], ["legacy"]]));
        eventually("the legacy peer follows", SPREAD, || expect(status));
    }

    // The legacy peer misses the first of the two announcements.
    lab.set_link_up(LEGACY, false);
    cluster.confirmations("undrain");
    lab.set_link_up(LEGACY, true);
    eventually("it follows all the same", WAIT_TIMEOUT, || {
        expect(Status::Alive)
    });
    throughout_slowly("the undrain lasts", AFTERWARDS, || expect(Status::Alive));
    for agent in &cluster.agents {
        assert_eq!(agent.count_log_lines("another agent announces"), 0);
    }
}
