//! Three Docker hosts whose firewalls pass only the gossip port. No container has a published port.

use std::{
    io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _},
    net::{Shutdown, TcpStream},
    time::Duration,
};

use blackbox::{
    Agent, GOSSIP_PORT, Traffic,
    protocols::{COUNT_RESETS, FAREWELL, RESET},
    sidecar,
};
use rustix::{net::sockopt::set_socket_linger, process::Signal};

use super::*;
use crate::{fixtures::agent::cli_ok, keys::join_token::private, upgrade::replace};

const NAMES: [&str; 3] = ["one", "two", "three"];
/// Host of the database and the other protocols.
const SERVER: usize = 2;
/// Requests per second on each host.
const PER_SECOND: u32 = 30;

/// The hosts pass only port 7946, and no packet between them has plain text of a service.
#[test]
fn unpublished_ports_survive_restarts_rotation_and_host_loss() {
    let lab = Lab::new(&NAMES);
    let hosts = lab.hosts();
    (0..3).for_each(|host| lab.allow_only_port(host, GOSSIP_PORT));
    let recording = lab.capture_packets(PLAIN_TEXTS);
    let mut daemons = start_daemons::<3>(&lab);
    let token = join_token(&lab, lab.host(0), "").token();
    let mut agents =
        [0, 1, 2].map(|host| with_docker(private(&lab, host, &token), &daemons[host]).start());
    run_containers(&daemons);
    cli_ok(&hosts[0], "wait hello --count 3 --timeout 60s");
    wait("all hosts use all instances", || served_by(hosts, &NAMES));
    let mut sessions = [0, 1].map(|client| Sessions::start(&hosts[client], SERVER));

    instances_get_the_address_of_the_client(&hosts[0]);
    half_close_and_reset_are_forwarded(&hosts[0]);
    large_messages_arrive_unchanged(&hosts[0]);
    cli_ok(&hosts[1], "drain hello --wait");
    assert_eq!(served_by(hosts, &["one", "three"]), Ok(()));
    cli_ok(&hosts[1], "undrain hello --wait");
    Sessions::expect_progress(&mut sessions, "a drain of another service");

    let traffic = [0, 1, 2].map(|host| Traffic::start(&hosts[host], proxied(HELLO), PER_SECOND));
    for (host, signal) in [(SERVER, Signal::USR1), (0, Signal::KILL)] {
        stop(&mut agents[host], signal);
        start_again(&mut agents[host]);
        Sessions::expect_progress(&mut sessions, &format!("{signal:?} on {}", NAMES[host]));
    }
    // The client's host has never had as many connections, so they need new tunnels.
    stop(&mut agents[SERVER], Signal::KILL);
    connections_open_at_once(&hosts[1], SERVER, 30);
    start_again(&mut agents[SERVER]);
    Sessions::expect_progress(&mut sessions, "a time without an agent");
    // The key changes first: a proxy that has been replaced learns no new key.
    for step in ["--rotate", "--finish"] {
        change_key(&lab, step);
        Sessions::expect_progress(&mut sessions, step);
    }
    for (agent, name) in agents.iter_mut().zip(NAMES) {
        replace_proxy(agent);
        Sessions::expect_progress(&mut sessions, &format!("a new proxy on {name}"));
    }
    for step in ["--rotate", "--finish"] {
        change_key(&lab, step);
        Sessions::expect_progress(&mut sessions, &format!("{step} with the new proxies"));
    }
    for (traffic, name) in traffic.into_iter().zip(NAMES) {
        let report = traffic.stop();
        assert_eq!(report.failed, 0, "{name}: {:#?}", report.failures);
        assert_eq!(report.answers.len(), NAMES.len(), "{name}");
    }
    connections_open_at_once(&hosts[0], SERVER, 300);

    let [surviving, dying] = sessions;
    dying.finish();
    let mut cut_off = database(&hosts[0], 1);
    lab.set_link_up(1, false);
    agents[1].kill();
    daemons[1].kill();
    cut_off.write_all(b"query\n").unwrap();
    requests_avoid_a_dead_host(&hosts[0]);
    let survivors = [hosts[0].clone(), hosts[SERVER].clone()];
    wait("the dead host is removed", || {
        agents[0].expect_members(&["one", "three"])?;
        served_by(&survivors, &["one", "three"])
    });
    cut_off.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let end = cut_off.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(ErrorKind::ConnectionReset));
    surviving.finish();
    assert_eq!(recording.finish(), NO_TEXT);
}

