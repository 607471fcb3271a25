//! Three Docker hosts whose firewalls pass only the gossip port. No container has a published port.

use std::{
    io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown},
    thread,
    time::Duration,
};

use blackbox::{
    Agent, Engine, GOSSIP_PORT, Host, Lab, PROXY_IP, Traffic, eventually,
    protocols::{COUNT_RESETS, FAREWELL, Protocol, RESET},
    sidecar,
};
use rustix::{net::sockopt::set_socket_linger, process::Signal};

use super::{
    HELLO, NO_TEXT, PLAIN_TEXTS, SETTLED, Sessions, change_key, connections_open_at_once, engines,
    open, run, served_by, service_port, start_again, stop, succeeds, with_docker,
};
use crate::join_token::{join_token, private};

const NAMES: [&str; 3] = ["one", "two", "three"];
/// Host of the database and the other protocols.
const SERVER: usize = 2;
/// Requests per second on each host.
const PER_SECOND: u32 = 30;

#[test]
fn unpublished_ports_serve_through_restarts_upgrades_a_new_key_and_the_death_of_a_host() {
    let lab = Lab::new(&NAMES);
    let hosts = lab.hosts();
    (0..3).for_each(|host| lab.pass_only(host, GOSSIP_PORT));
    let recording = lab.record(PLAIN_TEXTS);
    let mut engines = engines::<3>(&lab);
    let token = join_token(&lab, lab.host(0), "").token();
    let mut agents =
        [0, 1, 2].map(|host| with_docker(private(&lab, host, &token), &engines[host]).start());
    run_containers(&engines);
    succeeds(&hosts[0], "wait hello --count 3 --timeout 60s");
    eventually("all hosts use all instances", SETTLED, || {
        served_by(hosts, &NAMES)
    });
    let mut sessions = [0, 1].map(|client| Sessions::start(&hosts[client], SERVER));

    instances_get_the_address_of_the_client(&hosts[0]);
    connections_end_as_their_ends_did(&hosts[0]);
    large_messages_arrive_unchanged(&hosts[0]);
    succeeds(&hosts[1], "drain hello --wait");
    assert_eq!(served_by(hosts, &["one", "three"]), Ok(()));
    succeeds(&hosts[1], "undrain hello --wait");
    Sessions::expect_progress(&mut sessions, "a drain of another service");

    let traffic =
        [0, 1, 2].map(|host| Traffic::start(&hosts[host], (PROXY_IP, HELLO).into(), PER_SECOND));
    for host in [SERVER, 0] {
        for signal in [Signal::USR1, Signal::KILL] {
            stop(&mut agents[host], signal);
            start_again(&mut agents[host]);
            Sessions::expect_progress(&mut sessions, &format!("{signal:?} on {}", NAMES[host]));
        }
    }
    // The client's host has never had as many connections, so they need new tunnels.
    stop(&mut agents[SERVER], Signal::KILL);
    connections_open_at_once(&hosts[1], SERVER, 30);
    start_again(&mut agents[SERVER]);
    Sessions::expect_progress(&mut sessions, "a time without an agent");
    // The key changes first: a proxy that an upgrade has replaced learns no new key.
    for words in ["--rotate", "--finish"] {
        change_key(&lab, words);
        Sessions::expect_progress(&mut sessions, words);
    }
    for (agent, name) in agents.iter_mut().zip(NAMES) {
        upgrade(agent);
        Sessions::expect_progress(&mut sessions, &format!("an upgrade of {name}"));
    }
    for words in ["--rotate", "--finish"] {
        change_key(&lab, words);
        Sessions::expect_progress(&mut sessions, &format!("{words} after the upgrades"));
    }
    for (traffic, name) in traffic.into_iter().zip(NAMES) {
        let report = traffic.stop();
        assert_eq!(report.failed, 0, "{name}: {:#?}", report.failures);
        assert_eq!(
            report.answers.len(),
            NAMES.len(),
            "{name}: {:?}",
            report.answers
        );
    }
    connections_open_at_once(&hosts[0], SERVER, 300);

    let [surviving, dying] = sessions;
    dying.finish();
    let mut cut_off = open(&hosts[0], 1, Protocol::Database)
        .expect("a connection")
        .into_stream();
    lab.cable(1, false);
    agents[1].kill();
    engines[1].kill();
    cut_off.write_all(b"anybody there?\n").expect("it is open");
    requests_avoid_a_dead_host(&hosts[0]);
    let survivors = [hosts[0].clone(), hosts[SERVER].clone()];
    eventually("the dead host is removed", SETTLED, || {
        agents[0].expect_members(&["one", "three"])?;
        served_by(&survivors, &["one", "three"])
    });
    cut_off.set_read_timeout(Some(SETTLED)).expect("a timeout");
    let end = cut_off.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(ErrorKind::ConnectionReset));
    surviving.finish();
    assert_eq!(recording.found(), NO_TEXT);
}

