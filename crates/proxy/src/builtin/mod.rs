//! The built-in data plane: this process listens on every ServicePort and relays the bytes. It needs no other
//! software.
//!
//! It follows the newest [`Routes`] and skips those in between. A new route gets a listener, a removed one loses it
//! (clients are refused), and a changed one only gets other endpoints for its next connections. None of this affects
//! an established connection: it ends when its client or its endpoint closes it, or when the drain at shutdown times
//! out.
//!
//! In tcp mode connections are balanced, retried on the next endpoint, and counted. There is no idle timeout, because
//! a database connection may be silent for hours; keep-alive probes detect the dead ones.
//! When an endpoint has left the routes, its host may be gone: [`crate::acknowledgements`] show that within seconds.
//!
//! Datagrams of UDP ports are relayed by `datagrams`, one session per client.
//!
//! In http and ws mode the same applies to requests ([`http`]). An endpoint that leaves the route gets no more
//! requests, on any connection, and completes those in flight. A route without endpoints is answered with 503. A port
//! that loses its route answers 503 for a minute before it is closed: most often a service is being restarted.
//!
//! An endpoint on another host may be behind a [`tunnel`], and other hosts reach the instances of this one through it.
//!
//! Ports, modes and owners are decided by the crate [`routes`]. [`ports`] opens and closes the sockets.

mod balance;
mod call;
mod capacity;
mod connection;
mod copy;
mod datagrams;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod http;
mod latch;
mod link;
mod listener;
mod local_ports;
mod meters;
mod opening;
mod ports;
mod request_metrics;
mod session_budget;
mod source_ports;
#[cfg(target_os = "linux")]
mod splice;
#[cfg(test)]
mod tests;
mod tunnel;
#[cfg(not(target_os = "linux"))]
mod unsupported;
mod upstream;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use catalog::Protocol;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    capacity::Capacity,
    http::AccessLog,
    latch::Latch,
    listener::Port,
    local_ports::LocalPorts,
    ports::Ports,
    session_budget::{Seat, SessionBudget},
    tunnel::Tunnels,
};
pub use self::{
    meters::Meters,
    tunnel::{Acceptor, derive_key},
};
pub use crate::plane::status::builtin::{
    BUCKET_BOUNDS_MICROS, EndpointStatus, Intake, ListenError, ListenState, PlaneStatus,
    PortStatus, RequestStatus, TunnelStatus,
};
use crate::{
    admission::{Admission, NamedClient},
    is_listener, lock,
    plane::{Counters, NextCheck, Plane, Report, Schedule},
};
use host::descriptors;
use host::{backoff::Backoff, repeated_failure::RepeatedFailure};
use routes::{PortKey, Routes, View};

/// Share of the file descriptors for a data plane in the agent's own process.
const SHARE_IN_AGENT: usize = 4;
/// Pause after an operation failed for lack of a file descriptor.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(50);
/// Pauses before the first and the last early retry to open a port. After those, each check retries.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Time after a hand-over in which no idle client is closed. A busy one is asked to reconnect by then, with a response.
const LAST_REQUEST_TIME: Duration = Duration::from_millis(500);

/// Start options of the data plane.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Options {
    /// Limits and timeouts.
    pub limits: Limits,
    /// Access log file, with one line of JSON per request; none by default.
    pub access_log: Option<PathBuf>,
    /// Gossip port of the agent. It distinguishes proxies in one network namespace.
    #[serde(default)]
    pub gossip_port: u16,
    /// Address to which gossip is bound, unless it is all addresses.
    #[serde(default)]
    pub gossip_ip: Option<IpAddr>,
    /// Clients of private routes besides this host and its containers.
    #[serde(default)]
    pub private_clients: Vec<NamedClient>,
}