#[test]
fn port_published_on_loopback_is_reached_through_a_tunnel() {
    let lab = Lab::new(&NAMES[..2]);
    let [daemon] = start_daemons(&lab);
    let token = join_token(&lab, lab.host(0), "").token();
    let agent = |host| private(&lab, host, &token).env("SIDECAR_PRIVATE", "false");
    let _agents = [with_docker(agent(0), &daemon).start(), agent(1).start()];
    let options = format!("-p 127.0.0.1:8080:80 -l ServiceName=hello -l ServicePort_80={HELLO}");
    run(&daemon, "one", &options);
    wait("both hosts reach it", || served_by(lab.hosts(), &["one"]));
}

#[test]
fn host_with_its_own_instance_on_loopback_uses_that_one() {
    let lab = Lab::new(&NAMES);
    let daemons: [DockerDaemon; 2] = start_daemons(&lab);
    let token = join_token(&lab, lab.host(0), "").token();
    let agent = |host| private(&lab, host, &token).env("SIDECAR_PRIVATE", "false");
    let _agents = [0, 1].map(|host| with_docker(agent(host), &daemons[host]).start());
    let _client = agent(2).start();
    let options = format!("-p 127.0.0.1:8080:80 -l ServiceName=hello -l ServicePort_80={HELLO}");
    for (daemon, name) in daemons.iter().zip(NAMES) {
        run(daemon, name, &options);
    }
    cli_ok(lab.host(0), "wait hello --count 2 --timeout 60s");
    for (host, used) in lab
        .hosts()
        .iter()
        .zip([&NAMES[..1], &NAMES[1..2], &NAMES[..2]])
    {
        wait("the host uses them", || balances(host, HELLO, used));
    }
    for subject in ["hello", &HELLO.to_string()] {
        let explained = cli_ok(lab.host(2), &format!("explain {subject}"));
        contains(explained, "127.0.0.1 through a tunnel").unwrap();
    }
    daemons[0].docker(&["kill", "one"]);
    wait("all use the other", || served_by(lab.hosts(), &["two"]));
}

/// Starts the README's example on all hosts, two containers with the other protocols on one, and another database.
/// No process ends, so no kernel closes or resets the connections.
#[test]
fn connections_end_when_their_container_loses_its_network() {
    let lab = Lab::new(&["server", "client"]);
    let [daemon] = start_daemons(&lab);
    let token = join_token(&lab, lab.host(0), "").token();
    let agent = |host| private(&lab, host, &token);
    let _agents = [with_docker(agent(0), &daemon).start(), agent(1).start()];
    let port = label(0, Protocol::Database);
    run(&daemon, "db", &format!("-l ProxyMode=tcp {port}"));
    let connect = |host: &Host| wait_session(host, 0, Protocol::Database).into_stream();
    let (mut sending, mut closing) = (connect(lab.host(0)), connect(lab.host(1)));

    daemon.cli("network disconnect bridge db");
    sending.write_all(b"ping\n").unwrap();
    closing.shutdown(Shutdown::Write).unwrap();
    for stream in [&mut sending, &mut closing] {
        // The promise is 30 s. The machine may be busy.
        let ended = Duration::from_secs(45);
        stream.set_read_timeout(Some(ended)).unwrap();
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(read, Err(ErrorKind::ConnectionReset));
    }
}

