//! The home of a database through a move, a restore, a returning host and a partition.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use blackbox::{AgentBuilder, Status};

use super::*;
use crate::fixtures::{
    agent::get_v2_json,
    cluster::{on_all, run_until},
};

const NAMES: [&str; 3] = ["old", "new", "front"];
const OLD: usize = 0;
const NEW: usize = 1;
const FRONT: usize = 2;

/// The database answers with the content of its volume.
pub(super) fn shop() -> String {
    format!(
        "volumes: {{ rows: {{}} }}
services:
  web:
    image: {IMAGE}
    stop_signal: SIGKILL
    depends_on: [db]
  db:
    image: {IMAGE}
    command: [/bin/busybox, httpd, -f, -p, '80', -h, /data]
    stop_signal: SIGKILL
    labels: {{ HealthCheck: Tcp }}
    volumes: ['rows:/data']
"
    )
}

pub(super) fn store(project: &ProjectDirectory<'_>, rows: &str) {
    project.run(&format!(
        "docker exec shop-db-1 /bin/busybox sh -c 'echo {rows} > /data/index.html'"
    ));
}

fn read(project: &ProjectDirectory<'_>) -> Check<String> {
    project
        .try_run("docker exec shop-web-1 /bin/busybox timeout 3 /bin/busybox wget -qO- http://db/")
}

fn wait_reads(project: &ProjectDirectory<'_>, rows: &str) {
    wait(&format!("the database has {rows}"), || {
        equals(read(project)?, rows)
    });
}

fn wait_fails_with(project: &ProjectDirectory<'_>, text: &str) {
    wait(text, || match project.try_run("sidecar doctor") {
        Ok(output) => Err(output),
        Err(output) => contains(output, text),
    });
}

