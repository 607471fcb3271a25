//! Latency and side effects of changes to a real HAProxy in runtime mode: 36,000 changes with 1,000
//! idle and 200 active connections. Run with `cargo bench -p control --bench haproxy_churn`. It takes
//! some minutes and requires an installed `haproxy`. A number after `--` sets the number of changes.
//!
//! Each change is made as soon as the previous one is visible in HAProxy. One of twenty replaces a service by a new
//! one, on a port never used before while such ports last. The others replace an endpoint of a service. Halfway, the
//! endpoint of half of the open connections is removed as well: these connections must continue.
#![cfg(target_os = "linux")]
#![allow(clippy::print_stdout, clippy::unwrap_used, missing_docs)]

#[path = "../../proxy/benches/common/mod.rs"]
mod common;

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::ProxyMode;
use control::haproxy::{HaproxyConfig, HaproxyMode, HaproxyPlane, HaproxyPools, State};
use proxy::plane::Planes;
use routes::{Endpoint, Route, Routes, View};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixStream},
    sync::watch,
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use self::common::{endpoint, print_quantiles, resident_kib, route};

const BIND: Ipv4Addr = Ipv4Addr::new(127, 77, 1, 1);
const PORT_FIRST: u16 = 21_000;
const PORT_LAST: u16 = 23_999;
/// Numbers of open connections.
const IDLE: usize = 1_000;
const ACTIVE: usize = 200;
/// Number of services at any time.
const SERVICES: u16 = 200;
/// Services of the open connections. They are never removed.
const CONNECTED_SERVICES: u16 = 20;
/// One in this many changes replaces a service.
const CHANGES_PER_SERVICE: usize = 20;
/// Timeout for a change.
const PATIENCE: Duration = Duration::from_secs(10);

/// Runs the scenario in a temporary directory on `127.77.1.1`.
#[tokio::main]
async fn main() {
    let changes = std::env::args().find_map(|word| word.parse().ok());
    let changes: usize = changes.unwrap_or(36_000);
    let dir = tempfile::tempdir().unwrap();
    let echo = echo().await;
    let mut services = Services::new(echo);
    let (views_tx, views_rx) = watch::channel(Arc::new(View::empty("bench", "bench")));
    let publish = |routes| {
        views_tx.send_modify(|view| {
            let view = Arc::make_mut(view);
            (view.routes, view.is_routing) = (routes, true);
        });
    };
    let planes = Planes::new(views_rx, CancellationToken::new());
    let plane = HaproxyPlane::new(config(dir.path()), IpAddr::from(BIND), Vec::new(), &planes);
    let plane = tokio::spawn(planes.drive(plane));
    let status = || planes.reports.haproxy().unwrap();
    publish(services.routes());
    let begun = Instant::now();
    while status().state != State::Applied {
        assert!(begun.elapsed() < PATIENCE, "{:?}", status());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let mut admin = Admin::open(dir.path()).await;
    let worker = admin.worker().await;
    let clients = Clients::open().await;
    let mut latencies = Vec::with_capacity(changes);
    let mut settled = 0;
    let start = Instant::now();
    for change in 0..changes {
        if change == changes / 20 {
            settled = resident_kib(worker);
        }
        if change == changes / 2 {
            services.replace_endpoints_of_clients();
        }
        let (routed, expected) = services.change(change);
        let sent = Instant::now();
        publish(routed);
        admin.wait_for(&expected).await;
        latencies.push(sent.elapsed());
    }
    println!("{changes} changes in {:.1?}", start.elapsed());
    print_quantiles("from the change to HAProxy holding it", &mut latencies);
    let last = resident_kib(worker);
    let growth = (last as f64 / settled as f64 - 1.0) * 100.0;
    println!(
        "memory of the worker: {settled} kB after a twentieth, {last} kB at the end ({growth:+.1} %)"
    );
    let (broken, status) = (clients.broken().await, status());
    let is_another = u64::from(admin.worker().await != worker);
    let (reloads, repairs) = (
        status.reloads - 1 + status.revivals + is_another,
        status.repairs,
    );
    // Besides master and worker.
    let extra = processes(dir.path()) - 2;
    println!(
        "reloads {reloads}, extra processes {extra}, broken connections {broken}, repairs {repairs}"
    );
    // An open session keeps HAProxy from exiting.
    drop(admin);
    planes.leaving.cancel();
    planes.shutdown.cancel();
    plane.await.unwrap();
    let end = Instant::now();
    while processes(dir.path()) > 0 {
        assert!(end.elapsed() < PATIENCE, "HAProxy has not ended");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn config(dir: &Path) -> HaproxyConfig {
    HaproxyConfig {
        mode: HaproxyMode::Runtime,
        template_file: None,
        config_file: dir.join("unused.cfg"),
        pid_file: dir.join("unused.pid"),
        reload_command: None,
        verify_command: None,
        user: String::new(),
        group: String::new(),
        use_hostnames: false,
        binary: "haproxy".to_owned(),
        hold_down: Duration::ZERO,
        dir: dir.to_owned(),
        ports: vec![PORT_FIRST..=PORT_LAST],
        pools: HaproxyPools {
            http: 256,
            tcp: 256,
        },
    }
}

/// Services of the cluster, by port.
struct Services {
    by_port: BTreeMap<u16, Arc<Route>>,
    /// Ports of services that may be removed, oldest first.
    passing: std::collections::VecDeque<u16>,
    next_port: u16,
}

impl Services {
    fn new(echo: SocketAddr) -> Self {
        let mut services = Self {
            by_port: BTreeMap::new(),
            passing: (PORT_FIRST + CONNECTED_SERVICES..PORT_FIRST + SERVICES).collect(),
            next_port: PORT_FIRST + SERVICES,
        };
        for port in PORT_FIRST..PORT_FIRST + SERVICES {
            let has_clients = port < PORT_FIRST + CONNECTED_SERVICES;
            let address = if has_clients { echo } else { nowhere(0) };
            services.add(port, has_clients, endpoint("steady", address));
        }
        services
    }

    fn add(&mut self, port: u16, is_tcp: bool, endpoint: Endpoint) {
        let mode = match is_tcp || port.is_multiple_of(4) {
            true => ProxyMode::Tcp,
            false => ProxyMode::Http,
        };
        self.by_port.insert(port, route(port, mode, vec![endpoint]));
    }

    /// Returns the next routes, and the text that `show servers state` and `show map` contain once
    /// these apply.
    fn change(&mut self, number: usize) -> (Arc<Routes>, [String; 2]) {
        let address = nowhere(number + 1);
        let ip = address.ip();
        let port = if number.is_multiple_of(CHANGES_PER_SERVICE) {
            let old = self.passing.pop_front().unwrap();
            self.by_port.remove(&old);
            let port = self.next_port;
            self.next_port = if port == PORT_LAST {
                PORT_FIRST + SERVICES
            } else {
                port + 1
            };
            self.passing.push_back(port);
            self.add(port, false, endpoint("steady", address));
            port
        } else {
            let index = number * 7919 % self.by_port.len();
            let (port, route) = self.by_port.iter_mut().nth(index).unwrap();
            let route = Arc::make_mut(route);
            route.endpoints.truncate(1);
            route.endpoints.push(endpoint("passing", address));
            *port
        };
        // Operational state 2 is running; administrative state 0 has no restriction.
        let expected = [format!(" {ip} 2 0 "), format!(" {port} ")];
        (self.routes(), expected)
    }

    fn replace_endpoints_of_clients(&mut self) {
        for port in PORT_FIRST..PORT_FIRST + CONNECTED_SERVICES / 2 {
            if let Some(route) = self.by_port.get_mut(&port) {
                Arc::make_mut(route).endpoints = vec![endpoint("heir", nowhere(0))];
            }
        }
    }

    fn routes(&self) -> Arc<Routes> {
        Arc::new(Routes {
            by_port: self.by_port.clone().into_iter().collect(),
            ..Routes::default()
        })
    }
}

/// A separate address for each number, without a listener.
fn nowhere(number: usize) -> SocketAddr {
    let [.., high, low] = number.to_be_bytes();
    SocketAddr::from(([127, 80, high, low], 9))
}

async fn echo() -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                // The task ends with its connection.
                let _ = tokio::io::copy(&mut from, &mut to).await;
            });
        }
    });
    address
}

