//! The kernel data plane, tested with clients on a host and behind it.

mod containers;
mod requirements;
mod sockets;
mod upgrades;

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Answer, Engine, Exit, Haproxy, Host, IMAGE, Lab, PROXY_IP, Request,
    Responder, Route, eventually, require, sidecar, throughout, under_load,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const WEB: u16 = 9800;
const PAGE: u16 = 9801;
const OTHER: u16 = 9802;
const SETTLED: Duration = Duration::from_secs(15);
const STOPPED: Duration = Duration::from_secs(8);
/// Timeout for the repair of manual changes.
const REPAIRED: Duration = Duration::from_secs(2);
const REQUESTS: usize = 400;
const TABLE: &str = "sidecar_7946";

fn target(name: &str, mode: &str, port: u16, service_port: u16, weight: u8) -> Value {
    json!({
        "Service": {
            "Name": name,
            "ProxyMode": mode,
            "Weight": weight,
            "Ports": [{ "Type": "tcp", "Port": port, "ServicePort": service_port }],
        },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

fn responder(host: &Arc<Host>, port: u16, name: &str) -> Responder {
    let responder = Responder::start(host, (Ipv4Addr::UNSPECIFIED, port).into());
    responder.set("/", Answer::ok(name));
    responder
}

fn kernel<'a>(lab: &'a Lab, host: usize, services: &[Value]) -> AgentBuilder<'a> {
    require("nft");
    AgentBuilder::new(lab, host).kernel().services(services)
}

/// Replaces the services of a running agent.
fn change(lab: &Lab, agent: &mut Agent, services: &[Value]) {
    let name = format!("static-{}.json", agent.host.name);
    lab.write(&name, &Value::from(services.to_vec()).to_string());
    agent.signal(Signal::HUP);
}

/// Status of the kernel data plane in the agent's API.
fn status(agent: &Agent) -> Result<Value, String> {
    let answer = agent.api("/api/v2/local").map_err(|it| it.to_string())?;
    let local: Value = serde_json::from_str(&answer.body).map_err(|it| it.to_string())?;
    Ok(local["kernel"].clone())
}

fn number(agent: &Agent, field: &str) -> Result<u64, String> {
    status(agent)?[field]
        .as_u64()
        .ok_or_else(|| format!("no {field}"))
}

/// Waits until this many endpoints count as dead. Their connections are reset a moment before.
fn counts_dead(agent: &Agent, wanted: u64) {
    eventually("the dead are counted", SETTLED, || {
        let dead = number(agent, "dead_endpoints")?;
        (dead == wanted)
            .then_some(())
            .ok_or_else(|| format!("{dead}, not {wanted}"))
    });
}

fn is_ready(agent: &Agent) {
    eventually("the agent is ready", SETTLED, || agent.expect_ready());
}

fn table(host: &Host) -> Result<String, String> {
    host.try_said(&["nft", "-a", "list", "table", "inet", TABLE])
}

/// Checks that exactly these instances respond.
fn served_by(host: &Host, port: u16, wanted: &[&str]) -> Result<(), String> {
    let counts = host.answers(port, wanted.len() * 8)?;
    if counts.keys().eq(wanted.iter()) {
        return Ok(());
    }
    Err(format!("{} gets {counts:?}, not {wanted:?}", host.name))
}

/// Number of the requests that this instance receives.
fn share(host: &Host, port: u16, name: &str) -> usize {
    let answers = host.answers(port, REQUESTS);
    let answers = answers.expect("all requests are answered");
    answers.get(name).copied().unwrap_or_default()
}

/// A network behind the first host. It has a process, by which the agent finds it.
fn container_network(lab: &Lab) -> Arc<Host> {
    lab.host(0).control_group();
    let behind = lab.behind(0);
    behind.said(&["sh", "-c", "sleep 120 >/dev/null 2>&1 &"]);
    behind
}

fn drain(agent: &Agent, service: &str) {
    let program = sidecar().display().to_string();
    agent.host.said(&[&program, "drain", service, "--wait"]);
}

/// A persistent connection.
#[derive(Debug)]
struct Held(TcpStream);

impl Held {
    fn open(host: &Host, port: u16) -> (Self, String) {
        let mut held = Self(host.connect((PROXY_IP, port).into()).expect("a connection"));
        let name = held.ask().expect("an answer");
        (held, name)
    }

    /// Opens connections until one leads to this instance.
    fn to(host: &Host, port: u16, name: &str) -> Self {
        for _ in 0..64 {
            let (held, found) = Self::open(host, port);
            if found == name {
                return held;
            }
        }
        panic!("no connection leads to {name}");
    }

    /// Sends another request.
    fn ask(&mut self) -> io::Result<String> {
        self.0.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            self.0.read_exact(&mut byte)?;
            head.extend(byte);
        }
        let head = String::from_utf8_lossy(&head).into_owned();
        let length = head.split("Content-Length: ").nth(1);
        let length = length.and_then(|it| it.split("\r\n").next()?.parse().ok());
        let mut body = vec![0; length.expect("a length")];
        self.0.read_exact(&mut body)?;
        Ok(String::from_utf8_lossy(&body).trim_end().to_owned())
    }

    fn goes_on(&mut self, name: &str) {
        assert_eq!(self.ask().expect("it goes on"), name);
    }

    fn is_cut(&mut self) {
        eventually("the connection is reset", SETTLED, || {
            match self.ask() {
                Ok(answer) => Err(format!("{answer} answers")),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(()),
                // The translation ended between a request and its response. The next request gets the reset.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error.to_string()),
                // An earlier poll would have seen the reset already.
                Err(error) => panic!("{error:?} instead of a reset"),
            }
        });
    }
}

