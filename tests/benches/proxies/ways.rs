//! Data paths from client to backend: how each is set up, and which process is charged with its CPU time.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use blackbox::{Agent, AgentBuilder, Host, Lab, PROXY_IP, Process, eventually, usage};
use serde_json::Value;

use crate::envoy;

pub(crate) const BACKEND: &str = env!("CARGO_BIN_EXE_lab-backend");
pub(crate) const BACKEND_PORT: u16 = 8300;
const TCP: u16 = 9001;
const HTTP: u16 = 9002;
const SPLICE: u16 = 9003;
/// ServicePort of a service whose clients prefer the instance on their own host to one elsewhere.
const NEAR: u16 = 9004;
/// Five letters. The line feed makes six bytes.
const BODY: &str = "hello";
const STARTED: Duration = Duration::from_secs(20);
/// More connections than any measurement here opens, and fewer than the limit of open files allows a TCP proxy.
const HAPROXY_CONNECTIONS: usize = 9_800;

/// A data path under test.
#[derive(Debug, Clone)]
pub(crate) struct Way {
    pub(crate) name: &'static str,
    /// Host of the lab on which the client runs.
    pub(crate) host: usize,
    pub(crate) at: SocketAddr,
    /// PIDs of the proxies. The kernel and the backend's own port have none.
    pub(crate) proxies: Vec<u32>,
}

/// Starts the web server on a host.
pub(crate) fn backend(lab: &Lab, host: usize) -> Process {
    let at = format!("0.0.0.0:{BACKEND_PORT}");
    let process = lab.program(host, "backend", &[BACKEND, &at, BODY]);
    serves(lab.host(host), direct(lab, host).at);
    process
}

pub(crate) fn direct(lab: &Lab, host: usize) -> Way {
    Way {
        name: "direct",
        host,
        at: (lab.host(host).ip, BACKEND_PORT).into(),
        proxies: Vec::new(),
    }
}

pub(crate) fn serves(host: &Host, at: SocketAddr) {
    eventually(&format!("{at} answers"), STARTED, || {
        let response = host.get(at, "/").map_err(|error| error.to_string())?;
        (response.body.trim_end() == BODY)
            .then_some(())
            .ok_or(response.body)
    });
}

/// Entry of a static file for the backend.
pub(crate) fn target(name: &str, mode: &str, service_port: u16) -> Value {
    blackbox::haproxy_target(name, mode, BACKEND_PORT, service_port)
}

fn targets() -> Vec<Value> {
    let near = |hostname: Option<&str>| {
        let mut target = target("near", "http", NEAR);
        target["Service"]["Locality"] = "host".into();
        target["Service"]["Hostname"] = hostname.into();
        target
    };
    vec![
        target("tcp", "tcp", TCP),
        target("http", "http", HTTP),
        near(None),
        near(Some("elsewhere")),
    ]
}

/// Socket load balancing: the kernel replaces the address when a client connects.
pub(crate) fn sockets(lab: &Lab, host: usize) -> (Agent, Way) {
    let at = SocketAddr::from((PROXY_IP, TCP));
    let agent = builder(lab, host, "kernel").kernel().start();
    serves(lab.host(host), at);
    eventually("the kernel has its programs", STARTED, || {
        let response = agent
            .api("/api/v2/local")
            .map_err(|error| error.to_string())?;
        let is_attached = response.body.contains("\"mechanism\": \"sockets\"");
        is_attached.then_some(()).ok_or(response.body)
    });
    let way = Way {
        name: "kernel sockets",
        host,
        at,
        proxies: Vec::new(),
    };
    (agent, way)
}

fn builder<'lab>(lab: &'lab Lab, host: usize, plane: &str) -> AgentBuilder<'lab> {
    AgentBuilder::new(lab, host)
        .without("SIDECAR_SEEDS")
        .env("SIDECAR_PROXY", plane)
        .env("SIDECAR_PROXY_THREADS", "1")
        .services(&targets())
}

/// The built-in proxy in modes tcp and http, and in mode http with a preference for near instances.
pub(crate) fn builtin(lab: &Lab, host: usize, program: &Path) -> (Agent, [Way; 3]) {
    let agent = builder(lab, host, "builtin").program(program).start();
    let at = [TCP, HTTP, NEAR].map(|port| SocketAddr::from((PROXY_IP, port)));
    at.iter().for_each(|at| serves(lab.host(host), *at));
    let worker = worker(lab.host(host));
    usage::pin(worker, 0);
    let names = ["builtin tcp", "builtin http", "builtin http near"];
    let way = |number: usize| Way {
        name: names[number],
        host,
        at: at[number],
        proxies: vec![worker],
    };
    (agent, [0, 1, 2].map(way))
}

/// PID of the built-in proxy of a host.
pub(crate) fn worker(host: &Host) -> u32 {
    let workers = host.processes("proxy-worker");
    let [worker] = workers[..] else {
        panic!("one process of the proxy, not {workers:?}");
    };
    u32::try_from(worker).unwrap()
}

/// HAProxy in modes tcp, http, and tcp with splicing, which is off by default.
pub(crate) fn haproxy(lab: &Lab, host: usize) -> (Process, [Way; 3]) {
    let ways = [
        ("haproxy tcp", "tcp", TCP, ""),
        ("haproxy http", "http", HTTP, ""),
        ("haproxy splice", "tcp", SPLICE, "  option splice-auto\n"),
    ];
    let mut config = format!(
        "global\n  nbthread 1\n  maxconn {HAPROXY_CONNECTIONS}\n  maxpipes 64\n\
         defaults\n  timeout connect 5s\n  timeout client 5m\n  timeout server 5m\n  \
         maxconn {HAPROXY_CONNECTIONS}\n"
    );
    for (_, mode, port, options) in ways {
        config += &format!(
            "listen {mode}-{port}\n  mode {mode}\n  bind 127.0.0.1:{port}\n{options}  \
             server it {}:{BACKEND_PORT}\n",
            lab.host(host).ip
        );
    }
    let file = lab.write("haproxy.cfg", &config).display().to_string();
    let process = lab.program(host, "haproxy", &["haproxy", "-db", "-f", &file]);
    let ways = ways.map(|(name, _, port, _)| started(lab, host, name, port, &process));
    (process, ways)
}

/// Envoy, if it is installed.
pub(crate) fn envoy(lab: &Lab, host: usize) -> Option<(Process, Way)> {
    if !envoy::is_installed() {
        return None;
    }
    let port = HTTP + 10;
    let listener = envoy::listener((Ipv4Addr::LOCALHOST, port).into(), envoy::http("backend"));
    let cluster = envoy::cluster("backend", direct(lab, host).at);
    let process = envoy::start(lab, host, &[listener], &[cluster]);
    let way = started(lab, host, "envoy http", port, &process);
    Some((process, way))
}

fn started(lab: &Lab, host: usize, name: &'static str, port: u16, process: &Process) -> Way {
    let at = (Ipv4Addr::LOCALHOST, port).into();
    serves(lab.host(host), at);
    usage::pin(process.pid(), 0);
    Way {
        name,
        host,
        at,
        proxies: vec![process.pid()],
    }
}
