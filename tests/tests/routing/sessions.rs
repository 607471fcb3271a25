//! `Sticky`, `SidecarBackup` and `OnUnhealthy` on hosts with different data planes.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use blackbox::{AgentBuilder, Host, Lab, sidecar};
use serde_json::json;

use crate::{
    fixtures::{
        agent::{cli, cli_ok},
        check::*,
        plane::*,
    },
    upgrade::replace,
};

const BY_COOKIE: u16 = 10_000;
const BY_CLIENT: u16 = 10_001;
const WITH_BACKUPS: u16 = 10_002;
const REDIS: u16 = 10_379;

#[test]
fn all_data_planes_agree_on_sessions_and_backups() {
    let lab = Lab::new(&Plane::HOSTS);
    let hosts = lab.hosts();
    let proxies = Vec::from_iter(
        Plane::ALL
            .into_iter()
            .enumerate()
            .map(|(host, plane)| plane.on(&lab, host)),
    );
    let _servers = Vec::from_iter(hosts.iter().map(|host| respond(host, 8000, &host.name)));
    let agents = Vec::from_iter(proxies.iter().enumerate().map(|(host, proxy)| {
        let services = [
            with(
                target("cookie", "http", 8000, BY_COOKIE),
                "Sticky",
                "cookie",
            ),
            with(target("client", "tcp", 8000, BY_CLIENT), "Sticky", "client"),
            with(
                target("single", "tcp", 8000, WITH_BACKUPS),
                "SidecarBackup",
                host > 0,
            ),
        ];
        proxy.agent(&services).start()
    }));
    agents.iter().for_each(wait_ready);
    for service in ["cookie", "client", "single"] {
        cli_ok(
            &hosts[0],
            &format!("wait {service} --count 5 --timeout 60s"),
        );
    }
    let jar = lab.dir().join("cookies").display().to_string();
    let ask = |host: &Host, port, version| {
        execute(
            host,
            &format!(
                "curl -sf {version} -b {jar} -c {jar} http://{}/",
                proxied(port)
            ),
        )
        .unwrap()
    };
    let answers = |port, version| {
        BTreeSet::from_iter(
            hosts
                .iter()
                .chain(hosts)
                .map(|host| ask(host, port, version)),
        )
    };

    let session = answers(BY_COOKIE, "--http2-prior-knowledge");
    assert_eq!(session.len(), 1, "{session:?}");
    let owner = hosts
        .iter()
        .find(|host| session.contains(&host.name))
        .unwrap();
    cli_ok(owner, "drain cookie --wait");
    assert_eq!(answers(BY_COOKIE, "--http1.1"), session);
    for host in hosts {
        assert_eq!(
            BTreeSet::from([(); 4].map(|()| ask(host, BY_CLIENT, "--http1.1"))).len(),
            1
        );
    }

    assert_eq!(
        Vec::from_iter(answers(WITH_BACKUPS, "--http1.1")),
        ["builtin"]
    );
    let explained = cli_ok(&hosts[2], "explain single");
    assert_eq!(
        ["it is a backup", ": not routed on", ": routed on"]
            .map(|text| explained.matches(text).count()),
        [4, 4, 1],
        "{explained}"
    );
    let waited = cli_ok(&hosts[2], "wait single --count 5");
    assert_eq!(waited.matches(" (standby)").count(), 4, "{waited}");
    assert!(waited.contains("routed by"), "{waited}");
    let (before, _) = waited
        .split_once(&format!(" on {} (standby)", hosts[2].name))
        .unwrap();
    let (_, id) = before.rsplit_once(' ').unwrap();
    let waited = cli_ok(&hosts[2], &format!("wait {id}"));
    assert!(
        waited.contains("known as a standby by") && !waited.contains("routed"),
        "{waited}"
    );
    cli_ok(&hosts[0], "drain single --wait");
    let backup = answers(WITH_BACKUPS, "--http1.1");
    assert!(
        backup.len() == 1 && !backup.contains("builtin"),
        "{backup:?}"
    );
}

#[test]
fn service_with_only_backups_has_a_warning_until_our_label_overrides_them() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _servers = [respond(host, 8000, "one"), respond(host, 8001, "two")];
    let saved =
        [8000, 8001].map(|port| with(target("web", "http", port, WITH_BACKUPS), "Backup", true));
    let mut agent = AgentBuilder::new(&lab, 0).services(&saved).start();
    let warns = |command| contains(cli(host, command).1, "web has only backups");
    for command in ["doctor", "explain web"] {
        wait("the command warns", || warns(command));
    }
    announce(
        &lab,
        &mut agent,
        &saved.map(|entry| with(entry, "SidecarBackup", false)),
    );
    wait("both serve", || {
        balances(host, WITH_BACKUPS, &["one", "two"])
    });
    assert!(warns("doctor").is_err() && warns("explain web").is_err());
}

#[test]
fn clients_leave_a_demoted_redis_even_after_a_drain_and_a_change_of_proxy() {
    let lab = Lab::new(&["first", "second"]);
    let hosts = lab.hosts();
    let server = [
        "redis-server",
        "--protected-mode",
        "no",
        "--save",
        "",
        "--dir",
        lab.dir().to_str().unwrap(),
    ];
    let _servers = [0, 1].map(|host| lab.spawn(host, "redis", &server));
    let follow = |host: usize, primary: &str| {
        wait("Redis runs", || {
            contains(
                execute(&hosts[host], &format!("redis-cli replicaof {primary}"))?,
                "OK",
            )
        });
    };
    follow(1, &format!("{} 6379", hosts[0].ip));
    // Enough here, as no former primary restarts.
    let check = "redis-cli role | grep -qx master";
    let mut service = with(target("kv", "tcp", 6379, REDIS), "OnUnhealthy", "close");
    service["Check"] = json!({ "Type": "External", "Args": format!("sh -c '{check}'"), "Interval": "1s", "Timeout": "20s" });
    let mut agents = [0, 1].map(|host| {
        AgentBuilder::new(&lab, host)
            .services(std::slice::from_ref(&service))
            .start()
    });
    let writer = |host: &Host| {
        wait("a client writes", || {
            let client = host.connect(proxied(REDIS)).map_err(describe)?;
            equals(write(&client)?, "+OK")?;
            Ok(client)
        })
    };

    let clients = [0, 1].map(|host| writer(&hosts[host]));
    cli_ok(&hosts[0], "drain kv --wait");
    replace(&mut agents[1], &sidecar());
    for client in &clients {
        assert_eq!(write(client).unwrap(), "+OK");
    }
    follow(1, "no one");
    follow(0, &format!("{} 6379", hosts[1].ip));
    for (client, host) in clients.iter().zip(hosts) {
        wait("the connection is closed", || {
            write(client).map_or(Ok(()), Err)
        });
        writer(host);
    }
}

fn write(mut client: &TcpStream) -> Check<String> {
    client
        .set_read_timeout(Some(WAIT_TIMEOUT))
        .map_err(describe)?;
    client.write_all(b"SET a b\r\n").map_err(describe)?;
    BufReader::new(client)
        .lines()
        .next()
        .ok_or("it has ended")?
        .map_err(describe)
}
