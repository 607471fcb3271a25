//! The project's systemd unit, run by a real systemd.

use std::time::Duration;

use blackbox::{
    API_PORT, AgentBuilder, Lab, Responder, Route, ServiceManager, Status, WAIT_TIMEOUT,
    eventually, project_root, under_load,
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
    eventually("systemd has the status", WAIT_TIMEOUT, || {
        let status = property("StatusText");
        ensure(
            status == "ready: joined the cluster, listed and checked all services",
            status,
        )
    });
    eventually("the other host reaches it", WAIT_TIMEOUT, || {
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
    eventually("another agent runs", WAIT_TIMEOUT, || {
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
fn kernel_drop_in_attaches_programs_and_its_removal_detaches_or_reports_them() {
    let lab = Lab::new(&["managed"]);
    // The control groups of this systemd are below that of the lab.
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_CGROUP", "/sys/fs/cgroup");
    let manager = ServiceManager::start(&lab, 0, agent, "");
    let run = |script: &str| {
        manager
            .run(&["sh", "-e", "-c", script])
            .expect("it succeeds")
    };
    let restart = |change: &str| {
        run(&format!(
            "{change}; systemctl daemon-reload; systemctl restart sidecar"
        ))
    };
    let local = || {
        let at = (lab.host(0).ip, API_PORT).into();
        lab.host(0)
            .get(at, "/api/v2/local")
            .expect("a response")
            .body
    };
    let pins = || run("find /sys/fs/bpf -maxdepth 1 -name 'sidecar-*'");
    let file = "/run/systemd/system/sidecar.service.d/kernel.conf";
    let add = format!(
        "cp {}/packaging/kernel.conf {file}",
        project_root().display()
    );

    // The first proxy has no right to detach programs.
    restart("mount -t bpf bpf /sys/fs/bpf");
    restart(&add);
    assert_parts(local(), r#""mechanism": "sockets""#);
    restart(&format!("rm {file}"));
    assert_eq!(pins(), "");

    restart(&add);
    run(&format!("rm {file}; systemctl daemon-reload"));
    restart("systemctl kill --signal KILL sidecar");
    let remedy = format!("rm -r {}", pins());
    eventually("the programs are a problem", WAIT_TIMEOUT, || {
        ensure(local().contains(&remedy), local())
    });
    run(&remedy);
    eventually("the problem ends", WAIT_TIMEOUT, || {
        ensure(!local().contains(&remedy), local())
    });
}
