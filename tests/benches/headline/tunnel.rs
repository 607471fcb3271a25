//! Small requests through a tunnel, and through a pair of HAProxies.
//!
//! A sender has the client and the first proxy of a pair, a receiver the second proxy and the backend. Senders share one core and
//! receivers another, and every proxy has one thread. All pairs use TLS 1.3 with AES-128-GCM and authenticate both sides. The
//! HAProxies have a TLS connection for each client in mode `tcp`, and streams of HTTP/2 in mode `http`.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, GOSSIP_PORT, Host, Identity, Lab, PROXY_IP, Process, WAIT_TIMEOUT, builds,
    eventually, haproxy_target, usage,
};

use super::{
    exchanges::{self, CONNECTIONS, Client},
    rounds::{scaled, turns},
    table::{Table, percentile},
};

const ROUNDS: usize = 7;
const ROUND_TIME: Duration = Duration::from_secs(1);
/// Each mode with the port of its proxies.
const MODES: [(&str, u16); 2] = [("tcp", 9001), ("http", 9002)];
const BACKEND_PORT: u16 = 8300;
const KEY: &str = "dHVubmVsIHR1bm5lbCB0dQ==";

/// Offsets of the hosts of a pair, and their cores.
const SENDER: usize = 0;
const RECEIVER: usize = 1;

/// Two proxies.
struct Pair<'lab> {
    name: &'static str,
    sender: &'lab Host,
    /// The address at which the first proxy listens.
    entrance: Ipv4Addr,
    /// The processes whose CPU time counts.
    pids: Vec<u32>,
}

pub(super) fn run() {
    let builds = builds();
    let names = ["a1", "a2", "b1", "b2", "c1", "c2"];
    let lab = Lab::exclusive(&names[..2 * (builds.len() + 1)]);
    for hosts in lab.hosts().chunks(2) {
        start_backend(&hosts[RECEIVER]);
    }
    let (mut pairs, mut agents) = (Vec::new(), Vec::new());
    for (name, program) in &builds {
        let (pair, its_agents) = sidecars(&lab, 2 * pairs.len(), name, program);
        pairs.push(pair);
        agents.push(its_agents);
    }
    let (pair, _haproxies) = haproxies(&lab, 2 * pairs.len());
    pairs.push(pair);

    let mut table = Table::new(pairs.iter().map(|pair| pair.name));
    // A closed connection would leave its tunnel to the next round, which is to show the cost of new ones.
    let mut clients = Vec::new();
    for mode in MODES {
        for round in 0..scaled(ROUNDS) {
            for index in turns(round, pairs.len()) {
                let add = |figure: &str, value| table.add(figure, index, value);
                let pair = &pairs[index];
                clients.push(pair.sender.within(|| measure(pair, mode, add)));
            }
        }
    }
    table.print(&format!(
        "Responses of 6 bytes over {CONNECTIONS} connections through two proxies with TLS, {} rounds:",
        scaled(ROUNDS)
    ));
}

/// Runs in a thread of its own on the sender. Returns the open connections.
fn measure(pair: &Pair<'_>, (mode, port): (&str, u16), mut add: impl FnMut(&str, f64)) -> Client {
    usage::pin_thread(core(SENDER));
    let millis = |time: &Duration| time.as_secs_f64() * 1e3;
    let spent = || -> Duration { pair.pids.iter().copied().map(usage::exact_cpu_time).sum() };

    let start = Instant::now();
    let client = Client::open((pair.entrance, port).into());
    let opening = start.elapsed();

    let (spent_before, start) = (spent(), Instant::now());
    let latencies = client.request_for(ROUND_TIME);
    let (elapsed, spent) = (start.elapsed(), spent().saturating_sub(spent_before));
    let latencies = Vec::from_iter(latencies.iter().map(millis));
    let requests = latencies.len() as f64;
    for (figure, value) in [
        ("requests per second", requests / elapsed.as_secs_f64()),
        (
            "per CPU second of the proxies",
            requests / spent.as_secs_f64(),
        ),
        ("p99, ms", percentile(&latencies, 99)),
        ("opening all connections, ms", millis(&opening)),
    ] {
        add(&format!("{mode}: {figure}"), value);
    }
    client
}

fn core(side: usize) -> usize {
    side % thread::available_parallelism().unwrap()
}

fn start_backend(receiver: &Arc<Host>) {
    let listener = receiver.listen((Ipv4Addr::UNSPECIFIED, BACKEND_PORT).into());
    let core = core(RECEIVER);
    thread::spawn(move || {
        usage::pin_thread(core);
        exchanges::serve(&listener)
    });
}

