//! One Compose file on several hosts.

mod commands;
mod database;
mod direct;
mod example;
mod files;
mod guest;
mod homes;
mod ingress;
mod jobs;
mod ports;
mod releases;
mod scrapes;
mod shutdown;
mod splits;
mod spread;
mod tutorial;
mod up;

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    thread,
};

use blackbox::{Agent, DockerDaemon, IMAGE, Lab, ProjectDirectory, sidecar};
use rustix::process::Signal;

use crate::{
    fixtures::{agent::stop, check::*, plane::*},
    keys::join_token::{join_token, private},
    upgrade::{before, replace},
};

/// Starts a cluster with a key on the first hosts.
fn agents(lab: &Lab, daemons: &[DockerDaemon]) -> Vec<Agent> {
    let token = join_token(lab, lab.host(0), "").token();
    let start = |(host, daemon): (usize, &DockerDaemon)| {
        let agent = private(lab, host, &token).env("SIDECAR_DISCOVERY", "docker");
        agent.env("DOCKER_URL", &daemon.url()).start()
    };
    let agents = Vec::from_iter(daemons.iter().enumerate().map(start));
    agents.iter().for_each(wait_ready);
    agents
}

#[track_caller]
fn assert_says(output: &str, parts: &[&str]) {
    for part in parts {
        assert!(output.contains(part), "no {part:?} in:\n{output}");
    }
}

/// `db` has its port only from its image, and `web` listens at one that nothing declares.
fn two_services() -> String {
    format!(
        "services:
  web:
    image: {IMAGE}
    command: [/bin/busybox, httpd, -f, -p, '3000']
    stop_signal: SIGKILL
    depends_on: {{ db: {{ condition: service_healthy }} }}
  db:
    image: {IMAGE}
    stop_signal: SIGKILL
    environment: {{ PASSWORD: hunter2, VIRTUAL_HOST: db.example }}
    labels: {{ note: costs $$5 }}
    volumes: [/data]
    expose: ['79']
"
    )
}

#[test]
fn stand_in_keeps_its_clients_while_agent_and_proxy_are_away() {
    let lab = Lab::new(&["front", "back"]);
    let daemons = [
        DockerDaemon::start_newest(&lab, lab.host(0), "front"),
        DockerDaemon::start(&lab, lab.host(1), "back"),
    ];
    let mut agents = agents(&lab, &daemons);
    let [front, back] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    for project in [&front, &back] {
        project.write("compose.yaml", &two_services());
    }
    assert_says(&front.run("sidecar compose web"), &["No host runs db yet"]);
    thread::scope(|scope| {
        scope.spawn(|| front.run("docker compose up -d"));
        wait("the stand-in waits", || {
            contains(front.try_run("docker ps")?, "health: starting")
        });
        back.run("sidecar compose db && docker compose up -d --wait");
    });
    let call = "docker exec shop-web-1 /bin/busybox wget -qO- http://db/";
    assert_eq!(front.run(call), "back");
    let stand_in = daemons[0].inspect("shop-db-1");
    assert_says(
        &stand_in["Config"].to_string(),
        &["VIRTUAL_HOST=db.example", "costs $5"],
    );
    assert!(!stand_in.to_string().contains("hunter2"));
    assert_says(
        &front.run("sidecar explain shop/db"),
        &["db:80 routes to", "through a tunnel"],
    );
    wait("the caller is named", || {
        contains(
            front.try_run("sidecar explain shop/db")?,
            "service shop/web",
        )
    });

    replace(&mut agents[0], &sidecar());
    assert_eq!(front.run(call), "back");

    // As after a reboot: the stand-in starts first, and has to remember its port.
    stop(&mut agents[0], Signal::TERM);
    front.run("docker restart shop-db-1");
    let networks = &daemons[0].inspect("shop-db-1")["NetworkSettings"]["Networks"];
    let ip: IpAddr = networks["shop_default"]["IPAddress"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let mut client = wait("the port is open", || {
        lab.host(0)
            .connect(SocketAddr::new(ip, 80))
            .map_err(describe)
    });
    std::io::Write::write_all(&mut client, b"GET / HTTP/1.0\r\n\r\n").unwrap();
    agents[0].set_env("SIDECAR_PROXY", "none");
    start_again(&mut agents[0]);
    client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert!(std::io::read_to_string(client).unwrap().ends_with("back"));

    second_database_is_refused_or_reported(&front, &back);
}

fn second_database_is_refused_or_reported(
    front: &ProjectDirectory<'_>,
    back: &ProjectDirectory<'_>,
) {
    let refusal = front.try_run("sidecar compose web db").unwrap_err();
    assert_says(&refusal, &["shop/db already runs on back", "--force"]);
    assert_says(
        &back.try_run("sidecar compose web").unwrap_err(),
        &["db has data on back, but"],
    );
    let reports = |text| {
        wait(text, || contains(front.run("sidecar doctor || true"), text));
    };
    front.run("sidecar compose --force db && sidecar compose && docker compose up -d");
    reports("shop/db stores data on several hosts");
    front.run("sidecar compose --off && docker compose up -d db");
    reports("a second shop/db runs on this host");
}

#[test]
fn earlier_build_relays_a_project_and_opens_no_port() {
    let lab = Lab::new(&["dock", "earlier", "late"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "dock");
    let key = crate::fixtures::agent::cli_ok(lab.host(0), "keygen");
    let agent = |host, program: &Path| {
        let agent = blackbox::AgentBuilder::new(&lab, host).program(program);
        agent
            .env("SIDECAR_GOSSIP_KEY", key.trim())
            .env("SIDECAR_SEEDS", &lab.host(1).ip.to_string())
    };
    let earlier = agent(1, &before()).start();
    let _dock = agent(0, &sidecar())
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &daemon.url())
        .start();
    daemon.run(
        "db",
        "-v /data -l SidecarCompose=shop/db -l SidecarComposeServices=db,web",
    );
    let document = crate::fixtures::agent::get_json;
    wait("the earlier build has the instance", || {
        contains(document(&earlier, "/api/v2/instances")?, "Alive")
    });
    let routes = document(&earlier, "/api/v2/routes").unwrap();
    assert_eq!(
        [&routes["routes"], &routes["excluded"]].map(ToString::to_string),
        ["[]"; 2]
    );

    // The late host can get the record only from the earlier build.
    let rule = format!(
        "table inet apart {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; }}; }}",
        lab.host(0).ip
    );
    lab.host(2).output(&["nft", &rule]);
    let late = agent(2, &sidecar()).start();
    let project = serde_json::json!({ "name": "shop", "services": ["db", "web"], "data": true });
    wait("the late host knows the project", || {
        equals(
            &document(&late, "/api/v2/instances")?["instances"][0]["project"],
            &project,
        )
    });
}
