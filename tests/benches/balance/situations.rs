//! The situations, their load, and the figures.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    io::{BufRead as _, BufReader, Write as _},
    net::SocketAddr,
    ops::Range,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use blackbox::{FailureMode, Host, Lab, PROXY_IP, WAIT_TIMEOUT, eventually};

use crate::{peers, table::Table};

const BACKEND: &str = env!("CARGO_BIN_EXE_lab-backend");
/// Hosts of the lab.
pub(crate) const CLIENT: usize = 0;
pub(crate) const SERVER: usize = 1;

/// A tick is one request to each service.
const TICKS_PER_SECOND: u32 = 30;
const FAULT: u32 = 5 * TICKS_PER_SECOND;
const RECOVERY: u32 = 25 * TICKS_PER_SECOND;
const AFTERWARDS: u32 = 35 * TICKS_PER_SECOND;
const END: u32 = 45 * TICKS_PER_SECOND;
/// The requests that count. [`FailureMode::Slow`] takes ten times as long.
const ORDINARY: &str = "/after/100";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    OfOne(FailureMode),
    OfAll(FailureMode),
    LongRequest,
    /// Requests that fail on every instance, also before and after the fault's time.
    Bug,
}

/// Title, number of instances, and fault.
#[rustfmt::skip]
const SITUATIONS: [(&str, u16, Fault); 10] = [
    ("all are healthy", 3, Fault::None),
    ("one of two answers 500 at once", 2, Fault::OfOne(FailureMode::Fails)),
    ("one of three answers 503 at once", 3, Fault::OfOne(FailureMode::Unavailable)),
    ("one of three fails half of its requests", 3, Fault::OfOne(FailureMode::FailsHalf)),
    ("one of three is ten times slower", 3, Fault::OfOne(FailureMode::Slow)),
    ("one of three hangs", 3, Fault::OfOne(FailureMode::Hangs)),
    ("one request takes 10 s", 3, Fault::LongRequest),
    ("one of two closes at once, mode `tcp`", 2, Fault::OfOne(FailureMode::Closes)),
    ("a fifth of the requests hit a bug", 3, Fault::Bug),
    ("all answer 500", 3, Fault::OfAll(FailureMode::Fails)),
];

/// The service of a situation. Each instance answers with its address.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) mode: &'static str,
    pub(crate) port: u16,
    pub(crate) instances: Vec<SocketAddr>,
    title: &'static str,
    fault: Fault,
}

pub(crate) fn services(lab: &Lab) -> Vec<Service> {
    let service = |(number, (title, instances, fault)): (u16, _)| {
        let address = |instance| (lab.host(SERVER).ip, 8_000 + 10 * number + instance).into();
        let is_tcp = fault == Fault::OfOne(FailureMode::Closes);
        Service {
            name: format!("s{number}"),
            mode: if is_tcp { "tcp" } else { "http" },
            port: 9_000 + number,
            instances: (0..instances).map(address).collect(),
            title,
            fault,
        }
    };
    (0..).zip(SITUATIONS).map(service).collect()
}

impl Service {
    fn sick_instances(&self) -> Option<(&[SocketAddr], FailureMode)> {
        match self.fault {
            Fault::OfOne(failure_mode) => Some((&self.instances[..1], failure_mode)),
            Fault::OfAll(failure_mode) => Some((&self.instances, failure_mode)),
            Fault::None | Fault::LongRequest | Fault::Bug => None,
        }
    }

    /// Sends the request of a tick, and returns its result if it is an ordinary one.
    fn call(&self, client: &Host, tick: u32) -> Option<Call> {
        // Random, but the same for all proxies.
        let is_unlucky = BuildHasherDefault::<DefaultHasher>::new().hash_one(tick) < u64::MAX / 5;
        let (path, timeout) = match self.fault {
            Fault::LongRequest if tick == FAULT => ("/after/10000", WAIT_TIMEOUT),
            Fault::Bug if is_unlucky => ("/fail", REQUEST_TIMEOUT),
            _ => (ORDINARY, REQUEST_TIMEOUT),
        };
        let sent = Instant::now();
        let instance = self.ask(client, path, timeout);
        (path == ORDINARY).then(|| Call {
            tick,
            instance,
            took: sent.elapsed(),
        })
    }

