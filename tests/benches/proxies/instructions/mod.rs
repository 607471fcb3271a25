//! User-space instructions per request, counted by callgrind. The proxy's periodic work counts, too, so an overloaded machine
//! gives higher figures, most of all for new connections.
//!
//! The counters are reset after a warm-up, so start-up and the handshakes of pooled connections do not count. Neither does the
//! kernel. Under callgrind, that includes reading the clock.

mod callgrind;
mod pairs;
mod worker;

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpStream},
};

use blackbox::{Host, Lab, WAIT_TIMEOUT, builds, require};

use self::pairs::{HTTP, Pair, Route, TCP, TUNNEL_HTTP, TUNNEL_TCP};

/// A row has the median of this many counts.
const ROUNDS: usize = 3;
const ROWS: [(&str, Route, Load); 9] = [
    ("tcp", TCP, Load::Requests(1)),
    ("http", HTTP, Load::Requests(1)),
    ("tcp, new connection", TCP, Load::Connections),
    ("tunnel, tcp", TUNNEL_TCP, Load::Requests(1)),
    ("tunnel, tcp, 32 clients", TUNNEL_TCP, Load::Requests(32)),
    ("tunnel, tcp, new connection", TUNNEL_TCP, Load::Connections),
    ("tunnel, http", TUNNEL_HTTP, Load::Requests(1)),
    ("tunnel, http, 32 clients", TUNNEL_HTTP, Load::Requests(32)),
    (
        "tunnel, http, new connection",
        TUNNEL_HTTP,
        Load::Connections,
    ),
];

#[derive(Debug, Clone, Copy)]
enum Load {
    /// Requests on this many keep-alive connections, with one in flight on each.
    Requests(usize),
    /// A connection for each request, one at a time.
    Connections,
}

pub(crate) fn run() {
    for program in ["valgrind", "haproxy"] {
        require(program);
    }
    let mut columns = Vec::new();
    for (name, program) in builds() {
        columns.push((name, column(name, |lab| pairs::sidecars(lab, &program))));
    }
    for (name, has_tls) in [("HAProxy", false), ("HAProxy with TLS", true)] {
        columns.push((name, column(name, |lab| pairs::haproxies(lab, has_tls))));
    }

    let ((first, own), others) = columns.split_first().unwrap();
    let headings = String::from_iter(others.iter().map(|(name, _)| format!(" {name} | ratio |")));
    println!("\nInstructions per request in user space; for a tunnel, those of both proxies:\n");
    println!("| path | {first} |{headings}");
    println!("|---|--:|{}", "--:|--:|".repeat(others.len()));
    for (row, (title, ..)) in ROWS.iter().enumerate() {
        let Some(own) = own[row] else { continue };
        let cells = String::from_iter(others.iter().map(|(_, counts)| match counts[row] {
            Some(count) => format!(" {count} | {:.2} |", own as f64 / count as f64),
            None => " – | – |".to_owned(),
        }));
        println!("| {title} | {own} |{cells}");
    }
}

/// Returns the instructions per request for each row that the pair serves.
fn column(name: &str, start: impl FnOnce(&Lab) -> Pair) -> [Option<u64>; ROWS.len()] {
    let lab = Lab::new(&["sender", "receiver"]);
    let _backends = [pairs::SENDER, pairs::RECEIVER].map(|host| crate::ways::backend(&lab, host));
    let pair = start(&lab);
    let sender = lab.host(pairs::SENDER);
    ROWS.map(|(title, route, load)| {
        let title = format!("{name}, {title}");
        let measure = || sender.within(|| measure(&title, sender, &pair, route, load));
        pair.routes.contains(&route).then(measure)
    })
}

fn measure(title: &str, sender: &Host, pair: &Pair, route: Route, load: Load) -> u64 {
    let address = SocketAddr::from((pair.listen_ip, route.port));
    let connect = || {
        let stream = sender.connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        exchange(std::slice::from_ref(&stream));
        stream
    };
    let (clients, requests) = match load {
        Load::Requests(clients) => (clients, 640),
        // A TLS handshake takes over half a second under callgrind, and dwarfs the noise.
        Load::Connections if pair.handshakes_per_client(route) => (0, 3),
        Load::Connections => (0, 100),
    };
    let streams = Vec::from_iter((0..clients).map(|_| connect()));
    let send_requests = || match load {
        Load::Requests(_) => (0..requests / clients).for_each(|_| exchange(&streams)),
        Load::Connections => (0..requests).for_each(|_| close(connect())),
    };
    send_requests();
    let proxies = pair.proxies_of(route);
    let mut counts = [(); ROUNDS].map(|()| {
        proxies.iter().for_each(|proxy| proxy.reset());
        send_requests();
        proxies.iter().map(|proxy| proxy.count(title)).sum::<u64>()
    });
    streams.into_iter().for_each(close);
    counts.sort_unstable();
    counts[ROUNDS / 2] / requests as u64
}

/// Sends a request on each connection, and then reads all responses.
fn exchange(streams: &[TcpStream]) {
    for mut stream in streams {
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n")
            .unwrap();
    }
    let end = format!("\r\n\r\n{}\n", crate::ways::BODY);
    for mut stream in streams {
        let (mut response, mut length) = ([0; 1024], 0);
        while !response[..length].ends_with(end.as_bytes()) {
            match stream.read(&mut response[length..]) {
                Ok(count @ 1..) => length += count,
                failed => panic!("{failed:?} after \"{}\"", response[..length].escape_ascii()),
            }
        }
    }
}

/// Waits until the proxy has closed its half, too, so that connections do not overlap.
fn close(mut stream: TcpStream) {
    stream.shutdown(Shutdown::Write).unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();
}
