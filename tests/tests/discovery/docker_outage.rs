//! A restarted, frozen or stopped daemon: running containers keep their routes.

use std::{thread, time::Duration};

use blackbox::{Engine, Lab, Relay, Route, Status, eventually, throughout};
use rustix::process::Signal;

use crate::fixtures::{
    check::SETTLED,
    dock::{Dock, PAGE, WEB},
    source::{assert_parts, await_source},
};

/// Interval of the requests that check for unchanged routes. It avoids reuse of a client port: the container keeps its
/// end of a closed connection for a minute, and NAT may then reset a new connection from the same port.
const PACE: Duration = Duration::from_millis(200);

/// Two hosts that reach a container, which survives its daemon.
fn live_restore() -> Dock {
    let hold = [("SIDECAR_DOCKER_HOLD", "1h")];
    let dock = Dock::start(&["consumer"], &["--live-restore"], &hold);
    dock.engine.run("web", WEB);
    dock.await_served(9500);
    dock
}

fn keeps_serving(dock: &Dock) {
    throughout("the container serves", Duration::from_secs(2), || {
        dock.served(9500).map(|()| thread::sleep(PACE))
    });
}

#[test]
fn restarted_or_frozen_engine_withdraws_no_service() {
    let dock = live_restore();
    let await_state = |state| await_source(dock.agent(), "docker", state);
    await_state("following");

    dock.engine.stop();
    await_state("unreachable");
    keeps_serving(&dock);
    let source = await_state("unreachable");
    assert_eq!(source["instances"], 1, "{source}");
    assert!(source["held_until"].is_string(), "{source}");
    assert_parts(&source["trouble"], "Docker is unreachable");
    dock.engine.start_again();
    await_state("following");
    dock.served(9500).unwrap();

    // The agent pings after 5 s of silence and waits for 5 s.
    dock.engine.signal(Signal::STOP);
    assert_parts(&await_state("unreachable")["trouble"], "no answer");
    keeps_serving(&dock);
    dock.engine.signal(Signal::CONT);
    await_state("following");
    dock.served(9500).unwrap();

    dock.engine.cli("stop -t 0 web");
    eventually("events still arrive", Duration::from_secs(5), || {
        dock.closed(9500)
    });
}

#[test]
fn event_stream_cut_within_a_message_loses_no_event() {
    let lab = Lab::new(&["dock"]);
    let host = lab.host(0);
    let engine = Engine::start(&lab, host, PAGE);
    let socket = engine.socket().display().to_string();
    let relay = Relay::start(host, (host.ip, 2375).into(), &socket);
    let agent = engine
        .agent(&lab, 0)
        .env("DOCKER_URL", "tcp://10.88.0.1:2375")
        .start();
    let lists = |service, status| agent.expect_instances(service, &[("dock", status)]);
    engine.run("web", WEB);
    eventually("the container is found", SETTLED, || {
        lists("web", Status::Alive)
    });
    let await_other = |status| {
        eventually(&format!("the other one is {status:?}"), SETTLED, || {
            lists("web", Status::Alive).expect("the first container is not affected");
            lists("other", status)
        });
    };
    // The connection is cut in the first event of a command, and the following events occur before the agent reconnects.
    relay.cut_next_event();
    engine.run(
        "other",
        "-l ServiceName=other -l HealthCheck=AlwaysSuccessful",
    );
    await_other(Status::Alive);
    relay.cut_next_event();
    engine.cli("rm -f other");
    await_other(Status::Tombstone);
    assert_eq!(relay.cuts(), 2);
}

#[test]
fn containers_that_end_with_their_engine_are_withdrawn() {
    let dock = Dock::start(&[], &[], &[("SIDECAR_DOCKER_HOLD", "1h")]);
    dock.engine
        .run("web", &format!("{WEB} --restart always --stop-timeout 1"));
    dock.await_served(9500);
    dock.engine.stop();
    eventually("the port closes", SETTLED, || dock.closed(9500));
    dock.engine.start_again();
    dock.await_served(9500);
    await_source(dock.agent(), "docker", "following");
}

#[test]
fn docker_hold_expires_after_a_restart_of_the_agent() {
    let mut dock = live_restore();
    dock.engine.stop();
    dock.agents[0].set("SIDECAR_DOCKER_HOLD", "8s");
    dock.agents[0].restart();
    keeps_serving(&dock);
    eventually("the hold expires", SETTLED, || {
        dock.closed(9500).inspect_err(|_| thread::sleep(PACE))
    });
    assert_eq!(
        await_source(dock.agent(), "docker", "unreachable")["instances"],
        0
    );
    dock.engine.start_again();
    dock.await_served(9500);
}

/// As after a reboot: the agent is there before the daemon answers, and a published port leads to
/// another container.
#[test]
fn returning_host_gets_no_requests_before_its_agent_has_seen_the_containers() {
    let mut dock = Dock::with_consumer();
    dock.engine.run("web", WEB);
    let kept = "-P -l ServiceName=kept -l ServicePort_80=9501 -l HealthCheck=AlwaysSuccessful";
    dock.engine.run("kept", kept);
    dock.await_served(9500);
    dock.await_served(9501);
    dock.agents[0].kill();
    eventually("the host counts as dead", SETTLED, || {
        dock.agents[1].expect_members(&["consumer"])
    });
    let port = dock.engine.published_port("web");
    dock.engine.cli("rm -f web");
    dock.engine.run("other", &format!("-p {port}:80"));

    dock.engine.signal(Signal::STOP);
    dock.agents[0].restart();
    let consumer = &dock.agents[1];
    eventually("the host is back", SETTLED, || {
        consumer.expect_instances("web", &[("dock", Status::Unknown)])
    });
    throughout("no request arrives", Duration::from_secs(1), || {
        consumer.host.expect_route(9500, &Route::Closed)
    });

    dock.engine.signal(Signal::CONT);
    dock.await_served(9501);
    dock.await_listed("web", &[Status::Tombstone]);
}
