//! The manual's table of what each data plane does about each failure of an instance.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use blackbox::{AgentBuilder, Host, Lab, Page};

use crate::fixtures::{agent::cli_ok, check::*, plane::*};

const HEADING: &str = "## Failures by data plane";
const SERVER: usize = Plane::ALL.len();
/// Requests for each cell of the table, and the time between their starts.
const REQUESTS: usize = 40;
const INTERVAL: Duration = Duration::from_millis(50);
/// A retry may take this much longer than the table says.
const LEEWAY: Duration = Duration::from_secs(4);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(9);
const UPLOAD_BYTES: usize = 2 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Refuses,
    Unreachable,
    Closes,
    Fails,
    Hangs,
}

/// The first cell of each row, its fault, and the size of its requests' bodies.
const ROWS: [(&str, Fault, usize); 7] = [
    ("refuses connections", Fault::Refuses, 0),
    ("accepts no connection", Fault::Unreachable, 0),
    (
        "accepts no connection for an upload of 2 MiB",
        Fault::Unreachable,
        UPLOAD_BYTES,
    ),
    ("closes the connection after a GET", Fault::Closes, 0),
    ("closes the connection after a POST", Fault::Closes, 1),
    ("responds with 500", Fault::Fails, 0),
    ("hangs", Fault::Hangs, 0),
];

/// The ports of a row's healthy instance and of its faulty one.
fn ports(row: usize) -> [u16; 2] {
    [8000, 8100].map(|first| first + row as u16)
}

/// The kernel serves only mode `tcp`, so each row has a service in either mode.
fn service(row: usize, plane: Plane) -> (String, &'static str, u16) {
    let (mode, first_port) = match plane {
        Plane::Kernel => ("tcp", 10_050),
        _ => ("http", 10_000),
    };
    (format!("{mode}-{row}"), mode, first_port + row as u16)
}

/// Starts a web server that has `fault` once `has_begun` is set.
fn serve(host: &Host, port: u16, fault: Option<Fault>, has_begun: Arc<AtomicBool>) {
    let listener = host.listen(any(port));
    let converse = move |stream: TcpStream, has_begun: Arc<AtomicBool>| -> io::Result<()> {
        let mut reader = BufReader::new(&stream);
        while !reader.fill_buf()?.is_empty() {
            let head = (&mut reader).lines().map_while(Result::ok);
            let length = head
                .take_while(|line| !line.is_empty())
                .fold(0, |length, line| {
                    let line = line.to_lowercase();
                    line.strip_prefix("content-length: ")
                        .map_or(length, |text| text.parse().unwrap())
                });
            io::copy(&mut (&mut reader).take(length), &mut io::sink())?;
            let status = match fault.filter(|_| has_begun.load(Relaxed)) {
                Some(Fault::Closes) => break,
                Some(Fault::Hangs) => return io::copy(&mut reader, &mut io::sink()).map(drop),
                Some(Fault::Fails) => 500,
                _ => 200,
            };
            let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 2\r\n\r\nok");
            (&stream).write_all(response.as_bytes())?;
        }
        Ok(())
    };
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let has_begun = has_begun.clone();
            thread::spawn(move || converse(stream, has_begun));
        }
    });
}

/// Returns the time that a request takes, or `None` if it fails.
fn request(port: u16, body: &[u8]) -> Option<Duration> {
    let start = Instant::now();
    let mut stream = TcpStream::connect_timeout(&proxied(port), CLIENT_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(CLIENT_TIMEOUT)).unwrap();
    let head = match body.len() {
        0 => "GET / HTTP/1.1\r\nhost: web\r\n\r\n".to_owned(),
        length => format!("POST / HTTP/1.1\r\nhost: web\r\ncontent-length: {length}\r\n\r\n"),
    };
    stream.write_all(head.as_bytes()).ok()?;
    stream.write_all(body).ok()?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).ok()?;
    status.ends_with(b" 200").then(|| start.elapsed())
}

