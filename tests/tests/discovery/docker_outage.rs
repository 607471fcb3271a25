//! A restarted, frozen or stopped daemon: running containers keep their routes.

use std::{thread, time::Duration};

use blackbox::{DockerDaemon, Lab, Relay, Route, Status, eventually, throughout};
use rustix::process::Signal;

use crate::fixtures::{
    check::WAIT_TIMEOUT,
    docker::{DockerFixture, PAGE, WEB},
    source::{assert_parts, await_source},
};

/// Interval of the requests that check for unchanged routes. It avoids reuse of a client port: the container keeps its
/// end of a closed connection for a minute, and NAT may then reset a new connection from the same port.
const PACE: Duration = Duration::from_millis(200);

/// Two hosts that reach a container, which survives its daemon.
fn live_restore() -> DockerFixture {
    let hold = [("SIDECAR_DOCKER_HOLD", "1h")];
    let docker = DockerFixture::start(&["consumer"], &["--live-restore"], &hold);
    docker.daemon.run("web", WEB);
    docker.await_served(9500);
    docker
}

fn keeps_serving(docker: &DockerFixture) {
    throughout("the container serves", Duration::from_secs(2), || {
        docker.check_served(9500).map(|()| thread::sleep(PACE))
    });
}

#[test]
fn restarted_or_frozen_engine_withdraws_no_service() {
    let docker = live_restore();
    let await_state = |state| await_source(docker.agent(), "docker", state);
    await_state("following");

    docker.daemon.stop();
    await_state("unreachable");
    keeps_serving(&docker);
    let source = await_state("unreachable");
    assert_eq!(source["instances"], 1, "{source}");
    assert!(source["held_until"].is_string(), "{source}");
    assert_parts(&source["trouble"], "Docker is unreachable");
    docker.daemon.start_again();
    await_state("following");
    docker.check_served(9500).unwrap();

    // The agent pings after 5 s of silence and waits for 5 s.
    docker.daemon.signal(Signal::STOP);
    assert_parts(&await_state("unreachable")["trouble"], "no answer");
    keeps_serving(&docker);
    docker.daemon.signal(Signal::CONT);
    await_state("following");
    docker.check_served(9500).unwrap();

    docker.daemon.cli("stop -t 0 web");
    eventually("events still arrive", Duration::from_secs(5), || {
        docker.check_closed(9500)
    });
}

#[test]
fn event_stream_cut_within_a_message_loses_no_event() {
    let lab = Lab::new(&["dock"]);
    let host = lab.host(0);
    let daemon = DockerDaemon::start(&lab, host, PAGE);
    let socket = daemon.socket().display().to_string();
    let relay = Relay::start(host, (host.ip, 2375).into(), &socket);
    let agent = daemon
        .agent(&lab, 0)
        .env("DOCKER_URL", "tcp://10.88.0.1:2375")
        .start();
    let lists = |service, status| agent.expect_instances(service, &[("dock", status)]);
    daemon.run("web", WEB);
    eventually("the container is found", WAIT_TIMEOUT, || {
        lists("web", Status::Alive)
    });
    let await_other = |status| {
        eventually(
            &format!("the other one is {status:?}"),
            WAIT_TIMEOUT,
            || {
                lists("web", Status::Alive).expect("the first container is not affected");
                lists("other", status)
            },
        );
    };
    // The connection is cut in the first event of a command, and the following events occur before the agent reconnects.
    relay.cut_next_event();
    daemon.run(
        "other",
        "-l ServiceName=other -l HealthCheck=AlwaysSuccessful",
    );
    await_other(Status::Alive);
    relay.cut_next_event();
    daemon.cli("rm -f other");
    await_other(Status::Tombstone);
    assert_eq!(relay.cuts(), 2);
}

#[test]
fn containers_that_end_with_their_engine_are_withdrawn() {
    let docker = DockerFixture::start(&[], &[], &[("SIDECAR_DOCKER_HOLD", "1h")]);
    docker
        .daemon
        .run("web", &format!("{WEB} --restart always --stop-timeout 1"));
    docker.await_served(9500);
    docker.daemon.stop();
    eventually("the port closes", WAIT_TIMEOUT, || {
        docker.check_closed(9500)
    });
    docker.daemon.start_again();
    docker.await_served(9500);
    await_source(docker.agent(), "docker", "following");
}

#[test]
fn docker_hold_expires_after_a_restart_of_the_agent() {
    let mut docker = live_restore();
    docker.daemon.stop();
    docker.agents[0].set_env("SIDECAR_DOCKER_HOLD", "8s");
    docker.agents[0].restart();
    keeps_serving(&docker);
    eventually("the hold expires", WAIT_TIMEOUT, || {
        docker
            .check_closed(9500)
            .inspect_err(|_| thread::sleep(PACE))
    });
    assert_eq!(
        await_source(docker.agent(), "docker", "unreachable")["instances"],
        0
    );
    docker.daemon.start_again();
    docker.await_served(9500);
}

/// As after a reboot: the agent is there before the daemon answers, and a published port leads to
/// another container.
#[test]
fn returning_host_gets_no_requests_before_its_agent_has_seen_the_containers() {
    let mut docker = DockerFixture::with_consumer();
    docker.daemon.run("web", WEB);
    let kept = "-P -l ServiceName=kept -l ServicePort_80=9501 -l HealthCheck=AlwaysSuccessful";
    docker.daemon.run("kept", kept);
    docker.await_served(9500);
    docker.await_served(9501);
    docker.agents[0].kill();
    eventually("the host counts as dead", WAIT_TIMEOUT, || {
        docker.agents[1].expect_members(&["consumer"])
    });
    let port = docker.daemon.published_port("web");
    docker.daemon.cli("rm -f web");
    docker.daemon.run("other", &format!("-p {port}:80"));

    docker.daemon.signal(Signal::STOP);
    docker.agents[0].restart();
    let consumer = &docker.agents[1];
    eventually("the host is back", WAIT_TIMEOUT, || {
        consumer.expect_instances("web", &[("dock", Status::Unknown)])
    });
    throughout("no request arrives", Duration::from_secs(1), || {
        consumer.host.expect_route(9500, &Route::Closed)
    });

    docker.daemon.signal(Signal::CONT);
    docker.await_served(9501);
    docker.await_listed("web", &[Status::Tombstone]);
}
