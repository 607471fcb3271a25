//! A scripted legacy peer: the behaviour of Go Sidecar and its fork of memberlist on the wire.
//!
//! It replaces live Go programs in tests of mixed clusters. It joins, pings, acks, relays, suspects, gossips and
//! exchanges states over real sockets. It announces records as Go Sidecar does (changes five times, everything once a
//! minute), writes tombstones for the records of a dead node (ten times), and rejects input that a Go node could not
//! process. The next call to the peer, or its end, panics with the first such input, decoded as far as possible.
//!
//! | module | content |
//! | --- | --- |
//! | `wire` | wire format of the fork: its encoder, and a decoder that is stricter than the fork's |
//! | `membership` | the fork's state machine |
//! | `catalog` | Go Sidecar's records on top of it |
//! | this one | sockets, threads, and the API for tests |
//! | `receiver`, `executor` | clients of Go Sidecar's API and webhooks |
//!
//! It shares no code with the members under test, and none of their improvements. It does not model the fork's crashes
//! and stalls: input that would provoke them is an error.

mod catalog;
mod executor;
mod membership;
mod receiver;
mod stamp;
mod structure;
mod wire;

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use self::{
    membership::{Dial, Membership, State},
    wire::{Message, Problem, StreamMessage},
};
use crate::{
    Host,
    agent::{GOSSIP_PORT, Instance, Status},
};

pub use self::{
    catalog::{LegacyPort, LegacyRecord},
    executor::{Judgement, LegacyExecutor},
    receiver::LegacyReceiver,
};

/// Stream timeout of the fork.
const STREAM: Duration = Duration::from_secs(10);
/// Time until all members have noticed a new program under an old name. That takes a few rounds of gossip; the machine
/// may be busy.
const MISTAKEN: Duration = Duration::from_secs(10);
/// Granularity of the peer's clock.
const BEAT: Duration = Duration::from_millis(20);

/// Intervals of the program that a script may shorten to save time.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Time without an announcement after which all records are announced again.
    pub refresh: Duration,
    /// Time for which dead members still receive gossip. Then they are removed from the table.
    pub gossip_to_the_dead: Duration,
    /// Interval of push/pull exchanges.
    pub push_pull: Duration,
}

impl Timing {
    /// Go Sidecar's defaults.
    pub const GO: Self = Self {
        refresh: Duration::from_secs(60),
        gossip_to_the_dead: Duration::from_secs(30),
        push_pull: Duration::from_secs(20),
    };
    /// Shorter intervals where tests would only wait.
    pub const FAST: Self = Self {
        refresh: Duration::from_secs(4),
        push_pull: Duration::from_secs(3),
        ..Self::GO
    };
}

/// State that the threads of a running peer share.
struct Shared {
    host: Arc<Host>,
    cluster: String,
    membership: Mutex<Membership>,
    failure: OnceLock<String>,
    stop: AtomicBool,
    paused: AtomicBool,
}

impl Shared {
    fn membership(&self) -> MutexGuard<'_, Membership> {
        self.membership
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks while the peer is paused. Returns `false` after its end.
    fn runs(&self) -> bool {
        while self.paused.load(Ordering::SeqCst) && !self.stop.load(Ordering::SeqCst) {
            thread::sleep(BEAT);
        }
        !self.stop.load(Ordering::SeqCst)
    }

    /// Keeps the first input that a Go node could not process.
    fn note(&self, outcome: Result<(), String>) {
        if let Err(problem) = outcome {
            self.failure.get_or_init(|| problem);
        }
    }

    /// Panics with that input, if there was any.
    fn check(&self) {
        if let Some(problem) = self.failure.get() {
            panic!(
                "Go Sidecar on {} could not process {problem}",
                self.host.name
            );
        }
    }
}

/// A legacy peer. Between [`LegacyPeer::kill`] and [`LegacyPeer::restart`] its sockets are closed.
#[derive(Debug)]
pub struct LegacyPeer {
    host: Arc<Host>,
    cluster: String,
    timing: Timing,
    running: Option<Running>,
    /// Instances on its host. They survive a restart of the program.
    offered: BTreeMap<String, LegacyRecord>,
    /// IDs of the instances from the static file. They change with each start of the program.
    listed: Vec<String>,
    starts: u32,
}

struct Running {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl std::fmt::Debug for Running {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Running").finish_non_exhaustive()
    }
}

