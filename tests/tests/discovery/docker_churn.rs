//! Containers that start and end, observed from another host. The bench `headline` measures the latency of each
//! change.

use std::{thread, time::Duration};

use blackbox::{Status, eventually};
use rustix::process::Signal;

use crate::fixtures::{
    agent::output_of,
    check::{SETTLED, ensure},
    dock::{Dock, SERVE_UNTIL_EXIT, WEB},
    source::{eventually_by_command, has_parts},
};

/// Containers that start, and end, at the same time.
const CONTAINERS: usize = 8;
/// Time until all hosts have withdrawn a container that died. Without its event, the next listing would find it.
const WITHDRAWN: Duration = Duration::from_secs(3);

#[test]
fn follows_containers_that_start_and_end_together() {
    let dock = Dock::with_consumer();
    let (engine, options) = (&dock.engine, &format!("{WEB} --network none"));
    thread::scope(|scope| {
        for number in 0..CONTAINERS {
            scope.spawn(move || engine.run(&format!("web-{number}"), options));
        }
    });
    dock.await_listed("web", &[Status::Alive; CONTAINERS]);
    engine.cli(&format!("rm -f {}", engine.containers(false).join(" ")));
    dock.await_listed("web", &[Status::Tombstone; CONTAINERS]);
}

#[test]
fn dead_container_is_withdrawn_at_once_and_its_crash_is_shown() {
    let mut dock = Dock::with_consumer();
    let consumer = dock.lab.host(1).clone();
    let exit = |dock: &Dock, code| {
        dock.await_served(9500);
        dock.exit("web", code);
        eventually("the container has ended", SETTLED, || {
            let state = &dock.engine.inspect("web")["State"];
            ensure(state["Running"] == false, state)
        });
        eventually("all hosts withdraw it", WITHDRAWN, || dock.closed(9500));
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
    dock.engine.run_script("web", WEB, &script);
    exit(&dock, 0);
    dock.engine.cli("start web");
    exit(&dock, 3);
    await_crash();

    // The next agent finds the container in its first listing.
    dock.agents[0].signal(Signal::TERM);
    dock.agents[0].ends(SETTLED);
    await_absence("the service leaves with its host");
    dock.agents[0].restart();
    await_crash();

    dock.engine.cli("start web");
    dock.await_served(9500);
    dock.engine.cli("stop web");
    await_absence("a stopped container is not shown");
    dock.engine.cli("start web");
    exit(&dock, 3);
    await_crash();
    dock.engine.cli("rm web");
    await_absence("a removed container is not shown");
}
