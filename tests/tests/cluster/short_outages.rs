//! A host that is silent for some seconds, as in a live migration, and one that stays away.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    thread,
    time::Duration,
};

use blackbox::{Agent, Host, Lab, Responder, echo};
use rustix::process::Signal;

use crate::fixtures::{
    agent::{cli, cli_ok},
    check::*,
    plane::*,
};

const OUTAGE: Duration = Duration::from_secs(8);
/// The last host reaches the others through tunnels.
const HOSTS: [&str; 4] = ["away", "kernel", "classic", "private"];
const PLANES: [Plane; 4] = [
    Plane::Builtin,
    Plane::Kernel,
    Plane::Classic,
    Plane::Builtin,
];

/// Services of `away` alone.
const SOLE: u16 = 10_000;
const ECHO: u16 = 10_001;
const CLOSING: u16 = 10_002;
/// Services that `kernel` has too.
const BY_COOKIE: u16 = 10_003;
const BY_HEADER: u16 = 10_004;
const PRIMARY_AWAY: u16 = 10_005;
const BACKUP_AWAY: u16 = 10_006;

fn start(lab: &Lab) -> (Vec<Agent>, Vec<Proxy<'_>>, [Responder; 2]) {
    let servers = [0, 1].map(|host| respond(lab.host(host), 8000, HOSTS[host]));
    echo(lab.host(0), any(8001));
    let web = |port| target(&format!("s{port}"), "http", 8000, port);
    let tcp = |port| target(&format!("s{port}"), "tcp", 8001, port);
    let mut services = [0, 1].map(|host| {
        vec![
            with(web(BY_COOKIE), "Sticky", "cookie"),
            with(web(BY_HEADER), "Sticky", "header:user"),
            with(web(PRIMARY_AWAY), "SidecarBackup", host == 1),
            with(web(BACKUP_AWAY), "SidecarBackup", host == 0),
        ]
    });
    services[0].extend([
        web(SOLE),
        tcp(ECHO),
        with(tcp(CLOSING), "OnUnhealthy", "close"),
    ]);
    let proxies = Vec::from_iter((0..HOSTS.len()).map(|host| PLANES[host].on(lab, host)));
    let agents = Vec::from_iter(proxies.iter().enumerate().map(|(host, proxy)| {
        proxy
            .agent(services.get(host).map_or(&[], Vec::as_slice))
            // Only at this level does the proxy log why it resets a client.
            .env("SIDECAR_LOGGING_LEVEL", "debug")
            .env("SIDECAR_GOSSIP_KEY", "MDEyMzQ1Njc4OWFiY2RlZg==")
            .env("SIDECAR_PRIVATE", &(HOSTS[host] == "private").to_string())
            .start()
    }));
    for agent in &agents {
        wait("all are members", || agent.expect_members(&HOSTS));
    }
    for port in SOLE..=BACKUP_AWAY {
        let count = if port < BY_COOKIE { 1 } else { 2 };
        cli_ok(
            lab.host(0),
            &format!("wait s{port} --count {count} --timeout 60s"),
        );
    }
    (agents, proxies, servers)
}

/// Sends a request with a further header field.
fn send(host: &Host, port: u16, field: &str) -> TcpStream {
    let mut stream = host.connect(proxied(port)).unwrap();
    write!(
        stream,
        "GET / HTTP/1.1\r\nhost: lab\r\nconnection: close\r\n{field}\r\n\r\n"
    )
    .unwrap();
    stream
}

fn response(mut stream: &TcpStream) -> String {
    let mut text = String::new();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
        .read_to_string(&mut text)
        .map_or_else(describe, |_| text)
}

