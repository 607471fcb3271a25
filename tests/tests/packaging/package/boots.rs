//! Order of the package's units and a substitute for Docker's. `tests/scripts/machine` has real boots.

use blackbox::{AgentBuilder, Lab, Responder, Status, WAIT_TIMEOUT, eventually, haproxy_target};

use super::{PACKAGE, PORT, SERVICE_PORT, System, web};
use crate::fixtures::check::serves;

/// It records whether a service port is open at its start, and its stop lasts while `/run/grace` exists.
const DOCKER_UNIT: &str = "[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=-/bin/bash -c ': </dev/tcp/192.168.168.168/9500 && touch /run/reached'
ExecStop=/bin/sh -c 'touch /run/stopping; while [ -e /run/grace ]; do sleep 0.1; done'
";
/// A shutdown that stops the services, and leaves systemd and the mounts.
const SHUTDOWN: &str =
    "[Unit]\nDefaultDependencies=no\nRequires=shutdown.target\nAfter=shutdown.target\n";
/// The start of both in one transaction, as at a boot, and the way back.
const BOOT: &str =
    "systemctl daemon-reload; timeout 60 systemctl start boot.target; systemctl is-active docker";
const STOP: &str = "systemctl stop boot.target docker sidecar 'sidecar-*'";
const DROP_IN: &str = "/etc/systemd/system/sidecar.service.d/own.conf";

fn with_daemon(lab: &Lab) -> System<'_> {
    let system = System::start(lab);
    system.write("/etc/systemd/system/docker.service", DOCKER_UNIT);
    system.write("/etc/systemd/system/end.target", SHUTDOWN);
    system.write(
        "/etc/systemd/system/boot.target",
        "[Unit]\nWants=docker.service sidecar.service\n",
    );
    system.run("mkdir /etc/systemd/system/sidecar.service.d");
    system.apt(&format!("install {PACKAGE}"));
    system
}

#[test]
fn agent_routes_while_the_engine_runs_and_withdraws_before_it_stops() {
    let lab = Lab::new(&["packaged", "other"]);
    let _services = Responder::on_each(&lab, PORT);
    let system = with_daemon(&lab);
    let sole = haproxy_target("sole", "http", PORT, SERVICE_PORT + 1);
    system.configure("SIDECAR_SEEDS=127.0.0.1", &[web(), sole]);
    let other = AgentBuilder::new(&lab, 1).env_remove("SIDECAR_CLUSTER_NAME");
    let other = other.services(&[web()]).start();
    let has_status =
        |status| other.expect_instances("web", &[("other", Status::Alive), ("packaged", status)]);

    system.run(STOP);
    system.run(BOOT);
    system.run("test -e /run/reached");
    // As after an upgrade from 0.6.0, which lacked this unit: the restart has to start it.
    system.run("systemctl stop sidecar-linger; systemctl restart sidecar");
    system.run("systemctl restart sidecar-shutdown; test ! -e /run/sidecar/withdrawn");
    eventually("both instances serve", WAIT_TIMEOUT, || {
        has_status(Status::Alive)
    });

    system.run("touch /run/grace; systemctl start --no-block end.target");
    eventually("the engine stops", WAIT_TIMEOUT, || {
        system.manager.run(&["ls", "/run/stopping"])
    });
    system.run("test -e /run/sidecar/withdrawn");
    assert_eq!(has_status(Status::Draining), Ok(()));
    for host in lab.hosts() {
        assert_eq!(serves(host, SERVICE_PORT, "other"), Ok(()));
        assert_eq!(serves(host, SERVICE_PORT + 1, "packaged"), Ok(()));
    }
    assert_eq!(system.property("ActiveState"), "active");
    system.run("rm /run/grace");
    eventually("the host has left", WAIT_TIMEOUT, || {
        has_status(Status::Tombstone)
    });
}

#[test]
fn engine_starts_although_the_agent_fails_or_hangs() {
    let lab = Lab::new(&["packaged"]);
    let system = with_daemon(&lab);
    assert_eq!(system.property("JobRunningTimeoutUSec"), "30s");
    for program in ["/bin/false", "/bin/sleep infinity"] {
        let settings =
            format!("[Unit]\nJobRunningTimeoutSec=1\n[Service]\nExecStart=\nExecStart={program}\n");
        system.run(STOP);
        system.write(DROP_IN, &settings);
        system.run(BOOT);
    }
}

/// A playbook writes its drop-in after the installation, so no script of the package sees it.
#[test]
fn agent_that_is_ordered_after_the_engine_boots_and_shuts_down() {
    let lab = Lab::new(&["packaged"]);
    let system = with_daemon(&lab);
    system.write(
        "/etc/systemd/system/vpn.target",
        "[Unit]\nAfter=docker.service\n",
    );
    for (mask_command, earlier_unit) in [
        // As 0.6.0 advised.
        ("mask", "docker.service"),
        ("unmask", "docker.service"),
        ("unmask", "vpn.target"),
    ] {
        system.run(STOP);
        system.run(&format!("systemctl {mask_command} sidecar-routing.target"));
        let order = format!("[Unit]\nWants={earlier_unit}\nAfter={earlier_unit}\n");
        system.write(DROP_IN, &order);
        system.run(BOOT);
        assert_eq!(system.property("ActiveState"), "active", "{order}");
    }
    // To break a cycle, systemd may skip any unit in it.
    for unit in ["routing.target", "wait-ready", "linger", "shutdown"] {
        system.run(&format!("systemctl is-active sidecar-{unit}"));
    }

    system.run("rm /run/stopping; systemctl start --no-block end.target");
    eventually("the engine stops", WAIT_TIMEOUT, || {
        system.manager.run(&["ls", "/run/stopping"])
    });
    assert_eq!(system.property("ActiveState"), "inactive");
}