/// Agents on the host `first` and the next. The receiver is private, so its instances are reached through tunnels.
fn sidecars<'lab>(
    lab: &'lab Lab,
    first: usize,
    name: &'static str,
    program: &Path,
) -> (Pair<'lab>, [Agent; 2]) {
    let (sender, receiver) = (lab.host(first + SENDER), lab.host(first + RECEIVER));
    let targets = MODES.map(|(mode, port)| haproxy_target(mode, mode, BACKEND_PORT, port));
    let agents = [(SENDER, &[][..]), (RECEIVER, &targets)].map(|(side, targets)| {
        AgentBuilder::new(lab, first + side)
            .program(program)
            .env("SIDECAR_SEEDS", &sender.ip.to_string())
            .env("SIDECAR_GOSSIP_KEY", KEY)
            .env("SIDECAR_PRIVATE", &(side == RECEIVER).to_string())
            .env("SIDECAR_PROXY", "builtin")
            .env("SIDECAR_PROXY_THREADS", "1")
            .services(targets)
            .start()
    });
    await_responses(sender, PROXY_IP);
    let proxy = |host: &Host| host.processes("proxy-worker")[0].cast_unsigned();
    let tunnels = format!("{}:{GOSSIP_PORT}", receiver.ip);
    let sockets = sender.output(&["ss", "-Htnp", "dst", &tunnels]);
    let has_tunnel = sockets.contains(&format!("pid={},", proxy(sender)));
    assert!(has_tunnel, "{name} has no tunnel: {sockets}");
    let mut pids = Vec::new();
    for (side, agent) in agents.iter().enumerate() {
        // The agent counts, too: it accepts the connections of tunnels.
        for pid in [agent.pid(), proxy(&agent.host)] {
            usage::pin(pid, core(side));
            pids.push(pid);
        }
    }
    let pair = Pair {
        name,
        sender,
        entrance: PROXY_IP,
        pids,
    };
    (pair, agents)
}

/// HAProxies on the host `first` and the next.
fn haproxies(lab: &Lab, first: usize) -> (Pair<'_>, [Process; 2]) {
    let (sender, receiver) = (lab.host(first + SENDER), lab.host(first + RECEIVER).ip);
    let entrance = Ipv4Addr::LOCALHOST;
    Identity::generate(lab.dir(), &receiver.to_string());
    let read = |name: &str| fs::read_to_string(lab.dir().join(name)).unwrap();
    lab.write("server.pem", &(read("server.crt") + &read("server.key")));
    let tls = "ssl crt server.pem ca-file ca.crt verify required \
               ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256";
    let processes = [SENDER, RECEIVER].map(|side| {
        let mut config = "global\n  nbthread 1\n  maxconn 5000\n\
                        defaults\n  timeout connect 1m\n  timeout client 5m\n  timeout server 5m\n  \
                        default-server pool-low-conn 128 pool-purge-delay 10m\n"
            .to_owned();
        for (mode, port) in MODES {
            let (protocol, reuse) = match mode {
                "http" => ("alpn h2", "  http-reuse always\n"),
                _ => ("", ""),
            };
            let between = format!("{receiver}:{port} {tls} {protocol}");
            let (bind, server) = match side {
                SENDER => (format!("{entrance}:{port}"), between),
                _ => (between, format!("{receiver}:{BACKEND_PORT}")),
            };
            config += &format!(
                "listen {mode}\n  mode {mode}\n  bind {bind}\n  server next {server}\n{reuse}"
            );
        }
        let file = lab.write(&format!("haproxy-{side}.cfg"), &config);
        let command = ["haproxy", "-db", "-f", file.to_str().unwrap()];
        lab.spawn(first + side, "haproxy", &command)
    });
    await_responses(sender, entrance);
    for (side, process) in processes.iter().enumerate() {
        usage::pin(process.pid(), core(side));
    }
    let pair = Pair {
        name: "HAProxies",
        sender,
        entrance,
        pids: processes.iter().map(Process::pid).collect(),
    };
    (pair, processes)
}

fn await_responses(sender: &Host, entrance: Ipv4Addr) {
    for (_, port) in MODES {
        let at = SocketAddr::from((entrance, port));
        eventually(&format!("{at} answers"), WAIT_TIMEOUT, || {
            let response = sender.get(at, "/").map_err(|error| error.to_string())?;
            (response.status == 200).then_some(()).ok_or(response.body)
        });
    }
}
