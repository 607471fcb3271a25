//! The lifecycle of a container: stopped, signalled, restarted, paused, renamed, unhealthy.

use std::{net::Ipv4Addr, thread, time::Duration};

use blackbox::{
    IMAGE, PATIENCE,
    Status::{Alive, Draining, Tombstone, Unhealthy},
    eventually, throughout,
};
use serde_json::json;

use crate::fixtures::{
    check::{SETTLED, ensure},
    cluster::{run, run_until},
    dock::{Dock, HTTP_CHECK, SERVE_UNTIL_EXIT, WEB},
    source::{await_lines, has_parts, local, record},
};

/// Timeout for changes that an event reports. They reach all hosts at once.
const AT_ONCE: Duration = Duration::from_secs(2);
const WATCHED: Duration = Duration::from_secs(1);
const SIGNALLED: &str = "it received a stop signal";

#[test]
fn stopping_container_is_drained_unless_it_is_the_last_one() {
    let dock = Dock::with_consumer();
    let engine = &dock.engine;
    // A graceful shutdown, which lasts until the test ends it.
    let graceful = format!("trap \"read code <> /exit; exit 0\" TERM; {SERVE_UNTIL_EXIT}");
    engine.run_script("web", WEB, &graceful);
    engine.run("other", WEB);
    dock.await_served(9500);
    dock.await_listed("web", &[Alive, Alive]);

    thread::scope(|scope| {
        scope.spawn(|| engine.cli("stop -t 60 web"));
        let is_drained = || dock.lists("web", &[Draining, Alive]);
        eventually("the agent sees the signal", SETTLED, || {
            has_parts(dock.remarks("web"), SIGNALLED)
        });
        eventually("all hosts drain the container", AT_ONCE, is_drained);
        throughout("it stays drained", WATCHED, || {
            dock.served(9500).and_then(|()| is_drained())
        });
        dock.exit("web", 0);
    });
    eventually("it is gone", AT_ONCE, || {
        dock.lists("web", &[Tombstone, Alive])
    });
    let status = local(dock.agent());
    assert_eq!(status["remarks"], json!([]), "{status}");
    assert_eq!(status["sources"]["docker"]["instances"], 1, "{status}");

    // The kernel ignores signals without a handler for PID 1, and httpd has none.
    engine.cli("kill -s TERM other");
    eventually("the agent sees the signal", SETTLED, || {
        has_parts(dock.remarks("other"), SIGNALLED)
    });
    throughout("the last instance serves", WATCHED, || dock.served(9500));
}

#[test]
fn routes_and_check_follow_a_new_port_a_pause_and_a_kill() {
    let dock = Dock::alone();
    let engine = &dock.engine;
    engine.run("web", &format!("{WEB} {HTTP_CHECK}"));
    dock.await_served(9500);
    let before = engine.published_port("web");

    // Another program takes the port of the stopped container, so that it must get a new one.
    engine.cli("stop -t 0 web");
    let _taken = dock
        .lab
        .host(0)
        .listen((Ipv4Addr::UNSPECIFIED, before).into());
    engine.cli("start web");
    let after = engine.published_port("web");
    assert_ne!(before, after);
    dock.await_served(9500);
    let checks = local(dock.agent())["checks"].take();
    let checks = checks.as_object().expect("a map").values();
    let urls = Vec::from_iter(checks.map(|check| &check["args"]));
    assert_eq!(urls, [&format!("http://10.88.0.1:{after}/")]);

    engine.cli("restart -t 0 web");
    dock.await_served(9500);

    engine.cli("pause web");
    dock.await_listed("web", &[Unhealthy]);
    // A connection that was opened before the change waits for the paused process until its timeout.
    eventually("the port closes", AT_ONCE + PATIENCE, || dock.closed(9500));
    throughout("it stays closed", WATCHED, || dock.closed(9500));
    engine.cli("unpause web");
    dock.await_served(9500);

    engine.cli("kill web");
    eventually("the port closes", AT_ONCE, || dock.closed(9500));
    throughout("it stays closed", WATCHED, || dock.closed(9500));
}

