//! Lost packets, outages of 1 s and paused servers, which plain TCP survives. The same traffic runs with and without sidecar.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Mutex,
    thread::{self, sleep},
    time::Duration,
};

use blackbox::{
    Agent, Host, Lab, Process, WAIT_TIMEOUT,
    protocols::{HTTP_PORT, Protocol, Session},
};

use crate::{
    fixtures::{check::*, plane::*},
    keys::join_token::{join_token, private},
};

const HOSTS: [&str; 4] = ["first", "second", "client", "private"];
const SERVERS: [usize; 2] = [0, 1];
const CLIENT: usize = 2;
const PRIVATE_CLIENT: usize = 3;
const PROTOCOLS: [Protocol; 3] = [Protocol::Database, Protocol::WebSocket, Protocol::Grpc];
/// Distance from the port of a server to its service port.
const SERVICE_PORT_OFFSET: u16 = 10_000;

const LOSS_LASTS: Duration = Duration::from_secs(10);
const OUTAGE_LASTS: Duration = Duration::from_secs(1);
const PAUSE_LASTS: Duration = Duration::from_secs(2);
/// Time before and after an outage or pause. Two in a row would be one longer one.
const CALM_LASTS: Duration = Duration::from_secs(3);
/// Time that a server takes for a report.
const REPORT_MS: u64 = 4_000;
/// Interval at which clients begin calls, and at which a session sends its messages.
const INTERVAL: Duration = Duration::from_millis(250);
const MESSAGES_PER_SESSION: usize = 4;

#[derive(Debug, Clone, Copy)]
enum Glitch {
    Loss,
    Outage,
    Pause,
}

impl Glitch {
    fn cause(self, lab: &Lab, servers: &[Process]) {
        match self {
            Self::Loss => {
                let losses = SERVERS.map(|host| lab.drop_few_packets(host));
                sleep(LOSS_LASTS);
                assert!(losses.iter().all(|loss| loss.dropped() > 0));
            }
            Self::Outage => {
                for host in SERVERS {
                    sleep(CALM_LASTS);
                    lab.interrupt(host, OUTAGE_LASTS);
                }
            }
            Self::Pause => {
                let pids = servers
                    .iter()
                    .map(|server| server.pid().try_into().unwrap());
                sleep(CALM_LASTS);
                let _paused = Vec::from_iter(pids.map(Frozen::new));
                sleep(PAUSE_LASTS);
            }
        }
    }
}

/// The way from a client to the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    WithoutSidecar,
    Proxy,
    Tunnel,
}

impl Path {
    const ALL: [Self; 3] = [Self::WithoutSidecar, Self::Proxy, Self::Tunnel];

    /// The client's host, and the address that it calls in this turn for a port of the servers.
    fn ends(self, lab: &Lab, port: u16, turn: usize) -> (&Host, SocketAddr) {
        let server = lab.host(SERVERS[turn % SERVERS.len()]);
        match self {
            Self::WithoutSidecar => (lab.host(CLIENT), (server.ip, port).into()),
            Self::Proxy => (lab.host(CLIENT), proxied(SERVICE_PORT_OFFSET + port)),
            Self::Tunnel => (
                lab.host(PRIVATE_CLIENT),
                proxied(SERVICE_PORT_OFFSET + port),
            ),
        }
    }

    fn open(self, lab: &Lab, protocol: Protocol, turn: usize) -> Check<Session> {
        let (host, to) = self.ends(lab, protocol.port(), turn);
        Session::open_at(host, protocol, to)
    }

    fn converse(self, lab: &Lab, protocol: Protocol, turn: usize) -> Check {
        let mut session = self.open(lab, protocol, turn)?;
        for _ in 0..MESSAGES_PER_SESSION {
            sleep(INTERVAL);
            session.exchange()?;
        }
        session.close()
    }

    fn get_report(self, lab: &Lab, glitch: Glitch, turn: usize) -> Check {
        let (host, to) = self.ends(lab, HTTP_PORT, turn);
        let page = format!("/report/{REPORT_MS}/{}", self.report_title(glitch));
        let response = host
            .get_with_timeout(to, &page, WAIT_TIMEOUT)
            .map_err(describe)?;
        ensure(response.status == 200, (response.status, response.body))
    }

    fn report_title(self, glitch: Glitch) -> String {
        format!("{glitch:?}-{self:?}")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    FailedReport,
    RepeatedReport,
    FailedSession(Protocol),
    BrokenIdleSession(Protocol),
}

/// The errors of each kind of damage on each path.
#[derive(Debug, Default)]
struct Tally(Mutex<BTreeMap<(Damage, Path), Vec<String>>>);

impl Tally {
    fn add(&self, damage: Damage, path: Path, outcome: Check) {
        let mut errors = self.0.lock().unwrap();
        errors
            .entry((damage, path))
            .or_default()
            .extend(outcome.err());
    }

