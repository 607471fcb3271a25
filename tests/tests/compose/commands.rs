//! A project in `status`, `services`, `top` and `explain`.

use super::*;
use crate::fixtures::cluster::{run, run_until};

fn file(label: &str) -> String {
    let service = format!("image: {IMAGE}, stop_signal: SIGKILL, labels: [{label}]");
    format!(
        "services:
  web: {{ {service}, depends_on: [api] }}
  api: {{ {service} }}
"
    )
}

#[test]
fn commands_show_a_project_its_modes_and_a_stopped_service() {
    let lab = Lab::new(&["front", "back"]);
    let daemons =
        [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), &lab.host(host).name));
    let _agents = agents(&lab, &daemons);
    let [front, back] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    let shows = |line, parts: &[&str]| run_until(lab.host(0), line, 0, parts);
    for (project, services) in [(&back, "api"), (&front, "web api")] {
        project.write("compose.yaml", &file(""));
        project.run(&format!(
            "sidecar compose {services} && docker compose up -d"
        ));
    }
    shows("wait shop/api --count 2", &[]);
    shows(
        "status",
        &[
            "2 hosts alive",
            "api on back, front",
            "web on front",
            "http://10.88.0.1:7777/ui/",
        ],
    );
    shows("services shop", &["shop/api", "shop/web"]);
    wait("top has the calls and the option", || {
        front.try_run("docker exec shop-web-1 /bin/busybox wget -qO- http://api/")?;
        contains(front.try_run("sidecar top shop 2>&1")?, "add `--http")
    });
    shows("explain api", &["shop/api", "add `--http api`"]);
    run(lab.host(0), "explain shop").assert_prints(1, &["shop/api, shop/web"]);
    run(lab.host(0), "top shpo").assert_fails(1, &["did you mean shop"]);

    front.write("compose.yaml", &file("ProxyMode=http"));
    front.run("sidecar compose && docker compose up -d");
    for line in ["status", "explain api", "doctor"] {
        wait(line, || {
            contains(
                run(lab.host(0), line).stdout,
                "on back were deployed without --http",
            )
        });
    }
    shows("explain api", &["`--http api` to your deploy on back"]);

    back.run("docker compose stop api");
    wait("the mode is that of the route", || {
        let document = run(lab.host(0), "services shop --json").stdout;
        let document: serde_json::Value = serde_json::from_str(&document).map_err(describe)?;
        equals(document["services"][0]["mode"].as_str(), Some("http"))
    });
    front.run("docker compose stop api");
    shows("status", &["shop/api is down", "still has callers"]);
    shows("services api --all", &["Tombstone"]);
}

/// The faults are crashed and paused replicas, an awaited service, refused clients, and releases
/// that differ.
#[test]
fn status_shows_the_faults_of_another_host() {
    let lab = Lab::new(&["front", "back"]);
    let daemons =
        [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), &lab.host(host).name));
    let mut agents = agents(&lab, &daemons);
    let [front, back] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    let shows = |host, line, parts: &[&str]| run_until(lab.host(host), line, 0, parts);
    let server =
        "busybox mkfifo /exit; busybox httpd -p 80 -h /www; read code <> /exit; exit $$code";
    let file = format!(
        "x-box: &box {{ image: {IMAGE}, stop_signal: SIGKILL, expose: ['80'], command: [/bin/sh, -c, '{server}'] }}
services:
  api: *box
  db: *box
  web: {{ <<: *box, depends_on: [db] }}
"
    );
    for project in [&front, &back] {
        project.write("compose.yaml", &file);
    }
    back.run("sidecar compose api web && docker compose up -d api db");
    shows(0, "status", &["on back, no host runs shop/db"]);
    wait("refused clients are errors", || {
        back.try_run("docker exec shop-api-1 /bin/busybox wget -qO- http://db/")
            .unwrap_err();
        contains(run(lab.host(0), "doctor").stdout, "service shop/db is down")
    });

    // Each daemon has made an image of its own.
    front.run("sidecar deploy api db --watch 0s");
    shows(
        1,
        "status",
        &[
            "hosts run different versions of shop/api: front has image",
            "deployed",
        ],
    );

    back.run("docker pause shop-api-1");
    shows(
        0,
        "status",
        &["on back, container shop-api-1", "it is paused"],
    );
    back.run("docker unpause shop-api-1; docker exec -d shop-api-1 /bin/sh -c 'echo 3 > /exit'");
    shows(
        0,
        "status",
        &["shop/api is degraded", "exited with code 3", "(on back)"],
    );

    agents[0].signal(Signal::TERM);
    shows(
        1,
        "status",
        &[
            "the agent of front has stopped or left",
            "the last instances of shop/db",
        ],
    );
}