impl LegacyPeer {
    /// Starts a peer that has not joined a cluster yet.
    ///
    /// # Panics
    /// When its sockets cannot be opened.
    pub fn start(host: Arc<Host>, cluster: &str, timing: Timing) -> Self {
        let mut peer = Self {
            host,
            cluster: cluster.to_owned(),
            timing,
            running: None,
            offered: BTreeMap::new(),
            listed: Vec::new(),
            starts: 0,
        };
        peer.restart();
        peer
    }

    /// Restarts the program without its former state, but with the same instances.
    ///
    /// # Panics
    /// When its sockets cannot be opened.
    pub fn restart(&mut self) {
        self.launch(None);
    }

    /// Restarts the program in place of an agent that used its name meanwhile.
    ///
    /// # Panics
    /// As [`LegacyPeer::restart`].
    pub fn replace_agent(&mut self) {
        self.launch(Some(Instant::now() + MISTAKEN));
    }

    fn launch(&mut self, mistaken_until: Option<Instant>) {
        self.kill();
        self.starts += 1;
        for id in std::mem::take(&mut self.listed) {
            if let Some(record) = self.offered.remove(&id) {
                let id = self.new_static_id();
                self.offered
                    .insert(id.clone(), LegacyRecord { id, ..record });
            }
        }
        let (address, now) = ((self.host.ip, GOSSIP_PORT), Instant::now());
        let mut membership =
            Membership::new(&self.host.name, address, &self.cluster, self.timing, now);
        membership.mistaken_until = mistaken_until;
        for record in self.offered.values() {
            membership.catalog.offer(record.clone());
        }
        let udp = self.host.bind_udp(address.into());
        let tcp = self.host.listen(address.into());
        let shared = Arc::new(Shared {
            host: Arc::clone(&self.host),
            cluster: self.cluster.clone(),
            membership: Mutex::new(membership),
            failure: OnceLock::new(),
            stop: AtomicBool::new(false),
            paused: AtomicBool::new(false),
        });
        let (for_udp, for_tcp) = (Arc::clone(&shared), Arc::clone(&shared));
        let threads = vec![
            thread::spawn(move || serve_datagrams(&for_udp, &udp)),
            thread::spawn(move || serve_streams(&for_tcp, &tcp)),
        ];
        self.running = Some(Running { shared, threads });
    }

    /// Ends the program without a leave message, as Go Sidecar always ends.
    ///
    /// # Panics
    /// When it received input that a Go node could not process.
    pub fn kill(&mut self) {
        let Some(running) = self.running.take() else {
            return;
        };
        running.shared.stop.store(true, Ordering::SeqCst);
        for thread in running.threads {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        }
        running.shared.check();
    }

    /// Pauses or resumes the program, as SIGSTOP and SIGCONT do. Its sockets still queue input. After a pause all its
    /// timers are late, and the queued input follows.
    pub fn set_paused(&self, is_paused: bool) {
        self.shared().paused.store(is_paused, Ordering::SeqCst);
    }

    fn shared(&self) -> &Arc<Shared> {
        let running = self.running.as_ref();
        let shared = &running.expect("the peer is running").shared;
        shared.check();
        shared
    }

    /// Exchanges states with a seed, as the program does at its start.
    ///
    /// # Errors
    /// When there is no complete response.
    ///
    /// # Panics
    /// As every method: after any input that a Go node could not process.
    pub fn join(&self, seed: SocketAddr) -> Result<(), String> {
        let joined = exchange(self.shared(), seed, true).map_err(|error| error.to_string());
        self.shared();
        joined
    }

    /// Adds an instance of this host, or changes its health.
    pub fn offer(&mut self, id: &str, service: &str, status: Status) {
        self.offer_with(id, service, status, |_| {});
    }

    /// The same with a record that differs from one of Docker discovery.
    pub fn offer_with(
        &mut self,
        id: &str,
        service: &str,
        status: Status,
        change: impl FnOnce(&mut LegacyRecord),
    ) {
        let mut record = record(&self.host.name, self.host.ip, id, service, status);
        change(&mut record);
        self.offered.insert(id.to_owned(), record.clone());
        self.shared().membership().catalog.offer(record);
    }

    /// Adds a healthy instance with this port on its host, and this service port.
    pub fn offer_routed(&mut self, id: &str, service: &str, port: u16, service_port: u16) {
        self.offer_with(id, service, Status::Alive, |record| {
            for published in record.ports.iter_mut().flatten() {
                (published.port, published.service_port) = (port.into(), service_port.into());
            }
        });
    }

