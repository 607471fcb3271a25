//! Connections that are open while the host of their instance loses its power, or only its agent.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::{Shutdown, TcpStream},
    thread,
    time::Duration,
};

use blackbox::{AgentBuilder, Host, Lab, echo, websocket_echo};

use crate::fixtures::{check::*, plane::*};

/// The promise is 30 s. The machine may be busy.
const ENDED: Duration = Duration::from_secs(45);
/// Time without progress after which an instance that does not read has stopped its client.
const STUCK: Duration = Duration::from_secs(1);
/// First service ports of the two hosts with instances: an echo, a WebSocket, and an instance that
/// does not read.
const LOST: u16 = 10_010;
const RUNS: u16 = 10_020;

fn is_open(mut stream: &TcpStream, period: Duration) -> bool {
    stream.set_read_timeout(Some(period)).unwrap();
    let read = stream.read(&mut [0]).map_err(|error| error.kind());
    matches!(read, Ok(1..) | Err(ErrorKind::WouldBlock))
}

/// Sends until the instance, which does not read, accepts no more. Returns the number of bytes.
fn fill(mut stream: &TcpStream) -> u64 {
    stream.set_write_timeout(Some(STUCK)).unwrap();
    let mut sent = 0;
    loop {
        match stream.write(&[0; 65_536]) {
            Ok(count) => sent += count as u64,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return sent,
            Err(error) => panic!("after {sent} bytes: {error}"),
        }
    }
}

/// The connections of one client host.
struct Connections {
    plane: Plane,
    idle: [TcpStream; 2],
    busy: [TcpStream; 2],
    kept: [TcpStream; 2],
    /// A connection to an instance that does not read, and the bytes sent. Envoy and HAProxy's classic mode cannot tell
    /// that from a lost host, and end both after some time.
    stuck: Option<(TcpStream, u64)>,
}

impl Connections {
    fn open(client: &Host, plane: Plane) -> Self {
        for port in [LOST, LOST + 1, RUNS, RUNS + 1, RUNS + 2] {
            wait("the service is routed", || {
                let stream = client.connect(proxied(port)).map_err(describe)?;
                // An instance that cannot be reached ends the connection at once.
                ensure(is_open(&stream, Duration::from_millis(200)), (plane, port))
            });
        }
        let pair = |port| {
            let websocket = connect_websocket(client, proxied(port + 1));
            [connect_echo(client, port).unwrap(), websocket]
        };
        Self {
            plane,
            idle: pair(LOST),
            busy: pair(LOST),
            kept: pair(RUNS),
            stuck: (!matches!(plane, Plane::Envoy | Plane::Classic)).then(|| {
                let stream = client.connect(proxied(RUNS + 2)).unwrap();
                let sent = fill(&stream);
                (stream, sent)
            }),
        }
    }
}

/// Connections to a lost host end, idle ones and those with data in flight. Those to a running host without an agent go
/// on.
#[test]
fn connections_end_with_their_host_on_every_data_plane() {
    let names = [&["lost", "runs"][..], &Plane::HOSTS].concat();
    let lab = Lab::new(&names);
    let [_lost, (mut runs, deaf)] = [(0, LOST), (1, RUNS)].map(|(number, first)| {
        let host = lab.host(number);
        echo(host, any(8300));
        websocket_echo(host, any(8301));
        let services = [("tcp", 0), ("ws", 1), ("tcp", 2)].map(|(mode, offset)| {
            target(
                &format!("s{}", first + offset),
                mode,
                8300 + offset,
                first + offset,
            )
        });
        let agent = AgentBuilder::new(&lab, number).services(&services);
        (agent.start(), host.listen(any(8302)))
    });
    let planes = || Plane::ALL.into_iter().zip(2..);
    let proxies = Vec::from_iter(planes().map(|(plane, host)| plane.on(&lab, host)));
    let agents = Vec::from_iter(proxies.iter().map(|proxy| proxy.agent(&[]).start()));
    for agent in &agents {
        wait("all hosts are members", || agent.expect_members(&names));
    }
    let clients = thread::scope(|scope| {
        let hosts = planes().map(|(plane, host)| (plane, lab.host(host)));
        let opening =
            hosts.map(|(plane, host)| scope.spawn(move || Connections::open(host, plane)));
        let opening = Vec::from_iter(opening).into_iter();
        Vec::from_iter(opening.map(|client| client.join().unwrap()))
    });

    lab.set_link_up(0, false);
    runs.kill();
    thread::scope(|scope| {
        for client in &clients {
            for mut stream in &client.busy {
                stream.write_all(b"query").unwrap();
            }
            for stream in client.idle.iter().chain(&client.busy) {
                scope.spawn(|| assert!(!is_open(stream, ENDED), "{:?}", client.plane));
            }
        }
    });
    let mut sent = Vec::new();
    for client in &clients {
        let kept = client.kept.iter().try_for_each(ping);
        assert_eq!(kept, Ok(()), "{:?}", client.plane);
        if let Some((stream, bytes)) = &client.stuck {
            stream.shutdown(Shutdown::Write).unwrap();
            sent.push(*bytes);
        }
    }
    let accepted = deaf.incoming().flatten();
    let lengths = accepted.filter_map(|mut stream| io::copy(&mut stream, &mut io::sink()).ok());
    // The probes from the beginning sent nothing.
    let mut received = Vec::from_iter(lengths.filter(|length| *length > 0).take(sent.len()));
    sent.sort();
    received.sort();
    assert_eq!(received, sent);
}