fn wait_home(project: &ProjectDirectory<'_>, host: &str) {
    wait(&format!("the home is {host}"), || {
        let home = project.try_run("sidecar home shop/db --json")?;
        contains(home, &format!(r#""host":"{host}""#))
    });
}

/// Opens a connection to the database through a stand-in, and leaves its request unfinished.
fn open_connection(lab: &Lab, host: usize, daemon: &DockerDaemon) -> TcpStream {
    let networks = &daemon.inspect("shop-db-1")["NetworkSettings"]["Networks"];
    let ip = networks["shop_default"]["IPAddress"].as_str().unwrap();
    let address = SocketAddr::new(ip.parse().unwrap(), 80);
    let mut client = lab.host(host).connect(address).unwrap();
    client.write_all(b"GET / HTTP/1.0\r\n").unwrap();
    client
}

fn is_reset(mut client: &TcpStream, within: Duration) -> bool {
    client.set_read_timeout(Some(within)).unwrap();
    match client.read(&mut [0]).map_err(|error| error.kind()) {
        Err(ErrorKind::ConnectionReset) => true,
        Err(ErrorKind::WouldBlock) => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn outdated_database_gets_no_caller_after_a_restore() {
    let lab = Lab::new(&NAMES);
    let daemons =
        [OLD, NEW, FRONT].map(|host| DockerDaemon::start(&lab, lab.host(host), NAMES[host]));
    let mut agents = agents(&lab, &daemons);
    let projects =
        [OLD, NEW, FRONT].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    let [old, new, front] = &projects;
    for (project, services) in [(old, "web db"), (new, "web"), (front, "web")] {
        project.write("compose.yaml", &shop());
        project.run(&format!(
            "sidecar compose {services} && docker compose up -d"
        ));
    }
    store(old, "first");
    wait_reads(front, "first");
    wait_home(front, "old");
    assert_says(
        &front.run("sidecar explain shop/db"),
        &["its home is old since", "it first ran there"],
    );

    let refusal = old.try_run("sidecar drain --host").unwrap_err();
    assert_says(&refusal, &["move the stateful services"]);

    let refusal = new.try_run("sidecar compose web db").unwrap_err();
    assert_says(&refusal, &["shop/db already runs on old"]);

    // The host is lost, with its database running.
    lab.set_link_up(OLD, false);
    // The restore does not wait until the others have noticed that.
    let report = new.run("sidecar compose --force web db 2>&1 && docker compose up -d");
    let outcome = [
        "! compose",
        "The home of shop/db is new",
        "sidecar home shop/db old",
    ];
    assert_says(&report, &outcome);
    assert!(!report.contains("use --force"), "{report}");
    store(new, "restored");
    wait_reads(front, "restored");

    // Alone, the old host serves its own copy, and says so.
    stop(&mut agents[OLD], Signal::TERM);
    start_again(&mut agents[OLD]);
    wait_reads(old, "first");
    wait("the old host warns", || {
        contains(old.run("sidecar doctor || true"), "no other host confirms")
    });

    // All agents restart, and only the witness remembers the restore. The old host never serves its own copy again.
    for agent in &mut agents {
        stop(agent, Signal::TERM);
    }
    lab.set_link_up(OLD, true);
    start_again(&mut agents[FRONT]);
    start_again(&mut agents[OLD]);
    for project in [old, front] {
        assert_ne!(read(project).as_deref(), Ok("first"));
    }
    start_again(&mut agents[NEW]);
    for project in &projects {
        wait_reads(project, "restored");
        wait_fails_with(project, "a second copy of shop/db runs on old");
    }
    assert_says(
        &old.try_run("sidecar compose").unwrap_err(),
        &["shop/db now has its data on new", "it was restored there"],
    );
    old.run("sidecar compose --force && docker compose up -d");
    assert_eq!(read(old).as_deref(), Ok("restored"));

    connections_end_when_the_home_moves(&lab, &daemons, &mut agents, front);
    partition_ends_with_one_home_and_a_report(&lab, &agents, &projects);

    old.run("sidecar compose web && docker compose up -d");
    assert_says(&old.run("docker volume ls"), &["shop_rows"]);
    wait("the split is over", || {
        let findings = front.run("sidecar doctor || true");
        ensure(!findings.contains("shop/db"), findings)
    });
}

/// Also those that a replaced proxy holds. Other changes of routes leave them alone.
fn connections_end_when_the_home_moves(
    lab: &Lab,
    daemons: &[DockerDaemon],
    agents: &mut [Agent],
    front: &ProjectDirectory<'_>,
) {
    let connect = |agent: &Agent| {
        let count = || metric(agent, "sidecar_service_calls_total{service=\"shop/db\"");
        let before = count().unwrap_or_default();
        let client = open_connection(lab, FRONT, &daemons[FRONT]);
        wait("the proxy has it", || ensure(count()? > before, before));
        client
    };
    let inherited = connect(&agents[FRONT]);
    agents[FRONT].set_env("SIDECAR_PROXY_THREADS", "1");
    replace(&mut agents[FRONT], &sidecar());
    assert_eq!(workers(lab.host(FRONT)).len(), 2);
    let current = connect(&agents[FRONT]);
    daemons[NEW].cli("restart shop-web-1");
    for client in [&inherited, &current] {
        assert!(!is_reset(client, Duration::from_secs(2)));
    }
    assert_says(
        &front.run("sidecar home shop/db old"),
        &["To go back to it: sidecar home shop/db new"],
    );
    for client in [&inherited, &current] {
        assert!(is_reset(client, WAIT_TIMEOUT));
    }
    wait_reads(front, "first");
}

fn partition_ends_with_one_home_and_a_report(
    lab: &Lab,
    agents: &[Agent],
    projects: &[ProjectDirectory<'_>; 3],
) {
    let [old, new, front] = projects;
    lab.partition(&[FRONT]);
    wait("the hosts are apart", || {
        agents[FRONT].expect_members(&["front"])?;
        agents[OLD].expect_members(&["old", "new"])
    });
    let refusal = front.try_run("sidecar home shop/db front").unwrap_err();
    assert_says(
        &refusal,
        &["front has no known copy of the data of shop/db"],
    );
    front.run("sidecar home --force shop/db front");
    old.run("sidecar home shop/db new");
    lab.partition(&[]);
    for project in projects {
        wait_fails_with(project, "shop/db stored data on different hosts");
        wait_home(project, "new");
    }
    new.run("sidecar home shop/db new");
    let changes = [
        "home changed",
        "by new: it was restored there",
        "by front: an operator named that host",
    ];
    assert_says(&old.run("sidecar history shop/db"), &changes);
    wait_reads(front, "restored");
}

/// A directory of scripts is the first mount of its database.
fn shop_with_scripts() -> String {
    shop()
        .replace("'rows:/data'", "'./init:/init', '${DATA:-rows}:/data'")
        .replace("rows: {}", "rows: {}, other: {}")
}

#[test]
fn project_of_plain_compose_keeps_its_data_through_each_change() {
    let lab = Lab::new(&NAMES[..2]);
    let daemons = [
        DockerDaemon::start_newest(&lab, lab.host(OLD), ""),
        DockerDaemon::start(&lab, lab.host(NEW), ""),
    ];
    let agents = agents(&lab, &daemons);
    on_all("both are members", &agents, |agent| {
        agent.expect_members(&NAMES[..2])
    });
    let [old, new] =
        [OLD, NEW].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    for project in [&old, &new] {
        project.write("compose.yaml", &shop_with_scripts());
        project.run("mkdir init; echo 'create table orders' > init/1.sql");
    }
    let refuses = |project: &ProjectDirectory<'_>, script: &str, text: &str| {
        assert_says(
            &project.try_run(script).unwrap_err(),
            &[text, "nothing was changed"],
        );
    };
    old.run("docker compose up -d");
    store(&old, "orders");
    refuses(&new, "sidecar compose db", "shop/db already runs on old");
    old.run("docker compose down");
    refuses(&new, "sidecar compose db", "the volume shop_rows at /data");
    refuses(&old, "sidecar compose web", "db has data on old, but");
    refuses(
        &old,
        &format!("DOCKER_HOST={} sidecar compose web", daemons[NEW].url()),
        "different Docker daemons",
    );

    old.run("sidecar compose web db && docker compose up -d");
    new.run("sidecar compose web && docker compose up -d");
    wait_reads(&new, "orders");
    for place in ["other", "./data"] {
        refuses(
            &old,
            &format!("DATA={place} sidecar deploy"),
            "db would leave its data behind in the volume shop_rows",
        );
    }

    old.run("sed -i 's/\\bdb\\b/postgres/' compose.yaml");
    let remedy = "docker stop shop-db-1 && docker rm shop-db-1";
    refuses(&old, "sidecar compose web postgres", remedy);
    old.run(&format!("{remedy}; sidecar compose web postgres"));
}

/// Starts a database with the labels of an override file.
fn run_database(daemon: &DockerDaemon) {
    daemon.run(
        "db",
        "-v /data -l SidecarCompose=shop/db --stop-signal KILL",
    );
}

fn wait_for_home(agents: &[Agent], host: &str) {
    on_all(&format!("the home is {host}"), agents, |agent| {
        equals(&get_v2_json(agent, "homes")?["homes"][0]["host"], host)
    });
}

#[test]
fn copy_of_the_home_stays_out_whichever_boots_first() {
    let lab = Lab::new(&["old", "front", "copy", "early"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "");
    let mut agents = [daemon.agent(&lab, 0), AgentBuilder::new(&lab, 1)].map(AgentBuilder::start);
    run_database(&daemon);
    wait_for_home(&agents, "old");
    // Its files are complete after a stop.
    stop(&mut agents[0], Signal::TERM);
    let state = |agent: &AgentBuilder<'_>| {
        agent
            .environment()
            .find(|(name, _)| *name == "SIDECAR_STATE_DIR")
            .unwrap()
            .1
            .to_owned()
    };
    let [copy, early] = [2, 3].map(|host| {
        let agent = AgentBuilder::new(&lab, host).env("SIDECAR_NODE_NAME", "old");
        lab.host(host).output(&[
            "cp",
            "-aT",
            &state(&AgentBuilder::new(&lab, 0)),
            &state(&agent),
        ]);
        agent.env("SIDECAR_SEEDS", &lab.host(1).ip.to_string())
    });
    let stays_out = |copy: &Agent| {
        let problem = format!("the machine at {} is a copy of old", copy.host.ip);
        run_until(&copy.host, "doctor", 1, &[&problem]);
        assert!(copy.expect_ready().is_err());
    };

    // So far, this is a change of the address.
    let early = early.start();
    wait("it is a member", || early.expect_members(&["front", "old"]));
    start_again(&mut agents[0]);
    stays_out(&early);
    run_until(lab.host(1), "doctor", 1, &["is a copy of old"]);
    wait("the original serves", || {
        agents[1].expect_instances("shop/db", &[("old", Status::Alive)])
    });

    let mut copy = copy.start();
    stays_out(&copy);
    stop(&mut agents[0], Signal::TERM);
    stop(&mut copy, Signal::TERM);
    copy.restart();
    stays_out(&copy);
    // One of its seeds is the address of the copy.
    replace(&mut agents[1], &sidecar());
    assert_eq!(agents[1].expect_members(&["front"]), Ok(()));

    copy.set_env("SIDECAR_NODE_NAME", "renamed");
    replace(&mut copy, &sidecar());
    wait_for_home(&[copy], "old");
}