    /// Describes each damage that a path has more often than that without sidecar.
    fn worse_with_sidecar(self, glitch: Glitch) -> Vec<String> {
        let all = self.0.into_inner().unwrap();
        let worse = all.iter().filter_map(|(&(damage, path), errors)| {
            let plain = all.get(&(damage, Path::WithoutSidecar)).map_or(0, Vec::len);
            let count = errors.len();
            (count > plain).then(|| {
                format!(
                    "{glitch:?}, {path:?}: {count} times {damage:?} instead of {plain}: {}",
                    errors[0]
                )
            })
        });
        worse.collect()
    }
}

fn start_agents(lab: &Lab) -> Vec<Agent> {
    let service = |name: &str, mode, port| target(name, mode, port, SERVICE_PORT_OFFSET + port);
    let services = [
        service("reports", "http", HTTP_PORT),
        service("db", "tcp", Protocol::Database.port()),
        service("chat", "ws", Protocol::WebSocket.port()),
        service("api", "http", Protocol::Grpc.port()),
    ];
    let token = join_token(lab, lab.host(0), "").token();
    let agent = |host| private(lab, host, &token);
    let mut agents = Vec::from(SERVERS.map(|host| agent(host).services(&services).start()));
    agents.push(agent(CLIENT).start());
    agents.push(agent(PRIVATE_CLIENT).env("SIDECAR_PRIVATE", "true").start());
    agents
}

/// Begins calls of all kinds on all paths for as long as `act` runs, and waits for their ends. Returns the number of turns.
fn call_during(lab: &Lab, glitch: Glitch, tally: &Tally, act: impl FnOnce()) -> usize {
    let mut turns = 0;
    thread::scope(|scope| {
        let begin_calls = || {
            let turn = turns;
            turns += 1;
            for path in Path::ALL {
                scope.spawn(move || {
                    tally.add(
                        Damage::FailedReport,
                        path,
                        path.get_report(lab, glitch, turn),
                    );
                });
                for protocol in PROTOCOLS {
                    scope.spawn(move || {
                        let outcome = path.converse(lab, protocol, turn);
                        tally.add(Damage::FailedSession(protocol), path, outcome);
                    });
                }
            }
        };
        while_probing(INTERVAL, begin_calls, act);
    });
    turns
}

/// This holds directly and through tunnels, and no request is repeated.
#[test]
fn traffic_fares_no_worse_than_without_sidecar() {
    let lab = Lab::new(&HOSTS);
    let program = env!("CARGO_BIN_EXE_lab-protocols");
    let servers = SERVERS.map(|host| lab.spawn(host, HOSTS[host], &[program, HOSTS[host]]));
    let ports = PROTOCOLS
        .map(|protocol| protocol.port().to_string())
        .join(", ");
    let _only_tunnels = lab.drop_packets(
        PRIVATE_CLIENT,
        &format!("tcp dport {{ {HTTP_PORT}, {ports} }}"),
    );
    let _agents = start_agents(&lab);
    for host in [CLIENT, PRIVATE_CLIENT] {
        wait("both servers are routed", || {
            balances(
                lab.host(host),
                SERVICE_PORT_OFFSET + HTTP_PORT,
                &HOSTS[..SERVERS.len()],
            )
        });
    }

    let mut findings = Vec::new();
    for glitch in [Glitch::Loss, Glitch::Outage, Glitch::Pause] {
        let mut idle = Vec::new();
        for path in Path::ALL {
            for protocol in PROTOCOLS {
                for turn in 0..SERVERS.len() {
                    let session = wait("a session opens", || path.open(&lab, protocol, turn));
                    idle.push((path, protocol, session));
                }
            }
        }
        let tally = Tally::default();
        let reports = call_during(&lab, glitch, &tally, || glitch.cause(&lab, &servers));
        for (path, protocol, mut session) in idle {
            tally.add(
                Damage::BrokenIdleSession(protocol),
                path,
                session.exchange(),
            );
        }
        for path in Path::ALL {
            let title = path.report_title(glitch);
            let computed: usize = servers
                .iter()
                .map(|server| server.count_log_lines(&title))
                .sum();
            for _ in reports..computed {
                let error = format!("{reports} reports were computed {computed} times");
                tally.add(Damage::RepeatedReport, path, Err(error));
            }
        }
        findings.extend(tally.worse_with_sidecar(glitch));
    }
    assert!(findings.is_empty(), "{findings:#?}");
}