/// Limits and timeouts of the data plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Connect timeout of an endpoint while another is left to try; 800 ms. Linux retransmits a lost SYN after 1 s: a
    /// longer timeout gains nothing before that.
    pub connect_timeout: Duration,
    /// Connect timeout of the last endpoint; 4 s, so that two lost packets (Linux retransmits the SYN after 1 s and
    /// after 3 s) cost time and not the connection.
    pub connect_timeout_last: Duration,
    /// Time after which no further endpoint is tried for a connection; 10 s.
    pub connect_deadline: Duration,
    /// Drain timeout of connections at shutdown; 5 s.
    pub drain_deadline: Duration,
    /// Maximum number of concurrent connections, over all ServicePorts; 65,536, or fewer if the process's file
    /// descriptors do not suffice: see [`capacity`]. One more per ServicePort is accepted and waits for its turn;
    /// the rest wait in the listener's backlog.
    pub connections_max: usize,
    /// Response timeout, from the last byte of the request to the beginning of the response; 60 s, zero for none. The
    /// response itself may take any time, and so may the beginning of a gRPC stream.
    pub response_timeout: Duration,
    /// Time for which an endpoint's host may acknowledge nothing of a request that cannot be repeated; 8 s. Most
    /// interruptions of a network are over by then. A request that can be repeated fails earlier: see
    /// `connection::watch_host`.
    pub unheard_max: Duration,
    /// Time limit for a client to send the head of a request; 60 s.
    pub client_timeout: Duration,
    /// Idle timeout of a client's connection; 610 s. The timeout announced to clients is ten seconds shorter, so that
    /// no request meets the end of its connection.
    pub idle_timeout: Duration,
    /// Interval at which counts are published, in addition to every change of a listener; 1 s.
    pub status_interval: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_millis(800),
            connect_timeout_last: Duration::from_secs(4),
            connect_deadline: Duration::from_secs(10),
            drain_deadline: Duration::from_secs(5),
            connections_max: 65_536,
            response_timeout: Duration::from_secs(60),
            unheard_max: Duration::from_secs(8),
            client_timeout: Duration::from_secs(60),
            idle_timeout: Duration::from_secs(610),
            status_interval: Duration::from_secs(1),
        }
    }
}

impl Limits {
    /// Idle timeout of a client's connection while other clients wait; 30.5 s.
    fn idle_timeout_crowded(&self) -> Duration {
        self.idle_timeout / 20
    }
}

/// Open sockets by ServicePort.
#[derive(Debug, Default)]
pub struct Listeners {
    /// Listening TCP sockets.
    pub tcp: BTreeMap<u16, std::net::TcpListener>,
    /// UDP sockets.
    pub udp: BTreeMap<u16, std::net::UdpSocket>,
    /// UDP sockets with another number, to which datagrams are redirected.
    pub redirected_udp: BTreeMap<u16, std::net::UdpSocket>,
}

/// Hand-over of listening sockets from one plane to the next, so that the ports are never closed in between.
#[derive(Debug)]
pub struct ListenerHandover {
    /// Sockets that listen on the bind address already. Those without a route in the first routes are closed then.
    pub inherited: Listeners,
    /// Receives the sockets at the end, unless this host leaves. The plane then ends with its last connection, however
    /// long that takes.
    pub successor_tx: oneshot::Sender<Listeners>,
    /// Cancelled when the successor has opened its own sockets for the ports that are steered or redirected.
    pub relieved: CancellationToken,
    /// Cancelled when the last routes of this plane are out of date. Clients that wait for their next request are then
    /// closed, so that the successor gets it.
    pub outdated: CancellationToken,
    /// Limits the wait for connections to the drain timeout.
    pub stop: CancellationToken,
}

