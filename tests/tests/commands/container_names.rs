//! Deploy scripts name a container as Docker does: by the ID that `docker run` prints, or by its name.

use std::thread;

use crate::fixtures::{
    cluster::{assert_contains, run},
    docker::{DockerFixture, WEB},
};

#[test]
fn commands_take_the_full_id_and_the_name_of_a_container() {
    let docker = DockerFixture::with_consumer();
    let (host, other) = (docker.lab.host(0), docker.lab.host(1));
    thread::scope(|scope| {
        let early = scope.spawn(|| run(host, "wait web-blue"));
        docker.daemon.run("web-blue", WEB);
        early
            .join()
            .unwrap()
            .assert_prints(0, &["routed by consumer"]);
    });
    let full = docker
        .daemon
        .docker(&["inspect", "--format", "{{.Id}}", "web-blue"]);
    let (full, id) = (full.trim(), &full[..12]);
    for word in [full, "web-blue"] {
        run(host, &format!("drain {word} --wait")).assert_prints(0, &[id, "is Draining"]);
        run(host, &format!("wait {word} --gone")).assert_prints(0, &["out of traffic on"]);
        run(host, &format!("undrain {word} --wait")).assert_prints(0, &[id, "is Alive"]);
        run(host, &format!("explain {word}")).assert_prints(0, &[id, ": routed on dock"]);
    }
    run(other, &format!("wait {full}")).assert_prints(0, &[id]);
    run(other, &format!("explain {full}")).assert_prints(0, &[id]);
    run(other, &format!("drain {full}")).assert_fails(1, &["runs on dock"]);
    run(other, "drain web-blue").assert_fails(1, &["only on the container's own host"]);

    // The container `web` belongs to another service.
    let namesake = docker
        .daemon
        .run("web", "-P -l ServiceName=shop -l ServicePort_80=9501");
    let drained = run(host, "drain web").assert_prints(0, &[id, "of web"]);
    assert_contains(
        &drained.stderr,
        &["is both a service and a container", &namesake[..12]],
    );

    docker.daemon.run("hidden", "-l SidecarDiscover=false");
    run(host, "drain hidden").assert_fails(1, &["is not announced", "sidecar explain hidden"]);
    docker.daemon.docker(&["kill", "web-blue"]);
    run(host, "wait web-blue --gone").assert_prints(0, &["out of traffic on"]);
}
