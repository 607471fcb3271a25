//! Names whose address changes or dies.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use blackbox::{AgentBuilder, Lab, MockResponse, Timing, Traffic, eventually, sidecar};
use serde_json::{Value, json};

use super::{
    ECHO_PORT, ECHO_SERVICE_PORT, NameServer, PORT, SERVICE_PORT, announcer, database,
    pooled_connection, released, server, with_name_server,
};
use crate::{
    fixtures::{
        agent::cli_ok,
        check::{ensure, equals, serves, wait},
        cluster::go_sidecar,
        plane::*,
        source::record,
    },
    upgrade::replace,
};

/// Promised time in which the connections to a former primary close.
const CLOSED: Duration = Duration::from_secs(20);
const PER_SECOND: u32 = 20;

fn closing_database() -> Value {
    with(database("db.lab"), "OnUnhealthy", "close")
}

fn wait_disconnected(connection: &TcpStream) {
    eventually("the connection is closed", CLOSED, || {
        ping(connection).map_or(Ok(()), |()| Err("it is open".into()))
    });
}

#[test]
fn failover_and_failback_close_pooled_connections_on_all_hosts() {
    let lab = Lab::new(&["announcer", "other", "primary", "standby"]);
    let _servers = [2, 3].map(|host| server(&lab, host));
    let dns = NameServer::start(&lab, 0, &[2]);
    let agent = announcer(&lab, &[closing_database()]).first_host().start();
    let _other = AgentBuilder::new(&lab, 1).start();
    let clients = [lab.host(0), lab.host(1)];

    let pool = clients.map(|host| pooled_connection(host));
    let id = record(&agent, "db")["ID"].clone();
    dns.point_to(&[3]);
    pool.iter().for_each(wait_disconnected);
    for host in clients {
        serves(host, SERVICE_PORT, "standby").unwrap();
    }
    let [old, new] = [2, 3].map(|host| format!("{}:{PORT}", lab.host(host).ip));
    contains(
        cli_ok(lab.host(1), "history db"),
        &format!("address {old} → {new}"),
    )
    .unwrap();
    contains(agent.log(), &format!("old_address={old} new_address={new}")).unwrap();

    // A drain keeps the connections to the primary, but not those to a former one.
    let pool = clients.map(|host| pooled_connection(host));
    cli_ok(lab.host(0), "drain db --wait");
    for connection in &pool {
        ping(connection).unwrap();
    }
    dns.point_to(&[2]);
    pool.iter().for_each(wait_disconnected);
    let drained = record(&agent, "db");
    assert_eq!((&drained["ID"], &drained["Status"]), (&id, &json!(4)));
    cli_ok(lab.host(0), &format!("undrain {}", id.as_str().unwrap()));
    wait_served(lab.host(1), SERVICE_PORT, "primary");
}