    /// Adds an instance from the static file.
    pub fn offer_static(&mut self, service: &str, status: Status) {
        let id = self.new_static_id();
        self.offer(&id, service, status);
    }

    /// The original uses 12 random hexadecimal digits.
    fn new_static_id(&mut self) -> String {
        let id = format!("{:06x}{:06x}", self.starts, self.listed.len());
        self.listed.push(id.clone());
        id
    }

    /// Removes an instance of this host.
    pub fn withdraw(&mut self, id: &str) {
        self.offered.remove(id);
        self.shared().membership().catalog.withdraw(id);
    }

    /// All members in its table, including dead ones.
    pub fn members(&self) -> Vec<String> {
        self.shared().membership().members().into_keys().collect()
    }

    /// Members that it has considered dead since its start, in order. A member that returned and died again is listed
    /// twice.
    pub fn deaths(&self) -> Vec<String> {
        self.shared().membership().deaths.clone()
    }

    /// Checks that its members are exactly these, including suspects.
    ///
    /// # Errors
    /// With the members that it has.
    pub fn expect_members(&self, names: &[&str]) -> Result<(), String> {
        let mut members = self.shared().membership().members();
        members.retain(|_, state| *state != State::Dead);
        let listed: Vec<&str> = members.keys().map(String::as_str).collect();
        let mut expected = names.to_vec();
        expected.sort_unstable();
        if listed == expected {
            return Ok(());
        }
        Err(format!(
            "{} lists {listed:?}, not {expected:?}",
            self.host.name
        ))
    }

    /// Its record of an instance.
    pub fn record(&self, host: &str, id: &str) -> Option<LegacyRecord> {
        let membership = self.shared().membership();
        let mut records = membership.catalog.records();
        records
            .find(|record| record.hostname == host && record.id == id)
            .cloned()
    }

    /// The addresses to which its proxy sends the clients of a service port.
    pub fn proxied(&self, service_port: u16) -> Vec<String> {
        let membership = self.shared().membership();
        let records = membership.catalog.proxied.iter();
        let ports = records.flat_map(|record| record.ports.iter().flatten());
        let ports = ports.filter(|port| port.service_port == i64::from(service_port));
        ports.map(|port| port.ip.clone()).collect()
    }

    /// The instances it lists of a service, sorted by host.
    pub fn instances(&self, service: &str) -> Vec<Instance> {
        let membership = self.shared().membership();
        let records = membership.catalog.records();
        let mut instances: Vec<Instance> = records
            .filter(|record| record.name == service)
            .map(|record| Instance {
                host: record.hostname.clone(),
                status: Status::of(Some(record.status)),
                id: record.id.clone(),
            })
            .collect();
        instances.sort();
        instances
    }

    /// Checks that the instances of a service are exactly these.
    ///
    /// # Errors
    /// With the instances that it lists.
    pub fn expect_instances(
        &self,
        service: &str,
        expected: &[(&str, Status)],
    ) -> Result<(), String> {
        let listed = self.instances(service);
        let mut listed: Vec<_> = listed
            .iter()
            .map(|instance| (&*instance.host, instance.status))
            .collect();
        let mut expected = expected.to_vec();
        listed.sort();
        expected.sort();
        if listed == expected {
            return Ok(());
        }
        Err(format!(
            "{} lists {listed:?} of {service}, not {expected:?}",
            self.host.name
        ))
    }
}

impl Drop for LegacyPeer {
    fn drop(&mut self) {
        if thread::panicking() {
            // The threads close the sockets. The test fails already, so do not report more.
            if let Some(running) = &self.running {
                running.shared.stop.store(true, Ordering::SeqCst);
            }
            return;
        }
        self.kill();
    }
}

/// A record as Docker discovery of Go Sidecar creates it.
fn record(host: &str, ip: Ipv4Addr, id: &str, service: &str, status: Status) -> LegacyRecord {
    let now = stamp::format(catalog::nanos_now());
    LegacyRecord {
        id: id.to_owned(),
        name: service.to_owned(),
        image: format!("lab/{service}:1.0.0"),
        created: now.clone(),
        hostname: host.to_owned(),
        ports: Some(vec![LegacyPort {
            kind: "tcp".to_owned(),
            port: 32_768,
            service_port: 0,
            ip: ip.to_string(),
        }]),
        updated: now,
        proxy_mode: "http".to_owned(),
        status: status as i64,
    }
}

