//! The core feature: after one container start, every host reaches the service at its service port. An instance that is
//! no longer healthy is removed from every host.

use std::time::Duration;

use blackbox::{Responder, Status, eventually, haproxy_target, throughout};
use serde_json::json;

use crate::fixtures::{
    check::WAIT_TIMEOUT,
    docker::{DockerFixture, HTTP_CHECK, PAGE, WEB},
    source::served_by,
};

/// Timeout for events: a container's stop, or an edit of the static file. They need no check.
const AT_ONCE: Duration = Duration::from_secs(5);

#[test]
fn all_hosts_balance_over_a_container_and_a_static_service() {
    let docker = DockerFixture::start(&["file", "consumer"], &[], &[]);
    let _services = Responder::on_each(&docker.lab, 8100);
    let await_state = |timeout, pages: &[&str], instances: &[(&str, Status)]| {
        eventually(&format!("{pages:?} serve every host"), timeout, || {
            docker.agents.iter().try_for_each(|agent| {
                agent.expect_instances("web", instances)?;
                served_by(&agent.host, 9500, pages)
            })
        });
    };
    let (container, file) = (("dock", Status::Alive), ("file", Status::Alive));
    docker
        .check_closed(9500)
        .expect("the service has no instance yet");

    // Connections take turns. Requests would prefer the faster instance.
    docker
        .daemon
        .run("web", &format!("{WEB} {HTTP_CHECK} -l ProxyMode=tcp"));
    await_state(WAIT_TIMEOUT, &[PAGE], &[container]);
    let targets = json!([haproxy_target("web", "tcp", 8100, 9500)]);
    docker.lab.write("static-file.json", &targets.to_string());
    await_state(WAIT_TIMEOUT, &[PAGE, "file"], &[container, file]);

    docker.set_healthy("web", false);
    await_state(
        WAIT_TIMEOUT,
        &["file"],
        &[("dock", Status::Unhealthy), file],
    );
    docker.set_healthy("web", true);
    await_state(WAIT_TIMEOUT, &[PAGE, "file"], &[container, file]);

    docker.daemon.cli("stop -t 0 web");
    await_state(AT_ONCE, &["file"], &[("dock", Status::Tombstone), file]);
    docker.lab.write("static-file.json", "[]");
    eventually("the port closes", AT_ONCE, || docker.check_closed(9500));
    throughout("it stays closed", Duration::from_secs(1), || {
        docker.check_closed(9500)
    });

    docker.daemon.cli("start web");
    await_state(
        WAIT_TIMEOUT,
        &[PAGE],
        &[container, ("file", Status::Tombstone)],
    );
}