#[test]
fn container_out_of_memory_is_withdrawn_and_logged() {
    let dock = Dock::alone();
    let engine = &dock.engine;
    let has_limits = engine.cli("info -f {{.MemoryLimit}}") == "true";
    assert!(
        has_limits,
        "this test needs the control group `memory`: see /proc/cgroups"
    );
    // At its exit, PID 1 allocates 256 MiB, with a limit of 16 MiB.
    let script = SERVE_UNTIL_EXIT.replace(
        "exit $code",
        "x=0123456789abcdef; for i in $(busybox seq 24); do x=$x$x; done",
    );
    engine.run_script("web", &format!("{WEB} -m 16m --memory-swap 16m"), &script);
    dock.await_served(9500);
    dock.exit("web", 0);
    eventually("the kernel kills the container", SETTLED, || {
        let state = &engine.inspect("web")["State"];
        ensure(
            state["OOMKilled"] == true && state["ExitCode"] == 137,
            state,
        )?;
        dock.closed(9500)
    });
    await_lines(dock.agent(), &["the container is out of memory"]);
    engine.cli("start web");
    dock.await_served(9500);
}

#[test]
fn container_with_rm_stays_listed_after_a_crash_and_is_awaited_by_name_after_a_stop() {
    let dock = Dock::alone();
    let (engine, host) = (&dock.engine, dock.lab.host(0));
    let start = |name| {
        engine.run_script(name, &format!("{WEB} --rm"), SERVE_UNTIL_EXIT);
        dock.await_served(9500);
    };
    let await_removal = || {
        eventually("the engine removes it", SETTLED, || {
            ensure(engine.cli("ps -aq").is_empty(), "it is listed")
        });
    };
    start("first");
    dock.exit("first", 3);
    await_removal();
    run_until(host, "services", 0, &["down: exited with code 3, and --rm"]);
    throughout("it stays listed", WATCHED, || {
        dock.lists("web", &[Unhealthy])
    });

    start("second");
    engine.cli("stop -t 0 second");
    await_removal();
    run(host, "wait second --gone").prints(0, &["out of traffic on dock"]);
    run(host, "wait third --gone").prints(1, &["no such instance"]);
    dock.await_listed("web", &[Tombstone, Tombstone]);
}

#[test]
fn regex_namer_follows_a_rename() {
    let pattern = ("SERVICES_NAME_MATCH", "^/(.+)(-[0-9a-z]{7,14})$");
    let dock = Dock::start(&[], &[], &[("SERVICES_NAMER", "regex"), pattern]);
    dock.engine.run("checkout-7d9f1c2ab3", WEB);
    dock.await_listed("checkout", &[Alive]);
    dock.engine
        .cli("rename checkout-7d9f1c2ab3 basket-7d9f1c2ab3");
    eventually("the name changes", AT_ONCE, || {
        dock.lists("basket", &[Alive])
    });
    dock.engine.cli("rename basket-7d9f1c2ab3 basket");
    eventually("the image is the fallback", AT_ONCE, || {
        ensure(record(dock.agent(), IMAGE).is_object(), "no such service")
    });
}

#[test]
fn docker_healthcheck_is_usable() {
    let dock = Dock::alone();
    let check = "-l HealthCheck=Docker --health-cmd '/bin/busybox ls /www/index.html' --health-interval 1s --health-retries 1";
    dock.engine.run("web", &format!("{WEB} {check}"));
    dock.await_served(9500);
    dock.set_healthy("web", false);
    eventually("the check fails with its output", SETTLED, || {
        has_parts(
            &local(dock.agent())["checks"],
            r#""kind":"Docker" … No such file"#,
        )?;
        dock.lists("web", &[Unhealthy])?;
        dock.closed(9500)
    });
    dock.set_healthy("web", true);
    dock.await_served(9500);
}
