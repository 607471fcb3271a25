//! Deploy scripts name a container as Docker does: by the ID that `docker run` prints, or by its name.

use std::thread;

use crate::fixtures::{
    cluster::{assert_contains, run},
    dock::{Dock, WEB},
};

#[test]
fn commands_take_the_full_id_and_the_name_of_a_container() {
    let dock = Dock::with_consumer();
    let (host, other) = (dock.lab.host(0), dock.lab.host(1));
    thread::scope(|scope| {
        let early = scope.spawn(|| run(host, "wait web-blue"));
        dock.engine.run("web-blue", WEB);
        early.join().unwrap().prints(0, &["routed by consumer"]);
    });
    let full = dock
        .engine
        .docker(&["inspect", "--format", "{{.Id}}", "web-blue"]);
    let (full, id) = (full.trim(), &full[..12]);
    for word in [full, "web-blue"] {
        run(host, &format!("drain {word} --wait")).prints(0, &[id, "is Draining"]);
        run(host, &format!("wait {word} --gone")).prints(0, &["out of traffic on"]);
        run(host, &format!("undrain {word} --wait")).prints(0, &[id, "is Alive"]);
        run(host, &format!("explain {word}")).prints(0, &[id, ": routed on dock"]);
    }
    run(other, &format!("wait {full}")).prints(0, &[id]);
    run(other, &format!("explain {full}")).prints(0, &[id]);
    run(other, &format!("drain {full}")).fails(1, &["runs on dock"]);
    run(other, "drain web-blue").fails(1, &["only on the container's own host"]);

    // The container `web` belongs to another service.
    let namesake = dock
        .engine
        .run("web", "-P -l ServiceName=shop -l ServicePort_80=9501");
    let drained = run(host, "drain web").prints(0, &[id, "of web"]);
    assert_contains(
        &drained.stderr,
        &["is both a service and a container", &namesake[..12]],
    );

    dock.engine.run("hidden", "-l SidecarDiscover=false");
    run(host, "drain hidden").fails(1, &["is not announced", "sidecar explain hidden"]);
    dock.engine.docker(&["kill", "web-blue"]);
    run(host, "wait web-blue --gone").prints(0, &["out of traffic on"]);
}