/// Returns the ports and fields of requests that lead to `away`.
fn requests_for_away(host: &Host) -> [(u16, String); 4] {
    let mut users = (0..).map(|number| format!("user: {number}"));
    let mut session = |port| {
        wait("a session begins", || {
            let user = users.next().unwrap();
            let answer = response(&send(host, port, &user));
            ensure(answer.ends_with("away"), &answer).map(|()| (user, answer))
        })
    };
    let (user, _) = session(BY_HEADER);
    let (_, answer) = session(BY_COOKIE);
    let cookie = answer.lines().find_map(|line| line.strip_prefix("set-"));
    [
        (BY_COOKIE, cookie.unwrap().to_owned()),
        (BY_HEADER, user.clone()),
        (PRIMARY_AWAY, user.clone()),
        (SOLE, user),
    ]
}

/// Sends requests in each second of an outage and just after it. All have to reach the instance that they would have without it.
fn survives(lab: &Lab, set_silent: impl Fn(bool)) {
    let requests = requests_for_away(lab.host(1));
    let clients = &lab.hosts()[1..];
    let mut connections = Vec::new();
    for host in clients {
        for port in [ECHO, CLOSING] {
            let origin = format!("{} to {port} before the outage", host.name);
            connections.push((connect_echo(host, port).unwrap(), origin));
        }
    }
    let mut sent = Vec::new();
    thread::scope(|scope| {
        set_silent(true);
        let sending = scope.spawn(|| {
            for second in 0..OUTAGE.as_secs() + 2 {
                for host in clients {
                    for (port, field) in &requests {
                        sent.push((
                            send(host, *port, field),
                            "away",
                            (&*host.name, *port, second),
                        ));
                    }
                    let origin = format!("{} to {CLOSING} in second {second}", host.name);
                    connections.push((host.connect(proxied(CLOSING)).unwrap(), origin));
                }
                let stream = send(lab.host(0), BACKUP_AWAY, "user: 0");
                sent.push((stream, "kernel", ("away", BACKUP_AWAY, second)));
                thread::sleep(Duration::from_secs(1));
            }
        });
        thread::sleep(OUTAGE);
        set_silent(false);
        sending.join().unwrap();
    });
    for (stream, instance, request) in sent {
        let answer = response(&stream);
        assert!(answer.ends_with(instance), "{request:?}: {answer}");
    }
    let broken = Vec::from_iter(connections.iter().filter_map(|(connection, origin)| {
        connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Some(format!("{origin}: {}", ping(connection).err()?))
    }));
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn clients_wait_for_a_host_whose_link_is_away() {
    let lab = Lab::new(&HOSTS);
    let _cluster = start(&lab);
    survives(&lab, |is_silent| {
        lab.set_link_up(0, !is_silent);
        // Connections of this host then fail with EHOSTUNREACH, and those of the others time out.
        lab.host(1).output(&["ip", "neighbour", "flush", "all"]);
    });
}

#[test]
fn clients_wait_for_a_host_whose_programs_are_frozen() {
    let lab = Lab::new(&HOSTS);
    let (agents, _proxies, _servers) = start(&lab);
    let mut programs = workers(lab.host(0));
    programs.push(agents[0].pid().cast_signed());
    survives(&lab, |is_silent| {
        let signal = if is_silent {
            Signal::STOP
        } else {
            Signal::CONT
        };
        for program in &programs {
            send_signal(*program, signal);
        }
    });
}

#[test]
fn host_that_stays_away_loses_its_waiting_clients() {
    let lab = Lab::new(&HOSTS);
    let _cluster = start(&lab);
    let client = lab.host(1);
    let requests = requests_for_away(client);
    let connection = connect_echo(client, CLOSING).unwrap();
    lab.set_link_up(0, false);
    wait("explain tells of the wait", || {
        contains(cli(client, "explain s10000").1, "clients of 10000 wait for")
    });
    let [moved @ .., sole] = requests.map(|(port, field)| send(client, port, &field));
    for stream in moved {
        let answer = response(&stream);
        assert!(answer.ends_with("kernel"), "{answer}");
    }
    contains(response(&sole), " 503 ").unwrap();
    contains(response(&connection), "reset").unwrap();
}
