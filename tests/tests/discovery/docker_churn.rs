//! Containers that start and end, observed from another host. The bench `headline` measures the latency of each
//! change.

use std::{thread, time::Duration};

use blackbox::{Status, eventually};
use rustix::process::Signal;

use crate::fixtures::{
    agent::output_of,
    check::{WAIT_TIMEOUT, ensure},
    docker::{DockerFixture, SERVE_UNTIL_EXIT, WEB},
    source::{eventually_by_command, has_parts},
};

/// Containers that start, and end, at the same time.
const CONTAINERS: usize = 8;
/// Time until all hosts have withdrawn a container that died. Without its event, the next listing would find it.
const WITHDRAWN: Duration = Duration::from_secs(3);

#[test]
fn follows_containers_that_start_and_end_together() {
    let docker = DockerFixture::with_consumer();
    let (daemon, options) = (&docker.daemon, &format!("{WEB} --network none"));
    thread::scope(|scope| {
        for number in 0..CONTAINERS {
            scope.spawn(move || daemon.run(&format!("web-{number}"), options));
        }
    });
    docker.await_listed("web", &[Status::Alive; CONTAINERS]);
    daemon.cli(&format!("rm -f {}", daemon.containers(false).join(" ")));
    docker.await_listed("web", &[Status::Tombstone; CONTAINERS]);
}

#[test]
fn dead_container_is_withdrawn_at_once_and_its_crash_is_shown() {
    let mut docker = DockerFixture::with_consumer();
    let consumer = docker.lab.host(1).clone();
    let exit = |docker: &DockerFixture, code| {
        docker.await_served(9500);
        docker.exit("web", code);
        eventually("the container has ended", WAIT_TIMEOUT, || {
            let state = &docker.daemon.inspect("web")["State"];
            ensure(state["Running"] == false, state)
        });
        eventually("all hosts withdraw it", WITHDRAWN, || {
            docker.check_closed(9500)
        });
    };
    let await_crash = || {
        eventually_by_command("the crash is shown", || {
            let reason = "exited with code 3 (see `docker logs web`)";
            has_parts(output_of(&consumer, &["services"]), reason)?;
            has_parts(output_of(&consumer, &["explain", "web"]), reason)
        });
    };
    let await_absence = |description| {
        eventually_by_command(description, || {
            let services = output_of(&consumer, &["services"]);
            ensure(!services.contains("web"), services)
        });
    };
    // The exit code after a stop is the same as that of the crash.
    let script = format!("trap \"exit 3\" TERM; {SERVE_UNTIL_EXIT}");
    docker.daemon.run_script("web", WEB, &script);
    exit(&docker, 0);
    docker.daemon.cli("start web");
    exit(&docker, 3);
    await_crash();

    // The next agent finds the container in its first listing.
    docker.agents[0].signal(Signal::TERM);
    docker.agents[0].wait_for_exit(WAIT_TIMEOUT);
    await_absence("the service leaves with its host");
    docker.agents[0].restart();
    await_crash();

    docker.daemon.cli("start web");
    docker.await_served(9500);
    docker.daemon.cli("stop web");
    await_absence("a stopped container is not shown");
    docker.daemon.cli("start web");
    exit(&docker, 3);
    await_crash();
    docker.daemon.cli("rm web");
    await_absence("a removed container is not shown");
}
