//! Private traffic: containers without a published port, and tunnels between hosts at the gossip port.

mod containers;
mod earlier_build;
mod keys;
mod planes;

use std::{
    io::Read as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Engine, Exit, Host, Lab, POLL, PROXY_IP, Process, eventually,
    haproxy_target,
    protocols::{self, HTTP_PORT, Protocol, Session},
    sidecar,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::join_token::join_token;

const SERVER: &str = env!("CARGO_BIN_EXE_lab-protocols");
const IMAGE: &str = "lab/protocols:1";
/// ServicePort of the web service.
const HELLO: u16 = 10_000;
/// Timeout for routes to follow a change. The machine may be busy.
const SETTLED: Duration = Duration::from_secs(40);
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

/// ServicePort at which only this host serves a protocol.
fn service_port(host: usize, protocol: Protocol) -> u16 {
    HELLO + 1 + u16::try_from(host * Protocol::ALL.len()).expect("few hosts") + protocol as u16
}

/// Starts the server of all protocols on a host.
fn serve(lab: &Lab, host: usize) -> Process {
    let name = &lab.host(host).name;
    lab.program(host, &format!("server-{name}"), &[SERVER, name])
}

/// Entry of a static file for the web service.
fn hello() -> Value {
    haproxy_target("hello", "http", HTTP_PORT, HELLO)
}

/// Entries of a static file for all protocols of a host.
fn targets(host: usize) -> Vec<Value> {
    let target = |protocol: Protocol| {
        let mode = if protocol == Protocol::Database {
            "tcp"
        } else {
            "http"
        };
        let name = format!("{protocol:?}-{host}").to_lowercase();
        let mut target = haproxy_target(&name, mode, protocol.port(), service_port(host, protocol));
        if protocol == Protocol::Udp {
            target["Service"]["Ports"][0]["Type"] = "udp".into();
        }
        target
    };
    Protocol::ALL.map(target).into()
}

/// Starts an engine on each of the first hosts, with [`IMAGE`].
fn engines<const N: usize>(lab: &Lab) -> [Engine; N] {
    let engines = std::array::from_fn(|host| Engine::launch(lab, lab.host(host), &[]));
    let entry = r#"ENTRYPOINT ["/server"]"#;
    for engine in &engines {
        engine.wait();
        engine.import_files(lab, IMAGE, &[(Path::new(SERVER), "server")], &[entry]);
    }
    engines
}

/// Starts a container of [`IMAGE`] that responds with `name`. The options are separated by blanks.
fn run(engine: &Engine, name: &str, options: &str) {
    let command = format!("run -d --name {name} -l HealthCheck=Tcp {options} {IMAGE} {name}");
    engine.docker(&command.split_whitespace().collect::<Vec<_>>());
}

fn with_docker<'lab>(agent: AgentBuilder<'lab>, engine: &Engine) -> AgentBuilder<'lab> {
    agent
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &engine.url())
}

/// Starts a container on the first host whose web server has a published port, and whose database has none.
fn run_with_both_kinds_of_port(engine: &Engine) {
    let (port, private) = (
        Protocol::Database.port(),
        service_port(0, Protocol::Database),
    );
    let options = format!(
        "-l ServiceName=both -l ProxyMode=tcp -p 80 -l ServicePort_80={HELLO} -l ServicePort_{port}={private}"
    );
    run(engine, "both", &options);
}

/// Runs a command of the program on a host, and returns its output with any exit code.
fn command(host: &Host, words: &str) -> (Option<i32>, String) {
    let program = sidecar().display().to_string();
    let command: Vec<&str> = [program.as_str()]
        .into_iter()
        .chain(words.split(' '))
        .collect();
    let output = host.run(&command);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), text)
}

fn succeeds(host: &Host, words: &str) -> String {
    let (code, text) = command(host, words);
    assert_eq!(code, Some(0), "{words}: {text}");
    text
}

/// Runs `sidecar join-token` until all hosts have followed the change.
fn change_key(lab: &Lab, words: &str) {
    eventually(words, SETTLED, || {
        let said = join_token(lab, lab.host(0), words);
        (said.code == Some(0)).then_some(()).ok_or(said.notes)
    });
}

/// Checks that exactly these instances of the web service respond to each of the hosts.
fn served_by(hosts: &[Arc<Host>], instances: &[&str]) -> Result<(), String> {
    hosts.iter().try_for_each(|host| {
        let answers = host.answers(HELLO, 4 * instances.len())?;
        let is_exact = answers.len() == instances.len()
            && instances.iter().all(|name| answers.contains_key(*name));
        is_exact
            .then_some(())
            .ok_or_else(|| format!("{} is served by {answers:?}", host.name))
    })
}

/// Opens a session to the server of another host.
fn open(client: &Host, server: usize, protocol: Protocol) -> Result<Session, String> {
    Session::open(client, protocol, service_port(server, protocol))
}

/// Opens connections to the database of another host, and only then reads their greetings.
fn connections_open_at_once(client: &Host, server: usize, count: usize) {
    let to = (PROXY_IP, service_port(server, Protocol::Database)).into();
    let streams: Vec<_> = (0..count)
        .map(|_| client.connect(to).expect("a connection"))
        .collect();
    for (number, mut stream) in streams.iter().enumerate() {
        let mut greeting = [0; protocols::GREETING.len()];
        stream.set_read_timeout(Some(SETTLED)).expect("a timeout");
        let received = stream.read_exact(&mut greeting);
        received.unwrap_or_else(|error| panic!("connection {number} of {count}: {error}"));
        assert_eq!(greeting, protocols::GREETING.as_bytes());
    }
}

/// Ends an agent without leaving the cluster, by SIGUSR1 or SIGKILL.
fn stop(agent: &mut Agent, signal: Signal) {
    agent.signal(signal);
    let expected = if signal == Signal::KILL {
        Exit::Signal(signal.as_raw())
    } else {
        Exit::Code(0)
    };
    assert_eq!(agent.ends(SETTLED).0, expected);
}

fn start_again(agent: &mut Agent) {
    agent.restart();
    eventually("the agent is ready", SETTLED, || agent.expect_ready());
}

/// A client that keeps a session of each protocol in use, and opens new ones all the time.
struct Sessions {
    is_over: Arc<AtomicBool>,
    rounds: Arc<AtomicUsize>,
    client: Option<JoinHandle<Result<(), String>>>,
}

impl Sessions {
    fn start(host: &Arc<Host>, server: usize) -> Self {
        let mut kept = Protocol::ALL.map(|protocol| {
            eventually("a session is opened", SETTLED, || {
                open(host, server, protocol)
            })
        });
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
            eventually(step, SETTLED, || {
                if let Some(ended) = sessions.client.take_if(|client| client.is_finished()) {
                    panic!("{step}: {:?}", ended.join());
                }
                let has_progressed = rounds(sessions) > before + Protocol::ALL.len();
                has_progressed
                    .then_some(())
                    .ok_or_else(|| "a client waits".to_owned())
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
