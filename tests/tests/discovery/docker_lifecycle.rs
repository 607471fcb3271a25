//! The lifecycle of a container: stopped, signalled, restarted, paused, renamed, unhealthy.

use std::{net::Ipv4Addr, thread, time::Duration};

use blackbox::{
    CONNECT_TIMEOUT, IMAGE,
    Status::{Alive, Draining, Tombstone, Unhealthy},
    eventually, throughout,
};
use serde_json::json;

use crate::fixtures::{
    check::{WAIT_TIMEOUT, ensure},
    cluster::{run, run_until},
    docker::{DockerFixture, HTTP_CHECK, SERVE_UNTIL_EXIT, WEB},
    source::{await_lines, has_parts, local_status, record},
};

/// Timeout for changes that an event reports. They reach all hosts at once.
const AT_ONCE: Duration = Duration::from_secs(2);
const WATCHED: Duration = Duration::from_secs(1);
const SIGNALLED: &str = "it received a stop signal";

#[test]
fn stopping_container_is_drained_unless_it_is_the_last_one() {
    let docker = DockerFixture::with_consumer();
    let daemon = &docker.daemon;
    // A graceful shutdown, which lasts until the test ends it.
    let graceful = format!("trap \"read code <> /exit; exit 0\" TERM; {SERVE_UNTIL_EXIT}");
    daemon.run_script("web", WEB, &graceful);
    daemon.run("other", WEB);
    docker.await_served(9500);
    docker.await_listed("web", &[Alive, Alive]);

    thread::scope(|scope| {
        scope.spawn(|| daemon.cli("stop -t 60 web"));
        let is_drained = || docker.check_listed("web", &[Draining, Alive]);
        eventually("the agent sees the signal", WAIT_TIMEOUT, || {
            has_parts(docker.diagnostics("web"), SIGNALLED)
        });
        eventually("all hosts drain the container", AT_ONCE, is_drained);
        throughout("it stays drained", WATCHED, || {
            docker.check_served(9500).and_then(|()| is_drained())
        });
        docker.exit("web", 0);
    });
    eventually("it is gone", AT_ONCE, || {
        docker.check_listed("web", &[Tombstone, Alive])
    });
    let status = local_status(docker.agent());
    assert_eq!(status["remarks"], json!([]), "{status}");
    assert_eq!(status["sources"]["docker"]["instances"], 1, "{status}");

    // The kernel ignores signals without a handler for PID 1, and httpd has none.
    daemon.cli("kill -s TERM other");
    eventually("the agent sees the signal", WAIT_TIMEOUT, || {
        has_parts(docker.diagnostics("other"), SIGNALLED)
    });
    throughout("the last instance serves", WATCHED, || {
        docker.check_served(9500)
    });
}

#[test]
fn routes_and_check_follow_a_new_port_a_pause_and_a_kill() {
    let docker = DockerFixture::alone();
    let daemon = &docker.daemon;
    daemon.run("web", &format!("{WEB} {HTTP_CHECK}"));
    docker.await_served(9500);
    let before = daemon.published_port("web");

    // Another program takes the port of the stopped container, so that it must get a new one.
    daemon.cli("stop -t 0 web");
    let _taken = docker
        .lab
        .host(0)
        .listen((Ipv4Addr::UNSPECIFIED, before).into());
    daemon.cli("start web");
    let after = daemon.published_port("web");
    assert_ne!(before, after);
    docker.await_served(9500);
    let checks = local_status(docker.agent())["checks"].take();
    let checks = checks.as_object().expect("a map").values();
    let urls = Vec::from_iter(checks.map(|check| &check["args"]));
    assert_eq!(urls, [&format!("http://10.88.0.1:{after}/")]);

    daemon.cli("restart -t 0 web");
    docker.await_served(9500);

    daemon.cli("pause web");
    docker.await_listed("web", &[Unhealthy]);
    // A connection that was opened before the change waits for the paused process until its timeout.
    eventually("the port closes", AT_ONCE + CONNECT_TIMEOUT, || {
        docker.check_closed(9500)
    });
    throughout("it stays closed", WATCHED, || docker.check_closed(9500));
    daemon.cli("unpause web");
    docker.await_served(9500);

    daemon.cli("kill web");
    eventually("the port closes", AT_ONCE, || docker.check_closed(9500));
    throughout("it stays closed", WATCHED, || docker.check_closed(9500));
}