/// Sends requests as independent clients do, and checks that they fare as `cell` says.
fn check_cell(cell: &str, port: u16, body: &[u8]) -> Check {
    let times = thread::scope(|scope| {
        let clients = Vec::from_iter((0..REQUESTS).map(|_| {
            thread::sleep(INTERVAL);
            scope.spawn(|| request(port, body))
        }));
        Vec::from_iter(
            clients
                .into_iter()
                .filter_map(|client| client.join().unwrap()),
        )
    });
    let (failed, slowest) = (REQUESTS - times.len(), times.iter().max().copied());
    let is_retried_after = |seconds: f64| {
        let delay = Duration::from_secs_f64(seconds);
        failed == 0 && slowest.is_some_and(|time| (delay * 9 / 10..delay + LEEWAY).contains(&time))
    };
    let is_true = match Vec::from_iter(cell.split(' '))[..] {
        ["retries"] => is_retried_after(0.0),
        ["retries", "after", seconds, "s"] => is_retried_after(seconds.parse().unwrap()),
        ["avoids", "it"] => (1..=REQUESTS / 4).contains(&failed),
        ["–"] => failed > REQUESTS / 4 && failed < REQUESTS,
        _ => panic!("unknown cell: {cell}"),
    };
    ensure(
        is_true,
        format_args!("not {cell:?}: {failed} fail, and the others take up to {slowest:?}"),
    )
}

/// Returns the cells of a row, for the built-in proxy, the kernel, HAProxy and Envoy.
fn documented_rows() -> Vec<Vec<String>> {
    let text = Page::read("docs/reference/proxy.md").text;
    let lines = text.lines().skip_while(|line| *line != HEADING);
    let lines = lines.skip_while(|line| !line.starts_with("|-")).skip(1);
    let cells = |line: &str| {
        line.trim_matches('|')
            .split('|')
            .map(|cell| cell.trim().to_owned())
            .collect()
    };
    lines
        .take_while(|line| line.starts_with('|'))
        .map(cells)
        .collect()
}

#[test]
fn data_planes_handle_failures_as_the_manual_says() {
    let table = documented_rows();
    assert!(
        table
            .iter()
            .map(|cells| &cells[0])
            .eq(ROWS.map(|row| row.0)),
        "{table:?}"
    );
    let lab = Lab::new(&[&Plane::HOSTS[..], &["server"]].concat());
    let has_begun = Arc::new(AtomicBool::new(false));
    let (mut services, mut filters) = (Vec::new(), Vec::new());
    for (row, (_, fault, _)) in ROWS.into_iter().enumerate() {
        let [healthy, faulty] = ports(row);
        serve(lab.host(SERVER), healthy, None, has_begun.clone());
        match fault {
            Fault::Refuses => {}
            Fault::Unreachable => {
                filters.push(lab.drop_packets(SERVER, &format!("tcp dport {faulty}")));
            }
            _ => serve(lab.host(SERVER), faulty, Some(fault), has_begun.clone()),
        }
        for (name, mode, service_port) in
            [Plane::Builtin, Plane::Kernel].map(|plane| service(row, plane))
        {
            services.extend(ports(row).map(|port| target(&name, mode, port, service_port)));
        }
    }
    let _server = AgentBuilder::new(&lab, SERVER).services(&services).start();
    let proxies = Vec::from_iter(
        Plane::ALL
            .iter()
            .zip(0..)
            .map(|(plane, host)| plane.on(&lab, host)),
    );
    let _agents = Vec::from_iter(proxies.iter().map(|proxy| proxy.agent(&[]).start()));

    let cells = || {
        (0..)
            .zip(Plane::ALL)
            .flat_map(|plane| (0..ROWS.len()).map(move |row| (plane, row)))
    };
    for ((host, plane), row) in cells() {
        let (name, _, port) = service(row, plane);
        cli_ok(
            lab.host(host),
            &format!("wait {name} --count 2 --timeout 60s"),
        );
        // The built-in proxy needs a record of each instance. The other faults exist from the start.
        if !matches!(ROWS[row].1, Fault::Refuses | Fault::Unreachable) {
            wait("the service works", || {
                lab.host(host).count_responses(port, 100)
            });
        }
    }
    has_begun.store(true, Relaxed);
    let body = vec![0; UPLOAD_BYTES];
    let untrue = thread::scope(|scope| {
        let checks = Vec::from_iter(cells().map(|((host, plane), row)| {
            let column = match plane {
                Plane::Builtin => 1,
                Plane::Kernel => 2,
                Plane::Runtime | Plane::Classic => 3,
                Plane::Envoy => 4,
            };
            let (cell, body, host) = (&table[row][column], &body[..ROWS[row].2], lab.host(host));
            scope.spawn(move || {
                let checked = host.within(|| check_cell(cell, service(row, plane).2, body));
                checked.map_err(|error| format!("{plane:?}, {}: {error}", ROWS[row].0))
            })
        }));
        Vec::from_iter(
            checks
                .into_iter()
                .filter_map(|check| check.join().unwrap().err()),
        )
    });
    assert!(untrue.is_empty(), "{untrue:#?}");
}