    /// Returns the instance that has answered. Like most clients, and unlike [`Host::get`], it sends no `Connection: close`.
    fn ask(&self, client: &Host, path: &str, timeout: Duration) -> Option<SocketAddr> {
        let mut stream = client.connect((PROXY_IP, self.port).into()).ok()?;
        stream.set_read_timeout(Some(timeout)).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: lab\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        lines
            .next()
            .filter(|line| line.starts_with("HTTP/1.1 200"))?;
        lines.find(String::is_empty)?;
        lines.next()?.parse().ok()
    }

    /// The figures in the order of [`TITLES`].
    fn figures(&self, calls: &[Call]) -> [f64; 3] {
        let between = |ticks: Range<u32>| {
            Vec::from_iter(calls.iter().filter(|call| ticks.contains(&call.tick)))
        };
        let (during, after) = (between(FAULT..RECOVERY), between(AFTERWARDS..END));
        let count = |calls: &[&Call], instance| {
            let same = calls.iter().filter(|call| call.instance == instance);
            same.count()
        };
        let took: Duration = during.iter().map(|call| call.took).sum();
        let counts = self.instances.iter().map(|at| count(&after, Some(*at)));
        let least = counts.min().unwrap();
        [
            100.0 * count(&during, None) as f64 / during.len() as f64,
            1_000.0 * took.as_secs_f64() / during.len() as f64,
            100.0 * (least * self.instances.len()) as f64 / after.len() as f64,
        ]
    }
}

#[derive(Debug)]
struct Call {
    tick: u32,
    /// The instance that has answered; `None` for a failure.
    instance: Option<SocketAddr>,
    took: Duration,
}

const TITLES: [&str; 3] = [
    "During the fault: failed requests, in per cent",
    "During the fault: mean time of a request, in ms",
    "10 to 20 s after the fault: requests of the least used instance, in per cent of an even share",
];

pub(crate) fn run() {
    let rounds = std::env::var("BALANCE_ROUNDS").map_or(1, |number| number.parse().unwrap());
    let proxies = peers::installed();
    let mut tables = TITLES.map(|_| Table::new(proxies.iter().map(|(name, _)| *name)));
    for round in 1..=rounds {
        for (column, (name, start)) in proxies.iter().enumerate() {
            println!("round {round} of {rounds}: {name}");
            let mut worst_share = f64::MAX;
            for (title, figures @ [.., share]) in measure(*start) {
                for (table, figure) in tables.iter_mut().zip(figures) {
                    table.add(title, column, figure);
                }
                worst_share = worst_share.min(share);
            }
            let [.., shares] = &mut tables;
            shares.add("the worst of all situations", column, worst_share);
        }
    }
    for (table, title) in tables.iter().zip(TITLES) {
        table.print(title);
    }
}

/// Takes a proxy through all situations at once, in a lab of its own.
fn measure(start: peers::Start) -> Vec<(&'static str, [f64; 3])> {
    let lab = Lab::new(&["client", "server"]);
    let (client, services) = (lab.host(CLIENT), services(&lab));
    let await_response = |at: SocketAddr| {
        eventually(&format!("{at} responds"), WAIT_TIMEOUT, || {
            match client.get(at, "/health") {
                Ok(response) if response.status == 200 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    let instances = services.iter().flat_map(|service| &service.instances);
    let _servers = Vec::from_iter(instances.map(|at| {
        let address = at.to_string();
        let server = lab.spawn(SERVER, "backends", &[BACKEND, &address, &address]);
        await_response(*at);
        server
    }));
    let _proxy = start(&lab);
    for service in &services {
        await_response((PROXY_IP, service.port).into());
    }
    let begun = Instant::now();
    thread::scope(|scope| {
        let loads = Vec::from_iter(services.iter().map(|service| {
            scope.spawn(move || {
                (
                    service.title,
                    service.figures(&load(client, service, begun)),
                )
            })
        }));
        loads.into_iter().map(|load| load.join().unwrap()).collect()
    })
}

/// Sends requests at a fixed rate, however many are open, and begins and ends the fault.
fn load(client: &Host, service: &Service, begun: Instant) -> Vec<Call> {
    let (finished, calls) = mpsc::channel();
    thread::scope(|scope| {
        for tick in 0..END {
            let due = begun + Duration::from_secs(tick.into()) / TICKS_PER_SECOND;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if let (FAULT | RECOVERY, Some((instances, failure_mode))) =
                (tick, service.sick_instances())
            {
                for at in instances {
                    let failure_mode = (tick == FAULT).then_some(failure_mode);
                    client.set_failure_mode(*at, failure_mode).unwrap();
                }
            }
            let finished = &finished;
            scope.spawn(move || finished.send(service.call(client, tick)).unwrap());
        }
    });
    calls.try_iter().flatten().collect()
}
