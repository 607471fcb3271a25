//! The packaged alerting rules in a real Prometheus. Their edge cases are in `vectors/alerts.yml`.

use std::time::Duration;

use blackbox::{
    AgentBuilder, DockerDaemon, Lab, MockResponse, Prometheus, Responder, eventually, project_root,
    sidecar, under_load,
};

use crate::{
    fixtures::{
        agent::{stop_for_restart, write_services},
        check::{Check, WAIT_TIMEOUT, equals, serves, wait},
        cluster::{PORT, checked_service, on_all, run, run_until, service, throughout_slowly},
        docker::{PAGE, SERVE_UNTIL_EXIT},
    },
    upgrade::before,
};

/// The longest `for` of a critical alert.
const LONGEST_DELAY: Duration = Duration::from_secs(180);
const FIRES: Duration = Duration::from_secs(90);

/// Checks that exactly these alerts fire, each given by its name and subject.
fn fire(prometheus: &Prometheus, expected: &[&str]) -> Check {
    let alerts = prometheus.firing().into_iter().map(|(name, labels)| {
        let subject = ["host", "service", "instance"]
            .iter()
            .find_map(|key| labels.get(*key));
        format!("{name} {}", subject.expect("an alert has a subject"))
    });
    equals(Vec::from_iter(alerts), expected)
}

#[test]
fn rules_pass_their_own_cases() {
    let output = std::process::Command::new(blackbox::require("promtool"))
        .args(["test", "rules"])
        .arg(project_root().join("tests/vectors/alerts.yml"))
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&text)
    );
}

#[test]
fn dead_host_and_services_that_are_down_raise_one_alert_each_until_they_are_removed() {
    let lab = Lab::new(&["alpha", "beta", "gamma"]);
    let servers = Responder::on_each(&lab, PORT);
    let own = [
        service("fine", 9500),
        checked_service("sick", 9501),
        service("lost", 9502),
    ];
    let agents = [0, 1, 2].map(|host| {
        AgentBuilder::new(&lab, host)
            .services(&own[host..=host])
            .start()
    });
    on_all("all services are reached", &agents, |agent| {
        serves(&agent.host, 9501, "beta")?;
        serves(&agent.host, 9502, "gamma")
    });
    let prometheus = Prometheus::start(&lab, 0, &[0, 1, 2]);
    servers[1].set("/health", MockResponse::status(503));
    lab.set_link_up(2, false);
    let expected = [
        "SidecarAgentDown gamma",
        "SidecarHostDead gamma",
        "SidecarServiceDown lost",
        "SidecarServiceDown sick",
    ];
    eventually("the alerts fire", FIRES, || fire(&prometheus, &expected));
    write_services(&lab, lab.host(1), &[]);
    run(lab.host(1), "members --forget gamma").assert_prints(0, &[]);
    wait("only the target is left to remove", || {
        fire(&prometheus, &expected[..1])
    });
}

#[test]
fn service_that_passes_its_check_and_fails_calls_raises_an_alert() {
    let lab = Lab::new(&["alpha", "beta"]);
    let servers = Responder::on_each(&lab, PORT);
    let services = [checked_service("web", 9500)];
    let agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).services(&services).start());
    on_all("both instances are reached", &agents, |agent| {
        equals(agent.host.count_responses(9500, 4)?.len(), 2)
    });
    let prometheus = Prometheus::start(&lab, 0, &[0, 1]);
    // The proxies avoid one failing instance, so the service fails only when both do.
    let alerts = ["SidecarServiceFailing web", "SidecarInstanceFailing beta"];
    for (server, alert) in servers.iter().zip(alerts).rev() {
        server.set("/", MockResponse::status(500));
        eventually("the alert fires", FIRES, || {
            for host in lab.hosts() {
                host.route(9500);
            }
            fire(&prometheus, &[alert])
        });
    }
}

/// The shorter durations make this harder: the deploy and the restarts take their real time.
#[test]
fn deploy_and_upgrade_raise_no_alert_unlike_a_crash() {
    let lab = Lab::new(&["alpha", "beta"]);
    let daemon = DockerDaemon::start(&lab, lab.host(1), PAGE);
    let start = |name: &str| {
        let options = "-P -l ServiceName=web -l ServicePort_80=9500 -l HealthCheck=Tcp";
        daemon.run_script(name, options, SERVE_UNTIL_EXIT)[..12].to_owned()
    };
    let mut agents = [
        AgentBuilder::new(&lab, 0).program(&before()).start(),
        daemon.agent(&lab, 1).program(&before()).start(),
    ];
    let old = start("old");
    wait("the service is reached", || serves(lab.host(0), 9500, PAGE));
    let prometheus = Prometheus::start(&lab, 0, &[0, 1]);
    let requests = under_load(lab.host(0), &[9500], || {
        let new = start("new");
        run_until(lab.host(1), &format!("wait {new}"), 0, &[]);
        run(lab.host(1), &format!("drain {old} --wait")).assert_prints(0, &[]);
        daemon.docker(&["stop", "-t", "0", "old"]);
        for agent in &mut agents {
            agent.replace_program(&sidecar());
            stop_for_restart(agent);
            // Otherwise a short restart may pass between two scrapes.
            let failed_scrape = format!(r#"up{{instance="{}"}} == 0"#, agent.host.name);
            eventually("Prometheus misses the agent", WAIT_TIMEOUT, || {
                equals(prometheus.query(&failed_scrape)?.len(), 1)
            });
            agent.restart();
            wait("the agent is ready", || agent.expect_ready());
        }
    });

    throughout_slowly("no alert fires", Prometheus::scaled(LONGEST_DELAY), || {
        fire(&prometheus, &[])
    });
    assert!(requests > 25, "only {requests} requests");
    let fired = prometheus.query(r#"count_over_time(ALERTS{alertstate="firing"}[1h])"#);
    assert_eq!(fired, Ok(Vec::new()));
    wait(
        "the rules had the service to judge, and none is about to fire",
        || {
            equals(
                prometheus
                    .query(r#"sidecar_service_healthy_instances{service="web"} == 1"#)?
                    .len(),
                2,
            )?;
            equals(prometheus.query("ALERTS")?.len(), 0)
        },
    );

    // The same Prometheus does notice an outage: the last container crashes.
    daemon.cli("exec -d new /bin/sh -c 'echo 3 > /exit'");
    run_until(lab.host(0), "services", 0, &["down: exited with code 3"]);
    eventually("the crash raises an alert", FIRES, || {
        fire(&prometheus, &["SidecarServiceDown web"])
    });
}
