//! A developer's laptop runs one service of a project against the cluster's others.

use super::*;
use crate::{fixtures::cluster::Run, guests::as_user, keys::invitations::invite};

/// `web` writes to its source directory, waits for a migration, and is called by `worker`.
fn services() -> String {
    let service = |rest: &str| format!("{{ image: {IMAGE}, stop_signal: SIGKILL, {rest} }}");
    let migrate = service(
        "entrypoint: [/bin/busybox, touch, /source/migrated], volumes: ['./jobs:/source'], labels: [SidecarData=false]",
    );
    let after = "depends_on: { db: { condition: service_healthy }, migrate: { condition: service_completed_successfully } }";
    let web = service(&format!("volumes: ['./web:/source'], {after}"));
    let (db, worker) = (
        service(
            "volumes: [/data], healthcheck: { test: [CMD, /bin/busybox, 'true'], interval: 1s }",
        ),
        service(""),
    );
    format!("services:\n  web: {web}\n  migrate: {migrate}\n  db: {db}\n  worker: {worker}\n")
}

#[test]
fn laptop_calls_the_cluster_and_gets_none_of_its_traffic() {
    let lab = Lab::new(&["server", "laptop"]);
    let daemons =
        [0, 1].map(|host| DockerDaemon::start_newest(&lab, lab.host(host), &lab.host(host).name));
    let _agents = agents(&lab, &daemons[..1]);
    let [server, laptop] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    for project in [&server, &laptop] {
        project.write("compose.yaml", &services());
    }
    server.run("sidecar compose web db worker && docker compose up -d && sidecar wait shop/db");
    assert!(server.path().join("jobs/migrated").exists());
    let line = invite(&lab, 0, "--guest --only shop");
    let command = format!("env SIDECAR_JOIN={line} {} connect", sidecar().display());
    let guest = spawn(&lab, 1, "guest", &command);
    wait("the guest has the project", || {
        contains(guest.log(), "shop/db:80")
    });

    let refusal = laptop
        .try_run("sidecar compose -p checkout web")
        .unwrap_err();
    assert_says(
        &refusal,
        &[
            "sees no service of the project checkout",
            "it sees only shop",
        ],
    );
    assert_says(
        &laptop.run("sidecar compose web && docker compose up -d"),
        &["is skipped under `sidecar connect`"],
    );
    assert_says(
        &laptop.run("docker compose run --rm -T migrate 2>&1"),
        &["migrate did not run"],
    );
    assert!(!laptop.path().join("jobs/migrated").exists());
    let call = |from: &str, to: &str| {
        format!("docker exec shop-{from}-1 /bin/busybox wget -qO- http://{to}/")
    };
    assert_eq!(laptop.run(&call("web", "db")), "server");
    assert_says(&laptop.run("sidecar explain shop/db"), &["its stand-in"]);

    laptop.run("sidecar compose web worker && docker compose up -d");
    wait("the laptop's worker calls its web", || {
        equals(laptop.try_run(&call("worker", "web"))?, "laptop")
    });
    for _ in 0..4 {
        assert_eq!(server.run(&call("worker", "web")), "server");
    }
    assert!(!server.run("sidecar services shop/web").contains("laptop"));
}

#[test]
fn root_of_a_member_reaches_a_project_without_a_line() {
    let lab = Lab::new(&["server"]);
    let (host, daemons) = (
        lab.host(0),
        [DockerDaemon::start_newest(&lab, lab.host(0), "server")],
    );
    let mut agents = agents(&lab, &daemons);
    let project = ProjectDirectory::new(&lab, 0, &daemons[0], "shop");
    let db = format!("image: {IMAGE}, stop_signal: SIGKILL, expose: ['79']");
    project.write("compose.yaml", &format!("services:\n  db: {{ {db} }}\n"));
    project.run("sidecar compose db && docker compose up -d && sidecar wait shop/db");
    let page = project.run("sidecar connect 8080:shop/db:80 -- curl -sSg http://[::1]:8080/");
    assert_says(&page, &["server"]);

    let command = as_user("", "connect 8080:shop/db:80 -- true");
    let refused = Run::of(host.run(&Vec::from_iter(command.iter().map(String::as_str))));
    refused.assert_fails(4, &["only root and the agent's user", "invite --guest"]);

    let command = format!("{} connect 8080:shop/db:80", sidecar().display());
    let _connect = spawn(&lab, 0, "connect", &command);
    let answers = || {
        let response = host.get(([127, 0, 0, 1], 8080).into(), "/");
        equals(response.map_err(describe)?.body, "server")
    };
    wait("the port is served", answers);
    stop(&mut agents[0], Signal::TERM);
    start_again(&mut agents[0]);
    wait("the next proxy serves it", answers);
    assert_eq!(agents[0].count_log_lines("cannot open a port"), 0);
}