/// Common state of all listeners and connections.
#[derive(Debug)]
struct Shared {
    limits: Limits,
    admission: Admission,
    capacity: Capacity,
    local_ports: LocalPorts,
    sessions: Arc<SessionBudget>,
    connections: TaskTracker,
    tunnels: Arc<Tunnels>,
    meters: Meters,
    /// Ends established connections.
    cut_off: Latch,
    /// Asks clients in http and ws mode to reconnect: another plane serves the ports.
    retiring: Latch,
    /// Like `retiring`, and also closes connections that wait for their next request.
    closing: Latch,
    access_log: Option<AccessLog>,
    /// Address of this host in the cluster.
    host: Mutex<Option<IpAddr>>,
    /// Notifies of a change of the status that cannot wait for the next check.
    news: Notify,
    accept_failures: AtomicU64,
    /// Failures to accept, for the log: they affect every connection or none.
    accept_failure: Mutex<RepeatedFailure>,
    /// Clients that had to wait, for the log.
    crowding: Mutex<RepeatedFailure>,
    /// Number of ports at which a client waits for the end of another connection.
    crowded_ports: AtomicU64,
    /// Asks for the descriptors of idle connections.
    shortage: Notify,
}

impl Shared {
    fn new(options: &Options, descriptors: usize) -> Self {
        let limits = options.limits;
        let open = |path: &PathBuf| {
            AccessLog::open(path)
                .inspect_err(|error| {
                    tracing::warn!(path = %path.display(), %error, remedy = "set a writable SIDECAR_PROXY_ACCESS_LOG", "cannot open the access log");
                })
                .ok()
        };
        Self {
            limits,
            admission: Admission::new(&options.private_clients),
            retiring: Latch::default(),
            closing: Latch::default(),
            access_log: options.access_log.as_ref().and_then(open),
            capacity: Capacity::new(descriptors, limits.connections_max),
            local_ports: LocalPorts::new(),
            sessions: Arc::new(SessionBudget::new()),
            connections: TaskTracker::new(),
            tunnels: Arc::new(Tunnels::new(options, descriptors)),
            meters: Meters::default(),
            cut_off: Latch::default(),
            host: Mutex::default(),
            news: Notify::new(),
            accept_failures: AtomicU64::new(0),
            accept_failure: Mutex::default(),
            crowding: Mutex::default(),
            crowded_ports: AtomicU64::new(0),
            shortage: Notify::new(),
        }
    }

    /// Client address to report to an endpoint of `port`. A program on this host connects from the bind address,
    /// which every host has, so the cluster address is reported instead.
    fn client_address(&self, client: IpAddr, port: &Port) -> IpAddr {
        if client == port.address.ip() || client.is_loopback() {
            lock(&self.host).unwrap_or(client)
        } else {
            client
        }
    }

    /// Returns whether a client's connection ends with the current response: because another plane serves the port,
    /// or because other clients wait for their turn.
    fn ends_connections(&self, port: &Port) -> bool {
        self.retiring.is_cancelled() || port.is_closed() || self.is_crowded()
    }

    /// Returns whether clients wait for the end of other connections.
    fn is_crowded(&self) -> bool {
        self.crowded_ports.load(Relaxed) > 0
    }

    /// Admits a UDP session for the service port or instance at `address`: see [`SessionBudget::admit`].
    fn admit_session(&self, address: SocketAddr) -> Option<Seat> {
        let now = Instant::now();
        let ports = self.local_ports.range(now);
        self.sessions.admit(address, &self.capacity, &ports, now)
    }

    /// Waits a moment for a free file descriptor, and has idle connections to endpoints closed.
    async fn wait_for_descriptor(&self) {
        self.shortage.notify_one();
        tokio::time::sleep(SHORTAGE_PAUSE).await;
    }

    /// Logs the end of repeated problems.
    fn log_recovery(&self, now: Instant) {
        if let Some(failures) = lock(&self.accept_failure).ends(now) {
            tracing::info!(failures, "connections are accepted again");
        }
        if let Some(waits) = lock(&self.crowding).ends(now) {
            tracing::info!(waits, "the proxy has free connections again");
        }
    }
}

/// The built-in proxy in this process. At its end all listeners close at once, and connections have the drain timeout
/// to finish.
#[derive(Debug)]
pub struct BuiltinPlane {
    shared: Arc<Shared>,
    /// Routes in force.
    routes: Arc<Routes>,
    ports: Ports,
    retries: Backoff,
    handover: Option<ListenerHandover>,
    status_tx: watch::Sender<Arc<PlaneStatus>>,
}