#[test]
fn open_request_may_finish_at_the_former_address_but_not_stay() {
    let lab = Lab::new(&["announcer", "primary", "standby"]);
    let _servers = [1, 2].map(|host| respond(lab.host(host), PORT, &lab.host(host).name));
    let primary = lab.host(1).listen(any(ECHO_PORT));
    let dns = NameServer::start(&lab, 0, &[1]);
    let _agent = announcer(&lab, &[with(closing_database(), "ProxyMode", "http")]).start();
    wait_served(lab.host(0), SERVICE_PORT, "primary");
    let [(mut finishing, mut responding), (mut endless, _silent)] = [(); 2].map(|()| {
        let mut client = lab.host(0).connect(proxied(ECHO_SERVICE_PORT)).unwrap();
        client.set_read_timeout(Some(CLOSED)).unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: db\r\n\r\n")
            .unwrap();
        (client, primary.accept().unwrap().0)
    });

    dns.point_to(&[2]);
    wait_served(lab.host(0), SERVICE_PORT, "standby");
    responding
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
        .unwrap();
    let mut status = [0; 12];
    finishing.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 204");
    assert_eq!(
        endless.read(&mut status).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

/// Moves a name among three replicas once in each `period`.
fn rotate(period: Duration, changes: usize) {
    let lab = Lab::new(&["announcer", "first", "second", "third"]);
    let _servers = [1, 2, 3].map(|host| server(&lab, host));
    let dns = NameServer::start(&lab, 0, &[1]);
    let agent = announcer(&lab, &[closing_database()]).start();
    let (client, mut changed_at) = (lab.host(0), Instant::now() - period);
    let mut change = |number: usize| {
        thread::sleep(period.saturating_sub(changed_at.elapsed()));
        let replica = 1 + number % 3;
        dns.point_to(&[replica]);
        changed_at = Instant::now();
        wait_served(client, SERVICE_PORT, &lab.host(replica).name);
    };
    wait_served(client, SERVICE_PORT, "first");
    // These look like a failover and its failback.
    (1..=2).for_each(&mut change);

    let connection = pooled_connection(client);
    let traffic = Traffic::start(client, proxied(SERVICE_PORT), PER_SECOND);
    (3..=changes).for_each(&mut change);
    ping(&connection).unwrap();
    let report = traffic.stop();
    assert_eq!(report.failed, 0, "{:#?}", report.failures);
    assert_eq!(agent.instances("db").unwrap().len(), 1);
}

#[test]
fn rotation_every_five_seconds_keeps_the_pool() {
    rotate(Duration::from_secs(5), 8);
}

#[test]
fn rotation_every_minute_keeps_the_pool() {
    rotate(Duration::from_secs(60), 4);
}

#[test]
fn another_listed_address_serves_when_the_one_in_use_dies_or_fails_its_check() {
    let lab = Lab::new(&["announcer", "first", "second", "third"]);
    let mut servers =
        [1, 2, 3].map(|host| Some(respond(lab.host(host), PORT, &lab.host(host).name)));
    let dns = NameServer::start(&lab, 0, &[1]);
    let agent = announcer(&lab, &[database("db.lab")]).start();
    wait_served(lab.host(0), SERVICE_PORT, "first");

    dns.point_to(&[1, 2, 3]);
    servers[0] = None;
    wait_served(lab.host(0), SERVICE_PORT, "second");
    servers[1]
        .as_ref()
        .unwrap()
        .set("/", MockResponse::status(503));
    wait_served(lab.host(0), SERVICE_PORT, "third");
    assert_eq!(agent.instances("db").unwrap().len(), 1);
}

#[test]
fn all_data_planes_and_go_sidecar_follow_a_failover() {
    let names = [&Plane::HOSTS[..], &["legacy", "primary", "standby"]].concat();
    let lab = Lab::new(&names);
    let [legacy, primary, standby] = [5, 6, 7];
    let _servers = [primary, standby].map(|host| server(&lab, host));
    let dns = NameServer::start(&lab, 0, &[primary]);
    let agent = announcer(&lab, &[database("db.lab")]).first_host().start();
    let others = Plane::ALL.into_iter().enumerate().skip(1);
    let proxies = Vec::from_iter(others.map(|(host, plane)| plane.on(&lab, host)));
    let _agents = Vec::from_iter(proxies.iter().map(|proxy| proxy.agent(&[]).start()));
    let go = go_sidecar(&lab, legacy, 0, Timing::GO);

    let id = record(&agent, "db")["ID"].clone();
    for server in [primary, standby, primary] {
        dns.point_to(&[server]);
        let server = lab.host(server);
        for host in &lab.hosts()[..legacy] {
            wait_served(host, SERVICE_PORT, &server.name);
        }
        wait("Go Sidecar has reloaded", || {
            equals(go.proxied(SERVICE_PORT), [server.ip.to_string()])
        });
    }
    let kept = go.record(&agent.host.name, id.as_str().unwrap());
    assert_eq!(kept.map(|record| record.status), Some(0));
}

#[test]
fn upgrade_loses_no_request_and_no_connection() {
    let lab = Lab::new(&["announcer", "primary", "standby"]);
    let _servers = [1, 2].map(|host| server(&lab, host));
    let dns = NameServer::start(&lab, 0, &[1]);
    let mut agent = announcer(&lab, &[closing_database()])
        .program(&released(&lab))
        .start();
    let client = lab.host(0);
    let older = pooled_connection(client);
    let id = record(&agent, "db")["ID"].clone();

    let traffic = Traffic::start(client, proxied(SERVICE_PORT), PER_SECOND);
    replace(&mut agent, &with_name_server(&lab, "upgraded", &sidecar()));
    wait("the new proxy runs beside the old one", || {
        equals(workers(client).len(), 2)
    });
    let sent = traffic.sent();
    wait("requests go on", || {
        ensure(traffic.sent() > sent + 100, traffic.sent())
    });
    let report = traffic.stop();
    assert_eq!(report.failed, 0, "{:#?}", report.failures);
    ping(&older).unwrap();
    assert_eq!(record(&agent, "db")["ID"], id);

    let newer = pooled_connection(client);
    dns.point_to(&[2]);
    [older, newer].iter().for_each(wait_disconnected);
}