fn run_containers(daemons: &[DockerDaemon; 3]) {
    let hello = format!("-l ServiceName=hello -l ServicePort_80={HELLO}");
    for (daemon, name) in daemons.iter().zip(NAMES) {
        run(daemon, name, &hello);
        let address = daemon.docker(&["inspect", "-f", "{{.NetworkSettings.IPAddress}}", name]);
        assert_eq!(address, "172.17.0.2");
    }
    let spare = label(1, Protocol::Database);
    let [database, udp, websocket, grpc] = Protocol::ALL.map(|protocol| label(SERVER, protocol));
    let udp = format!("--expose {}/udp {udp}", Protocol::Udp.port());
    for (host, name, options) in [
        (1, "spare", format!("-l ProxyMode=tcp {spare}")),
        (SERVER, "data", format!("-l ProxyMode=tcp {database} {udp}")),
        (SERVER, "streams", format!("{websocket} {grpc}")),
    ] {
        let options = format!("-l ServiceName={name} {options}");
        run(&daemons[host], name, &options);
    }
}

fn database(client: &Host, server: usize) -> TcpStream {
    let session = open(client, server, Protocol::Database);
    session.unwrap().into_stream()
}

fn instances_get_the_address_of_the_client(client: &Host) {
    for _ in 0..4 * NAMES.len() {
        let response = client.get(proxied(HELLO), "/head").unwrap();
        let head = response.body.to_lowercase();
        let forwarded = |line| str::strip_prefix(line, "x-forwarded-for: ");
        let addresses = Vec::from_iter(head.lines().filter_map(forwarded));
        assert_eq!(addresses, [client.ip.to_string()], "{head}");
    }
}

/// A half-close leaves the other direction open, and a reset of either end arrives as a reset.
fn half_close_and_reset_are_forwarded(client: &Host) {
    let connect = || database(client, SERVER);
    let (mut half_closed, mut rest) = (connect(), String::new());
    half_closed.shutdown(Shutdown::Write).unwrap();
    half_closed.read_to_string(&mut rest).expect("a clean end");
    assert_eq!(rest, FAREWELL);

    let mut reset = connect();
    reset.write_all(RESET.as_bytes()).unwrap();
    let error = reset.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);

    let mut observer = BufReader::new(connect());
    let mut count_resets = || {
        let mut count = String::new();
        observer
            .get_mut()
            .write_all(COUNT_RESETS.as_bytes())
            .unwrap();
        observer.read_line(&mut count).unwrap();
        count.trim().parse::<usize>().unwrap()
    };
    let (aborted, before) = (connect(), count_resets());
    set_socket_linger(&aborted, Some(Duration::ZERO)).unwrap();
    drop(aborted);
    wait("the database sees the reset", || {
        ensure(count_resets() > before, before)
    });
}

fn large_messages_arrive_unchanged(client: &Host) {
    let stream = database(client, SERVER);
    let rows: String = (0..2000).map(|row| format!("{row:<1000}\n")).collect();
    let mut echo = vec![0; rows.len()];
    thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(rows.as_bytes()).unwrap());
        (&stream).read_exact(&mut echo).expect("the whole echo");
    });
    assert!(echo == rows.as_bytes(), "the echo differs");

    let socket = udp_socket(client, 0, WAIT_TIMEOUT);
    let to = proxied(service_port(SERVER, Protocol::Udp));
    for length in [0, 1, 1473, 60_000] {
        socket.send_to(&rows.as_bytes()[..length], to).unwrap();
        let is_same = receive(&socket).map(|(echo, _)| echo == rows[..length]);
        assert_eq!(is_same, Ok(true), "{length} bytes");
    }
}

/// Replaces the program, so that a new proxy takes over from the old one.
fn replace_proxy(agent: &mut Agent) {
    let before = workers(&agent.host);
    replace(agent, &sidecar());
    let after = workers(&agent.host);
    let has_new_proxy = after.iter().any(|proxy| !before.contains(proxy));
    assert!(has_new_proxy, "{before:?}, then {after:?}");
}

/// Requests that meet the dead host, in an open tunnel or not, go to another one.
fn requests_avoid_a_dead_host(client: &Host) {
    for _ in 0..4 * NAMES.len() {
        let response = client
            .get_with_timeout(proxied(HELLO), "/", WAIT_TIMEOUT)
            .unwrap();
        assert_eq!(response.status, 200, "{}", response.body);
    }
}