/// Open connections through HAProxy.
struct Clients {
    idle: Vec<TcpStream>,
    active: JoinSet<bool>,
    stop: CancellationToken,
}

impl Clients {
    async fn open() -> Self {
        let mut clients = Self {
            idle: Vec::new(),
            active: JoinSet::new(),
            stop: CancellationToken::new(),
        };
        for number in 0..IDLE + ACTIVE {
            let port = PORT_FIRST + (number % usize::from(CONNECTED_SERVICES)) as u16;
            let mut stream = TcpStream::connect((BIND, port)).await.unwrap();
            assert!(ping(&mut stream).await, "a new connection is carried");
            if number < IDLE {
                clients.idle.push(stream);
                continue;
            }
            let stop = clients.stop.clone();
            clients.active.spawn(async move {
                while !stop.is_cancelled() {
                    if !ping(&mut stream).await {
                        return false;
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                true
            });
        }
        clients
    }

    async fn broken(mut self) -> usize {
        self.stop.cancel();
        let mut are_whole = self.active.join_all().await;
        for stream in &mut self.idle {
            are_whole.push(ping(stream).await);
        }
        are_whole.iter().filter(|is_whole| !**is_whole).count()
    }
}

async fn ping(stream: &mut TcpStream) -> bool {
    let mut echo = [0; 8];
    let exchange = async {
        stream.write_all(b"held on.").await?;
        stream.read_exact(&mut echo).await
    };
    matches!(tokio::time::timeout(PATIENCE, exchange).await, Ok(Ok(_)))
}

/// Admin socket of HAProxy, queried independently of the plane under test.
struct Admin(UnixStream);

impl Admin {
    async fn open(dir: &Path) -> Self {
        let stream = UnixStream::connect(dir.join("admin.sock")).await.unwrap();
        let mut admin = Self(stream);
        admin.send("prompt").await;
        admin
    }

    async fn send(&mut self, command: &str) -> String {
        let line = format!("{command}\n");
        self.0.write_all(line.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"\n> ") {
            let count = self.0.read_buf(&mut response).await.unwrap();
            assert!(count > 0, "HAProxy hung up");
        }
        String::from_utf8(response).unwrap()
    }

    async fn worker(&mut self) -> u32 {
        let info = self.send("show info").await;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid: "));
        pid.unwrap().parse().unwrap()
    }

    async fn wait_for(&mut self, [server, port]: &[String; 2]) {
        let start = Instant::now();
        loop {
            let has_server = self.send("show servers state").await.contains(server);
            if has_server && self.send("show map current/ports.map").await.contains(port) {
                return;
            }
            assert!(
                start.elapsed() < PATIENCE,
                "{server} at {port} has not come"
            );
        }
    }
}

/// Number of processes with this directory in their command line.
fn processes(dir: &Path) -> usize {
    let all = fs::read_dir("/proc").unwrap().flatten();
    let commands = all.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    let dir = dir.as_os_str().as_encoded_bytes();
    let has_dir = |command: &Vec<u8>| command.split(|byte| *byte == 0).any(|word| word == dir);
    commands.filter(has_dir).count()
}
