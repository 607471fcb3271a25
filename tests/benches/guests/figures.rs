//! One member, its guests, and their figures.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, GOSSIP_PORT, Host, Lab, PROXY_IP, Process, Responder, eventually,
    haproxy_target as target, sidecar, usage,
};
use rustix::process::Signal;
use serde_json::Value;

const ROUND_TRIP: Duration = Duration::from_millis(80);
const ROUNDS: u16 = 11;
const GUESTS: usize = 200;
const IDLE_TIME: Duration = Duration::from_secs(60);
const PATIENCE: Duration = Duration::from_secs(60);
const PORT: u16 = 8300;
const FIRST_SERVICE_PORT: u16 = 9000;

pub(crate) fn run() {
    let lab = Lab::alone(&["member", "relay", "laptop"]);
    let _server = Responder::on_each(&lab, PORT);
    let token = operate(&lab, "join-token");
    let agent = AgentBuilder::new(&lab, 0)
        .without("SIDECAR_SEEDS")
        .without("SIDECAR_CLUSTER_NAME");
    let mut agent = agent
        .env("SIDECAR_JOIN", &token)
        .services(&services(1))
        .start();
    eventually("the agent is ready", PATIENCE, || agent.expect_ready());
    relay(lab.host(1), (lab.host(0).ip, GOSSIP_PORT).into());
    let route = |action| {
        lab.host(2).output(&[
            "ip",
            "route",
            action,
            "unreachable",
            &lab.host(0).ip.to_string(),
        ])
    };
    route("add");
    distant(&lab, &mut agent);
    route("delete");
    idle(&lab, &agent);
}

fn services(count: u16) -> Vec<Value> {
    Vec::from_iter((0..count).map(|number| {
        target(
            &format!("web{number}"),
            "http",
            PORT,
            FIRST_SERVICE_PORT + number,
        )
    }))
}

/// Returns the line that a command prints on the member.
fn operate(lab: &Lab, arguments: &str) -> String {
    let (directory, ip) = (lab.dir().join("state-member"), lab.host(0).ip);
    let settings = format!(
        "SIDECAR_STATE_DIR={} SIDECAR_ADVERTISE_IP={ip}",
        directory.display()
    );
    let command = format!(
        "env {settings} {} {arguments} --addr 127.0.0.1",
        sidecar().display()
    );
    let line = lab
        .host(0)
        .output(&Vec::from_iter(command.split_whitespace()));
    line.trim().replace("SIDECAR_JOIN=", "")
}

fn connect(lab: &Lab, line: &str, arguments: &str) -> Process {
    let command = format!(
        "env SIDECAR_JOIN={line} {} connect {arguments}",
        sidecar().display()
    );
    lab.program(2, "guests", &Vec::from_iter(command.split_whitespace()))
}

fn print_times(what: &str, mut times: Vec<Duration>) {
    times.sort();
    let (median, slowest) = (times[times.len() / 2], times[times.len() - 1]);
    let round_trips = median.div_duration_f64(ROUND_TRIP);
    println!("{what}: {median:.0?} ({round_trips:.1} round trips), at most {slowest:.0?}");
}

fn distant(lab: &Lab, agent: &mut Agent) {
    let line = operate(lab, &format!("invite --guest --via {}", lab.host(1).ip));
    let program = format!("web0 -- curl -sf 127.0.0.1:{FIRST_SERVICE_PORT}");
    let starts = (0..ROUNDS).map(|_| {
        let (exit, took) = connect(lab, &line, &program).ends(PATIENCE);
        assert_eq!(exit, blackbox::Exit::Code(0));
        took
    });
    print_times("from the start to the end of curl", starts.collect());

    let _guest = connect(lab, &line, "");
    let at_guest = |port| opens(lab.host(2), (Ipv4Addr::LOCALHOST, port).into());
    at_guest(FIRST_SERVICE_PORT);
    let delays = (1..=ROUNDS).map(|number| {
        let port = FIRST_SERVICE_PORT + number;
        thread::scope(|scope| {
            let member = scope.spawn(|| opens(lab.host(0), (PROXY_IP, port).into()));
            let guest = scope.spawn(|| at_guest(port));
            lab.write(
                "static-member.json",
                &Value::from(services(number + 1)).to_string(),
            );
            agent.signal(Signal::HUP);
            guest
                .join()
                .unwrap()
                .saturating_duration_since(member.join().unwrap())
        })
    });
    print_times(
        "a new port opens later than at the member",
        delays.collect(),
    );
}

/// Returns the time at which a port accepts a connection.
fn opens(host: &Host, address: SocketAddr) -> Instant {
    let start = Instant::now();
    host.within(|| {
        while TcpStream::connect(address).is_err() {
            assert!(start.elapsed() < PATIENCE, "{address} stays closed");
            thread::sleep(Duration::from_millis(1));
        }
        Instant::now()
    })
}

fn idle(lab: &Lab, agent: &Agent) {
    let proxy = lab.host(0).processes("proxy-worker")[0].cast_unsigned();
    let measure = || {
        let processor = || usage::processor(agent.pid()) + usage::processor(proxy);
        let before = (processor(), network_bytes(lab.host(2)));
        thread::sleep(IDLE_TIME);
        let share = (processor() - before.0).div_duration_f64(IDLE_TIME) * 100.0;
        let bytes = (network_bytes(lab.host(2)) - before.1) / IDLE_TIME.as_secs();
        (
            share,
            usage::resident_kib(agent.pid()) + usage::resident_kib(proxy),
            bytes,
        )
    };
    let (share_alone, memory_alone, _) = measure();
    let guests = Vec::from_iter((0..GUESTS).map(|number| {
        let port = 20_000 + number as u16;
        let guest = connect(
            lab,
            &operate(lab, "invite --guest"),
            &format!("{port}:web0"),
        );
        opens(lab.host(2), (Ipv4Addr::LOCALHOST, port).into());
        guest
    }));
    let (share, memory, bytes) = measure();
    println!(
        "an idle guest sends and receives {} B/s",
        bytes / guests.len() as u64
    );
    println!("their member without guests: {share_alone:.2} % of a processor, {memory_alone} kB");
    println!("with {GUESTS} idle guests: {share:.2} %, {memory} kB");
}

fn network_bytes(host: &Host) -> u64 {
    usage::network_bytes(host).iter().sum()
}

/// Passes the connections to the gossip port of `host` on. Many kernels lack `netem`.
fn relay(host: &Arc<Host>, to: SocketAddr) {
    let (listener, host) = (host.listen((host.ip, GOSSIP_PORT).into()), host.clone());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = host.connect(to).unwrap();
            // The client could not have sent anything before the end of its handshake.
            let connected = Instant::now() + ROUND_TRIP;
            delay(&client, &server, connected).unwrap();
            delay(&server, &client, connected).unwrap();
        }
    });
}

/// Copies one direction, half a round trip late.
fn delay(from: &TcpStream, to: &TcpStream, connected: Instant) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    from.set_read_timeout(None)?;
    to.set_nodelay(true)?;
    let (chunks_tx, chunks_rx) = mpsc::sync_channel::<(Instant, Vec<u8>)>(1024);
    thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let due = connected.max(Instant::now()) + ROUND_TRIP / 2;
            if chunks_tx.send((due, buffer[..count].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in chunks_rx {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)?;
        }
        to.shutdown(Shutdown::Write)
    });
    Ok(())
}
