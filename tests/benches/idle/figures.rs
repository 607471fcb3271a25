//! Connections of all kinds, and the table.

use std::{
    io,
    net::{Ipv4Addr, TcpStream, UdpSocket},
    process::ExitCode,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Host, Lab, upgrade};

use crate::lasting::{
    self, PATIENCE, STREAMS, Services, Subscription, TCP, UDP, WEB, WEBSOCKET, at, is_open, query,
    request, variable,
};

/// Time between two lines of the table.
const LINE: Duration = Duration::from_secs(60);
/// Time between two datagrams of a session. The proxy ends a session after a minute without any.
const DATAGRAM_INTERVAL: Duration = Duration::from_secs(40);
/// In the first seconds buffers are released, and the threads of the proxy fall idle.
const SETTLED: Duration = Duration::from_secs(5);
/// Maximum share of a processor.
const SHARE_MAX: f64 = 0.01;

pub(crate) fn run() -> ExitCode {
    let count = usize::try_from(variable("IDLE_CONNECTIONS", 1000)).unwrap();
    let time = Duration::from_secs(variable("IDLE_SECONDS", 720));
    // Other labs may run meanwhile: CPU time does not depend on them.
    let lab = Lab::new(&["idle"]);
    let services = Services::start(&lab, None);
    let host = lab.host(0);
    println!(
        "{count} connections of each of six kinds, for {} s:\n",
        time.as_secs()
    );
    println!("| after | agent | proxy | both | memory of agent | of proxy | closed |");
    println!("|---|---|---|---|---|---|---|");
    let before = services.usage().map(|(_, memory)| memory);
    println!(
        "| 0 s, without connections | | | | {} KiB | {} KiB | |",
        before[0], before[1]
    );

    let mut connections = Connections::open(host, services.agent.api_address(), count);
    thread::sleep(SETTLED);
    let (start, first) = (Instant::now(), services.usage());
    let (mut from, mut old, mut lost) = (start, first, 0);
    while start.elapsed() < time {
        thread::sleep(LINE.min(time - start.elapsed()));
        let new = services.usage();
        let closed = connections.reopen(host);
        lost += closed.lost;
        let after = format!("{} s", start.elapsed().as_secs());
        line(
            &after,
            from,
            old,
            new,
            &format!("{} HTTP/1.1, {} others", closed.expired, closed.lost),
        );
        (from, old) = (Instant::now(), new);
    }
    let share = line("in all", start, first, services.usage(), "");
    if lost > 0 || share >= SHARE_MAX {
        println!(
            "\nexpected less than {:.0} % and no lost connection",
            SHARE_MAX * 100.0
        );
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Prints the shares of a processor since `from`. Returns their sum.
fn line(
    after: &str,
    from: Instant,
    old: [(Duration, u64); 2],
    new: [(Duration, u64); 2],
    closed: &str,
) -> f64 {
    let elapsed = from.elapsed().as_secs_f64();
    let share = |process: usize| (new[process].0 - old[process].0).as_secs_f64() / elapsed;
    let both = share(0) + share(1);
    println!(
        "| {after} | {:.2} % | {:.2} % | {:.2} % | {} KiB | {} KiB | {closed} |",
        share(0) * 100.0,
        share(1) * 100.0,
        both * 100.0,
        new[0].1,
        new[1].1,
    );
    both
}

struct Connections {
    web: Vec<TcpStream>,
    /// WebSockets, connections in mode tcp, and event streams.
    others: Vec<TcpStream>,
    /// Its subscriptions and UDP sessions end with this sender. They report failures to the receiver.
    _end: mpsc::Sender<()>,
    failures: mpsc::Receiver<String>,
}

struct Closed {
    /// HTTP/1.1 connections, which the proxy closes after the time that it announces.
    expired: usize,
    lost: usize,
}

impl Connections {
    fn open(host: &Host, api: std::net::SocketAddr, count: usize) -> Self {
        let mut others = Vec::new();
        for _ in 0..count {
            let mut websocket = host.connect(at(WEBSOCKET)).unwrap();
            upgrade(&mut websocket);
            let mut tcp = host.connect(at(TCP)).unwrap();
            query(&mut tcp).unwrap();
            let events = host.stalled(api, "/api/v2/events").unwrap();
            others.extend([websocket, tcp, events]);
        }
        let (failed, failures) = mpsc::channel();
        let (end, ended) = mpsc::channel();
        let sessions = host.within(|| sessions(count)).unwrap();
        let failed_datagrams = failed.clone();
        thread::spawn(move || {
            let pause = DATAGRAM_INTERVAL / u32::try_from(sessions.len()).unwrap();
            let mut due = Instant::now();
            for session in sessions.iter().cycle() {
                due += pause;
                if let Err(error) = exchange(session) {
                    let _ = failed_datagrams.send(format!("datagrams: {error}"));
                }
                let left = due.saturating_duration_since(Instant::now());
                if ended.recv_timeout(left) == Err(mpsc::RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        });
        let (ready, subscribed) = mpsc::channel();
        host.within(|| {
            // The new thread stays on this host.
            thread::spawn(move || lasting::runtime().block_on(subscribe(count, &ready, &failed)));
        });
        subscribed.recv().unwrap();
        Self {
            web: (0..count).map(|_| web(host)).collect(),
            others,
            _end: end,
            failures,
        }
    }

    /// Opens the HTTP/1.1 connections again that the proxy has closed.
    fn reopen(&mut self, host: &Host) -> Closed {
        let mut expired = 0;
        for stream in self.web.iter_mut().filter(|stream| !is_open(stream)) {
            *stream = web(host);
            expired += 1;
        }
        let count = self.others.len();
        self.others.retain(is_open);
        let failures: Vec<_> = self.failures.try_iter().collect();
        failures
            .iter()
            .take(3)
            .for_each(|failure| println!("{failure}"));
        Closed {
            expired,
            lost: count - self.others.len() + failures.len(),
        }
    }
}

fn web(host: &Host) -> TcpStream {
    let mut stream = host.connect(at(WEB)).unwrap();
    request(&mut stream).unwrap();
    stream
}

fn sessions(count: usize) -> io::Result<Vec<UdpSocket>> {
    let open = |_| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(at(UDP))?;
        socket.set_read_timeout(Some(PATIENCE))?;
        // A session with a single datagram ends soon.
        exchange(&socket)?;
        exchange(&socket)?;
        Ok(socket)
    };
    (0..count).map(open).collect()
}

fn exchange(socket: &UdpSocket) -> io::Result<()> {
    socket.send(b"hello")?;
    socket.recv(&mut [0; 16]).map(drop)
}

/// Holds streams until the process ends.
async fn subscribe(count: usize, ready: &mpsc::Sender<()>, failed: &mpsc::Sender<String>) {
    let mut streams = tokio::task::JoinSet::new();
    for _ in 0..count {
        let mut subscription = Subscription::open().await.unwrap();
        streams.spawn(async move { subscription.message().await.unwrap_err().to_string() });
    }
    ready.send(()).unwrap();
    while let Some(Ok(error)) = streams.join_next().await {
        let _ = failed.send(format!("port {STREAMS}: {error}"));
    }
}