fn serve_datagrams(shared: &Arc<Shared>, socket: &UdpSocket) {
    let beat = socket.set_read_timeout(Some(BEAT));
    beat.expect("a socket has a timeout");
    let mut buffer = vec![0; 65_536];
    while shared.runs() {
        let received = socket.recv_from(&mut buffer);
        let now = Instant::now();
        let mut membership = shared.membership();
        // An error is a timeout, or an ICMP error for an earlier datagram.
        if let Ok((length, from)) = received {
            shared.note(membership.datagram(from, &buffer[..length], now));
        }
        membership.tick(now);
        let out = std::mem::take(&mut membership.out);
        let dials = std::mem::take(&mut membership.dials);
        drop(membership);
        for (to, datagram) in out {
            // The protocol tolerates lost datagrams.
            let _ = socket.send_to(&datagram, to);
        }
        for dial in dials {
            let shared = Arc::clone(shared);
            thread::spawn(move || connect(&shared, dial));
        }
    }
}

fn connect(shared: &Shared, dial: Dial) {
    // An unreachable peer is no failure of the test.
    match dial {
        Dial::Exchange(to) => drop(exchange(shared, to, false)),
        Dial::Ping { to, message } => {
            if let Ok(StreamMessage::Probe(Message::Ack { seq_no })) = send(shared, to, &message) {
                shared.membership().acked(seq_no);
            }
        }
    }
}

fn exchange(shared: &Shared, to: SocketAddr, join: bool) -> io::Result<()> {
    let ours = shared.membership().exchange(join);
    let ours = wire::stream(&StreamMessage::Exchange(ours), &shared.cluster);
    match send(shared, to, &ours)? {
        StreamMessage::Exchange(theirs) => {
            let merged = shared.membership().merge(theirs, Instant::now());
            shared.note(merged.map_err(|problem| format!("state of {to}: {problem}")));
            Ok(())
        }
        other => {
            shared.note(Err(format!("{other:?} of {to} in response to a state")));
            Err(ErrorKind::InvalidData.into())
        }
    }
}

/// Sends one request on a new connection and returns the response.
fn send(shared: &Shared, to: SocketAddr, request: &[u8]) -> io::Result<StreamMessage> {
    let mut stream = shared
        .host
        .within(|| TcpStream::connect_timeout(&to, STREAM))?;
    stream.write_all(request)?;
    read(shared, &mut stream)
}

fn read(shared: &Shared, stream: &mut TcpStream) -> io::Result<StreamMessage> {
    stream.set_read_timeout(Some(STREAM))?;
    let mut bytes = Vec::new();
    let mut buffer = [0; 16_384];
    loop {
        let length = stream.read(&mut buffer)?;
        if length == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        bytes.extend(&buffer[..length]);
        match wire::read_stream(&bytes, &shared.cluster) {
            Ok(message) => return Ok(message),
            Err(Problem::Short) => {}
            Err(problem) => {
                let peer = stream.peer_addr()?;
                shared.note(Err(format!("stream of {peer}: {problem}: {bytes:02x?}")));
                return Err(ErrorKind::InvalidData.into());
            }
        }
    }
}

fn serve_streams(shared: &Arc<Shared>, listener: &TcpListener) {
    let nonblocking = listener.set_nonblocking(true);
    nonblocking.expect("a listener need not block");
    while shared.runs() {
        match listener.accept() {
            Ok((stream, _)) => {
                let shared = Arc::clone(shared);
                // A peer that disconnects early is no failure of the test.
                thread::spawn(move || drop(serve_stream(&shared, stream)));
            }
            Err(_) => thread::sleep(BEAT),
        }
    }
}

fn serve_stream(shared: &Shared, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    let request = read(shared, &mut stream)?;
    let description = format!("{request:?}");
    let response = shared.membership().stream(request, Instant::now());
    match response {
        Ok(Some(response)) => {
            stream.write_all(&wire::stream(&response, &shared.cluster))?;
            // Wait until the client closes the connection.
            let mut rest = [0; 1];
            stream.read(&mut rest).map(drop)
        }
        Ok(None) => Ok(()),
        Err(problem) => {
            shared.note(Err(format!("{problem}: {description}")));
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests;
