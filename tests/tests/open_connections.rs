//! Connections that are open while the host of their instance loses its power, or only its agent.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Bootstrap, Envoy, Haproxy, Host, Lab, PROXY_IP, echo, eventually, upgrade,
    websocket_echo,
};
use serde_json::{Value, json};

const BYTES: u16 = 8301;
const SOCKET: u16 = 8302;
const DEAF: u16 = 8303;
const SETTLED: Duration = Duration::from_secs(30);
/// The promise is 30 s. The machine may be busy.
const ENDED: Duration = Duration::from_secs(45);
/// Time without progress after which an instance that does not read has stopped its client.
const STUCK: Duration = Duration::from_secs(1);

/// ServicePorts of the services that only one host has.
const LOST: u16 = 9610;
const RUNS: u16 = 9620;

fn targets(first: u16) -> Vec<Value> {
    let target = |mode: &str, port: u16| {
        json!({
            "Service": {
                "Name": format!("s{}", first + port - BYTES),
                "ProxyMode": mode,
                "Ports": [{ "Type": "tcp", "Port": port, "ServicePort": first + port - BYTES }],
            },
            "Check": { "Type": "AlwaysSuccessful" },
        })
    };
    vec![
        target("tcp", BYTES),
        target("ws", SOCKET),
        target("tcp", DEAF),
    ]
}

fn exchange(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"hello")?;
    stream.read_exact(&mut [0; 5])
}

/// Opens a connection and a WebSocket to the services of a host.
fn open(client: &Host, first: u16) -> [TcpStream; 2] {
    [first, first + 1].map(|port| {
        let mut stream = client
            .connect((PROXY_IP, port).into())
            .expect("a connection");
        if port > first {
            upgrade(&mut stream);
        }
        exchange(&mut stream).expect("an echo");
        stream
    })
}

/// Sends until the instance, which does not read, accepts no more. Returns the number of bytes.
fn fill(stream: &mut TcpStream) -> usize {
    stream.set_write_timeout(Some(STUCK)).expect("a timeout");
    let mut sent = 0;
    loop {
        match stream.write(&[0; 65_536]) {
            Ok(count) => sent += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return sent,
            Err(error) => panic!("after {sent} bytes: {error}"),
        }
    }
}

/// Waits for the end of a connection.
fn ends(mut stream: TcpStream) {
    stream.set_read_timeout(Some(ENDED)).expect("a timeout");
    let read = stream.read(&mut [0]);
    let is_open =
        matches!(&read, Ok(1..)) || matches!(&read, Err(it) if it.kind() == ErrorKind::WouldBlock);
    assert!(!is_open, "still open after {ENDED:?}: {read:?}");
}

/// Whether a data plane distinguishes a lost host from an instance that does not read. Otherwise connections to both end
/// after some time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detection {
    Exact,
    ByTime,
}

/// Connections to a lost host end, idle ones and those with data in flight. Those to a running host without an agent go
/// on.
fn connections_end_with_their_host(lab: &Lab, client: AgentBuilder<'_>, detection: Detection) {
    let mut agents: Vec<Agent> = Vec::new();
    let mut deaf: Vec<TcpListener> = Vec::new();
    for (number, services) in [(1, targets(LOST)), (2, targets(RUNS)), (3, Vec::new())] {
        let host = lab.host(number);
        echo(host, (Ipv4Addr::UNSPECIFIED, BYTES).into());
        websocket_echo(host, (Ipv4Addr::UNSPECIFIED, SOCKET).into());
        deaf.push(host.listen((Ipv4Addr::UNSPECIFIED, DEAF).into()));
        agents.push(AgentBuilder::new(lab, number).services(&services).start());
    }
    let client = client.start();
    let names = ["client", "lost", "runs", "other"];
    eventually("all services are reached", SETTLED, || {
        client.expect_members(&names)?;
        [LOST, LOST + 1, RUNS, RUNS + 1, RUNS + 2]
            .into_iter()
            .try_for_each(|port| {
                let stream = client.host.connect((PROXY_IP, port).into());
                let mut stream = stream.map_err(|error| error.to_string())?;
                // An instance that cannot be reached ends the connection at once.
                stream
                    .set_read_timeout(Some(Duration::from_millis(200)))
                    .expect("a timeout");
                match stream.read(&mut [0]) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
                    other => Err(format!("{port}: {other:?}")),
                }
            })
    });

    let host = &client.host;
    let idle = open(host, LOST);
    let mut busy = open(host, LOST);
    let mut kept = open(host, RUNS);
    let mut stuck = host
        .connect((PROXY_IP, RUNS + 2).into())
        .expect("a connection");
    let sent = fill(&mut stuck);

    lab.cable(1, false);
    agents[1].kill();
    for stream in &mut busy {
        stream.write_all(b"query").expect("the proxy takes it");
    }
    thread::scope(|scope| {
        for stream in idle.into_iter().chain(busy) {
            scope.spawn(move || ends(stream));
        }
    });
    for stream in &mut kept {
        exchange(stream).expect("the connection goes on");
    }
    if detection == Detection::ByTime {
        return;
    }
    // Those from the beginning sent nothing.
    let read = thread::spawn({
        let deaf = deaf.remove(1);
        move || {
            let mut accepted = deaf.incoming().flatten();
            accepted.find_map(|mut it| {
                io::copy(&mut it, &mut io::sink())
                    .ok()
                    .filter(|count| *count > 0)
            })
        }
    });
    stuck
        .shutdown(std::net::Shutdown::Write)
        .expect("it is open");
    let read = read.join().expect("it only reads");
    assert_eq!(read, Some(sent as u64), "of an instance that did not read");
}

#[test]
fn connections_through_the_built_in_proxy_end_with_their_host() {
    let lab = Lab::new(&["client", "lost", "runs", "other"]);
    connections_end_with_their_host(&lab, AgentBuilder::new(&lab, 0), Detection::Exact);
}

#[test]
fn connections_through_the_kernel_end_with_their_host() {
    let lab = Lab::new(&["client", "lost", "runs", "other"]);
    let group = lab.host(0).control_group().display().to_string();
    let client = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_PROXY", "kernel")
        .env("SIDECAR_CGROUP", &group);
    connections_end_with_their_host(&lab, client, Detection::Exact);
}

#[test]
fn connections_through_haproxy_end_with_their_host() {
    let lab = Lab::new(&["client", "lost", "runs", "other"]);
    let files = Haproxy::new(&lab, "run");
    let client = files.with_ports(AgentBuilder::new(&lab, 0), "9600-9699");
    connections_end_with_their_host(&lab, client, Detection::Exact);
}

#[test]
fn connections_through_envoy_end_with_their_host() {
    let lab = Lab::new(&["client", "lost", "runs", "other"]);
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::ours());
    let client = AgentBuilder::new(&lab, 0).env("SIDECAR_PROXY", "envoy");
    connections_end_with_their_host(&lab, client, Detection::ByTime);
}

#[test]
fn connections_through_a_configured_haproxy_end_with_their_host() {
    let lab = Lab::new(&["client", "lost", "runs", "other"]);
    let files = Haproxy::new(&lab, "classic");
    let client = files.driven_by(AgentBuilder::new(&lab, 0));
    connections_end_with_their_host(&lab, client, Detection::ByTime);
}
