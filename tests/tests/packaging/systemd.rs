//! The project's systemd unit, run by a real systemd.

use std::{fs, time::Duration};

use blackbox::{
    API_PORT, AgentBuilder, Lab, Responder, Route, SETTLED, ServiceManager, Status, eventually,
    project, under_load,
};
use serde_json::json;

use crate::fixtures::{check::ensure, source::assert_parts};

const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 9500;
/// Timeout of the watchdog, and the same time again until a process that does not end is killed.
const SETTINGS: &str = "WatchdogSec=2s\nTimeoutStopSec=2s";

#[test]
fn unit_starts_restarts_revives_and_stops_the_agent() {
    let lab = Lab::new(&["managed", "other"]);
    let _services = Responder::on_each(&lab, PORT);
    let service = json!({
        "Service": {
            "Name": "web",
            "Ports": [{ "Type": "tcp", "Port": PORT, "ServicePort": SERVICE_PORT }],
        },
        "Check": { "Type": "HttpGet", "Args": format!("http://127.0.0.1:{PORT}/") },
    });
    let other = AgentBuilder::new(&lab, 1).start();
    let agent = AgentBuilder::new(&lab, 0)
        .services(&[service])
        .env("SIDECAR_NODE_NAME", "managed");
    let manager = ServiceManager::start(&lab, 0, agent, SETTINGS);
    let systemctl = |arguments: &[&str]| manager.systemctl(arguments).expect("systemctl succeeds");
    let property = |name: &str| systemctl(&["show", "--value", "--property", name, "sidecar"]);
    let served = Route::Answer("managed".to_owned());

    // `systemctl start` returns when the agent routes.
    systemctl(&["start", "sidecar"]);
    assert_eq!(lab.host(0).route(SERVICE_PORT), served);
    eventually("systemd has the status", SETTLED, || {
        let status = property("StatusText");
        ensure(
            status == "ready: joined the cluster, listed and checked all services",
            status,
        )
    });
    eventually("the other host reaches it", SETTLED, || {
        lab.host(1).expect_route(SERVICE_PORT, &served)
    });

    // Clients of both hosts do not notice the restart of the agent.
    for host in lab.hosts() {
        let before = property("MainPID");
        under_load(host, &[SERVICE_PORT], || {
            systemctl(&["restart", "sidecar"]);
        });
        assert_ne!(property("MainPID"), before);
    }
    // The default limit of systemd is five starts in ten seconds.
    assert_eq!(property("StartLimitIntervalUSec"), "0");
    for _ in 0..6 {
        systemctl(&["restart", "sidecar"]);
    }
    systemctl(&["reload", "sidecar"]);

    // The watchdog detects a frozen agent and restarts it.
    let before = property("MainPID");
    systemctl(&["kill", "--kill-who=main", "--signal=STOP", "sidecar"]);
    eventually("another agent runs", SETTLED, || {
        // Read the PID first: once the old process is gone, only the new one can be active.
        let now = property("MainPID");
        let state = property("ActiveState");
        ensure(state == "active" && now != before, state)
    });
    assert_eq!(lab.host(0).route(SERVICE_PORT), served);

    systemctl(&["stop", "sidecar"]);
    eventually(
        "the other host withdraws it",
        Duration::from_secs(2),
        || other.expect_instances("web", &[("managed", Status::Tombstone)]),
    );
    assert_eq!(lab.host(0).route(SERVICE_PORT), Route::Closed);
}

#[test]
fn kernel_drop_in_enables_the_kernel_data_plane() {
    let lab = Lab::new(&["managed"]);
    let additions = fs::read_to_string(project().join("packaging/kernel.conf"));
    let additions = additions.expect("the file exists");
    let (_, settings) = additions.split_once("[Service]\n").expect("a section");
    // The control groups of this systemd are below that of the lab.
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_CGROUP", "/sys/fs/cgroup");
    let manager = ServiceManager::start(&lab, 0, agent, settings);
    let started = manager.systemctl(&["start", "sidecar"]);
    started.expect("it starts");
    let at = (lab.host(0).ip, API_PORT).into();
    let local = lab.host(0).get(at, "/api/v2/local").expect("a response");
    assert_parts(local.body, r#""mechanism": "sockets""#);
    manager.systemctl(&["stop", "sidecar"]).expect("it stops");
}