/// Starts the README's example on all hosts, two containers with the other protocols on one, and another database.
fn run_containers(engines: &[Engine; 3]) {
    let addresses = [0, 1, 2].map(|host| {
        run(
            &engines[host],
            NAMES[host],
            &format!("-l ServiceName=hello -l ServicePort_80={HELLO}"),
        );
        engines[host].docker(&[
            "inspect",
            "--format",
            "{{.NetworkSettings.IPAddress}}",
            NAMES[host],
        ])
    });
    assert_eq!(addresses, ["172.17.0.2"; 3]);
    let (port, spare) = (
        Protocol::Database.port(),
        service_port(1, Protocol::Database),
    );
    run(
        &engines[1],
        "spare",
        &format!("-l ServiceName=spare -l ProxyMode=tcp -l ServicePort_{port}={spare}"),
    );
    let [database, udp, websocket, grpc] = Protocol::ALL.map(|protocol| {
        format!(
            "-l ServicePort_{}={}",
            protocol.port(),
            service_port(SERVER, protocol)
        )
    });
    let udp = format!("--expose {}/udp {udp}", Protocol::Udp.port());
    run(
        &engines[SERVER],
        "data",
        &format!("-l ServiceName=data -l ProxyMode=tcp {database} {udp}"),
    );
    run(
        &engines[SERVER],
        "streams",
        &format!("-l ServiceName=streams {websocket} {grpc}"),
    );
}

fn instances_get_the_address_of_the_client(client: &Host) {
    for _ in 0..4 * NAMES.len() {
        let head = client
            .get((PROXY_IP, HELLO).into(), "/head")
            .expect("a response")
            .body
            .to_lowercase();
        let fields = head
            .lines()
            .filter_map(|line| line.strip_prefix("x-forwarded-for: "));
        assert_eq!(
            fields.collect::<Vec<_>>(),
            [client.ip.to_string()],
            "{head}"
        );
    }
}

/// A half-close leaves the other direction open, and a reset of either end arrives as a reset.
fn connections_end_as_their_ends_did(client: &Host) {
    let connect = || {
        open(client, SERVER, Protocol::Database)
            .expect("a connection")
            .into_stream()
    };
    let (mut half_closed, mut rest) = (connect(), String::new());
    half_closed.shutdown(Shutdown::Write).expect("it is open");
    half_closed.read_to_string(&mut rest).expect("a clean end");
    assert_eq!(rest, FAREWELL);

    let mut reset = connect();
    reset.write_all(RESET.as_bytes()).expect("it is open");
    assert_eq!(
        reset.read(&mut [0]).map_err(|error| error.kind()),
        Err(ErrorKind::ConnectionReset)
    );

    let mut observer = BufReader::new(connect());
    let mut count_resets = || {
        let mut count = String::new();
        observer
            .get_mut()
            .write_all(COUNT_RESETS.as_bytes())
            .expect("it is open");
        observer.read_line(&mut count).expect("a reply");
        count.trim().parse::<usize>().expect("a number")
    };
    let (aborted, before) = (connect(), count_resets());
    set_socket_linger(&aborted, Some(Duration::ZERO)).expect("it is open");
    drop(aborted);
    eventually("the database sees the reset", SETTLED, || {
        (count_resets() > before)
            .then_some(())
            .ok_or_else(|| "it has counted none".to_owned())
    });
}

fn large_messages_arrive_unchanged(client: &Host) {
    let stream = open(client, SERVER, Protocol::Database)
        .expect("a connection")
        .into_stream();
    let rows: String = (0..2000).map(|row| format!("{row:<1000}\n")).collect();
    let mut echo = vec![0; rows.len()];
    thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(rows.as_bytes()).expect("it is open"));
        (&stream).read_exact(&mut echo).expect("the whole echo");
    });
    assert!(echo == rows.as_bytes(), "the echo differs");

    let socket = client.datagrams((Ipv4Addr::UNSPECIFIED, 0).into());
    socket.set_read_timeout(Some(SETTLED)).expect("a timeout");
    for length in [0, 1, 1473, 60_000] {
        let (datagram, to) = (
            &rows.as_bytes()[..length],
            (PROXY_IP, service_port(SERVER, Protocol::Udp)),
        );
        let received = socket
            .send_to(datagram, to)
            .and_then(|_| socket.recv(&mut echo));
        let received = received.unwrap_or_else(|error| panic!("{length} bytes: {error}"));
        assert!(
            &echo[..received] == datagram,
            "{length} bytes came back as {received}"
        );
    }
}

/// Replaces the program, so that a new proxy takes over from the old one.
fn upgrade(agent: &mut Agent) {
    let before = agent.host.processes("proxy-worker");
    agent.replace_program(&sidecar());
    stop(agent, Signal::USR1);
    start_again(agent);
    let after = agent.host.processes("proxy-worker");
    assert!(
        after.iter().any(|proxy| !before.contains(proxy)),
        "{before:?}, then {after:?}"
    );
}

/// Requests that meet the dead host, in an open tunnel or not, go to another one.
fn requests_avoid_a_dead_host(client: &Host) {
    for _ in 0..4 * NAMES.len() {
        let response = client
            .get_patiently((PROXY_IP, HELLO).into(), "/", SETTLED)
            .expect("a response");
        assert_eq!(response.status, 200, "{}", response.body);
    }
}
