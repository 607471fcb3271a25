//! Data paths from client to backend: how each is set up, and which process is charged with its CPU time.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Host, Lab, PROXY_IP, Process, eventually, haproxy_target, usage,
};

use crate::envoy;

const BACKEND: &str = env!("CARGO_BIN_EXE_lab-backend");
pub(crate) const BACKEND_PORT: u16 = 8300;
const TCP: u16 = 9001;
const HTTP: u16 = 9002;
/// Five letters. The line feed makes six bytes.
pub(crate) const BODY: &str = "hello";
/// Enough for a start under callgrind on a busy machine.
const STARTED: Duration = Duration::from_secs(120);
/// More connections than any measurement here opens, and fewer than the limit of open files allows a TCP proxy.
const HAPROXY_CONNECTIONS: usize = 9_800;

/// A data path under test.
#[derive(Debug, Clone)]
pub(crate) struct Way {
    pub(crate) name: &'static str,
    /// Host of the lab on which the client runs.
    pub(crate) host: usize,
    pub(crate) at: SocketAddr,
    /// PID of the proxy. The kernel and the backend's own port have none.
    pub(crate) proxy: Option<u32>,
}

/// Starts the web server on a host.
pub(crate) fn backend(lab: &Lab, host: usize) -> Process {
    let at = format!("0.0.0.0:{BACKEND_PORT}");
    let process = lab.spawn(host, "backend", &[BACKEND, &at, BODY]);
    serves(lab.host(host), direct(lab, host).at);
    process
}

pub(crate) fn direct(lab: &Lab, host: usize) -> Way {
    Way {
        name: "direct",
        host,
        at: (lab.host(host).ip, BACKEND_PORT).into(),
        proxy: None,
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
        proxy: None,
    };
    (agent, way)
}

fn builder<'lab>(lab: &'lab Lab, host: usize, plane: &str) -> AgentBuilder<'lab> {
    AgentBuilder::new(lab, host)
        .env_remove("SIDECAR_SEEDS")
        .env("SIDECAR_PROXY", plane)
        .env("SIDECAR_PROXY_THREADS", "1")
        .services(&[
            haproxy_target("tcp", "tcp", BACKEND_PORT, TCP),
            haproxy_target("http", "http", BACKEND_PORT, HTTP),
        ])
}

/// The built-in proxy in modes tcp and http.
pub(crate) fn builtin(lab: &Lab, host: usize) -> (Agent, [Way; 2]) {
    let agent = builder(lab, host, "builtin").start();
    let at = [TCP, HTTP].map(|port| SocketAddr::from((PROXY_IP, port)));
    at.iter().for_each(|at| serves(lab.host(host), *at));
    let worker = worker(lab.host(host));
    usage::pin(worker, 0);
    let names = ["builtin tcp", "builtin http"];
    let way = |number: usize| Way {
        name: names[number],
        host,
        at: at[number],
        proxy: Some(worker),
    };
    (agent, [0, 1].map(way))
}

/// PID of the built-in proxy of a host.
pub(crate) fn worker(host: &Host) -> u32 {
    let workers = host.processes("proxy-worker");
    let [worker] = workers[..] else {
        panic!("one process of the proxy, not {workers:?}");
    };
    u32::try_from(worker).unwrap()
}

/// HAProxy in modes tcp and http.
pub(crate) fn haproxy(lab: &Lab, host: usize) -> (Process, [Way; 2]) {
    let ways = [("haproxy tcp", "tcp", TCP), ("haproxy http", "http", HTTP)];
    let mut config = format!(
        "global\n  nbthread 1\n  maxconn {HAPROXY_CONNECTIONS}\n\
         defaults\n  timeout connect 5s\n  timeout client 5m\n  timeout server 5m\n  \
         maxconn {HAPROXY_CONNECTIONS}\n"
    );
    for (_, mode, port) in ways {
        config += &format!(
            "listen {mode}-{port}\n  mode {mode}\n  bind 127.0.0.1:{port}\n  \
             server it {}:{BACKEND_PORT}\n",
            lab.host(host).ip
        );
    }
    let file = lab.write("haproxy.cfg", &config).display().to_string();
    let process = lab.spawn(host, "haproxy", &["haproxy", "-db", "-f", &file]);
    let ways = ways.map(|(name, _, port)| started(lab, host, name, port, &process));
    (process, ways)
}

/// Envoy, if it is installed.
pub(crate) fn envoy(lab: &Lab, host: usize) -> Option<(Process, Way)> {
    if !envoy::is_installed() {
        return None;
    }
    let port = HTTP + 10;
    let listener = envoy::listener((Ipv4Addr::LOCALHOST, port).into(), envoy::http("backend"));
    let cluster = envoy::cluster("backend", &[direct(lab, host).at]);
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
        proxy: Some(process.pid()),
    }
}