impl Plane for BuiltinPlane {
    const NAME: &'static str = "proxy";

    async fn apply(&mut self, view: &Arc<View>) -> NextCheck {
        let before = std::mem::replace(&mut self.routes, view.routes.clone());
        *lock(&self.shared.host) = view.routes.host;
        self.shared.tunnels.follow(&view.routes.tunnels);
        let changed = self.ports.follow(&before, &view.routes).await;
        self.shared.capacity.fit(self.ports.descriptors());
        self.publish_some(&changed);
        self.next_retry()
    }

    async fn check(&mut self) -> NextCheck {
        let now = Instant::now();
        self.ports.check(now).await;
        for entry in self.ports.entries().values() {
            entry.port.pool.sweep(now);
        }
        self.shared.capacity.fit(self.ports.descriptors());
        if self.shared.capacity.is_scarce() {
            self.shared
                .sessions
                .evict_idle(datagrams::IDLE_TIMEOUT_CROWDED, now);
        }
        self.shared.tunnels.tidy(now);
        self.shared.log_recovery(now);
        self.publish();
        self.next_retry()
    }

    async fn end(mut self, leaving: bool) {
        match self.handover.take() {
            Some(handover) if !leaving => self.hand_over(handover).await,
            _ => self.stop().await,
        }
    }

    fn report(&self) -> Report {
        self.status_tx.borrow().report()
    }

    fn counters(&self) -> Option<Arc<dyn Counters>> {
        Some(Arc::new(self.meters()))
    }

    async fn event(&mut self) -> NextCheck {
        tokio::select! {
            () = self.shared.news.notified() => self.publish(),
            () = self.shared.shortage.notified() => self.close_idle(),
            () = self.ports.firewall_changed() => return Some(tokio::time::Instant::now()),
        }
        None
    }

    fn schedule(&self) -> Schedule {
        Schedule {
            interval: self.shared.limits.status_interval,
            ..Schedule::default()
        }
    }
}

impl BuiltinPlane {
    /// Creates a plane for the address `bind`. With a `handover` it has a process of its own, and all file descriptors
    /// of that. Otherwise it takes a part of them.
    pub fn new(options: &Options, bind: IpAddr, mut handover: Option<ListenerHandover>) -> Self {
        let share = handover.as_ref().map_or(SHARE_IN_AGENT, |_| 1);
        let shared = Arc::new(Shared::new(options, descriptors::limit() / share));
        let inherited = handover
            .as_mut()
            .map(|handover| std::mem::take(&mut handover.inherited));
        Self {
            ports: Ports::new(
                bind,
                options.gossip_port,
                shared.clone(),
                inherited.unwrap_or_default(),
            ),
            retries: Backoff::new(RETRY_MIN, RETRY_MAX),
            shared,
            routes: Arc::default(),
            handover,
            status_tx: watch::Sender::default(),
        }
    }

    /// Returns a receiver of each change of the status, also while the plane ends.
    pub fn status(&self) -> watch::Receiver<Arc<PlaneStatus>> {
        self.status_tx.subscribe()
    }

    /// Returns the entry for tunnels of other hosts.
    pub fn acceptor(&self) -> Acceptor {
        Acceptor(self.shared.clone())
    }

    /// Returns the counters of calls.
    pub fn meters(&self) -> Meters {
        self.shared.meters.clone()
    }

    /// Returns the time for another attempt to open ports, if one has failed.
    fn next_retry(&mut self) -> NextCheck {
        if !self.ports.has_failure() {
            self.retries.reset();
            return None;
        }
        Some(
            self.retries
                .pending()
                .unwrap_or_else(|| self.retries.delay()),
        )
    }

    /// Closes idle connections to endpoints.
    fn close_idle(&self) {
        for entry in self.ports.entries().values() {
            entry.port.pool.close_idle();
        }
        self.shared.tunnels.close_idle();
    }