/// Starts the service `web` and an agent on the first host, and waits until the kernel serves it.
fn serving_web(lab: &Lab) -> (Responder, Agent) {
    let host = lab.host(0);
    let responder = responder(host, 8300, "web");
    let agent = kernel(lab, 0, &[target("web", "tcp", 8300, WEB, 1)]).start();
    eventually("it is reached", SETTLED, || {
        serves(&agent, 1)?;
        served_by(host, WEB, &["web"])
    });
    (responder, agent)
}

/// Checks that the kernel has the routes of so many services, by this mechanism.
fn serves(agent: &Agent, services: u64) -> Result<(), String> {
    let status = status(agent)?;
    let is_served = status["mechanism"] == "sockets"
        && status["state"] == "applied"
        && status["services"] == services;
    is_served.then_some(()).ok_or_else(|| status.to_string())
}

fn datagram_target(name: &str, port: u16, service_port: u16) -> Value {
    json!({
        "Service": {
            "Name": name,
            "Ports": [{ "Type": "udp", "Port": port, "ServicePort": service_port }],
        },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

/// Connections that the built-in proxy has accepted at a port.
fn by_proxy(agent: &Agent, port: u16) -> f64 {
    let counts = agent.metrics("sidecar_proxy_connections_total");
    let counts = counts.expect("it answers");
    let label = format!("service_port=\"{port}\"");
    let mut counts = counts.iter().filter(|(labels, _)| labels.contains(&label));
    counts.next().map_or(0.0, |(_, count)| *count)
}

/// Directory of the attached programs.
fn programs(host: &Host) -> PathBuf {
    let namespace = host.said(&["readlink", "/proc/self/ns/net"]);
    let number: String = namespace.chars().filter(char::is_ascii_digit).collect();
    format!("/sys/fs/bpf/sidecar-{number}-7946").into()
}

fn attached(host: &Host) -> bool {
    programs(host).exists()
}

fn is_detached(host: &Host) {
    eventually("the programs are detached", SETTLED, || {
        let gone = !attached(host);
        gone.then_some(())
            .ok_or_else(|| "still attached".to_owned())
    });
}

/// Waits until the connection is closed by the host's kernel.
fn is_aborted(held: &mut Held) {
    eventually("the connection is closed", SETTLED, || match held.ask() {
        Ok(answer) => Err(format!("{answer} answers")),
        Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Ok(()),
        // An earlier poll has seen it.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => panic!("{error:?}"),
    });
}

#[test]
fn drained_endpoint_keeps_its_connections_until_it_ends() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0).clone();
    let behind = container_network(&lab);
    let _responders = [
        responder(&host, 8300, "first"),
        responder(&host, 8301, "second"),
        responder(&host, 8302, "other"),
    ];
    let first = target("web", "tcp", 8300, WEB, 1);
    let second = target("web", "tcp", 8301, WEB, 1);
    let other = target("other", "tcp", 8302, OTHER, 1);
    let mut agent = kernel(&lab, 0, &[first.clone(), second.clone(), other.clone()]).start();
    eventually("all are there", SETTLED, || {
        serves(&agent, 2)?;
        served_by(&host, WEB, &["first", "second"])?;
        served_by(&host, OTHER, &["other"])
    });
    let mut of_first = [&host, &behind].map(|it| Held::to(it, WEB, "first"));
    let mut of_second = [&host, &behind].map(|it| Held::to(it, WEB, "second"));
    let mut of_other = [&host, &behind].map(|it| Held::to(it, OTHER, "other"));

    let mut drained = String::new();
    let requests = under_load(&host, &[WEB, OTHER], || {
        let id = agent.instances("web").expect("it answers")[0].id.clone();
        let path = format!("/api/services/{id}/drain");
        let request = Request {
            method: "POST",
            ..Request::get(&path)
        };
        let answer = host.request(agent.api_address(), &request);
        assert_eq!(answer.expect("an answer").status, 202);
        eventually("one of them gets no more", SETTLED, || {
            let counts = host.answers(WEB, 8)?;
            (counts.len() == 1)
                .then_some(())
                .ok_or_else(|| format!("{counts:?}"))
        });
        let counts = host.answers(WEB, 1).expect("an answer");
        drained = if counts.contains_key("first") {
            "second"
        } else {
            "first"
        }
        .to_owned();
    });
    println!("{requests} requests, none failed");
    for held in &mut of_first {
        held.goes_on("first");
    }
    for held in &mut of_second {
        held.goes_on("second");
    }
    let (left, mut gone, mut staying) = if drained == "first" {
        (second, of_first, of_second)
    } else {
        (first, of_second, of_first)
    };
    // The container is removed: its records are tombstones.
    change(&lab, &mut agent, &[left, other]);
    for held in &mut gone {
        is_aborted(held);
    }
    for held in staying.iter_mut().chain(&mut of_other) {
        held.ask().expect("it goes on");
    }
    counts_dead(&agent, 1);
}

#[test]
fn connections_to_the_dead_are_cut_and_those_who_return_are_served() {
    let lab = Lab::new(&["near", "far"]);
    let _responder = responder(lab.host(1), 8300, "far");
    let near = kernel(&lab, 0, &[]).start();
    let web = target("web", "tcp", 8300, WEB, 1);
    let mut far = kernel(&lab, 1, std::slice::from_ref(&web)).start();
    let clients = [lab.host(0).clone(), container_network(&lab)];
    eventually("the service is reached", SETTLED, || {
        serves(&near, 1)?;
        clients
            .iter()
            .try_for_each(|it| served_by(it, WEB, &["far"]))
    });
    let mut held = clients.each_ref().map(|it| Held::to(it, WEB, "far"));
    change(&lab, &mut far, &[]);
    for held in &mut held {
        is_aborted(held);
    }
    eventually("the port is closed", SETTLED, || {
        clients
            .iter()
            .try_for_each(|it| it.expect_route(WEB, &Route::Closed))
    });
    counts_dead(&near, 1);

    change(&lab, &mut far, &[web]);
    eventually("the service is back", SETTLED, || {
        serves(&near, 1)?;
        clients
            .iter()
            .try_for_each(|it| served_by(it, WEB, &["far"]))
    });
    let mut held = clients.each_ref().map(|it| Held::to(it, WEB, "far"));
    counts_dead(&near, 0);
    // A dead host sends no tombstones.
    lab.cable(1, false);
    counts_dead(&near, 1);
    for held in &mut held {
        is_aborted(held);
    }
}

#[test]
fn service_changes_its_mode_without_a_failed_request() {
    let lab = Lab::new(&["solo"]);
    let (_responder, mut agent) = serving_web(&lab);
    let mut held = Held::to(lab.host(0), WEB, "web");
    under_load(lab.host(0), &[WEB], || {
        for (mode, services) in [("http", 0), ("tcp", 1)] {
            change(&lab, &mut agent, &[target("web", mode, 8300, WEB, 1)]);
            eventually("the other data plane serves", SETTLED, || {
                serves(&agent, services)
            });
        }
    });
    held.goes_on("web");
}

#[test]
fn other_address_families_and_bind_addresses_are_served_by_whoever_can() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0).clone();
    let _responder = Responder::start(&host, "[::]:8300".parse().unwrap());
    host.said(&[
        "ip",
        "address",
        "add",
        "fd00:88::1/64",
        "dev",
        "eth0",
        "nodad",
    ]);
    for (bind, advertise, by_kernel) in [
        ("fd00::168", "fd00:88::1", 1),
        ("192.168.168.168", "fd00:88::1", 0),
        ("0.0.0.0", "10.88.0.1", 0),
    ] {
        let mut agent = kernel(&lab, 0, &[target("web", "tcp", 8300, WEB, 1)])
            .env("SIDECAR_BIND_IP", bind)
            .env("SIDECAR_ADVERTISE_IP", advertise)
            .env("SIDECAR_GOSSIP_BIND_IP", "::")
            .start();
        let at: SocketAddr = (bind.parse::<std::net::IpAddr>().unwrap(), WEB).into();
        eventually("the service is reached", SETTLED, || {
            let answer = host.get(at, "/").map_err(|it| it.to_string())?;
            let services = number(&agent, "services")?;
            (answer.status == 200 && services == by_kernel)
                .then_some(())
                .ok_or_else(|| format!("{} {services}", answer.status))
        });
        let source = host.connect(at).and_then(|stream| stream.local_addr());
        let is_direct = source.expect("a connection").ip().to_string() == advertise;
        assert_eq!(is_direct, by_kernel == 1, "{bind}");
        agent.signal(Signal::TERM);
        agent.ends(STOPPED);
    }
}
