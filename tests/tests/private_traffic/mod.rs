//! Private traffic: containers without a published port, and tunnels between hosts at the gossip port.

mod architectures;
mod clients;
mod containers;
mod earlier_build;
mod keys;
mod load;
mod planes;
mod reused_addresses;

use std::{
    io::Read as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
};

use blackbox::{
    AgentBuilder, DockerDaemon, Host, Lab, POLL, Process,
    protocols::{self, HTTP_PORT, Protocol, Session},
};
use serde_json::Value;

use crate::{
    fixtures::{
        agent::{cli, cli_ok, get_json, stop},
        check::*,
        plane::*,
    },
    keys::join_token::join_token,
};

const SERVER: &str = env!("CARGO_BIN_EXE_lab-protocols");
const IMAGE: &str = "lab/protocols:1";
/// Service port of the web service.
const HELLO: u16 = 10_000;
const HTTP_TEXT: &str = "HTTP/1.1";
/// Texts that packets would contain without encryption.
const PLAIN_TEXTS: &[&str] = &[
    HTTP_TEXT,
    "PRI * HTTP/2.0",
    protocols::GREETING,
    Protocol::Database.message(),
    Protocol::Udp.message(),
    Protocol::WebSocket.message(),
    Protocol::Grpc.message(),
];
const NO_TEXT: [&str; 0] = [];

/// Service port at which only this host serves a protocol.
fn service_port(host: usize, protocol: Protocol) -> u16 {
    HELLO + 1 + u16::try_from(host * Protocol::ALL.len()).expect("few hosts") + protocol as u16
}

/// Starts the server of all protocols on a host.
fn serve(lab: &Lab, host: usize) -> Process {
    let name = &lab.host(host).name;
    lab.spawn(host, &format!("server-{name}"), &[SERVER, name])
}

/// Entry of a static file for the web service.
fn hello() -> Value {
    target("hello", "http", HTTP_PORT, HELLO)
}

/// Entries of a static file for all protocols of a host.
fn targets(host: usize) -> Vec<Value> {
    let entry = |protocol: Protocol| {
        let name = format!("{protocol:?}-{host}").to_lowercase();
        let (port, service_port) = (protocol.port(), service_port(host, protocol));
        match protocol {
            Protocol::Database => target(&name, "tcp", port, service_port),
            Protocol::Udp => udp_target(&name, port, service_port),
            _ => target(&name, "http", port, service_port),
        }
    };
    Protocol::ALL.map(entry).into()
}

/// Starts a daemon on each of the first hosts, with [`IMAGE`].
fn start_daemons<const N: usize>(lab: &Lab) -> [DockerDaemon; N] {
    let daemons = std::array::from_fn(|host| DockerDaemon::launch(lab, lab.host(host), &[]));
    let entry = r#"ENTRYPOINT ["/server"]"#;
    for daemon in &daemons {
        daemon.wait();
        daemon.import_files(lab, IMAGE, &[(Path::new(SERVER), "server")], &[entry]);
    }
    daemons
}

/// Starts a container of [`IMAGE`] that responds with `name`. The options are separated by blanks.
fn run(daemon: &DockerDaemon, name: &str, options: &str) {
    let command = format!("run -d --name {name} -l HealthCheck=Tcp {options} {IMAGE} {name}");
    daemon.docker(&command.split_whitespace().collect::<Vec<_>>());
}

fn with_docker<'lab>(agent: AgentBuilder<'lab>, daemon: &DockerDaemon) -> AgentBuilder<'lab> {
    agent
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &daemon.url())
}

/// Label that gives a protocol the service port of this host.
fn label(host: usize, protocol: Protocol) -> String {
    let service_port = service_port(host, protocol);
    format!("-l ServicePort_{}={service_port}", protocol.port())
}

/// Starts a container on the first host whose web server has a published port, and whose database has none.
fn run_with_both_kinds_of_port(daemon: &DockerDaemon) {
    let ports = format!(
        "-p 80 -l ServicePort_80={HELLO} {}",
        label(0, Protocol::Database)
    );
    let options = format!("-l ServiceName=both -l ProxyMode=tcp {ports}");
    run(daemon, "both", &options);
}

/// Runs `sidecar join-token` until all hosts have followed the change.
fn change_key(lab: &Lab, arguments: &str) {
    wait(arguments, || {
        let output = join_token(lab, lab.host(0), arguments);
        ensure(output.code == Some(0), output.notes)
    });
}

/// Checks that exactly these instances of the web service respond to each of the hosts.
fn served_by(hosts: &[Arc<Host>], instances: &[&str]) -> Check {
    let is_served = |host: &Arc<Host>| balances(host, HELLO, instances);
    hosts.iter().try_for_each(is_served)
}

/// Opens a session to the server of another host.
fn open(client: &Host, server: usize, protocol: Protocol) -> Check<Session> {
    Session::open(client, protocol, service_port(server, protocol))
}

fn wait_session(client: &Host, server: usize, protocol: Protocol) -> Session {
    wait("a session is opened", || open(client, server, protocol))
}

/// Opens connections to the database of another host, and only then reads their greetings.
fn connections_open_at_once(client: &Host, server: usize, count: usize) {
    let to = proxied(service_port(server, Protocol::Database));
    let streams = Vec::from_iter((0..count).map(|_| client.connect(to).unwrap()));
    for (number, mut stream) in streams.iter().enumerate() {
        let mut greeting = [0; protocols::GREETING.len()];
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let received = stream.read_exact(&mut greeting);
        received.unwrap_or_else(|error| panic!("connection {number} of {count}: {error}"));
        assert_eq!(greeting, protocols::GREETING.as_bytes());
    }
}

/// A client that keeps a session of each protocol in use, and opens new ones all the time.
struct Sessions {
    is_over: Arc<AtomicBool>,
    rounds: Arc<AtomicUsize>,
    client: Option<JoinHandle<Check>>,
}

impl Sessions {
    fn start(host: &Arc<Host>, server: usize) -> Self {
        let mut kept = Protocol::ALL.map(|protocol| wait_session(host, server, protocol));
        let (is_over, rounds) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let (host, must_end, counter) = (host.clone(), is_over.clone(), rounds.clone());
        let client = thread::spawn(move || {
            for protocol in Protocol::ALL.into_iter().cycle() {
                if must_end.load(Ordering::Relaxed) {
                    break;
                }
                kept.iter_mut().try_for_each(Session::exchange)?;
                open(&host, server, protocol)?.close()?;
                counter.fetch_add(1, Ordering::Relaxed);
                thread::sleep(POLL);
            }
            kept.into_iter().try_for_each(Session::close)
        });
        Self {
            is_over,
            rounds,
            client: Some(client),
        }
    }

    /// Waits until each client has opened another session of each protocol, without any failure so far.
    fn expect_progress(all: &mut [Self], step: &str) {
        let rounds = |sessions: &Self| sessions.rounds.load(Ordering::Relaxed);
        let before: Vec<usize> = all.iter().map(rounds).collect();
        for (sessions, before) in all.iter_mut().zip(before) {
            wait(step, || {
                if let Some(ended) = sessions.client.take_if(|client| client.is_finished()) {
                    panic!("{step}: {:?}", ended.join());
                }
                ensure(rounds(sessions) > before + Protocol::ALL.len(), before)
            });
        }
    }

    fn finish(mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        let outcome = self.client.take().and_then(|client| client.join().ok());
        assert_eq!(outcome, Some(Ok(())));
    }
}

impl Drop for Sessions {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}