    /// Publishes the status of all ports.
    fn publish(&self) {
        let published = self.status_tx.borrow().clone();
        let entries = self.ports.entries();
        let news = entries.iter().filter(|((protocol, number), entry)| {
            let published = published.of_protocol(*protocol).get(number);
            entry.has_changed(published.map(Arc::as_ref))
        });
        let gone = [Protocol::Tcp, Protocol::Udp]
            .into_iter()
            .flat_map(|protocol| {
                let ports = published.of_protocol(protocol).keys();
                ports.map(move |number| (protocol, *number))
            });
        let gone = gone.filter(|number| !entries.contains_key(number));
        let numbers: Vec<PortKey> = news.map(|(number, _)| *number).chain(gone).collect();
        self.publish_some(&numbers);
    }

    /// Publishes the status of these ports, and that of the plane.
    fn publish_some(&self, numbers: &[PortKey]) {
        let now = Instant::now();
        let published = self.status_tx.borrow().clone();
        let (mut ports, mut udp) = (published.ports.clone(), published.udp.clone());
        for key in numbers {
            let (protocol, number) = key;
            let statuses = match protocol {
                Protocol::Tcp => &mut ports,
                Protocol::Udp => &mut udp,
            };
            let entry = self.ports.entries().get(key);
            match entry.and_then(|entry| entry.status(now)) {
                Some(status) => drop(statuses.insert(*number, Arc::new(status))),
                None => drop(statuses.remove(number)),
            }
        }
        let new = PlaneStatus {
            process: Some(std::process::id()),
            ports,
            udp,
            routes: self.routes.number,
            connections_open: self.shared.capacity.in_use(),
            connections_max: self.shared.capacity.max(),
            udp_sessions_evicted: self.shared.sessions.evicted_total(),
            tunnels: self.shared.tunnels.status(),
            accept_failures: self.shared.accept_failures.load(Relaxed),
            access_lines_dropped: self
                .shared
                .access_log
                .as_ref()
                .map_or(0, AccessLog::dropped),
            panics: host::process_stats::PANICS.load(Relaxed),
        };
        if new != *published {
            self.status_tx.send_replace(Arc::new(new));
        }
    }

    async fn hand_over(mut self, handover: ListenerHandover) {
        let listeners = self.ports.hand_over().await;
        // If the successor is gone, clients are refused until another process listens.
        let _ = handover.successor_tx.send(listeners);
        let relieved = handover.relieved.cancelled();
        handover.stop.run_until_cancelled(relieved).await;
        self.ports.release_redirects().await;
        self.ports.close_all().await;
        self.shared.tunnels.retire_targets();
        self.publish();
        // Only now does a client that reconnects reach the successor.
        self.shared.retiring.cancel();
        self.shared.connections.close();
        let mut outdated = std::pin::pin!(async {
            tokio::time::sleep(LAST_REQUEST_TIME).await;
            handover.outdated.cancelled().await;
        });
        let mut checks = tokio::time::interval(self.shared.limits.status_interval);
        loop {
            tokio::select! {
                () = self.shared.connections.wait() => break,
                () = handover.stop.cancelled() => break,
                () = &mut outdated, if !self.shared.closing.is_cancelled() => {
                    self.shared.closing.cancel();
                }
                _ = checks.tick() => self.ports.close_unused(),
            }
        }
        self.stop().await;
    }

    async fn stop(mut self) {
        self.ports.close_all().await;
        self.publish();
        let shared = &self.shared;
        shared.retiring.cancel();
        shared.closing.cancel();
        shared.connections.close();
        let drained =
            tokio::time::timeout(shared.limits.drain_deadline, shared.connections.wait()).await;
        if drained.is_err() {
            tracing::info!(
                connections = shared.connections.len(),
                "closing proxy connections that are still open after the drain time"
            );
            shared.cut_off.cancel();
            shared.connections.wait().await;
        }
        self.ports.remove_tables().await;
        self.publish();
    }
}
