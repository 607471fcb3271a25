//! Compose projects that a release has set up: their stand-ins keep its program, and their override files outlast it.

use std::{
    io::{Write as _, read_to_string},
    net::SocketAddr,
    path::Path,
    time::Duration,
};

use blackbox::{DockerDaemon, IMAGE, Lab, ProjectDirectory, Release, sidecar};

use super::replace;
use crate::{
    fixtures::{check::*, plane::*},
    keys::join_token::{join_token, private},
};

const CALL_PAUSE: Duration = Duration::from_millis(20);

fn web_and_database() -> String {
    format!(
        "services:
  web:
    image: {IMAGE}
    stop_signal: SIGKILL
    depends_on: {{ db: {{ condition: service_healthy }} }}
  db:
    image: {IMAGE}
    stop_signal: SIGKILL
    volumes: [/data]
"
    )
}

fn deploy(project: &ProjectDirectory<'_>, build: &Path, services: &str) {
    let build = build.display();
    project.run(&format!(
        "{build} compose {services} && docker compose up -d --wait"
    ));
}

#[test]
fn project_of_a_release_loses_no_call_and_keeps_its_database() {
    upgrade_project_of(Release::previous());
}

#[test]
fn outdated_stand_in_is_kept_until_it_is_renewed() {
    upgrade_project_of(Release::of("0.4.0"));
}

fn upgrade_project_of(earlier: Release) {
    let lab = Lab::new(&["front", "back"]);
    let (host, release) = (lab.host(0), earlier.program());
    let daemons = [
        DockerDaemon::start_newest(&lab, host, "front"),
        DockerDaemon::start(&lab, lab.host(1), "back"),
    ];
    let token = join_token(&lab, host, "").token();
    let mut agents = [0, 1].map(|host| {
        let agent = private(&lab, host, &token).program(&release);
        let agent = agent.env("SIDECAR_DISCOVERY", "docker");
        agent.env("DOCKER_URL", &daemons[host].url()).start()
    });
    agents.iter().for_each(wait_ready);
    let [front, back] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    for (project, service) in [(&back, "db"), (&front, "web")] {
        project.write("compose.yaml", &web_and_database());
        deploy(project, &release, service);
    }
    let database = || daemons[1].inspect("shop-db-1")["State"]["StartedAt"].clone();
    let first_start = database();
    let networks = &daemons[0].inspect("shop-db-1")["NetworkSettings"]["Networks"];
    let ip = networks["shop_default"]["IPAddress"].as_str().unwrap();
    let stand_in = SocketAddr::new(ip.parse().unwrap(), 80);

    let (mut calls, mut failures) = (0, Vec::new());
    let call = || {
        calls += 1;
        let response = host
            .get_with_timeout(stand_in, "/", WAIT_TIMEOUT)
            .map_err(describe);
        failures.extend(
            response
                .and_then(|response| equals(response.body, "back"))
                .err(),
        );
    };
    while_probing(CALL_PAUSE, call, || {
        for build in [sidecar(), release.clone(), sidecar()] {
            let mut kept = host.connect(stand_in).unwrap();
            kept.write_all(b"GET / HTTP/1.0\r\n").unwrap();
            for agent in &mut agents {
                replace(agent, &build);
            }
            kept.write_all(b"\r\n").unwrap();
            kept.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            assert!(read_to_string(kept).unwrap().ends_with("back"), "{build:?}");
            // Without services, the command takes them from the override file of the other build.
            deploy(&back, &build, "");
            deploy(&front, &build, "");
            assert_eq!(database(), first_start, "{build:?}");
        }
    });
    assert_eq!(failures, [""; 0], "of {calls} calls");
    assert!(calls > 10, "{calls} calls");

    // Only now does the stand-in depend on this proxy for its health.
    front.run("docker restart shop-db-1 && docker compose up -d --wait");
    let version = front.run("docker exec shop-db-1 /sidecar --version");
    assert_eq!(contains(version, earlier.version), Ok(()));
    let answer = front.run("docker exec shop-web-1 /bin/busybox wget -qO- http://db/");
    assert_eq!(answer, "back");

    // An upgrade keeps the program of stand-ins, until the user asks.
    deploy(&front, &sidecar(), "--renew-stand-ins");
    let version = front.run("docker exec shop-db-1 /sidecar --version");
    // The stand-in image last changed in 0.6.0, so later stand-ins are not outdated.
    let expected = match earlier.version == "0.4.0" {
        true => env!("CARGO_PKG_VERSION"),
        false => earlier.version,
    };
    assert_eq!(contains(version, expected), Ok(()));
}
