//! Checks that fail on all instances of a service at once.

use std::time::{Duration, Instant};

use blackbox::{
    Agent, AgentBuilder, Lab, MockResponse, Responder, Route,
    Status::{self, Alive, Unhealthy},
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{cli, cli_ok, output_of},
    check::{ensure, wait},
    plane::{Plane, balances, describe, proxied, respond, target, wait_closed},
    source::assert_parts,
};

const WEB: u16 = 10_000;
const DIRECT: u16 = 10_001;

fn web() -> Value {
    let mut web = target("web", "http", 8000, WEB);
    web["Check"] = json!({
        "Type": "HttpGet", "Args": "http://:8000/health", "Interval": "500ms", "Timeout": "2s",
    });
    web
}

fn await_statuses(agents: &[Agent], statuses: &[(&str, Status)]) {
    for agent in agents {
        wait("all hosts know the statuses", || {
            agent.expect_instances("web", statuses)
        });
    }
}

#[test]
fn instances_whose_checks_all_time_out_keep_their_requests_until_a_check_says_no() {
    const HOSTS: [&str; 6] = [
        "builtin", "private", "kernel", "runtime", "classic", "envoy",
    ];
    let serving = &HOSTS[..2];
    let lab = Lab::new(&HOSTS);
    let servers = Responder::on_each(&lab, 8000);
    let planes = [Plane::Builtin].into_iter().chain(Plane::ALL);
    let proxies = Vec::from_iter(planes.enumerate().map(|(host, plane)| plane.on(&lab, host)));
    // The other proxies leave a service with a tunnel to the built-in one, so they get their own.
    let mut direct = target("direct", "http", 8000, DIRECT);
    direct["Check"] = web()["Check"].take();
    let services = [vec![web(), direct], vec![web()]];
    let agents = Vec::from_iter(proxies.iter().enumerate().map(|(host, proxy)| {
        proxy
            .agent(services.get(host).map_or(&[], Vec::as_slice))
            .env("SIDECAR_GOSSIP_KEY", "MDEyMzQ1Njc4OWFiY2RlZg==")
            .env("SIDECAR_PRIVATE", &(HOSTS[host] == "private").to_string())
            .start()
    }));
    for agent in &agents {
        wait("both instances serve", || {
            balances(&agent.host, WEB, serving)
        });
        wait("the other service is routed", || {
            balances(&agent.host, DIRECT, &["builtin"])
        });
    }

    for server in &servers {
        server.set_raw("/health", "");
    }
    await_statuses(&agents, &[("builtin", Unhealthy), ("private", Unhealthy)]);
    for agent in &agents {
        wait("the other service is unhealthy", || {
            agent.expect_instances("direct", &[("builtin", Unhealthy)])
        });
        wait("both instances still serve", || {
            balances(&agent.host, WEB, serving)
        });
        balances(&agent.host, DIRECT, &["builtin"]).unwrap();
    }
    let warning = "web still gets requests although its health checks time out";
    assert_parts(cli_ok(lab.host(0), "explain web"), warning);
    assert_parts(output_of(lab.host(0), &["status"]), warning);
    for condition in ["", "--gone"] {
        let (is_met, output) = cli(
            lab.host(0),
            &format!("wait web {condition} --timeout 100ms"),
        );
        assert!(!is_met, "{output}");
    }

    servers[0].set("/health", MockResponse::status(503));
    for agent in &agents {
        wait("the other service has no instance", || {
            let response = agent.host.get(proxied(DIRECT), "/").map_err(describe)?;
            ensure(response.status == 503, response)
        });
    }
    // The grace period of the other instance is still running, and then ends.
    lab.host(0)
        .expect_route(WEB, &Route::Answer("private".to_owned()))
        .unwrap();
    wait_closed(lab.host(0), WEB);
}

#[test]
fn primary_beside_a_standby_has_no_grace_period() {
    let lab = Lab::new(&["primary", "standby"]);
    let servers = Responder::on_each(&lab, 8000);
    servers[1].set("/health", MockResponse::status(503));
    let agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).services(&[web()]).start());
    await_statuses(&agents, &[("primary", Alive), ("standby", Unhealthy)]);

    servers[0].set_raw("/health", "");
    assert_grace_period_ends_early(&lab, Instant::now());
}

#[test]
fn instance_on_a_host_that_has_lost_a_member_loses_its_grace_period() {
    let lab = Lab::new(&["primary", "other"]);
    let server = respond(lab.host(0), 8000, "primary");
    let agents = [
        AgentBuilder::new(&lab, 0).services(&[web()]).start(),
        AgentBuilder::new(&lab, 1).start(),
    ];
    await_statuses(&agents, &[("primary", Alive)]);

    server.set_raw("/health", "");
    let last_pass = Instant::now();
    await_statuses(&agents, &[("primary", Unhealthy)]);
    balances(lab.host(0), WEB, &["primary"]).unwrap();
    lab.set_link_up(1, false);
    assert_grace_period_ends_early(&lab, last_pass);
}

fn assert_grace_period_ends_early(lab: &Lab, last_pass: Instant) {
    wait("the primary gets no requests", || {
        let response = lab.host(0).get(proxied(WEB), "/").map_err(describe)?;
        ensure(response.status == 503, response)
    });
    assert!(last_pass.elapsed() < Duration::from_secs(15));
}

#[test]
fn instances_that_keep_failing_together_are_not_held_back() {
    let lab = Lab::new(&["left", "right"]);
    let servers = Responder::on_each(&lab, 8000);
    let agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).services(&[web()]).start());
    await_statuses(&agents, &[("left", Alive), ("right", Alive)]);
    for _ in 0..4 {
        for (code, status) in [(503, Unhealthy), (200, Alive)] {
            for server in &servers {
                server.set("/health", MockResponse::status(code));
            }
            await_statuses(&agents, &[("left", status), ("right", status)]);
        }
    }
    for agent in &agents {
        assert_eq!(agent.count_log_lines("held back"), 0);
    }
}
