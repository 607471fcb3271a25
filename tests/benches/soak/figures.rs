//! The clients, and the table.

use std::{
    io,
    net::TcpStream,
    process::ExitCode,
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use blackbox::Lab;

use crate::lasting::{
    self, PATIENCE, Services, Subscription, TCP, WEB, at, is_open, query, request, variable,
};

const BROWSERS: u32 = 60;
/// Connections of a browser to one server.
const KEPT: usize = 6;
/// Requests for one page.
const BURST: usize = 40;
/// Shortest and longest silence of a browser, as parts of the whole time: 1 and 5 min of 30.
const SILENCE: (u32, u32) = (30, 6);
const SUBSCRIPTIONS: usize = 60;
const MESSAGE_INTERVAL: Duration = Duration::from_secs(5);
const DATABASE_CONNECTIONS: usize = 60;
const QUERY_INTERVAL: Duration = Duration::from_millis(250);
const LINES: u32 = 10;
/// Failures that are printed.
const FAILURES_MAX: usize = 10;

/// What all clients have done.
#[derive(Default)]
struct Tally {
    requests: AtomicU32,
    /// Connections that were closed between two requests, and opened again.
    reopened: AtomicU32,
    failures: Mutex<Vec<String>>,
}

impl Tally {
    /// Counts a request, a message or a query.
    fn count(&self, client: &str, outcome: Result<(), impl ToString>) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if let Err(error) = outcome {
            let mut failures = self.failures.lock().unwrap();
            failures.push(format!("{client}: {}", error.to_string()));
        }
    }
}

pub(crate) fn run() -> ExitCode {
    let time = Duration::from_secs(variable("SOAK_SECONDS", 1800));
    // Other labs may run meanwhile: CPU time does not depend on them.
    let lab = Lab::new(&["soak"]);
    let services = Services::start(&lab, Some(MESSAGE_INTERVAL));
    let tally = Tally::default();
    lab.host(0).within(|| {
        // All threads that are started here are on this host.
        thread::scope(|scope| {
            let mut ends = Vec::new();
            let mut ended = || {
                let (end, ended) = mpsc::channel::<()>();
                ends.push(end);
                ended
            };
            for number in 0..BROWSERS {
                let (tally, ended) = (&tally, ended());
                scope.spawn(move || browse(number, time, tally, &ended));
            }
            let (tally, pool_ended, streams_ended) = (&tally, ended(), ended());
            scope.spawn(move || use_pool(tally, &pool_ended));
            scope.spawn(move || lasting::runtime().block_on(subscribe(tally, &streams_ended)));
            print_table(&services, tally, time);
        });
    });
    let failures = tally.failures.into_inner().unwrap();
    for failure in failures.iter().take(FAILURES_MAX) {
        println!("{failure}");
    }
    println!(
        "\n{} requests, {} failed; {} closed connections reopened",
        tally.requests.into_inner(),
        failures.len(),
        tally.reopened.into_inner()
    );
    match failures.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

fn print_table(services: &Services, tally: &Tally, time: Duration) {
    println!(
        "| after | requests | failed | agent | proxy | proxy, per request | memory of agent | of proxy |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    let start = Instant::now();
    let (mut from, mut old, mut counted) = (start, services.usage(), 0);
    for number in 1..=LINES {
        thread::sleep((time * number / LINES).saturating_sub(start.elapsed()));
        let (new, requests) = (services.usage(), tally.requests.load(Ordering::Relaxed));
        let spent = [0, 1].map(|process: usize| (new[process].0 - old[process].0).as_secs_f64());
        let elapsed = from.elapsed().as_secs_f64();
        println!(
            "| {} s | {} | {} | {:.2} % | {:.2} % | {:.0} µs | {} KiB | {} KiB |",
            start.elapsed().as_secs(),
            requests - counted,
            tally.failures.lock().unwrap().len(),
            spent[0] / elapsed * 100.0,
            spent[1] / elapsed * 100.0,
            spent[1] / f64::from((requests - counted).max(1)) * 1e6,
            new[0].1,
            new[1].1,
        );
        (from, old, counted) = (Instant::now(), new, requests);
    }
}

/// Whether the bench has ended within this time.
fn is_over(ended: &mpsc::Receiver<()>, pause: Duration) -> bool {
    ended.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected)
}

fn connect(service_port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(at(service_port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

/// Loads pages with silences between them. The numbers of the browsers spread them over time.
fn browse(number: u32, time: Duration, tally: &Tally, ended: &mpsc::Receiver<()>) {
    let (shortest, longest) = (time / SILENCE.0, time / SILENCE.1);
    let mut kept: [Option<TcpStream>; KEPT] = Default::default();
    let mut pause = shortest * number / BROWSERS;
    for page in 1.. {
        if is_over(ended, pause) {
            return;
        }
        for place in (0..KEPT).cycle().take(BURST) {
            let stream = &mut kept[place];
            if stream.take_if(|stream| !is_open(stream)).is_some() {
                tally.reopened.fetch_add(1, Ordering::Relaxed);
            }
            let answered = match stream.take() {
                Some(stream) => Ok(stream),
                None => connect(WEB),
            };
            let answered = answered.and_then(|mut stream| {
                request(&mut stream)?;
                Ok(stream)
            });
            tally.count("browser", answered.map(|answered| *stream = Some(answered)));
        }
        // Any sequence without a common period would do.
        let part = (number * 37 + page * 61) % 100;
        pause = shortest + (longest - shortest) * part / 100;
    }
}

/// Uses the connections of a pool in turn. They have to stay open.
fn use_pool(tally: &Tally, ended: &mpsc::Receiver<()>) {
    let pool: io::Result<Vec<_>> = (0..DATABASE_CONNECTIONS).map(|_| connect(TCP)).collect();
    let mut pool = pool.unwrap();
    for place in (0..DATABASE_CONNECTIONS).cycle() {
        tally.count("database", query(&mut pool[place]));
        if is_over(ended, QUERY_INTERVAL) {
            return;
        }
    }
}

/// Receives the messages of all subscriptions. A client opens one again after an error.
async fn subscribe(tally: &Tally, ended: &mpsc::Receiver<()>) {
    let mut subscriptions = Vec::new();
    for _ in 0..SUBSCRIPTIONS {
        subscriptions.push(Subscription::open().await.unwrap());
    }
    while !is_over(ended, Duration::ZERO) {
        for subscription in &mut subscriptions {
            let message = tokio::time::timeout(PATIENCE, subscription.message()).await;
            let message = message.unwrap_or_else(|error| Err(error.into()));
            let is_broken = message.is_err();
            tally.count("subscription", message);
            if is_broken {
                *subscription = Subscription::open().await.unwrap();
            }
        }
    }
}