#[test]
fn container_out_of_memory_is_withdrawn_and_logged() {
    let docker = DockerFixture::alone();
    let daemon = &docker.daemon;
    let has_limits = daemon.cli("info -f {{.MemoryLimit}}") == "true";
    assert!(
        has_limits,
        "this test needs the control group `memory`: see /proc/cgroups"
    );
    // At its exit, PID 1 allocates 256 MiB, with a limit of 16 MiB.
    let script = SERVE_UNTIL_EXIT.replace(
        "exit $code",
        "x=0123456789abcdef; for i in $(busybox seq 24); do x=$x$x; done",
    );
    daemon.run_script("web", &format!("{WEB} -m 16m --memory-swap 16m"), &script);
    docker.await_served(9500);
    docker.exit("web", 0);
    eventually("the kernel kills the container", WAIT_TIMEOUT, || {
        let state = &daemon.inspect("web")["State"];
        ensure(
            state["OOMKilled"] == true && state["ExitCode"] == 137,
            state,
        )?;
        docker.check_closed(9500)
    });
    await_lines(docker.agent(), &["the container is out of memory"]);
    daemon.cli("start web");
    docker.await_served(9500);
}

#[test]
fn container_with_rm_stays_listed_after_a_crash_and_is_awaited_by_name_after_a_stop() {
    let docker = DockerFixture::alone();
    let (daemon, host) = (&docker.daemon, docker.lab.host(0));
    let start = |name| {
        daemon.run_script(name, &format!("{WEB} --rm"), SERVE_UNTIL_EXIT);
        docker.await_served(9500);
    };
    let await_removal = || {
        eventually("the engine removes it", WAIT_TIMEOUT, || {
            ensure(daemon.cli("ps -aq").is_empty(), "it is listed")
        });
    };
    start("first");
    docker.exit("first", 3);
    await_removal();
    run_until(host, "services", 0, &["down: exited with code 3, and --rm"]);
    throughout("it stays listed", WATCHED, || {
        docker.check_listed("web", &[Unhealthy])
    });

    start("second");
    daemon.cli("stop -t 0 second");
    await_removal();
    run(host, "wait second --gone").assert_prints(0, &["out of traffic on dock"]);
    run(host, "wait third --gone").assert_prints(1, &["no such instance"]);
    docker.await_listed("web", &[Tombstone, Tombstone]);
}

#[test]
fn regex_namer_follows_a_rename() {
    let pattern = ("SERVICES_NAME_MATCH", "^/(.+)(-[0-9a-z]{7,14})$");
    let docker = DockerFixture::start(&[], &[], &[("SERVICES_NAMER", "regex"), pattern]);
    docker.daemon.run("checkout-7d9f1c2ab3", WEB);
    docker.await_listed("checkout", &[Alive]);
    docker
        .daemon
        .cli("rename checkout-7d9f1c2ab3 basket-7d9f1c2ab3");
    eventually("the name changes", AT_ONCE, || {
        docker.check_listed("basket", &[Alive])
    });
    docker.daemon.cli("rename basket-7d9f1c2ab3 basket");
    eventually("the image is the fallback", AT_ONCE, || {
        ensure(record(docker.agent(), IMAGE).is_object(), "no such service")
    });
}

#[test]
fn docker_healthcheck_is_usable() {
    let docker = DockerFixture::alone();
    let check = "-l HealthCheck=Docker --health-cmd '/bin/busybox ls /www/index.html' --health-interval 1s --health-retries 1";
    docker.daemon.run("web", &format!("{WEB} {check}"));
    docker.await_served(9500);
    docker.set_healthy("web", false);
    eventually("the check fails with its output", WAIT_TIMEOUT, || {
        has_parts(
            &local_status(docker.agent())["checks"],
            r#""kind":"Docker" … No such file"#,
        )?;
        docker.check_listed("web", &[Unhealthy])?;
        docker.check_closed(9500)
    });
    docker.set_healthy("web", true);
    docker.await_served(9500);
}
